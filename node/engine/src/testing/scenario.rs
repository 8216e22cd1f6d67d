//! A small language for snapshot tests: client and worker actions in, the resulting histories out.
//!
//! ```text
//! start   order queue=q
//! take    order
//! signal  order paid
//! finish  order timer=t1,5s
//! wait    5s
//! ```
//!
//! A line has a command, a workflow id and `key=value` options. `take` polls a workflow task and
//! `finish` completes it. A rejection is printed where it occurs, as `! NotFound: ...`. At the end
//! each run's history is printed, followed by its pending tasks.

mod format;
mod leases;
mod nexus;
mod parse;
mod resets;
mod schedules;
mod updates;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::{
    enums::v1::{
        QueryRejectCondition, QueryResultType, VersioningBehavior, WorkflowTaskFailedCause,
    },
    query::v1::{WorkflowQuery, WorkflowQueryResult},
    workflowservice::v1::*,
};
use everlog_state::{
    base::{reject::Reject, token::TaskToken},
    task::{Offer, OfferedTask},
    workflow::execution::Execution,
};
use everlog_types::{
    id::{ShardId, SlotId},
    key::WorkflowKey,
    time::Time,
};
use expect_test::Expect;

use super::{MemoryTables, Written};
use crate::{
    base::limits::Limits,
    entity::Entity,
    entity::open::OpenEntities,
    lease::Holders,
    schedule::outbound::OutboundRequest,
    shard::{Call, Input, Output, STEP_BYTES, Shard, prefetch},
    workflow::{
        message::Message,
        reply::Reply,
        request::{
            ActivityRef, Namespaces, Request, StartActivityTask, StartQueryTask, StartWorkflowTask,
        },
    },
};
use format::{format_reject, name, shown};
use leases::lease;
use parse::{
    cancel_child, command, duration, failure, pause_request, payloads, routed, signal_request,
    signal_with_start, start_request, sticky, text_of, unpause_request, word, worker_of,
};
use resets::options_request;

/// Runs a scenario and compares its output. `UPDATE_EXPECT=1` rewrites the expectation.
pub fn check(scenario: &str, expect: Expect) {
    check_with(scenario, Limits::default(), expect);
}

pub fn check_with(scenario: &str, limits: Limits, expect: Expect) {
    let run = |draft_step_bytes| {
        let mut runner = Scenario { draft_step_bytes, ..Scenario::new(limits.clone()) };
        for line in scenario
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            runner.step(line);
        }
        runner
    };

    let runner = run(STEP_BYTES);
    if scenario.contains("reset ") {
        assert_eq!(
            run(1).outlines(),
            runner.outlines(),
            "drafted resets lead to the same histories"
        );
    }
    expect.assert_eq(&runner.end());
}

const NAMESPACE: &str = "ns";
const WORKER: &str = "worker";
const START: Time = Time(1_000_000_000_000_000_000);

/// One shard with all slots, its log and its clock.
pub struct Scenario {
    shard: Shard,
    pub tables: MemoryTables,
    now: Time,
    term: u64,
    next_call: Call,
    replies: BTreeMap<Call, Result<Reply, Reject>>,
    /// Messages in flight, by call.
    messages: BTreeMap<Call, Message>,
    /// Calls to Nexus handlers, in the order in which they were made.
    calls: Vec<Message>,
    noted: BTreeSet<Call>,
    /// Calls in flight from schedules to workflows.
    asks: BTreeMap<Call, (u64, OutboundRequest)>,
    /// Whether replies to schedules are dropped.
    drops_replies: bool,
    /// Whether messages between entities are dropped.
    drops_messages: bool,
    offers: Vec<Offer>,
    pub holders: Holders,
    /// Workflow task tokens, activity tokens and query tokens by workflow id and name.
    tokens: BTreeMap<String, Vec<u8>>,
    queries: BTreeMap<String, Call>,
    /// Names of the queries that the last task carried.
    carried: Vec<String>,
    /// The number of proposed entries, and the size of each.
    pub entries: u64,
    pub sizes: Vec<usize>,
    /// The entries that were committed, as they are in the log.
    pub log: Vec<Vec<u8>>,
    hold: bool,
    held: Vec<(u64, everlog_state::entity::entry::Entry)>,
    output: String,
    pending: OpenEntities,
    /// The size above which a reset is drafted.
    pub draft_step_bytes: usize,
}

