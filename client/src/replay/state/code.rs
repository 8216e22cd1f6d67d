//! Operations of workflow code on the shared state, through `Cx` and its futures.

use std::collections::BTreeMap;
use std::task::{Poll, Waker};
use std::time::{Duration, SystemTime};

use everlog_proto::api::common::v1::{Header, Payload, Payloads};

use super::{
    CARRIED_BYTES_MAX, Inner, Kind, LastCall, LocalCall, LocalTask, Phase, QueryHandler, Recorded,
    Resolution, RunState, Slot, Ticket, Until, carried_size,
};
use crate::activity::ActivityOptions;
use crate::codec;
use crate::error::{CallError, Cancelled, Error};
use crate::random::Random;
use crate::replay::check::Divergence;
use crate::replay::command::{CallSite, Command, ContinueAsNew};
use crate::replay::seq::{Seq, Series};

const CONFIGURED_LATE: &str =
    "cannot change the options of a call that has started; set them before the next await";

impl RunState {
    pub(crate) fn start_timer(&self, after: Duration, at: CallSite) -> Ticket {
        self.begin(Series::Timer, format!("sleep({after:?})"), at, |seq| Command::StartTimer {
            seq,
            after,
            summary: None,
        })
    }

    /// Generates a default child workflow id.
    pub(crate) fn child_id(&self) -> String {
        self.inner.borrow_mut().child_ids.uuid().to_string()
    }

    pub(crate) fn start_local(&self, call: LocalCall, options: ActivityOptions) -> Ticket {
        let ticket = self.ticket(Series::Activity);
        let inner = &mut *self.inner.borrow_mut();
        inner.last_call = LastCall::new(format!("local({})", call.name), Some(call.at));
        let what = format!("local activity {}", call.name);
        let phase =
            if inner.cancelled && !ticket.shielded { Phase::LocalWithheld } else { Phase::LocalWaiting };
        inner.add_slot(ticket.seq, what, phase(Box::new(LocalTask { seq: ticket.seq, call, options })));
        ticket
    }

    /// Changes the command of a future that was built in this step.
    pub(crate) fn configure(&self, ticket: Ticket, change: impl FnOnce(&mut Command)) {
        let inner = &mut *self.inner.borrow_mut();
        let command = match inner.slots.get_mut(&ticket.seq) {
            Some(Slot { phase: Phase::Withheld(command), .. }) => Some(&mut **command),
            _ => inner.commands.iter_mut().rfind(|command| command.begins() == Some(ticket.seq)),
        };
        change(command.expect(CONFIGURED_LATE));
    }

    /// Changes the options of a local activity that was built in this step.
    pub(crate) fn configure_local(&self, ticket: Ticket, change: impl FnOnce(&mut ActivityOptions)) {
        let inner = &mut *self.inner.borrow_mut();
        match inner.slots.get_mut(&ticket.seq).map(|slot| &mut slot.phase) {
            Some(Phase::LocalWaiting(task) | Phase::LocalWithheld(task)) => change(&mut task.options),
            _ => panic!("{CONFIGURED_LATE}"),
        }
    }

    pub(crate) fn poll_slot(&self, ticket: Ticket, waker: &Waker) -> Poll<Result<Resolution, Cancelled>> {
        let is_interrupted = self.is_interrupted() && !ticket.shielded;
        let inner = &mut *self.inner.borrow_mut();
        if !is_interrupted {
            inner.release(ticket.seq);
        }
        let Some(slot) = inner.slots.get_mut(&ticket.seq).filter(|slot| !slot.abandoned) else {
            return if inner.cancelled { Poll::Ready(Err(Cancelled)) } else { Poll::Pending };
        };
        if matches!(slot.phase, Phase::Done(_)) {
            let Some(Slot { phase: Phase::Done(resolution), .. }) = inner.slots.remove(&ticket.seq) else {
                return Poll::Pending;
            };
            return Poll::Ready(Ok(resolution));
        }
        if is_interrupted {
            if !matches!(&slot.phase, Phase::Issued { kind, .. } if kind.awaits_cancellation()) {
                inner.abandon(ticket.seq);
                return Poll::Ready(Err(Cancelled));
            }
            if !std::mem::replace(&mut slot.stopping, true) {
                inner.pending_cancels.insert(ticket.seq);
            }
        }
        slot.is_shielded = ticket.shielded || self.shields.get() > 0;
        slot.waker = Some(waker.clone());
        Poll::Pending
    }

