//! A transaction on a standalone run: a working copy of the state, and the records added so far.

use everlog_state::standalone::{
    record::{Closing, StandaloneRecord, apply},
    state::{Outcome, Standalone, Status},
};

use crate::base::context::DecisionContext;

#[derive(Debug)]
pub struct Transaction<'a> {
    pub ctx: &'a DecisionContext<'a>,
    pub state: Standalone,
    pub records: Vec<StandaloneRecord>,
}

impl<'a> Transaction<'a> {
    pub fn new(ctx: &'a DecisionContext<'a>, state: Standalone) -> Transaction<'a> {
        Transaction { ctx, state, records: Vec::new() }
    }

    pub fn record(&mut self, record: StandaloneRecord) {
        apply(&mut self.state, &record);
        self.records.push(record);
    }

    /// Closes the run and starts its retention period.
    pub(super) fn close(&mut self, status: Status, outcome: Outcome, terminate_request_id: &str) {
        let at = self.ctx.now;
        self.record(StandaloneRecord::Closed(Box::new(Closing {
            at,
            status,
            outcome,
            terminate_request_id: terminate_request_id.to_owned(),
            retain_until: at + self.ctx.limits.retention,
        })));
    }
}
