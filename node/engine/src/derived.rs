//! Derived rows: visibility, problems and usage. They follow from the states, by rules that a
//! release may change.
//!
//! They are written in the same batch as their state, so that a list sees every acknowledged write.
//! Three things let the rules change:
//!
//! - Each block has a [`Version`], so that replicas of different releases use the same rules.
//! - Each state has a [`footprint`] with the rows that it has written. Rows are deleted by that,
//!   and never by computing what they should have been.
//! - A [`rebuild`] moves a block to a new version in small log entries, while it serves requests.

pub mod footprint;
mod list;
pub mod problem;
pub mod rebuild;
#[cfg(test)]
pub(crate) mod scenarios;
pub mod size;
mod source;
pub mod unarchived;
#[cfg(any(test, feature = "testing"))]
mod verify;
mod version;

#[cfg(any(test, feature = "testing"))]
pub use self::verify::verify;
pub use self::{
    source::{Source, update},
    version::{Progress, Version},
};
