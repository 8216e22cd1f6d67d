//! [gRPC framing over HTTP/2], on encoded messages.
//!
//! Messages are not decoded here, unlike in tonic's generated servers: a request may have to be
//! forwarded unchanged, and responses with history are assembled from stored bytes. Error texts are
//! those of grpc-go, which Temporal uses, because clients match on some of them.
//!
//! [gRPC framing over HTTP/2]: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md

use bytes::Bytes;
use everlog_common::offload::offload;
use futures::{StreamExt as _, stream::BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use tonic::{Status, body::Body};

use crate::{
    admission::in_flight::{Receiving, RequestPermit},
    grpc::gzip,
    status,
};

/// Smaller responses, such as most tasks, are not worth compressing: they fit into about one
/// initial TCP window, and the compressor clears its large tables for each message.
const COMPRESSED_BYTES_MIN: usize = 16 << 10;
/// The factor by which a compressed request is assumed to grow. At worst gzip reaches 1,032, so a
/// request that counts as small by this factor takes a few milliseconds.
const EXPANSION_ASSUMED: usize = 16;
/// Most clients accept 16 KiB of headers. An error text of Temporal's maximum length fits, with its
/// details.
const HEADERS_BYTES_MAX: usize = 16_000;
/// The overhead that HTTP/2 counts per header, in addition to its name and value.
const HEADER_BYTES: usize = 32;
/// The frame prefix: a compression flag and a 4-byte length.
const PREFIX_BYTES: usize = 5;

const GRPC_CONTENT_TYPE: &str = "application/grpc";
const GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The message compression of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Identity,
    Gzip,
}

impl Encoding {
    /// Returns the request's encoding, which is also used for the response.
    pub fn of(headers: &HeaderMap) -> Result<Encoding, Status> {
        match headers.get(GRPC_ENCODING).map(HeaderValue::as_bytes) {
            None | Some(b"" | b"identity") => Ok(Encoding::Identity),
            Some(b"gzip") => Ok(Encoding::Gzip),
            // Truncated, because the caller is not authenticated yet, and may never read the error.
            Some(other) => Err(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding \"{:.24}\"",
                String::from_utf8_lossy(other)
            ))),
        }
    }
}

/// Returns whether the request has a gRPC content type.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    content_type.is_some_and(|value| value.starts_with(GRPC_CONTENT_TYPE.as_bytes()))
}

/// Reads and decompresses the message of a unary request, reserving the bytes that arrive.
pub async fn read(
    body: Body,
    encoding: Encoding,
    bytes_max: usize,
    permit: &mut RequestPermit,
) -> Result<Bytes, Status> {
    let mut body = body;
    let mut receiving = Receiving::default();
    let mut received_bytes = 0;
    let mut prefix = [0; PREFIX_BYTES];
    let mut length = None;

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|status| Status::cancelled(status.to_string()))?;
        let Ok(data) = frame.into_data() else { continue };

        // The prefix itself may be split across frames.
        for (into, byte) in prefix.iter_mut().skip(received_bytes).zip(data.iter()) {
            *into = *byte;
        }
        received_bytes += data.len();

        if length.is_none() && received_bytes >= PREFIX_BYTES {
            length = Some(announced_length(&prefix, bytes_max)?);
        }
        if length.is_some_and(|length| received_bytes > PREFIX_BYTES + length) {
            return Err(Status::internal("grpc: a unary call carries one message"));
        }
        receiving.push(&data, permit);
    }

    if length.is_none_or(|length| received_bytes != PREFIX_BYTES + length) {
        return Err(Status::internal("unexpected EOF"));
    }
    let message = receiving.finish()?.slice(PREFIX_BYTES..);

    match (prefix[0], encoding) {
        (0, _) => Ok(message),
        (1, Encoding::Gzip) => {
            let expanded = message.len().saturating_mul(EXPANSION_ASSUMED);
            offload(expanded, || decompress(&message, bytes_max)).await
        }
        (1, Encoding::Identity) => {
            Err(Status::internal("grpc: compressed flag set with identity or empty encoding"))
        }
        (flag, _) => {
            Err(Status::internal(format!("grpc: received unexpected payload format {flag}")))
        }
    }
}

fn announced_length(received: &[u8], bytes_max: usize) -> Result<usize, Status> {
    let length = u32::from_be_bytes([received[1], received[2], received[3], received[4]]) as usize;
    check_length(length, bytes_max)?;
    Ok(length)
}

