//! Reads of a shard's stored bytes and largest histories. Their cost does not depend on the number
//! of runs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use everlog_proto::inspect::v1::HistorySize;
use everlog_state::base::{
    rows::{self, Kind},
    usage::{self, Account, Amount},
};
use everlog_types::id::{BlockId, NamespaceId};
use serde::{Deserialize, Serialize};

use crate::{
    derived::size::Measure,
    visibility::{Stored, scan},
    workflow::read,
};

/// Maximum number of counters that are read for one owner in a block. All but three are those of
/// workflow types.
const BLOCK_COUNTERS_MAX: usize = 4_096;
/// Maximum number of an owner's workflow types in a result.
const TYPES_MAX: usize = 100;

/// The sums of counters, by owner.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Usage(pub BTreeMap<String, Owned>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Owned {
    pub accounts: BTreeMap<Account, Amount>,
    pub types: BTreeMap<String, Amount>,
    pub has_more_types: bool,
}

impl Usage {
    /// Sums the counters of some blocks, for some `owners` or for all.
    pub fn read(stored: &dyn Stored, blocks: &[BlockId], owners: Option<&[String]>) -> Usage {
        let mut all = Usage::default();
        for &block in blocks {
            let present = || scan::names(stored, rows::kind_start(block, Kind::Usage)).collect();
            for owner in owners.map_or_else(present, <[String]>::to_vec) {
                let start = rows::owner_start(block, Kind::Usage, &owner);
                let owned = all.0.entry(owner).or_default();
                for (key, row) in scan::with_prefix(stored, &start).take(BLOCK_COUNTERS_MAX) {
                    let Some((account, workflow_type)) = usage::parse(&key[start.len()..]) else {
                        continue;
                    };
                    *owned.accounts.entry(account).or_default() += Amount::decode(&row);
                    if account == Account::Workflows {
                        *owned.types.entry(workflow_type.to_owned()).or_default() +=
                            Amount::decode(&row);
                    }
                }
            }
        }
        Usage::merge([all])
    }

    /// Adds up parts, and keeps the largest workflow types of each owner.
    pub fn merge(parts: impl IntoIterator<Item = Usage>) -> Usage {
        let mut all = Usage::default();
        for (owner, part) in parts.into_iter().flat_map(|part| part.0) {
            let sum = all.0.entry(owner).or_default();
            for (account, amount) in part.accounts {
                *sum.accounts.entry(account).or_default() += amount;
            }
            for (name, amount) in part.types {
                *sum.types.entry(name).or_default() += amount;
            }
            sum.has_more_types |= part.has_more_types;
        }

        for owned in all.0.values_mut().filter(|owned| owned.types.len() > TYPES_MAX) {
            let mut types: Vec<_> = std::mem::take(&mut owned.types).into_iter().collect();
            types.sort_by_key(|(_, amount)| Reverse(amount.bytes));
            owned.types = types.into_iter().take(TYPES_MAX).collect();
            owned.has_more_types = true;
        }
        all
    }

    pub fn amount(&self, owner: &str, account: Account) -> Amount {
        self.0
            .get(owner)
            .and_then(|owned| owned.accounts.get(&account))
            .copied()
            .unwrap_or_default()
    }

    pub fn total_bytes(&self) -> u64 {
        self.0.values().flat_map(|owned| owned.accounts.values()).map(|amount| amount.bytes).sum()
    }
}

