//! A backup file: a header, and the chunks of one stream of rows from each source node.
//!
//! ```text
//! "EVERBAK2" | header frame | chunk frame* | empty frame
//! frame      bytes u32 | stream u64 | checksum u64 | content
//! ```
//!
//! The header is JSON. A checksum is the XXH3 of the content, seeded with the stream and the
//! checksum of the frame before it. So a frame is verified before it is used, and cannot be moved
//! or left out.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
};

use anyhow::{Context, Result, anyhow, ensure};
use everlog_raft::data_dir::UnreadableFormat;
use everlog_raft_store::{BackupEnd, ChunkReader, Verifier};
use everlog_state::base::backup_mark::BackupMark;
use everlog_types::{feature_level::FEATURE_LEVEL, time::Time};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The start of a file, which the version of this container follows.
const MAGIC: &[u8; 7] = b"EVERBAK";
const VERSION: u8 = b'2';
pub(super) const PREFIX: &str = "everlog-";
pub(super) const SUFFIX: &str = ".backup";
const FOREIGN: &str = "not an Everlog backup";
const DAMAGED: &str = "the backup is damaged or incomplete";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Header {
    /// The format version of the rows, which is that of the data directory.
    pub format_version: u32,
    pub release: String,
    pub cluster_id: String,
    pub feature_level: u32,
    /// The time of the cut.
    pub time: Time,
    /// By shard.
    pub ends: Vec<BackupEnd>,
    /// The name of the base backup, if this one is incremental.
    pub base: Option<String>,
    /// Why this backup is full, although an incremental one was wanted.
    pub full_because: Option<String>,
    /// A random number, which is part of the backup's [mark](BackupMark).
    pub id: u64,
    /// An estimate of the size of a full backup at this time.
    pub stored_bytes: u64,
    /// Whether the schedule has taken it. The schedule deletes no other.
    #[serde(default)]
    pub is_scheduled: bool,
    /// The time of the latest backup before which data may have been deleted on request.
    #[serde(default)]
    pub follows_deletion: Time,
}

/// The start of an incremental backup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Base {
    Backup(Box<Header>),
    /// There is none, for this reason.
    Missing(String),
}

impl Header {
    /// Fails unless this build can restore the backup.
    pub(super) fn check_readable(&self) -> Result<()> {
        let Header { format_version, feature_level, release, .. } = self;
        UnreadableFormat::check(*format_version)
            .map_err(|format| anyhow!("the backup {format}"))?;
        ensure!(
            *feature_level <= FEATURE_LEVEL,
            "the backup has feature level {feature_level}, and this build reads up to \
             {FEATURE_LEVEL}; use Everlog {release}, which wrote it, or a later version"
        );
        Ok(())
    }

    pub(super) fn mark(&self) -> BackupMark {
        BackupMark { time: self.time, id: self.id }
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
    pub rows: u64,
    /// The bytes of history that it lacks, because no replica had them.
    pub lost_bytes: u64,
}

pub(super) struct Writer<W> {
    to: W,
    checksum: u64,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(mut to: W, header: &Header) -> io::Result<Self> {
        to.write_all(&[&MAGIC[..], &[VERSION]].concat())?;
        let mut writer = Writer { to, checksum: 0 };
        writer.frame(0, &serde_json::to_vec(header)?)?;
        Ok(writer)
    }

    pub(super) fn chunk(&mut self, stream: u64, chunk: &[u8]) -> io::Result<()> {
        assert!(!chunk.is_empty(), "an empty frame ends the file");
        self.frame(stream, chunk)
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.frame(0, &[])?;
        self.to.flush()
    }

    fn frame(&mut self, stream: u64, content: &[u8]) -> io::Result<()> {
        let bytes = u32::try_from(content.len()).map_err(io::Error::other)?;
        self.checksum = xxh3_64_with_seed(content, self.checksum ^ stream);
        self.to.write_all(
            &[&bytes.to_le_bytes()[..], &stream.to_le_bytes(), &self.checksum.to_le_bytes()]
                .concat(),
        )?;
        self.to.write_all(content)
    }
}

pub(super) struct Reader<R> {
    from: R,
    checksum: u64,
    /// The content of the last frame.
    content: Vec<u8>,
}

impl<R: Read> Reader<R> {
    pub(super) fn new(from: R) -> Result<(Header, Self)> {
        let mut reader = Reader { from, checksum: 0, content: Vec::new() };
        ensure!(reader.array().context(FOREIGN)? == *MAGIC, FOREIGN);
        let [version] = reader.array().context(DAMAGED)?;
        ensure!(
            version >= VERSION,
            "the backup is older than format 20. {}",
            UnreadableFormat::IMPORT_ADVICE
        );
        ensure!(version == VERSION, "the backup has a later format; use the build that wrote it");

        reader.frame().context(DAMAGED)?;
        Ok((serde_json::from_slice(&reader.content).context(DAMAGED)?, reader))
    }

