//! Codecs, one after the other, over whole messages.

use std::sync::Arc;

use everlog_proto::api::common::v1::Payload;
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::{Value, change_values};
use prost::{DecodeError, Name};
use serde::{Deserialize, Serialize};

use super::{CLEAR, CodecError, PayloadCodec, decode, encode};

/// The text of a failure whose own text is encoded, as the official SDKs write it.
const ENCODED: &str = "Encoded failure";

/// The codecs of a client, the one that is closest to the values first.
#[derive(Clone, Default)]
pub(crate) struct Codecs(Vec<Arc<dyn PayloadCodec>>);

/// The texts of a failure, under the names that the official SDKs give them.
#[derive(Serialize, Deserialize)]
struct Texts {
    message: String,
    #[serde(default)]
    stack_trace: String,
}

impl Codecs {
    pub(crate) fn push(&mut self, codec: impl PayloadCodec) {
        self.0.push(Arc::new(codec));
    }

    /// Changes a message on its way to the cluster.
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
            Value::Failure(failure) => self.hide(failure),
        })
    }

    /// Changes a message from the cluster back.
    pub(crate) fn decode<M: prost::Message + Name + Default>(
        &self,
        message: &mut M,
    ) -> Result<(), CodecError> {
        if self.0.is_empty() {
            return Ok(());
        }
        change_values(message, &mut |value| match value {
            Value::Payload(payload) if payload.metadata.contains_key(CLEAR) => Ok(()),
            Value::Payload(payload) => {
                self.0.iter().rev().try_for_each(|codec| replace(payload, |payload| codec.decode(payload)))
            }
            Value::Failure(failure) => show(failure),
        })
    }

    /// The text of an error, for a field of the API that no codec covers. It may quote values.
    pub(crate) fn in_clear(&self, text: &str) -> String {
        if self.0.is_empty() { text } else { ENCODED }.to_owned()
    }

    fn encode_payload(&self, payload: &mut Payload) -> Result<(), CodecError> {
        self.0.iter().try_for_each(|codec| replace(payload, |payload| codec.encode(payload)))
    }

    fn hide(&self, failure: &mut Failure) -> Result<(), CodecError> {
        if failure.encoded_attributes.is_some() {
            return Ok(());
        }
        let message = std::mem::replace(&mut failure.message, ENCODED.to_owned());
        let mut texts = encode(&Texts { message, stack_trace: std::mem::take(&mut failure.stack_trace) })?;
        self.encode_payload(&mut texts)?;
        failure.encoded_attributes = Some(texts);
        Ok(())
    }
}

fn show(failure: &mut Failure) -> Result<(), CodecError> {
    if let Some(texts) = failure.encoded_attributes.take() {
        Texts { message: failure.message, stack_trace: failure.stack_trace } = decode(&texts)?;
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

    /// Adds a letter, and takes it off again.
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
    fn a_chain_is_undone_from_its_end_and_covers_the_texts_of_errors() {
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
}
