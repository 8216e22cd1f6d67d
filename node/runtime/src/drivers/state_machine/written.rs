//! Metrics of the rows that the state machine writes, by kind of row.

use everlog_common::metrics::{KindLabel, Metrics};
use everlog_state::base::rows::Kind;
use prometheus_client::metrics::{counter::Counter, family::Family};

/// The last label counts all other rows.
const KINDS: [(&str, &[Kind]); 7] = [
    (
        "state",
        &[
            Kind::Execution,
            Kind::Standalone,
            Kind::Schedule,
            Kind::Deployment,
            Kind::Semaphore,
            Kind::Overflow,
        ],
    ),
    ("history", &[Kind::History]),
    (
        "list",
        &[
            Kind::Visibility,
            Kind::Index,
            Kind::Usage,
            Kind::LargeHistory,
            Kind::Problem,
            Kind::ProblemCount,
            Kind::Footprint,
            Kind::DerivedVersion,
            Kind::Tally,
            Kind::UnindexedTally,
            Kind::ScheduleList,
            Kind::StandaloneList,
        ],
    ),
    (
        "wake",
        &[
            Kind::Wake,
            Kind::WakeWatermark,
            Kind::PendingWork,
            Kind::ScheduleWake,
            Kind::StandaloneWake,
            Kind::SemaphoreWake,
        ],
    ),
    ("task", &[Kind::Task, Kind::TaskCount]),
    ("event_log", &[Kind::EventLog, Kind::EventLogHead, Kind::EventLogBody]),
    ("other", &[]),
];

pub(super) struct Written {
    /// Rows, and bytes.
    families: [Family<KindLabel, Counter>; 2],
    counters: [[Counter; 2]; KINDS.len()],
}

impl Written {
    pub(super) fn new() -> Written {
        let families: [Family<KindLabel, Counter>; 2] = Default::default();
        let counters = KINDS.map(|(kind, _)| {
            families.each_ref().map(|all| all.get_or_create_owned(&KindLabel { kind }))
        });
        Written { families, counters }
    }

    pub(super) fn report(&self, metrics: &Metrics) {
        let [rows, bytes] = self.families.clone();
        metrics.register(|registry| {
            registry.register("everlog_rows_written", "Rows written by applied entries", rows);
            registry.register(
                "everlog_row_bytes_written",
                "Bytes of rows written by applied entries; for states, their memory",
                bytes,
            );
        });
    }

    pub(super) fn count(&self, key: &[u8], value_bytes: usize) {
        let letter = key.get(size_of::<u16>()).copied();
        let at = KINDS
            .iter()
            .position(|(_, kinds)| kinds.iter().any(|kind| Some(*kind as u8) == letter));
        let [rows, bytes] = &self.counters[at.unwrap_or(KINDS.len() - 1)];
        rows.inc();
        bytes.inc_by((key.len() + value_bytes) as u64);
    }
}
