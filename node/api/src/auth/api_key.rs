//! API keys, of the form `everlog.NAME.SECRET`.
//!
//! The cluster stores only a SHA-256 hash. The secret has 256 random bits, so no slow password hash
//! is needed.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use everlog_engine::cluster::ApiKey;
use everlog_types::access::Permission;
use ring::digest::{SHA256, digest};
use tonic::Status;

use crate::backend::Backend;

pub(super) const PREFIX: &str = "everlog.";

pub fn generate(name: &str) -> String {
    format!("{PREFIX}{name}.{}", secret())
}

/// Whether [`generate`] can have returned `key` for `name`.
pub fn is_well_formed(key: &str, name: &str) -> bool {
    let secret = key.strip_prefix(&format!("{PREFIX}{name}."));
    secret
        .and_then(|secret| URL_SAFE_NO_PAD.decode(secret).ok())
        .is_some_and(|bytes| bytes.len() == 32)
}

/// Returns 256 random bits in URL-safe base64.
fn secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

pub fn hash(key: &str) -> Vec<u8> {
    digest(&SHA256, key.as_bytes()).as_ref().to_vec()
}

pub(super) async fn verify(backend: &Backend, key: &str) -> Result<Arc<ApiKey>, Status> {
    let unknown = || Status::unauthenticated("unknown key");
    let (name, _) =
        key.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.')).ok_or_else(unknown)?;
    let hash = hash(key);

    let find =
        || backend.metadata.state().api_keys.get(name).filter(|known| known.hash == hash).cloned();
    if find().is_none() {
        // The key may be new, or this node may have just started.
        backend.metadata.refresh().await.map_err(|_| {
            Status::unavailable(
                "cannot verify the API key: the cluster state is unavailable; retry later",
            )
        })?;
    }

    let known = find().ok_or_else(unknown)?;
    if backend.metadata.state().ownership.suspends(&known) {
        return Err(Status::unauthenticated(format!(
            "API key {name} is from a backup, and is suspended until `everlog cluster promote`"
        )));
    }

    backend.wait_for_time().await?;
    if backend.node.now() < known.expires {
        Ok(known)
    } else {
        Err(Status::unauthenticated(format!("API key {name} has expired")))
    }
}

/// If a verified key has changed or expired since, returns the permissions that it has left, and
/// the reason.
pub(super) fn changed_permissions(
    backend: &Backend,
    key: &Arc<ApiKey>,
) -> Option<(Vec<Permission>, &'static str)> {
    let cluster = backend.metadata.state();
    match cluster.api_keys.get(&key.name).filter(|current| current.hash == key.hash) {
        None => Some((Vec::new(), "the key was revoked")),
        Some(current) if backend.node.now() >= current.expires => {
            Some((Vec::new(), "the key has expired"))
        }
        Some(current) if current == key => None,
        Some(current) => Some((
            current.permissions.iter().filter_map(|it| it.parse().ok()).collect(),
            "no such role",
        )),
    }
}
