//! The builds of workers that a run has met.

use everlog_proto::api::workflow::v1::ResetPointInfo;
use serde::{Deserialize, Serialize};

use crate::base::codec::Proto;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Builds {
    /// Where the run may be reset to: the first task completed by each build of the worker.
    pub reset_points: Vec<Proto<ResetPointInfo>>,
    /// The build that completed the latest workflow task, if its worker said so.
    pub latest: String,
    /// Builds that completed tasks of this run, as the search attribute `BuildIds` has them.
    pub all: Vec<String>,
}
