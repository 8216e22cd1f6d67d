//! Applies a chain of payload codecs to every payload and failure in a protobuf message.

use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::common::v1::Payload;
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::{Value, change_values};
use prost::{DecodeError, Name};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{CLEAR, CodecError, PayloadCodec, decode, encode};
use crate::retry::Backoff;

/// The placeholder message of an encoded failure, as in the official SDKs.
const ENCODED: &str = "Encoded failure";
/// A codec may depend on a service, so one that fails is retried for at least this long.
pub(crate) const CODEC_RETRY_MIN: Duration = Duration::from_secs(1);
const FIRST_WAIT: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The codecs of a client, in encoding order.
#[derive(Clone, Default)]
pub(crate) struct Codecs(Vec<Arc<dyn PayloadCodec>>);

/// The encoded attributes of a failure, with the field names of the official SDKs.
#[derive(Serialize, Deserialize)]
struct EncodedAttributes {
    message: String,
    #[serde(default)]
    stack_trace: String,
}

impl Codecs {
    pub(crate) fn push(&mut self, codec: impl PayloadCodec) {
        self.0.push(Arc::new(codec));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes an outgoing message.
    pub(crate) fn encode<M: prost::Message + Name + Default>(
        &self,
        message: &mut M,
    ) -> Result<(), CodecError> {
        if self.0.is_empty() {
            return Ok(());
        }
        change_values(message, &mut |value| match value {
            Value::Payload(payload) if payload.metadata.contains_key(CLEAR) => Ok(()),
            Value::Payload(payload) => self.encode_payload(payload),
            Value::Failure(failure) => self.encode_failure(failure),
        })
    }

    /// Decodes an incoming message.
    pub(crate) fn decode<M: prost::Message + Name + Default>(
        &self,
        message: &mut M,
    ) -> Result<(), CodecError> {
        if self.0.is_empty() {
            return Ok(());
        }
        change_values(message, &mut |value| match value {
            Value::Payload(payload) if payload.metadata.contains_key(CLEAR) => Ok(()),
            Value::Payload(payload) => self
                .0
                .iter()
                .rev()
                .try_for_each(|codec| replace(payload, |payload| codec.decode(payload))),
            Value::Failure(failure) => decode_failure(failure),
        })
    }

    /// An error message for an API field that codecs do not cover. Redacted if there are codecs, as
    /// it may quote values.
    pub(crate) fn redact(&self, text: &str) -> String {
        if self.0.is_empty() { text } else { ENCODED }.to_owned()
    }

    fn encode_payload(&self, payload: &mut Payload) -> Result<(), CodecError> {
        self.0.iter().try_for_each(|codec| replace(payload, |payload| codec.encode(payload)))
    }

    fn encode_failure(&self, failure: &mut Failure) -> Result<(), CodecError> {
        if failure.encoded_attributes.is_some() {
            return Ok(());
        }

        let message = std::mem::replace(&mut failure.message, ENCODED.to_owned());
        let stack_trace = std::mem::take(&mut failure.stack_trace);
        let mut attributes = encode(&EncodedAttributes { message, stack_trace })?;
        self.encode_payload(&mut attributes)?;
        failure.encoded_attributes = Some(attributes);
        Ok(())
    }
}

/// Repeats [`Codecs::encode`] or [`Codecs::decode`] while it fails, for up to `total`. They leave
/// their message unchanged if they fail.
pub(crate) async fn retry_codecs(
    total: Duration,
    mut apply: impl FnMut() -> Result<(), CodecError>,
) -> Result<(), CodecError> {
    let mut retrying = None;
    loop {
        let Err(error) = apply() else { return Ok(()) };
        let (began, backoff) =
            retrying.get_or_insert_with(|| (Instant::now(), Backoff::new(FIRST_WAIT, WAIT_MAX)));
        if began.elapsed() >= total {
            return Err(error);
        }
        tokio::time::sleep(backoff.wait()).await;
    }
}

/// Exempts the message of a failure from the codecs. It must not quote any user data.
pub(crate) fn in_clear(failure: Failure) -> Failure {
    let attributes =
        EncodedAttributes { message: failure.message.clone(), stack_trace: String::new() };
    let mut attributes = encode(&attributes).expect("strings are valid JSON");
    attributes.metadata.insert(CLEAR.to_owned(), b"true".to_vec());
    Failure { encoded_attributes: Some(attributes), ..failure }
}

fn decode_failure(failure: &mut Failure) -> Result<(), CodecError> {
    if let Some(attributes) = failure.encoded_attributes.take() {
        let attributes: EncodedAttributes = decode(&attributes)?;
        failure.message = attributes.message;
        failure.stack_trace = attributes.stack_trace;
    }
    Ok(())
}

fn replace(
    payload: &mut Payload,
    change: impl FnOnce(Payload) -> Result<Payload, CodecError>,
) -> Result<(), CodecError> {
    *payload = change(std::mem::take(payload))?;
    Ok(())
}

impl From<DecodeError> for CodecError {
    fn from(error: DecodeError) -> Self {
        CodecError::Payload(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::workflowservice::v1::RespondActivityTaskFailedRequest;

    use super::*;
    use crate::failure;

    /// Appends a letter on encoding and removes it on decoding.
    struct Letter(u8);

    impl PayloadCodec for Letter {
        fn encode(&self, mut payload: Payload) -> Result<Payload, CodecError> {
            payload.data.push(self.0);
            Ok(payload)
        }

        fn decode(&self, mut payload: Payload) -> Result<Payload, CodecError> {
            match payload.data.pop() {
                Some(last) if last == self.0 => Ok(payload),
                last => Err(CodecError::Payload(format!("{last:?} is not {}", self.0))),
            }
        }
    }

    #[test]
    fn a_chain_decodes_in_reverse_and_covers_failure_messages() {
        let mut codecs = Codecs::default();
        codecs.push(Letter(b'a'));
        codecs.push(Letter(b'b'));
        let request = RespondActivityTaskFailedRequest {
            failure: Some(failure::plain("the card 1234 was declined", "PayError", false)),
            last_heartbeat_details: Some(crate::codec::encode_one("half").unwrap()),
            ..Default::default()
        };
        let mut sent = request.clone();
        codecs.encode(&mut sent).unwrap();
        assert!(sent.last_heartbeat_details.as_ref().unwrap().payloads[0].data.ends_with(b"ab"));
        assert_eq!(sent.failure.as_ref().unwrap().message, ENCODED);
        codecs.decode(&mut sent).unwrap();
        assert_eq!(sent, request);
    }

    #[test]
    fn a_failure_in_clear_passes_no_codec() {
        let mut codecs = Codecs::default();
        codecs.push(Letter(b'a'));
        let failure = failure::plain("a codec failed", "Codec", true);
        let mut sent = in_clear(failure.clone());
        codecs.encode(&mut sent).unwrap();
        assert_eq!(sent, in_clear(failure.clone()));
        codecs.decode(&mut sent).unwrap();
        assert_eq!(sent, failure);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_codec_is_retried_for_a_while() {
        for (failures, succeeds) in [(0, true), (3, true), (100, false)] {
            let mut calls = 0;
            let apply = || {
                calls += 1;
                if calls > failures { Ok(()) } else { Err(CodecError::Payload("503".into())) }
            };
            assert_eq!(retry_codecs(CODEC_RETRY_MIN, apply).await.is_ok(), succeeds);
        }
    }
}
