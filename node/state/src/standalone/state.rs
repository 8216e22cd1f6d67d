//! The mutable state of a standalone run: its accessors, deadlines and encoding.

use everlog_proto::api::nexus::v1::PropagatedSerializationContext;
use prost::Message;

use super::{StandaloneRun, activity, callback, operation};
pub use crate::workflow::execution::standalone::{
    ActivityBody, Body, CancelRequest, OperationBody, Outcome, ResetRequest, Standalone, StartArgs, Status,
};
use crate::{
    base::{
        codec::{self, CodecError},
        field::{Visitor, Whole, fields},
        heap,
        mutant::{self, Mutant},
        rows::StoredState,
        shared::Shared,
        time::Time,
        trie::Item,
    },
    semaphore::{Claim, Stage},
    workflow::execution::Activity,
};

pub const STANDALONE_KIND: u8 = b'x';
const STANDALONE_VERSION: u8 = 1;

impl StoredState for Standalone {
    fn fields(visitor: &mut impl Visitor<Self>) {
        fields! { visitor;
            b'S' => Whole: args,
            b'L' => Whole: links,
            b'O' => Whole: outcome,
            b'B' => Whole: body,
            b'K' => Whole: callbacks,
        }
    }

    fn encode(&self) -> Vec<u8> {
        Standalone::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Standalone, CodecError> {
        Standalone::decode(bytes)
    }

    fn heap_bytes(&self) -> usize {
        let args = &self.args;
        let attributes = args.search_attributes.values().map(|it| it.encoded_len() + heap::overhead([&it.0]));
        let links = self.links.iter().flat_map(|(_, links)| links).map(heap::boxed_bytes);
        let callbacks = self.callbacks.iter().map(|it| size_of_val(it) + it.callback.encoded_len());
        let outcome = self.outcome.iter().map(|it| {
            size_of::<Outcome>()
                + heap::input_bytes(it.result.as_deref(), None)
                + heap::encoded_bytes(it.failure.as_ref())
        });
        let body = match &self.body {
            Body::None => 0,
            Body::Activity(body) => size_of::<ActivityBody>() + body.activity.summary().heap_bytes,
            Body::Operation(body) => size_of::<OperationBody>() + body.operation.scheduled.encoded_len(),
        };
        size_of::<(Standalone, StartArgs)>()
            + heap::input_bytes(args.input.as_deref(), args.header.as_deref())
            + heap::encoded_bytes(args.user_metadata.as_ref())
            + heap::encoded_bytes(args.serialization_context.as_ref())
            + attributes.chain(links).chain(callbacks).chain(outcome).sum::<usize>()
            + body
    }

    /// The start arguments may be large, and never change.
    fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&Standalone { args: Shared::default(), ..self.clone() }.encode())
    }
}

impl Standalone {
    /// The state before the first record.
    pub fn fresh(run: StandaloneRun) -> Standalone {
        Standalone {
            run,
            version: 0,
            transitions: 0,
            create_request_id: String::new(),
            previous_run_id: String::new(),
            start_time: Time::default(),
            status: Status::Running,
            close_time: None,
            retain_until: None,
            deleted: false,
            args: Shared::default(),
            links: Vec::new(),
            cancel: None,
            terminate_request_id: String::new(),
            outcome: None,
            body: Body::None,
            callbacks: Vec::new(),
        }
    }

    pub fn is_running(&self) -> bool {
        self.status == Status::Running && !self.deleted
    }

    pub fn id(&self) -> &str {
        self.run.id()
    }

    pub fn run_id(&self) -> &str {
        &self.run.run.run_id
    }

    pub fn activity(&self) -> Option<&ActivityBody> {
        match &self.body {
            Body::Activity(body) => Some(body),
            Body::Operation(_) | Body::None => None,
        }
    }

    /// The activity's live claim on a concurrency slot of its task queue.
    pub fn claim(&self) -> Option<&Claim> {
        self.activity().filter(|_| self.is_running())?.activity.claim()
    }

    /// The control queue of the activity's worker, while the command to cancel is pending.
    pub(super) fn queue_to_cancel_on(&self) -> Option<&str> {
        self.activity().filter(|_| self.is_running() && self.cancel.is_some())?.activity.control_queue()
    }

