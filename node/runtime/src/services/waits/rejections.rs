//! The rejected calls that each node remembers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_engine::wait::rejections::{self, Rejection, Rejections};
use everlog_types::{id::NamespaceId, key::WorkflowKey};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::gather;
use crate::drivers::{
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// Cloning is cheap.
#[derive(Clone, Default)]
pub struct RejectedCalls(Arc<Mutex<Rejections>>);

impl RejectedCalls {
    pub fn lock(&self) -> MutexGuard<'_, Rejections> {
        self.0.lock()
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ListRejections(BTreeSet<NamespaceId>);

rpcs! { ListRejections => Vec<Rejection>; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) -> RejectedCalls {
    let calls = RejectedCalls::default();
    handlers.add(
        &(context.clock.clone(), calls.clone()),
        async |(clock, calls), ListRejections(namespace_ids)| {
            Ok(calls.lock().list(clock.time(), &namespace_ids))
        },
    );
    calls
}

/// The latest rejection for each workflow of some namespaces, on the nodes that reply.
pub(super) async fn list(
    context: &NodeContext,
    namespace_ids: BTreeSet<NamespaceId>,
) -> BTreeMap<WorkflowKey, Rejection> {
    let (of_nodes, _) = gather::from_nodes(context, ListRejections(namespace_ids)).await;
    rejections::merge(of_nodes.into_iter().flatten())
}
