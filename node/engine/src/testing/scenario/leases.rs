//! Scenario commands for leases.
//!
//! `take`, `take-activity` and `finish` grant one with `lease=reporting`, as to the Rust SDK, or
//! with `lease=official`. `end-leases lapsed`, `unreceived`, `doubted` or `waived` ends all of
//! them.

use everlog_state::base::reject::Reject;

use super::{Scenario, parse::word};
use crate::{
    lease::{Lease, LeaseEnd},
    shard::Input,
    workflow::reply::Reply,
};

pub(super) fn lease(words: &[&str]) -> Option<Lease> {
    word(words, "lease").map(|kind| match kind {
        "reporting" => Lease::reported(1, 1),
        _ => Lease::of_official_sdk(1, true),
    })
}

impl Scenario {
    pub(super) fn end_leases(&mut self, how: &str) -> Result<Reply, Reject> {
        let end = match how {
            "lapsed" => LeaseEnd::Lapsed,
            "unreceived" => LeaseEnd::Unreceived,
            "doubted" => LeaseEnd::Doubted,
            "waived" => LeaseEnd::Waived,
            _ => return Err(Reject::Internal(format!("a lease cannot end as {how}"))),
        };

        let requests: Vec<_> = self.holders.tasks().map(|task| task.end(end)).collect();
        for request in requests {
            let call = self.next_call;
            self.next_call += 1;
            self.input(Input::request(call, request));
            self.replies.remove(&call).transpose()?;
        }
        Ok(Reply::Done)
    }
}
