//! What workflows can do, against a whole server.

mod cache;
mod cluster;
mod guide;
mod locals;
mod neighbours;
mod operations;
mod resets;
mod updates;
mod windows;
mod workflows;
