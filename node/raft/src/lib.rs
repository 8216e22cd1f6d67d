//! The replicated log of a node: the groups of openraft, the connections to its peers, and the directory that says whose
//! log it is. Nothing here knows the meaning of an entry.

pub mod data_dir;
pub mod groups;
pub mod health;
pub mod transport;
