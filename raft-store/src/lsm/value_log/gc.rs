//! Garbage collection of the value log.
//!
//! A value dies when compaction drops its pointer. A generation without live values is deleted whole, which costs
//! nothing and is the usual case, because histories expire in about the order in which they were written. The survivors
//! of a generation that is at least half dead are copied into a new one, at the same addresses. Small generations, such
//! as those of a lightly loaded node, are merged in the same way.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use super::{
    Addresses, Generation, Reader, ValueLog, count,
    writer::{GENERATION_BYTES, Writer},
};
use crate::{
    Error,
    lsm::{Tables, Version},
};

/// A generation with fewer live bytes is small.
const SMALL_BYTES: u64 = 4 << 20;

/// The live and the dead bytes of a generation.
#[derive(Clone, Copy, Debug)]
struct Usage {
    live: u64,
    dead: u64,
    /// False if the generation is damaged.
    is_readable: bool,
    /// Addresses between it and the previous generation are reserved.
    follows_reservation: bool,
    must_be_rewritten: bool,
}

impl Usage {
    fn is_wasteful(&self) -> bool {
        self.dead >= self.live || self.must_be_rewritten
    }
}

/// Deletes the dead generations, or else rewrites one group of adjacent ones if their survivors take at most
/// `bytes_max`. Returns whether anything has changed.
pub(crate) fn step(tables: &Tables, fan_in: usize, bytes_max: u64) -> Result<bool, Error> {
    let log = tables.value_log();
    let (version, reserved) = version_and_reservations(tables);

    let mut usages = Vec::new();
    let mut dead = Vec::new();
    let mut previous_end = 0;
    for generation in &version.generations {
        let live = count(generation.live(&version.sstables));
        if live == 0 {
            dead.push(generation.clone());
        }

        let gap = previous_end..generation.addresses.start;
        previous_end = generation.addresses.end;
        usages.push(Usage {
            live,
            // The size comes from a file name, which has no checksum.
            dead: generation.value_bytes.saturating_sub(live),
            is_readable: !generation.is_damaged.load(Ordering::Relaxed),
            follows_reservation: !gap.is_empty() && reserved.overlaps(&gap),
            must_be_rewritten: generation.must_be_rewritten.load(Ordering::Relaxed),
        });
    }

    if !dead.is_empty() {
        tables.replace_generations(&dead, None);
        return Ok(true);
    }

    let Some(due) = due(&usages, fan_in, bytes_max) else { return Ok(false) };
    let old = &version.generations[due];
    let new = match rewrite(log, &version, old) {
        // The next step skips the damaged generation.
        Err(_) if old.iter().any(|generation| generation.is_damaged.load(Ordering::Relaxed)) => {
            return Ok(true);
        }
        new => new?,
    };

    tables.checkpoint_metrics().history_copied_bytes.fetch_add(new.value_bytes, Ordering::Relaxed);
    tables.replace_generations(old, Some(new));
    Ok(true)
}

/// Each generation that has yet to join the returned version lies within the returned addresses.
fn version_and_reservations(tables: &Tables) -> (Arc<Version>, Addresses) {
    let allocation = tables.value_log().allocation();
    (tables.version(), allocation.reserved.clone())
}

/// The databases that an erasure waits for: those with a dead byte, and obsolete ones that are still being read.
pub(crate) struct Garbage(BTreeSet<String>);

impl Garbage {
    /// Makes the following steps rewrite every generation that has a dead byte now.
    pub(crate) fn mark(tables: &Tables) -> Result<Garbage, Error> {
        let mut names = BTreeSet::from_iter(tables.value_log().databases.list()?);
        let (version, reserved) = version_and_reservations(tables);
        names.retain(|name| {
            Generation::parse(name).is_some_and(|(addresses, _)| !reserved.overlaps(&addresses))
        });

        for generation in &version.generations {
            if count(generation.live(&version.sstables)) < generation.value_bytes {
                generation.must_be_rewritten.store(true, Ordering::Relaxed);
                names.insert(generation.database.name.clone());
            } else {
                names.remove(&generation.database.name);
            }
        }
        Ok(Garbage(names))
    }

    pub(crate) fn is_deleted(&self, log: &ValueLog) -> Result<bool, Error> {
        Ok(log.databases.list()?.iter().all(|name| !self.0.contains(name)))
    }
}

/// Copies the live values of adjacent generations into a new one that covers them.
pub(crate) fn rewrite(
    log: &Arc<ValueLog>,
    version: &Arc<Version>,
    old: &[Arc<Generation>],
) -> Result<Arc<Generation>, Error> {
    let live: Addresses = old.iter().flat_map(|generation| generation.live(&version.sstables)).collect();
    let mut reader = Reader::new(log.clone(), version.clone());
    let mut writer = Writer::new(log, old[0].addresses.start)?;

    for range in live {
        let mut address = range.start;
        while address < range.end {
            let (addresses, extent) = reader.extent(address, &range)?;
            writer.write(address, extent)?;
            address = addresses.end;
        }
    }

    let new = writer.finish(old[old.len() - 1].addresses.end)?;
    new.set_kept(true);
    Ok(new)
}

/// Selects the first adjacent generations that are worth rewriting: each is small or wasteful, and one is wasteful or
/// there are `fan_in` of them.
fn due(usages: &[Usage], fan_in: usize, bytes_max: u64) -> Option<Range<usize>> {
    let is_candidate = |usage: &Usage| usage.is_readable && (usage.is_wasteful() || usage.live < SMALL_BYTES);
    (0..usages.len()).find_map(|first| {
        let mut live = 0;
        let group = usages[first..].iter().take_while(|usage| {
            let is_adjacent =
                live == 0 || (!usage.follows_reservation && live + usage.live <= GENERATION_BYTES);
            live += usage.live;
            is_candidate(usage) && is_adjacent && live <= bytes_max
        });
        let group = first..first + group.count();

        let has_waste = usages[group.clone()].iter().any(Usage::is_wasteful);
        (has_waste || group.len() >= fan_in.max(2)).then_some(group)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usages(megabytes: &[(u64, u64)]) -> Vec<Usage> {
        let usage = |(live, dead): &(u64, u64)| Usage {
            live: live << 20,
            dead: dead << 20,
            is_readable: true,
            follows_reservation: false,
            must_be_rewritten: false,
        };
        megabytes.iter().map(usage).collect()
    }

    #[test]
    fn wasteful_and_numerous_small_generations_are_rewritten() {
        let due = |megabytes: &[(u64, u64)]| due(&usages(megabytes), 3, u64::MAX);
        assert_eq!(due(&[(20, 0), (11, 9), (1, 0), (1, 0), (20, 0)]), None);
        assert_eq!(due(&[(20, 0), (1, 0), (1, 0), (1, 0), (20, 0)]), Some(1..4));
        assert_eq!(due(&[(20, 0), (1, 0), (1, 19), (10, 10), (20, 0)]), Some(1..4));
        assert_eq!(due(&[(15, 15); 4]), Some(0..2));
    }

    #[test]
    fn a_group_spans_no_reservation_or_damage_and_fits_on_the_disk() {
        let mut all = usages(&[(1, 9); 4]);
        assert_eq!((due(&all, 3, 3 << 20), due(&all, 3, 1 << 19)), (Some(0..3), None));
        all[2].follows_reservation = true;
        assert_eq!(due(&all, 3, u64::MAX), Some(0..2));
        all[0].is_readable = false;
        assert_eq!(due(&all, 3, u64::MAX), Some(1..2));
    }
}
