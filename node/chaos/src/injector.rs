//! The proxy: its state, the dispatch of calls, and the decision about each fault.
//!
//! The handlers of the calls are in the submodules. Each runs on a task of its own, so that a fault
//! is injected completely even if the caller dies meanwhile.

mod activities;
mod clients;
mod outages;
mod overlap;
mod polls;
mod stalls;
#[cfg(test)]
mod tests;
mod workflow_tasks;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use everlog_proto::{
    Raw,
    api::{
        common::v1::WorkflowExecution,
        workflowservice::v1::{
            DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
        },
    },
};
use futures::future::join_all;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Notify,
    time::{Instant, timeout},
};
use tonic::{
    Code, Status, body::Body, codec::CompressionEncoding, server::Grpc, transport::Channel,
};
use tower::ServiceExt as _;

use crate::{
    fault::{Fault, INJECTED_FAULT, Injected, Kind, Site, Step},
    plan::Plan,
    target::{Target, Timing},
    upstream::{Call, MESSAGE_BYTES_MAX, Response, Upstream},
    work::{ENTRIES_MAX, Ending, Work, WorkflowKey},
};

/// A workflow without a call for this long is described, to learn whether the server has closed it.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
const DESCRIBED_AT_ONCE_MAX: usize = 16;
/// The state is trimmed after this many calls.
const CALLS_BETWEEN_TRIMS: usize = 1_024;
/// The calls that change nothing begin with one of these.
const READ_PREFIXES: [&str; 9] =
    ["Poll", "Get", "Describe", "List", "Count", "Scan", "Fetch", "Validate", "Record"];
/// The connections of SDKs carry all their long polls.
const STREAMS_MAX: u32 = 10_000;

/// A proxy that injects faults into the calls that pass through it. Cloning is cheap.
#[derive(Clone)]
pub struct Injector(Arc<Shared>);

struct Shared {
    upstream: Upstream,
    target: Arc<dyn Target>,
    plan: Plan,
    timing: Timing,
    state: Mutex<State>,
    /// Notified after each change of `state`.
    changed: Notify,
    /// Notified after the few changes that concern a waiting poll.
    polls_changed: Notify,
}

#[derive(Default)]
struct State {
    work: Work,
    /// The number of faults of each kind so far.
    injected: HashMap<Kind, usize>,
    /// The kinds of faults that each step of each workflow type has met.
    covered: HashSet<(Kind, String, Step)>,
    /// The number of outages that the plan wanted, and the work did not allow.
    withheld: usize,
    /// Faults that a test has requested, each with the activity type that it is for.
    armed: Vec<(Kind, Option<String>)>,
    /// All faults that were possible, if [`Injector::record_opportunities`] was called.
    opportunities: Option<Vec<Fault>>,
    /// The tasks that workers have, by task token.
    workflow_tasks: HashMap<Vec<u8>, workflow_tasks::Task>,
    attempts: HashMap<Vec<u8>, activities::Running>,
    /// The attempts that a fault has taken from workers before they ended, by task token.
    lost_attempts: HashMap<Vec<u8>, activities::Running>,
    /// The longest time that an activity of each type has taken to complete.
    durations: HashMap<String, Duration>,
    polls: polls::Polls,
    suggestions: workflow_tasks::Suggestions,
    /// The request ids of the calls whose responses were lost, until they are retried.
    lost_responses: HashSet<String>,
    /// Whether a node or the workers are about to fail, or have not recovered yet. New writes wait
    /// meanwhile.
    is_outage: bool,
    /// Whether a node is about to fail. The completions of activities wait meanwhile, since they
    /// cause workflow tasks.
    holds_completions: bool,
    /// The calls in flight that an outage waits for.
    writes: usize,
    queries: usize,
    /// The end of the last write, or the start of the last workflow task. Another task may be on
    /// its way then.
    last_dispatch: Option<Instant>,
    watch: stalls::Watch,
    calls: usize,
}

