//! The invariants of a run between two changes. They hold for imported histories too.

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;

use super::{Archival, Execution};
use crate::base::event::{event_type, waits_for_task};

impl Execution {
    /// Panics if no sequence of changes should have led to this state. Visits all pending items.
    pub fn check_invariants(&self) {
        self.check_status();
        self.check_workflow_task();
        self.check_event_ids();
        self.check_callbacks();
        for activity in self.activities.values() {
            activity.check_invariants();
        }
    }

    fn check_status(&self) {
        assert_ne!(
            self.status(),
            WorkflowExecutionStatus::Unspecified,
            "the first change starts the run"
        );
        assert_eq!(
            self.close_time.is_none(),
            self.is_running(),
            "a run has a close time once it is closed"
        );

        if self.is_running() {
            assert_eq!(
                self.is_paused(),
                self.pauses.workflow.is_some(),
                "the status shows the pause"
            );
            assert!(self.retain_until.is_none(), "the retention period begins with the close");
            assert_eq!(self.archival, Archival::NotRequired, "only a closed run is archived");
            assert!(self.recent_failure.is_none(), "an open run has not failed");
            assert!(self.parent.report.is_none(), "an open run reports no close to its parent");
            assert!(self.nexus.end.is_none(), "an open run reports no close to its callbacks");
        } else {
            assert_eq!(self.close_event_id, self.history_length(), "no event follows the close");
            assert!(self.tasks.buffered.is_empty(), "a closed run buffers no events");
            assert!(self.timers.is_empty(), "a closed run has no timers");
        }
    }

    fn check_workflow_task(&self) {
        let tasks = &self.tasks;
        if self.has_completed_task() {
            let ids = [
                tasks.last_completed_started_event_id,
                tasks.last_completed_event_id,
                self.history_length(),
            ];
            assert!(ids.is_sorted(), "a completed task is in the history, after its start");
        }
        if let Some(task) = &tasks.pending {
            assert!(
                task.scheduled_event_id > tasks.last_completed_event_id,
                "workflow tasks do not overlap"
            );
            assert!(
                !task.written || self.has_event(task.scheduled_event_id),
                "a written task has its event"
            );
        }
        if let Some(start) = &tasks.started {
            assert!(self.is_running(), "a closed run has no started task");
            assert_ne!(
                start.speculative.is_some(),
                tasks.pending.is_some(),
                "a started task is either speculative or pending"
            );
        }

        for event in &tasks.buffered {
            assert_eq!(event.event_id, 0, "a buffered event has no id");
            assert!(
                waits_for_task(event_type(event)),
                "the events of tasks and commands are not buffered"
            );
        }
    }

    fn check_event_ids(&self) {
        let ids = self
            .activities
            .keys()
            .chain(self.timers.values().map(|timer| &timer.started_event_id))
            .chain(self.children.keys())
            .chain(self.externals.signals.keys())
            .chain(self.externals.cancels.keys())
            .chain(self.nexus.operations.keys())
            .chain(self.updates.accepted.values().map(|update| &update.event_id));
        for id in ids {
            assert!(self.has_event(*id), "event {id} of a pending item is in the history");
        }

        let follows = |first: i64, id: i64| id == 0 || (id > first && self.has_event(id));
        for (id, activity) in self.activities.iter() {
            assert!(
                follows(*id, activity.cancel_requested_event_id),
                "activity {id} precedes its cancellation"
            );
        }
        for (id, child) in self.children.iter() {
            assert!(
                follows(*id, child.started_event_id),
                "child {id} is initiated before it starts"
            );
        }
        for id in self.nexus.operations.keys() {
            assert!(!self.nexus.ended.contains(id), "operation {id} is either pending or ended");
        }

        let copied = self.resets.copied.iter().map(|copied| copied.last_event_id);
        assert!(
            copied.chain([self.history_length()]).is_sorted(),
            "resets copy a prefix of the history"
        );
    }

    fn check_callbacks(&self) {
        for callback in &self.nexus.callbacks {
            if callback.resolution.is_none()
                && let Some(key) = callback.update.as_ref().and_then(|update| update.end)
            {
                assert!(
                    self.nexus.update_ends.contains_key(&key),
                    "an outcome is kept until it is delivered"
                );
            }
        }
    }

    fn has_event(&self, id: i64) -> bool {
        (1..self.next_event_id).contains(&id)
    }
}
