//! The `InspectService`: read-only questions about the work in a cluster.

pub(crate) mod load;
pub(crate) mod replay;
pub(crate) mod usage;
pub(crate) mod waits;
