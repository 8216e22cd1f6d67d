//! The end of an SSTable: its meta block and its footer, each stored twice.
//!
//! A meta block may take hundreds of megabytes, so its encoding is streamed.

use std::{
    io::{self, BufRead as _, BufReader, BufWriter, Read, Write},
    sync::{Arc, atomic::AtomicBool},
};

use bincode::Options as _;
use bytes::Buf as _;
use crc32c::{Crc32cReader, Crc32cWriter};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Index, Properties, SsTable, damaged, filter::Filter, prefixes::Prefixes};
use crate::{
    CodecError, Corruption, Error,
    disk::DiskFile,
    lsm::{KeyRange, Watermark, Watermarks, cache::CacheId},
};

const MAGIC: &[u8; 8] = b"EVERSST5";
pub(super) const FOOTER_BYTES: usize = 8 + 4 + 4 + MAGIC.len();
/// The zeros between two copies.
pub(super) const GAP_BYTES: usize = 4 << 10;
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Default, Serialize, Deserialize)]
struct MetaBlock {
    first: u64,
    last: u64,
    rows: u64,
    tombstones: u64,
    cleared: Vec<(Vec<u8>, Vec<u8>)>,
    watermarks: Vec<(u64, Vec<u8>)>,
    index: Index,
    /// The filter partitions, each with its first block.
    filters: Vec<(u32, Filter)>,
    references: Vec<(u64, u64)>,
    // These fields were added later, so the encoding may end before either.
    #[serde(skip)]
    erased: Erased,
    #[serde(skip)]
    prefixes: Option<Prefixes>,
}

/// The [erased](crate::lsm::erased) data that a table knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Erased {
    /// The ranges of keys that are not located yet.
    pub(crate) keys: Vec<(Vec<u8>, Vec<u8>)>,
    /// The tables from this checkpoint on may have erased rows.
    pub(crate) since: Option<u64>,
    /// The dead bytes in these ranges of the value log may be erased ones.
    pub(crate) addresses: Vec<(u64, u64)>,
}

impl SsTable {
    /// Opens a complete file, reading only its footer and meta block.
    pub(crate) fn open(name: String, file: Arc<dyn DiskFile>) -> Result<SsTable, Error> {
        let failed = |error| Error::io(name.clone())(error);
        let damaged = |what| damaged(&name, what);

        let bytes = file.bytes().map_err(failed)?;
        let ([first, second], _) = find_copies(&name, &*file, bytes)?;
        let meta_block = first.decode(&name).or_else(|_| second.decode(&name))?;

        let watermarks = meta_block
            .watermarks
            .iter()
            .map(|(group, watermark)| Ok((*group, Watermark::decode(watermark)?)));
        let watermarks: Result<Watermarks, CodecError> = watermarks.collect();
        let cleared = meta_block.cleared.into_iter().map(|(from, to)| KeyRange { from, to });
        let properties = Properties {
            first: meta_block.first,
            last: meta_block.last,
            cleared: cleared.collect(),
            watermarks: watermarks.map_err(|error| damaged(Corruption::Watermark(error)))?,
            erased: meta_block.erased,
        };

        Ok(SsTable {
            id: CacheId::new(),
            name,
            file,
            properties,
            rows: meta_block.rows,
            tombstones: meta_block.tombstones,
            bytes,
            index: meta_block.index,
            filters: meta_block.filters,
            prefixes: meta_block.prefixes,
            references: meta_block.references.into_iter().map(|(start, end)| start..end).collect(),
            damage: None,
            is_damaged: AtomicBool::new(false),
            is_erased: AtomicBool::new(false),
            bad_blocks: Mutex::default(),
        })
    }

    /// Replaces the properties of the table, keeping its rows.
    pub(crate) fn with(mut self, properties: Properties) -> Result<SsTable, Error> {
        self.properties = properties;
        self.write_meta_block()?;
        Ok(self)
    }

    pub(super) fn write_meta_block(&mut self) -> Result<(), Error> {
        let watermarks = self
            .properties
            .watermarks
            .iter()
            .map(|(group, watermark)| Ok((*group, watermark.encode()?.to_vec())));
        let watermarks: Result<_, CodecError> = watermarks.collect();
        let cleared =
            self.properties.cleared.iter().map(|range| (range.from.clone(), range.to.clone()));
        let meta_block = MetaBlock {
            first: self.properties.first,
            last: self.properties.last,
            rows: self.rows,
            tombstones: self.tombstones,
            cleared: cleared.collect(),
            watermarks: watermarks
                .map_err(|error| damaged(&self.name, Corruption::Watermark(error)))?,
            index: std::mem::take(&mut self.index),
            filters: std::mem::take(&mut self.filters),
            references: self.references.iter().map(|range| (range.start, range.end)).collect(),
            erased: self.properties.erased.clone(),
            prefixes: self.prefixes.take(),
        };

        let written = write_end(&*self.file, &meta_block);
        self.index = meta_block.index;
        self.filters = meta_block.filters;
        self.prefixes = meta_block.prefixes;
        self.bytes = written.map_err(Error::io(self.name.clone()))?;
        Ok(())
    }
}

fn format() -> impl bincode::Options + Copy {
    bincode::DefaultOptions::new().with_fixint_encoding()
}

/// Writes all that follows the blocks, and returns the size of the file.
fn write_end(file: &dyn DiskFile, meta_block: &MetaBlock) -> io::Result<u64> {
    let at = *meta_block.index.offsets.last().expect("a writer begins with the offset 0");
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, FileCursor { file, at });
    let gap = [0; GAP_BYTES];

    let mut first = Crc32cWriter::new(&mut out);
    encode(meta_block, &mut first)?;
    let crc = first.crc32c();
    out.write_all(&gap)?;
    encode(meta_block, &mut out)?;

    let fields = [&at.to_le_bytes()[..], &crc.to_le_bytes()].concat();
    let footer = [&fields[..], &crc32c::crc32c(&fields).to_le_bytes(), MAGIC].concat();
    out.write_all(&[&footer[..], &gap, &footer].concat())?;

    let end = out.into_inner()?.at;
    file.set_bytes(end)?;
    Ok(end)
}

