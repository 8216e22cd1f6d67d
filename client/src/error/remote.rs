//! Failures whose Rust type is unknown.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An untyped failure received from the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteError {
    /// The failure type.
    pub kind: String,
    /// The failure message.
    pub message: String,
    /// Whether the failure is retryable.
    pub retryable: bool,
    /// The underlying failure, if any.
    pub cause: Option<Box<RemoteError>>,
}

impl fmt::Display for RemoteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.kind, self.message)
        }
    }
}

impl std::error::Error for RemoteError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.as_deref().map(|cause| cause as _)
    }
}
