//! The online rebuild of a block's derived rows.
//!
//! The first step only sets the new version, so that every later change uses it. The following
//! steps walk the footprints, and derive each state again. Their progress is stored, so a new
//! leader continues.

use everlog_state::{
    base::{
        codec::{self, CodecError},
        entity::catch_panic,
        rows::{self, Kind, Rows},
    },
    schedule::state::ScheduleState,
    workflow::execution::Execution,
};
use everlog_types::id::BlockId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{
    footprint::{self, Footprint},
    source::Source,
    version::{Progress, Version},
};
use crate::{
    standalone::Standalone,
    visibility::{Stored, tally},
};

pub const COMMAND_KIND: u8 = b'R';
const COMMAND_VERSION: u8 = 1;
/// A shard applies nothing else during a step. The state that crosses one of these limits is the
/// step's last.
const STEP_STATES_MAX: usize = 32;
const STEP_BYTES_MAX: u64 = 4 << 20;

/// A Raft log entry with one step of a rebuild. Idempotent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RebuildStep {
    block: BlockId,
    /// The keys of the states to derive again.
    states: Vec<ByteBuf>,
    progress: Progress,
}

impl RebuildStep {
    /// The next step that brings a block to the `wanted` version, and all its runs into the index.
    /// `None` if it is there.
    pub fn next(
        stored: &dyn Stored,
        block: BlockId,
        wanted: Version,
    ) -> Result<Option<RebuildStep>, CodecError> {
        let Progress { version, resume_at } = Progress::read(block, |key| stored.get(key))?;
        let is_unindexed = || {
            let has_been_rebuilt = stored.get(&Progress::key(block)).is_some();
            !has_been_rebuilt && tally::has_unindexed_runs(stored, block)
        };
        if version < wanted || is_unindexed() {
            let progress =
                Progress { version: wanted, resume_at: Some(rows::slot_start(block.first_slot())) };
            return Ok(Some(RebuildStep { block, states: Vec::new(), progress }));
        }
        let Some(resume_at) = resume_at else { return Ok(None) };

        let ranges = block.slots().map(|slot| {
            (
                rows::kind_start(slot, Kind::Footprint).max(resume_at.clone()),
                rows::kind_end(slot, Kind::Footprint),
            )
        });
        let mut footprints =
            ranges.filter(|(from, to)| from < to).flat_map(|(from, to)| stored.scan(from, to));

        let mut states = Vec::new();
        let mut bytes = 0;
        while states.len() < STEP_STATES_MAX
            && bytes < STEP_BYTES_MAX
            && let Some((key, row)) = footprints.next()
        {
            bytes += Footprint::decode(&row).map_or(0, |footprint| footprint.charged_bytes());
            states.push(footprint::state_key(&key).into());
        }

        let progress = Progress { version, resume_at: footprints.next().map(|(key, _)| key) };
        Ok(Some(RebuildStep { block, states, progress }))
    }

    pub fn apply(&self, rows: &mut impl Rows) -> Result<(), CodecError> {
        let version = self.progress.version;
        if version < Progress::read(self.block, |key| rows.get(key))?.version {
            return Ok(());
        }

        for key in &self.states {
            let derive = match key.get(size_of::<u16>()) {
                Some(&kind) if kind == Kind::Schedule as u8 => derive_again::<ScheduleState>,
                Some(&kind) if kind == Kind::Standalone as u8 => derive_again::<Standalone>,
                _ => derive_again::<Execution>,
            };
            // An unreadable state keeps its old rows, and its footprint deletes them when it is
            // removed.
            let _ = rows.attempt(|rows| catch_panic(|| derive(rows, key, version)));
        }
        rows.put(Progress::key(self.block).to_vec(), self.progress.encode());
        Ok(())
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(COMMAND_KIND, COMMAND_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<RebuildStep, CodecError> {
        codec::decode(COMMAND_KIND, COMMAND_VERSION, bytes)
    }
}

/// Skips a state that was deleted since the step was planned.
fn derive_again<S: Source>(
    rows: &mut impl Rows,
    state_key: &[u8],
    version: Version,
) -> Result<(), CodecError> {
    let key = footprint::key(state_key);
    let Some(row) = rows.get(&key) else { return Ok(()) };
    let mut footprint = Footprint::decode(&row)?;

    let state = rows.state::<S>(state_key)?.ok_or(CodecError::Short)?;
    footprint.version = version;
    footprint.listing.replace(rows, state.listing(version))?;
    footprint.usage.replace(rows, state.usage(version))?;
    rows.put(key, footprint.encode());
    Ok(())
}
