//! The secret with which all nodes sign the tokens they issue.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Set before the first namespace is registered, and all zeros until then.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(pub [u8; 32]);

impl SigningKey {
    pub fn is_set(&self) -> bool {
        *self != SigningKey::default()
    }
}

/// Omits the secret, to keep it out of logs.
impl fmt::Debug for SigningKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SigningKey")
    }
}
