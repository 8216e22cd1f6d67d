//! Bugs that are planted on purpose, to prove that the simulation would find them.
//!
//! A build with debug assertions has them, asleep until one is chosen by name before anything runs. In a release
//! build every question here is answered by a constant `false`, and nothing of a bug is left in the binary.

/// Makes the type of all bugs, and their list.
macro_rules! bugs {
    ($($bug:ident $name:literal $about:literal,)*) => {
        /// A mistake that the engine makes when it is told to.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $(#[doc = $about] $bug,)*
        }

        /// Every bug with its name on the command line, and what goes wrong.
        pub const BUGS: &[(Bug, &str, &str)] = &[$((Bug::$bug, $name, $about),)*];
    };
}

bugs! {
    UnseenEventsDroppedAtClose "unseen_events_dropped_at_close"
        "a run closes over a signal that its worker has not seen",
    StaleTaskTokenAccepted "stale_task_token_accepted"
        "the holder of a task under a former leader may complete it",
    OldAttemptCompletes "old_attempt_completes"
        "the completion of an attempt that timed out is accepted",
    SignalDedupeLost "signal_dedupe_lost"
        "a signal that is sent twice with the same request id counts twice",
    ReplyBeforeCommit "reply_before_commit"
        "the answer leaves before the entry is committed",
    CommandsHalfApplied "commands_half_applied"
        "a completion that is rejected leaves its first commands behind",
    WakeRowMissing "wake_row_missing"
        "no wake-up row is written for a timer",
    PendingRowMissing "owed_row_missing"
        "a run that owes a task is not listed, and a new leader forgets it",
    SecondOpenRun "second_open_run"
        "a start does not see that the workflow is running",
    ClosedAgain "closed_again"
        "a run that is closed can be terminated",
    ReadWithoutBarrier "read_without_barrier"
        "a leader answers reads without asking whether it still leads",
    OnceNotDurable "once_not_durable"
        "an activity with one attempt is handed out before that is durable",
    FlushMisordered "flush_misordered"
        "buffered completions get their place before their Started events",
    FlushLosesEvent "flush_loses_event"
        "the first of several buffered events is lost when the others get their place",
    HeldTaskForgotten "held_task_forgotten"
        "a workflow task in the hands of a worker never times out",
    ChildStartedTwice "child_started_twice"
        "a repeated request to start a child does not see the run that it made",
    MessageHeardTwice "message_heard_twice"
        "a repeated signal of another workflow is taken for a new one by the next run",
    MessagesOfClosedRunForgotten "messages_of_closed_run_forgotten"
        "a run that has closed says nothing more to its parent and children",
    RepetitionUnseen "repetition_unseen"
        "a request that an earlier run of the workflow has answered is taken for a new one",
    SignalReappliedTwice "signal_reapplied_twice"
        "a signal behind the point of a reset is in the new run twice",
    SignalNotReapplied "signal_not_reapplied"
        "a signal behind the point of a reset is in no run any more",
    ResetRepetitionUnseen "reset_repetition_unseen"
        "a reset that is asked for again makes another run",
    LaunchForgotten "launch_forgotten"
        "a new leader does not look at a schedule whose start is on its way",
    LaunchRenamed "launch_renamed"
        "a start of a schedule that is asked for again has another request id",
    IndexRowLeft "index_row_left"
        "a list's index still finds a run as what it was",
    VersionChangeAnsweredEarly "version_change_answered_early"
        "a change of a deployment is answered before it is committed",
    UpdateAskedTwice "update_asked_twice"
        "an update that is asked for again goes to the worker again",
    StandaloneRowMissing "standalone_row_missing"
        "a new leader does not find what runs on its own",
    StandaloneEndsTwice "standalone_ends_twice"
        "what runs on its own and has ended can be completed again",
    PausedRunHandedOut "paused_run_handed_out"
        "the tasks that a run owed when it was paused are handed out",
    SlotsForgotten "slots_forgotten"
        "a new leader of a semaphore does not know who holds its slots",
    ReplicaDiffers "replica_differs"
        "a replica's fold is not the leader's",
}

#[cfg(debug_assertions)]
mod chosen {
    use std::sync::OnceLock;

    use super::{BUGS, Bug};

    static CHOSEN: OnceLock<Bug> = OnceLock::new();

    /// Chooses the bug of this process, once. False if there is no such bug, or another one was chosen.
    pub fn plant(name: &str) -> bool {
        let known = BUGS.iter().find(|(_, known, _)| *known == name);
        known.is_some_and(|(bug, ..)| CHOSEN.set(*bug).is_ok())
    }

    pub fn is(bug: Bug) -> bool {
        CHOSEN.get() == Some(&bug)
    }
}

#[cfg(debug_assertions)]
pub use chosen::{is, plant};

#[cfg(not(debug_assertions))]
pub const fn is(_: Bug) -> bool {
    false
}
