//! Verifies JSON Web Tokens (RFC 7519) of the configured issuers.

pub(crate) mod jws;
pub(crate) mod key_set;

use std::{sync::Arc, time::UNIX_EPOCH};

use anyhow::Context;
use everlog_api::auth::{Authenticator, Claims, TokenVerifier};
use everlog_common::config;
use serde::Deserialize;
use serde_json::Value;
use tonic::Status;

use self::{jws::Token, key_set::KeySet};

/// Tolerated clock skew between the issuer and this node.
const LEEWAY_SECONDS: f64 = 5.0;

/// The only claims that are parsed before the signature is verified.
#[derive(Deserialize)]
struct Validity {
    #[serde(default)]
    iss: String,
    exp: f64,
    #[serde(default)]
    nbf: f64,
}

struct Verifier {
    issuers: Vec<(config::Jwt, Arc<KeySet>)>,
}

/// Creates the authenticator of a node. Returns `None` if authorization is off.
pub(crate) fn authenticator(
    config: Option<&config::Auth>,
) -> anyhow::Result<Option<Authenticator>> {
    let Some(auth) = config.filter(|auth| auth.mode != config::Mode::Off) else { return Ok(None) };
    if auth.jwt.is_empty() {
        return Ok(Some(Authenticator::new(auth.clone(), None)));
    }

    let mut issuers = Vec::new();
    for config in &auth.jwt {
        let keys = KeySet::new(config)
            .with_context(|| format!("cannot use {} as `auth.jwt.keys`", config.keys))?;
        issuers.push((config.clone(), keys));
    }
    Ok(Some(Authenticator::new(auth.clone(), Some(Box::new(Verifier { issuers })))))
}

#[tonic::async_trait]
impl TokenVerifier for Verifier {
    async fn verify(&self, token: &str) -> Result<Claims, Status> {
        let invalid = |why: &str| Status::unauthenticated(format!("token {why}"));
        let token = Token::parse(token)
            .ok_or_else(|| invalid("is malformed, or its algorithm is unsupported"))?;
        let Validity { iss, exp, nbf } = serde_json::from_slice(&token.payload)
            .map_err(|_| invalid("has no valid `exp`, `nbf` or `iss`"))?;

        let issuer = self.issuers.iter().find(|(it, _)| it.issuer == iss);
        let (config, keys) = issuer.ok_or_else(|| invalid("has an unknown issuer"))?;

        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        if !(nbf - LEEWAY_SECONDS..exp + LEEWAY_SECONDS).contains(&now) {
            return Err(invalid(if now < nbf { "is not valid yet" } else { "has expired" }));
        }

        keys.verify(&token).await?;

        let claims: Value =
            serde_json::from_slice(&token.payload).map_err(|_| invalid("is malformed"))?;
        let audiences =
            config.audience_claim.iter().map(|name| claim(&claims, name)).find(|it| !it.is_empty());
        if !strings(audiences.unwrap_or_default()).iter().any(|it| config.audience.contains(it)) {
            return Err(invalid("is for another audience"));
        }

        Ok(Claims {
            name: strings(claim(&claims, &config.name_claim))
                .pop()
                .ok_or_else(|| invalid("has no name claim"))?,
            permissions: strings(claim(&claims, &config.permissions_claim)),
            groups: strings(claim(&claims, &config.groups_claim)),
            keys: keys.clone(),
        })
    }
}

/// Returns the values of a claim, given by name or by dotted path.
fn claim<'a>(claims: &'a Value, name: &str) -> &'a [Value] {
    match claims
        .get(name)
        .unwrap_or_else(|| name.split('.').fold(claims, |outer, step| &outer[step]))
    {
        Value::Null => &[],
        Value::Array(all) => all,
        one => std::slice::from_ref(one),
    }
}

fn strings(values: &[Value]) -> Vec<String> {
    values.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