impl State {
    /// Forgets what has ended without a call that showed it, so that the memory stays bounded.
    fn trim(&mut self, now: SystemTime) {
        self.work.trim();
        let work = &self.work;
        self.workflow_tasks.retain(|_, task| work.contains(&task.key));
        self.attempts.retain(|_, it| it.is_pending(work) && !it.attempt.has_expired(now));
        self.lost_attempts.retain(|_, running| running.is_pending(work));
        self.suggestions.thresholds.retain(|key, _| work.contains(key));
        self.polls.trim();

        // The names of types and signals may contain ids.
        if self.covered.len() > ENTRIES_MAX {
            self.covered.clear();
        }
        if self.durations.len() > ENTRIES_MAX {
            self.durations.clear();
        }

        // Some clients never retry.
        if self.lost_responses.len() > ENTRIES_MAX {
            self.lost_responses.clear();
        }
    }
}

/// Undoes a change of the state when it is dropped.
struct Guard<F: FnMut(&mut State)> {
    injector: Injector,
    undo: F,
}

impl<F: FnMut(&mut State)> Drop for Guard<F> {
    fn drop(&mut self) {
        self.injector.update(&mut self.undo);
    }
}

impl Injector {
    /// Creates a proxy for the API ports of `nodes`.
    pub fn new(
        nodes: Vec<Channel>,
        target: Arc<dyn Target>,
        plan: Plan,
        timing: Timing,
    ) -> Injector {
        Injector(Arc::new(Shared {
            upstream: Upstream::new(nodes),
            target,
            plan,
            timing,
            state: Mutex::default(),
            changed: Notify::new(),
            polls_changed: Notify::new(),
        }))
    }

