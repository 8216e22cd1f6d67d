//! The log records of a schedule, and how they are applied to its state.
//!
//! Only the leader evaluates calendars and clocks. A record holds the result, so replicas and later
//! versions compute the same state. The enum is stored: append variants, and never reorder them.

use std::{collections::BTreeMap, sync::Arc};

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::state::{
    Action, Backfill, BufferedStart, Counts, Encoded, Flags, Launch, RECENT_ACTIONS_MAX,
    REQUEST_IDS_MAX, Running, ScheduleKey, ScheduleState, Stop,
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScheduleRecord {
    Created(Box<Creation>),
    /// The memo and the search attributes are unchanged if absent.
    Updated {
        at: Time,
        definition: Encoded,
        search_attributes: Option<BTreeMap<String, Encoded>>,
        memo: Option<BTreeMap<String, Encoded>>,
    },
    /// The flags changed. Increments the conflict token.
    Flagged(Flags),
    RequestSeen(String),
    Processed(Time),
    Missed(i64),
    /// Removes starts from the buffer because of an overlap, by number.
    Skipped(Vec<u64>),
    Dropped(i64),
    Buffered(BufferedStart),
    /// Removes starts from the buffer without launching them, by number.
    Unbuffered(Vec<u64>),
    /// A buffered start is sent to its workflow's shard.
    Launching(Launch),
    Launched {
        number: u64,
        run_id: String,
        at: Time,
    },
    LaunchFailed {
        number: u64,
    },
    BackfillAdded(Backfill),
    /// The first backfill has progressed to this time.
    BackfillMoved(Time),
    BackfillEnded,
    /// All running workflows must be cancelled or terminated.
    StopDecided {
        terminate: bool,
    },
    StopDelivered {
        run_id: String,
    },
    Closed {
        run_id: String,
        status: i32,
        result: Option<Encoded>,
        failure: Option<Encoded>,
    },
    /// The next wake-up and the future action times have changed.
    WakeUpPlanned {
        wake: Option<Time>,
        future: Vec<Time>,
    },
    /// The schedule was deleted, or has expired after being idle.
    Ended {
        keep_until: Time,
    },
    /// The retention period of a closed schedule is over.
    Purged,
    /// Follows the creation of a copy.
    Imported(Box<Past>),
    /// Precedes an `Ended` that is not an expiry.
    DeletionRequested,
    /// Follows `Ended`, and drops every payload. The definition has only the specification.
    Cleared {
        definition: Encoded,
    },
}

/// The actions and counts of a schedule on another server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Past {
    pub update_time: Option<Time>,
    pub counts: Counts,
    pub recent: Vec<Action>,
    pub running: Vec<Running>,
    pub last_result: Option<Encoded>,
    pub last_failure: Option<Encoded>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Creation {
    pub at: Time,
    pub namespace: String,
    pub incarnation: String,
    pub request_id: String,
    pub definition: Encoded,
    pub flags: Flags,
    pub memo: BTreeMap<String, Encoded>,
    pub search_attributes: BTreeMap<String, Encoded>,
}

/// The records of one schedule in one log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScheduleChange {
    pub key: ScheduleKey,
    /// The version of the state to which the records apply.
    pub version: u64,
    pub records: Vec<ScheduleRecord>,
    /// The resulting state as computed by the leader. Never stored; replicas apply the records.
    #[serde(skip)]
    pub prepared: Option<Arc<ScheduleState>>,
}

const CONFLICT_TOKEN_FIRST: i64 = 1;

pub(super) fn apply_change(state: &mut ScheduleState, change: &ScheduleChange) {
    for record in &change.records {
        apply(state, record);
    }
    state.version += 1;
}

