//! `Debug` for `Payload`: only its data, in Base64, truncated if it is long.

use std::fmt;

use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::api::common::v1::Payload;

const SHOWN_BYTES_MAX: usize = 63;

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.data.get(..SHOWN_BYTES_MAX) {
            Some(beginning) if self.data.len() > SHOWN_BYTES_MAX => {
                write!(f, "[{}.. {} bytes]", BASE64_STANDARD.encode(beginning), self.data.len())
            }
            _ => write!(f, "[{}]", BASE64_STANDARD.encode(&self.data)),
        }
    }
}
