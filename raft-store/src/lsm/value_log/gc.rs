//! Garbage collection of the value log.
//!
//! A value dies when compaction drops its pointer. A generation without live values is deleted
//! whole, which costs nothing and is the usual case, because histories expire in about the order in
//! which they were written. The survivors of a generation that is at least half dead are copied
//! into a new one, at the same addresses. Small generations, such as those of a lightly loaded
//! node, are merged in the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;

use super::{
    Addresses, Extent, Generation, Name, Reader, ValueLog, count, difference, overlap,
    writer::{GENERATION_BYTES, Writer},
};
use crate::{
    Error,
    lsm::{Tables, Version},
    threads,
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

/// Deletes the dead generations, or else rewrites one group of adjacent ones if their survivors
/// take at most `bytes_max`. Returns whether anything has changed.
pub(crate) fn step(tables: &Tables, fan_in: usize, bytes_max: u64) -> Result<bool, Error> {
    let log = tables.value_log();
    let _rewriting = threads::lock(&log.rewriting);
    let (version, reserved) = version_and_reservations(tables);

    log.remove_fallbacks(&version);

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
            is_readable: !generation.is_damaged(),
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
    let written_off = log.written_off.lock().clone();
    let new = match rewrite(log, &version, old, &written_off, &BTreeMap::new(), false) {
        // The next step skips the damaged generation.
        Err(_) if old.iter().any(|generation| generation.is_damaged()) => {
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
    let allocation = tables.value_log().allocation.lock();
    (tables.version(), allocation.reserved.clone())
}

/// The databases that an erasure waits for: those with a dead byte, and obsolete ones that are
/// still being read.
pub(crate) struct Garbage(BTreeSet<String>);

impl Garbage {
    /// Makes the following steps rewrite every generation that has a dead byte now among some
    /// addresses.
    pub(crate) fn mark(tables: &Tables, among: &Addresses) -> Result<Garbage, Error> {
        let mut names = BTreeSet::from_iter(tables.value_log().databases.list()?);
        let (version, reserved) = version_and_reservations(tables);
        names.retain(|name| {
            Name::parse(name).is_some_and(|name| !reserved.overlaps(&name.addresses))
        });
        let written_off = tables.value_log().written_off.lock().clone();

        for generation in &version.generations {
            let live: Addresses = generation.live(&version.sstables).collect();
            let live = difference(&live, &written_off);
            let mut suspects = overlap(among, generation.addresses.clone());
            let is_suspect = suspects.any(|range| live.gaps(&range).next().is_some());
            if is_suspect && count(live) < generation.value_bytes {
                generation.must_be_rewritten.store(true, Ordering::Relaxed);
                names.insert(generation.database.name.clone());
            } else {
                names.remove(&generation.database.name);
            }
        }
        Ok(Garbage(names))
    }

    /// Does not wait for a generation with lost rows, which is never rewritten: an operator may yet
    /// restore its files.
    pub(crate) fn is_deleted(&self, tables: &Tables) -> Result<bool, Error> {
        let log = tables.value_log();
        let mut names = BTreeSet::from_iter(log.databases.list()?);
        for generation in &tables.version().generations {
            if generation.is_damaged() && log.written_off.lock().overlaps(&generation.addresses) {
                names.remove(&generation.database.name);
            }
        }
        for fallback in &*log.fallbacks.lock() {
            names.remove(&fallback.database.name);
        }
        Ok(names.is_disjoint(&self.0))
    }
}

/// Copies the live values of adjacent generations into a new one that covers them. It does not read
/// the `skipped` addresses, but fills those for which `patches` has a value, by address.
pub(super) fn rewrite(
    log: &Arc<ValueLog>,
    version: &Arc<Version>,
    old: &[Arc<Generation>],
    skipped: &Addresses,
    patches: &BTreeMap<u64, Bytes>,
    is_partial: bool,
) -> Result<Arc<Generation>, Error> {
    let live: Addresses =
        old.iter().flat_map(|generation| generation.live(&version.sstables)).collect();
    let mut pieces: Vec<_> =
        difference(&live, skipped).into_iter().map(|range| (range, None)).collect();
    for (address, value) in patches {
        // A value may continue in the next generation.
        for range in overlap(&live, *address..address + value.len() as u64) {
            let part =
                value.slice((range.start - address) as usize..(range.end - address) as usize);
            pieces.push((range, Some(part)));
        }
    }
    pieces.sort_by_key(|(range, _)| range.start);

    let mut reader = Reader::new(log.clone(), version.clone());
    let mut writer = Writer::new(log, old[0].addresses.start)?;
    writer.is_partial = is_partial;
    for (range, patch) in pieces {
        if let Some(patch) = patch {
            writer.write(range.start, Extent::Plain(patch))?;
            continue;
        }

        let mut address = range.start;
        while address < range.end {
            let (addresses, extent) = reader.extent(address, &range)?;
            writer.write(address, extent)?;
            address = addresses.end;
        }
    }

    // A fallback may have the same addresses, and must not have the same name.
    let revision = old
        .iter()
        .chain(&*log.fallbacks.lock())
        .map(|generation| generation.revision)
        .fold(0, u64::max);
    let new = writer.finish(old[old.len() - 1].addresses.end, revision.saturating_add(1))?;
    new.set_kept(true);
    Ok(new)
}

/// Selects the first adjacent generations that are worth rewriting: each is small or wasteful, and
/// one is wasteful or there are `fan_in` of them.
fn due(usages: &[Usage], fan_in: usize, bytes_max: u64) -> Option<Range<usize>> {
    let is_candidate =
        |usage: &Usage| usage.is_readable && (usage.is_wasteful() || usage.live < SMALL_BYTES);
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
