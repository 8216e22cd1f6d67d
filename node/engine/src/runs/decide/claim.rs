//! What a semaphore says to a run: its ticket waits, or has a slot.

use crate::{
    runs::{
        evolve::evolve,
        fact::{Fact, Record},
        message::Outcome,
        turn::Turn,
    },
    semaphore::{Holder, Ticket, Verb},
};

/// `Unknown` frees the slot, so it is said only of a claim that has ended for good.
pub fn hear(turn: &mut Turn<'_>, verb: Verb, ticket: &Ticket) -> Outcome {
    let (execution, holder) = (&turn.execution, ticket.holder);
    let Some(claim) = execution.claim_of(holder).filter(|claim| claim.ticket == *ticket) else {
        return Outcome::Unknown;
    };
    let is_unstarted = |id| execution.activities.get(&id).is_some_and(|activity| activity.started.is_none());
    if verb == Verb::Grant
        && execution.is_paused()
        && matches!(holder, Holder::Activity(id) if is_unstarted(id))
    {
        // It could not use the slot, and draws another ticket after the pause.
        turn.record(Record::Claim { holder, claim: None });
        return Outcome::Unknown;
    }
    if let Some(claim) = claim.after(verb) {
        turn.record(Record::Claim { holder, claim: Some(Box::new(claim)) });
        // If this is lost, the run asks again.
        turn.soft = verb == Verb::Queued;
    }
    Outcome::Done
}

/// A run that continues as new under the same limit keeps its slot.
pub fn hand_on(turn: &mut Turn<'_>) {
    let (Some(own), Some(next)) = (&turn.execution.claim, &mut turn.successor) else { return };
    let is_same =
        |other: &Ticket| (&other.semaphore, other.limit) == (&own.ticket.semaphore, own.ticket.limit);
    if next.execution.claim.as_ref().is_some_and(|claim| is_same(&claim.ticket)) {
        let kept = Fact::Record(Record::Claim { holder: Holder::Workflow, claim: Some(own.clone()) });
        evolve(&mut next.execution, &kept);
        next.facts.push(kept);
    }
}
