"""Cross-replay: our Rust crate and the official Python and Rust SDKs read each other's histories."""
