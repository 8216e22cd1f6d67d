//! The end of an SSTable: its meta block and its footer, each stored twice.

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use bincode::Options as _;
use bytes::Buf as _;
use serde::{Deserialize, Serialize};

use super::{Index, Properties, SsTable, damaged, filter::Filter};
use crate::{
    CodecError, Corruption, Error,
    disk::DiskFile,
    lsm::{KeyRange, Watermark, Watermarks, cache::CacheId},
};

const MAGIC: &[u8; 8] = b"EVERSST5";
pub(super) const FOOTER_BYTES: usize = 8 + 4 + 4 + MAGIC.len();
/// The zeros between two copies.
pub(super) const GAP_BYTES: usize = 4 << 10;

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
        let (meta_block, _) = read_meta_block(&name, &*file, bytes)?;
        let decoded = decode(&meta_block);
        let (meta_block, erased) =
            decoded.map_err(|error| damaged(Corruption::MetaBlock(error)))?;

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
            erased,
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
        };

        let encoded = encode(&meta_block, &self.properties.erased);
        let encoded = encoded.map_err(|error| damaged(&self.name, Corruption::MetaBlock(error)))?;
        let crc = crc32c::crc32c(&encoded);
        let at = *meta_block.index.offsets.last().expect("a writer begins with the offset 0");
        self.index = meta_block.index;
        self.filters = meta_block.filters;

        let fields = [&at.to_le_bytes()[..], &crc.to_le_bytes()].concat();
        let footer = [&fields[..], &crc32c::crc32c(&fields).to_le_bytes(), MAGIC].concat();
        let gap = [0; GAP_BYTES];
        let end = [&encoded[..], &gap, &encoded, &footer, &gap, &footer].concat();

        let failed = |error| Error::io(self.name.clone())(error);
        self.bytes = at + end.len() as u64;
        self.file.write_at(at, &end).map_err(failed)?;
        self.file.set_bytes(self.bytes).map_err(failed)
    }
}

fn format() -> impl bincode::Options {
    bincode::DefaultOptions::new().with_fixint_encoding()
}

fn encode(meta_block: &MetaBlock, erased: &Erased) -> bincode::Result<Vec<u8>> {
    let mut encoded = format().serialize(meta_block)?;
    if *erased != Erased::default() {
        format().serialize_into(&mut encoded, erased)?;
    }
    Ok(encoded)
}

fn decode(encoded: &[u8]) -> bincode::Result<(MetaBlock, Erased)> {
    let meta_block: MetaBlock = format().allow_trailing_bytes().deserialize(encoded)?;
    let erased = match &encoded[format().serialized_size(&meta_block)? as usize..] {
        [] => Erased::default(),
        rest => format().deserialize(rest)?,
    };
    Ok((meta_block, erased))
}

/// Reads the meta block of a file. Also returns whether both copies of it and of the footer are
/// intact.
pub(super) fn read_meta_block(
    name: &str,
    file: &dyn DiskFile,
    bytes: u64,
) -> Result<(Vec<u8>, bool), Error> {
    let read = |at: u64, bytes: u64| {
        let mut content = vec![0; bytes as usize];
        file.read_at(at, &mut content).map(|_| content).map_err(Error::io(name))
    };

    let footers_at = bytes.checked_sub((2 * FOOTER_BYTES + GAP_BYTES) as u64);
    let footers_at = footers_at.ok_or_else(|| damaged(name, Corruption::Truncated))?;
    let footers = [footers_at, bytes - FOOTER_BYTES as u64].map(|at| {
        let footer = read(at, FOOTER_BYTES as u64)?;
        parse_footer(&footer).ok_or_else(|| damaged(name, Corruption::Footer))
    });
    let has_both_footers = footers.iter().all(Result::is_ok);
    let [first, second] = footers;
    let (at, crc) = first.or(second)?;

    let both_bytes =
        footers_at.checked_sub(at).and_then(|bytes| bytes.checked_sub(GAP_BYTES as u64));
    let copy_bytes = both_bytes.ok_or_else(|| damaged(name, Corruption::MetaBlockOffset))? / 2;
    let [first, second] = [at, footers_at - copy_bytes].map(|at| {
        let copy = read(at, copy_bytes)?;
        if crc32c::crc32c(&copy) != crc {
            return Err(damaged(name, Corruption::MetaBlockChecksum));
        }
        Ok(copy)
    });

    let is_intact = has_both_footers && first.is_ok() && second.is_ok();
    Ok((first.or(second)?, is_intact))
}

/// The offset and the checksum of the meta block, unless the footer is corrupt.
pub(super) fn parse_footer(footer: &[u8]) -> Option<(u64, u32)> {
    let (mut fields, crc) = footer.strip_suffix(MAGIC)?.split_last_chunk()?;
    (crc32c::crc32c(fields) == u32::from_le_bytes(*crc))
        .then(|| (fields.get_u64_le(), fields.get_u32_le()))
}
