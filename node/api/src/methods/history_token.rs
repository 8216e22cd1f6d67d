//! The token with which a caller requests the next page of a history.

use everlog_state::base::codec;
use serde::{Deserialize, Serialize};
use tonic::Status;

/// A history page token: the position of the next page.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) run_id: String,
    pub(crate) next: i64,
    order: u8,
    /// In the history of a replay, the last event to return.
    pub(crate) replay_end: Option<i64>,
    pub(crate) origin: Origin,
}

/// The response that had the first page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    Read,
    WorkflowTask,
    QueryTask,
}

const TOKEN_KIND: u8 = b'P';
const TOKEN_VERSION: u8 = 1;
pub(crate) const FORWARD: u8 = 0;
pub(crate) const BACKWARD: u8 = 1;

impl Token {
    pub(crate) fn forward(run_id: &str, next: i64) -> Token {
        Token {
            run_id: run_id.to_owned(),
            next,
            order: FORWARD,
            replay_end: None,
            origin: Origin::Read,
        }
    }

    pub(crate) fn of_replay(self, replay_end: Option<i64>) -> Token {
        Token { replay_end, ..self }
    }

    pub(crate) fn with_origin(self, origin: Origin) -> Token {
        Token { origin, ..self }
    }

    pub(crate) fn backward(run_id: &str, next: i64) -> Token {
        Token {
            run_id: run_id.to_owned(),
            next,
            order: BACKWARD,
            replay_end: None,
            origin: Origin::Read,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(TOKEN_KIND, TOKEN_VERSION, self)
    }

    /// Decodes a request's token, if it has one. The token must match the request's run id and
    /// direction.
    pub(crate) fn from_request(
        bytes: &[u8],
        run_id: &str,
        order: u8,
    ) -> Result<Option<Token>, Status> {
        if bytes.is_empty() {
            return Ok(None);
        }

        let token: Option<Token> = codec::decode(TOKEN_KIND, TOKEN_VERSION, bytes).ok();
        let Some(token) = token.filter(|token| token.order == order && token.next > 0) else {
            return Err(Status::invalid_argument("Invalid NextPageToken."));
        };
        if !run_id.is_empty() && run_id != token.run_id {
            return Err(Status::invalid_argument(
                "RunId in the request does not match the NextPageToken.",
            ));
        }
        Ok(Some(token))
    }
}

#[cfg(test)]
mod tests {
    use everlog_state::testing::{Sampler, check_golden};

    use super::*;

    #[test]
    fn the_token_encoding_is_stable() {
        const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/history-token-1.bin");
        let decode = |bytes: &[u8]| codec::decode(TOKEN_KIND, TOKEN_VERSION, bytes);
        check_golden(PATH, Sampler::make::<Token>, Token::encode, decode);
    }
}