impl Scenario {
    pub fn new(limits: Limits) -> Scenario {
        let tables = MemoryTables { limits: Arc::new(limits), ..MemoryTables::default() };
        let mut scenario = Scenario {
            shard: Shard::new(SlotId::all().collect()),
            tables,
            now: START,
            term: 1,
            draft_step_bytes: STEP_BYTES,
            next_call: 1,
            replies: BTreeMap::new(),
            messages: BTreeMap::new(),
            calls: Vec::new(),
            noted: BTreeSet::new(),
            asks: BTreeMap::new(),
            drops_replies: false,
            drops_messages: false,
            offers: Vec::new(),
            holders: Holders::default(),
            tokens: BTreeMap::new(),
            queries: BTreeMap::new(),
            carried: Vec::new(),
            entries: 0,
            sizes: Vec::new(),
            log: Vec::new(),
            hold: false,
            held: Vec::new(),
            output: String::new(),
            pending: OpenEntities::default(),
        };
        scenario.input(Input::BecomeLeader { term: 1, seed: 7 });
        scenario
    }

    /// Runs one line.
    pub fn step(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let verb = words.next().unwrap_or_default();
        let words: Vec<&str> = words.collect();
        let id = words.first().copied().unwrap_or_default();
        let outcome = match verb {
            "start" => self.start(id, &words),
            "signal-with-start" => {
                self.request(id, Request::SignalWithStart(Box::new(signal_with_start(id, &words))))
            }
            "signal" => self.request(id, Request::Signal(Box::new(signal_request(id, &words)))),
            "cancel" => {
                let request = RequestCancelWorkflowExecutionRequest {
                    first_execution_run_id: word(&words, "first").unwrap_or_default().into(),
                    reason: word(&words, "reason").unwrap_or_default().into(),
                    identity: "client".into(),
                    ..Default::default()
                };
                self.request(id, Request::Cancel(Box::new(request)))
            }
            "terminate" => {
                let request = TerminateWorkflowExecutionRequest {
                    reason: word(&words, "reason").unwrap_or_default().into(),
                    identity: "client".into(),
                    ..Default::default()
                };
                self.request(id, Request::Terminate(Box::new(request)))
            }
            "pause-workflow" => {
                self.request(id, Request::PauseWorkflow(Box::new(pause_request(&words))))
            }
            "unpause-workflow" => {
                self.request(id, Request::UnpauseWorkflow(Box::new(unpause_request())))
            }
            "delete" => self.request(id, Request::Delete { run_id: String::new() }),
            "reset" => {
                let request = self.reset_request(id, &words);
                self.request(id, Request::Reset { request: Box::new(request), to: None })
            }
            "set-priority" => {
                self.request(id, Request::UpdateOptions(Box::new(options_request(&words))))
            }
            "reset-sticky" => self.request(id, Request::ResetSticky { run_id: String::new() }),
            "take" => self.take(id, &words),
            "finish" => self.finish(id, &words),
            "fail-task" => self.fail_task(id, &words),
            "no-poller" => self.no_poller(id),
            // The task of a workflow, or of `workflow/activity`, has reached no worker.
            "return" => self.token(id).and_then(|token| {
                self.request(id.split('/').next().unwrap_or(id), Request::ReturnTask(token))
            }),
            "end-leases" => self.end_leases(id),
            "take-activity" => self.take_activity(id, &words),
            "complete-activity" | "fail-activity" | "cancel-activity" | "heartbeat" => {
                self.activity(verb, id, &words)
            }
            "query" => self.query(id, &words),
            "send-update" | "poll-update" | "update-with-start" => self.update(verb, id, &words),
            "take-query" => self.take_query(id),
            "cancel-query" => self.cancel_query(id, &words),
            "answer-query" => self.answer_query(id, &words),
            "wait" => {
                self.wait(duration(id));
                Ok(Reply::Done)
            }
            "skip" => {
                self.skip();
                Ok(Reply::Done)
            }
            "new-leader" => {
                self.new_leader();
                Ok(Reply::Done)
            }
            // The first half of a planned leader change.
            "hand-over" => {
                self.input(Input::HandOver);
                Ok(Reply::Done)
            }
            "soft-delete" | "restore" => {
                let namespaces = Arc::new(BTreeSet::from_iter(
                    (verb == "soft-delete").then(|| NAMESPACE.into()),
                ));
                self.input(Input::Suspend { namespaces });
                Ok(Reply::Done)
            }
            // The clock jumps backward with a leader change.
            "clock-back" => {
                self.now = self.now - duration(id);
                self.new_leader();
                Ok(Reply::Done)
            }
            // From here on, messages between workflows are lost.
            "drop-messages" => {
                self.drops_messages = true;
                Ok(Reply::Done)
            }
            // From here on, replies to schedules are lost.
            "drop-replies" | "deliver-replies" => {
                self.drops_replies = verb == "drop-replies";
                Ok(Reply::Done)
            }
            "deliver-messages" => {
                self.drops_messages = false;
                Ok(Reply::Done)
            }
            // From here on nothing commits until `commit`.
            "hold" => {
                self.hold = true;
                Ok(Reply::Done)
            }
            "commit" => {
                self.hold = false;
                self.commit_held();
                Ok(Reply::Done)
            }
            _ => self
                .nexus_command(verb, id, &words)
                .unwrap_or_else(|| self.schedule_command(verb, id, &words, line)),
        };
        match outcome {
            Ok(Reply::TaskGone) => self.print(&format!("! {line}: task gone")),
            Ok(Reply::QueryRejected(rejected)) => {
                self.print(&format!("! {line}: rejected {}", rejected.status))
            }
            Ok(Reply::Started(started)) if !started.started => {
                self.print(&format!("! {line}: not started"))
            }
            Ok(_) => {}
            Err(reject) => self.print(&format!("! {}", format_reject(&reject))),
        }
        self.answered_queries();
    }

