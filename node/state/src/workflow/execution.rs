//! The mutable state of one workflow run, built by applying its records.
//!
//! It has a small core, parts that change independently, and read-only accessors. Only
//! [`crate::workflow::apply`] modifies it, with the records that the engine decides. All of it is
//! persisted (`stored`); the state that only the leader has is the engine's `LeaderState`.

mod attributes;
mod build;
mod child;
mod close;
mod external;
mod external_payloads;
mod invariants;
mod nexus;
mod pause;
mod request;
mod reset;
mod start;
mod started_task;
mod stored;
mod time_skipping;
mod timer;
mod update;
mod workflow_task;

use std::collections::BTreeMap;

use everlog_proto::api::{
    common::v1::Payload,
    enums::v1::WorkflowExecutionStatus,
    history::v1::{HistoryEvent, WorkflowExecutionStartedEventAttributes},
    workflow::v1::ResetPointInfo,
};
use everlog_types::{
    key::RunKey,
    mutant::{self, Mutant},
    time::Time,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::Proto,
        payload::keywords,
        shared::Shared,
        trie::{Names, Trie},
    },
    semaphore::{Claim, Holder, Stage},
    workflow::versioning::{self, Versioning},
};

pub(crate) use self::request::{LAST_SIGNALS_MAX, kept};
pub use self::{
    attributes::Visible,
    build::Builds,
    child::{Child, Parent},
    close::{Archival, FAILURE_REPORTED_FOR, RecentFailure},
    external::{ExternalCancel, ExternalSignal, Externals},
    external_payloads::ExternalPayloads,
    nexus::Nexus,
    pause::Pauses,
    request::{AttachedRequest, Cancellation, ReceivedSignal, Requests, SignalRequest},
    reset::{Copied, MadeByReset, Resets},
    start::{Origin, SourceRevision},
    started_task::{SentWith, StartedTask},
    time_skipping::{Skipping, begins_ahead, skipped_before},
    timer::Timer,
    update::{AcceptedUpdate, AdmittedUpdate, Updates},
    workflow_task::{FailingLocalActivity, Problems, RecordedStart, Sticky, Tasks, WorkflowTask},
};
pub use crate::activity::{Activity, ActivityStart, Pause};

/// Task ids only have to increase; Temporal's also start far from zero.
const TASK_ID_BASE: i64 = 1 << 20;
/// The task ids that are left for the events with which a run closes after its successor was
/// created.
const TASK_IDS_TO_CLOSE: i64 = 1024;

/// The mutable state of a run. Serde covers only the core; [`Execution::encode`] adds the parts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Execution {
    pub key: Option<RunKey>,
    /// The number of changes applied. A log entry names the version that it applies to.
    pub version: u64,
    pub start_time: Time,
    /// The earliest time of the first workflow task: the start time plus its backoff.
    pub execution_time: Time,
    pub run_expiration: Option<Time>,
    pub status: i32,
    pub close_time: Option<Time>,
    /// The id of the close event, so that result polls need not scan the history.
    pub close_event_id: i64,
    pub new_run_id: String,
    /// The end of the retention period of a closed run.
    pub retain_until: Option<Time>,
    pub deleted: bool,
    /// The latest time of any activity in the run. A value in the future means that a clock was
    /// rolled back.
    pub latest: Time,

    pub next_event_id: i64,
    pub history_bytes: i64,
    /// Running hash over all event bytes: equal on every replica at the same version.
    pub history_hash: u64,
    pub state_transitions: i64,
    /// Added to the task ids of events, so that they follow those of earlier runs.
    pub task_id_offset: i64,

    // The parts, each stored with its own format version.
    /// Attributes of the first event. The input, memo and search attributes are kept only while a
    /// retry or cron run may need them.
    #[serde(skip)]
    pub start: Shared<Proto<WorkflowExecutionStartedEventAttributes>>,
    #[serde(skip)]
    pub origin: Shared<Origin>,
    #[serde(skip)]
    pub tasks: Tasks,
    /// By scheduled event id.
    #[serde(skip)]
    pub activities: Trie<i64, Shared<Activity>>,
    /// By timer id.
    #[serde(skip)]
    pub timers: Trie<String, Timer>,
    /// Child workflows, by initiated event id. After the run closes, they remain for the parent
    /// close policy.
    #[serde(skip)]
    pub children: Trie<i64, Shared<Child>>,
    #[serde(skip)]
    pub externals: Externals,
    #[serde(skip)]
    pub parent: Parent,
    #[serde(skip)]
    pub requests: Requests,
    #[serde(skip)]
    pub visible: Shared<Visible>,
    #[serde(skip)]
    pub pauses: Shared<Pauses>,
    #[serde(skip)]
    pub builds: Shared<Builds>,
    #[serde(skip)]
    pub external_payloads: ExternalPayloads,
    /// The Worker Versioning state.
    #[serde(skip)]
    pub versioning: Shared<Versioning>,
    #[serde(skip)]
    pub updates: Shared<Updates>,
    #[serde(skip)]
    pub resets: Shared<Resets>,
    #[serde(skip)]
    pub skipping: Shared<Skipping>,
    #[serde(skip)]
    pub nexus: Shared<Nexus>,
    /// The run's claim on a semaphore slot, if it has a concurrency limit.
    #[serde(skip)]
    pub claim: Option<Box<Claim>>,

    /// The run is deleted on request, so its rows are erased sooner than expired ones.
    #[serde(rename = "+is_deletion_requested", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub is_deletion_requested: bool,
    #[serde(rename = "+archival", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub archival: Archival,
    #[serde(rename = "+recent_failure", default)]
    #[serde(skip_serializing_if = "crate::base::codec::is_default")]
    pub recent_failure: Option<Box<RecentFailure>>,
}

