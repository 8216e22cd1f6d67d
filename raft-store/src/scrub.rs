//! The background scrub: reads every stored byte and verifies its checksum, so that bit rot is
//! found while other members still have good copies.
//!
//! A pass covers the log, the SSTables and the value log. One starts shortly after the store opens,
//! and then every half [period](crate::Options::scrub_period). It reads at a
//! fixed [rate](crate::Options::scrub_bytes_per_second), so the passes over a large store follow
//! each other without a pause. Findings go to the [damage record](crate::damage), or to the
//! [repair](crate::lsm::value_log::repair) of the value log.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use crate::{
    damage::DamageRecord,
    lsm::{Tables, value_log::Verified},
    threads::{self, JoinHandle},
    wal::{Wal, segment},
};

/// Delay of the first pass, to keep it out of the way of startup.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ScrubMetrics {
    pub(crate) bytes: AtomicU64,
    pub(crate) passes: AtomicU64,
    /// Unix time in seconds at which the last pass ended.
    pub(crate) ended: AtomicU64,
}

pub(crate) struct Scrub {
    pub(crate) wal: Wal,
    pub(crate) tables: Tables,
    pub(crate) damage: Arc<DamageRecord>,
    pub(crate) metrics: Arc<ScrubMetrics>,
    pub(crate) period: Duration,
    pub(crate) bytes_per_second: u64,
}

/// The store is closing.
struct Closed;

impl Scrub {
    pub(crate) fn start(self) -> std::io::Result<JoinHandle<()>> {
        threads::spawn("scrub", move || drop(self.run()))
    }

    fn run(self) -> Result<(), Closed> {
        let tables = self.tables.clone();
        let _guard = tables.panic_guard("scrub");

        let mut next = Instant::now() + FIRST_PASS_AFTER.min(self.period / 2);
        loop {
            self.sleep_until(next)?;
            next = Instant::now() + self.period / 2;
            self.pass()?;

            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            self.metrics.ended.store(now.as_secs(), Ordering::Relaxed);
            self.metrics.passes.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn pass(&self) -> Result<(), Closed> {
        let version = self.tables.version();
        let names: Vec<String> =
            version.sstables.iter().map(|table| table.name().to_owned()).collect();
        let generations: Vec<_> = version.generations.iter().map(Arc::downgrade).collect();
        drop(version);

        let rate = self.bytes_per_second as f64;
        let pace = |bytes: u64| {
            self.metrics.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.sleep_until(Instant::now() + Duration::from_secs_f64(bytes as f64 / rate))
        };

        for number in self.wal.segment_numbers() {
            let mut offset = 0;
            while let Some(next) = self.wal.verify(number, offset).unwrap_or_else(|error| {
                self.damage.found(&segment::path(number), &error);
                None
            }) {
                pace(next - offset)?;
                offset = next;
            }
        }

        // Look tables up by name: a handle would keep the file of a compacted table on disk.
        // Tables and generations record their own damage.
        for name in &names {
            let mut block = 0;
            let table = || {
                self.tables.version().sstables.iter().find(|table| table.name() == name).cloned()
            };
            while let Some((next, bytes)) = table().and_then(|table| table.verify(block)) {
                block = next;
                pace(bytes)?;
            }
        }

        for generation in generations {
            let log = self.tables.value_log();
            let mut progress = Verified::default();
            let mut verify = || {
                log.verify(&self.tables.version(), &*generation.upgrade()?, &mut progress).ok()?
            };
            while let Some(bytes) = verify() {
                pace(bytes)?;
            }
        }
        Ok(())
    }

    fn sleep_until(&self, deadline: Instant) -> Result<(), Closed> {
        if self.tables.sleep_until(deadline) { Ok(()) } else { Err(Closed) }
    }
}