    /// The output so far, followed by the final histories and pending tasks.
    pub fn end(mut self) -> String {
        let mut output = std::mem::take(&mut self.output);
        let mut executions = self.tables.executions();
        executions
            .sort_by_key(|execution| (execution.workflow_id().to_owned(), execution.start_time));
        let several = executions.len() > 1;
        for execution in &executions {
            if several {
                let _ = writeln!(output, "-- {}", execution.workflow_id());
            }
            for event in self.tables.history(execution.key()) {
                let _ = writeln!(output, "{}", shown(&event));
            }
            if !execution.tasks.buffered.is_empty() {
                let names: Vec<String> =
                    execution.tasks.buffered.iter().map(|event| name(event)).collect();
                let _ = writeln!(output, "buffered: {}", names.join(", "));
            }
            for task in self.pending_tasks(execution) {
                let _ = writeln!(output, "pending: {task}");
            }
        }
        output
    }

    fn pending_tasks(&self, execution: &Execution) -> Vec<String> {
        use crate::workflow::pending::{stored_tasks, unstored_workflow_task};
        let held = self.held_task(execution.workflow_id());
        let nothing = crate::workflow::leader_state::LeaderState::default();
        let mut tasks: Vec<String> = unstored_workflow_task(execution, &nothing)
            .into_iter()
            .chain(stored_tasks(execution))
            .map(|Offer { task, queue, .. }| match task {
                OfferedTask::Workflow { attempt, .. } => {
                    let held = if held { ", held" } else { "" };
                    let attempt =
                        if attempt > 1 { format!(" attempt {attempt}") } else { String::new() };
                    format!("workflow task on {queue}{attempt}{held}")
                }
                OfferedTask::Activity { scheduled_event_id, attempt, .. } => {
                    format!("activity {scheduled_event_id} attempt {attempt} on {queue}")
                }
                other => format!("{other:?}"),
            })
            .collect();
        tasks.extend(
            crate::workflow::pending::messages(execution)
                .iter()
                .map(|entity| format!("message {entity:?}")),
        );
        if let Some(at) =
            crate::workflow::pending::wake_at(execution).filter(|_| execution.is_running())
        {
            tasks.push(format!("wake in {:?}", at.since(self.now)));
        }
        tasks
    }

