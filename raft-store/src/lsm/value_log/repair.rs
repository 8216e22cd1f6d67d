//! Repair of a damaged generation, row by row.
//!
//! A pointer has the size and the checksum of its value, and every replica has the same value under
//! the same key. So the store lists the rows that it cannot read, its owner fetches them from other
//! replicas, and the generation is rewritten with the same addresses. The store keeps running, and
//! records nothing: after a restart, the scrub finds the damage again.
//!
//! A row that no replica has keeps its pointer. Reading it fails with [`Error::Lost`], and it can
//! still be repaired if a copy turns up.

use std::{
    collections::BTreeMap,
    iter::successors,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{Addresses, Extent, Generation, Pointer, Reader, gc, intersect};
use crate::{
    Error,
    lsm::{Stored, Tables, Version, sstable::Entry},
    threads,
};

/// The generations that share one scan of the SSTables. The keys of all their rows are in memory
/// meanwhile.
const GENERATIONS_PER_SCAN: usize = 16;
/// Maximum wait of a snapshot or a backup for a repair. It is below the timeouts of their chunks.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The unreadable rows for which a stream has a gap, instead of waiting for their repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gaps {
    /// Those that are [written off](Repair::write_off).
    Lost,
    /// Also those that are [postponed](Repair::postpone).
    LostOrPostponed,
}

/// The diagnosis of one damaged generation, and the values that were found for it.
pub struct Repair {
    tables: Tables,
    generation: Arc<Generation>,
    /// The addresses of all unreadable rows, including deleted ones.
    unreadable: Addresses,
    wanted: BTreeMap<Vec<u8>, Pointer>,
    /// By address.
    found: BTreeMap<u64, Bytes>,
}

/// Walks over the damaged generations, in address order.
pub struct Repairs {
    tables: Tables,
    /// The generations before this address were returned, or are in `scanned`.
    address: u64,
    /// Generations with the rows that point into them, the last one first.
    scanned: Vec<(Arc<Generation>, Vec<Entry>)>,
}

impl Tables {
    /// Returns when a generation has turned out to be damaged since the last call. There must be
    /// only one caller.
    pub async fn value_damage_found(&self) {
        self.value_log().damage_found.notified().await;
    }

    /// The repairs that the value log needs. Each step of the iterator blocks.
    pub fn repairs(&self) -> Repairs {
        Repairs { tables: self.clone(), address: 0, scanned: Vec::new() }
    }

    /// Announces the damage of generations that a snapshot has brought, with gaps.
    pub(in crate::lsm) fn announce_gaps(&self, generations: &[Arc<Generation>]) {
        if generations.iter().any(|generation| generation.is_damaged()) {
            self.value_log().damage_found.notify_one();
        }
    }

    /// Verifies all generations, without rate limit. Those that fail are left to
    /// [`repairs`](Self::repairs).
    pub(crate) fn verify_values(&self) -> Result<(), Error> {
        let version = self.version();
        version
            .generations
            .iter()
            .try_for_each(|generation| self.value_log().verify_whole(&version, generation))
    }
}

impl Iterator for Repairs {
    type Item = Result<Repair, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.scanned.is_empty()
            && let Err(error) = self.scan()
        {
            return Some(Err(error));
        }

        let (generation, rows) = self.scanned.pop()?;
        Some(Repair::diagnose(self.tables.clone(), generation, rows))
    }
}

impl Repairs {
    /// Finds the rows of the next damaged generations. Nothing maps addresses to keys, so this
    /// reads whole SSTables.
    fn scan(&mut self) -> Result<(), Error> {
        let version = self.tables.version();
        let later = version
            .generations
            .iter()
            .filter(|generation| generation.addresses.start >= self.address);
        let damaged = later.filter(|generation| generation.is_damaged()).take(GENERATIONS_PER_SCAN);
        let mut scanned: Vec<_> =
            damaged.map(|generation| (generation.clone(), Vec::new())).collect();
        scanned.reverse();
        let Some((last, _)) = scanned.first() else { return Ok(()) };
        self.address = last.addresses.end;

        for table in &version.sstables {
            if !scanned
                .iter()
                .any(|(generation, _)| table.references().overlaps(&generation.addresses))
            {
                continue;
            }

            for block in 0..table.blocks() {
                if self.tables.is_closing() {
                    return Err(Error::Closed);
                }

                // A bad block has a repair of its own, which drops its pointers.
                for row in table.block(block).unwrap_or_default() {
                    let Some(addresses) = pointer_of(&row).map(|pointer| pointer.addresses())
                    else {
                        continue;
                    };
                    for (generation, rows) in &mut scanned {
                        if intersect(&addresses, &generation.addresses) {
                            rows.push(detached(&row));
                        }
                    }
                }
            }
        }

        self.scanned = scanned;
        Ok(())
    }
}