impl Execution {
    /// The state before the first record.
    pub fn fresh(key: RunKey) -> Execution {
        let tasks = Tasks { next_attempt: 1, ..Tasks::default() };
        Execution { key: Some(key), next_event_id: 1, tasks, ..Execution::default() }
    }

    pub fn key(&self) -> &RunKey {
        self.key.as_ref().expect("an execution is only handled after its first event")
    }

    pub fn run_id(&self) -> &str {
        &self.key().run_id
    }

    pub fn workflow_id(&self) -> &str {
        &self.key().workflow.workflow_id
    }

    pub fn status(&self) -> WorkflowExecutionStatus {
        WorkflowExecutionStatus::try_from(self.status)
            .unwrap_or(WorkflowExecutionStatus::Unspecified)
    }

    /// Whether the run is open, paused or not.
    pub fn is_running(&self) -> bool {
        matches!(self.status(), WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Paused)
    }

    pub fn is_paused(&self) -> bool {
        self.status() == WorkflowExecutionStatus::Paused
    }

    /// Whether the server has paused the run at its history limit.
    pub fn is_paused_at_limit(&self) -> bool {
        self.is_paused()
            && self.pauses.workflow.as_ref().is_some_and(|it| it.request_id == Pause::HISTORY_LIMIT)
    }

    /// Whether a client has paused the run. Only such a pause ends the long polls for its history.
    pub fn is_paused_manually(&self) -> bool {
        self.is_paused() && !self.is_paused_at_limit()
    }

    /// Whether the run's tasks may be dispatched.
    pub fn can_dispatch(&self) -> bool {
        self.is_running()
            && (!self.is_paused() || mutant::is(Mutant::PausedRunDispatched))
            && !self.waits_for_slot()
    }

