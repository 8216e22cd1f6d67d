//! The lease of a worker on a started task.

use serde::{Deserialize, Serialize};

/// A worker's right to a started task. It lapses if the worker stops renewing it, and the task then
/// times out early. Renewals are not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lease {
    /// The id under which the worker renews all its leases at once.
    pub worker: u64,
    /// The number of the call whose response carries the task, if the worker reports the tasks that
    /// it holds. The official SDKs do not.
    pub call: Option<u64>,
    /// The worker was known to renew when it took the lease. An official SDK gets one without that
    /// proof too, since its renewals may go to another node. But it may also send none.
    pub is_proven: bool,
}

impl Lease {
    pub fn reported(worker: u64, call: u64) -> Lease {
        Lease { worker, call: Some(call), is_proven: true }
    }

    pub fn of_official_sdk(worker: u64, is_proven: bool) -> Lease {
        Lease { worker, call: None, is_proven }
    }

    pub fn is_of_official_sdk(self) -> bool {
        self.call.is_none()
    }
}
