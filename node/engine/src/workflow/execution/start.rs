//! The origin of a run, in addition to its first event.

use everlog_proto::api::{history::v1::WorkflowExecutionStartedEventAttributes, sdk::v1::UserMetadata};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared};

/// The workflow type, task queue, input and options with which each cron run starts.
pub type CronRun = Shared<Proto<WorkflowExecutionStartedEventAttributes>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the request that created the run.
    pub request_id: String,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The run that was the workflow's latest before this one.
    pub previous_run_id: String,
    /// Set only if the run is a continue-as-new successor of a cron run.
    pub cron_run: Option<CronRun>,
}