    /// Ready when a child has started, or has failed to start.
    pub(crate) fn poll_started(&self, ticket: Ticket, waker: &Waker) -> Poll<Result<(), CallError<Error>>> {
        {
            let inner = &mut *self.inner.borrow_mut();
            match inner.slots.get(&ticket.seq).map(|slot| &slot.phase) {
                Some(Phase::Issued { kind: Kind::Child { is_started: true, .. }, .. }) => {
                    return Poll::Ready(Ok(()));
                }
                Some(Phase::Done(Resolution::Rejected(error))) => {
                    return Poll::Ready(Err(CallError::Other((**error).clone())));
                }
                Some(Phase::Done(_)) => return Poll::Ready(Ok(())),
                _ => {}
            }
        }
        self.poll_slot(ticket, waker).map(|_| Err(CallError::Cancelled))
    }

    /// Detaches a future: the operation continues and its outcome is discarded.
    pub(crate) fn detach(&self, ticket: Ticket, until: Until) {
        let inner = &mut *self.inner.borrow_mut();
        inner.release(ticket.seq);
        let Some(slot) = inner.slots.get_mut(&ticket.seq).filter(|slot| !slot.abandoned) else { return };
        slot.abandoned = true;
        match slot.phase {
            Phase::Done(_) => drop(inner.slots.remove(&ticket.seq)),
            Phase::Issued { kind: Kind::Child { is_started: true, .. }, .. } if until == Until::Started => {}
            _ => drop(inner.detached.insert(ticket.seq, until)),
        }
    }

    /// Cancels a future that was dropped unfinished.
    pub(crate) fn abandon(&self, ticket: Ticket) {
        // Dropping the whole workflow cancels nothing, and the state may already be borrowed then.
        if let Ok(mut inner) = self.inner.try_borrow_mut()
            && !inner.closing
        {
            let is_interrupted = inner.cancelled && self.shields.get() == 0;
            match inner.slots.get_mut(&ticket.seq) {
                // The cancellation has ended another branch, and that drops the shielded scope from the outside.
                Some(slot @ Slot { is_shielded: true, phase: Phase::Queued | Phase::Issued { .. }, .. })
                    if is_interrupted && ticket.seq.series != Series::Timer =>
                {
                    slot.abandoned = true;
                    inner.detached.insert(ticket.seq, Until::Finished);
                }
                _ => inner.abandon(ticket.seq),
            }
        }
    }

    /// Runs workflow code in a shielded scope.
    pub(crate) fn shield<T>(&self, code: impl FnOnce() -> T) -> T {
        self.shields.update(|depth| depth + 1);
        let output = code();
        self.shields.update(|depth| depth - 1);
        output
    }

    /// Reports a shielded scope that a cancellation has ended from the outside.
    pub(crate) fn drop_shield(&self, at: CallSite) {
        let is_live = |inner: &Inner| inner.cancelled && !inner.closing && !inner.replaying;
        if self.shields.get() == 0 && self.inner.try_borrow().is_ok_and(|inner| is_live(&inner)) {
            self.warn(&format!(
                "dropped the shielded cleanup at {at} before its end; only the calls in flight finish"
            ));
        }
    }

    /// Whether the running code may receive a signal. Its effect must be able to reach the next run.
    fn delivers_signals(&self) -> bool {
        let inner = self.inner.borrow();
        inner.next_run.is_none() && (!inner.holds_signals || self.in_handler.get())
    }

    /// Advances the logical clock. Its values identify waits, and order state changes and update acceptances.
    pub(crate) fn tick(&self) -> u64 {
        self.clock.update(|time| time + 1);
        self.clock.get()
    }

