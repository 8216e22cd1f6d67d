//! API keys. The cluster keeps only their hashes.

use everlog_state::base::{codec, reject::Reject};
use everlog_types::access::Permission;

use super::{Cluster, Record, Reply};
pub use everlog_state::cluster::api_keys::ApiKey;

/// Maximum number of API keys. A further one gets `FAILED_PRECONDITION`.
const KEYS_MAX: usize = 10_000;
const KEY_BYTES_MAX: usize = 4 << 10;

pub(super) fn create(cluster: &Cluster, key: &ApiKey) -> Result<(Vec<Record>, Reply), Reject> {
    let is_plain = key.name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    if !is_plain || key.name.is_empty() || codec::size(key) > KEY_BYTES_MAX {
        let why = format!(
            "an API key's name may contain only letters, digits, - and _; name and roles are limited to \
             {KEY_BYTES_MAX} bytes"
        );
        return Err(Reject::InvalidArgument(why));
    }
    for permission in &key.permissions {
        permission.parse::<Permission>().map_err(Reject::InvalidArgument)?;
    }

    if cluster.api_keys.get(&key.name).is_some_and(|known| **known != *key) {
        return Err(Reject::FailedPrecondition(format!("API key {} already exists", key.name)));
    }
    if cluster.api_keys.len() >= KEYS_MAX {
        return Err(Reject::FailedPrecondition(format!(
            "the cluster has reached its maximum of {KEYS_MAX} API keys"
        )));
    }

    Ok((vec![Record::ApiKey(key.clone())], Reply::Done))
}

pub(super) fn revoke(cluster: &Cluster, name: &str) -> Result<(Vec<Record>, Reply), Reject> {
    let key = cluster
        .api_keys
        .get(name)
        .ok_or_else(|| Reject::NotFound(format!("API key {name} not found")))?;
    Ok((vec![Record::ApiKeyRevoked { name: key.name.clone() }], Reply::Done))
}

/// Removes the roles in a namespace from all keys, so that they do not open a later namespace of
/// that name.
pub(super) fn remove_roles_in(cluster: &Cluster, namespace: &str) -> Vec<Record> {
    let is_kept = |role: &String| {
        !role.parse::<Permission>().is_ok_and(|it| it.namespace.as_deref() == Some(namespace))
    };

    let mut records = Vec::new();
    for key in cluster.api_keys.values().filter(|key| !key.permissions.iter().all(is_kept)) {
        let mut key = ApiKey::clone(key);
        key.permissions.retain(is_kept);
        records.push(Record::ApiKey(key));
    }
    records
}
