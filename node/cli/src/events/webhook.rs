//! A sink that POSTs batches of events, signed according to the Standard Webhooks specification,
//! with at-least-once delivery.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use everlog_common::clock::Clock;
use everlog_proto::events::v1::Event;
use everlog_server::{http::json_of_event, http_client};
use ring::{digest, hmac};

use super::{Checkpoint, Sink};
use crate::client::{BACKOFF, back_off};

const BATCH_EVENTS_MAX: i32 = 100;
const POST_TIMEOUT: Duration = Duration::from_secs(30);
const KEY_BYTES_MIN: usize = 16;

pub(super) struct Webhook {
    http: reqwest::Client,
    url: reqwest::Url,
    key: hmac::Key,
}

impl Webhook {
    pub(super) fn new(url: &str, secret: &str) -> Result<Webhook> {
        let url: reqwest::Url = url.parse().with_context(|| format!("`{url}` is not a URL"))?;
        let key = STANDARD
            .decode(secret.trim_start_matches("whsec_"))
            .context("the secret is not base64")?;
        ensure!(key.len() >= KEY_BYTES_MIN, "the secret is shorter than {KEY_BYTES_MIN} bytes");

        // A redirect may turn a POST into a GET, which would succeed without delivering the events.
        let http = http_client::builder()
            .timeout(POST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());
        let http = match url.scheme() {
            "https" => http,
            "http" => http.tls_certs_only([]),
            _ => anyhow::bail!("the webhook URL must start with https:// or http://"),
        };
        Ok(Webhook { http: http.build()?, url, key: hmac::Key::new(hmac::HMAC_SHA256, &key) })
    }
}

#[tonic::async_trait]
impl Sink for Webhook {
    fn page_size(&self) -> i32 {
        BATCH_EVENTS_MAX
    }

    async fn deliver(&mut self, events: &[Event], _: &mut Checkpoint) -> Result<()> {
        let mut batches = vec![events];
        while let Some(batch) = batches.pop() {
            if self.post(batch).await? == Posted::TooLarge {
                let (first, second) = batch.split_at(batch.len() / 2);
                batches.extend([second, first]);
            }
        }
        Ok(())
    }
}

#[derive(PartialEq)]
enum Posted {
    Delivered,
    /// The receiver rejects the size of a batch that can be split.
    TooLarge,
}

impl Webhook {
    /// Posts a batch, and retries any other failure forever.
    async fn post(&self, events: &[Event]) -> Result<Posted> {
        let body =
            events.iter().map(|event| json_of_event(event, true)).collect::<Result<Vec<_>>>()?;
        let body = format!(r#"{{"events":[{}]}}"#, body.join(","));

        // The idempotency key: a hash of the event ids.
        let ids: Vec<&str> = events.iter().map(|event| &*event.id).collect();
        let id = digest::digest(&digest::SHA256, ids.join(" ").as_bytes());
        let id = hex::encode(&id.as_ref()[..16]);

        let mut backoff = BACKOFF;
        loop {
            let seconds = Clock::default().time().proto().seconds;
            let signature = hmac::sign(&self.key, format!("{id}.{seconds}.{body}").as_bytes());
            let post = (self.http.post(self.url.clone()).body(body.clone()))
                .header("content-type", "application/json")
                .header("webhook-id", &id)
                .header("webhook-timestamp", seconds)
                .header("webhook-signature", format!("v1,{}", STANDARD.encode(signature)));

            let why = match post.send().await {
                Ok(answer) if answer.status().is_success() => return Ok(Posted::Delivered),
                Ok(answer)
                    if answer.status() == reqwest::StatusCode::PAYLOAD_TOO_LARGE
                        && events.len() > 1 =>
                {
                    return Ok(Posted::TooLarge);
                }
                Ok(answer) => answer.status().to_string(),
                Err(error) => anyhow::Error::new(error).root_cause().to_string(),
            };
            back_off(&mut backoff, &format!("webhook delivery failed: {why}")).await;
        }
    }
}
