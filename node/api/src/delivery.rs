//! The [deliveries](everlog_engine::delivery) of the calls whose responses may carry tasks.
//!
//! The node that the worker has called begins a [`Delivery`] for each attempt of such a call. If the
//! attempt fails, as when a leader fails, the caller cancels or the port rejects the response for its
//! size, the delivery is abandoned and its tasks return to their queues.
//!
//! An abandoned delivery has reached no worker, so even an activity with a single attempt returns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use everlog_state::base::token::DeliveryId;
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::backend::Matching;

/// The metadata key with which a forwarded call names its delivery.
pub(crate) const DELIVERY_ID: &str = "everlog-delivery-id";

/// One attempt to bring tasks to a worker. It is abandoned if it is dropped before it is sent.
///
/// A response that may carry tasks has it as an extension, in an [`Arc`].
pub struct Delivery {
    matching: Arc<dyn Matching>,
    id: DeliveryId,
    /// Another node has begun it, and decides about its outcome.
    is_forwarded: bool,
    is_sent: AtomicBool,
}

impl Delivery {
    /// Begins a delivery, or continues the one that the metadata of a forwarded call names.
    ///
    /// Never pass a client's metadata: with the id, it could return the tasks of others.
    pub(crate) fn begin(matching: Arc<dyn Matching>, forwarded: Option<&MetadataMap>) -> Delivery {
        let named = forwarded.and_then(|metadata| metadata.get(DELIVERY_ID));
        let named = named.and_then(|id| id.to_str().ok()).and_then(DeliveryId::of);
        let id = named.unwrap_or_else(|| matching.begin_delivery());
        Delivery { matching, id, is_forwarded: named.is_some(), is_sent: AtomicBool::new(false) }
    }

    pub(crate) fn id(&self) -> DeliveryId {
        self.id
    }

    /// Notes that the response carries the workflow task with this token.
    pub(crate) fn add_task(&self, token: &[u8]) {
        self.matching.add_to_delivery(self.id, token);
    }

    /// Names this delivery in the metadata of a forwarded call.
    pub(crate) fn propagate(&self, metadata: &mut MetadataMap) {
        metadata.insert(DELIVERY_ID, self.id.request_id().parse().expect("it is ASCII"));
    }

    /// Sets whether the response has left this node, so that a worker may have its tasks.
    pub fn set_sent(&self, is_sent: bool) {
        self.is_sent.store(is_sent, Ordering::Relaxed);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !*self.is_sent.get_mut() {
            self.matching.abandon_delivery(self.id);
        } else if !self.is_forwarded {
            self.matching.finish_delivery(self.id);
        }
    }
}

/// The delivery of a call's current attempt. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct DeliverySlot(Arc<Mutex<Option<Arc<Delivery>>>>);

impl DeliverySlot {
    pub(crate) fn set(&self, delivery: Delivery) {
        self.replace(Some(Arc::new(delivery)));
    }

    pub(crate) fn get(&self) -> Option<Arc<Delivery>> {
        self.0.lock().clone()
    }

    pub(crate) fn abandon(&self) {
        self.replace(None);
    }

    /// Marks the delivery as sent, and returns it.
    pub(crate) fn send(&self) -> Option<Arc<Delivery>> {
        self.replace(None).inspect(|delivery| delivery.set_sent(true))
    }

    fn replace(&self, delivery: Option<Arc<Delivery>>) -> Option<Arc<Delivery>> {
        std::mem::replace(&mut self.0.lock(), delivery)
    }
}