/// Applies a record. Infallible, because the record is already committed.
pub fn apply(state: &mut ScheduleState, record: &ScheduleRecord) {
    match record {
        ScheduleRecord::Created(creation) => {
            *state = ScheduleState {
                version: state.version,
                namespace: creation.namespace.clone(),
                incarnation: creation.incarnation.clone(),
                definition: creation.definition.clone(),
                flags: creation.flags.clone(),
                memo: creation.memo.clone(),
                search_attributes: creation.search_attributes.clone(),
                create_request_id: creation.request_id.clone(),
                conflict_token: CONFLICT_TOKEN_FIRST,
                create_time: creation.at,
                last_processed: creation.at,
                ..ScheduleState::fresh(state.key.clone())
            };
        }
        ScheduleRecord::Updated { at, definition, search_attributes, memo } => {
            state.definition = definition.clone();
            if let Some(search_attributes) = search_attributes {
                state.search_attributes = search_attributes.clone();
            }
            if let Some(memo) = memo {
                state.memo = memo.clone();
            }
            state.update_time = Some(*at);
        }
        ScheduleRecord::Flagged(flags) => {
            state.flags = flags.clone();
            state.conflict_token += 1;
        }
        ScheduleRecord::RequestSeen(id) => {
            if state.request_ids.len() >= REQUEST_IDS_MAX {
                state.request_ids.remove(0);
            }
            state.request_ids.push(id.clone());
        }

        ScheduleRecord::Processed(until) => state.last_processed = *until,
        ScheduleRecord::Missed(count) => state.counts.missed += count,
        ScheduleRecord::Skipped(numbers) => {
            for start in state.buffered.extract_if(.., |start| numbers.contains(&start.number)) {
                state.counts.skipped += 1;
                state.counts.skipped_in_a_row += i64::from(!start.manual);
            }
        }
        ScheduleRecord::Dropped(count) => state.counts.dropped += count,

        ScheduleRecord::Buffered(start) => {
            state.next_start = start.number + 1;
            state.buffered.push(start.clone());
        }
        ScheduleRecord::Unbuffered(numbers) => {
            state.buffered.retain(|start| !numbers.contains(&start.number));
        }
        ScheduleRecord::Launching(launch) => {
            state.buffered.retain(|start| start.number != launch.start.number);
            if launch.start.triggered && !launch.tracked {
                state.last_untracked_trigger = Some(launch.start.nominal);
            }
            state.launching.push(launch.clone());
        }
        ScheduleRecord::Launched { number, run_id, at } => launched(state, *number, run_id, *at),
        ScheduleRecord::LaunchFailed { number } => {
            state.launching.retain(|launch| launch.start.number != *number);
        }

        ScheduleRecord::BackfillAdded(backfill) => state.backfills.push(backfill.clone()),
        ScheduleRecord::BackfillMoved(after) => {
            state.backfills.first_mut().expect("only a pending backfill progresses").after = *after;
        }
        ScheduleRecord::BackfillEnded => {
            assert!(!state.backfills.is_empty(), "only a pending backfill ends");
            state.backfills.remove(0);
        }

        ScheduleRecord::StopDecided { terminate } => {
            for running in &mut state.running {
                running.stop = Some(Stop { terminate: *terminate, delivered: false });
            }
        }
        ScheduleRecord::StopDelivered { run_id } => {
            for running in &mut state.running {
                if running.run_id == *run_id
                    && let Some(stop) = &mut running.stop
                {
                    stop.delivered = true;
                }
            }
        }
        ScheduleRecord::Closed { run_id, status, result, failure } => {
            state.running.retain(|running| running.run_id != *run_id);
            for action in state.recent.iter_mut().filter(|action| action.run_id == *run_id) {
                action.status = *status;
            }

            // A failure keeps the previous result, and a result clears the previous failure.
            if result.is_some() {
                state.last_result = result.clone();
                state.last_failure = None;
            } else if failure.is_some() {
                state.last_failure = failure.clone();
            }
        }

        ScheduleRecord::WakeUpPlanned { wake, future } => {
            state.wake = *wake;
            state.future = future.clone();
        }
        ScheduleRecord::Ended { keep_until } => {
            state.closed_until = Some(*keep_until);
            state.wake = None;
        }
        ScheduleRecord::DeletionRequested => state.is_deletion_requested = true,
        ScheduleRecord::Cleared { definition } => {
            state.definition = definition.clone();
            state.flags.notes.clear();
            state.memo.clear();
            state.search_attributes.clear();
            state.last_result = None;
            state.last_failure = None;
            // The reply to a watch in flight would bring another result.
            state.running.clear();
        }
        ScheduleRecord::Purged => state.purged = true,
        ScheduleRecord::Imported(past) => {
            let Past { update_time, counts, recent, running, last_result, last_failure } =
                (**past).clone();
            state.update_time = update_time;
            state.counts = counts;
            state.recent = recent;
            state.running = running;
            state.last_result = last_result;
            state.last_failure = last_failure;
        }
    }
}

fn launched(state: &mut ScheduleState, number: u64, run_id: &str, at: Time) {
    let position = state.launching.iter().position(|launch| launch.start.number == number);
    let launch = state.launching.remove(position.expect("only a launch in flight succeeds"));

    state.counts.actions += 1;
    state.counts.skipped_in_a_row = 0;
    if state.recent.len() >= RECENT_ACTIONS_MAX {
        state.recent.remove(0);
    }
    state.recent.push(Action {
        at: launch.start.at,
        taken: at,
        workflow_id: launch.workflow_id.clone(),
        run_id: run_id.to_owned(),
        status: WorkflowExecutionStatus::Running as i32,
    });

    if launch.tracked {
        state.running.push(Running {
            workflow_id: launch.workflow_id,
            run_id: run_id.to_owned(),
            stop: None,
        });
    }
}
