//! Compares the values in a command with those in its event.

use std::time::Duration;

use everlog_proto::api::common::v1::{Payload, Payloads};
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::failure::v1::failure::FailureInfo;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_proto::api::update::v1::outcome;

use super::{Context, Mismatch, describe, locate};
use crate::failure;
use crate::replay::command::Command;
use crate::replay::marker::{self, Marker};
use crate::replay::meaning::Meaning;
use crate::time::from_wire;

/// A server may shorten timers that are longer than a century.
const TIMER_COMPARED_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

const INPUT_ADVICE: &str = "The recorded outcome belongs to another call. If the code has changed, \
    roll the worker back, or guard the change with `cx.patched`; if this input may differ, add \
    `.allow_changes()` to the call. Otherwise iterate over a `BTreeMap` or `BTreeSet` instead of a \
    `HashMap` or `HashSet`, and take time and randomness from `cx`";
const ANSWER_ADVICE: &str = "Its sender has that answer. Roll the worker back, or guard the change \
    with `cx.patched`. Give a renamed variant `#[serde(alias = \"old\")]`. If only the value \
    differs, and may, use `.allow_changes()` on the receiver";
const ID_ADVICE: &str = "An id that the run has used would change. Roll the worker back, or keep \
    the calls of `cx.uuid` in their order";
const TIMER_ADVICE: &str = "The timers of this task have changed places, so each would wake the \
    code of another. Roll the worker back, or guard the change with `cx.patched`";
const UNCHANGED_ADVICE: &str = "Iterate over a `BTreeMap` or `BTreeSet` instead of a `HashMap` or \
    `HashSet`, and take time and randomness from `cx`";

/// A command and its event.
struct Pair<'a> {
    command: &'a Command,
    event: &'a HistoryEvent,
    context: &'a Context<'a>,
}

pub(super) fn check(
    command: &Command,
    event: &HistoryEvent,
    context: &Context<'_>,
) -> Result<(), Mismatch> {
    let pair = Pair { command, event, context };
    pair.check_input()?;
    pair.check_queue()?;
    pair.check_answer()?;
    pair.check_fields()?;
    if context.is_unchanged { pair.check_unchanged() } else { Ok(()) }
}

/// Fails if the timers of a task have their recorded durations, but in another order. Any other
/// change of a duration is allowed.
pub(super) fn check_timer_order(
    pairs: &[(&Command, &HistoryEvent)],
) -> Result<(), (i64, Mismatch)> {
    let mut changed = Vec::new();
    for (command, event) in pairs {
        changed.extend(changed_duration(command, event).map(|both| (both, command, event)));
    }
    let Some(((first, _), command, event)) = changed.first() else { return Ok(()) };

    let (mut recorded, mut produced): (Vec<_>, Vec<_>) = changed.iter().map(|it| it.0).unzip();
    recorded.sort();
    produced.sort();
    if recorded != produced {
        return Ok(());
    }

    let recorded = format!("{} of {first:?}", describe(event));
    Err((
        event.event_id,
        Mismatch { recorded, produced: command.to_string(), advice: TIMER_ADVICE },
    ))
}

/// The recorded and the produced duration of a timer, if they differ.
fn changed_duration(command: &Command, event: &HistoryEvent) -> Option<(Duration, Duration)> {
    let (Command::StartTimer { after, .. }, Attributes::TimerStartedEventAttributes(started)) =
        (command, event.attributes.as_ref()?)
    else {
        return None;
    };
    let recorded = from_wire(started.start_to_fire_timeout.as_ref())?.min(TIMER_COMPARED_MAX);
    let produced = TIMER_COMPARED_MAX.min(*after);
    (recorded != produced).then_some((recorded, produced))
}

