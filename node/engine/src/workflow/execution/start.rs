//! The origin of a run, in addition to its first event.

use everlog_proto::api::sdk::v1::UserMetadata;
use serde::{Deserialize, Serialize};

use crate::base::codec::Proto;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    /// The id of the request that created the run.
    pub request_id: String,
    pub user_metadata: Option<Proto<UserMetadata>>,
    /// The run that was the workflow's latest before this one.
    pub previous_run_id: String,
}