/// Fails with grpc-go's error, by which SDKs recognize a message that is too large.
pub(crate) fn check_length(length: usize, bytes_max: usize) -> Result<(), Status> {
    if length > bytes_max {
        let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}

fn decompress(message: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let decompressed = gzip::decompress(message, bytes_max).map_err(|error| {
        Status::internal(format!("grpc: failed to decompress the received message: {error}"))
    })?;
    if decompressed.len() > bytes_max {
        let text =
            format!("grpc: received message after decompression larger than max {bytes_max}");
        return Err(Status::resource_exhausted(text));
    }
    Ok(decompressed.into())
}

/// Builds the response of a successful unary call.
pub async fn response(message: &Bytes, encoding: Encoding) -> Response<Body> {
    let mut framed = Vec::with_capacity(PREFIX_BYTES + message.len());
    // The prefix is filled in below, when the length is known.
    framed.extend([0; PREFIX_BYTES]);
    let compress = encoding == Encoding::Gzip && message.len() >= COMPRESSED_BYTES_MIN;
    if compress {
        offload(message.len(), || gzip::compress(message, &mut framed)).await;
        // An unread response is charged by its length.
        framed.shrink_to_fit();
    } else {
        framed.extend_from_slice(message);
    }

    let length = framed.len() - PREFIX_BYTES;
    let Ok(announced) = u32::try_from(length) else {
        return rejection(&Status::resource_exhausted(format!(
            "grpc: message too large: {length} bytes"
        )));
    };
    framed[0] = u8::from(compress);
    framed[1..PREFIX_BYTES].copy_from_slice(&announced.to_be_bytes());

    let trailers = async {
        let mut trailers = HeaderMap::new();
        trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
        Some(Ok(trailers))
    };
    let mut response =
        Response::new(Body::new(Full::new(Bytes::from(framed)).with_trailers(trailers)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(GRPC_CONTENT_TYPE));
    headers.insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    if encoding == Encoding::Gzip {
        headers.insert(GRPC_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Builds a streaming response. An error in `messages` becomes the trailers.
pub fn stream(messages: BoxStream<'static, Result<Bytes, Status>>) -> Response<Body> {
    let frames = messages.map(|message| {
        Ok::<_, Status>(match message {
            Ok(message) => {
                let length = (message.len() as u32).to_be_bytes();
                Frame::data(Bytes::from([&[0][..], &length, &message].concat()))
            }
            Err(status) => {
                let mut trailers = rejection(&status).into_parts().0.headers;
                trailers.remove(CONTENT_TYPE);
                Frame::trailers(trailers)
            }
        })
    });

    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(GRPC_CONTENT_TYPE));
    response
}

/// Builds the response of a failed call.
pub fn rejection(status: &Status) -> Response<Body> {
    fitted(status).into_http()
}

/// Truncates the text and the details of an error, which are sent as headers, to what clients accept.
///
/// Oversized headers, which Temporal can send, would make the client lose this error and every
/// other call on the connection.
pub(super) fn fitted(status: &Status) -> Status {
    let fits = |status: &Status| {
        header_bytes(status.clone().into_http::<()>().headers()) <= HEADERS_BYTES_MAX
    };

    let mut fitted = status.clone();
    let mut kept = HEADERS_BYTES_MAX;
    while !fits(&fitted) && kept > 0 {
        kept /= 2;
        fitted = status::shortened(status, kept, kept);
    }
    fitted
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use everlog_common::tenant::Tenant;
    use tonic::Code;

    use super::*;
    use crate::admission::in_flight::InFlightBytes;

    fn permit() -> RequestPermit {
        InFlightBytes::default().begin(Tenant::Unnamed)
    }

    fn framed(flag: u8, message: &[u8]) -> Body {
        let mut bytes = vec![flag];
        bytes.extend((message.len() as u32).to_be_bytes());
        bytes.extend(message);
        Body::new(Full::new(Bytes::from(bytes)))
    }

    fn gzip(message: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        gzip::compress(message, &mut frame);
        frame
    }

    #[tokio::test]
    async fn a_message_may_be_as_large_as_the_limit_and_no_larger() {
        for (length, allowed) in [(9, true), (10, true), (11, false)] {
            let read =
                read(framed(0, &vec![7; length]), Encoding::Identity, 10, &mut permit()).await;
            assert_eq!(read.is_ok(), allowed, "{length}");
            if let Err(status) = read {
                assert_eq!(status.code(), Code::ResourceExhausted);
                assert_eq!(status.message(), "grpc: received message larger than max (11 vs. 10)");
            }
        }
    }

    #[tokio::test]
    async fn a_message_over_the_budget_is_rejected_only_at_its_end() {
        let budget = InFlightBytes::new(0);
        let (mut all, mut permit) = (budget.begin(Tenant::Unnamed), budget.begin(Tenant::Unnamed));
        all.add(budget.capacity() * 3 / 4).unwrap();
        let (sender, frames) = futures::channel::mpsc::unbounded();
        sender.unbounded_send(framed(0, &vec![0; 1 << 20]).frame().await.unwrap()).unwrap();
        let body = Body::new(StreamBody::new(frames));
        let mut reading = Box::pin(read(body, Encoding::Identity, 1 << 20, &mut permit));
        assert!(futures::poll!(&mut reading).is_pending());
        drop(sender);
        assert_eq!(reading.await.unwrap_err().code(), Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn a_decompression_bomb_is_rejected() {
        let bomb = gzip(&vec![0; 100_000]);
        assert!(bomb.len() < 1000);
        let read_bomb =
            read(framed(1, &bomb), Encoding::Gzip, 1000, &mut permit()).await.unwrap_err();
        assert_eq!(read_bomb.code(), Code::ResourceExhausted);
        let read = read(framed(1, &gzip(&vec![5; 1000])), Encoding::Gzip, 1000, &mut permit())
            .await
            .unwrap();
        assert_eq!(read, vec![5; 1000]);
    }

    #[tokio::test]
    async fn a_malformed_frame_is_rejected() {
        let rejected = [
            (Body::empty(), Encoding::Identity),
            (Body::new(Full::new(Bytes::from_static(&[0, 0, 0]))), Encoding::Identity),
            (Body::new(Full::new(Bytes::from_static(&[0, 0, 0, 0, 9, 1]))), Encoding::Identity),
            (Body::new(Full::new(Bytes::from_static(&[0, 0, 0, 0, 1, 1, 1]))), Encoding::Identity),
            (framed(1, &gzip(b"x")), Encoding::Identity),
            (framed(1, b"no gzip"), Encoding::Gzip),
            (framed(7, b"x"), Encoding::Identity),
        ];
        for (body, encoding) in rejected {
            assert_eq!(
                read(body, encoding, 100, &mut permit()).await.unwrap_err().code(),
                Code::Internal
            );
        }
    }

    #[tokio::test]
    async fn a_response_is_compressed_if_the_request_was() {
        for (length, encoding, flag) in [
            (COMPRESSED_BYTES_MIN, Encoding::Identity, 0),
            (COMPRESSED_BYTES_MIN, Encoding::Gzip, 1),
            (COMPRESSED_BYTES_MIN - 1, Encoding::Gzip, 0),
        ] {
            let message = Bytes::from(vec![3; length]);
            let response = response(&message, encoding).await;
            assert_eq!(response.headers().contains_key(GRPC_ENCODING), encoding == Encoding::Gzip);
            let collected = response.into_body().collect().await.unwrap();
            assert_eq!(collected.trailers().unwrap()[GRPC_STATUS], "0");
            let bytes = collected.to_bytes();
            assert_eq!(bytes[0], flag);
            let again =
                read(Body::new(Full::new(bytes)), encoding, length, &mut permit()).await.unwrap();
            assert_eq!(again, message);
        }
    }

    #[test]
    fn an_error_fits_the_header_size_limit_of_clients() {
        let text = |character: &str| character.repeat(4_000 / character.len());
        let statuses = [
            status::not_found(text("x")),
            status::not_found(text("🦀")),
            status::namespace_not_found(&text("{")),
            Status::not_found("x".repeat(50_000)),
        ];
        for status in statuses {
            let response = rejection(&status);
            let bytes = header_bytes(response.headers());
            assert!((2_000..=HEADERS_BYTES_MAX).contains(&bytes), "{bytes}");
            let seen = Status::from_header_map(response.headers()).unwrap();
            assert_eq!(seen.code(), Code::NotFound);
            assert_eq!(seen.details().is_empty(), status.details().is_empty());
        }
    }

    #[test]
    fn an_unknown_compression_is_named() {
        let mut headers = HeaderMap::new();
        headers.insert(GRPC_ENCODING, HeaderValue::from_static("snappy"));
        let status = Encoding::of(&headers).unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(
            status.message(),
            "grpc: Decompressor is not installed for grpc-encoding \"snappy\""
        );
    }
}
