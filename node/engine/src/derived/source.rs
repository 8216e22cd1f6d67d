//! The rows that each kind of state derives, and their update after a change.

use everlog_state::{
    base::{
        codec::CodecError,
        rows::{self, Kind, Rows, StoredState},
        usage::Charge,
    },
    schedule::state::ScheduleState,
    workflow::execution::Execution,
};
use everlog_types::{
    id::{BlockId, SlotId},
    key::RunKey,
    time::Time,
};

use super::{
    footprint::{self, Count, Derived, Footprint},
    problem,
    size::{self, Measure},
    version::{Progress, Version},
};
use crate::{
    schedule,
    standalone::{self, Standalone},
    visibility::{
        Row, index,
        tally::{self, Tally},
    },
};

/// A state that has derived rows. The comparisons let most changes skip the derivation.
pub trait Source: StoredState {
    fn slot(&self) -> SlotId;
    fn state_key(&self) -> Vec<u8>;
    fn is_deleted(&self) -> bool;
    fn listing(&self, version: Version) -> Derived;
    fn usage(&self, version: Version) -> Derived;
    fn has_same_listing(&self, after: &Self, version: Version) -> bool;
    fn has_same_usage(&self, after: &Self, version: Version) -> bool;
}

/// Updates the derived rows of a state that has changed, or is new. Returns the version of its
/// block.
pub fn update<S: Source>(
    rows: &mut impl Rows,
    before: Option<&S>,
    after: &S,
) -> Result<Version, CodecError> {
    let version = Progress::read(after.slot().block(), |key| rows.get(key))?.version;
    let has_new_listing = before.is_none_or(|before| !before.has_same_listing(after, version));
    let has_new_usage = before.is_none_or(|before| !before.has_same_usage(after, version));
    if !has_new_listing && !has_new_usage && !after.is_deleted() {
        return Ok(version);
    }

    let key = footprint::key(&after.state_key());
    let stored = if before.is_some() { rows.get(&key) } else { None };
    debug_assert_eq!(stored.is_some(), before.is_some(), "every stored state has a footprint");
    let mut footprint =
        stored.as_deref().map_or(Ok(Footprint::empty(version)), Footprint::decode)?;
    if after.is_deleted() {
        footprint.remove(rows, key)?;
        return Ok(version);
    }

    // The rebuild may not have reached this state yet.
    let is_outdated = footprint.version != version;
    footprint.version = version;
    if has_new_listing || is_outdated {
        footprint.listing.replace(rows, after.listing(version))?;
    }
    if has_new_usage || is_outdated {
        footprint.usage.replace(rows, after.usage(version))?;
    }

    if stored.is_some() {
        rows.put(key, footprint.encode());
    } else {
        rows.put_new(key, footprint.encode());
    }
    Ok(version)
}

fn derived(rows: impl IntoIterator<Item = rows::Row>, charge: Option<Charge<'_>>) -> Derived {
    let count = charge.map(|charge| (charge.key().into(), Count::Usage(charge.amount)));
    Derived {
        rows: rows.into_iter().collect(),
        counts: count.into_iter().collect(),
        ..Derived::default()
    }
}

/// A run's visibility row, its index rows and its tally.
pub(super) fn visibility(block: BlockId, row: &Row) -> Derived {
    let index_rows = index::keys(block, row).into_iter().map(|key| (key, Vec::new()));
    let mut listing = derived(index_rows.chain([index::listed(block, row)]), None);
    listing.counts.push((tally::key(block, row).into(), Count::Tally(Tally::class(row))));
    listing
}

/// Adds a run to a group of problems. A schedule is a run without a run id.
fn add_problem(listing: &mut Derived, run: &RunKey, group: problem::Group, since: Time) {
    let block = run.workflow.slot().block();
    let count_key =
        problem::rows::group_key(Kind::ProblemCount, block, &run.workflow.namespace_id, &group);
    listing.rows.insert(problem::rows::run_key(run, &group, since), Vec::new());
    listing.counts.push((count_key.clone().into(), Count::Problem));
    listing.groups.insert(count_key, group);
}

impl Source for Execution {
    fn slot(&self) -> SlotId {
        self.key().workflow.slot()
    }

    fn state_key(&self) -> Vec<u8> {
        rows::execution_key(self.key())
    }

    fn is_deleted(&self) -> bool {
        self.deleted
    }

    fn listing(&self, version: Version) -> Derived {
        let block = self.slot().block();
        let row = Row::of(self, version);
        let mut listing = visibility(block, &row);

        for (group, oldest) in problem::of(self, version) {
            add_problem(&mut listing, self.key(), group, oldest.since);
        }
        listing
    }

    fn usage(&self, _: Version) -> Derived {
        derived(
            Measure::ALL.iter().filter_map(|measure| measure.row(self)),
            Some(size::charge(self)),
        )
    }

    fn has_same_listing(&self, after: &Self, version: Version) -> bool {
        let indexed = |run| {
            problem::of(run, version).into_iter().map(|(group, oldest)| (group, oldest.since))
        };
        Row::is_same(self, after) && indexed(self).eq(indexed(after))
    }

    fn has_same_usage(&self, after: &Self, _: Version) -> bool {
        size::charge(self) == size::charge(after)
            && Measure::ALL.iter().all(|measure| measure.class(self) == measure.class(after))
    }
}

impl Source for Standalone {
    fn slot(&self) -> SlotId {
        self.run.slot()
    }

    fn state_key(&self) -> Vec<u8> {
        everlog_state::standalone::rows::state_key(&self.run)
    }

    fn is_deleted(&self) -> bool {
        self.deleted
    }

    fn listing(&self, _: Version) -> Derived {
        derived(standalone::list::list_row(self), None)
    }

    fn usage(&self, _: Version) -> Derived {
        derived(None, standalone::list::charge(self))
    }

    fn has_same_listing(&self, after: &Self, _: Version) -> bool {
        standalone::list::is_same(self, after)
    }

    fn has_same_usage(&self, after: &Self, _: Version) -> bool {
        standalone::list::charge(self) == standalone::list::charge(after)
    }
}

impl Source for ScheduleState {
    fn slot(&self) -> SlotId {
        self.key.slot()
    }

    fn state_key(&self) -> Vec<u8> {
        everlog_state::schedule::rows::state_key(&self.key)
    }

    fn is_deleted(&self) -> bool {
        self.purged
    }

    fn listing(&self, _: Version) -> Derived {
        let mut listing = derived(schedule::list::list_row(self), None);
        if let Some((group, since)) = problem::of_schedule(self) {
            add_problem(&mut listing, &self.key.routing_key().clone().run(""), group, since);
        }
        listing
    }

    fn usage(&self, _: Version) -> Derived {
        derived(None, schedule::list::charge(self))
    }

    fn has_same_listing(&self, after: &Self, _: Version) -> bool {
        schedule::list::list_row(self) == schedule::list::list_row(after)
            && problem::of_schedule(self) == problem::of_schedule(after)
    }

    fn has_same_usage(&self, after: &Self, _: Version) -> bool {
        schedule::list::charge(self) == schedule::list::charge(after)
    }
}
