//! The simulated runtime of a node, which mirrors the server's. Each shard has an inbox. A tick
//! handles all queued inputs and then executes the outputs. One component per node owns all task
//! queues.

use std::time::Duration;

use everlog_engine::{
    entity::EntityRequest,
    queue::{self, Match, Poller, QueueKey, Task},
    shard::{Input, Output, StateReader, prefetch},
    workflow::{
        reply::{HistorySpan, Reply},
        request::{Request, TaskRouting},
    },
};
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_state::{
    base::{
        reject::Reject,
        token::{TaskToken, TokenTask},
    },
    task::Offer,
};
use everlog_types::{
    id::{SLOTS, ShardId, SlotId},
    time::Time,
};

use crate::{
    event_queue::{Answer, Caller, Event, Message, PollBy, PolledTask},
    sim::Sim,
};

/// Timeout for a shard's reply to a request that starts a matched task.
const TAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// More consecutive idle ticks than this count as a busy loop.
const IDLE_TICKS_MAX: u32 = 2_000;

impl Sim {
    pub fn push_input(&mut self, node: usize, shard: usize, input: Input) {
        let at = self.now + self.random.millis(0, 1);
        self.nodes[node].drivers[shard].inbox.push(input);
        self.schedule_tick(node, shard, at, false);
    }

    fn schedule_tick(&mut self, node: usize, shard: usize, at: Time, woken: bool) {
        let incarnation = self.nodes[node].incarnation;
        let driver = &mut self.nodes[node].drivers[shard];
        if driver.tick_at.is_none_or(|planned| at < planned) {
            driver.tick_at = Some(at);
            self.event_queue.schedule(at, Event::Tick { node, incarnation, shard, woken });
        }
    }

    pub fn tick(&mut self, node: usize, incarnation: u64, shard: usize, woken: bool) {
        if !self.is_node_incarnation(node, incarnation)
            || self.nodes[node].drivers[shard].tick_at != Some(self.now)
        {
            return;
        }
        self.nodes[node].drivers[shard].tick_at = None;
        if let Some(until) = self.nodes[node].paused_until {
            self.schedule_tick(node, shard, until, woken);
            return;
        }
        let clock = self.nodes[node].clock(self.now);
        let driver = &mut self.nodes[node].drivers[shard];
        let inputs = std::mem::take(&mut driver.inbox);
        let had_inputs = !inputs.is_empty();
        for input in inputs {
            driver.shard.handle(clock, input, &driver.tables);
        }
        driver.shard.end_tick(clock, &driver.tables);
        driver.shard.check_invariants();

        let mut outputs = Vec::new();
        while let Some(output) = driver.shard.poll() {
            outputs.push(output);
        }
        let wake = driver.shard.wake_at();
        let spins = !had_inputs && outputs.is_empty() && wake.is_some_and(|wake| wake <= clock);
        driver.idle_ticks = if spins { driver.idle_ticks + 1 } else { 0 };
        if driver.idle_ticks > IDLE_TICKS_MAX {
            self.fail(
                "a shard with nothing to do sleeps",
                None,
                format!("shard {shard} on node {node} spins"),
            );
        }
        for output in outputs {
            self.execute_output(node, shard, output);
        }
        self.append_noop(node, shard);
        if let Some(wake) = wake
            && wake < Time::NEVER
        {
            let skew = self.nodes[node].skew;
            let at = (wake - skew).max(self.now + Duration::from_millis(1));
            self.schedule_tick(node, shard, at, true);
        }
    }

    fn execute_output(&mut self, node: usize, shard: usize, output: Output) {
        match output {
            Output::Propose { proposal, term, entry, .. } => {
                for change in entry.of_runs() {
                    let workflow = change.run.workflow.workflow_id.clone();
                    self.trace.log(self.now, Some(&workflow), || {
                        let run = &change.run.run_id[32..];
                        let records: Vec<String> =
                            change.records.iter().map(crate::format::record).collect();
                        format!(
                            "node {node} proposes {proposal} for {run} at {}: {}",
                            change.version,
                            records.join(", ")
                        )
                    });
                }
                self.propose(node, shard, proposal, term, entry);
            }
            Output::ReadIndex { read } => {
                let incarnation = self.nodes[node].incarnation;
                let term = self.nodes[node].drivers[shard].leader_term.unwrap_or_default();
                let at = self.now + self.latency();
                self.event_queue
                    .schedule(at, Event::ReadIndex { node, incarnation, shard, term, read });
            }
            Output::Reply { call, reply } => {
                if let Some(caller) = self.nodes[node].drivers[shard].calls.remove(&call) {
                    self.answer(node, shard, caller, reply);
                }
            }
            Output::Offer(offer) => self.offer(node, shard, offer),
            Output::Notify(offer, notice) => {
                let (key, task) = Task::offered(ShardId::new(shard as u16), offer);
                if let Some(owner) = self.owner_of(node, &key) {
                    self.send(Some(node), owner, Message::Notify { key, task, notice });
                }
            }
            // The simulated workers take no leases.
            Output::Lease(_) => {}
            Output::Send(message) => self.post(node, *message),
            Output::CallWorkflow { id: call_id, workflow, request } => {
                self.call_workflow(node, shard, call_id, workflow, request)
            }
        }
    }

