//! Mutants: deliberately injected bugs, which prove that the simulation detects them (mutation
//! testing).
//!
//! Builds with debug assertions contain all mutants, disabled until one is enabled by name at
//! startup. In a release build [`is`] is constant `false`, so the mutants are compiled out.

/// Defines [`Mutant`], and lists of mutants with their command-line names and descriptions.
macro_rules! mutants {
    ($($(#[$doc:meta])* $list:ident: $($mutant:ident $name:literal $about:literal,)*;)*) => {
        /// A bug that can be injected.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutant {
            $($(#[doc = $about] $mutant,)*)*
        }

        $($(#[$doc])* pub const $list: &[(Mutant, &str, &str)] = &[$((Mutant::$mutant, $name, $about),)*];)*
    };
}

mutants! {
    /// The mutants that the simulation of the engine must catch.
    MUTANTS:
    UnseenEventsDroppedAtClose "unseen_events_dropped_at_close" "a run closes with a signal its worker has not seen",
    StaleTaskTokenAccepted "stale_task_token_accepted" "a token is accepted although another worker has its task",
    OutdatedStartAccepted "outdated_start_accepted" "the start in a token is accepted although the history has changed",
    RecordedStartLost "recorded_start_lost" "a new leader offers a workflow task whose start is recorded",
    OldAttemptCompletes "old_attempt_completes" "the completion of an attempt that timed out is accepted",
    SignalDedupeLost "signal_dedupe_lost" "a signal that is sent twice with the same request id counts twice",
    ReplyBeforeCommit "reply_before_commit" "the reply is sent before the entry is committed",
    CommandsHalfApplied "commands_half_applied" "a rejected completion keeps the effects of its first commands",
    WakeRowMissing "wake_row_missing" "no wake-up row is written for a timer",
    PendingRowMissing "pending_row_missing" "a run with a pending task is not indexed, so a new leader misses it",
    SecondOpenRun "second_open_run" "a start does not see that the workflow is running",
    ClosedAgain "closed_again" "a closed run can be terminated",
    ReadWithoutBarrier "read_without_barrier" "a leader serves reads without a read index",
    OnceNotDurable "once_not_durable" "an attempt with a maximum is dispatched before its start is durable",
    FlushMisordered "flush_misordered" "buffered completions are flushed before their Started events",
    FlushLosesEvent "flush_loses_event" "the first of several buffered events is lost in the flush",
    StartedTaskNeverTimesOut "started_task_never_times_out" "a started workflow task never times out",
    ChildStartedTwice "child_started_twice" "a retried start of a child does not see the run that it created",
    MessageDedupeLost "message_dedupe_lost" "the next run accepts a retried signal from another workflow as new",
    MessagesOfClosedRunDropped "messages_of_closed_run_dropped" "a closed run stops notifying its parent and children",
    RequestDedupeLost "request_dedupe_lost" "a request that an earlier run of the workflow accepted is treated as new",
    SignalReappliedTwice "signal_reapplied_twice" "a signal after the reset point appears twice in the new run",
    SignalNotReapplied "signal_not_reapplied" "a signal after the reset point is missing from the new run",
    ResetDedupeLost "reset_dedupe_lost" "a retried reset creates another run",
    ScheduleStartLost "schedule_start_lost" "a new leader does not resume a schedule whose start is in flight",
    ScheduleStartIdChanged "schedule_start_id_changed" "a schedule retries a start with a different request id",
    IndexRowLeft "index_row_left" "a stale row remains in a visibility index",
    VersionChangeAnsweredEarly "version_change_answered_early" "a deployment replies before its change is committed",
    UpdateDedupeLost "update_dedupe_lost" "a retried update is delivered to the worker again",
    StandaloneRowMissing "standalone_row_missing" "a new leader does not find a standalone execution",
    StandaloneClosedTwice "standalone_closed_twice" "a closed standalone execution can be completed again",
    PausedRunDispatched "paused_run_dispatched" "tasks that were pending when a run was paused are dispatched",
    SemaphoreHoldersLost "semaphore_holders_lost" "a new leader does not load the holders of a semaphore",
    ReplicaDiffers "replica_differs" "a follower computes a different state than the leader",
    ;
    /// The mutants that the simulation of whole nodes must catch. Most restore a bug that Everlog
    /// once had.
    NODE_MUTANTS:
    ListKeyNotUnique "list_key_not_unique" "imports of one history under several ids share their list rows",
    DamagedStoreDiscarded "damaged_store_discarded" "a node discards a damaged store that no other can replace",
    LostQuorumContinues "lost_quorum_continues" "a recovering member trusts members that have lost state too",
    DamageForgotten "damage_forgotten" "damage that a running node finds is forgotten at its next start",
    EmptyTimelineDisplaces "empty_timeline_displaces" "a timeline that has committed nothing displaces intact nodes",
    LearnerKeepsLostEntries "learner_keeps_lost_entries" "a learner keeps entries that its voters have lost",
    HistoryNotRepaired "history_not_repaired" "damaged history is neither read from a replica nor repaired",
    HistoryGapServed "history_gap_served" "a history is served without its lost rows",
    SnapshotForDeadMember "snapshot_for_dead_member" "a leader prepares snapshots for a member that is down",
    RemovalIgnoresShards "removal_ignores_shards" "a removal is accepted although some shards have no quorum",
    CursorSurvivesRollback "cursor_survives_rollback" "a cursor of the event log stays valid after a rollback",
    ReadinessNeedsAllShards "readiness_needs_all_shards" "no node is ready while any shard is unavailable",
    ReadWithoutQuorum "read_without_quorum" "a leader confirms a read without asking a quorum",
    ConfirmedAfterNewerVote "confirmed_after_newer_vote" "a node confirms a leader although it has voted for a later one",
    HeartbeatsShareThreads "heartbeats_share_threads" "heartbeats wait for the threads that serve callers",
    UndeliveredTaskDropped "undelivered_task_dropped" "a task whose response is lost stays started until it times out",
    DispatchWithoutQuorum "dispatch_without_quorum" "a leader that has lost its quorum hands out its whole backlog",
    EarliestClockGuessed "earliest_clock_guessed" "nodes whose clocks disagree use the earliest",
    WrongNodeKept "wrong_node_kept" "a connection that has reached the wrong node stays in use",
    ;
    /// The mutants whose damage a node must limit to one entity.
    CONTAINED_MUTANTS:
    SignalPanics "signal_panics" "the decision of a signal with the name `panic` panics",
    ;
}

#[cfg(debug_assertions)]
mod enabled {
    use std::sync::OnceLock;

    use super::{CONTAINED_MUTANTS, MUTANTS, Mutant, NODE_MUTANTS};

    static ENABLED: OnceLock<Mutant> = OnceLock::new();

    /// Enables a mutant for this process. Returns false if the name is unknown or a mutant is
    /// already enabled.
    pub fn enable(name: &str) -> bool {
        let known = MUTANTS
            .iter()
            .chain(NODE_MUTANTS)
            .chain(CONTAINED_MUTANTS)
            .find(|(_, known, _)| *known == name);
        known.is_some_and(|(mutant, ..)| ENABLED.set(*mutant).is_ok())
    }

    pub fn is(mutant: Mutant) -> bool {
        ENABLED.get() == Some(&mutant)
    }
}

#[cfg(debug_assertions)]
pub use enabled::{enable, is};

#[cfg(not(debug_assertions))]
pub const fn is(_: Mutant) -> bool {
    false
}
