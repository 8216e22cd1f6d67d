//! Sequence numbers: the ids of timers, activities and all else that a run begins.
//!
//! Timers and activities are each counted from 1, as the official SDKs on the Rust core count them. So their workers
//! and ours read each other's histories.

/// The number of a durable future within its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Seq {
    pub(crate) series: Series,
    pub(crate) number: u64,
}

/// Futures that are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Series {
    Timer,
    /// Local ones too.
    Activity,
    /// Values that the workflow computes once.
    Value,
    /// Children, operations and messages, whose numbers no history shows.
    Other,
}

/// The last number of each series.
#[derive(Debug, Default)]
pub(super) struct Counters([u64; Series::Other as usize + 1]);

impl Series {
    pub(crate) fn at(self, number: u64) -> Seq {
        Seq { series: self, number }
    }
}

impl Counters {
    pub(super) fn next(&mut self, series: Series) -> Seq {
        let last = &mut self.0[series as usize];
        *last += 1;
        series.at(*last)
    }
}

impl std::fmt::Display for Seq {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.number.fmt(f)
    }
}
