//! The interface of `external.rs` in a build without the Cargo feature `server`: every HTTP request fails.
//!
//! The failures are retryable, so that pending calls and callbacks go out once the directory is under `everlog server`.

use std::{sync::Arc, time::Duration};

use everlog_api::checks::{addresses::NO_HTTP, dynamic_config::DynamicConfig};
use everlog_engine::workflow::{
    message::{Message, MessageKey},
    nexus::{CallOf, Outcome, callback::HttpCompletion},
};
use everlog_proto::api::nexus::v1::Request;

use super::call::call_error;

pub struct External;

impl External {
    pub fn new(_: Arc<DynamicConfig>) -> External {
        External
    }

    pub async fn call(
        &self,
        _url: &str,
        message: &Message,
        _: &CallOf,
        _: Request,
        _within: Duration,
        _bytes_max: usize,
    ) -> Outcome {
        call_error(matches!(message.key, MessageKey::Operation(_)), NO_HTTP.to_owned(), true)
    }

    pub async fn post(&self, _namespace: &str, _: &HttpCompletion) -> Outcome {
        call_error(false, NO_HTTP.to_owned(), true)
    }
}