    /// Sends a message between workflows, possibly to this node.
    fn post(&mut self, node: usize, mut message: everlog_engine::workflow::message::Message) {
        message.from_namespace = crate::sim::NAMESPACE.into();
        if matches!(message.body, everlog_engine::workflow::message::Body::NexusCall(_)) {
            self.call_handler(node, message);
            return;
        }
        let request = message.clone();
        let caller = Caller::Sender {
            node,
            incarnation: self.nodes[node].incarnation,
            message: Box::new(message),
        };
        self.send(Some(node), node, Message::request(request, caller));
    }

    /// Reports a message's outcome to its sender, unless that node has crashed.
    fn delivered(
        &mut self,
        node: usize,
        incarnation: u64,
        message: everlog_engine::workflow::message::Message,
        reply: Result<Reply, Reject>,
    ) {
        if !self.is_node_incarnation(node, incarnation) {
            return;
        }
        if self.injects(self.settings.outcome_lost) {
            self.coverage.hit("the outcome of a message was lost");
            let (run, at) = (message.from, self.now + self.random.millis(0, 3_000));
            self.event_queue
                .schedule(at, Event::Arrive { node, message: Message::OfferRejected { run } });
            return;
        }
        let Ok(Reply::Message(outcome)) = reply else {
            self.coverage.hit("a message between workflows was rejected and repeated");
            let run = message.from;
            self.event_queue.schedule(
                self.now,
                Event::Arrive { node, message: Message::OfferRejected { run } },
            );
            return;
        };
        if matches!(message.body, everlog_engine::workflow::message::Body::ReleaseChild) {
            return;
        }
        if matches!(message.body, everlog_engine::workflow::message::Body::Ticket(..)) {
            return message.follow_up(&outcome).into_iter().for_each(|next| self.post(node, next));
        }
        if let everlog_engine::workflow::message::MessageKey::Operation(call) = message.key {
            return self.standalone_call_answered(node, message, call, outcome);
        }
        let run_id = message.from.run_id.to_string();
        let namespace = crate::sim::NAMESPACE.to_owned();
        let request = Request::Delivered { run_id, key: message.key, outcome, namespace };
        let caller = Caller::OutcomeReport { node, incarnation };
        let request = Box::new((message.from.workflow, request).into());
        self.send(Some(node), node, Message::Request { request, caller, hops: 1 });
    }

    pub fn arrive(&mut self, node: usize, message: Message) {
        if !self.nodes[node].alive {
            return;
        }
        if let Some(until) = self.nodes[node].paused_until {
            self.event_queue.schedule(until, Event::Arrive { node, message });
            return;
        }
        let clock = self.nodes[node].clock(self.now);
        match message {
            Message::Request { request, caller, hops } => self.route(node, *request, caller, hops),
            Message::Offer { key, task } => {
                self.nodes[node].queues.offer(clock, &key, task);
                self.drain_queues(node);
            }
            Message::OfferRejected { run } => {
                let shard = self.shard_of(&run.workflow);
                self.push_input(node, shard, Input::OfferRejected { run });
            }
            Message::Notify { key, task, notice } => {
                self.nodes[node].queues.notify(clock, &key, &task, notice);
                self.drain_queues(node);
            }
            Message::Poll { key, poller, by, hops } => {
                self.poll_arrives(node, key, *poller, by, hops)
            }
            Message::CancelPoll { by } => {
                let found =
                    self.nodes[node].polls.iter().find(|(_, poll)| **poll == by).map(|(id, _)| *id);
                if let Some(id) = found {
                    self.nodes[node].polls.remove(&id);
                    self.nodes[node].queues.cancel_poll(clock, id);
                    self.drain_queues(node);
                }
            }
            Message::TaskRejected { key, request } => {
                self.route(node, (key.run.workflow, *request).into(), Caller::Detached, 0);
            }
        }
    }

