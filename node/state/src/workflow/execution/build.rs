//! The worker builds that have processed a run.

use everlog_proto::api::workflow::v1::ResetPointInfo;
use serde::{Deserialize, Serialize};

use crate::base::codec::Proto;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Builds {
    /// The auto-reset points: the first task completed by each worker build.
    pub reset_points: Vec<Proto<ResetPointInfo>>,
    /// The build id that completed the latest workflow task, if the worker sent one.
    pub latest: String,
    /// Whether that worker uses versioning.
    pub is_latest_versioned: bool,
    /// The builds that completed tasks of this run, as values of the `BuildIds` search attribute.
    pub all: Vec<String>,
}
