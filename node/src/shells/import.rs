//! A run of another server on its way to its shard.

use std::time::Duration;

use bytes::Bytes;
use everlog_engine::{
    base::{
        audit::{Act, Attempt},
        codec::Proto,
        key::WorkflowKey,
        reject::Reject,
    },
    cluster::Cluster,
    runs::{
        decide::import::{EVENT_BYTES_MAX, Import, namespace_of},
        fact::Event,
        reply::Reply,
        request::Request,
    },
    shard::REQUEST_FACTS_BYTES_MAX,
    visibility::predefined_attributes,
};
use everlog_proto::api::{history::v1::HistoryEvent, workflow::v1::PendingActivityInfo};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::{
    base::audit::{attempt, on_behalf},
    shells::{
        cluster,
        messages::{self, NodeMessage, NodeReply},
        router::Router,
    },
};

/// An event takes two kilobytes of memory however small it is.
pub const EVENTS_MAX: usize = 1 << 17;
const IMPORT_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportedRun {
    pub namespace: String,
    /// The name that its events know that namespace by.
    pub source_namespace: String,
    pub workflow_id: String,
    pub run_id: String,
    /// Not decoded before they are counted.
    pub events: Vec<Bytes>,
    pub activities: Vec<Proto<PendingActivityInfo>>,
}

/// Answers an operator, whichever node is asked.
pub async fn anywhere(router: &Router, run: ImportedRun) -> Result<NodeReply, Reject> {
    let cluster = knowing(router, &run.namespace).await?;
    let shard = router.shard_of(&cluster.namespace(&run.namespace)?.id, &run.workflow_id);
    let attempt = attempt().map(|attempt| {
        let act = Act { operation: "Import".into(), namespace: run.namespace.clone(), ..attempt.act };
        Box::new(Attempt { act, is_routine: false })
    });
    messages::send_within(router, shard, NodeMessage::ImportHere { run, attempt }, IMPORT_TIMEOUT).await
}

/// The same, as the leader of the run's shard.
pub async fn here(
    router: &Router,
    run: ImportedRun,
    attempt: Option<Box<Attempt>>,
) -> Result<NodeReply, Reject> {
    let cluster = knowing(router, &run.namespace).await?;
    let decoded = tokio::task::spawn_blocking(move || decode(&cluster, run)).await;
    let (workflow, import) = decoded.map_err(|error| Reject::Internal(error.to_string()))??;
    match on_behalf(attempt, router.call((workflow, Request::Import(Box::new(import))))).await? {
        Reply::Imported { is_new } => Ok(NodeReply::Imported { is_new }),
        _ => Err(messages::misfit()),
    }
}

async fn knowing(router: &Router, namespace: &str) -> Result<std::sync::Arc<Cluster>, Reject> {
    let is_known = router.cluster().borrow().namespace(namespace).is_ok();
    if !is_known {
        cluster::refresh(router).await?;
    }
    Ok(router.cluster().borrow().clone())
}

fn decode(cluster: &Cluster, run: ImportedRun) -> Result<(WorkflowKey, Import), Reject> {
    let invalid = |why: String| Reject::InvalidArgument(format!("invalid history: {why}"));
    let own = cluster.namespace(&run.namespace)?;
    if own.is_deleted() {
        return Err(Reject::NamespaceNotFound { namespace: run.namespace });
    }
    uuid::Uuid::try_parse(&run.run_id).map_err(|_| invalid("its run id is no UUID".into()))?;
    let sizes = || run.events.iter().map(Bytes::len);
    if run.events.len() > EVENTS_MAX
        || sizes().sum::<usize>() > REQUEST_FACTS_BYTES_MAX
        || sizes().any(|size| size > EVENT_BYTES_MAX)
    {
        return Err(invalid("it is too large".into()));
    }
    let event = |bytes: &Bytes| {
        let mut event = HistoryEvent::decode(&bytes[..]).map_err(|error| invalid(error.to_string()))?;
        if let Some((name, id)) = namespace_of(&mut event) {
            if *name == run.source_namespace {
                name.clone_from(&own.name);
            }
            id.clone_from(if name.is_empty() { &own.id } else { &cluster.namespace(name)?.id });
        }
        Ok(Event::new(event))
    };
    let predefined = predefined_attributes().iter().map(|(name, _)| (*name).to_owned());
    let import = Import {
        events: run.events.iter().map(event).collect::<Result<_, Reject>>()?,
        run_id: run.run_id,
        activities: run.activities.into_iter().map(|info| info.0).collect(),
        attributes: own.search_attributes.keys().cloned().chain(predefined).collect(),
    };
    Ok((WorkflowKey::new(&own.id, &run.workflow_id), import))
}