    /// Serves gRPC on a connection of a client or a worker, on a new task, until the connection
    /// or the injector closes.
    pub fn serve(&self, connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
        let injector = self.clone();
        let service =
            hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
                let injector = injector.clone();
                async move { Ok::<_, !>(injector.respond(request.map(Body::new)).await) }
            });

        let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server
            .max_concurrent_streams(STREAMS_MAX)
            .max_pending_accept_reset_streams(STREAMS_MAX as usize);
        let serve = server.serve_connection(TokioIo::new(connection), service);

        let injector = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = serve => {}
                () = injector.0.upstream.closed() => {}
            }
        });
    }

    /// Closes the connections, and stops forwarding calls, so that none that is being retried
    /// reaches a later cluster at the same addresses.
    pub fn close(&self) {
        self.observe_last_failures();
        self.0.upstream.close();
    }

    /// Injects one fault at the next site that allows it, in addition to the plan. With `activity`,
    /// only a site of an activity of that type counts.
    pub fn arm(&self, kind: Kind, activity: Option<&str>) {
        self.state().armed.push((kind, activity.map(str::to_owned)));
    }

    /// The faults of [`Injector::arm`] that have not been injected yet.
    pub fn still_armed(&self) -> Vec<(Kind, Option<String>)> {
        self.state().armed.clone()
    }

    /// Records from now on every fault that the plan is asked about.
    pub fn record_opportunities(&self) {
        self.state().opportunities = Some(Vec::new());
    }

    /// The faults that the plan has been asked about since [`Injector::record_opportunities`], in
    /// order.
    pub fn opportunities(&self) -> Vec<Fault> {
        self.state().opportunities.clone().unwrap_or_default()
    }

    /// The number of times that a node or the workers were spared because of a deadline or a
    /// running activity.
    pub fn withheld_outages(&self) -> usize {
        self.state().withheld
    }

    /// Learns what no call shows: that the server has closed a workflow, or that it waits for its
    /// start.
    async fn describe_quiet_workflows(&self) {
        let now = self.now();
        let quiet = self.state().work.take_quiet(QUIET_INTERVAL, DESCRIBED_AT_ONCE_MAX, now);
        let describe = async |key: &WorkflowKey| {
            // A poll has credentials for the namespace.
            let poll = self.state().polls.any_of(&key.namespace)?;
            let execution =
                Some(WorkflowExecution { workflow_id: key.id.clone(), run_id: String::new() });
            let request =
                DescribeWorkflowExecutionRequest { namespace: key.namespace.clone(), execution };
            let run_id = self.state().work.get(key)?.run.id.clone();

            let info =
                match self.0.upstream.call(&poll, "DescribeWorkflowExecution", &request).await {
                    Ok(response) => {
                        DescribeWorkflowExecutionResponse::decode(response)
                            .ok()?
                            .workflow_execution_info
                    }
                    Err(status) if status.code() == Code::NotFound => None,
                    Err(_) => return None,
                };
            match info.filter(|info| info.close_time.is_none()) {
                Some(open) => self
                    .state()
                    .work
                    .get(key)?
                    .wait_for_start(open.execution_time?.try_into().ok()?, now),
                None => self.end_run(key, &run_id, Ending::Close),
            }
            Some(())
        };
        join_all(quiet.iter().map(describe)).await;
    }

    async fn respond(self, request: http::Request<Body>) -> http::Response<Body> {
        let Some(method) = Call::method_at(request.uri().path()).map(str::to_owned) else {
            return self.pass_through(request).await;
        };

        let service = tower::service_fn(move |request| {
            let handled = self.clone().handle(Call::new(method.clone(), request));
            async move { handled.await.map(tonic::Response::new) }
        });
        let grpc = Grpc::new(Raw).accept_compressed(CompressionEncoding::Gzip);
        grpc.max_decoding_message_size(MESSAGE_BYTES_MAX).unary(service, request).await
    }

    /// Forwards a call of another service, which may be a stream.
    async fn pass_through(&self, request: http::Request<Body>) -> http::Response<Body> {
        let (number, node) = self.0.upstream.node();
        node.oneshot(request).await.unwrap_or_else(|error| {
            self.0.upstream.fail_over(number);
            Status::unavailable(format!("the node does not respond: {error}")).into_http()
        })
    }

    async fn handle(self, call: Call) -> Response {
        let method = call.method.as_str();
        self.count_call();
        if matches!(method, "QueryWorkflow" | "DescribeWorkflowExecution") {
            self.state().watch.last_read = Some(Instant::now());
        }

        // These wait for long, so they must end with their caller.
        match method {
            "PollWorkflowTaskQueue" => return self.poll_workflow_task(&call).await,
            "PollActivityTaskQueue" => return self.poll_activity_task(&call).await,
            "GetWorkflowExecutionHistory" => return self.get_history(&call).await,
            "UpdateWorkflowExecution" => return self.update_workflow(&call).await,
            "QueryWorkflow" => return self.query(&call).await,
            "RecordActivityTaskHeartbeat" => return self.record_heartbeat(&call).await,
            "ExecuteMultiOperation" => return self.update_with_start(&call).await,
            _ if READ_PREFIXES.iter().any(|prefix| method.starts_with(prefix)) => {
                return self.forward(&call).await;
            }
            _ => {}
        }

        let handler = tokio::spawn(async move {
            match call.method.as_str() {
                "RespondWorkflowTaskCompleted" => self.complete_workflow_task(&call).await,
                "RespondWorkflowTaskFailed" => self.fail_workflow_task(&call).await,
                "RespondQueryTaskCompleted" => self.complete_query_task(&call).await,
                "RespondActivityTaskCompleted" => self.complete_activity(&call).await,
                "RespondActivityTaskFailed" => self.fail_activity(&call).await,
                "RespondActivityTaskCanceled" => self.cancel_activity(&call).await,
                "StartWorkflowExecution" => self.start_workflow(&call).await,
                "SignalWorkflowExecution" => self.signal_workflow(&call).await,
                "SignalWithStartWorkflowExecution" => self.signal_with_start(&call).await,
                "TerminateWorkflowExecution" => self.terminate_workflow(&call).await,
                "ShutdownWorker" => self.shut_down_worker(&call).await,
                method if method.ends_with("ById") => self.complete_async(&call).await,
                method if method.starts_with("Respond") => self.forward(&call).await,
                // The set-up of a test is not its subject.
                method if method.ends_with("Namespace") => self.write(&call).await,
                _ => self.lose_response_of(&call, self.write(&call).await?),
            }
        });
        handler.await.unwrap_or_else(|error| {
            Err(Status::internal(format!("the fault injector failed: {error}")))
        })
    }

    fn count_call(&self) {
        let mut state = self.state();
        state.calls += 1;
        if state.calls.is_multiple_of(CALLS_BETWEEN_TRIMS) {
            state.trim(self.now());
        }
    }

    async fn forward(&self, call: &Call) -> Response {
        self.0.upstream.forward(call).await
    }

    fn now(&self) -> SystemTime {
        self.0.target.now()
    }

    /// The state, for reading and for changes that nothing waits for.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state());
        self.0.changed.notify_waiters();
        result
    }

    fn on_drop<F: FnMut(&mut State)>(&self, undo: F) -> Guard<F> {
        Guard { injector: self.clone(), undo }
    }

    /// Waits until `attempt` returns true, and returns false if it has not after `limit`.
    async fn wait_until(&self, limit: Duration, attempt: impl FnMut(&mut State) -> bool) -> bool {
        timeout(limit, self.wait_on(&self.0.changed, attempt)).await.is_ok()
    }

    async fn wait_on(&self, notify: &Notify, mut attempt: impl FnMut(&mut State) -> bool) {
        loop {
            let notified = notify.notified();
            if attempt(&mut self.state()) {
                return;
            }
            notified.await;
        }
    }

    /// The time that a fault in this workflow may take.
    fn allowance(&self, key: &WorkflowKey) -> Duration {
        self.state().work.allowance(key, self.now())
    }

    /// Whether the plan or the test asks for a fault that this site has not had yet.
    fn wants(&self, kind: Kind, key: &WorkflowKey, site: &Site) -> bool {
        let fault = Fault { kind, site: site.clone() };
        let mut state = self.state();
        if state.work.get(key).is_none_or(|workflow| workflow.run.injected.contains(&fault)) {
            return false;
        }

        let is_wanted = state.armed.iter().any(|armed| is_for(armed, &fault))
            || self.is_planned(&state, &fault);
        if let Some(opportunities) = &mut state.opportunities {
            opportunities.push(fault);
        }
        is_wanted
    }

    fn is_planned(&self, state: &State, fault: &Fault) -> bool {
        let earlier = state.injected.get(&fault.kind).copied().unwrap_or_default();
        self.0.plan.wants(fault, earlier, !state.covered.contains(&coverage(fault)))
    }

    fn record(&self, kind: Kind, key: &WorkflowKey, site: &Site) {
        let fault = Fault { kind, site: site.clone() };
        let mut state = self.state();
        *state.injected.entry(kind).or_default() += 1;
        state.covered.insert(coverage(&fault));
        if let Some(at) = state.armed.iter().position(|armed| is_for(armed, &fault)) {
            state.armed.remove(at);
        }
        if let Some(workflow) = state.work.get(key) {
            workflow.meet(fault.clone());
        }
        drop(state);

        self.0.target.report(Injected {
            fault,
            namespace: key.namespace.clone(),
            workflow_id: key.id.clone(),
        });
    }

    /// Decides on a fault that takes `cost`, and records it. The caller then injects it.
    fn injects(&self, kind: Kind, key: &WorkflowKey, site: &Site, cost: Duration) -> bool {
        let is_injected = cost <= self.allowance(key) && self.wants(kind, key, site);
        if is_injected {
            self.record(kind, key, site);
            self.state().work.spend(key, cost);
        }
        is_injected
    }
}

fn coverage(Fault { kind, site }: &Fault) -> (Kind, String, Step) {
    (*kind, site.workflow_type.clone(), site.step.clone())
}

fn is_for((kind, activity): &(Kind, Option<String>), fault: &Fault) -> bool {
    let is_at =
        |name: &String| matches!(&fault.site.step, Step::ActivityEnd(ended) if ended == name);
    *kind == fault.kind && activity.as_ref().is_none_or(is_at)
}

/// The empty message: a poll without a task, or the response to most reports.
fn empty() -> Response {
    Ok(Bytes::new())
}

/// The message of the failures with which tasks are taken back from workers.
fn injected_message(what: &str) -> String {
    format!("{INJECTED_FAULT}: {what}")
}
