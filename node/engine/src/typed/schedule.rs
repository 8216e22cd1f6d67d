//! Typed requests to a schedule.

use everlog_proto::api::workflowservice::v1::{CreateScheduleRequest, DescribeScheduleResponse};
use everlog_types::time::Time;

use super::Typed;
use crate::{
    schedule::request::{ScheduleReply, ScheduleRequest},
    workflow::reply::Reply,
};

/// The reply is the conflict token.
pub fn create(request: Box<CreateScheduleRequest>) -> Typed<ScheduleRequest, i64> {
    typed!(
        ScheduleRequest::Create(request),
        Reply::Schedule(ScheduleReply::Created { conflict_token }) => conflict_token,
    )
}

pub fn describe() -> Typed<ScheduleRequest, Box<DescribeScheduleResponse>> {
    typed!(ScheduleRequest::Describe, Reply::Schedule(ScheduleReply::Described(described)) => described)
}

pub fn read() -> Typed<ScheduleRequest, Box<DescribeScheduleResponse>> {
    typed!(ScheduleRequest::Read, Reply::Schedule(ScheduleReply::Described(described)) => described)
}

/// The reply has the times, and where the search ran out of budget, if it did.
pub fn matching_times(
    after: Option<Time>,
    until: Option<Time>,
) -> Typed<ScheduleRequest, (Vec<Time>, Option<Time>)> {
    typed!(
        ScheduleRequest::MatchingTimes { after, until },
        Reply::Schedule(ScheduleReply::Times { times, searched }) => (times, searched),
    )
}
