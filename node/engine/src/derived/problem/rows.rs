//! The index of problems. Reading a group takes two rows of each block, however many runs it has.
//!
//! ```text
//! p namespace, cause, group                 the group, and the number of its runs
//! P namespace, cause, group, since, run     empty
//! ```

use serde::{Deserialize, Serialize};

use super::{Group, Problems};
use crate::base::{
    codec::{self, CodecError},
    key::{RunKey, block},
    rows::{self, Kind, Rows},
    time::Time,
};

const KIND: u8 = b'p';
const VERSION: u8 = 1;

/// The number of runs of a block that are in a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GroupCount {
    pub group: Group,
    pub runs: u64,
}

impl GroupCount {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(KIND, VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<GroupCount, CodecError> {
        codec::decode(KIND, VERSION, bytes)
    }
}

/// The key of a group's count, or the key prefix of its runs.
pub fn group_key(kind: Kind, slot: u16, namespace_id: &str, group: &Group) -> Vec<u8> {
    let mut key = rows::namespace_start(block(slot), kind, namespace_id);
    key.push(group.cause as u8);
    key.extend(group.hash().to_be_bytes());
    key
}

pub fn run_key(run: &RunKey, group: &Group, since: Time) -> Vec<u8> {
    let mut key = group_key(Kind::Problem, run.workflow.slot(), &run.workflow.namespace_id, group);
    key.extend(rows::time_bytes(since));
    rows::push_text(&mut key, &run.workflow.workflow_id);
    rows::push_text(&mut key, &run.run_id);
    key
}

/// Updates the index for a run whose problems change from `old` to `new`.
pub(crate) fn replace(
    rows: &mut impl Rows,
    run: &RunKey,
    old: &Problems,
    new: &Problems,
) -> Result<(), CodecError> {
    for group in old.keys().chain(new.keys().filter(|group| !old.contains_key(group))) {
        let [had, has] = [old, new].map(|it| Some((run_key(run, group, it.get(group)?.since), Vec::new())));
        let added = i64::from(has.is_some()) - i64::from(had.is_some());
        rows::replace(rows, had, has);
        if added != 0 {
            let key = group_key(Kind::ProblemCount, run.workflow.slot(), &run.workflow.namespace_id, group);
            let before = rows.get(&key).map(|row| GroupCount::decode(&row)).transpose()?;
            match before.map_or(0, |it| it.runs).saturating_add_signed(added) {
                0 => rows.delete(key),
                runs => rows.upsert(key, GroupCount { group: group.clone(), runs }.encode()),
            }
        }
    }
    Ok(())
}
