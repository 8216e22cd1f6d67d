//! The faults in the calls of clients.
//!
//! Every call that changes something can lose its response, and the SDKs then repeat it. The server
//! recognizes the repetition of a start, a signal or an update by its id, while the run lasts. The
//! repetition of another call may find its work done, and fail.

use std::time::Duration;

use bytes::Bytes;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    update::v1::Request as Update,
    workflowservice::v1::{execute_multi_operation_request::operation::Operation, *},
};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{
    Injector, State, empty, injected_message,
    outages::{CALL_WAIT_MAX, Trigger},
};
use crate::{
    fault::{Kind, Site, Step, stamp},
    upstream::{Call, Response},
    work::{Ending, WorkflowKey},
};

/// Some SDKs retry a call only within 10 s of its first attempt.
const LOSS_AFTER_MAX: Duration = Duration::from_secs(5);
/// The clock is held for at most this long, until a client repeats its call.
const REPEAT_WAIT_MAX: Duration = Duration::from_secs(2);

/// An idempotent call to a workflow.
struct ClientCall {
    key: WorkflowKey,
    /// The verb of its [`Step::Call`].
    action: String,
    request_id: String,
    /// Whether its response waits for a workflow task.
    is_long: bool,
}

impl Injector {
    pub(super) async fn start_workflow(&self, call: &Call) -> Response {
        let Some(request) = call.decode::<StartWorkflowExecutionRequest>() else {
            return self.write(call).await;
        };

        let key = self.open_start(&request.namespace, &request, &request.request_id);
        let namespace = request.namespace.clone();
        let request_id = request.request_id.clone();
        let start = ClientCall { key, action: "starts".to_owned(), request_id, is_long: false };
        let response = self.inject_and_send(call, start, request, |it| &mut it.identity).await?;

        let started = StartWorkflowExecutionResponse::decode(response.clone()).unwrap_or_default();
        if let Some(task) = started.eager_workflow_task {
            let generation = self.state().polls.generation;
            self.workflow_task_started(call, &namespace, &task, generation);
        }
        Ok(response)
    }

    pub(super) async fn update_with_start(&self, call: &Call) -> Response {
        let Some(mut request) = call.decode::<ExecuteMultiOperationRequest>() else {
            return self.forward(call).await;
        };
        let namespace = request.namespace.clone();
        let Some((start, update)) = operations(&mut request) else {
            return self.forward(call).await;
        };
        let Some((action, request_id)) = update_call(update.request.as_ref()) else {
            return self.forward(call).await;
        };

        let key = self.open_start(&namespace, start, &request_id);
        let _awaited = self.await_workflow(&key, call);
        let update = ClientCall { key, action, request_id, is_long: true };
        self.inject_and_send(call, update, request, |request| {
            update_identity(operations(request).expect("it has both operations").1)
        })
        .await
    }

    pub(super) async fn signal_with_start(&self, call: &Call) -> Response {
        let Some(request) = call.decode::<SignalWithStartWorkflowExecutionRequest>() else {
            return self.write(call).await;
        };

        let key = WorkflowKey::new(&request.namespace, &request.workflow_id);
        let timeouts = [request.workflow_run_timeout, request.workflow_execution_timeout];
        let workflow_type = request.workflow_type.as_ref().map_or("", |it| &it.name);
        self.open(&key, workflow_type, &request.request_id, timeouts);

        let action = format!("sends `{}` to", request.signal_name);
        let signal =
            ClientCall { key, action, request_id: request.request_id.clone(), is_long: false };
        self.inject_and_send(call, signal, request, |request| &mut request.identity).await
    }

    pub(super) async fn signal_workflow(&self, call: &Call) -> Response {
        let Some(request) = call.decode::<SignalWorkflowExecutionRequest>() else {
            return self.write(call).await;
        };
        let key = key_of(&request.namespace, request.workflow_execution.as_ref());
        let action = format!("sends `{}` to", request.signal_name);
        let signal =
            ClientCall { key, action, request_id: request.request_id.clone(), is_long: false };
        self.inject_and_send(call, signal, request, |request| &mut request.identity).await
    }

