//! The interface of `jwt.rs` in a build without the Cargo feature `server`: no authenticator can be created.

use std::sync::Arc;

use everlog_common::config;
use tonic::Status;

pub(super) struct Claims {
    pub(super) name: String,
    pub(super) permissions: Vec<String>,
    pub(super) groups: Vec<String>,
    pub(super) keys: Arc<KeySet>,
}

pub(super) enum Verifier {}

impl Verifier {
    pub(super) fn new(_: &[config::Jwt]) -> anyhow::Result<Option<Verifier>> {
        anyhow::bail!("an embedded node has no authentication; use `everlog server`")
    }

    pub(super) async fn verify(&self, _token: &str) -> Result<Claims, Status> {
        match *self {}
    }
}

pub(super) enum KeySet {}

impl KeySet {
    pub(super) async fn withdrawn(&self, _token: &str) {
        match *self {}
    }
}