    pub fn waits_for_slot(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.waits())
    }

    /// The claims of the run and of its activities that their semaphores have yet to acknowledge. A
    /// paused run does not request its own slot.
    pub(crate) fn requested_claims(&self) -> impl Iterator<Item = &Claim> {
        let own = self
            .claim
            .as_deref()
            .filter(|claim| claim.stage == Stage::Requested && !self.is_paused());
        let of_activities =
            self.activities.flagged(Activity::REQUESTS_SLOT).filter_map(|(_, it)| it.claim());
        own.into_iter().chain(of_activities)
    }

    /// The pending activity with this activity id, and its scheduled event id.
    pub fn activity_by_id(&self, id: &str) -> Option<(&i64, &Shared<Activity>)> {
        self.activities.candidates(Names::of(id)).find(|(_, activity)| activity.id() == id)
    }

    pub fn claim_of(&self, holder: Holder) -> Option<&Claim> {
        let claim = match holder {
            Holder::Activity(scheduled_event_id) => {
                self.activities.get(&scheduled_event_id)?.claim()
            }
            Holder::Workflow | Holder::StandaloneActivity => self.claim.as_deref(),
        };
        if self.is_running() { claim } else { None }
    }

    pub fn task_queue(&self) -> &str {
        self.start.task_queue.as_ref().map_or("", |queue| &queue.name)
    }

    pub fn workflow_type(&self) -> &str {
        self.start.workflow_type.as_ref().map_or("", |kind| &kind.name)
    }

    pub fn history_length(&self) -> i64 {
        self.next_event_id - 1
    }

    /// The task id for a new event.
    pub fn task_id(&self, event_id: i64) -> i64 {
        self.task_id_offset.saturating_add(TASK_ID_BASE + event_id)
    }

    /// Makes later task ids follow that of an appended event, which may be from another run or
    /// server.
    pub(crate) fn follow_task_id(&mut self, event: &HistoryEvent) {
        self.task_id_offset = event.task_id.saturating_sub(TASK_ID_BASE + event.event_id).max(0);
    }

    /// The `task_id_offset` of the workflow's next run.
    pub fn next_task_id_offset(&self) -> i64 {
        self.task_id_offset.saturating_add(self.next_event_id + TASK_IDS_TO_CLOSE)
    }

    pub fn expiration(&self) -> Option<Time> {
        self.start.workflow_execution_expiration_time.as_ref().map(Time::from_proto)
    }

    /// Whether any workflow task was completed. Until then, no worker has the run's state.
    pub fn has_completed_task(&self) -> bool {
        self.tasks.last_completed_event_id > 0
    }

    /// The id of the run that originally wrote an event: this run, unless a reset copied the event.
    pub fn writer_of(&self, event_id: i64) -> &str {
        let of = self.resets.copied.iter().find(|copied| event_id <= copied.last_event_id);
        of.map_or_else(|| self.run_id(), |copied| &copied.run_id)
    }

    /// The latest run created by resetting this one, or empty.
    pub fn reset_run_id(&self) -> &str {
        self.resets.made.last().map_or("", |made| &made.run_id)
    }

    pub fn is_ended_by_reset(&self) -> bool {
        self.resets.has_ended_it
    }

    /// The search attributes for visibility and descriptions: the workflow's own, and system ones
    /// such as `BuildIds`.
    pub fn shown_search_attributes(&self) -> BTreeMap<String, Proto<Payload>> {
        let mut shown = self.visible.search_attributes.clone();
        let (of_versions, pinned) = versioning::search_attributes(&self.versioning);
        shown.extend(
            of_versions.into_iter().map(|(name, payload)| (name.to_owned(), Proto(payload))),
        );

        // Builds of unversioned workers are listed only while the run is unversioned.
        let is_listed =
            |build: &&String| !(self.versioning.is_versioned() && build.starts_with("unversioned"));
        let builds: Vec<&String> =
            pinned.iter().chain(self.builds.all.iter().filter(is_listed)).collect();
        if !builds.is_empty() {
            shown.insert("BuildIds".into(), Proto(keywords(builds)));
        }

        let pause_info = self.pause_info();
        if !pause_info.is_empty() {
            shown.insert("TemporalPauseInfo".into(), Proto(keywords(pause_info)));
        }
        if let Some(problems) = self.tasks.problems.reported() {
            shown.insert("TemporalReportedProblems".into(), Proto(keywords(problems)));
        }

        let checksums: Vec<&String> = self
            .builds
            .reset_points
            .iter()
            .map(|point| {
                #[allow(deprecated, reason = "workers without deployments send only this")]
                let checksum = &point.binary_checksum;
                checksum
            })
            .filter(|checksum| !checksum.is_empty())
            .collect();
        if !checksums.is_empty() {
            shown.insert("BinaryChecksums".into(), Proto(keywords(&checksums)));
        }
        shown
    }

    /// The reset points for descriptions. Those passed on to a successor expire with this run's
    /// history.
    pub fn shown_reset_points(&self) -> Vec<ResetPointInfo> {
        let until =
            if self.new_run_id.is_empty() { None } else { self.retain_until.map(Time::proto) };
        let points = self.builds.reset_points.iter();
        points
            .map(|point| ResetPointInfo {
                expire_time: point.expire_time.or(until),
                ..point.0.clone()
            })
            .collect()
    }

    /// The size in bytes of the payloads in the state that are not in the history. The history has
    /// its own limit.
    pub fn state_bytes(&self) -> usize {
        self.activities.summary().payload_bytes + self.buffered_bytes()
    }

    pub fn buffered_bytes(&self) -> usize {
        use prost::Message;
        self.tasks.buffered.iter().map(|event| event.encoded_len()).sum()
    }

    pub fn has_buffered_finish_of(&self, scheduled_event_id: i64) -> bool {
        self.tasks
            .buffered
            .iter()
            .any(|event| crate::base::event::finished_activity(event) == Some(scheduled_event_id))
    }

    /// Whether the first workflow task is still waiting for its backoff.
    pub fn is_backing_off(&self) -> bool {
        self.is_running() && !self.tasks.has_first && self.execution_time > self.start_time
    }
}
