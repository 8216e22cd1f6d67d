//! The check of the invariants of the LSM tree and the value log, for tests.

use super::{Memtable, Tables, Version, Watermarks, pointer::Addresses, row_bytes};

impl Tables {
    /// Panics unless the memtables, the SSTables, the value log and the watermarks agree.
    pub(crate) fn check_invariants(&self) {
        // Read first: a checkpoint publishes it last.
        let durable = self.durable();
        let layers = self.shared.layers.read();

        check_memtable(&layers.active, layers.active_bytes);
        for frozen in &layers.frozen {
            check_memtable(&frozen.rows, frozen.bytes);
        }
        check_value_log(&layers.version);

        let mut checkpoint = 0;
        let mut flushed = &Watermarks::new();
        for table in &layers.version.sstables {
            let properties = table.properties();
            assert_eq!(properties.first, checkpoint + 1, "SSTables cover consecutive checkpoints");
            check_watermarks(flushed, &properties.watermarks);
            checkpoint = properties.last;
            flushed = &properties.watermarks;
        }
        check_watermarks(flushed, &layers.watermarks);

        for (group, index) in durable {
            assert!(
                Some(index) <= flushed[&group].index(),
                "only flushed entries count as durable"
            );
        }
    }
}

fn check_memtable(rows: &Memtable, bytes: usize) {
    let mut sum = 0;
    for (key, write) in rows {
        assert_eq!(
            write.value.is_some(),
            write.sequence > 0,
            "exactly the puts have sequence numbers"
        );
        assert!(write.value.is_some() || !write.is_new, "a new row leaves no tombstone");
        sum += row_bytes(key.len(), write);
    }
    assert_eq!(bytes, sum, "the size of a memtable is that of its rows");
}

fn check_watermarks(older: &Watermarks, newer: &Watermarks) {
    for (group, before) in older {
        let after = newer.get(group).expect("a group keeps its watermark");
        let is_discarded = after.applied.is_none();
        assert!(
            is_discarded || before.index() <= after.index(),
            "the applied index of group {group} never decreases"
        );
    }

    for watermark in newer.values() {
        assert!(watermark.installed <= watermark.index(), "an installed snapshot is applied");
        assert!(
            *watermark.membership.log_id() <= watermark.applied,
            "the membership is an applied one"
        );
    }
}

fn check_value_log(version: &Version) {
    let mut live = Addresses::new();
    for range in version.sstables.iter().flat_map(|table| table.references().iter()) {
        assert!(!live.overlaps(range), "no two SSTables point to the same byte");
        live.insert(range.clone());
    }

    let mut end = 0;
    for generation in &version.generations {
        let addresses = generation.addresses();
        assert!(end <= addresses.start, "generations are disjoint, and in address order");
        end = addresses.end;
        live.remove(addresses);
    }
    assert!(live.is_empty(), "every live address has a generation");
}