    /// Passes a request to the local leader, or forwards it at most once.
    fn route(&mut self, node: usize, request: EntityRequest, caller: Caller, hops: u32) {
        let shard = self.shard_of_slot(request.entity().slot());
        match self.nodes[node].drivers[shard].known_leader {
            Some(leader) if leader == node => {
                let driver = &mut self.nodes[node].drivers[shard];
                let call = driver.next_call;
                driver.next_call += 1;
                driver.calls.insert(call, caller);
                if let EntityRequest::Workflow(workflow, request) = &request {
                    self.trace.log(self.now, Some(&workflow.workflow_id), || {
                        format!(
                            "node {node} receives call {call}: {}",
                            crate::format::request(request)
                        )
                    });
                }
                let request = prefetch(request, &self.nodes[node].drivers[shard].tables);
                self.push_input(node, shard, Input::Request { call, request });
            }
            Some(leader) if hops == 0 => {
                let message = Message::Request { request: Box::new(request), caller, hops: 1 };
                self.send(Some(node), leader, message);
            }
            _ => {
                let reply = Err(Reject::Unavailable("no leader is known".into()));
                self.answer(node, shard, caller, reply);
            }
        }
    }

    /// Sends a reply, with its history events.
    fn answer(&mut self, node: usize, shard: usize, caller: Caller, reply: Result<Reply, Reject>) {
        if let Ok(reply) = &reply {
            self.check_dispatch(node, shard, reply);
        }
        let span = match &reply {
            Ok(Reply::WorkflowTask(task)) => Some(&task.history),
            Ok(Reply::Started(started)) => started.eager_task.as_ref().map(|task| &task.history),
            Ok(Reply::Completed(completed)) => {
                completed.workflow_task.as_ref().map(|task| &task.history)
            }
            _ => None,
        };
        let mut events =
            span.cloned().map(|span| self.events_of(node, shard, &span)).unwrap_or_default();
        if let (Caller::Schedule { .. }, Ok(Reply::State(state))) = (&caller, &reply) {
            events = self.nodes[node].drivers[shard].tables.history(state.execution.key());
        }
        let answer = Box::new(Answer { reply, events });
        let (lost, delay) = (self.injects(self.settings.message_lost), self.latency());
        match &caller {
            Caller::Detached => return,
            Caller::Queue { node: owner, .. }
            | Caller::Sender { node: owner, .. }
            | Caller::Handler { node: owner, .. }
            | Caller::OutcomeReport { node: owner, .. }
            | Caller::Schedule { node: owner, .. } => {
                let cut =
                    *owner != node && (self.nodes[*owner].isolated || self.nodes[node].isolated);
                if (*owner != node && lost) || cut {
                    return;
                }
            }
            Caller::Rpc { .. }
            | Caller::ScheduleClient { .. }
            | Caller::DeploymentClient { .. }
            | Caller::Activity { .. }
            | Caller::Operation { .. }
                if lost =>
            {
                self.coverage.hit("an answer was lost");
                return;
            }
            Caller::Rpc { .. }
            | Caller::ScheduleClient { .. }
            | Caller::DeploymentClient { .. }
            | Caller::Activity { .. }
            | Caller::Operation { .. } => {}
        }
        self.event_queue.schedule(self.now + delay, Event::Answer { to: caller, answer });
    }

    fn events_of(&mut self, node: usize, shard: usize, span: &HistorySpan) -> Vec<HistoryEvent> {
        let tables = &self.nodes[node].drivers[shard].tables;
        // The run was deleted in the same entry or since. The worker finds out when it completes
        // the task.
        if StateReader::execution(tables, &span.run).is_none() {
            return Vec::new();
        }
        let mut events: Vec<HistoryEvent> = tables
            .history(&span.run)
            .into_iter()
            .filter(|event| (span.from..=span.to).contains(&event.event_id))
            .collect();
        events.extend(span.suffix.iter().cloned());
        let ids: Vec<i64> = events.iter().map(|event| event.event_id).collect();
        if span.to > 0 && !ids.iter().copied().eq((span.from..).take(ids.len()))
            || (ids.len() as i64) < span.to - span.from + 1
        {
            let workflow = span.run.workflow.workflow_id.to_string();
            let text =
                format!("{:?} has events {ids:?}, wanted {}..={}", span.run, span.from, span.to);
            self.fail("a worker is given a history without gaps", Some(&workflow), text);
        }
        events
    }