    fn held_task(&self, id: &str) -> bool {
        self.shard.holds_task(&self.key(id))
    }

    fn print(&mut self, text: &str) {
        let _ = writeln!(self.output, "{text}");
    }

    pub fn request(&mut self, id: &str, request: Request) -> Result<Reply, Reject> {
        let call = self.call(id, request);
        self.replies.remove(&call).unwrap_or(Ok(Reply::Done))
    }

    /// Runs lines that are separated by semicolons.
    pub fn steps(&mut self, lines: &str) {
        lines.split(';').for_each(|line| self.step(line.trim()));
    }

    pub fn call(&mut self, id: &str, request: Request) -> Call {
        let call = self.next_call;
        self.next_call += 1;
        let workflow = self.key(id);
        let request = self.prepare((workflow, request).into());
        self.input(Input::request(call, request));
        call
    }

    /// Entries that wait until they are committed.
    pub fn held(&self) -> impl Iterator<Item = &everlog_state::entity::entry::Entry> {
        self.held.iter().map(|(_, entry)| entry)
    }

    /// The write statistics of the tables.
    pub fn written(&self) -> Written {
        self.tables.written
    }

    pub fn actors(&self) -> usize {
        self.shard.actors()
    }

    pub fn has_soft_state(&self) -> bool {
        self.shard.has_soft_state()
    }

    pub fn semaphores(&self) -> usize {
        self.shard.semaphores()
    }

    /// The number of offers for a workflow, or for all if `id` is `None`.
    pub fn offers_of(&self, id: Option<&str>) -> usize {
        let is_meant = |offer: &&Offer| id.is_none_or(|id| &*offer.run.workflow.workflow_id == id);
        self.offers.iter().filter(is_meant).count()
    }

    /// The scheduled time in the workflow's latest offer.
    pub fn waits_since(&self, id: &str) -> Option<Time> {
        self.offered(id, |_| true).map(|offer| offer.scheduled_time)
    }

    /// Rejects the workflow's latest offer.
    pub fn reject_offer(&mut self, id: &str) {
        if let Some(offer) = self.offered(id, |_| true) {
            self.input(Input::OfferRejected { run: offer.run });
        }
    }

    fn input(&mut self, input: Input) {
        self.shard.handle(self.now, input, &self.tables);
        self.run();
    }

    fn run(&mut self) {
        self.shard.end_tick(self.now, &self.tables);
        while let Some(output) = self.shard.poll() {
            match output {
                Output::Propose { proposal, entry, .. } => {
                    self.entries += 1;
                    self.sizes.push(entry.encode().len());
                    if self.hold {
                        self.held.push((proposal, entry));
                    } else {
                        self.commit(proposal, &entry);
                    }
                }
                Output::ReadIndex { read } => {
                    self.shard.handle(self.now, Input::ReadReady { read }, &self.tables);
                }
                Output::Reply { call, reply } => self.answered(call, reply),
                Output::Offer(offer) => self.offers.push(offer),
                Output::Notify(..) => {}
                Output::Lease(change) => self.holders.apply(ShardId::default(), change),
                Output::Send(message) => self.send(*message),
                Output::CallWorkflow { id: ask, workflow, request } => {
                    self.ask(ask, workflow, request)
                }
            }
            self.shard.end_tick(self.now, &self.tables);
        }
    }

