//! Web UI login with OpenID Connect (authorization code flow with PKCE), using the paths, cookies
//! and environment variables of Temporal's UI server.
//!
//! Login only delivers a token to the browser. The API verifies that token on each call, like any
//! other.

mod provider;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use axum::body::Body;
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use cookie::{Cookie, CookieBuilder, SameSite};
use everlog_api::{
    admission::rate::{Class, RateLimiter},
    auth::{api_key, signature::Signer},
    backend::Backend,
    checks::dynamic_config::Rate,
};
use everlog_common::remote::Remote;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use http::{Response, StatusCode, header, request::Parts, response::Builder};
use openidconnect::{
    OAuth2TokenResponse as _, PkceCodeChallenge, RefreshToken, TokenResponse as _,
};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;
use url::Url;

use self::provider::{Granted, Provider, Registration};
use super::{csrf, is_set, variable};
use crate::{http::parameter, http_client, jwt::key_set::FETCH_INTERVAL_MIN};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// The user's data is split into cookies of this size, which the UI reads as soon as it loads.
const USER_COOKIE_BYTES: usize = 4_000;
/// A longer return URL would not fit into its cookie, and is ignored.
const RETURN_URL_BYTES_MAX: usize = 2_900;
const USER_SECONDS: i64 = 60;
const LOGIN_SECONDS: i64 = 3_600;
const REFRESH_SECONDS: i64 = 7 * 86_400;
/// Requests that reach the provider: of one address or session, and of all addresses or all
/// sessions. Further ones get HTTP 429.
const CALLER_RATE: Rate = Rate { calls_per_second: 2.0, burst_seconds: 15.0 };
const TOTAL_RATE: Rate = Rate { calls_per_second: 20.0, burst_seconds: 15.0 };

type Discovery = Shared<BoxFuture<'static, Result<Arc<Provider>, String>>>;

pub(super) struct Login {
    backend: Backend,
    client: reqwest::Client,
    registration: Registration,
    /// The latest discovery, and its start.
    discovery: Mutex<Option<(Discovery, Instant)>>,
    caller_rates: RateLimiter,
    total_rates: RateLimiter,
}

#[derive(Debug, thiserror::Error)]
#[error("too many attempts")]
struct RateLimited;

impl Login {
    /// Returns `None` unless `TEMPORAL_AUTH_ENABLED` is set.
    pub(super) fn new(backend: &Backend) -> Result<Option<Login>> {
        if !is_set("AUTH_ENABLED") {
            return Ok(None);
        }

        let provider = variable("AUTH_PROVIDER_URL");
        let client = http_client::for_provider(&provider, PROVIDER_TIMEOUT)
            .context("TEMPORAL_AUTH_PROVIDER_URL")?;
        let callback = variable("AUTH_CALLBACK_URL")
            .parse()
            .context("TEMPORAL_AUTH_CALLBACK_URL is not a valid URL")?;
        let [issuer, id, secret, scopes] =
            ["AUTH_ISSUER_URL", "AUTH_CLIENT_ID", "AUTH_CLIENT_SECRET", "AUTH_SCOPES"]
                .map(variable);

        Ok(Some(Login {
            backend: backend.clone(),
            client,
            registration: Registration { provider, issuer, id, secret, callback, scopes },
            discovery: Mutex::default(),
            caller_rates: RateLimiter::default(),
            total_rates: RateLimiter::default(),
        }))
    }

    pub(super) async fn respond(&self, request: Parts) -> Response<Body> {
        let response = match request.uri.path() {
            "/auth/sso" => self.begin(&given(&request, "returnUrl")).await,
            "/auth/sso/callback" | "/auth/sso_callback" => self.finish(&request).boxed().await,
            "/auth/refresh" => self.refresh(&request).boxed().await,
            "/auth/logout" => self.log_out(&request).boxed().await,
            _ => Ok(Response::builder().status(StatusCode::NOT_FOUND)),
        };

        response
            .and_then(|it| Ok(it.header(header::CACHE_CONTROL, "no-store").body(Body::empty())?))
            .unwrap_or_else(|why| {
                let status = if why.is::<RateLimited>() {
                    StatusCode::TOO_MANY_REQUESTS
                } else {
                    StatusCode::UNAUTHORIZED
                };
                super::json(
                    status,
                    &json!({ "message": format!("Login failed: {why:#}. Log in again.") }),
                )
            })
    }

    /// Redirects to the provider. The PKCE verifier (RFC 7636) is kept in a cookie. The `state` and
    /// the nonce are derived from it, which binds the callback and the ID token to this browser.
    async fn begin(&self, back_to: &str) -> Result<Builder> {
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let secret = verifier.secret();
        let url = self.provider().await?.login_url(
            challenge,
            derive("state", secret),
            derive("nonce", secret),
        );

        let back_to = if back_to.len() <= RETURN_URL_BYTES_MAX { back_to } else { "" };
        let kept = format!("{secret}.{}", URL_SAFE_NO_PAD.encode(back_to));
        Ok(self.secret_cookie(redirect(url.as_str()), "login", &kept, LOGIN_SECONDS))
    }