impl Pair<'_> {
    fn check_input(&self) -> Result<(), Mismatch> {
        let Some((produced, meaning, _)) = self.command.input() else { return Ok(()) };
        self.compare("input", recorded_input(self.event), produced, meaning, INPUT_ADVICE)
    }

    /// A call may move from the workflow's own task queue to another, or follow its activity. But
    /// calls that differ only in a chosen queue, such as one for each host, are different calls.
    fn check_queue(&self) -> Result<(), Mismatch> {
        let (recorded, produced, meaning) = match (self.command, &self.event.attributes) {
            (
                Command::ScheduleActivity(it),
                Some(Attributes::ActivityTaskScheduledEventAttributes(event)),
            ) => (&event.task_queue, it.options.queue.as_ref(), &it.meaning),
            (
                Command::StartChild(it),
                Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(event)),
            ) => (
                &event.task_queue,
                it.attributes.task_queue.as_ref().map(|it| &it.name),
                &it.meaning,
            ),
            _ => return Ok(()),
        };

        match recorded.as_ref().map(|queue| &queue.name).zip(produced) {
            Some((recorded, produced))
                if meaning.includes_queue
                    && !meaning.may_change
                    && recorded != produced
                    && recorded != self.context.own_queue =>
            {
                let queues = [recorded, produced].map(|name| format!("the task queue {name:?}"));
                Err(self.mismatch(queues, INPUT_ADVICE))
            }
            _ => Ok(()),
        }
    }

    fn check_answer(&self) -> Result<(), Mismatch> {
        let (
            Command::AnswerUpdate { outcome: produced, meaning, .. },
            Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed)),
        ) = (self.command, &self.event.attributes)
        else {
            return Ok(());
        };

        let recorded = completed.outcome.as_ref().and_then(|outcome| outcome.value.as_ref());
        let outcomes = match (recorded, produced) {
            (Some(outcome::Value::Success(recorded)), Ok(answer)) => {
                let [recorded, produced] = [&recorded.payloads, &answer.payloads];
                return self.compare("answer", recorded, produced, meaning, ANSWER_ADVICE);
            }
            (Some(outcome::Value::Failure(recorded)), Err(produced)) => {
                return self.check_failures(recorded, produced, meaning);
            }
            (Some(outcome::Value::Success(_)), Err(failure)) => {
                ["a success".into(), format!("the failure {:?}", failure.message)]
            }
            (Some(outcome::Value::Failure(failure)), Ok(_)) => {
                [format!("the failure {:?}", failure.message), "a success".into()]
            }
            _ => return Ok(()),
        };
        Err(self.mismatch(outcomes, ANSWER_ADVICE))
    }

    /// Compares two failures by their values, or by their kinds if neither has a value. The kind of
    /// a value is the name of its type, which may change, as may any message.
    ///
    /// A kind may be added, like a field. Temporal's Rust SDK records none for a failed update.
    fn check_failures(
        &self,
        recorded: &Failure,
        produced: &Failure,
        meaning: &Meaning,
    ) -> Result<(), Mismatch> {
        let [before, now] = [recorded, produced].map(details);
        let kinds = [recorded, produced].map(|failure| failure::remote(failure).kind);
        let has_other_kind = !kinds[0].is_empty() && kinds[0] != kinds[1];
        if before.is_empty() && now.is_empty() && has_other_kind && !meaning.may_change {
            let kinds = kinds.map(|kind| format!("a failure of the kind {kind:?}"));
            return Err(self.mismatch(kinds, ANSWER_ADVICE));
        }
        self.compare("error", before, now, meaning, ANSWER_ADVICE)
    }

    /// The values of a memo or of search attributes may change, except for the ids in them.
    fn check_fields(&self) -> Result<(), Mismatch> {
        let (recorded, produced) = match (self.command, &self.event.attributes) {
            (
                Command::Memo(fields),
                Some(Attributes::WorkflowPropertiesModifiedEventAttributes(event)),
            ) => (event.upserted_memo.as_ref().map(|memo| &memo.fields), fields),
            (
                Command::SearchAttributes(fields),
                Some(Attributes::UpsertWorkflowSearchAttributesEventAttributes(event)),
            ) => (event.search_attributes.as_ref().map(|set| &set.indexed_fields), fields),
            _ => return Ok(()),
        };

        for (name, now) in produced {
            if let Some(before) = recorded.and_then(|fields| fields.get(name)) {
                self.check_ids(before, now)?;
            }
        }
        Ok(())
    }

    /// Compares the values that a new release may change: durations, results and the input of the
    /// next run.
    fn check_unchanged(&self) -> Result<(), Mismatch> {
        if let Some(durations) = changed_duration(self.command, self.event) {
            let durations = <[_; 2]>::from(durations).map(|it| format!("the duration {it:?}"));
            return Err(self.mismatch(durations, UNCHANGED_ADVICE));
        }

        let (noun, recorded, produced, meaning) = match (self.command, &self.event.attributes) {
            (
                Command::Complete(result),
                Some(Attributes::WorkflowExecutionCompletedEventAttributes(event)),
            ) => ("result", &event.result, &result.payloads, &result.meaning),
            (
                Command::ContinueAsNew(next),
                Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(event)),
            ) => ("input", &event.input, &next.input, &next.meaning),
            _ => return Ok(()),
        };
        self.compare(noun, list(recorded.as_ref()), &produced.payloads, meaning, UNCHANGED_ADVICE)
    }

    fn compare(
        &self,
        noun: &str,
        recorded: &[Payload],
        produced: &[Payload],
        meaning: &Meaning,
        advice: &'static str,
    ) -> Result<(), Mismatch> {
        if meaning.may_change {
            let mut pairs = recorded.iter().zip(produced);
            return pairs.try_for_each(|(before, now)| self.check_ids(before, now));
        }
        meaning
            .compare(recorded, produced)
            .map_err(|difference| self.mismatch(difference.describe(noun), advice))
    }

    /// Fails if one result of `cx.uuid()` has replaced another.
    fn check_ids(&self, recorded: &Payload, produced: &Payload) -> Result<(), Mismatch> {
        if recorded.data == produced.data {
            return Ok(());
        }

        let [before, now] = [recorded, produced].map(self.context.uuids_in);
        match before.difference(&now).next().zip(now.difference(&before).next()) {
            Some(ids) => {
                let ids = <[_; 2]>::from(ids).map(|id| format!("the id {id}"));
                Err(self.mismatch(ids, ID_ADVICE))
            }
            None => Ok(()),
        }
    }

    fn mismatch(&self, [recorded, produced]: [String; 2], advice: &'static str) -> Mismatch {
        Mismatch {
            recorded: format!("{} with {recorded}", describe(self.event)),
            produced: format!("{} with {produced}", locate(self.command)),
            advice,
        }
    }
}

/// The input in the event of a call. The markers of other SDKs have none.
fn recorded_input(event: &HistoryEvent) -> &[Payload] {
    match &event.attributes {
        Some(Attributes::ActivityTaskScheduledEventAttributes(it)) => list(it.input.as_ref()),
        Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(it)) => {
            list(it.input.as_ref())
        }
        Some(Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(it)) => {
            list(it.input.as_ref())
        }
        Some(Attributes::NexusOperationScheduledEventAttributes(it)) => it.input.as_slice(),
        _ => match marker::read(event) {
            Some(Marker::Local { input, .. }) => list(input),
            _ => &[],
        },
    }
}

fn list(payloads: Option<&Payloads>) -> &[Payload] {
    payloads.map_or(&[], |list| &list.payloads)
}

fn details(failure: &Failure) -> &[Payload] {
    match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) => list(info.details.as_ref()),
        _ => &[],
    }
}
