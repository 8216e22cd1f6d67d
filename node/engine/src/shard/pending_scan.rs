//! A resumable scan of the index of runs with pending work.

use everlog_state::{
    base::rows::{self, Kind},
    standalone::{StandaloneRun, rows::parse_pending},
};
use everlog_types::{id::SlotId, key::RunKey};

use super::StateReader;

/// The position of a scan over a shard's [`Kind::PendingWork`] rows. The default is a finished
/// scan.
#[derive(Debug, Default)]
pub(super) struct PendingScan {
    /// The remaining slots, the current one last.
    slots: Vec<SlotId>,
    /// The least key after the last one that was read in the current slot.
    from: Option<Vec<u8>>,
}

pub(super) enum PendingRun {
    Workflow(RunKey),
    Standalone(StandaloneRun),
}

impl PendingScan {
    pub(super) fn of(slots: &[SlotId]) -> PendingScan {
        PendingScan { slots: slots.iter().rev().copied().collect(), from: None }
    }

    pub(super) fn is_done(&self) -> bool {
        self.slots.is_empty()
    }

    /// Reads the next `limit` rows.
    pub(super) fn next_page(
        &mut self,
        mut limit: usize,
        reader: &dyn StateReader,
    ) -> Vec<PendingRun> {
        let mut found = Vec::new();
        while limit > 0
            && let Some(&slot) = self.slots.last()
        {
            let from =
                self.from.take().unwrap_or_else(|| rows::kind_start(slot, Kind::PendingWork));
            let page = reader.first_rows(from, rows::kind_end(slot, Kind::PendingWork), limit);
            found.extend(page.iter().filter_map(|(key, _)| match parse_pending(key) {
                Some(run) => Some(PendingRun::Standalone(run)),
                None => rows::parse_run_row(key).map(PendingRun::Workflow),
            }));

            // A short page is the last of its slot.
            limit -= page.len();
            if limit > 0 {
                self.slots.pop();
            } else {
                self.from = page.last().map(|(key, _)| [key.as_slice(), &[0]].concat());
            }
        }
        found
    }
}
