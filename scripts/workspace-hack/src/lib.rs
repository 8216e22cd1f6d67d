//! Feature unification for the workspace. The manifest is all there is to it, and
//! `cargo hakari generate` writes most of that; see `.config/hakari.toml`.
//!
//! Cargo resolves the features of a dependency from the packages that a command selects. Without
//! this crate, `cargo run`, `cargo test` and `cargo test -p NAME` would each compile their own
//! variant of `syn`, `tokio` and everything that depends on them. This crate enables the union of
//! those features, and is part of every such command:
//!
//! - `cargo run` and `cargo test` select it as a member of the workspace;
//! - `cargo test -p NAME` reaches it as a dev-dependency of `NAME`.
//!
//! It is never a normal dependency. Published crates and `cargo build -p everlog-cli`, which builds
//! packages, therefore get no test-only feature such as tokio's `test-util`.
//!
//! `cargo x features` checks that the union is complete.
