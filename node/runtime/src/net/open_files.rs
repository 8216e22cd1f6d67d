//! The file descriptor budget of the process.
//!
//! Every connection uses a descriptor. Without limits, idle connections could use up those that the
//! log needs for its next segment, and a node that cannot write its log exits. So each port has its
//! own connection limit, and a reserve remains for the store and for outgoing connections.

use prometheus_client::metrics::gauge::Gauge;
use rustix::process::{Resource, getrlimit};

use everlog_common::{config::Config, metrics::Metrics};
use everlog_raft_store::platform;

/// Maximum number of descriptors to request and to budget, since connections also cost memory. A
/// port that is at its limit closes its longest-silent connection, or else answers `UNAVAILABLE`.
const FILES_MAX: u64 = 65_536;
/// A lower limit causes a warning, since clients will be rejected early.
const FILES_RECOMMENDED: u64 = 10_000;
/// The reserve is one in this many descriptors: for log segments, SSTables, snapshots and outgoing
/// connections.
const RESERVE_DIVISOR: u64 = 4;
const RESERVED_MAX: u64 = 4_096;

/// The connection limit of each port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    pub(crate) api: usize,
    pub(crate) http: usize,
    pub(crate) ui: usize,
    pub(crate) peer: usize,
    pub(crate) metrics: usize,
}

impl Shares {
    /// Uses the configured limits, and a share of the descriptors for each port without one.
    pub(crate) fn new(config: &Config, files: u64) -> Self {
        let files = files.min(FILES_MAX);
        let free = files - (files / RESERVE_DIVISOR).min(RESERVED_MAX);
        let tenths = |tenths: u64| usize::try_from(free * tenths / 10).unwrap_or(usize::MAX).max(1);
        let configured = |configured: usize, tenths_of_files| match configured {
            0 => tenths(tenths_of_files),
            configured => configured,
        };

        let shares = Self {
            api: configured(config.api.connections_max, 5),
            http: configured(config.api.connections_max, 2),
            ui: configured(config.ui.connections_max, 1),
            peer: configured(config.peer.connections_max, 1),
            metrics: configured(config.metrics.connections_max, 1),
        };

        let all = [shares.api, shares.http, shares.ui, shares.peer, shares.metrics]
            .into_iter()
            .sum::<usize>();
        if all as u64 > free && files < FILES_MAX {
            tracing::warn!(
                connections = all,
                files,
                "the connection limits exceed the limit of open files; raise `ulimit -n`"
            );
        }
        shares
    }
}

/// Raises the soft limit of open files as far as allowed.
pub fn raise_open_files_limit() {
    if let Err(error) = platform::raise_descriptor_limit(FILES_MAX) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }

    let files = limit();
    if files < FILES_RECOMMENDED {
        tracing::warn!(
            files,
            "the limit of open files is low, which restricts connections; raise it (`ulimit -Hn`, `LimitNOFILE`)"
        );
    }
}

/// Maximum number of concurrent requests to external servers: a quarter of the reserve.
pub fn outgoing_max() -> usize {
    ((limit() / RESERVE_DIVISOR).min(RESERVED_MAX) / 4).max(1) as usize
}

pub(crate) fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Registers the standard Prometheus process metrics for file descriptors.
pub(crate) fn report(metrics: &Metrics) {
    let open = Gauge::<i64>::default();
    let max = Gauge::<i64>::default();
    metrics.register(|registry| {
        registry.register("process_open_fds", "Number of open file descriptors", open.clone());
        registry.register(
            "process_max_fds",
            "Maximum number of open file descriptors",
            max.clone(),
        );
    });
    metrics.on_scrape(move || {
        if let Some(files) = platform::open_descriptors() {
            open.set(files as i64);
        }
        max.set(i64::try_from(limit()).unwrap_or(i64::MAX));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(shares: Shares) -> u64 {
        (shares.api + shares.http + shares.ui + shares.peer + shares.metrics) as u64
    }

    #[test]
    fn all_ports_full_leave_files_for_the_store() {
        for (files, reserved) in [(256, 64), (1_024, 256), (20_000, 4_096), (u64::MAX, 4_096)] {
            let shares = Shares::new(&Config::default(), files);
            assert!(sum(shares) + reserved <= files.min(FILES_MAX), "{files}: {shares:?}");
        }
    }

    #[test]
    fn configured_limits_take_precedence() {
        let mut config = Config::default();
        config.api.connections_max = 3;
        let shares = Shares::new(&config, 1_024);
        assert_eq!((shares.api, shares.http), (3, 3));
        assert!(shares.metrics > 3);
    }
}