    fn offer(&mut self, node: usize, shard: usize, offer: Offer) {
        let run = offer.run.clone();
        let (key, task) = Task::offered(ShardId::new(shard as u16), offer);
        let owner = self.owner_of(node, &key);
        let sent =
            owner.is_some_and(|owner| self.send(Some(node), owner, Message::Offer { key, task }));
        if !sent && self.random.gen_bool(0.7) {
            let at = self.now + self.random.millis(1, 2_000);
            self.event_queue
                .schedule(at, Event::Arrive { node, message: Message::OfferRejected { run } });
        }
    }

    /// The owner of a queue, in this node's view.
    fn owner_of(&self, node: usize, key: &QueueKey) -> Option<usize> {
        let slot = everlog_types::key::slot(&key.namespace_id, &key.name);
        self.nodes[node].drivers[self.shard_of_slot(slot)].known_leader
    }

    /// Handles a leader change: closes queues that another node now owns, and makes shards offer
    /// tasks again.
    pub fn queues_move(&mut self, node: usize) {
        let clock = self.nodes[node].clock(self.now);
        let leaders: Vec<Option<usize>> =
            self.nodes[node].drivers.iter().map(|driver| driver.known_leader).collect();
        let shards = self.settings.shards;
        self.nodes[node].queues.close_where(clock, |key| {
            let slot = everlog_types::key::slot(&key.namespace_id, &key.name);
            leaders[slot.index() * shards / usize::from(SLOTS)] != Some(node)
        });
        self.drain_queues(node);
        let slots = std::sync::Arc::new(SlotId::all().collect());
        for shard in 0..shards {
            if self.nodes[node].drivers[shard].leader_term.is_some() {
                self.push_input(
                    node,
                    shard,
                    Input::QueuesMoved { slots: std::sync::Arc::clone(&slots) },
                );
            }
        }
    }

    fn poll_arrives(
        &mut self,
        node: usize,
        key: QueueKey,
        mut poller: Poller,
        by: PollBy,
        hops: u32,
    ) {
        match self.owner_of(node, &key) {
            Some(owner) if owner != node && hops == 0 => {
                let poller = Box::new(poller);
                self.send(Some(node), owner, Message::Poll { key, poller, by, hops: 1 });
            }
            None => self.poll_ends(by, None),
            _ => {
                let clock = self.nodes[node].clock(self.now);
                let id = self.nodes[node].next_poll;
                self.nodes[node].next_poll += 1;
                poller.id = id;
                self.nodes[node].polls.insert(id, by);
                self.nodes[node].queues.poll(clock, &key, poller);
                self.drain_queues(node);
            }
        }
    }

    pub fn queue_wake(&mut self, node: usize, incarnation: u64) {
        if !self.is_node_incarnation(node, incarnation) {
            return;
        }
        if let Some(until) = self.nodes[node].paused_until {
            self.event_queue.schedule(until, Event::QueueWake { node, incarnation });
            return;
        }
        if self.nodes[node].queue_wake.is_some_and(|planned| planned <= self.now) {
            self.nodes[node].queue_wake = None;
        }
        let clock = self.nodes[node].clock(self.now);
        self.nodes[node].queues.expire(clock);
        self.drain_queues(node);
    }

    fn drain_queues(&mut self, node: usize) {
        self.nodes[node].queues.check_invariants();

        while let Some(output) = self.nodes[node].queues.poll_output() {
            match output {
                queue::Output::Match(matched) => self.start_matched(node, matched),
                queue::Output::PollerTimedOut { poller, .. }
                | queue::Output::PollerRejected { poller, .. } => {
                    if let Some(by) = self.nodes[node].polls.remove(&poller.id) {
                        self.poll_ends(by, None);
                    }
                }
                queue::Output::TaskRejected { task, reason, .. } => {
                    if let Some(request) = task.key.rejected(reason) {
                        self.coverage.hit("a sticky queue had lost its worker");
                        let message =
                            Message::TaskRejected { key: task.key, request: Box::new(request) };
                        self.send(Some(node), node, message);
                    }
                }
            }
        }
        let wake = self.nodes[node].queues.wake_at();
        if wake < Time::NEVER {
            let at = (wake - self.nodes[node].skew).max(self.now + Duration::from_micros(100));
            if self.nodes[node].queue_wake.is_none_or(|planned| at < planned) {
                self.nodes[node].queue_wake = Some(at);
                let incarnation = self.nodes[node].incarnation;
                self.event_queue.schedule(at, Event::QueueWake { node, incarnation });
            }
        }
    }

