//! One decision in the making: a scratch copy of the state, and the records so far.

use super::{
    record::{Closing, StandaloneRecord, evolve},
    state::{Outcome, Standalone, Status},
};
use crate::base::stamp::Stamp;

#[derive(Debug)]
pub struct Turn<'a> {
    pub stamp: &'a Stamp<'a>,
    pub state: Standalone,
    pub records: Vec<StandaloneRecord>,
}

impl<'a> Turn<'a> {
    pub fn new(stamp: &'a Stamp<'a>, state: Standalone) -> Turn<'a> {
        Turn { stamp, state, records: Vec::new() }
    }

    pub fn record(&mut self, record: StandaloneRecord) {
        evolve(&mut self.state, &record);
        self.records.push(record);
    }

    /// The end of the run, from which it is kept for so long.
    pub(super) fn close(&mut self, status: Status, outcome: Outcome, terminate_request_id: &str) {
        let at = self.stamp.now;
        self.record(StandaloneRecord::Closed(Box::new(Closing {
            at,
            status,
            outcome,
            terminate_request_id: terminate_request_id.to_owned(),
            retain_until: at + self.stamp.limits.retention,
        })));
    }
}