    /// Whether the workflow is cancelled and the running code is not shielded.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.is_cancelled() && self.shields.get() == 0
    }

    pub(crate) fn poll_signal(
        &self,
        name: &str,
        wait: u64,
        waker: &Waker,
    ) -> Poll<Result<Payloads, Cancelled>> {
        let (is_interrupted, delivers) = (self.is_interrupted(), self.delivers_signals());
        let inner = &mut *self.inner.borrow_mut();
        let channel = inner.channels.entry(name.to_owned()).or_default();
        channel.waits.remove(&wait);
        if is_interrupted {
            return Poll::Ready(Err(Cancelled));
        }
        if channel.queue.is_empty() || !delivers {
            channel.waits.insert(wait, waker.clone());
            return Poll::Pending;
        }
        match inner.take_message(name) {
            Some(input) => {
                inner.last_call = LastCall::new(format!("signal {name:?} received"), None);
                Poll::Ready(Ok(input))
            }
            None => Poll::Pending,
        }
    }

    pub(crate) fn poll_condition(
        &self,
        wait: u64,
        holds: bool,
        at: CallSite,
        waker: &Waker,
    ) -> Poll<Result<(), Cancelled>> {
        let is_interrupted = self.is_interrupted();
        let inner = &mut *self.inner.borrow_mut();
        if !holds && !is_interrupted {
            inner.conditions.insert(wait, (at, waker.clone()));
            return Poll::Pending;
        }
        inner.conditions.remove(&wait);
        inner.conditions_stale = true;
        Poll::Ready(if is_interrupted { Err(Cancelled) } else { Ok(()) })
    }

    pub(crate) fn forget_condition(&self, wait: u64) {
        if let Ok(mut inner) = self.inner.try_borrow_mut() {
            inner.conditions.remove(&wait);
        }
    }

    /// A field of the header.
    pub(crate) fn header(&self, name: &str) -> Option<Payload> {
        self.inner.borrow().inherited.header.get(name).cloned()
    }

    /// The header to propagate to activities and children.
    pub(crate) fn header_to_wire(&self) -> Option<Header> {
        let fields = &self.inner.borrow().inherited.header;
        (!fields.is_empty())
            .then(|| Header { fields: fields.clone().into_iter().collect(), ..Default::default() })
    }

    /// A field of the memo.
    pub(crate) fn memo(&self, name: &str) -> Option<Payload> {
        self.inner.borrow().inherited.memo.get(name).cloned()
    }

    /// A search attribute.
    pub(crate) fn search_attribute(&self, name: &str) -> Option<Payload> {
        self.inner.borrow().inherited.search_attributes.get(name).cloned()
    }

    /// Takes a signal without waiting. Signals later in the current step are included, because the server allows the
    /// run to close once it has delivered them.
    pub(crate) fn try_signal(&self, name: &str) -> Option<Payloads> {
        if !self.delivers_signals() {
            return None;
        }
        let inner = &mut *self.inner.borrow_mut();
        inner.take_message(name).or_else(|| {
            let (_, input) = inner.upcoming.get_mut(name)?.pop_front()?;
            inner.unread_bytes -= carried_size(&input);
            Some(input)
        })
    }

    pub(crate) fn forget_signal_wait(&self, name: &str, wait: u64) {
        if let Ok(mut inner) = self.inner.try_borrow_mut()
            && let Some(channel) = inner.channels.get_mut(name)
        {
            channel.waits.remove(&wait);
        }
    }

    pub(crate) fn poll_cancelled(&self, wait: u64, waker: &Waker) -> Poll<()> {
        let inner = &mut *self.inner.borrow_mut();
        if inner.cancelled {
            return Poll::Ready(());
        }
        inner.cancel_waits.insert(wait, waker.clone());
        Poll::Pending
    }

    pub(crate) fn forget_cancel_wait(&self, wait: u64) {
        if let Ok(mut inner) = self.inner.try_borrow_mut() {
            inner.cancel_waits.remove(&wait);
        }
    }

    /// Looks up a side effect. `None` means non-determinism: the caller then stays pending, and the engine reports it.
    pub(crate) fn value(&self, name: &str) -> (Seq, Option<Recorded>) {
        let inner = &mut *self.inner.borrow_mut();
        let seq = inner.counters.next(Series::Value);
        inner.last_call = LastCall::new(format!("run({name:?})"), None);
        if !inner.replaying {
            return (seq, Some(Recorded::Compute));
        }
        match inner.ahead.values.remove(&seq) {
            Some((recorded, data)) if recorded == name => {
                inner.push(Command::Value { seq, name: name.to_owned(), data: data.clone() });
                (seq, Some(Recorded::Known(data)))
            }
            other => {
                let recorded = match other {
                    Some((recorded, _)) => format!("the value {recorded:?} (id {seq})"),
                    None => format!("no value with id {seq} in this workflow task"),
                };
                inner.divergence = Some(Box::new(Divergence {
                    event_id: inner.ahead.closing_event_id,
                    recorded,
                    produced: format!("RecordMarker(value {name:?}, id {seq})"),
                    after: inner.last_call.to_string(),
                    advice: None,
                }));
                (seq, None)
            }
        }
    }

    pub(crate) fn record_value(&self, seq: Seq, name: &str, data: Payload) {
        let command = Command::Value { seq, name: name.to_owned(), data };
        self.inner.borrow_mut().push(command);
    }

    pub(crate) fn patched(&self, id: &str, deprecated: bool) -> bool {
        let inner = &mut *self.inner.borrow_mut();
        if let Some(known) = inner.patches.get(id) {
            return *known;
        }
        let new_code = deprecated || !inner.replaying || inner.ahead.patches.contains(id);
        inner.patches.insert(id.to_owned(), new_code);
        if new_code {
            inner.push(Command::Patch { id: id.to_owned(), deprecated });
        }
        new_code
    }

    pub(crate) fn upsert_search_attributes(&self, fields: BTreeMap<String, Payload>) {
        let inner = &mut *self.inner.borrow_mut();
        inner.inherited.search_attributes.extend(fields.clone());
        // A null value removes the attribute.
        inner.inherited.search_attributes.retain(|_, value| !value.data.is_empty());
        inner.push(Command::SearchAttributes(fields));
    }

    pub(crate) fn upsert_memo(&self, fields: BTreeMap<String, Payload>) {
        let inner = &mut *self.inner.borrow_mut();
        inner.inherited.memo.extend(fields.clone());
        inner.inherited.memo.retain(|key, value| !(fields.contains_key(key) && codec::is_nothing(value)));
        inner.push(Command::Memo(fields));
    }

    /// The next run, with all inherited attributes.
    pub(crate) fn next_run_of(&self, workflow: &str, input: Payloads) -> ContinueAsNew {
        ContinueAsNew { workflow: workflow.to_owned(), input, ..self.inner.borrow().inherited.clone() }
    }

    pub(crate) fn continue_as_new(&self, next: ContinueAsNew) {
        let inner = &mut *self.inner.borrow_mut();
        inner.last_call = LastCall::new("continue_as_new", None);
        inner.next_run = Some(next);
    }

    /// Whether all unread signals can be carried over continue-as-new.
    pub(crate) fn can_carry_unread(&self) -> bool {
        self.inner.borrow().unread_bytes <= CARRIED_BYTES_MAX
    }

    pub(crate) fn add_query(&self, name: String, handler: QueryHandler) {
        self.inner.borrow_mut().queries.insert(name, handler);
    }

    pub(crate) fn now(&self) -> SystemTime {
        self.inner.borrow().now
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.inner.borrow().replaying
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.inner.borrow().cancelled
    }

    pub(crate) fn history(&self) -> (i64, i64, bool) {
        let inner = self.inner.borrow();
        (inner.history_length, inner.history_size_bytes, inner.suggest_continue_as_new)
    }

    pub(crate) fn with_random<T>(&self, draw: impl FnOnce(&mut Random) -> T) -> T {
        draw(&mut self.inner.borrow_mut().random)
    }

    fn ticket(&self, series: Series) -> Ticket {
        let shielded = self.shields.get() > 0;
        let inner = &mut *self.inner.borrow_mut();
        Ticket { seq: inner.counters.next(series), shielded }
    }

    /// Appends a command that starts a future, and allocates its slot.
    pub(crate) fn begin(
        &self,
        series: Series,
        what: String,
        at: CallSite,
        make: impl FnOnce(Seq) -> Command,
    ) -> Ticket {
        let ticket = self.ticket(series);
        let inner = &mut *self.inner.borrow_mut();
        inner.last_call = LastCall::new(what.clone(), Some(at));
        if inner.cancelled && !ticket.shielded {
            inner.add_slot(ticket.seq, what, Phase::Withheld(Box::new(make(ticket.seq))));
        } else {
            inner.push(make(ticket.seq));
            inner.add_slot(ticket.seq, what, Phase::Queued);
        }
        ticket
    }
}