    pub(super) async fn update_workflow(&self, call: &Call) -> Response {
        let Some(request) = call.decode::<UpdateWorkflowExecutionRequest>() else {
            return self.forward(call).await;
        };
        let Some((action, request_id)) = update_call(request.request.as_ref()) else {
            return self.forward(call).await;
        };

        let key = key_of(&request.namespace, request.workflow_execution.as_ref());
        let _awaited = self.await_workflow(&key, call);
        let update = ClientCall { key, action, request_id, is_long: true };
        self.inject_and_send(call, update, request, update_identity).await
    }

    pub(super) async fn terminate_workflow(&self, call: &Call) -> Response {
        let response = self.lose_response_of(call, self.write(call).await?);
        if let Some(request) = call.decode::<TerminateWorkflowExecutionRequest>() {
            let run = request.workflow_execution.as_ref();
            self.end_run(
                &key_of(&request.namespace, run),
                run.map_or("", |run| &run.run_id),
                Ending::Close,
            );
        }
        response
    }

    /// Returns the response to a call that is no step of a workflow, unless the plan loses it. The
    /// method takes the place of the workflow in its site.
    pub(super) fn lose_response_of(&self, call: &Call, response: Bytes) -> Response {
        // Not all of these calls have an id, so the next one counts as the repetition.
        if self.update(|state| state.lost_responses.remove(&call.method))
            || self.is_for_exempt(call)
        {
            return Ok(response);
        }

        let key = WorkflowKey::new("", &call.method);
        let step = Step::Call("calls".to_owned());
        let site = self.state().work.open(&key, &call.method, None).reach(step);
        let allowance = self.state().work.allowance_of_all(self.now());
        if self.0.timing.delay <= allowance && self.wants(Kind::LoseResponse, &key, &site) {
            return Err(self.lose_response(&key, &site, call.method.clone()));
        }
        Ok(response)
    }

    /// Whether a call is for an exempt workflow.
    fn is_for_exempt(&self, call: &Call) -> bool {
        // The requests that name a workflow begin with the same two fields.
        let Some(request) = call.decode::<DescribeWorkflowExecutionRequest>() else { return false };
        let key = key_of(&request.namespace, request.execution.as_ref());
        self.state().work.path(&key).is_some_and(|path| self.0.plan.exempts(path))
    }

    /// Records a lost response, and returns the error that the client gets instead.
    ///
    /// The record stays until the call is repeated, however late. Otherwise a slow retry could lose
    /// its response too, and the next one, until the SDK gives up.
    fn lose_response(&self, key: &WorkflowKey, site: &Site, request_id: String) -> Status {
        self.record(Kind::LoseResponse, key, site);
        self.update(|state| {
            state.work.spend(key, self.0.timing.delay);
            state.lost_responses.insert(request_id.clone());
        });

        // The client's backoff must not let a timer fire that its next call would have preceded.
        let hold = self.0.target.hold_clock();
        let injector = self.clone();
        tokio::spawn(async move {
            let is_repeated = |state: &mut State| !state.lost_responses.contains(&request_id);
            injector.wait_until(REPEAT_WAIT_MAX, is_repeated).await;
            drop(hold);
        });
        Status::unavailable(injected_message("the response was lost"))
    }

    pub(super) async fn query(&self, call: &Call) -> Response {
        self.await_recovery(CALL_WAIT_MAX).await;
        self.state().queries += 1;
        let _query = self.on_drop(|state| state.queries -= 1);
        self.forward(call).await
    }

    pub(super) async fn get_history(&self, call: &Call) -> Response {
        let request = call
            .decode::<GetWorkflowExecutionHistoryRequest>()
            .filter(|request| request.wait_new_event);
        let _awaited = request
            .map(|it| self.await_workflow(&key_of(&it.namespace, it.execution.as_ref()), call));
        self.forward(call).await
    }

