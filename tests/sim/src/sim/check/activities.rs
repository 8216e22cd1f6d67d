//! Invariant (I7): an activity closes exactly once. An acknowledged result is in the history
//! exactly once, a rejected one never, and it comes from the attempt that the history names. An
//! activity runs at most as often as its retry policy allows, despite crashes.

use std::collections::{BTreeMap, BTreeSet};

use everlog_proto::api::{enums::v1::EventType, history::v1::history_event::Attributes};
use everlog_state::base::event::finished_activity;

use super::{Checked, Evidence, violated};
use crate::{machine::text_of, record::CallStatus};

const ONCE: &str = "an activity closes exactly once (I7)";
const RESULT: &str =
    "a result that was acknowledged is in the history once, a rejected one never (I1, I24)";
const ATTEMPT: &str = "a result is of the attempt that the history names (I7)";
const MAXIMUM: &str = "an activity runs at most its maximum number of attempts (I7)";

pub(super) fn check(evidence: &Evidence<'_>) -> Checked {
    let records = &evidence.sim.records;
    let mut seen: BTreeMap<usize, u32> = BTreeMap::new();
    for run in &evidence.runs {
        let mut ended = BTreeSet::new();
        for event in &run.events {
            let Some(scheduled) = finished_activity(event) else { continue };
            if !ended.insert(scheduled) {
                return violated(
                    ONCE,
                    run.workflow(),
                    format!("activity {scheduled} ends again at {}", event.event_id),
                );
            }
            let Some(Attributes::ActivityTaskCompletedEventAttributes(a)) = &event.attributes
            else {
                continue;
            };
            if event.event_id <= run.last_copied() {
                continue;
            }
            let text = a.result.as_ref().map(text_of).unwrap_or_default();
            let number: Option<usize> =
                text.strip_prefix("result-").and_then(|number| number.parse().ok());
            let Some((number, result)) =
                number.and_then(|number| Some((number, records.results.get(number)?)))
            else {
                return violated(RESULT, run.workflow(), format!("no caller sent {text}"));
            };
            *seen.entry(number).or_default() += 1;
            if result.run != *run.execution.key() || result.scheduled_event_id != scheduled {
                return violated(
                    RESULT,
                    run.workflow(),
                    format!("{text} belongs to {:?}", result.run),
                );
            }
            let started = run
                .events
                .get((a.started_event_id - 1).max(0) as usize)
                .and_then(|e| e.attributes.as_ref());
            if let (Some(Attributes::ActivityTaskStartedEventAttributes(s)), Some(attempt)) =
                (started, result.attempt)
                && s.attempt != attempt
            {
                let text = format!("{text} of attempt {attempt}, the history says {}", s.attempt);
                return violated(ATTEMPT, run.workflow(), text);
            }
        }
        let scheduled: Vec<i64> =
            run.events_of(EventType::ActivityTaskScheduled).map(|e| e.event_id).collect();
        if run.execution.is_running() {
            let pending = |id: &i64| run.execution.activities.contains_key(id);
            let buffered = |id: &i64| run.execution.has_buffered_finish_of(*id);
            if let Some(lost) =
                scheduled.iter().find(|id| !ended.contains(id) && !pending(id) && !buffered(id))
            {
                return violated(
                    ONCE,
                    run.workflow(),
                    format!("activity {lost} is neither pending nor ended"),
                );
            }
        }
    }
    for (number, result) in records.results.iter().enumerate() {
        let workflow = &*result.run.workflow.workflow_id;
        let times = seen.get(&number).copied().unwrap_or_default();
        let wrong = match result.ended {
            Some(CallStatus::Acknowledged) => times != 1 && !evidence.may_be_deleted(workflow),
            Some(CallStatus::Rejected) => times != 0,
            _ => times > 1,
        };
        if wrong {
            let text = format!("result-{number} {:?} is there {times} times", result.ended);
            return violated(RESULT, workflow, text);
        }
    }
    let mut limited = BTreeMap::new();
    for execution in records.executions.iter().filter(|execution| execution.attempts_max > 0) {
        let times: &mut i32 =
            limited.entry((execution.run.clone(), execution.scheduled_event_id)).or_default();
        *times += 1;
        if *times > execution.attempts_max {
            let text = format!(
                "activity {} of {:?} ran {times} times",
                execution.scheduled_event_id, execution.run
            );
            return violated(MAXIMUM, &execution.run.workflow.workflow_id, text);
        }
    }
    Ok(())
}
