//! Worker Deployments: their state, records and rows.

pub(crate) mod format_20;
pub mod name;
pub mod record;
pub mod routing;
pub mod rows;
pub mod state;

pub use self::{
    name::WorkerVersion,
    routing::{Placement, Target},
    state::{DeploymentKey, DeploymentState},
};
