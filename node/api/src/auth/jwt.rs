//! Verifies JSON Web Tokens against their issuer's JSON Web Key Set (JWKS), which is cached and refreshed on demand.

use std::{
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use jsonwebtoken::{
    Algorithm, DecodingKey, DecodingKeyKind, Validation,
    crypto::{CryptoProvider, JwtVerifier, KeyUtils},
    errors::ErrorKind,
    jwk::Jwk,
    signature,
};
use ring::signature as ring_signature;
use serde_json::Value;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;
use tonic::Status;

use everlog_common::{config, tls};

/// A token with an unknown key id triggers a fetch of the key set, at most once in this interval.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Tolerated clock skew between the issuer and this node.
const LEEWAY_SECONDS: u64 = 5;
const TOKEN_BYTES_MAX: usize = 64 << 10;

pub(super) struct Claims {
    pub(super) name: String,
    pub(super) permissions: Vec<String>,
    pub(super) groups: Vec<String>,
}

/// Public keys, each with its `kid` if it has one.
type Keys = Arc<[(Option<String>, DecodingKey)]>;

/// A token verifier. Clones share the key cache.
#[derive(Clone)]
pub(super) struct Verifier {
    config: Arc<config::Jwt>,
    /// `None` if the keys are read from a file.
    client: Option<reqwest::Client>,
    keys: Arc<RwLock<Keys>>,
    /// Whether the last fetch failed.
    is_stale: Arc<AtomicBool>,
    /// The time of the last fetch. The lock is held during a fetch.
    fetched: Arc<Mutex<Option<Instant>>>,
}

impl Verifier {
    pub(super) fn new(config: config::Jwt) -> anyhow::Result<Verifier> {
        // An error only means that a provider is already installed.
        let _ = RING.install_default();
        let (client, keys) = match config.keys.contains("://") {
            true => (Some(tls::client_for(&config.keys, FETCH_TIMEOUT)?), Keys::default()),
            false => (None, parse(&std::fs::read(&config.keys).context("cannot read `auth.jwt.keys`")?)?),
        };
        Ok(Verifier {
            config: config.into(),
            client,
            keys: RwLock::new(keys).into(),
            fetched: Arc::default(),
            is_stale: Arc::default(),
        })
    }

    pub(super) async fn verify(&self, token: &str) -> Result<Claims, Status> {
        let header = Some(token)
            .filter(|it| it.len() <= TOKEN_BYTES_MAX)
            .and_then(|it| jsonwebtoken::decode_header(it).ok());
        let header = header.ok_or_else(|| Status::unauthenticated("malformed token"))?;
        let keys = self.keys_with(&header.kid).await;
        let is_new = header.kid.is_some() && keys.iter().all(|(id, _)| *id != header.kid);
        if keys.is_empty() || (is_new && self.is_stale.load(Ordering::Relaxed)) {
            return Err(Status::unavailable(
                "cannot verify the token: the issuer's keys are unavailable; retry later",
            ));
        }
        let mut validation = Validation::new(header.alg);
        (validation.leeway, validation.validate_nbf) = (LEEWAY_SECONDS, true);
        validation.set_audience(&[&self.config.audience]);
        validation.set_required_spec_claims(&["exp", "aud"]);
        if !self.config.issuer.is_empty() {
            validation.set_issuer(&[&self.config.issuer]);
            validation.required_spec_claims.insert("iss".to_owned());
        }
        let candidates = keys.iter().filter(|(id, _)| header.kid.is_none() || *id == header.kid);
        let tried = candidates
            .map(|(_, key)| jsonwebtoken::decode::<Value>(token, key, &validation))
            .min_by_key(Result::is_err);
        let tried = tried.ok_or_else(|| Status::unauthenticated("token is signed with an unknown key"))?;
        let claims = tried.map_err(|why| Status::unauthenticated(format!("token: {why}")))?.claims;
        Ok(Claims {
            name: claim(&claims, &self.config.name_claim)
                .pop()
                .ok_or_else(|| Status::unauthenticated("token has no name claim"))?,
            permissions: claim(&claims, &self.config.permissions_claim),
            groups: claim(&claims, &self.config.groups_claim),
        })
    }

    /// Returns the cached keys, and refreshes them when due. Only a token with an unknown key id, and the first token
    /// after a long idle period, waits for the issuer.
    async fn keys_with(&self, id: &Option<String>) -> Keys {
        let keys = || self.keys.read().unwrap_or_else(PoisonError::into_inner).clone();
        let is_known = || keys().iter().any(|(known, _)| id.is_none() || known == id);
        if !is_known() {
            let requested_at = Instant::now();
            let fetched = self.fetched.clone().lock_owned().await;
            if !is_known() && *fetched < Some(requested_at) {
                // Spawned, so that the fetch continues if the caller disconnects.
                let _ = tokio::spawn(self.clone().fetch(fetched)).await;
            }
        } else if let Ok(fetched) = self.fetched.clone().try_lock_owned()
            && fetched.is_none_or(|at| at.elapsed().as_secs() >= self.config.refresh_seconds)
        {
            let was_idle = fetched.is_none_or(|at| at.elapsed().as_secs() / 2 >= self.config.refresh_seconds);
            let fetching = tokio::spawn(self.clone().fetch(fetched));
            if was_idle {
                let _ = fetching.await;
            }
        }
        keys()
    }

    /// Reloads the key set. On failure the old keys stay in use.
    async fn fetch(self, mut fetched: OwnedMutexGuard<Option<Instant>>) {
        tokio::time::sleep(
            fetched.map_or(Duration::ZERO, |at| FETCH_INTERVAL_MIN.saturating_sub(at.elapsed())),
        )
        .await;
        let keys = async {
            match &self.client {
                Some(client) => {
                    parse(&client.get(&self.config.keys).send().await?.error_for_status()?.bytes().await?)
                }
                None => parse(&tokio::fs::read(&self.config.keys).await?),
            }
        };
        let keys = keys.await;
        self.is_stale.store(keys.is_err(), Ordering::Relaxed);
        match keys {
            Ok(keys) => *self.keys.write().unwrap_or_else(PoisonError::into_inner) = keys,
            Err(error) => {
                tracing::warn!(from = self.config.keys, "cannot load the JWT key set: {error:#}")
            }
        }
        *fetched = Some(Instant::now());
    }
}

/// Parses a JWKS, skipping encryption keys and keys of unknown types.
fn parse(set: &[u8]) -> anyhow::Result<Keys> {
    let set: Value = serde_json::from_slice(set).context("`auth.jwt.keys` is not a JSON Web Key Set")?;
    let keys =
        set["keys"].as_array().into_iter().flatten().filter(|key| key["use"] != "enc").filter_map(|key| {
            let key: Jwk = serde_json::from_value(key.clone()).ok()?;
            Some((key.common.key_id.clone(), DecodingKey::from_jwk(&key).ok()?))
        });
    let keys: Keys = keys.collect();
    ensure!(!keys.is_empty(), "`auth.jwt.keys` contains no signing key");
    Ok(keys)
}

/// Returns the string values of a claim, given by name or by dotted path.
fn claim(claims: &Value, name: &str) -> Vec<String> {
    let found = claims.get(name).unwrap_or_else(|| name.split('.').fold(claims, |outer, step| &outer[step]));
    let all = found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice);
    all.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Signature verification with `ring`. The providers of `jsonwebtoken` would add a second cryptography library.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| match algorithm.family() == key.family() {
        true => Ok(Box::new(PublicKey(*algorithm, key.clone()))),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct PublicKey(Algorithm, DecodingKey);

impl JwtVerifier for PublicKey {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl signature::Verifier<Vec<u8>> for PublicKey {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), signature::Error> {
        use ring_signature::*;
        let rsa = |parameters| match self.1.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some issuers encode the modulus with a leading sign byte.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e: &e[..] }.verify(parameters, message, signed).is_ok()
            }
            DecodingKeyKind::SecretOrDer(_) => false,
        };
        let curve = |algorithm: &'static dyn VerificationAlgorithm| {
            self.1
                .try_get_as_bytes()
                .is_ok_and(|key| UnparsedPublicKey::new(algorithm, key).verify(message, signed).is_ok())
        };
        let is_valid = match self.0 {
            Algorithm::RS256 => rsa(&RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&ED25519),
            _ => false,
        };
        is_valid.then_some(()).ok_or_else(signature::Error::new)
    }
}
