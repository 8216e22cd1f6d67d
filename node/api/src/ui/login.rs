//! Web UI login with OpenID Connect (authorization code flow with PKCE), using the paths, cookies and environment
//! variables of Temporal's UI server.
//!
//! Login only delivers a token to the browser. The API verifies that token on each call, like any other.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use axum::body::Body;
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use everlog_common::tls;
use http::{Response, StatusCode, header, request::Parts, response::Builder};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use url::Url;

use super::{csrf, is_set, variable};
use crate::{auth::api_key, http::parameter};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
/// The user's data is split into cookies of this size, which the UI reads as soon as it loads.
const USER_COOKIE_BYTES: usize = 4_000;
const USER_SECONDS: u32 = 60;
const LOGIN_SECONDS: u32 = 3_600;
const REFRESH_SECONDS: u32 = 7 * 86_400;

pub(super) struct Login {
    client: reqwest::Client,
    callback: Url,
    /// The provider's discovery document.
    discovered: OnceCell<Value>,
}

impl Login {
    /// Returns `None` unless `TEMPORAL_AUTH_ENABLED` is set.
    pub(super) fn new() -> Result<Option<Login>> {
        if !is_set("AUTH_ENABLED") {
            return Ok(None);
        }
        let client = tls::client_for(&variable("AUTH_PROVIDER_URL"), PROVIDER_TIMEOUT)
            .context("TEMPORAL_AUTH_PROVIDER_URL")?;
        let callback =
            variable("AUTH_CALLBACK_URL").parse().context("TEMPORAL_AUTH_CALLBACK_URL is not a valid URL")?;
        Ok(Some(Login { client, callback, discovered: OnceCell::new() }))
    }

    pub(super) async fn respond(&self, request: Parts) -> Response<Body> {
        let given = |name| parameter(request.uri.query().unwrap_or_default(), name).unwrap_or_default();
        let cookie = |name| csrf::cookie_named(&request.headers, name).unwrap_or_default();
        let response = match request.uri.path() {
            "/auth/sso" => self.begin(&given("returnUrl")).await,
            "/auth/sso/callback" | "/auth/sso_callback" => {
                self.finish(&cookie("login"), &given("state"), &given("code")).await
            }
            "/auth/refresh" => self.refresh(&cookie("refresh")).await,
            "/auth/logout" => Ok(self.secret_cookie(redirect("/"), "refresh", "", 0)),
            _ => Ok(Response::builder().status(StatusCode::NOT_FOUND)),
        };
        response
            .and_then(|it| Ok(it.header(header::CACHE_CONTROL, "no-store").body(Body::empty())?))
            .unwrap_or_else(|why| {
                super::json(
                    StatusCode::UNAUTHORIZED,
                    &json!({ "message": format!("Login failed: {why}. Log in again.") }),
                )
            })
    }

