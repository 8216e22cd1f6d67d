//! The secret with which all nodes sign the tokens that they hand out.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A cluster gets it before its first namespace. Until then it is all zeros.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(pub [u8; 32]);

impl SigningKey {
    pub fn is_set(&self) -> bool {
        *self != SigningKey::default()
    }
}

/// No log shows it.
impl fmt::Debug for SigningKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SigningKey")
    }
}
