//! The encoding of a stream: records, in checksummed chunks.
//!
//! ```text
//! crc32c of the rest of this and all earlier chunks u32 | bytes of the blocks u32 | blocks | LZ4( records )
//! ```
//!
//! The records are a list in bincode. The last chunk has none.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::metadata::LogId;

/// A chunk ends with the record that crosses this size.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
const HEADER_BYTES: usize = 2 * size_of::<u32>();
/// LZ4 cannot compress by more than this factor.
const EXPANSION_MAX: usize = 256;

/// Stored in backups: append variants, and never reorder them.
#[derive(Serialize, Deserialize)]
pub(super) enum Record<'a> {
    /// Some of the sequence numbers of a group's rows, as a Roaring bitmap of 64 bits.
    Sequences {
        group: u64,
        #[serde(with = "serde_bytes")]
        bitmap: &'a [u8],
    },
    /// The checksum of a group's rows. It follows the last of their `Sequences`.
    Checksum { group: u64, checksum: u64 },
    /// The total size of the `Values` and the uncompressed `Block`s that follow.
    Size(u64),
    /// The next bytes of the separated values.
    Values(#[serde(with = "serde_bytes")] &'a [u8]),
    /// Likewise, as an encoded block: the next `bytes` of the chunk's blocks.
    Block {
        bytes: u32,
        #[serde(skip)]
        encoded: &'a [u8],
    },
    /// The group of the following rows, and the last sequence number that it has assigned.
    Group { group: u64, sequence: u64 },
    Row {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        sequence: u64,
        is_pointer: bool,
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// Like `Values`, for this many bytes that are lost. Their rows are sent all the same.
    Gap(u64),
    /// The [forks](crate::Lineage) of a snapshot's group.
    Forks(Vec<LogId>),
    /// The `Sequences` and the `Checksum` that follow omit the rows up to this sequence number.
    Floor { group: u64, sequence: u64 },
    /// A key that has no row. It is in key order with the rows.
    Tombstone(#[serde(with = "serde_bytes")] &'a [u8]),
    /// The index that a snapshot's group was [migrated at](crate::Store::migrated_at).
    MigratedAt(u64),
}

pub(super) struct ChunkWriter<'a> {
    send: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
    /// Space for the header, followed by the blocks.
    chunk: Vec<u8>,
    /// Space for `count`, followed by the records.
    records: Vec<u8>,
    count: u64,
    crc: u32,
}

impl<'a> ChunkWriter<'a> {
    pub(super) fn new(send: &'a mut dyn FnMut(Bytes) -> io::Result<()>) -> Self {
        ChunkWriter {
            send,
            chunk: empty_chunk(),
            records: vec![0; size_of::<u64>()],
            count: 0,
            crc: 0,
        }
    }

    pub(super) fn put(&mut self, record: &Record<'_>) -> io::Result<()> {
        if let Record::Block { encoded, .. } = record {
            self.chunk.extend_from_slice(encoded);
        }
        bincode::serialize_into(&mut self.records, record).map_err(io::Error::other)?;
        self.count += 1;

        if self.chunk.len() + self.records.len() >= CHUNK_BYTES {
            self.end_chunk()?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        if self.count > 0 {
            self.end_chunk()?;
        }
        self.end_chunk()
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::replace(&mut self.chunk, empty_chunk());
        let block_bytes = (chunk.len() - HEADER_BYTES) as u32;
        chunk[size_of::<u32>()..HEADER_BYTES].copy_from_slice(&block_bytes.to_le_bytes());

        self.records[..size_of::<u64>()].copy_from_slice(&self.count.to_le_bytes());
        chunk.extend_from_slice(&lz4_flex::block::compress_prepend_size(&self.records));
        self.records.truncate(size_of::<u64>());
        self.count = 0;

        let (crc, checked) = chunk.split_at_mut(size_of::<u32>());
        self.crc = crc32c::crc32c_append(self.crc, checked);
        crc.copy_from_slice(&self.crc.to_le_bytes());
        (self.send)(chunk.into())
    }
}

fn empty_chunk() -> Vec<u8> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
    chunk.resize(HEADER_BYTES, 0);
    chunk
}

/// The position of a reader in one stream.
#[derive(Default)]
pub struct ChunkReader {
    crc: u32,
    group: u64,
    is_complete: bool,
}

impl ChunkReader {
    /// Verifies the next chunk, and passes each record to `visit`, with the group that was named
    /// last.
    pub(super) fn read(
        &mut self,
        chunk: &[u8],
        mut visit: impl FnMut(u64, Record<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (crc, checked) = chunk.split_first_chunk().ok_or_else(damaged)?;
        self.crc = crc32c::crc32c_append(self.crc, checked);
        if self.crc != u32::from_le_bytes(*crc) {
            return Err(damaged());
        }

        let (mut blocks, records) = split(checked).ok_or_else(damaged)?;
        let records: Vec<Record<'_>> = bincode::deserialize(&records).map_err(|_| damaged())?;
        self.is_complete = records.is_empty();

        for mut record in records {
            match &mut record {
                Record::Block { bytes, encoded } => {
                    *encoded = blocks.split_off(..*bytes as usize).ok_or_else(damaged)?;
                }
                Record::Group { group, .. } => self.group = *group,
                _ => {}
            }
            visit(self.group, record)?;
        }
        Ok(())
    }

    /// Fails with `InvalidData` unless the last chunk was read.
    pub fn finish(self) -> io::Result<()> {
        if self.is_complete { Ok(()) } else { Err(damaged()) }
    }
}

/// The blocks and the decompressed records of a chunk without its checksum.
fn split(chunk: &[u8]) -> Option<(&[u8], Vec<u8>)> {
    let (block_bytes, rest) = chunk.split_first_chunk()?;
    let (blocks, sized) = rest.split_at_checked(u32::from_le_bytes(*block_bytes) as usize)?;
    let (bytes, compressed) = lz4_flex::block::uncompressed_size(sized).ok()?;
    if bytes / EXPANSION_MAX > compressed.len() {
        return None;
    }
    Some((blocks, lz4_flex::block::decompress(compressed, bytes).ok()?))
}

pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the stream of rows is damaged or incomplete")
}