/// The `limit` open runs of some blocks with the largest rounded histories. Their `namespace` is
/// still its id.
pub fn largest_histories(
    stored: &dyn Stored,
    blocks: &[BlockId],
    namespace_ids: &BTreeSet<NamespaceId>,
    measure: Measure,
    limit: usize,
) -> Vec<HistorySize> {
    let mut found = Vec::new();
    for &block in blocks {
        for namespace_id in scan::namespaces(stored, block, Kind::LargeHistory, namespace_ids) {
            let start = measure.start(block, &namespace_id);
            let first = scan::with_prefix(stored, &start).take(limit);
            found.extend(
                first.map(|(key, row)| (key[start.len()..].to_vec(), namespace_id.clone(), row)),
            );
        }
    }
    found.sort();

    let read = |(rest, namespace, workflow_type): (Vec<u8>, NamespaceId, Vec<u8>)| {
        let run = rows::parse_ranked_run(&namespace, &rest)?;
        let state = read::execution_core(stored, &run)?;
        Some(HistorySize {
            namespace: namespace.to_string(),
            workflow_id: run.workflow.workflow_id.to_string(),
            run_id: run.run_id.to_string(),
            workflow_type: String::from_utf8(workflow_type).ok()?,
            events: state.history_length().unsigned_abs(),
            bytes: state.history_bytes.unsigned_abs(),
            ..HistorySize::default()
        })
    };
    found.into_iter().take(limit).filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        base::limits::Limits,
        testing::{MemoryTables, Scenario},
    };
    use everlog_state::base::audit::{AuditEvent, Envelope};
    use everlog_types::{
        id::{ShardId, SlotId},
        time::Time,
    };

    fn blocks() -> Vec<BlockId> {
        BlockId::all().collect()
    }

    #[test]
    fn the_counters_follow_the_rows_of_runs_until_they_are_deleted() {
        let mut scenario = Scenario::new(Limits::default());
        let large = format!("signal large {}", "x".repeat(900));
        let lines = [
            "start done",
            "take done",
            "finish done complete",
            "start long",
            "start large type=Large",
        ];
        lines
            .into_iter()
            .chain(["signal long"; 260])
            .chain([&*large; 120])
            .for_each(|line| scenario.step(line));

        let usage = Usage::read(&scenario.tables, &blocks(), None);
        let namespaces: BTreeSet<NamespaceId> =
            usage.0.keys().map(|id| id.as_str().into()).collect();
        let Amount { bytes, open, closed } =
            usage.amount(namespaces.first().unwrap(), Account::Workflows);
        let stored = scenario.tables.rows().values().map(Vec::len).sum::<usize>() as u64;
        assert!(
            (open, closed) == (2, 1) && bytes.abs_diff(stored) < stored / 5,
            "{usage:?} for {stored} bytes"
        );
        let largest = Measure::ALL
            .map(|it| largest_histories(&scenario.tables, &blocks(), &namespaces, it, 1));
        assert_eq!(
            largest.each_ref().map(|it| (&*it[0].workflow_id, it[0].events)),
            [("long", 262), ("large", 122)]
        );

        ["delete done", "delete long", "delete large"]
            .into_iter()
            .for_each(|line| scenario.step(line));
        let mut kinds = scenario.tables.rows().keys().map(|key| key[size_of::<u16>()]);
        assert!(kinds.all(|kind| kind == Kind::WakeWatermark as u8));
    }

    #[test]
    fn audit_records_count_until_they_expire_and_denied_callers_get_no_counters() {
        let mut tables = MemoryTables::default();
        let event = |namespace: &str, outcome: &str| AuditEvent {
            namespace: namespace.into(),
            outcome: outcome.into(),
            ..Default::default()
        };
        let events = vec![event("shop", "done"), event("invented", "denied: no such role")];
        Envelope { at: Time(1), events, expired: Vec::new() }.apply(
            &mut tables,
            SlotId::FIRST,
            ShardId::new(0),
            1,
        );
        assert!(Usage::read(&tables, &[BlockId::FIRST], None).0.keys().eq(["", "shop"]));
        let expired =
            vec![(SlotId::FIRST, Time(1)), (SlotId::FIRST, Time(2)), (SlotId::FIRST, Time(2))];
        Envelope { expired, ..Envelope::default() }.apply(
            &mut tables,
            SlotId::FIRST,
            ShardId::new(0),
            2,
        );
        assert!(Usage::read(&tables, &[BlockId::FIRST], None).0.is_empty());
    }
}
