//! The encoding of a block of an SSTable or of the value log: compressed and checksummed.
//!
//! ```text
//! crc32c of the rest u32 | uncompressed bytes u32 | LZ4( content )
//! ```

const HEADER_BYTES: usize = 8;

/// Appends the encoding of `content` to `out`.
pub(super) fn encode(content: &[u8], out: &mut Vec<u8>) {
    let from = out.len();
    out.resize(from + HEADER_BYTES + lz4_flex::block::get_maximum_output_size(content.len()), 0);
    let (header, compressed) = out[from..].split_at_mut(HEADER_BYTES);
    header[4..].copy_from_slice(&(content.len() as u32).to_le_bytes());
    let bytes = lz4_flex::block::compress_into(content, compressed).expect("the buffer has the maximum size");
    out.truncate(from + HEADER_BYTES + bytes);
    let crc = crc32c::crc32c(&out[from + 4..]);
    out[from..from + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the content of a block, or `None` if it is corrupt.
pub(super) fn decode(stored: &[u8]) -> Option<Vec<u8>> {
    let (crc, checked) = stored.split_first_chunk()?;
    if crc32c::crc32c(checked) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (bytes, compressed) = checked.split_first_chunk()?;
    let mut content = vec![0; u32::from_le_bytes(*bytes) as usize];
    let found = lz4_flex::block::decompress_into(compressed, &mut content).ok()?;
    (found == content.len()).then_some(content)
}
