//! What a semaphore says to a run: its ticket waits, or has a slot.

use std::time::Duration;

use crate::{
    semaphore::{Holder, Ticket, Verb},
    workflow::{
        apply::evolve,
        execution::{Activity, Execution},
        message::Outcome,
        record::{InternalRecord, Record},
        turn::Turn,
    },
};

/// How long an attempt that is bound to a version keeps a slot that others wait for, if no worker starts it.
const UNUSED_SLOT_KEPT: Duration = Duration::from_secs(10);
/// How often that time doubles for an activity that has to ask again and again.
const DOUBLINGS_MAX: u32 = 6;

/// `Unknown` frees the slot, so it is said only of a claim that has ended for good.
pub fn hear(turn: &mut Turn<'_>, verb: Verb, ticket: &Ticket) -> Outcome {
    let (execution, holder) = (&turn.execution, ticket.holder);
    let Some(claim) = execution.claim_of(holder).filter(|claim| claim.ticket == *ticket) else {
        return Outcome::Unknown;
    };
    if let Holder::Activity(id) = holder
        && execution.activities.get(&id).is_some_and(|activity| gives_up(execution, activity, verb))
    {
        // It draws another ticket when a poller wants it again.
        turn.record(InternalRecord::Claim { holder, claim: None });
        return Outcome::Unknown;
    }
    if let Some(claim) = claim.after(verb) {
        turn.record(InternalRecord::Claim { holder, claim: Some(Box::new(claim)) });
        // If this is lost, the run asks again.
        turn.soft = verb == Verb::Queued;
    }
    Outcome::Done
}

/// Whether an attempt gives up a slot that it cannot use: its run is paused, or the workers of its version do not come
/// for it, while those of another might use the slot.
fn gives_up(execution: &Execution, activity: &Activity, verb: Verb) -> bool {
    let is_overdue = matches!(verb, Verb::Recall(held) if held >= timeout(activity));
    activity.started.is_none()
        && verb != Verb::Queued
        && (execution.is_paused() || is_overdue && execution.versioning.is_versioned())
}

/// Each ticket that led to no attempt doubles it. Else attempts whose workers are slow could take a slot from each
/// other for ever.
fn timeout(activity: &Activity) -> Duration {
    let in_vain = activity.tickets.saturating_sub(activity.attempt.unsigned_abs());
    UNUSED_SLOT_KEPT.saturating_mul(1 << in_vain.min(DOUBLINGS_MAX))
}

/// A run that continues as new under the same limit keeps its slot.
pub fn hand_on(turn: &mut Turn<'_>) {
    let (Some(own), Some(next)) = (&turn.execution.claim, &mut turn.successor) else { return };
    let is_same =
        |other: &Ticket| (&other.semaphore, other.limit) == (&own.ticket.semaphore, own.ticket.limit);
    if next.execution.claim.as_ref().is_some_and(|claim| is_same(&claim.ticket)) {
        let kept =
            Record::Internal(InternalRecord::Claim { holder: Holder::Workflow, claim: Some(own.clone()) });
        evolve(&mut next.execution, &kept);
        next.records.push(kept);
    }
}
