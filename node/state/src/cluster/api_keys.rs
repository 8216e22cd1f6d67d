//! API keys.

use std::sync::Arc;

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::Cluster;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    pub name: String,
    /// SHA-256 of the key.
    pub hash: Vec<u8>,
    /// Each as `namespace:role`.
    pub permissions: Vec<String>,
    pub expires: Time,
}

impl Cluster {
    pub(super) fn put_api_key(&mut self, key: ApiKey) {
        Arc::make_mut(&mut self.api_keys).insert(key.name.clone(), Arc::new(key));
    }
}