    fn send(&mut self, mut message: Message) {
        if self.drops_messages || self.intercept_nexus_call(&message) {
            return;
        }
        message.from_namespace = NAMESPACE.into();
        let call = self.next_call;
        self.next_call += 1;
        self.messages.insert(call, message.clone());
        self.shard.handle(
            self.now,
            Input::request(call, prefetch(message.into(), &self.tables)),
            &self.tables,
        );
    }

    /// Routes a reply to the scenario, or to the entity that sent the message.
    fn answered(&mut self, call: Call, reply: Result<Reply, Reject>) {
        if self.noted.remove(&call) {
            if let Ok(Reply::OutcomeRecorded(Some(next))) = reply {
                self.send(*next);
            }
            return;
        }
        if let Some((ask, asked)) = self.asks.remove(&call) {
            return self.asked(ask, &asked, reply);
        }
        let Some(message) = self.messages.remove(&call) else {
            self.replies.insert(call, reply);
            return;
        };
        let Ok(Reply::Message(outcome)) = reply else { return };
        if matches!(message.body, crate::workflow::message::Body::Ticket(..)) {
            return message.follow_up(&outcome).into_iter().for_each(|next| self.send(next));
        }
        let call = self.next_call;
        self.next_call += 1;
        self.noted.insert(call);
        let run_id = message.from.run_id.to_string();
        let namespace = NAMESPACE.to_owned();
        let request = Request::Delivered { run_id, key: message.key, outcome, namespace };
        let workflow = message.from.workflow;
        self.shard.handle(self.now, Input::request(call, (workflow, request)), &self.tables);
    }

    fn commit(&mut self, proposal: u64, entry: &everlog_state::entity::entry::Entry) {
        self.log.push(entry.encode());
        self.tables.apply(entry).expect("a committed entry applies");
        self.pending.apply(entry, &self.tables);
        self.shard.handle(self.now, Input::Committed { proposal }, &self.tables);
    }

    fn commit_held(&mut self) {
        for (proposal, entry) in std::mem::take(&mut self.held) {
            self.commit(proposal, &entry);
        }
        self.run();
    }

