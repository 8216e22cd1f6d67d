//! The one method that answers with a stream: a page of events after the other.
//!
//! Each page is a call of its own, so a role that is revoked or a token that expires ends the stream. The next page
//! is read only when the caller has taken the last one.

use std::sync::Arc;

use bytes::Bytes;
use everlog_proto::events::v1::ReadEventsRequest;
use futures::{StreamExt as _, stream::BoxStream};
use http::{HeaderMap, header::AUTHORIZATION};
use prost::Message as _;
use tonic::Status;

use super::{ask, caller};
use crate::{
    Shared,
    call::{Answer, encode},
    grpc::wire,
};
use everlog_common::tls::Remote;

pub(crate) const PATH: &str = "/everlog.events.v1.EventService/StreamEvents";
/// Of one namespace at one node. Each may hold a page in memory.
const STREAMS_MAX: usize = 100;
/// A stream keeps its request and its credentials.
const KEPT_BYTES_MAX: usize = 256 << 10;

/// As much of a page as leads to the next one.
#[derive(prost::Message)]
struct PageEnd {
    #[prost(string, tag = "2")]
    cursor: String,
}

/// The pages of a stream. The first comes at once; an error is the last.
pub(crate) async fn pages(
    shared: Arc<Shared>,
    remote: Remote,
    headers: &HeaderMap,
    message: Bytes,
) -> Result<BoxStream<'static, Answer>, Status> {
    let credentials = headers.get(AUTHORIZATION).cloned();
    if message.len() + credentials.as_ref().map_or(0, |value| value.len()) > KEPT_BYTES_MAX {
        return Err(Status::resource_exhausted(format!("the request has more than {KEPT_BYTES_MAX} bytes")));
    }
    let request = ReadEventsRequest::decode(message).map_err(|error| wire::malformed(&error))?;
    let headers = credentials.into_iter().map(|value| (AUTHORIZATION, value)).collect();
    let mut reader =
        Reader { shared, remote, headers, request: ReadEventsRequest { wait: false, ..request } };
    let first = reader.next().await?;
    let counted =
        reader.shared.rates.wait(&reader.request.namespace, PATH, STREAMS_MAX).ok_or_else(|| {
            Status::resource_exhausted(format!("the namespace has {STREAMS_MAX} streams at this node"))
        })?;
    let rest = futures::stream::try_unfold((reader, counted), |(mut reader, counted)| async move {
        let backend = reader.shared.backend.clone();
        let page = tokio::select! {
            biased;
            () = backend.stopping() => Err(Status::unavailable("this node is stopping, try another one")),
            page = reader.next() => page,
        };
        page.map(|page| Some((page, (reader, counted))))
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
    async fn next(&mut self) -> Answer {
        let caller = caller(&self.shared, PATH, &self.headers, &self.remote).await?;
        let (shared, remote) = (self.shared.clone(), self.remote.clone());
        let page = ask(shared, caller, remote, PATH, &self.headers, encode(&self.request)).await?;
        let end = PageEnd::decode(page.clone()).map_err(|error| Status::internal(error.to_string()))?;
        (self.request.cursor, self.request.wait) = (end.cursor, true);
        Ok(page)
    }
}
