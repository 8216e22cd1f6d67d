//! A check of derived rows for tests. It needs none of their rules, so it works on the tables of
//! any release.

use std::collections::{BTreeMap, BTreeSet};

use everlog_state::base::{
    rows::{self, Kind},
    usage::{self, Account},
};
use everlog_types::id::SlotId;

use super::{
    footprint::{self, Footprint, Groups},
    problem::rows::GroupCount,
    version::Version,
};
use crate::testing::MemoryTables;

const STATES: &[Kind] = &[Kind::Execution, Kind::Schedule, Kind::Standalone];
const COUNTERS: &[Kind] = &[Kind::Usage, Kind::Tally, Kind::UnindexedTally, Kind::ProblemCount];
const LISTED: &[Kind] = &[
    Kind::Visibility,
    Kind::Index,
    Kind::Problem,
    Kind::LargeHistory,
    Kind::ScheduleList,
    Kind::StandaloneList,
];

/// Checks that each state has one footprint, that each derived row is in exactly one, and that the
/// counters are their sums. Returns the versions of the footprints.
pub fn verify(all: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<BTreeSet<Version>, String> {
    let of_kinds = |kinds: &'static [Kind]| {
        let in_slots = all.range(..rows::slot_end(SlotId::LAST));
        in_slots.filter(|(key, _)| kinds.iter().any(|kind| key[2] == *kind as u8))
    };
    let mut unclaimed: BTreeSet<_> =
        of_kinds(STATES).chain(of_kinds(LISTED)).map(|(key, _)| key).collect();
    let mut sums = MemoryTables::default();
    let mut versions = BTreeSet::new();

    let mut groups = Groups::new();
    for (key, row) in of_kinds(&[Kind::ProblemCount]) {
        groups
            .insert(key.clone(), GroupCount::decode(row).map_err(|error| error.to_string())?.group);
    }

    for (key, row) in of_kinds(&[Kind::Footprint]) {
        let Footprint { version, listing, usage } =
            Footprint::decode(row).map_err(|error| error.to_string())?;
        versions.insert(version);

        let mut claimed = vec![footprint::state_key(key)];
        for section in [listing, usage] {
            claimed.extend(section.keys().map_err(|error| error.to_string())?);
            for (key, count) in section.counts {
                if !all.contains_key(&*key) {
                    return Err(format!(
                        "the counter {} is wrong: it has no row",
                        key.escape_ascii()
                    ));
                }
                count.add(&mut sums, key.into_vec(), &groups).map_err(|error| error.to_string())?;
            }
        }
        if let Some(missing) = claimed.iter().find(|key| !unclaimed.remove(*key)) {
            return Err(format!("the row {} is missing", missing.escape_ascii()));
        }
    }
    if let Some(orphan) = unclaimed.first() {
        return Err(format!("the row {} is an orphan", orphan.escape_ascii()));
    }

    let mut counters = of_kinds(COUNTERS).chain(sums.rows()).filter(|(key, _)| !counts_a_log(key));
    match counters.find(|(key, _)| all.get(*key) != sums.rows().get(*key)) {
        Some((key, _)) => Err(format!("the counter {} is wrong", key.escape_ascii())),
        None => Ok(versions),
    }
}

/// The audit log and the event log count their exact bytes, and have no footprints.
fn counts_a_log(key: &[u8]) -> bool {
    let account = rows::take_text(&key[3..]).and_then(|(_, rest)| usage::parse(rest));
    key[2] == Kind::Usage as u8 && matches!(account, Some((Account::Audit | Account::EventLog, _)))
}
