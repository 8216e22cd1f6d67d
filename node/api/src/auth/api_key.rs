//! An API key is `everlog.NAME.SECRET`. The secret has 256 random bits, so a fast hash keeps it safe.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use everlog_engine::cluster::ApiKey;
use ring::digest::{SHA256, digest};
use tonic::Status;

use crate::backend::Backend;

pub(super) const PREFIX: &str = "everlog.";

pub fn generate(name: &str) -> String {
    format!("{PREFIX}{name}.{}", secret())
}

/// 256 bits that nobody can guess, fit for a URL.
pub fn secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

pub fn hash(key: &str) -> Vec<u8> {
    digest(&SHA256, key.as_bytes()).as_ref().to_vec()
}

pub(super) async fn verify(backend: &dyn Backend, key: &str) -> Result<Arc<ApiKey>, Status> {
    let unknown = || Status::unauthenticated("unknown key");
    let (name, _) = key.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.')).ok_or_else(unknown)?;
    let hash = hash(key);
    let find = || backend.cluster_state().api_keys.get(name).filter(|known| known.hash == hash).cloned();
    if find().is_none() {
        // It may be new, or this node may have just started.
        backend
            .refresh_cluster()
            .await
            .map_err(|_| Status::unavailable("keys cannot be checked now, please retry"))?;
    }
    let known = find().ok_or_else(unknown)?;
    if backend.now() < known.expires {
        Ok(known)
    } else {
        Err(Status::unauthenticated(format!("the key {name} has ended")))
    }
}
