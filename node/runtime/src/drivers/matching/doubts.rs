//! Activities of the official SDKs whose deliveries have no known outcome.
//!
//! If the node that such a worker has polled fails, the worker renews its leases elsewhere, even
//! the one on a task that it never got. Since it does not report which tasks it has, that lease is
//! ended, unless the attempt has sent a heartbeat.

use std::{ops::Range, time::Duration};

use everlog_engine::{
    delivery::{Output, Reason},
    lease::{LEASE_TIMEOUT, LeaseEnd, LeasedTask},
};
use everlog_state::base::token::TaskToken;
use everlog_types::{id::ShardId, time::Time};
use serde::{Deserialize, Serialize};

use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
    state_machine::Started,
};

/// The ages of a start at which the end of its lease is requested, once in each round. Most tasks
/// have ended before. An older start may come from a replica that catches up, and was sent long ago.
const AGES: Range<Duration> = LEASE_TIMEOUT..Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
struct DoubtTask(TaskToken);

rpcs! {
    DoubtTask => ();
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, DoubtTask(token)| {
        if let Some(task) = LeasedTask::of_activity_token(&token) {
            context.call(task.end(LeaseEnd::Doubted)).await?;
        }
        Ok(())
    });
}

pub(super) struct Doubts {
    /// The time at which this process began. An earlier one has learned the outcomes of the starts
    /// that the log replays.
    began: Time,
    /// The starts that were given up, until the end of [`AGES`]. The failure of an origin adds at most
    /// those that were held for it.
    unknown: Vec<TaskToken>,
}

impl Doubts {
    pub(super) fn new(began: Time) -> Doubts {
        Doubts { began, unknown: Vec::new() }
    }

    pub(super) fn observe(&mut self, output: &Output<Started>) {
        if let Output::GiveUp { starts, reason: Reason::OutcomeUnknown } = output {
            let tokens = starts.iter().filter_map(|start| start.token.as_ref());
            let began = self.began;
            self.unknown.extend(tokens.filter(|it| started(it) >= Some(began)).cloned());
        }
    }

    /// The tasks whose leases are to end now.
    pub(super) fn due(&mut self, context: &NodeContext) -> Vec<TaskToken> {
        let now = context.clock.time();
        self.unknown.retain(|token| started(token).is_some_and(|at| now < at + AGES.end));
        let is_due = |token: &&TaskToken| {
            started(token).is_some_and(|at| at >= self.began && AGES.contains(&now.since(at)))
        };

        let mut due: Vec<_> = context.machine.deliveries().with(|machine| {
            let tokens = machine.in_doubt().filter_map(|start| start.token.as_ref());
            tokens.filter(is_due).cloned().collect()
        });
        // Any other node may be the one that is cut off.
        due.retain(|token| context.router.leader(shard(context, token)) == Some(context.me()));
        due.extend(self.unknown.iter().filter(is_due).cloned());
        due
    }
}

/// Requests the end of a lease. A later round repeats it.
pub(super) async fn end_lease(context: &NodeContext, token: TaskToken) {
    let _ = context.rpc.call_leader(shard(context, &token), DoubtTask(token)).await;
}

/// The time of the start, if the token is of an activity on which an official SDK has a lease.
fn started(token: &TaskToken) -> Option<Time> {
    let task = LeasedTask::of_activity_token(token)?;
    task.lease.is_of_official_sdk().then_some(task.started)
}

fn shard(context: &NodeContext, token: &TaskToken) -> ShardId {
    context.router.shard_of_slot(token.workflow().slot())
}
