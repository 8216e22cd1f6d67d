//! A segment: a preallocated file with a header, then records, then zeros.

use std::{io, sync::Arc};

use crate::{
    disk::{Disk, DiskFile, SYNC_EVERY_BYTES},
    mutant::{self, Bug},
};

pub(crate) const DIR: &str = "log";
const MAGIC: &[u8; 8] = b"EVERLOG1";
/// One page, so that the first record is page-aligned.
pub(crate) const HEADER_BYTES: u64 = 4096;
const NAME_PREFIX: &str = "segment-";
const UNFINISHED_PREFIX: &str = "new-";
const FIXED_BYTES: usize = MAGIC.len() + 8;

pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The preallocated size.
    pub(crate) bytes: u64,
}

/// The location of a record. Segment 0 means that it is not yet written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: u32,
}

impl Location {
    pub(crate) fn is_written(&self) -> bool {
        self.segment != 0
    }
}

pub(crate) fn path(number: u64) -> String {
    format!("{DIR}/{NAME_PREFIX}{number:016}")
}

/// The number of a segment with this file name.
pub(crate) fn number(name: &str) -> Option<u64> {
    name.strip_prefix(NAME_PREFIX)?.parse().ok()
}

/// Whether this is the file of a segment that was never finished.
pub(crate) fn is_unfinished(name: &str) -> bool {
    name.starts_with(UNFINISHED_PREFIX)
}

/// Creates a zero-filled segment under a temporary name, and renames it when it is complete.
pub(crate) fn create(disk: &dyn Disk, number: u64, bytes: u64) -> io::Result<Segment> {
    let unfinished = format!("{DIR}/{UNFINISHED_PREFIX}{number:016}");
    let made = fill(disk, &unfinished, number, bytes);
    if made.is_err() {
        // Free the space, which matters most when the disk is full.
        let _ = disk.remove(&unfinished);
    }
    let file = made?;
    disk.rename(&unfinished, &path(number))?;
    if !mutant::is(Bug::NoDirSync) {
        disk.sync_dir(DIR)?;
    }
    Ok(Segment { number, file, bytes })
}

fn fill(disk: &dyn Disk, name: &str, number: u64, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(name)?;
    file.write_at(0, &header(number))?;
    let mut filled = HEADER_BYTES;
    loop {
        let end = bytes.min(filled + SYNC_EVERY_BYTES);
        file.preallocate(filled, end)?;
        file.sync_data()?;
        if end == bytes {
            return Ok(file);
        }
        filled = end;
    }
}

fn header(number: u64) -> Vec<u8> {
    let mut header = vec![0; HEADER_BYTES as usize];
    header[..MAGIC.len()].copy_from_slice(MAGIC);
    header[MAGIC.len()..FIXED_BYTES].copy_from_slice(&number.to_le_bytes());
    let crc = crc32c::crc32c(&header[..FIXED_BYTES]);
    header[FIXED_BYTES..FIXED_BYTES + 4].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Whether `bytes` starts with the valid header of segment number `expected`.
pub(crate) fn is_header(bytes: &[u8], expected: u64) -> bool {
    bytes.starts_with(&header(expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_matches_the_golden_file() {
        let golden = crate::tests::golden::check("segment-1.bin", &header(5));
        assert!(is_header(&golden, 5));
    }
}
