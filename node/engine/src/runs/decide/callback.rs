//! What came of telling somebody how a workflow or an update ended.

use crate::runs::{
    fact::Record,
    nexus::{Outcome, callback::Delivery},
    turn::Turn,
};

pub fn told(turn: &mut Turn<'_>, delivery: Delivery, outcome: &Outcome) {
    let (callbacks, retain_until) = (&turn.execution.nexus.callbacks, turn.execution.retain_until);
    if let Some(tried) = delivery.tried(callbacks, outcome, turn.stamp, turn.now(), retain_until) {
        turn.record(Record::CallbackTried(tried));
    }
}
