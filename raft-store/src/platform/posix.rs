//! The fallbacks for macOS and other systems. `linux.rs` documents the functions.

use std::{
    fs::File,
    num::NonZeroU64,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use super::ResidentMemory;

pub(super) const DESCRIPTORS: &str = "/dev/fd";
/// `OPEN_MAX` of macOS, which may reject a higher soft limit although it reports no hard limit.
pub const DESCRIPTORS_MAX: u64 = 10_240;

pub(crate) fn read_cached(_: &File, _offset: u64, _: &mut [u8]) -> bool {
    false
}

pub(crate) fn allocate(_file: &File, _bytes: u64) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

pub(crate) fn evict(_: &File, _offset: u64, _bytes: Option<NonZeroU64>) {}

pub(crate) fn creation_time(path: &Path) -> Option<Duration> {
    path.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()
}

/// Does nothing: in POSIX, `nice` would slow down the whole process.
pub(crate) fn lower_thread_priority(_niceness: i32) {}

pub fn resident_memory() -> Option<ResidentMemory> {
    None
}

pub fn cpu_time() -> Option<Duration> {
    None
}

pub fn cpu_limit_cores() -> Option<f64> {
    None
}

pub fn available_memory_bytes() -> Option<u64> {
    None
}
