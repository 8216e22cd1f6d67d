//! `StreamEvents`, the only server-streaming method.
//!
//! Each page is a separate internal call, so a revoked role or an expired token terminates the
//! stream. The next page is read only when the client has consumed the previous one (backpressure).

use std::sync::Arc;

use bytes::Bytes;
use everlog_common::remote::Remote;
use everlog_proto::events::v1::ReadEventsRequest;
use futures::{StreamExt as _, stream::BoxStream};
use http::{HeaderMap, header::AUTHORIZATION};
use prost::Message as _;
use tonic::Status;

use super::{caller, invoke};
use crate::{
    call::{CallResult, encode},
    shared::Shared,
    status,
};

pub const PATH: &str = "/everlog.events.v1.EventService/StreamEvents";
/// The maximum number of streams per namespace and node. Each may hold a page in memory.
const STREAMS_MAX: usize = 100;
/// The maximum size of the request and credentials, which a stream keeps for its lifetime.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// The subset of `ReadEventsResponse` that is needed to request the next page.
#[derive(prost::Message)]
struct PageEnd {
    #[prost(string, tag = "2")]
    cursor: String,
}

/// Returns the stream of encoded pages. The first page does not wait for events; an error
/// terminates the stream.
pub async fn pages(
    shared: Arc<Shared>,
    remote: Remote,
    headers: &HeaderMap,
    message: Bytes,
) -> Result<BoxStream<'static, CallResult>, Status> {
    let credentials = headers.get(AUTHORIZATION).cloned();
    if message.len() + credentials.as_ref().map_or(0, |value| value.len()) > KEPT_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "the request has more than {KEPT_BYTES_MAX} bytes"
        )));
    }

    let request = ReadEventsRequest::decode(message).map_err(|error| status::malformed(&error))?;
    let headers = credentials.into_iter().map(|value| (AUTHORIZATION, value)).collect();
    let mut reader =
        Reader { shared, remote, headers, request: ReadEventsRequest { wait: false, ..request } };

    // Reading a page authorizes the caller, so only then does the stream count against the
    // namespace.
    let first = reader.next().await?;
    let permit = reader
        .shared
        .admission
        .waiting
        .try_acquire(&reader.request.namespace, PATH, STREAMS_MAX)
        .ok_or_else(|| {
            Status::resource_exhausted(format!(
                "the namespace has {STREAMS_MAX} open streams on this node, which is the limit"
            ))
        })?;

    let rest = futures::stream::try_unfold((reader, permit), |(mut reader, permit)| async move {
        let node = reader.shared.backend.node.clone();
        let page = tokio::select! {
            biased;
            () = node.stopping() => Err(Status::unavailable("this node is stopping, try another one")),
            page = reader.next() => page,
        };
        page.map(|page| Some((page, (reader, permit))))
    });
    Ok(futures::stream::iter([Ok(first)]).chain(rest).boxed())
}

struct Reader {
    shared: Arc<Shared>,
    remote: Remote,
    headers: HeaderMap,
    request: ReadEventsRequest,
}

impl Reader {
    async fn next(&mut self) -> CallResult {
        let caller = caller(&self.shared, PATH, &self.headers, &self.remote).await?;
        let request = encode(&self.request);
        let page =
            invoke(self.shared.clone(), caller, self.remote.clone(), PATH, &self.headers, request)
                .await?
                .into_body();

        let end =
            PageEnd::decode(page.clone()).map_err(|error| Status::internal(error.to_string()))?;
        self.request.cursor = end.cursor;
        self.request.wait = true;
        Ok(page)
    }
}