    async fn finish(&self, request: &Parts) -> Result<Builder> {
        let kept = csrf::cookie_named(&request.headers, "login").unwrap_or_default();
        let begun = kept
            .split_once('.')
            .filter(|(secret, _)| derive("state", secret) == given(request, "state"));
        let (secret, back_to) = begun.context("the login was not started in this browser")?;
        let error = given(request, "error");
        ensure!(
            error.is_empty(),
            "the provider reports {error}: {}",
            given(request, "error_description")
        );

        let address = Remote::of(&request.extensions).address.map(|it| it.ip().to_string());
        self.admit("logins", &address.unwrap_or_default())?;
        let provider = self.provider().await?;
        let granted =
            provider.redeem(&given(request, "code"), secret, derive("nonce", secret)).await?;

        let site = self.registration.callback.join("/")?;
        let back_to = site.join(str::from_utf8(&URL_SAFE_NO_PAD.decode(back_to)?)?).ok();
        let back_to = back_to.filter(|url| url.origin() == site.origin());
        let response = redirect(back_to.as_ref().map_or("/", Url::as_str));
        self.deliver(self.secret_cookie(response, "login", "", 0), granted)
    }

    async fn refresh(&self, request: &Parts) -> Result<Builder> {
        let token = self.session(request, "refreshes")?.context("the session has expired")?;
        let granted = self.provider().await?.refresh(&token).await?;
        self.deliver(Response::builder(), granted)
    }

    /// Revokes the refresh token. The browser loses it even if the provider fails.
    async fn log_out(&self, request: &Parts) -> Result<Builder> {
        let revoked = async {
            match self.session(request, "logouts")? {
                Some(token) => self.provider().await?.revoke(&token).await,
                None => Ok(()),
            }
        };
        if let Err(error) = revoked.await {
            tracing::warn!("cannot revoke the refresh token of a user who logged out: {error:#}");
        }
        Ok(self.secret_cookie(redirect("/"), "refresh", "", 0))
    }

    /// Returns the request's refresh token, and admits its use. The cookie is signed, so a caller
    /// that has never logged in cannot use up the rate of those who have.
    fn session(&self, request: &Parts, kind: &str) -> Result<Option<RefreshToken>> {
        let kept = csrf::cookie_named(&request.headers, "refresh").unwrap_or_default();
        let Some(token) = self.signer().refresh_token(&kept) else { return Ok(None) };
        self.admit(kind, &derive(kind, &token))?;
        Ok(Some(RefreshToken::new(token)))
    }

    fn signer(&self) -> Signer {
        Signer::of(&self.backend.metadata.state())
    }

    fn admit(&self, kind: &str, caller: &str) -> Result<(), RateLimited> {
        let now = self.backend.node.now();
        let is_admitted = self.caller_rates.admit(caller, Class::Progress, CALLER_RATE, now)
            && self.total_rates.admit(kind, Class::Progress, TOTAL_RATE, now);
        if is_admitted { Ok(()) } else { Err(RateLimited) }
    }

    /// Sets the tokens as cookies.
    fn deliver(&self, mut response: Builder, (tokens, claims): Granted) -> Result<Builder> {
        let id_token = tokens.id_token().map(ToString::to_string);
        let shown = serde_json::to_value(claims)?;
        let bearer = if is_set("AUTH_USE_ID_TOKEN_AS_BEARER") {
            id_token.as_ref().context("the provider sent no ID token that can be verified")?
        } else {
            tokens.access_token().secret()
        };
        let user = json!({
            "AccessToken": bearer, "IDToken": id_token.as_deref().unwrap_or_default(), "Name": shown["name"],
            "Email": shown["email"], "Picture": shown["picture"],
        });

        let encoded = STANDARD.encode(user.to_string());
        for (number, piece) in encoded.as_bytes().chunks(USER_COOKIE_BYTES).enumerate() {
            let cookie = Cookie::build((format!("user{number}"), str::from_utf8(piece)?));
            response =
                self.cookie(response, cookie.path("/").same_site(SameSite::Strict), USER_SECONDS);
        }

        if let Some(token) = tokens.refresh_token() {
            let kept = self.signer().session_cookie(token.secret());
            response = self.secret_cookie(response, "refresh", &kept, REFRESH_SECONDS);
        }
        Ok(response)
    }

    /// Discovers the provider once. Callers share an attempt, and for a short time also its
    /// failure.
    async fn provider(&self) -> Result<Arc<Provider>> {
        let discovery = {
            let mut latest = self.discovery.lock();
            latest.take_if(|(it, at)| {
                matches!(it.peek(), Some(Err(_))) && at.elapsed() >= FETCH_INTERVAL_MIN
            });
            let (discovery, _) = latest.get_or_insert_with(|| {
                let found = Provider::discover(self.client.clone(), self.registration.clone());
                let found = found.map(|it| it.map(Arc::new).map_err(|why| format!("{why:#}")));
                (found.boxed().shared(), Instant::now())
            });
            discovery.clone()
        };
        discovery.await.map_err(|why| anyhow!("cannot discover the provider: {why}"))
    }

    /// Sets an `HttpOnly` cookie.
    fn secret_cookie(&self, response: Builder, name: &str, value: &str, seconds: i64) -> Builder {
        let cookie =
            Cookie::build((name, value)).path("/auth").http_only(true).same_site(SameSite::Lax);
        self.cookie(response, cookie, seconds)
    }

    fn cookie(&self, response: Builder, cookie: CookieBuilder<'_>, seconds: i64) -> Builder {
        let cookie = cookie.secure(self.registration.callback.scheme() == "https");
        response.header(
            header::SET_COOKIE,
            cookie.max_age(cookie::time::Duration::seconds(seconds)).to_string(),
        )
    }
}

fn given(request: &Parts, name: &str) -> String {
    parameter(request.uri.query().unwrap_or_default(), name).unwrap_or_default()
}

/// Returns a value for one purpose that does not reveal the secret.
fn derive(purpose: &str, secret: &str) -> String {
    URL_SAFE_NO_PAD.encode(api_key::hash(&format!("{purpose}.{secret}")))
}

fn redirect(to: &str) -> Builder {
    Response::builder().status(StatusCode::SEE_OTHER).header(header::LOCATION, to)
}
