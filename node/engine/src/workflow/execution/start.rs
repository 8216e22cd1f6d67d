//! How a run came into being, beside what its first event says.

use everlog_proto::api::{history::v1::WorkflowExecutionStartedEventAttributes, sdk::v1::UserMetadata};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared};

/// Type, queue, input and options with which each time of a cron schedule begins.
pub type CronRun = Shared<Proto<WorkflowExecutionStartedEventAttributes>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// Of the request that created the run.
    pub request_id: String,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The run that was the workflow's latest before this one.
    pub previous_run_id: String,
    /// Only where the run continues one that its cron schedule began.
    pub cron_run: Option<CronRun>,
}