fn pointer_of(row: &Entry) -> Option<Pointer> {
    row.value().and_then(Stored::pointer)
}

/// A copy of a row that does not keep its whole block in memory.
fn detached(row: &Entry) -> Entry {
    let mut row = Entry { key: Bytes::copy_from_slice(&row.key), write: row.write.clone() };
    if let Some(Stored::Copied(_, copy)) = &mut row.write.value {
        *copy = Bytes::copy_from_slice(copy);
    }
    row
}

impl Repair {
    /// Reads each row of a generation.
    fn diagnose(
        tables: Tables,
        generation: Arc<Generation>,
        mut rows: Vec<Entry>,
    ) -> Result<Repair, Error> {
        let log = tables.value_log().clone();
        let opens =
            generation.value_bytes > 0 && log.databases.make_openable(&generation.database.name);
        let mut reader = Reader::new(log.clone(), tables.version());
        let mut fallbacks = log.fallbacks.lock().clone();
        fallbacks.retain(|fallback| {
            intersect(&fallback.addresses, &generation.addresses)
                && log.databases.make_openable(&fallback.database.name)
        });
        let mut fallbacks: Vec<_> =
            fallbacks.iter().map(|fallback| reader_of(&tables, fallback)).collect();

        let mut repair = Repair {
            tables,
            generation,
            unreadable: Addresses::new(),
            wanted: BTreeMap::new(),
            found: BTreeMap::new(),
        };

        rows.sort_by_key(|row| pointer_of(row).map(|pointer| pointer.address));
        for row in rows {
            if repair.tables.is_closing() {
                return Err(Error::Closed);
            }

            let pointer = pointer_of(&row).expect("the scan has kept only pointers");
            let is_unreadable = match opens.then(|| reader.value(pointer)) {
                Some(Ok(_)) => false,
                None | Some(Err(Error::Unreadable(_))) => true,
                Some(Err(error)) => return Err(error),
            };
            if !is_unreadable {
                log.written_off.lock().remove(pointer.addresses());
                log.postponed.lock().remove(pointer.addresses());
                continue;
            }

            repair.unreadable.insert(pointer.addresses());
            if let Some(Stored::Copied(_, copy)) = row.write.value {
                repair.found.insert(pointer.address, copy);
            } else if let Some(value) =
                fallbacks.iter_mut().find_map(|fallback| fallback.value(pointer).ok())
            {
                repair.found.insert(pointer.address, value);
            } else if repair.tables.may_point_to(&row.key, pointer) {
                repair.wanted.insert(row.key.to_vec(), pointer);
            } else {
                log.written_off.lock().insert(pointer.addresses());
            }
        }
        Ok(repair)
    }

    /// The generation's path within the data directory.
    pub fn path(&self) -> String {
        self.generation.path()
    }

    /// The rows whose values have yet to be supplied, by key.
    pub fn wanted(&self) -> &BTreeMap<Vec<u8>, Pointer> {
        &self.wanted
    }

    /// Offers the value of a wanted row. It is ignored unless it matches the pointer.
    pub fn supply(&mut self, key: &[u8], value: Bytes) {
        if let Some(pointer) = self.wanted.get(key).filter(|pointer| pointer.matches(&value)) {
            self.found.insert(pointer.address, value);
            self.wanted.remove(key);
        }
    }

    /// Declares that no replica has a wanted row. Snapshots and backups then no longer wait for it.
    pub fn write_off(&self, key: &[u8]) {
        if let Some(pointer) = self.wanted.get(key) {
            self.tables.value_log().written_off.lock().insert(pointer.addresses());
        }
    }

