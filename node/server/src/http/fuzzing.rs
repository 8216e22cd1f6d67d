//! Entry points to private parsers, for the targets in `tests/fuzz`.

use prost_reflect::MessageDescriptor;

use super::json;
use crate::grpc::gzip;

/// Reads a JSON body as a message and writes it as JSON again. Returns `None` if either step rejects it.
pub fn transcode(kind: &MessageDescriptor, body: &str, shorthand: bool) -> Option<String> {
    let value = json::first_value(body).ok()??;
    let message = json::Reader::new(value.get(), shorthand).message(kind, value).ok()?;
    json::write(&message, shorthand).ok()
}

/// Decompresses a gRPC message. Returns `None` if it is corrupt.
pub fn decompress(frame: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    gzip::decompress(frame, bytes_max).ok()
}

/// Compresses a gRPC message.
pub fn compress(message: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    gzip::compress(message, &mut frame);
    frame
}