    /// Advances the clock, stopping at every wake-up.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(at) = self.shard.wake_at().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.run();
            if self.shard.wake_at().is_some_and(|next| next <= at) {
                // A task that is never started stays due, so advance the clock anyway.
                self.now = self.now + Duration::from_millis(1);
            }
        }
        self.now = end;
        self.run();
    }

    /// Skips idle time, as the clock of the time-skipping test server does.
    fn skip(&mut self) {
        match self.pending.next_due(self.now, &|_, _| false).filter(|_| !self.shard.is_busy()) {
            Some(at) if at > self.now => {
                self.print(&format!("skipped {:?}", at.since(self.now)));
                self.wait(at.since(self.now));
            }
            Some(_) => self.print("not skipped: work is pending"),
            None => self.print("not skipped: no timer, or a call is in flight"),
        }
    }

    fn new_leader(&mut self) {
        self.term += 1;
        self.held.clear();
        let (term, seed) = (self.term, self.term * 7);
        self.input(Input::BecomeLeader { term, seed });
    }

    fn offered(&self, id: &str, pick: impl Fn(&OfferedTask) -> bool) -> Option<Offer> {
        let of = |offer: &&Offer| &*offer.run.workflow.workflow_id == id && pick(&offer.task);
        self.offers.iter().rev().find(of).cloned()
    }

    fn take(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let Some(offer) = self.offered(id, |task| matches!(task, OfferedTask::Workflow { .. }))
        else {
            return Err(Reject::Internal("no workflow task was offered".into()));
        };
        let OfferedTask::Workflow { scheduled_event_id, attempt, .. } = offer.task else {
            unreachable!()
        };
        let take = StartWorkflowTask {
            run_id: offer.run.run_id.to_string(),
            scheduled_event_id,
            attempt,
            queue: word(words, "queue").map_or(offer.queue, str::to_owned),
            identity: WORKER.into(),
            request_id: word(words, "request").unwrap_or("poll").into(),
            build_id: String::new(),
            routing: routed(words),
            lease: lease(words),
        };
        let reply = self.request(id, Request::StartWorkflowTask(take))?;
        if let Reply::WorkflowTask(task) = &reply {
            self.tokens.insert(id.to_owned(), task.response.task_token.clone());
            if !task.response.queries.is_empty() {
                let mut ids: Vec<_> = task.response.queries.keys().cloned().collect();
                ids.sort();
                self.carried = ids.clone();
                self.print(&format!("{id}: task carries {} queries", ids.len()));
            }
            self.print_updates(id, &task.response.messages);
        }
        Ok(reply)
    }

    /// Prints the updates that a task delivers.
    fn print_updates(&mut self, id: &str, messages: &[everlog_proto::api::protocol::v1::Message]) {
        if !messages.is_empty() {
            let names: Vec<&str> =
                messages.iter().map(|message| message.protocol_instance_id.as_str()).collect();
            self.print(&format!("{id}: task delivers {}", names.join(", ")));
        }
    }

    pub fn now(&self) -> Time {
        self.now
    }

    pub fn key(&self, id: &str) -> WorkflowKey {
        WorkflowKey::new(&NAMESPACE.into(), id)
    }

    pub fn token(&self, name: &str) -> Result<TaskToken, Reject> {
        TaskToken::decode(self.tokens.get(name).map(Vec::as_slice).unwrap_or_default())
    }

    fn start(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let reply = self.request(id, Request::Start(Box::new(start_request(id, words))))?;
        if let Some(token) = reply.task_tokens().pop() {
            self.tokens.insert(id.to_owned(), token.encode());
        }
        Ok(reply)
    }

    fn finish(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let token = self.token(id)?;
        let mut request =
            RespondWorkflowTaskCompletedRequest { identity: WORKER.into(), ..Default::default() };
        for word in &words[1..] {
            match *word {
                "force" => request.force_create_new_workflow_task = true,
                "inline" => request.return_new_workflow_task = true,
                word if word.starts_with("lease=") => {}
                word if word.starts_with("sticky=") => {
                    request.sticky_attributes = Some(sticky(&word[7..]))
                }
                word if word.starts_with("pinned=") || word.starts_with("moving=") => {
                    let (behavior, build_id) = (&word[..6], &word[7..]);
                    request.versioning_behavior = match behavior {
                        "pinned" => VersioningBehavior::Pinned as i32,
                        _ => VersioningBehavior::AutoUpgrade as i32,
                    };
                    request.deployment_options = Some(worker_of(build_id));
                }
                word if word.starts_with("answer=") => {
                    for id in self.open_query_ids() {
                        let result = WorkflowQueryResult {
                            result_type: QueryResultType::Answered as i32,
                            answer: Some(payloads(&word[7..])),
                            ..Default::default()
                        };
                        request.query_results.insert(id, result);
                    }
                }
                word if word.starts_with("cancel-child=") => {
                    request
                        .commands
                        .push(cancel_child(&word[13..], self.nth_run(&word[13..], "1")));
                }
                word if updates::answer(&mut request, word) => {}
                word => request.commands.push(command(word)),
            }
        }
        let (endpoint, endpoint_id) = nexus::ENDPOINT;
        let namespaces = Namespaces {
            own: NAMESPACE.into(),
            endpoints: [(endpoint.to_owned(), endpoint_id.to_owned())].into(),
            lease: lease(words),
            activity_lease: lease(words),
            ..Namespaces::default()
        };
        let request =
            Request::CompleteWorkflowTask { token, request: Box::new(request), namespaces };
        let reply = self.request(id, request)?;
        if let Reply::Completed(completed) = &reply {
            if completed.response.reset_history_event_id > 0 {
                let event_id = completed.response.reset_history_event_id;
                self.print(&format!("{id}: history reset to {event_id}"));
            }
            if let Some(task) = &completed.workflow_task {
                self.print_updates(id, &task.response.messages);
            }
            if let Some(task) = &completed.workflow_task {
                self.tokens.insert(id.to_owned(), task.response.task_token.clone());
            }
            for task in &completed.response.activity_tasks {
                self.tokens.insert(format!("{id}/{}", task.activity_id), task.task_token.clone());
            }
        }
        Ok(reply)
    }

    fn fail_task(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let token = self.token(id)?;
        let request = RespondWorkflowTaskFailedRequest {
            cause: WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure as i32,
            failure: Some(failure(words.get(1).copied().unwrap_or("broken"))),
            identity: WORKER.into(),
            ..Default::default()
        };
        self.request(id, Request::FailWorkflowTask { token, request: Box::new(request) })
    }

    fn no_poller(&mut self, id: &str) -> Result<Reply, Reject> {
        let Some(offer) = self.offered(id, |task| {
            matches!(task, OfferedTask::Workflow { sticky: true, .. } | OfferedTask::Query { .. })
        }) else {
            return Err(Reject::Internal("no sticky task or query was offered".into()));
        };
        let (scheduled_event_id, query, sticky) = match offer.task {
            OfferedTask::Workflow { scheduled_event_id, sticky, .. } => {
                (scheduled_event_id, None, sticky)
            }
            OfferedTask::Query { id, sticky } => (0, Some(id), sticky),
            OfferedTask::Activity { .. }
            | OfferedTask::StandaloneActivity { .. }
            | OfferedTask::Nexus { .. } => unreachable!(),
        };
        let run_id = offer.run.run_id.to_string();
        self.request(id, Request::NoPoller { run_id, scheduled_event_id, query, sticky })
    }

    fn take_activity(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let Some(offer) = self.offered(id, |task| matches!(task, OfferedTask::Activity { .. }))
        else {
            return Err(Reject::Internal("no activity task was offered".into()));
        };
        let OfferedTask::Activity { scheduled_event_id, attempt, stamp } = offer.task else {
            unreachable!()
        };
        let take = StartActivityTask {
            run_id: offer.run.run_id.to_string(),
            scheduled_event_id,
            attempt,
            stamp,
            identity: WORKER.into(),
            request_id: word(words, "request").unwrap_or("poll").into(),
            build_id: String::new(),
            control_queue: String::new(),
            routing: routed(words),
            lease: lease(words),
        };
        let reply = self.request(id, Request::StartActivityTask(take))?;
        if let Reply::ActivityTask(task, _) = &reply {
            self.tokens.insert(format!("{id}/{}", task.activity_id), task.task_token.clone());
        }
        Ok(reply)
    }

    fn activity(&mut self, verb: &str, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let name = words.get(1).copied().unwrap_or_default();
        let reference = match word(words, "by") {
            Some("id") => ActivityRef::Id { run_id: String::new(), activity_id: name.to_owned() },
            _ => ActivityRef::Token(self.token(&format!("{id}/{name}"))?),
        };
        let text = words.get(2).copied().unwrap_or("x");
        let identity = WORKER.to_owned();
        let request = match verb {
            "complete-activity" => Request::CompleteActivity {
                reference,
                request: Box::new(RespondActivityTaskCompletedRequest {
                    result: Some(payloads(text)),
                    identity,
                    ..Default::default()
                }),
            },
            "fail-activity" => Request::FailActivity {
                reference,
                request: Box::new(RespondActivityTaskFailedRequest {
                    failure: Some(failure(text)),
                    identity,
                    ..Default::default()
                }),
            },
            "cancel-activity" => Request::CancelActivity {
                reference,
                request: Box::new(RespondActivityTaskCanceledRequest {
                    identity,
                    ..Default::default()
                }),
            },
            _ => Request::HeartbeatActivity {
                reference,
                details: Some(Box::new(everlog_state::base::codec::Proto(payloads(text)))),
                identity,
            },
        };
        let reply = self.request(id, request)?;
        if let Reply::Heartbeat { cancel_requested: true, .. } = reply {
            self.print(&format!("{id}/{name}: cancel requested"));
        }
        Ok(reply)
    }

    fn query(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let name = words.get(1).copied().unwrap_or("state");
        let reject = match word(words, "reject") {
            Some("not-open") => QueryRejectCondition::NotOpen,
            Some("not-clean") => QueryRejectCondition::NotCompletedCleanly,
            _ => QueryRejectCondition::None,
        };
        let query = WorkflowQuery { query_type: name.to_owned(), ..Default::default() };
        let call = self.call(
            id,
            Request::Query {
                run_id: String::new(),
                query: Box::new(query),
                reject,
                timeout_ms: 10_000,
            },
        );
        match self.replies.remove(&call) {
            Some(reply) => reply,
            None => {
                let caller =
                    word(words, "by").map(|caller| format!(" by {caller}")).unwrap_or_default();
                self.queries.insert(format!("{id} {name}{caller}"), call);
                Ok(Reply::Done)
            }
        }
    }

    /// Disconnects the caller of a query.
    fn cancel_query(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let name = format!("{id} {} by {}", words[1], word(words, "by").unwrap_or_default());
        let call =
            self.queries.remove(&name).ok_or_else(|| Reject::Internal("no such query".into()))?;
        let entity = Entity::Workflow(WorkflowKey::new(&NAMESPACE.into(), id));
        self.input(Input::CancelCall { call, entity });
        Ok(Reply::Done)
    }

    fn open_query_ids(&self) -> Vec<String> {
        self.carried.clone()
    }

    fn answered_queries(&mut self) {
        for (name, call) in self.queries.clone() {
            let Some(reply) = self.replies.remove(&call) else { continue };
            self.queries.remove(&name);
            match reply {
                Ok(Reply::QueryAnswer { result }) => {
                    let text = result.map(|result| text_of(&result)).unwrap_or_default();
                    self.print(&format!("query {name}: {text}"));
                }
                Ok(Reply::Update(reply)) => {
                    self.print(&format!("update {name}: {}", updates::shown(&reply)));
                }
                Ok(other) => self.print(&format!("query {name}: {other:?}")),
                Err(reject) => self.print(&format!("query {name}: ! {}", format_reject(&reject))),
            }
        }
    }

    fn take_query(&mut self, id: &str) -> Result<Reply, Reject> {
        let Some(offer) = self.offered(id, |task| matches!(task, OfferedTask::Query { .. })) else {
            return Err(Reject::Internal("no query was offered".into()));
        };
        let OfferedTask::Query { id: query, .. } = offer.task else { unreachable!() };
        let run_id = offer.run.run_id.to_string();
        let take = StartQueryTask { run_id, query, queue: offer.queue, identity: WORKER.into() };
        let reply = self.request(id, Request::StartQueryTask(take))?;
        if let Reply::WorkflowTask(task) = &reply {
            self.print(&format!(
                "{id}: query with events {}..={}",
                task.history.from, task.history.to
            ));
            self.tokens.insert(format!("{id}?"), task.response.task_token.clone());
        }
        Ok(reply)
    }

    fn answer_query(&mut self, id: &str, words: &[&str]) -> Result<Reply, Reject> {
        let token = self.token(&format!("{id}?"))?;
        let mut result = payloads(words.get(1).copied().unwrap_or("x"));
        if let Some(bytes) = word(words, "padding") {
            result.payloads[0]
                .metadata
                .insert("padding".into(), vec![0; bytes.parse().expect("a number")]);
        }

        let request = RespondQueryTaskCompletedRequest {
            completed_type: QueryResultType::Answered as i32,
            query_result: Some(result),
            ..Default::default()
        };
        self.request(id, Request::AnswerQuery { token, request: Box::new(request) })
    }
}
