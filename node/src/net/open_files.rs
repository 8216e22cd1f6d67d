//! How many files this process may have open, and who gets how many of them.
//!
//! A connection is a file too. Without a bound, callers that say nothing could take the files that the log needs for
//! its next segment, and a node without a log ends. So each port has a share of its own, and none of them touches what
//! the store and the connections to other nodes need.

use prometheus_client::metrics::gauge::Gauge;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use everlog_common::{config::Config, metrics::Metrics};

/// No more are asked for, and no more are counted on: the connections that they allow cost memory as well.
const FILES_MAX: u64 = 65_536;
/// Below this an operator should know how soon callers will be rejected.
const FILES_WANTED: u64 = 10_000;
/// The part that is no port's: segments of the log, tables, snapshots, connections to other nodes and servers.
const RESERVED_PART: u64 = 4;
const RESERVED_MAX: u64 = 4_096;

/// How many connections each port takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    pub(crate) api: usize,
    pub(crate) http: usize,
    pub(crate) ui: usize,
    pub(crate) peer: usize,
    pub(crate) metrics: usize,
}

impl Shares {
    /// What an operator chose, and parts of the files for the ports where nothing was chosen.
    pub(crate) fn new(config: &Config, files: u64) -> Self {
        let files = files.min(FILES_MAX);
        let free = files - (files / RESERVED_PART).min(RESERVED_MAX);
        let tenths = |tenths: u64| usize::try_from(free * tenths / 10).unwrap_or(usize::MAX).max(1);
        let chosen = |chosen: usize, tenths_of_files| match chosen {
            0 => tenths(tenths_of_files),
            chosen => chosen,
        };
        let shares = Self {
            api: chosen(config.api.connections_max, 5),
            http: chosen(config.api.connections_max, 2),
            ui: chosen(config.ui.connections_max, 1),
            peer: chosen(config.peer.connections_max, 1),
            metrics: chosen(config.metrics.connections_max, 1),
        };
        let all =
            [shares.api, shares.http, shares.ui, shares.peer, shares.metrics].into_iter().sum::<usize>();
        if all as u64 > free && files < FILES_MAX {
            tracing::warn!(
                connections = all,
                files,
                "the ports may take more connections than this process may open files; raise `ulimit -n`"
            );
        }
        shares
    }
}

/// Raises the limit of open files as far as this process may. Returns what it is then.
pub(crate) fn raise_limit() -> u64 {
    let now = getrlimit(Resource::Nofile);
    let wanted = now.maximum.unwrap_or(FILES_MAX).min(FILES_MAX);
    if now.current.is_some_and(|current| current < wanted)
        && let Err(error) =
            setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: now.maximum })
    {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    let files = limit();
    if files < FILES_WANTED {
        tracing::warn!(
            files,
            "this process may open few files, and takes few connections; allow it more (`ulimit -Hn`, `LimitNOFILE`)"
        );
    }
    files
}

/// How many requests to other servers may be under way. Their connections get a quarter of the reserve.
pub(crate) fn outgoing_max() -> usize {
    ((limit() / RESERVED_PART).min(RESERVED_MAX) / 4).max(1) as usize
}

fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Reports the open files of the process, under the names that all processes use.
pub(crate) fn report(metrics: &Metrics) {
    let (open, max) = (Gauge::<i64>::default(), Gauge::<i64>::default());
    metrics.register(|registry| {
        registry.register("process_open_fds", "Files that this process has open", open.clone());
        registry.register("process_max_fds", "Files that this process may have open", max.clone());
    });
    metrics.on_scrape(move || {
        if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
            // One of them is the directory itself.
            open.set(files.count() as i64 - 1);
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
    fn what_an_operator_chose_holds() {
        let mut config = Config::default();
        config.api.connections_max = 3;
        let shares = Shares::new(&config, 1_024);
        assert_eq!((shares.api, shares.http), (3, 3));
        assert!(shares.metrics > 3);
    }
}
