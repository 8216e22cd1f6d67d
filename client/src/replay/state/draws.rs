//! The random values and ids of a run, which must stay the same in every later release.
//!
//! A draw has no name, so it is known only by its position. Each method of `Cx` has a sequence of
//! its own, and cannot shift the others. Within a sequence, a [digest](super::digest) lets a new
//! draw pass if it comes after the recorded ones, and otherwise fails the task.
//!
//! Stored histories also have runs whose methods share one generator, and whose first tasks have no
//! digests. Such a run keeps that generator until it closes.

use uuid::Uuid;

use super::RunState;
use super::digest::{Digest, Sequence};
use crate::random::Random;
use crate::replay::TaskError;
use crate::replay::check::Divergence;
use crate::replay::command::CallSite;
use crate::replay::history::Closing;
use crate::replay::seq::Seq;

const ADVICE: &str = "A value that the run has drawn would change. Roll the worker back, or guard \
    with `cx.patched` the draw that was added, removed, moved or given another bound";

/// The methods of `Cx` that draw, in the order of their sequences.
const METHODS: [(Sequence, &str); 3] = [
    (Sequence::Uuid, "uuid"),
    (Sequence::Random, "random"),
    (Sequence::RandomBelow, "random_below"),
];

/// Accompanies the digests of a run whose methods share a generator. The flags of other SDKs are
/// smaller, and those of digests greater.
const SHARED_FLAG: u32 = 1 << 28;

pub(super) struct Draws {
    /// Whether all methods use the first generator. `None` until a flag or a draw decides it.
    is_shared: Option<bool>,
    /// The id of the original run, or of the one that the last reset has created.
    seed: String,
    /// By sequence.
    generators: [Random; 3],
    drawn: [Drawn; 3],
    /// Default ids of child workflows. They need no digest, because their events have them.
    child_ids: Random,
    /// Replaces the others during the closure of `Cx::run`, which a replay does not call.
    side_effect: Option<Random>,
}

/// The values that one method has returned.
#[derive(Clone, Copy, Default)]
struct Drawn {
    digest: Digest,
    count: u64,
    last_at: Option<CallSite>,
}

impl Draws {
    pub(super) fn new(run_id: &str) -> Draws {
        let generator = |name: &str| Random::from_text(&format!("{run_id}/{name}"));
        Draws {
            is_shared: None,
            seed: run_id.to_owned(),
            generators: [Random::from_text(run_id), generator("numbers"), generator("bounded")],
            drawn: Default::default(),
            child_ids: generator("children"),
            side_effect: None,
        }
    }

    /// Gives the run of a reset other values than the run that it replaces.
    pub(super) fn reseed(&mut self, run_id: &str) {
        *self = Draws { is_shared: self.is_shared, drawn: self.drawn, ..Draws::new(run_id) };
    }

    fn draw<T: Copy + Into<u128>>(
        &mut self,
        sequence: Sequence,
        at: CallSite,
        is_replaying: bool,
        generate: impl FnOnce(&mut Random) -> T,
    ) -> T {
        if let Some(generator) = &mut self.side_effect {
            return generate(generator);
        }

        // A recorded task that has drawn has a digest, unless the generator was shared. If instead
        // the draw was added since, nothing depends on its value yet.
        let is_shared = *self.is_shared.get_or_insert(is_replaying);
        let value = generate(&mut self.generators[if is_shared { 0 } else { sequence as usize }]);
        let drawn = &mut self.drawn[sequence as usize];
        drawn.digest.add(value.into() as u64);
        drawn.count += 1;
        drawn.last_at = Some(at);
        value
    }
}

/// Operations of workflow code.
impl RunState {
    pub(crate) fn new_uuid(&self, at: CallSite) -> Uuid {
        let inner = &mut *self.inner.borrow_mut();
        let bits =
            inner.draws.draw(Sequence::Uuid, at, inner.replaying, |random| random.uuid().as_u128());
        let uuid = Uuid::from_u128(bits);
        inner.repeats.uuids.insert(uuid);
        uuid
    }

    pub(crate) fn random(&self, at: CallSite) -> u64 {
        let inner = &mut *self.inner.borrow_mut();
        inner.draws.draw(Sequence::Random, at, inner.replaying, Random::next_u64)
    }

    pub(crate) fn random_below(&self, bound: u64, at: CallSite) -> u64 {
        let inner = &mut *self.inner.borrow_mut();
        inner.draws.draw(Sequence::RandomBelow, at, inner.replaying, |random| random.below(bound))
    }

    /// Generates a default child workflow id.
    pub(crate) fn child_id(&self) -> String {
        self.inner.borrow_mut().draws.child_ids.uuid().to_string()
    }

    /// Calls the closure of the side effect `seq`.
    pub(crate) fn compute<T>(&self, seq: Seq, compute: impl FnOnce() -> T) -> T {
        {
            let draws = &mut self.inner.borrow_mut().draws;
            draws.side_effect = Some(Random::from_text(&format!("{}/value {seq}", draws.seed)));
        }
        let value = compute();
        self.inner.borrow_mut().draws.side_effect = None;
        value
    }
}

/// Operations of the engine.
impl RunState {
    /// The SDK flags that record the draws which the history does not cover yet.
    pub(in crate::replay) fn draw_flags(&self) -> Vec<u32> {
        let Draws { drawn, is_shared, .. } = self.inner.borrow().draws;
        let flag = |((sequence, _), drawn): (_, Drawn)| drawn.digest.unrecorded_flag(sequence);
        let mut flags: Vec<u32> = METHODS.into_iter().zip(drawn).filter_map(flag).collect();
        if is_shared == Some(true) && !flags.is_empty() {
            flags.push(SHARED_FLAG);
        }
        flags
    }

    /// Learns from the first task with a digest which generators the run has. It must see the tasks
    /// before they are replayed, because the draws may precede their digest.
    pub(in crate::replay) fn preview_draws(&self, closing: &Closing) {
        let flags = &closing.sdk_flags;
        if METHODS.iter().any(|(sequence, _)| sequence.flag_in(flags).is_some()) {
            self.inner.borrow_mut().draws.is_shared.get_or_insert(flags.contains(&SHARED_FLAG));
        }
    }

    /// Fails unless the values so far are those that a completed task has recorded.
    pub(in crate::replay) fn check_draws(&self, closing: &Closing) -> Result<(), TaskError> {
        let inner = &mut *self.inner.borrow_mut();
        for ((sequence, method), drawn) in METHODS.into_iter().zip(&mut inner.draws.drawn) {
            if drawn.digest.check(sequence, &closing.sdk_flags) {
                continue;
            }

            let produced = match drawn.last_at {
                Some(at) => {
                    format!("{} by then, the last at {}:{}", drawn.count, at.file(), at.line())
                }
                None => "none by then".to_owned(),
            };
            return Err(TaskError::Divergence(Box::new(Divergence {
                event_id: closing.completed_event_id,
                recorded: format!("other results of `cx.{method}` up to this workflow task"),
                produced,
                after: inner.last_call.to_string(),
                advice: Some(ADVICE),
            })));
        }
        Ok(())
    }
}
