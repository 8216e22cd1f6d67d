//! A backup file: a header and records, stored in [blocks](super::blocks).
//!
//! ```text
//! header as JSON | key | value | key | value | ... | an empty key
//! ```
//!
//! Each part is prefixed with its length as a little-endian `u32`. In a full backup, the records are rows, in any
//! order. In an incremental backup they are the positions and payloads of log entries.

use std::io::{self, Read, Write};

use anyhow::{Context, Result, ensure};
use everlog_engine::{base::time::Time, cluster::FEATURE_LEVEL};
use everlog_raft::data_dir::FORMAT_VERSION;
use serde::{Deserialize, Serialize};

use super::blocks::{BlockReader, BlockWriter};

pub(super) const PREFIX: &str = "everlog-";
pub(super) const SUFFIX: &str = ".backup";
const FOREIGN: &str = "not an Everlog backup";
/// Memory for a part is reserved up to this size before it is read.
const RESERVED_BYTES_MAX: u64 = 4 << 20;
const DAMAGED: &str = "the backup is damaged or incomplete";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Header {
    /// The format version of the rows, which is that of the data directory.
    #[serde(rename = "form")]
    pub format_version: u32,
    pub release: String,
    pub cluster_id: String,
    pub feature_level: u32,
    /// The time of the cut.
    pub time: Time,
    /// By shard.
    pub ends: Vec<End>,
    /// The name of the base backup, if this one is incremental.
    pub base: Option<String>,
}

/// The last log entry of a shard that a backup includes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct End {
    pub index: u64,
    /// `None` if the entry had been purged from the log.
    pub hash: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct EntryKey {
    pub(super) shard: u16,
    pub(super) index: u64,
    pub(super) term: u64,
}

impl Header {
    /// Fails unless this build can restore the backup.
    pub(super) fn check_readable(&self) -> Result<()> {
        let Header { format_version, feature_level, release, .. } = self;
        ensure!(
            *format_version == FORMAT_VERSION && *feature_level <= FEATURE_LEVEL,
            "the backup has format version {format_version} and feature level {feature_level}, but this build reads \
             format version {FORMAT_VERSION} up to feature level {FEATURE_LEVEL}; use the build of Everlog {release} \
             that wrote it"
        );
        Ok(())
    }

    /// Returns the backup's file name.
    pub fn name(&self) -> String {
        format!("{PREFIX}{}{SUFFIX}", self.time.proto().to_string().replace([':', '-'], ""))
    }
}

/// The result of reading a whole backup.
#[derive(Debug)]
pub struct Summary {
    pub header: Header,
    /// The number of rows or log entries.
    pub records: u64,
}

pub(super) struct Writer<W: Write>(BlockWriter<W>);

impl<W: Write> Writer<W> {
    pub(super) fn new(to: W, header: &Header) -> io::Result<Self> {
        let mut writer = Writer(BlockWriter::new(to)?);
        writer.part(&serde_json::to_vec(header)?)?;
        Ok(writer)
    }

    pub(super) fn record(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.part(key)?;
        self.part(value)
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.part(&[])?;
        self.0.finish()
    }

    fn part(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
        self.0.append(bytes)
    }
}

pub(super) struct Reader<R>(BlockReader<R>);

impl<R: Read> Reader<R> {
    pub(super) fn new(from: R) -> Result<(Header, Self)> {
        let mut reader = Reader(BlockReader::new(from).context(FOREIGN)?);
        Ok((serde_json::from_slice(&reader.part()?).context(DAMAGED)?, reader))
    }

    /// Reads the next record. The file is known to be complete only once this returns `None`.
    pub(super) fn record(&mut self) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let key = self.part()?;
        if key.is_empty() {
            ensure!(self.0.read(&mut [0]).context(DAMAGED)? == 0, DAMAGED);
            return Ok(None);
        }
        Ok(Some((key, self.part()?)))
    }

    fn part(&mut self) -> Result<Vec<u8>> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).context(DAMAGED)?;
        let length = u64::from(u32::from_le_bytes(length));
        let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX) as usize);
        let read = self.0.by_ref().take(length).read_to_end(&mut bytes).context(DAMAGED)?;
        ensure!(read as u64 == length, DAMAGED);
        Ok(bytes)
    }
}

/// Verifies only the checksums of a whole backup, which is about as fast as reading it.
pub(super) fn verify_checksums(from: impl Read) -> Result<()> {
    BlockReader::new(from).context(FOREIGN)?.skip_to_end().context(DAMAGED)
}

/// Reads all records of a backup, and verifies them.
pub fn verify(from: impl Read) -> Result<Summary> {
    let ((header, mut reader), mut records) = (Reader::new(from)?, 0);
    while reader.record()?.is_some() {
        records += 1;
    }
    Ok(Summary { header, records })
}

#[cfg(test)]
mod tests {
    use super::*;

    type Content = (Header, Vec<(Vec<u8>, Vec<u8>)>);

    fn content() -> Content {
        let header = Header {
            format_version: 5,
            release: "1.2.3".into(),
            cluster_id: "id".into(),
            feature_level: 1,
            ends: vec![End { index: 3, hash: Some(9) }],
            base: None,
            time: Time(7),
        };
        (header, vec![(b"empty".into(), Vec::new()), (b"key".into(), b"value".into())])
    }

    fn written(is_finished: bool) -> Vec<u8> {
        let ((header, rows), mut bytes) = (content(), Vec::new());
        let mut writer = Writer::new(&mut bytes, &header).unwrap();
        rows.iter().for_each(|(key, value)| writer.record(key, value).unwrap());
        if is_finished {
            writer.finish().unwrap()
        } else {
            drop(writer)
        }
        bytes
    }

    fn read(bytes: &[u8]) -> Result<Content> {
        let (header, mut reader) = Reader::new(bytes)?;
        Ok((header, std::iter::from_fn(|| reader.record().transpose()).collect::<Result<_>>()?))
    }

    #[test]
    fn a_backup_round_trips() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/backup-1.bin");
        for bytes in [everlog_engine::testing::golden_file(path, || written(true)), written(true)] {
            assert_eq!(read(&bytes).unwrap(), content());
        }
    }

    #[test]
    fn an_older_format_is_rejected_by_its_number() {
        let (older, _) = content();
        let error = older.check_readable().unwrap_err().to_string();
        assert!(error.contains("has format version 5"), "{error}");
        assert!(Header { format_version: FORMAT_VERSION, ..older }.check_readable().is_ok());
    }

    #[test]
    fn the_entry_key_format_is_stable() {
        let key = bincode::serialize(&EntryKey { shard: 1, index: 2, term: 3 }).unwrap();
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/backup-entry-key-1.bin");
        assert_eq!(everlog_engine::testing::golden_file(path, || key.clone()), key);
    }

    #[test]
    fn corruption_is_always_detected() {
        assert!(read(&written(false)).is_err());
        let bytes = written(true);
        assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&flipped).is_err() && verify_checksums(&flipped[..]).is_err(), "bit {bit}");
        }
    }
}
