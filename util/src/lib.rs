//! Utilities that the server and the client share.