fn encode(meta_block: &MetaBlock, out: &mut impl Write) -> io::Result<()> {
    let fields = (meta_block, &meta_block.erased);
    let encoded = match &meta_block.prefixes {
        Some(prefixes) => format().serialize_into(out, &(fields, prefixes)),
        None => format().serialize_into(out, &fields),
    };
    encoded.map_err(|error| match *error {
        // The caller must recognize a full disk.
        bincode::ErrorKind::Io(error) => error,
        other => io::Error::other(other),
    })
}

/// Reads or writes a file sequentially.
struct FileCursor<'a> {
    file: &'a dyn DiskFile,
    at: u64,
}

impl Read for FileCursor<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(self.at, into).inspect(|bytes| self.at += *bytes as u64)
    }
}

impl Write for FileCursor<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.at, bytes)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One of the two copies of a meta block.
struct MetaBlockCopy<'a> {
    file: &'a dyn DiskFile,
    at: u64,
    bytes: u64,
    crc: u32,
}

impl MetaBlockCopy<'_> {
    fn reader(&self) -> BufReader<Crc32cReader<io::Take<FileCursor<'_>>>> {
        let content = FileCursor { file: self.file, at: self.at }.take(self.bytes);
        BufReader::with_capacity(BUFFER_BYTES, Crc32cReader::new(content))
    }

    /// Reads the rest of the copy, and compares the checksum.
    fn verify(
        &self,
        name: &str,
        mut reader: BufReader<Crc32cReader<impl Read>>,
    ) -> Result<(), Error> {
        io::copy(&mut reader, &mut io::sink()).map_err(Error::io(name))?;
        if reader.get_ref().crc32c() != self.crc {
            return Err(damaged(name, Corruption::MetaBlockChecksum));
        }
        Ok(())
    }

    fn decode(&self, name: &str) -> Result<MetaBlock, Error> {
        // A corrupt length must not reach the decoder, which would allocate for it.
        self.verify(name, self.reader())?;

        let failed = |error: bincode::Error| match *error {
            bincode::ErrorKind::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Error::io(name)(error)
            }
            _ => damaged(name, Corruption::MetaBlock(error)),
        };

        let format = format().with_limit(self.bytes);
        let mut reader = self.reader();
        let mut meta_block: MetaBlock = format.deserialize_from(&mut reader).map_err(failed)?;
        if !reader.fill_buf().map_err(Error::io(name))?.is_empty() {
            meta_block.erased = format.deserialize_from(&mut reader).map_err(failed)?;
        }
        if reader.fill_buf().map_err(Error::io(name))?.is_empty() {
            // Its gathered rows have no origins either, so any dead byte may be a copy of one.
            meta_block.erased = Erased::everything();
        } else {
            meta_block.prefixes = Some(format.deserialize_from(&mut reader).map_err(failed)?);
        }

        self.verify(name, reader)?;
        Ok(meta_block)
    }
}

/// Fails unless both copies of a file's meta block and of its footer are intact.
pub(super) fn verify_end(name: &str, file: &dyn DiskFile, bytes: u64) -> Result<(), Error> {
    let (copies, has_both_footers) = find_copies(name, file, bytes)?;
    match copies.map(|copy| copy.verify(name, copy.reader())) {
        [Ok(()), Ok(())] if has_both_footers => Ok(()),
        [Err(_), Err(error)] => Err(error),
        _ => Err(damaged(name, Corruption::MetaBlockCopy)),
    }
}

/// Finds the copies of a file's meta block, without reading them. Also returns whether both footers
/// are intact.
fn find_copies<'a>(
    name: &str,
    file: &'a dyn DiskFile,
    bytes: u64,
) -> Result<([MetaBlockCopy<'a>; 2], bool), Error> {
    let footers_at = bytes.checked_sub((2 * FOOTER_BYTES + GAP_BYTES) as u64);
    let footers_at = footers_at.ok_or_else(|| damaged(name, Corruption::Truncated))?;
    let footers = [footers_at, bytes - FOOTER_BYTES as u64].map(|at| {
        let mut footer = [0; FOOTER_BYTES];
        file.read_at(at, &mut footer).map_err(Error::io(name))?;
        parse_footer(&footer).ok_or_else(|| damaged(name, Corruption::Footer))
    });
    let has_both_footers = footers.iter().all(Result::is_ok);
    let [first, second] = footers;
    let (at, crc) = first.or(second)?;

    let both_bytes =
        footers_at.checked_sub(at).and_then(|bytes| bytes.checked_sub(GAP_BYTES as u64));
    let copy_bytes = both_bytes.ok_or_else(|| damaged(name, Corruption::MetaBlockOffset))? / 2;
    let copy = |at| MetaBlockCopy { file, at, bytes: copy_bytes, crc };
    Ok(([copy(at), copy(footers_at - copy_bytes)], has_both_footers))
}

/// The offset and the checksum of the meta block, unless the footer is corrupt.
pub(super) fn parse_footer(footer: &[u8]) -> Option<(u64, u32)> {
    let (mut fields, crc) = footer.strip_suffix(MAGIC)?.split_last_chunk()?;
    (crc32c::crc32c(fields) == u32::from_le_bytes(*crc))
        .then(|| (fields.get_u64_le(), fields.get_u32_le()))
}
