//! The record of a run: a hash of all that happened, a commentary, and the first violation of an
//! invariant.

use std::{
    fmt::Display,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use tracing_subscriber::{
    EnvFilter,
    fmt::{format::Writer, time::FormatTime},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

static MILLIS: AtomicU64 = AtomicU64::new(0);
static HASH: AtomicU64 = AtomicU64::new(0);
static VIOLATION: Mutex<Option<String>> = Mutex::new(None);

/// The simulated time since the start of the run, with the resolution of a tick.
pub(crate) fn now() -> Duration {
    Duration::from_millis(MILLIS.load(Ordering::Relaxed))
}

pub(crate) fn set_now(now: Duration) {
    MILLIS.store(now.as_millis() as u64, Ordering::Relaxed);
}

/// Adds something that happens now to the hash.
pub(crate) fn record(bytes: &[u8]) {
    HASH.store(
        xxh3_64_with_seed(bytes, hash() ^ MILLIS.load(Ordering::Relaxed)),
        Ordering::Relaxed,
    );
}

pub(crate) fn hash() -> u64 {
    HASH.load(Ordering::Relaxed)
}

/// Prints a line of the commentary.
pub(crate) fn note(what: impl Display) {
    println!("{:8.3} {what}", now().as_secs_f64());
}

/// Fails the run, unless it has failed already.
pub(crate) fn violate(why: impl Display) {
    lock(&VIOLATION).get_or_insert_with(|| why.to_string().replace('\n', " "));
}

pub(crate) fn violation() -> Option<String> {
    lock(&VIOLATION).clone()
}

/// Prints the logs of nodes and workers, with the simulated time and the name of the host.
pub(crate) fn print_logs(filter: &str) {
    let filter = EnvFilter::new(format!("turmoil=off,turmoil::sim=info,{filter}"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_timer(SimulatedTime)
        .init();
}

struct SimulatedTime;

impl FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:8.3}", now().as_secs_f64())
    }
}
