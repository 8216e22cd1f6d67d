//! The origin of a run, in addition to its first event.

use everlog_proto::api::{
    common::v1::{Link, Priority},
    sdk::v1::UserMetadata,
};
use serde::{Deserialize, Serialize};

use crate::base::codec::Proto;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the request that created the run.
    pub request_id: String,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The run that was the workflow's latest before this one.
    pub previous_run_id: String,
    /// The links of the first event, which the run's successor inherits.
    pub links: Vec<Proto<Link>>,
    /// The priority before any update of the options, if a retry or cron run may need it.
    pub priority: Option<Proto<Priority>>,
}
