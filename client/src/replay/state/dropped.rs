//! Futures that are dropped unfinished: waiting until they have stopped, and telling an accident from an intention.
//!
//! A report changes no command, so these rules can change under running workflows.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::task::Waker;

use everlog_proto::api::common::v1::Payload;

use super::{Inner, Kind, Phase, Resolution, RunState};
use crate::error::Severity;
use crate::replay::command::CallSite;
use crate::replay::seq::{Seq, Series};

const IF_INTENDED: &str = "To interrupt it on purpose, wrap it in `cx.cancellable(..)` or `cx.timeout(..)`";

/// The reason for which futures are being dropped. Of nested reasons, the greatest counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DropReason {
    #[default]
    OutOfScope,
    LostRace,
    Intended,
}

/// The kind of the last thing that workflow code has received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Received {
    #[default]
    Message,
    /// A result, or a timer that has fired.
    Success,
    Failure,
}

#[derive(Default)]
pub(super) struct Dropped {
    reason: DropReason,
    /// The futures for whose end the code that drops them has to wait. `None` where it cannot wait.
    stopping: Option<Vec<Seq>>,
    pub(super) last_received: Received,
    /// The calls that were dropped while they ran: the hash of the input, and what had interrupted them.
    interrupted: BTreeMap<CallSite, Vec<(u64, Received)>>,
}

impl Dropped {
    pub(super) fn wait_for(&mut self, seqs: &[Seq]) {
        if let Some(stopping) = &mut self.stopping {
            stopping.extend(seqs);
        }
    }
}

pub(super) fn hash_input(what: &str, input: &[Payload]) -> u64 {
    let mut hasher = DefaultHasher::new();
    what.hash(&mut hasher);
    for payload in input {
        payload.data.hash(&mut hasher);
    }
    hasher.finish()
}

impl RunState {
    /// Runs destructors. Returns the calls that must [stop](Self::poll_stopped) before the code proceeds.
    pub(crate) fn dropping(&self, reason: DropReason, destroy: impl FnOnce()) -> Vec<Seq> {
        let outer_reason = self.inner.borrow().dropped.reason;
        let outer_stopping = self.inner.borrow_mut().dropped.stopping.replace(Vec::new());
        self.inner.borrow_mut().dropped.reason = reason.max(outer_reason);

        destroy();

        let dropped = &mut self.inner.borrow_mut().dropped;
        let stopping = std::mem::replace(&mut dropped.stopping, outer_stopping)
            .expect("a nested call restores the list");
        dropped.reason = outer_reason;
        dropped.wait_for(&stopping);
        stopping
    }

    /// Whether all these abandoned calls have ended.
    pub(crate) fn poll_stopped(&self, stopping: &mut Vec<Seq>, waker: &Waker) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        while let Some(seq) = stopping.last() {
            if let Some(slot) = inner.slots.get_mut(seq) {
                slot.waker = Some(waker.clone());
                slot.awaited_by = Some(inner.branches.current);
                return false;
            }
            stopping.pop();
        }
        true
    }

    pub(crate) fn keep_waiting_for(&self, stopping: &[Seq]) {
        self.inner.borrow_mut().dropped.wait_for(stopping);
    }

    /// Reports a call that is dropped by accident, or remembers it in case it is started again.
    pub(super) fn check_dropped_call(&self, inner: &mut Inner, seq: Seq) {
        let Dropped { reason, last_received, .. } = inner.dropped;
        if reason == DropReason::Intended || inner.cancelled {
            return;
        }

        let Some(slot) = inner.slots.get(&seq) else { return };
        let what = &slot.what;
        let at = slot.at;

        // An error that is passed on drops the calls that had started before it.
        let is_new = matches!(slot.phase, Phase::Queued | Phase::LocalWaiting(_));
        if last_received == Received::Failure && !is_new {
            return;
        }

        if let Some(signal) = &slot.handles {
            let problem = format!("dropped {what} at {at} while it handled a signal {:?}", signal.name);
            return self.report_drop(inner, Severity::Error, &problem);
        }
        if seq.series == Series::Timer {
            return;
        }

        let is_running = match &slot.phase {
            Phase::Done(Resolution::Completed(_)) => return,
            Phase::Issued { kind: Kind::Child { outlives_parent: true, .. }, .. } if inner.closing => return,
            phase => matches!(phase, Phase::Issued { .. } | Phase::LocalRunning(_)),
        };

        if slot.awaited_by.is_none() && reason == DropReason::OutOfScope {
            let problem =
                format!("dropped {what} at {at}, which was never awaited. `.await` it, or `.detach()` it");
            self.report_drop(inner, Severity::Error, &problem);
        } else if inner.closing {
            let problem = format!("continued as new before {what} at {at} had finished");
            self.report_drop(inner, Severity::Error, &problem);
        } else if is_running {
            inner.dropped.interrupted.entry(at).or_default().push((slot.input_hash, last_received));
        }
    }

    /// Reports a new call that repeats a dropped one.
    pub(super) fn check_repeated_call(&self, inner: &mut Inner, what: &str, at: CallSite, input_hash: u64) {
        let Some(earlier) = inner.dropped.interrupted.remove(&at) else { return };
        let severity = if earlier.iter().any(|(hash, _)| *hash == input_hash) {
            Severity::Error
        } else if earlier.iter().any(|(_, cause)| *cause == Received::Message) {
            Severity::Warning
        } else {
            return;
        };

        let problem = format!(
            "dropped {what} at {at} while it ran, and started it again, so both may take effect. Create the call \
             before the loop, and select on `&mut call`"
        );
        self.report_drop(inner, severity, &problem);
    }

    pub(crate) fn report_dropped_handler(&self, signal: &str, at: CallSite) {
        let inner = self.inner.borrow();
        if !inner.cancelled && inner.dropped.last_received != Received::Failure {
            let problem = format!(
                "dropped the branch at {at} while it handled a signal {signal:?}. To let the handler finish, \
                 even if that takes the rest of its branch, await `cx.all_handlers_finished()` in the branch that \
                 ends first, and then take the rest with `try_recv`"
            );
            self.report_drop(&inner, Severity::Error, &problem);
        }
    }

    /// Reports a shielded scope that is dropped from the outside.
    pub(crate) fn report_dropped_shield(&self, at: CallSite) {
        if self.shields.get() == 0 {
            let problem =
                format!("dropped the shielded cleanup at {at} before its end. Await it, or use `cx.saga`");
            self.report_drop(&self.inner.borrow(), Severity::Error, &problem);
        }
    }

    fn report_drop(&self, inner: &Inner, severity: Severity, problem: &str) {
        if !inner.replaying && inner.task_error.is_none() && inner.dropped.reason != DropReason::Intended {
            self.report(severity, &format!("{problem}. {IF_INTENDED}"));
        }
    }
}