    /// Requests the task's shard to start it for the matched poller.
    fn start_matched(&mut self, node: usize, matched: Match) {
        let incarnation = self.nodes[node].incarnation;
        let take = self.nodes[node].next_take;
        self.nodes[node].next_take += 1;
        self.nodes[node].takes.insert(take);
        let request = matched.start_request(TaskRouting::default());
        let caller = Caller::Queue { node, incarnation, take, matched: Box::new(matched) };
        let late =
            Answer { reply: Err(Reject::Unavailable("no answer".into())), events: Vec::new() };
        let event = Event::Answer { to: caller.clone(), answer: Box::new(late) };
        self.event_queue.schedule(self.now + TAKE_TIMEOUT, event);
        self.send(Some(node), node, Message::request(request, caller));
    }

    pub fn answered(&mut self, to: Caller, answer: Answer) {
        match to {
            Caller::Detached => {}
            Caller::Sender { node, incarnation, message } => {
                self.delivered(node, incarnation, *message, answer.reply)
            }
            Caller::Handler { node, incarnation, message } => {
                self.handler_started(node, incarnation, *message, answer.reply);
            }
            Caller::ScheduleClient { schedule } => self.schedule_created(schedule, &answer.reply),
            Caller::DeploymentClient { made } => self.deployment_answered(made, &answer.reply),
            Caller::Activity { activity, call_kind } => {
                self.activity_answered(activity, call_kind, &answer.reply)
            }
            Caller::Operation { operation, call_kind } => {
                self.operation_answered(operation, call_kind, &answer.reply);
            }
            Caller::Schedule { node, incarnation, shard, call_id, request } => {
                self.workflow_replied(node, incarnation, shard, call_id, &request, answer);
            }
            Caller::OutcomeReport { node, incarnation } => {
                if let Ok(Reply::OutcomeRecorded(Some(next))) = answer.reply
                    && self.is_node_incarnation(node, incarnation)
                {
                    self.post(node, *next);
                }
            }
            Caller::Rpc { rpc, attempt } => self.rpc_answered(rpc, attempt, answer),
            Caller::Queue { node, incarnation, take, matched } => {
                if self.is_node_incarnation(node, incarnation)
                    && self.nodes[node].takes.remove(&take)
                {
                    self.taken(node, *matched, answer);
                }
            }
        }
    }

    fn taken(&mut self, node: usize, matched: Match, answer: Answer) {
        let task = match answer.reply {
            Ok(Reply::WorkflowTask(task)) => PolledTask::Workflow(task.response, answer.events),
            Ok(Reply::ActivityTask(task, _)) => PolledTask::Activity(*task),
            _ => {
                let clock = self.nodes[node].clock(self.now);
                self.nodes[node].queues.match_failed(clock, &matched.queue, &matched.task);
                if self.nodes[node].polls.contains_key(&matched.poller.id) {
                    self.nodes[node].queues.poll(clock, &matched.queue, matched.poller);
                }
                self.drain_queues(node);
                return;
            }
        };
        match self.nodes[node].polls.remove(&matched.poller.id) {
            Some(by) => self.poll_ends(by, Some(Box::new(task))),
            None => {
                self.coverage.hit("a task was dispatched to a cancelled poll");
                let clock = self.nodes[node].clock(self.now);
                self.nodes[node].queues.match_failed(clock, &matched.queue, &matched.task);
                self.nodes[node].queues.check_invariants();
                let token = match &task {
                    PolledTask::Workflow(task, _) => &task.task_token,
                    PolledTask::Activity(task) => &task.task_token,
                };
                let token = TaskToken::decode(token).ok();
                if let Some(TaskToken { task: TokenTask::Workflow { nonce, .. }, .. }) = &token {
                    self.records.returned_starts.insert(*nonce);
                }
                if let Some(request) = token.and_then(queue::returned) {
                    self.send(Some(node), node, Message::request(request, Caller::Detached));
                }
            }
        }
    }

    /// Sends the response to a poll to its worker.
    fn poll_ends(&mut self, by: PollBy, task: Option<Box<PolledTask>>) {
        if self.injects(self.settings.message_lost) {
            self.coverage.hit("a poll response was lost");
            return;
        }
        let at = self.now + self.latency();
        let PollBy { worker, incarnation, slot, poll } = by;
        self.event_queue.schedule(at, Event::Polled { worker, incarnation, slot, poll, task });
    }
}