    fn open_start(
        &self,
        namespace: &str,
        start: &StartWorkflowExecutionRequest,
        request_id: &str,
    ) -> WorkflowKey {
        let key = WorkflowKey::new(namespace, &start.workflow_id);
        let timeouts = [start.workflow_run_timeout, start.workflow_execution_timeout];
        let workflow_type = start.workflow_type.as_ref().map_or("", |it| &it.name);
        self.open(&key, workflow_type, request_id, timeouts);
        key
    }

    /// Records a workflow that a call starts, unless the call is a retry, by which time the
    /// workflow may have ended.
    fn open(
        &self,
        key: &WorkflowKey,
        workflow_type: &str,
        request_id: &str,
        timeouts: [Option<prost_types::Duration>; 2],
    ) {
        let now = self.now();
        let mut state = self.state();
        if !state.lost_responses.contains(request_id) {
            state.work.start(key, workflow_type).limit(now, timeouts);
        }
        state.watch.has_culprit = false;
    }

    async fn inject_and_send<M: Message>(
        &self,
        call: &Call,
        ClientCall { key, action, request_id, is_long }: ClientCall,
        mut request: M,
        identity: fn(&mut M) -> &mut String,
    ) -> Response {
        let arrived = Instant::now();
        let step = Step::Call(action);
        self.state().work.touch(&key);
        self.update_suggestion();
        self.await_recovery(CALL_WAIT_MAX).await;

        let is_retry = self.update(|state| state.lost_responses.remove(&request_id));
        let has_site = !is_retry && !request_id.is_empty();
        let site =
            self.state().work.get(&key).filter(|_| has_site).map(|workflow| workflow.reach(step));
        let mut faults = Vec::new();
        if let Some(site) = site.as_ref().filter(|_| !self.0.plan.exempts_name(&call.method)) {
            // An SDK retries after a backoff, which is about as long as a delay.
            if self.0.timing.delay <= self.allowance(&key)
                && self.wants(Kind::LoseResponse, &key, site)
            {
                faults.push(Kind::LoseResponse);
            }
            let trigger = Trigger { key: &key, site, attempt: None, may_kill_workers: false };
            faults.extend(self.begin_outage(trigger).await);
        }
        stamp(identity(&mut request), &faults);

        let call = call.with(&request);
        let has_outage = faults.iter().any(|kind| *kind != Kind::LoseResponse);
        let send = async {
            let response = if is_long || has_outage {
                self.forward(&call).await?
            } else {
                self.write(&call).await?
            };
            if !is_long {
                self.made_progress();
            }
            Ok(response)
        };
        let Some(site) = site.filter(|_| faults.contains(&Kind::LoseResponse)) else {
            return send.await;
        };

        // A slow call is cut off instead, as by a broken connection, while its SDK is still willing
        // to retry.
        timeout_at(arrived + LOSS_AFTER_MAX, send).await.unwrap_or_else(|_| empty())?;
        Err(self.lose_response(&key, &site, request_id))
    }
}

fn operations(
    request: &mut ExecuteMultiOperationRequest,
) -> Option<(&mut StartWorkflowExecutionRequest, &mut UpdateWorkflowExecutionRequest)> {
    let [first, second] = request.operations.as_mut_slice() else { return None };
    match (first.operation.as_mut()?, second.operation.as_mut()?) {
        (Operation::StartWorkflow(start), Operation::UpdateWorkflow(update)) => {
            Some((start, update))
        }
        _ => None,
    }
}

/// The action and the request id of an update's [`ClientCall`].
fn update_call(update: Option<&Update>) -> Option<(String, String)> {
    let Update { meta, input, .. } = update?;
    Some((format!("sends `{}` to", input.as_ref()?.name), meta.as_ref()?.update_id.clone()))
}

fn update_identity(request: &mut UpdateWorkflowExecutionRequest) -> &mut String {
    &mut request.request.get_or_insert_default().meta.get_or_insert_default().identity
}

fn key_of(namespace: &str, run: Option<&WorkflowExecution>) -> WorkflowKey {
    WorkflowKey::new(namespace, run.map_or("", |run| &run.workflow_id))
}
