//! The oracle for lost history: which machines have had each piece, and what faults did to their
//! copies. It reads the disks, and believes nothing that a node reports.
//!
//! For example, a bit flips in the history of m1, and m2 gets an empty disk. That excuses no
//! DATA_LOSS, because m3 has everything. If m3 is damaged too, it excuses only the runs with a
//! piece that was hit on both m1 and m3.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_raft_store::{inspect_values, threads::lock};
use everlog_state::base::rows;
use parking_lot::Mutex;

use super::machine::Machine;
use crate::trace;

/// A committed piece has at least this many copies, even if no checkpoint has written them yet.
const QUORUM_MIN: usize = 2;
/// Reading all disks is slow, so a survey excuses further reports of a loss for this long.
const SURVEY_LIFETIME: Duration = Duration::from_secs(5);

pub(crate) struct Copies {
    machines: Vec<Arc<Machine>>,
    record: Mutex<Record>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Intact,
    Damaged,
    /// The machine has lost its directory, or is no longer a replica.
    Discarded,
}

/// Machines are given by their index.
#[derive(Default)]
struct Record {
    /// By the key of the piece's row.
    pieces: BTreeMap<Vec<u8>, BTreeMap<usize, Condition>>,
    /// The machines with damaged files.
    damaged: BTreeSet<usize>,
    /// The machines whose present directory is of no use to the cluster, and all that have had one.
    written_off: BTreeSet<usize>,
    ever_written_off: BTreeSet<usize>,
    surveyed_at: Option<Duration>,
}

impl Copies {
    pub(super) fn new(machines: Vec<Arc<Machine>>) -> Copies {
        Copies { machines, record: Mutex::default() }
    }

    /// Runs `damage` on the files of a machine, and notes the pieces that it hits.
    pub(crate) fn damage(&self, machine: &Machine, damage: impl FnOnce()) {
        lock(&self.record).damaged.insert(machine.index);
        self.survey();

        let before = pieces_of(machine);
        damage();
        let after = pieces_of(machine);

        let mut record = lock(&self.record);
        for key in before.into_keys().filter(|key| after.get(key) != Some(&true)) {
            record.pieces.entry(key).or_default().insert(machine.index, Condition::Damaged);
        }
    }

    /// Notes that the cluster may lose all that a machine stores, until it gets an empty directory.
    pub(crate) fn write_off(&self, machine: &Machine) {
        let mut record = lock(&self.record);
        record.written_off.insert(machine.index);
        record.ever_written_off.insert(machine.index);
        drop(record);
        self.survey();
    }

    /// Notes that a machine has just got an empty directory.
    pub(crate) fn erase(&self, machine: &Machine) {
        self.write_off(machine);
        let mut record = lock(&self.record);
        record.written_off.remove(&machine.index);
        record.damaged.remove(&machine.index);
    }

    /// Invariant: a run is reported as lost only if faults have hit every copy of one of its
    /// pieces. Without a run id, any run of the workflow counts.
    pub(crate) fn check_lost(&self, workflow_id: &str, run_id: Option<&str>) {
        let is_of_run = |key: &Vec<u8>| {
            let run = rows::parse_history_row(key).expect("the value log has only history");
            *run.workflow.workflow_id == *workflow_id && run_id.is_none_or(|id| *run.run_id == *id)
        };
        let is_excused = || {
            let record = lock(&self.record);
            record.surveyed_at.is_some_and(|at| trace::now() < at + SURVEY_LIFETIME)
                && record
                    .pieces
                    .iter()
                    .any(|(key, copies)| record.is_lost(copies) && is_of_run(key))
        };
        if !is_excused() {
            self.survey();
        }

        if !is_excused() {
            let record = lock(&self.record);
            let of_run = record.pieces.iter().filter(|(key, _)| is_of_run(key));
            let copies: BTreeSet<_> = of_run.map(|(_, copies)| format!("{copies:?}")).collect();
            trace::violate(format_args!(
                "a history with an intact copy is reported as lost: {workflow_id} has {copies:?}"
            ));
        }
    }

    /// Updates the record from the disks. Nothing can be lost before the first damage.
    fn survey(&self) {
        let mut record = lock(&self.record);
        if record.damaged.is_empty() && record.pieces.is_empty() {
            return;
        }

        for machine in &self.machines {
            record.observe(machine.index, pieces_of(machine));
        }
        record.surveyed_at = Some(trace::now());
    }
}

impl Record {
    fn observe(&mut self, machine: usize, found: BTreeMap<Vec<u8>, bool>) {
        for (key, copies) in &mut self.pieces {
            if !found.contains_key(key) && copies.get(&machine) == Some(&Condition::Intact) {
                copies.insert(machine, Condition::Discarded);
            }
        }

        for (key, is_intact) in found {
            let condition = if !is_intact && self.damaged.contains(&machine) {
                Condition::Damaged
            } else if self.written_off.contains(&machine) {
                Condition::Discarded
            } else if is_intact {
                Condition::Intact
            } else {
                // A snapshot has brought this gap. It is no excuse for losing an intact copy.
                continue;
            };
            self.pieces.entry(key).or_default().insert(machine, condition);
        }
    }

    fn is_lost(&self, copies: &BTreeMap<usize, Condition>) -> bool {
        let has = |condition| copies.values().any(|it| *it == condition);
        // A directory that was written off may have had the piece in its log, which no survey sees.
        let affected: BTreeSet<_> = copies.keys().chain(&self.ever_written_off).collect();
        has(Condition::Damaged) && !has(Condition::Intact) && affected.len() >= QUORUM_MIN
    }
}

/// The pieces on a machine's disk, and whether each is intact. A store that does not open has none.
fn pieces_of(machine: &Machine) -> BTreeMap<Vec<u8>, bool> {
    let state = machine.state();
    inspect_values(&state.disk, state.store_key).unwrap_or_default()
}
