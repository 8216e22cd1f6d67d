//! The driver of the [state machine of deliveries](everlog_engine::delivery): it queries other nodes
//! for outcomes, returns tasks to their shards and queues, and reports those that are given up.

use std::{collections::BTreeSet, time::Duration};

use everlog_common::clock;
use everlog_engine::{
    cluster::MemberState,
    delivery::{Ledger, Outcome, Output, Reason, Returned, TICK},
    lease::ROUND_INTERVAL,
};
use everlog_state::{
    base::{
        reject::Reject,
        token::{DeliveryId, TaskToken, TokenTask},
    },
    workflow::execution::StartedTask,
};
use everlog_types::{id::NodeId, key::RunKey, time::Time};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};

use super::{
    Matching, Message,
    doubts::{self, Doubts},
    shard_calls::{report_given_up, return_task},
};
use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
    state_machine::Started,
};

/// A node has *just replied* for this long. The tasks that it gets between its last reply and the
/// end of this time are in doubt if it dies. It also limits the questions that matches cause.
const JUST_REPLIED: Duration = Duration::from_millis(20);
/// Maximum that is added for the distance. It covers the interval of heartbeats, so that the tasks
/// for a distant node wait for no round trip.
const DISTANCE_ALLOWANCE_MAX: Duration = Duration::from_millis(300);
/// The time for which a node that stops waits for the others to receive its ledger.
const LAST_LEDGER_TIMEOUT: Duration = Duration::from_millis(800);
/// It waits this long for its returns, which allows one retry, and checks them at this interval.
const LAST_RETURNS_TIMEOUT: Duration = Duration::from_millis(400);
const LAST_RETURNS_POLL_EVERY: Duration = Duration::from_millis(5);

/// Requests the outcomes of deliveries from their origin, by their numbers. It is not batched, since
/// it must not wait behind the calls on the link.
#[derive(Debug, Serialize, Deserialize)]
struct ReadOutcomes(Vec<u64>);

/// Passes on the ledger of a node that stops.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AnnounceLedger {
    origin: NodeId,
    ledger: Ledger,
}

rpcs! {
    ReadOutcomes => Vec<(u64, Outcome)>;
    AnnounceLedger => ();
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    doubts::register(handlers, context);
    handlers.add(context, async |context, ReadOutcomes(numbers)| Ok(outcomes(&context, numbers)));
    handlers.add(context, async |context, AnnounceLedger { origin, ledger }| {
        context.machine.deliveries().with(|machine| machine.stopped(origin, ledger));
        Ok(())
    });
}

fn outcomes(context: &NodeContext, numbers: Vec<u64>) -> Vec<(u64, Outcome)> {
    context.machine.deliveries().with(|machine| {
        numbers.into_iter().map(|number| (number, machine.ledger().outcome(number))).collect()
    })
}

/// Returns whether a task may go to a poll of `origin`. Unless that node has just replied, this waits
/// until it does, or is down.
pub(super) async fn admit(context: &NodeContext, origin: NodeId) -> bool {
    if origin == context.me() {
        return true;
    }

    let within = JUST_REPLIED + context.peers.grace(origin).min(DISTANCE_ALLOWANCE_MAX);
    let has_just_replied = context.peers.has_replied_within(origin, within);
    context.machine.deliveries().admit(origin, has_just_replied).await
}

