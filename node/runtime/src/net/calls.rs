//! Accounting of each call of a public port, whatever its path, from its headers until its response
//! is written.
//!
//! A call is charged to the port's budget for unauthenticated callers, unless and until its handler
//! charges it to a tenant. Most calls are authenticated in their first poll, and never touch that
//! budget.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use everlog_api::delivery::Delivery;
use everlog_common::{
    remote::Remote,
    tenant::{CallPermits, Permit},
};
use futures::future::Either;
use http::{Request, Response, Version};
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Notify;
use tower::BoxError;

use super::unauthenticated::{EvictablePermit, Usage};

/// The memory of an unauthenticated call without its metadata: its task, its buffers and its small
/// message.
const CALL_BYTES: usize = 16 << 10;
/// The memory of a header field in addition to its name and value.
const FIELD_BYTES: usize = 100;
const HEALTH_CHECKS: [&str; 4] = ["/grpc.health.v1.Health/Check", "/healthz", "/livez", "/readyz"];
const EVICTED: &str = "too many unauthenticated calls are in flight on this node; retry later";
const UNREAD: &str =
    "the response was dropped, because too many earlier ones are unread; retry later";

/// Serves a request with `handler`. `unavailable` builds an error response in the port's protocol.
pub fn serve<R, B, F, H>(
    mut request: Request<R>,
    unavailable: fn(&str) -> Response<B>,
    handler: H,
) -> impl Future<Output = Result<Response<Charged<B>>, !>> + Send + use<R, B, F, H>
where
    H: FnOnce(Request<R>) -> F,
    F: Future<Output = Result<Response<B>, !>> + Send,
    B: Body + Send,
{
    let fields = request
        .headers()
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES);
    let uri = request.uri();
    let metadata_bytes = fields.sum::<usize>()
        + request.method().as_str().len()
        + uri.authority().map_or(0, |authority| authority.as_str().len())
        + uri.path_and_query().map_or(0, |path| path.as_str().len());
    let is_health_check = HEALTH_CHECKS.contains(&uri.path());

    let call_permits = Arc::new(CallPermits::new(metadata_bytes));
    request.extensions_mut().get_or_insert_default::<Remote>().call_permits = call_permits.clone();
    let usage: Arc<Usage> =
        request.extensions_mut().remove().expect("the connection adds its usage");
    let in_flight = usage.arrive(request.version() >= Version::HTTP_2);
    let call = handler(request);
    let payer = Payer { usage, call_permits };

    async move {
        let call = match in_flight {
            Some(in_flight) => {
                Either::Left(Box::pin(payer.usage.throttle(in_flight, is_health_check, call)))
            }
            None => Either::Right(call),
        };
        let response = payer.unless_evicted(CALL_BYTES + metadata_bytes, call).await;
        let response =
            response.ok_or(EVICTED).and_then(|Ok(response)| payer.admit(response).ok_or(UNREAD));
        Ok(response.unwrap_or_else(|why| unavailable(why).map(Charged::free)))
    }
}

/// The budgets that one call may be charged to.
#[derive(Clone)]
struct Payer {
    usage: Arc<Usage>,
    call_permits: Arc<CallPermits>,
}

/// The permit for bytes of a response, which is released on drop.
enum ResponsePermit {
    Tenant { _bytes: Permit, _call: Arc<CallPermits> },
    Unauthenticated { _bytes: EvictablePermit },
}

impl Payer {
    /// Runs a call, and charges `bytes` for as long as it waits without being authenticated.
    async fn unless_evicted<F: Future>(&self, bytes: usize, call: F) -> Option<F::Output> {
        let mut call = pin!(call);
        let mut eviction = None;
        poll_fn(|context| {
            let polled = call.as_mut().poll(context);
            if polled.is_ready() || self.call_permits.tenant().is_some() {
                eviction = None;
                return polled.map(Some);
            }
            eviction
                .get_or_insert_with(|| Box::pin(self.evicted(bytes)))
                .as_mut()
                .poll(context)
                .map(|()| None)
        })
        .await
    }

    async fn evicted(&self, bytes: usize) {
        let evict = Arc::new(Notify::new());
        let _permit = self.usage.hold_request(bytes, evict.clone());
        evict.notified().await;
    }

    /// Returns `None` if the response exceeds the tenant's share. Its tasks then return to their
    /// queues.
    fn admit<B: Body>(&self, mut response: Response<B>) -> Option<Response<Charged<B>>> {
        let delivery = response.extensions_mut().remove::<Arc<Delivery>>();
        let charged = self.charge(response);
        if let Some(delivery) = delivery {
            delivery.set_sent(charged.is_some());
        }
        charged
    }

    fn charge<B: Body>(&self, response: Response<B>) -> Option<Response<Charged<B>>> {
        if response.body().is_end_stream() {
            return Some(response.map(Charged::free));
        }

        let prepaid = match response.body().size_hint().lower() as usize {
            0 => None,
            bytes => Some((bytes, self.charge_bytes(bytes)?)),
        };
        let permit =
            self.call_permits.tenant().is_none().then(|| self.usage.hold_response(CALL_BYTES));
        Some(response.map(|body| Charged {
            body,
            payer: Some(self.clone()),
            prepaid,
            _call: permit,
        }))
    }

    fn charge_bytes(&self, bytes: usize) -> Option<ResponsePermit> {
        Some(match self.call_permits.tenant() {
            Some(_) => ResponsePermit::Tenant {
                _bytes: self.call_permits.try_acquire_response(bytes)?,
                _call: self.call_permits.clone(),
            },
            // A queued frame keeps the state of its stream in memory.
            None => ResponsePermit::Unauthenticated {
                _bytes: self.usage.hold_response(bytes.max(CALL_BYTES / 8)),
            },
        })
    }
}

/// A response body whose data is charged until the connection has written it.
pub struct Charged<B> {
    body: B,
    payer: Option<Payer>,
    /// The size and the permit of a body that is already in memory.
    prepaid: Option<(usize, ResponsePermit)>,
    _call: Option<EvictablePermit>,
}

struct ChargedData {
    data: Bytes,
    _permit: ResponsePermit,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl<B> Charged<B> {
    pub fn free(body: B) -> Self {
        Self { body, payer: None, prepaid: None, _call: None }
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for Charged<B> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, payer, prepaid, .. } = self.get_mut();
        let frame = ready!(Pin::new(body).poll_frame(context));
        Poll::Ready(frame.map(|frame| -> Result<_, axum::Error> {
            let frame = frame.map_err(axum::Error::new)?;
            let (Some(payer), Some(bytes)) = (payer, frame.data_ref().map(Bytes::len)) else {
                return Ok(frame);
            };

            let prepaid =
                prepaid.take().filter(|(paid, _)| *paid >= bytes).map(|(_, permit)| permit);
            let permit = prepaid
                .or_else(|| payer.charge_bytes(bytes))
                .ok_or_else(|| axum::Error::new(UNREAD))?;
            Ok(frame.map_data(|data| Bytes::from_owner(ChargedData { data, _permit: permit })))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
