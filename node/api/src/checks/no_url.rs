//! The interface of `url.rs` in a build without the Cargo feature `server`, which cannot call a URL: all are rejected.

use super::addresses::NO_HTTP;

pub(crate) fn scheme(_: &str) -> Result<String, String> {
    Err(NO_HTTP.to_owned())
}