impl Matching {
    /// Performs the outputs of the machine. Runs forever.
    pub async fn drive_deliveries(self) {
        let matching = &self;
        let deliveries = self.context.machine.deliveries();
        let began = self.context.clock.time();
        let mut ticks = clock::ticks(TICK);
        let mut rounds = clock::ticks(ROUND_INTERVAL);
        let mut doubts = Doubts::new(began);
        // The machine limits their number.
        let mut calls = FuturesUnordered::new();

        loop {
            while let Some(output) = deliveries.with(|machine| machine.poll_output()) {
                doubts.observe(&output);
                calls.push(matching.perform(output, began).boxed());
            }

            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    let disconnected = disconnected(&matching.context);
                    deliveries.with(|machine| machine.tick(&disconnected));
                }
                _ = rounds.tick() => {
                    for token in doubts.due(&matching.context) {
                        calls.push(doubts::end_lease(&matching.context, token).boxed());
                    }
                }
                Some(()) = calls.next() => {}
                () = deliveries.has_output() => {}
            }
        }
    }

    /// Sends the outcomes of this node's deliveries to the others. Called on shutdown, after the last
    /// response.
    pub async fn announce_ledger(&self) {
        let context = &self.context;
        let ledger = context.machine.deliveries().with(|machine| machine.ledger().clone());
        let announced = context.call_members(AnnounceLedger { origin: context.me(), ledger });
        // A node that misses it gives up the starts that it still holds, and reports that.
        let _ = tokio::time::timeout(LAST_LEDGER_TIMEOUT, announced).await;
    }

    /// Waits until the tasks that have reached no worker are pending again. Called on shutdown, after
    /// the last response.
    pub async fn finish_returns(&self) {
        let returning = || self.context.machine.deliveries().with(|machine| machine.returning());
        let finished = async {
            while returning() > 0 {
                tokio::time::sleep(LAST_RETURNS_POLL_EVERY).await;
            }
        };
        if tokio::time::timeout(LAST_RETURNS_TIMEOUT, finished).await.is_err() {
            tracing::warn!(
                returns = returning(),
                "timed out returning tasks that have reached no worker; they may wait for their timeouts"
            );
        }
    }

    /// Reports a workflow task that stays started because its history cannot be read.
    pub fn report_unreadable(&self, run: &RunKey) {
        report_given_up(&self.context, run, Reason::Unreadable);
    }

    async fn perform(&self, output: Output<Started>, began: Time) {
        match output {
            Output::Ask { origin, numbers } => self.ask(origin, numbers).await,
            Output::Down { origin, held } => {
                if held > 0 {
                    tracing::warn!(
                        node = origin.get(),
                        "a node is down, and its last tasks stay started until it reports whether it sent them"
                    );
                }
                self.broadcast(move || Message::OriginDown(origin)).await;
            }
            Output::Return(start) => {
                let returned = self.give_back(start).await;
                self.context.machine.deliveries().with(|machine| machine.returned(returned));
            }
            Output::GiveUp { starts, reason } => report(&self.context, &starts, reason, began),
        }
    }

    async fn ask(&self, origin: NodeId, numbers: Vec<u64>) {
        let context = &self.context;
        let answer = context.rpc.call(origin, ReadOutcomes(numbers)).await.ok();
        context.machine.deliveries().end_question(origin, answer);

        let state = context.cluster.borrow().members.get(&origin).map(|member| member.state);
        if state == Some(MemberState::Removed) {
            context.machine.deliveries().with(|machine| machine.removed(origin));
        }
    }

    async fn give_back(&self, start: Started) -> Returned<Started> {
        if let Some(token) = start.token.clone() {
            match return_task(&self.context, token).await {
                Ok(()) | Err(Reject::NotFound(_) | Reject::NamespaceNotFound { .. }) => {}
                Err(Reject::Unavailable(_) | Reject::Overloaded(_) | Reject::BusyWorkflow(_)) => {
                    return Returned::Failed(start);
                }
                Err(_) => return Returned::Rejected(start),
            }
        }

        // Only now, since a match of a task that is still started would drop it again.
        if let Some(queued) = start.queued {
            let (key, task) = *queued;
            let namespace_id = key.namespace_id.clone();
            self.inbox(&key).send(&namespace_id, Message::Returned { key, task }).await;
        }
        Returned::Done
    }
}

fn disconnected(context: &NodeContext) -> Vec<NodeId> {
    let nodes = context.peers.known().into_iter().map(|(node, _)| node);
    nodes.filter(|node| context.peers.down_for(*node, Duration::ZERO)).collect()
}

/// Counts and logs the tasks of starts that were given up. A node may hold a start in several roles.
fn report(context: &NodeContext, starts: &[Started], reason: Reason, began: Time) {
    let mut tasks = BTreeSet::new();
    for Started { token, queued } in starts {
        match (token, queued) {
            (Some(token), _) if reports(context, token, began) => {
                let activity = match token.task {
                    TokenTask::Activity { scheduled_event_id, .. } => Some(scheduled_event_id),
                    _ => None,
                };
                tasks.insert((&token.run, activity));
            }
            (None, Some(queued)) => {
                tasks.insert((&queued.1.key.run, None));
            }
            _ => {}
        }
    }

    for (run, _) in tasks {
        report_given_up(context, run, reason);
    }
}

/// Whether this node is the one among the holders of a start that reports it. `began` is the time at
/// which its process began.
fn reports(context: &NodeContext, token: &TaskToken, began: Time) -> bool {
    let started = match &token.task {
        TokenTask::Workflow { .. } => StartedTask::of_token(token).map(|task| task.time),
        TokenTask::Activity { started, .. } | TokenTask::StandaloneActivity { started, .. } => {
            Some(*started)
        }
        // Only the owner of its queue holds a query.
        TokenTask::Query { .. } | TokenTask::Nexus { .. } | TokenTask::Replay { .. } => {
            return true;
        }
    };

    let leader = context.router.leader(context.router.shard_of_slot(token.workflow().slot()));
    // An origin that has crashed and leads again holds nothing.
    let origin = token.request_id().and_then(DeliveryId::of).map(|id| id.origin);
    let is_responsible = leader.is_none_or(|it| it == context.me() || Some(it) == origin);
    // A replay of the log repeats starts whose outcome an earlier process has learned.
    is_responsible && started.is_none_or(|at| at >= began)
}