    /// Redirects to the provider. The PKCE verifier (RFC 7636) is kept in a cookie. Its hash is both the challenge and
    /// the `state`, which binds the callback to this browser.
    async fn begin(&self, back_to: &str) -> Result<Builder> {
        let (secret, mut url) = (api_key::secret(), self.endpoint("authorization_endpoint").await?);
        let scopes = Some(variable("AUTH_SCOPES").replace(',', " ")).filter(|scopes| !scopes.is_empty());
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &variable("AUTH_CLIENT_ID")),
            ("redirect_uri", self.callback.as_str()),
            ("scope", scopes.as_deref().unwrap_or("openid profile email")),
            ("state", &challenge(&secret)),
            ("code_challenge", &challenge(&secret)),
            ("code_challenge_method", "S256"),
        ]);
        let kept = format!("{secret}.{}", URL_SAFE_NO_PAD.encode(back_to));
        Ok(self.secret_cookie(redirect(url.as_str()), "login", &kept, LOGIN_SECONDS))
    }

    async fn finish(&self, kept: &str, state: &str, code: &str) -> Result<Builder> {
        let begun = kept.split_once('.').filter(|(secret, _)| challenge(secret) == state);
        let (secret, back_to) = begun.context("the login was not started in this browser")?;
        let back_to = self.callback.join("/")?.join(str::from_utf8(&URL_SAFE_NO_PAD.decode(back_to)?)?).ok();
        let back_to = back_to.filter(|url| url.origin() == self.callback.origin());
        let response =
            self.secret_cookie(redirect(back_to.as_ref().map_or("/", Url::as_str)), "login", "", 0);
        let grant = [("code", code), ("code_verifier", secret), ("redirect_uri", self.callback.as_str())];
        self.exchange_grant(response, "authorization_code", &grant).await
    }

    async fn refresh(&self, kept: &str) -> Result<Builder> {
        ensure!(!kept.is_empty(), "the session has expired");
        let token = String::from_utf8(URL_SAFE_NO_PAD.decode(kept)?)?;
        self.exchange_grant(Response::builder(), "refresh_token", &[("refresh_token", &token)]).await
    }

    /// Exchanges a grant for tokens at the provider, and sets them as cookies.
    async fn exchange_grant(
        &self,
        mut response: Builder,
        kind: &str,
        grant: &[(&str, &str)],
    ) -> Result<Builder> {
        let (id, secret) = (variable("AUTH_CLIENT_ID"), variable("AUTH_CLIENT_SECRET"));
        let mut request = self.client.post(self.endpoint("token_endpoint").await?);
        let mut form = [grant, &[("grant_type", kind)]].concat();
        match secret.is_empty() {
            true => form.push(("client_id", &id)),
            false => request = request.basic_auth(&id, Some(secret)),
        }
        let tokens = json_of(request.form(&form)).await?;
        let id_token = tokens["id_token"].as_str().unwrap_or_default();
        // The ID token comes directly from the provider and is only displayed, so it is not verified.
        let shown: Value = jsonwebtoken::dangerous::insecure_decode_claims(id_token).unwrap_or_default();
        let bearer = &tokens[if is_set("AUTH_USE_ID_TOKEN_AS_BEARER") { "id_token" } else { "access_token" }];
        let user = json!({
            "AccessToken": bearer, "IDToken": id_token, "Name": shown["name"], "Email": shown["email"],
            "Picture": shown["picture"],
        });
        for (number, piece) in
            STANDARD.encode(user.to_string()).as_bytes().chunks(USER_COOKIE_BYTES).enumerate()
        {
            let cookie = format!("user{number}={}; Path=/; SameSite=Strict", str::from_utf8(piece)?);
            response = self.cookie(response, &cookie, USER_SECONDS);
        }
        Ok(match tokens["refresh_token"].as_str() {
            Some(token) => {
                self.secret_cookie(response, "refresh", &URL_SAFE_NO_PAD.encode(token), REFRESH_SECONDS)
            }
            None => response,
        })
    }

    async fn endpoint(&self, name: &str) -> Result<Url> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            variable("AUTH_PROVIDER_URL").trim_end_matches('/')
        );
        let discovered = self.discovered.get_or_try_init(|| json_of(self.client.get(url))).await?;
        Ok(discovered[name]
            .as_str()
            .with_context(|| format!("the provider's discovery document has no {name}"))?
            .parse()?)
    }

    /// Sets an `HttpOnly` cookie.
    fn secret_cookie(&self, response: Builder, name: &str, value: &str, seconds: u32) -> Builder {
        self.cookie(response, &format!("{name}={value}; Path=/auth; HttpOnly; SameSite=Lax"), seconds)
    }

    fn cookie(&self, response: Builder, cookie: &str, seconds: u32) -> Builder {
        let secure = if self.callback.scheme() == "https" { "; Secure" } else { "" };
        response.header(header::SET_COOKIE, format!("{cookie}; Max-Age={seconds}{secure}"))
    }
}

fn challenge(secret: &str) -> String {
    URL_SAFE_NO_PAD.encode(api_key::hash(secret))
}

fn redirect(to: &str) -> Builder {
    Response::builder().status(StatusCode::SEE_OTHER).header(header::LOCATION, to)
}

async fn json_of(request: reqwest::RequestBuilder) -> Result<Value> {
    Ok(serde_json::from_slice(&request.send().await?.error_for_status()?.bytes().await?)?)
}
