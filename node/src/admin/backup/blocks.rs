//! The container of a backup: a byte stream in checksummed LZ4 blocks.
//!
//! ```text
//! "EVERBAK1" | ( bytes u32 | checksum u64 | LZ4 block, with its uncompressed size )* | an empty block
//! ```
//!
//! A block's checksum is its XXH3, seeded with the checksum of the block before it. So a block is verified before it is
//! used, and cannot be moved or left out.

use std::io::{self, Cursor, Read, Write};

use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: &[u8; 8] = b"EVERBAK1";
/// The maximum uncompressed size of a block.
const BLOCK_BYTES_MAX: usize = 256 << 10;
/// The maximum size of a block that does not compress.
const STORED_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;

pub(super) struct BlockWriter<W> {
    to: W,
    block: Vec<u8>,
    checksum: u64,
}

impl<W: Write> BlockWriter<W> {
    pub(super) fn new(mut to: W) -> io::Result<Self> {
        to.write_all(MAGIC)?;
        Ok(Self { to, block: Vec::with_capacity(BLOCK_BYTES_MAX), checksum: 0 })
    }

    pub(super) fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some((head, rest)) = bytes.split_at_checked(BLOCK_BYTES_MAX - self.block.len()) {
            self.block.extend_from_slice(head);
            self.end_block()?;
            bytes = rest;
        }
        self.block.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.end_block()?;
        self.write_stored(&[])?;
        self.to.flush()
    }

    fn end_block(&mut self) -> io::Result<()> {
        let stored = lz4_flex::block::compress_prepend_size(&self.block);
        self.block.clear();
        self.write_stored(&stored)
    }

    fn write_stored(&mut self, stored: &[u8]) -> io::Result<()> {
        self.checksum = xxh3_64_with_seed(stored, self.checksum);
        self.to
            .write_all(&[&(stored.len() as u32).to_le_bytes()[..], &self.checksum.to_le_bytes()].concat())?;
        self.to.write_all(stored)
    }
}

/// Reads the stream. Reports its end only after the empty block, and only if nothing follows that.
pub(super) struct BlockReader<R> {
    from: R,
    stored: Vec<u8>,
    block: Cursor<Vec<u8>>,
    checksum: u64,
    has_ended: bool,
}

impl<R: Read> BlockReader<R> {
    pub(super) fn new(mut from: R) -> io::Result<Self> {
        if read_array(&mut from)? != *MAGIC {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the magic number is wrong"));
        }
        Ok(Self { from, stored: Vec::new(), block: Cursor::default(), checksum: 0, has_ended: false })
    }

    /// Verifies the remaining blocks without decompressing them.
    pub(super) fn skip_to_end(mut self) -> io::Result<()> {
        while self.read_stored()? {}
        Ok(())
    }

    /// Reads and verifies the next block. Returns false at the end.
    fn read_stored(&mut self) -> io::Result<bool> {
        if self.has_ended {
            return Ok(false);
        }
        let bytes = u32::from_le_bytes(read_array(&mut self.from)?) as usize;
        let checksum = u64::from_le_bytes(read_array(&mut self.from)?);
        if bytes > STORED_BYTES_MAX {
            return Err(invalid_block());
        }
        self.stored.resize(bytes, 0);
        self.from.read_exact(&mut self.stored)?;
        if xxh3_64_with_seed(&self.stored, self.checksum) != checksum
            || (bytes == 0 && self.from.read(&mut [0])? != 0)
        {
            return Err(invalid_block());
        }
        (self.checksum, self.has_ended) = (checksum, bytes == 0);
        Ok(!self.has_ended)
    }
}

impl<R: Read> Read for BlockReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.block.position() == self.block.get_ref().len() as u64 && self.read_stored()? {
            let sized = lz4_flex::block::uncompressed_size(&self.stored).ok();
            let (bytes, compressed) =
                sized.filter(|(bytes, _)| *bytes <= BLOCK_BYTES_MAX).ok_or_else(invalid_block)?;
            self.block =
                Cursor::new(lz4_flex::block::decompress(compressed, bytes).map_err(|_| invalid_block())?);
        }
        self.block.read(into)
    }
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid_block() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a block is invalid")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(content: &[u8]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut writer = BlockWriter::new(&mut file).unwrap();
        content.chunks(100_000).for_each(|part| writer.append(part).unwrap());
        writer.finish().unwrap();
        file
    }

    fn read(file: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        let read = BlockReader::new(file)?.read_to_end(&mut content);
        assert_eq!(BlockReader::new(file)?.skip_to_end().is_ok(), read.is_ok());
        read.map(|_| content)
    }

    #[test]
    fn incompressible_content_round_trips_at_block_boundaries() {
        let words = (0..BLOCK_BYTES_MAX as u64 / 4).map(|seed| xxh3_64_with_seed(&[], seed));
        let content: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        for bytes in [0, BLOCK_BYTES_MAX - 1, BLOCK_BYTES_MAX, BLOCK_BYTES_MAX + 1, content.len()] {
            assert!(read(&written(&content[..bytes])).unwrap() == content[..bytes], "{bytes} bytes");
        }
    }

    #[test]
    fn a_missing_block_and_trailing_bytes_are_detected() {
        let file = written(&vec![7; 2 * BLOCK_BYTES_MAX]);
        let first = 12 + u32::from_le_bytes(read_array(&mut &file[MAGIC.len()..]).unwrap()) as usize;
        assert!(read(&[MAGIC, &file[MAGIC.len() + first..]].concat()).is_err());
        assert!(read(&[&file[..], &[0]].concat()).is_err());
    }
}
