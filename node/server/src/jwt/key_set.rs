//! An issuer's JSON Web Key Set (JWKS), cached and refreshed on demand.
//!
//! A well-formed set replaces the cached one, even if it has no usable key. After any other
//! response the cached keys stay in use until they expire.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use everlog_api::auth::IssuerKeys;
use everlog_common::config;
use everlog_raft_store::threads::spawn_blocking;
use everlog_util::text;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};
use tonic::Status;

use super::jws::{Key, Token};
use crate::{http_client, tls::WITHOUT_P521};

/// The pause between two fetches, however many tokens name an unknown key. Such tokens wait for the
/// next fetch.
pub(crate) const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const REVERIFY_INTERVAL_MAX: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

pub(crate) struct KeySet {
    source: String,
    /// `None` if the source is a file.
    client: Option<reqwest::Client>,
    refresh: Duration,
    lifetime: Duration,
    cache: RwLock<Cache>,
    /// Held during a fetch.
    fetching: Arc<Mutex<()>>,
}

#[derive(Clone, Default)]
struct Cache {
    keys: Arc<[Key]>,
    /// The end of the last successful fetch, and of the last fetch.
    loaded: Option<Instant>,
    tried: Option<Instant>,
}

impl KeySet {
    pub(crate) fn new(config: &config::Jwt) -> Result<Arc<KeySet>> {
        let source = config.keys.clone();
        let client = source
            .contains("://")
            .then(|| http_client::for_provider(&source, FETCH_TIMEOUT))
            .transpose()?;

        let mut cache = Cache::default();
        if client.is_none() {
            let keys = entries(text::read(&source)?.as_bytes())?;
            // Only here. Rejecting a later set would keep the keys in use that its issuer has
            // withdrawn.
            let has_p521 = keys.iter().any(|key| key["crv"] == "P-521" && key["use"] != "enc");
            ensure!(cfg!(feature = "p521") || !has_p521, "it has a P-521 key, but {WITHOUT_P521}");
            cache.keys = keys.iter().filter_map(Key::parse).collect();
            cache.loaded = Some(Instant::now());
        }

        Ok(Arc::new(KeySet {
            source,
            client,
            refresh: Duration::from_secs(config.refresh_seconds),
            lifetime: Duration::from_secs(
                config.refresh_seconds.saturating_add(config.stale_seconds),
            ),
            cache: RwLock::new(cache),
            fetching: Arc::default(),
        }))
    }

    /// Verifies a token's signature. Waits for the issuer only if the key is unknown, or after an
    /// idle period.
    pub(crate) async fn verify(self: &Arc<Self>, token: &Token<'_>) -> Result<(), Status> {
        if token.needs_p521() && !cfg!(feature = "p521") {
            return Err(Status::unauthenticated(format!("token uses ES512, but {WITHOUT_P521}")));
        }

        let has_key = |cache: &Cache| {
            age(cache.loaded) < self.lifetime && cache.keys.iter().any(|key| token.may_use(key))
        };
        let mut cache = self.cache();
        if !has_key(&cache) || age(cache.tried) / 2 >= self.refresh {
            let fetching = self.fetching.clone().lock_owned().await;
            if self.cache().tried == cache.tried {
                // Spawned, so that the fetch continues if the caller disconnects.
                let _ = tokio::spawn(self.clone().fetch(fetching)).await;
            }
            cache = self.cache();
        } else if age(cache.tried) >= self.refresh
            && let Ok(fetching) = self.fetching.clone().try_lock_owned()
        {
            tokio::spawn(self.clone().fetch(fetching));
        }

        if !has_key(&cache) && cache.loaded != cache.tried {
            return Err(Status::unavailable(
                "cannot verify the token: the issuer's keys are unavailable; retry later",
            ));
        }

        let is_signed = cache.keys.iter().any(|key| token.may_use(key) && token.is_signed_by(key));
        if !is_signed {
            return Err(Status::unauthenticated("token is not signed by its issuer"));
        }
        Ok(())
    }

    fn cache(&self) -> Cache {
        self.cache.read().clone()
    }

    async fn fetch(self: Arc<Self>, _fetching: OwnedMutexGuard<()>) {
        tokio::time::sleep(FETCH_INTERVAL_MIN.saturating_sub(age(self.cache().tried))).await;
        let keys = self.read().await.and_then(|set| parse(&set));

        let mut cache = self.cache.write();
        let now = Some(Instant::now());
        cache.tried = now;
        match keys {
            Ok(keys) => {
                if keys.is_empty() {
                    tracing::warn!(from = self.source, "the JWT key set has no usable signing key");
                }
                cache.keys = keys;
                cache.loaded = now;
            }
            Err(error) => {
                tracing::warn!(from = self.source, "cannot load the JWT key set: {error:#}")
            }
        }
    }

    async fn read(&self) -> Result<Vec<u8>> {
        match &self.client {
            Some(client) => {
                body_of(client.get(&self.source).send().await?.error_for_status()?).await
            }
            None => {
                let path = self.source.clone();
                Ok(spawn_blocking(|| text::read(path)).await??.into_bytes())
            }
        }
    }
}

#[tonic::async_trait]
impl IssuerKeys for KeySet {
    async fn withdrawn(self: Arc<Self>, token: &str) {
        loop {
            tokio::time::sleep(self.refresh.min(REVERIFY_INTERVAL_MAX)).await;
            let Some(token) = Token::parse(token) else { return };
            if self.verify(&token).await.is_err() {
                return;
            }
        }
    }
}

/// Reads the response of an identity provider, up to a maximum size.
pub(crate) async fn body_of(mut response: reqwest::Response) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(
            body.len() <= RESPONSE_BYTES_MAX,
            "the response is larger than {RESPONSE_BYTES_MAX} bytes"
        );
    }
    Ok(body)
}

fn age(since: Option<Instant>) -> Duration {
    since.map_or(Duration::MAX, |at| at.elapsed())
}

fn parse(set: &[u8]) -> Result<Arc<[Key]>> {
    Ok(entries(set)?.iter().filter_map(Key::parse).collect())
}

fn entries(set: &[u8]) -> Result<Vec<Value>> {
    let set: Value = serde_json::from_slice(set).context("it is not JSON")?;
    set["keys"].as_array().cloned().context("it has no array `keys`")
}