    /// Declares that only a replica that does not respond may have a wanted row.
    pub fn postpone(&self, key: &[u8]) {
        if let Some(pointer) = self.wanted.get(key) {
            self.tables.value_log().postponed.lock().insert(pointer.addresses());
        }
    }

    /// Rewrites the generation with the supplied values. If rows are still wanted, the new
    /// generation is partial and the old one stays on disk. Without any supplied value, nothing
    /// changes. Returns whether it was rewritten. Blocks.
    pub fn finish(self) -> Result<bool, Error> {
        let Repair { tables, generation, unreadable, wanted, found } = self;
        let log = tables.value_log();
        let _rewriting = threads::lock(&log.rewriting);

        let version = tables.version();
        let is_current =
            version.generations.iter().any(|current| Arc::ptr_eq(current, &generation));
        if !is_current || (found.is_empty() && !wanted.is_empty()) {
            return Ok(false);
        }

        let old = [generation];
        let new = gc::rewrite(log, &version, &old, &unreadable, &found, !wanted.is_empty())?;
        tables
            .checkpoint_metrics()
            .history_repaired_bytes
            .fetch_add(new.value_bytes, Ordering::Relaxed);

        old[0].repaired.get_or_init(|| new.clone());
        tables.replace_generations(&old, Some(new));
        // A missing generation has no files, and those that an operator restores meanwhile have
        // another name.
        if !wanted.is_empty() && old[0].disk_bytes > 0 {
            old[0].set_kept(true);
            log.fallbacks.lock().extend(old);
        }
        log.remove_fallbacks(&tables.version());

        for (address, value) in found {
            let addresses = address..address + value.len() as u64;
            log.written_off.lock().remove(addresses.clone());
            log.postponed.lock().remove(addresses);
        }
        Ok(true)
    }
}

/// Reads the values of a view around damage: from the repaired generation, once there is one.
pub(crate) struct RepairedReader {
    tables: Tables,
    version: Arc<Version>,
    gaps: Gaps,
}

impl RepairedReader {
    pub(crate) fn new(tables: Tables, version: Arc<Version>, gaps: Gaps) -> RepairedReader {
        RepairedReader { tables, version, gaps }
    }

    /// The first extent of a range, which may be a gap.
    pub(crate) fn extent(&self, range: &Range<u64>) -> Result<Extent, Error> {
        let generation = self.version.generation_of(range.start)?;
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        let newest = || {
            let all = successors(Some(generation), |generation| generation.repaired.get());
            all.last().expect("it begins with one")
        };

        loop {
            // A view may need bytes that were dead when the generation was repaired.
            let tried = newest();
            let error = match self.read(tried, range).or_else(|_| self.read(generation, range)) {
                Err(error @ Error::Unreadable(_)) => error,
                read => return read,
            };

            while Arc::ptr_eq(tried, newest()) {
                if let Some(gap) = self.gap_at(range.start) {
                    return Ok(Extent::Gap(
                        gap.end.min(range.end).min(generation.addresses.end) - range.start,
                    ));
                }
                if Instant::now() >= deadline
                    || !self.tables.sleep_until(Instant::now() + REPAIR_POLL_INTERVAL)
                {
                    return Err(error);
                }
            }
        }
    }

    fn gap_at(&self, address: u64) -> Option<Range<u64>> {
        let log = self.tables.value_log();
        let lost = log.written_off.lock().get(&address).cloned();
        match self.gaps {
            Gaps::Lost => lost,
            Gaps::LostOrPostponed => lost.or_else(|| log.postponed.lock().get(&address).cloned()),
        }
    }

    fn read(&self, generation: &Arc<Generation>, range: &Range<u64>) -> Result<Extent, Error> {
        Ok(reader_of(&self.tables, generation).extent(range.start, range)?.1)
    }
}

/// A reader of one generation, which need not be in the current version.
fn reader_of(tables: &Tables, generation: &Arc<Generation>) -> Reader {
    let only = Version { generations: vec![generation.clone()], ..Version::default() };
    Reader::new(tables.value_log().clone(), Arc::new(only))
}
