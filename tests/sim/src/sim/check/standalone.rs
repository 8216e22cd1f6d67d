//! Invariant: an acknowledged standalone activity closes once, with the outcome that its client and
//! workers observed. It runs at most its maximum number of attempts.

use everlog_state::standalone::state::Status;

use super::{Checked, Evidence, violated};
use crate::machine::text_of;

const INVARIANT: &str = "a standalone activity closes once, with the observed outcome";

pub(super) fn check(evidence: &Evidence<'_>) -> Checked {
    let sim = evidence.sim;
    for wanted in &sim.activities {
        let id = wanted.key.id();
        let Some(state) = sim.activity_state(wanted) else {
            return violated(INVARIANT, id, "it was started and is not there".into());
        };
        if wanted.observed.is_some_and(|observed| observed != state.status) {
            return violated(
                INVARIANT,
                id,
                format!("{:?} was observed, but it is {:?}", wanted.observed, state.status),
            );
        }
        let (attempts, maximum) = (wanted.attempts.len(), wanted.attempts_max as usize);
        if maximum > 0 && attempts > maximum {
            return violated(INVARIANT, id, format!("{attempts} attempts of {maximum}"));
        }
        let completed: Vec<usize> = (0..wanted.attempts.len())
            .filter(|number| {
                wanted.attempts[*number].acknowledged && wanted.attempts[*number].completes()
            })
            .collect();
        if completed.len() > 1 {
            return violated(
                INVARIANT,
                id,
                format!("attempts {completed:?} were all acknowledged as successful"),
            );
        }
        let result = state.outcome.as_ref().and_then(|outcome| outcome.result.as_ref());
        let result = result.map(|result| text_of(&result.0));
        match (completed.first(), &result) {
            (Some(number), Some(result)) if *result == format!("result-{number}") => {}
            (None, Some(_)) if state.status == Status::Completed => {}
            (None, None) => {}
            _ => {
                return violated(
                    INVARIANT,
                    id,
                    format!("{completed:?} completed it, its result is {result:?}"),
                );
            }
        }
        let may_end_badly = wanted.attempts_max > 0 || wanted.is_cancelled;
        if state.status != Status::Completed && !may_end_badly {
            return violated(INVARIANT, id, format!("it is {:?}", state.status));
        }
    }
    Ok(())
}