    /// The context in which SDKs convert the run's payloads: an operation's target, or an activity's Nexus caller.
    pub fn serialization_context(&self) -> Option<PropagatedSerializationContext> {
        let Some(body) = self.operation() else { return self.args.serialization_context.as_deref().cloned() };
        let target = &body.operation.scheduled;
        Some(PropagatedSerializationContext {
            endpoint: target.endpoint.clone(),
            service: target.service.clone(),
            operation: target.operation.clone(),
            ..Default::default()
        })
    }

    pub(super) fn activity_mut(&mut self) -> Option<&mut ActivityBody> {
        match &mut self.body {
            Body::Activity(body) => Some(&mut **body),
            Body::Operation(_) | Body::None => None,
        }
    }

    pub fn operation(&self) -> Option<&OperationBody> {
        match &self.body {
            Body::Operation(body) => Some(body),
            Body::Activity(_) | Body::None => None,
        }
    }

    pub(super) fn operation_mut(&mut self) -> Option<&mut OperationBody> {
        match &mut self.body {
            Body::Operation(body) => Some(&mut **body),
            Body::Activity(_) | Body::None => None,
        }
    }

    /// The state transition count at `now`, for long polls. It includes expired backoffs, which are not logged.
    pub fn changes(&self, now: Time) -> i64 {
        self.transitions + operation::passed_backoffs(self, now)
    }

    /// The time at which a leader must load this run if it is not cached. Calls that are already pending count.
    pub fn wake_row(&self) -> Option<Time> {
        if mutant::is(Mutant::StandaloneRowMissing) && self.is_running() {
            return None;
        }
        self.due(None)
    }

    /// The next timer, for a leader that has made all calls due by `now`.
    pub fn next_due(&self, now: Time) -> Option<Time> {
        self.due(Some(now))
    }

    /// Whether the run has a task, call or callback that is in flight or due at `now`.
    pub fn has_active_work(&self, now: Time, completes_async: &dyn Fn(&str, &Activity) -> bool) -> bool {
        let pending = match &self.body {
            Body::None => None,
            Body::Activity(body) if body.activity.started.is_some() => {
                (!completes_async(self.run_id(), &body.activity)).then_some(now)
            }
            Body::Activity(body) => activity::dispatch_time(body).filter(|_| !self.is_queued()),
            Body::Operation(body) => body.operation.pending_call().map(|(_, at)| at),
        };
        self.is_running() && pending.is_some_and(|at| at <= now) || !callback::due(self, now).is_empty()
    }

    /// Whether the activity is queued for a semaphore slot.
    fn is_queued(&self) -> bool {
        self.claim().is_some_and(|claim| claim.stage == Stage::Queued)
    }

    fn due(&self, offered_until: Option<Time>) -> Option<Time> {
        if self.deleted {
            return None;
        }
        if !self.is_running() {
            // Pending callbacks delay the deletion.
            let mut times =
                callback::pending(self).map(|(_, callback)| callback.attempts.next_time).peekable();
            return match times.peek() {
                None => self.retain_until,
                Some(_) => times.filter(|at| offered_until.is_none_or(|now| *at > now)).min(),
            };
        }
        let (next, deadline) = match &self.body {
            Body::None => return None,
            Body::Activity(body) => {
                let requests_slot = self.claim().is_some_and(|claim| claim.stage == Stage::Requested);
                let backoff = activity::dispatch_time(body).filter(|_| body.activity.is_backing_off());
                let deadline = activity::deadlines(body).map(|(_, at)| at).chain(backoff).min();
                let command = self.queue_to_cancel_on().and(self.cancel.as_ref()).map(|cancel| cancel.time);
                (activity::dispatch_time(body).filter(|_| requests_slot).or(command), deadline)
            }
            Body::Operation(body) => {
                let operation = &body.operation;
                (operation.pending_call().map(|(_, at)| at), operation.deadline().map(|(at, _)| at))
            }
        };
        let next = next.filter(|at| offered_until.is_none_or(|now| *at > now));
        next.into_iter().chain(deadline).min()
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(STANDALONE_KIND, STANDALONE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Standalone, CodecError> {
        codec::decode(STANDALONE_KIND, STANDALONE_VERSION, bytes)
    }
}