    /// Reads the next chunk, with its stream. The file is known to be complete only once this
    /// returns `None`.
    pub(super) fn chunk(&mut self) -> Result<Option<(u64, &[u8])>> {
        let stream = self.frame().context(DAMAGED)?;
        if self.content.is_empty() {
            ensure!(self.from.read(&mut [0]).context(DAMAGED)? == 0, DAMAGED);
            return Ok(None);
        }
        Ok(Some((stream, &self.content)))
    }

    /// Reads and verifies a frame, and returns its stream.
    fn frame(&mut self) -> Result<u64> {
        let bytes = u64::from(u32::from_le_bytes(self.array()?));
        let stream = u64::from_le_bytes(self.array()?);
        let checksum = u64::from_le_bytes(self.array()?);

        // The buffer grows with the bytes that exist, since their number is not yet verified.
        self.content.clear();
        let read = self.from.by_ref().take(bytes).read_to_end(&mut self.content)?;
        self.checksum = xxh3_64_with_seed(&self.content, self.checksum ^ stream);
        ensure!(read as u64 == bytes && self.checksum == checksum, "a frame is invalid");
        Ok(stream)
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// Reads a whole backup, verifies its checksums, and passes its rows to the verifier of its chain.
pub(super) fn verify(from: impl Read, verifier: &mut Verifier) -> Result<Summary> {
    let lost_before = verifier.lost_bytes();
    let (header, mut reader) = Reader::new(from)?;
    let mut streams = BTreeMap::<u64, ChunkReader>::new();
    let mut rows = 0;
    while let Some((stream, chunk)) = reader.chunk()? {
        rows += verifier.read(streams.entry(stream).or_default(), chunk).context(DAMAGED)?;
    }
    streams.into_values().try_for_each(ChunkReader::finish).context(DAMAGED)?;
    Ok(Summary { header, rows, lost_bytes: verifier.lost_bytes() - lost_before })
}

#[cfg(test)]
mod tests {
    use super::*;

    type Content = (Header, Vec<(u64, Vec<u8>)>);

    fn content() -> Content {
        let header = Header {
            format_version: 5,
            release: "1.2.3".into(),
            cluster_id: "id".into(),
            feature_level: 1,
            ends: vec![BackupEnd { index: 3, sequence: 9, migrated_at: 0 }],
            base: None,
            full_because: None,
            id: 4,
            stored_bytes: 8,
            is_scheduled: false,
            follows_deletion: Time(0),
            time: Time(7),
        };
        (header, vec![(1, b"first".into()), (3, b"second".into())])
    }

    fn written(is_finished: bool) -> Vec<u8> {
        let ((header, chunks), mut bytes) = (content(), Vec::new());
        let mut writer = Writer::new(&mut bytes, &header).unwrap();
        chunks.iter().for_each(|(stream, chunk)| writer.chunk(*stream, chunk).unwrap());
        if is_finished {
            writer.finish().unwrap();
        }
        bytes
    }

    fn read(bytes: &[u8]) -> Result<Content> {
        let (header, mut reader) = Reader::new(bytes)?;
        let mut chunks = Vec::new();
        while let Some((stream, chunk)) = reader.chunk()? {
            chunks.push((stream, chunk.to_vec()));
        }
        Ok((header, chunks))
    }

    #[test]
    fn a_backup_round_trips() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/backup-2.bin");
        for bytes in [everlog_state::testing::golden_file(path, || written(true)), written(true)] {
            assert_eq!(read(&bytes).unwrap(), content());
        }
    }

    #[test]
    fn an_older_format_is_rejected_by_its_number() {
        let (older, _) = content();
        let error = older.check_readable().unwrap_err().to_string();
        assert!(error.contains("has format version 5"), "{error}");
        assert!(Header { format_version: 20, ..older }.check_readable().is_ok());
    }

    #[test]
    fn corruption_is_always_detected() {
        assert!(read(&written(false)).is_err());
        let bytes = written(true);
        assert!((0..bytes.len()).all(|end| read(&bytes[..end]).is_err()));
        assert!(read(&[&bytes[..], &[0]].concat()).is_err());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&flipped).is_err(), "bit {bit}");
        }
    }
}
