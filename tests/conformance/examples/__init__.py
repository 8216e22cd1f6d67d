"""The examples of our Rust crate, against the server under test and against Temporal."""
