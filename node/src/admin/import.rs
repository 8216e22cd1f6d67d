//! A run of another server on its way to its shard.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use everlog_engine::{
    base::{
        audit::{Act, Attempt},
        codec::Proto,
        key::WorkflowKey,
        reject::Reject,
    },
    cluster::Cluster,
    shard::REQUEST_RECORDS_BYTES_MAX,
    visibility::{ValueType, predefined_attributes},
    workflow::{
        apply::is_null,
        decide::import::{EVENT_BYTES_MAX, Import, namespace_of},
        record::Event,
        reply::Reply,
        request::Request,
    },
};
use everlog_proto::api::{
    history::v1::{HistoryEvent, history_event::Attributes},
    workflow::v1::PendingActivityInfo,
};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::runtime::{
    cluster,
    context::NodeContext,
    rpc::{self, NodeMessage, NodeReply},
};
use everlog_api::checks::{nesting, search_attributes::check_value};
use everlog_common::audit::{attempt, on_behalf};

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
pub async fn anywhere(context: &NodeContext, run: ImportedRun) -> Result<NodeReply, Reject> {
    let cluster = knowing(context, &run.namespace).await?;
    let shard = context.router.shard_of(&cluster.namespace(&run.namespace)?.id, &run.workflow_id);
    let attempt = attempt().map(|attempt| {
        let act = Act { operation: "Import".into(), namespace: run.namespace.clone(), ..attempt.act };
        Box::new(Attempt { act, is_routine: false })
    });
    rpc::send_within(context, shard, NodeMessage::ImportHere { run, attempt }, IMPORT_TIMEOUT).await
}

/// The same, as the leader of the run's shard.
pub async fn import_run(
    context: &NodeContext,
    run: ImportedRun,
    attempt: Option<Box<Attempt>>,
) -> Result<NodeReply, Reject> {
    let cluster = knowing(context, &run.namespace).await?;
    let decoded = tokio::task::spawn_blocking(move || decode(&cluster, run)).await;
    let (workflow, import) = decoded.map_err(|error| Reject::Internal(error.to_string()))??;
    match on_behalf(attempt, context.call((workflow, Request::Import(Box::new(import))))).await? {
        Reply::Imported { is_new } => Ok(NodeReply::Imported { is_new }),
        _ => Err(rpc::misfit()),
    }
}

async fn knowing(context: &NodeContext, namespace: &str) -> Result<std::sync::Arc<Cluster>, Reject> {
    let is_known = context.cluster.borrow().namespace(namespace).is_ok();
    if !is_known {
        cluster::refresh(context).await?;
    }
    Ok(context.cluster.borrow().clone())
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
        || sizes().sum::<usize>() > REQUEST_RECORDS_BYTES_MAX
        || sizes().any(|size| size > EVENT_BYTES_MAX)
    {
        return Err(invalid("it is too large".into()));
    }
    let too_deep =
        |info: &Proto<PendingActivityInfo>| nesting::fault_of::<PendingActivityInfo>(&info.0.encode_to_vec());
    if let Some(fault) = run.activities.iter().find_map(too_deep) {
        return Err(invalid(format!("an activity {fault}")));
    }
    let predefined = predefined_attributes().iter().map(|(name, kind)| ((*name).to_owned(), *kind));
    let types: BTreeMap<String, ValueType> = own.custom_attributes().into_iter().chain(predefined).collect();
    let event = |(at, bytes): (usize, &Bytes)| {
        let mut event = read_event(bytes, &run.source_namespace, &types)
            .map_err(|why| invalid(format!("event {}: {why}", at + 1)))?;
        if let Some((name, id)) = namespace_of(&mut event) {
            if *name == run.source_namespace {
                name.clone_from(&own.name);
            }
            id.clone_from(if name.is_empty() { &own.id } else { &cluster.namespace(name)?.id });
        }
        Ok(Event::new(event))
    };
    let import = Import {
        events: run.events.iter().enumerate().map(event).collect::<Result<_, Reject>>()?,
        run_id: run.run_id,
        activities: run.activities.into_iter().map(|info| info.0).collect(),
        attributes: types.keys().cloned().collect(),
    };
    Ok((WorkflowKey::new(&own.id, &run.workflow_id), import))
}

/// An event passes the checks that the API makes of a request. `types` are those of the namespace's search attributes.
fn read_event(
    bytes: &[u8],
    source_namespace: &str,
    types: &BTreeMap<String, ValueType>,
) -> Result<HistoryEvent, String> {
    if let Some(fault) = nesting::fault_of::<HistoryEvent>(bytes) {
        return Err(format!("it {fault}"));
    }
    let event = HistoryEvent::decode(bytes).map_err(|error| error.to_string())?;
    // Also values that were replaced count: a reset brings them back.
    let attributes = match &event.attributes {
        Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => a.search_attributes.as_ref(),
        Some(Attributes::UpsertWorkflowSearchAttributesEventAttributes(a)) => a.search_attributes.as_ref(),
        Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a))
            if a.namespace.is_empty() || a.namespace == source_namespace =>
        {
            a.search_attributes.as_ref()
        }
        _ => None,
    };
    for (name, payload) in attributes.into_iter().flat_map(|all| &all.indexed_fields) {
        if let Some(kind) = types.get(name).filter(|_| !is_null(payload)) {
            check_value(name, *kind, payload).map_err(|status| status.message().to_owned())?;
        }
    }
    Ok(event)
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::{
        common::v1::{Payload, SearchAttributes},
        failure::v1::Failure,
        history::v1::{
            UpsertWorkflowSearchAttributesEventAttributes, WorkflowExecutionFailedEventAttributes,
        },
    };

    use super::*;

    fn rejection(attributes: Attributes) -> String {
        let bytes = HistoryEvent { attributes: Some(attributes), ..Default::default() }.encode_to_vec();
        read_event(&bytes, "default", &[("Count".to_owned(), ValueType::Int)].into())
            .err()
            .unwrap_or_default()
    }

    #[test]
    fn an_event_leaves_room_for_the_answers_around_it() {
        let failed = |levels: usize| {
            let failure = (0..levels).fold(None, |cause: Option<Failure>, _| {
                Some(Failure { cause: cause.map(Box::new), ..Default::default() })
            });
            let failed = WorkflowExecutionFailedEventAttributes { failure, ..Default::default() };
            rejection(Attributes::WorkflowExecutionFailedEventAttributes(failed))
        };
        assert_eq!(failed(80), "");
        assert!(failed(98).contains("nested inside each other"));
    }

    #[test]
    fn search_attributes_are_of_their_types() {
        let upserted = |value: &str| {
            let payload = Payload {
                metadata: [("encoding".to_owned(), b"json/plain".to_vec())].into(),
                data: value.as_bytes().to_vec(),
                ..Default::default()
            };
            let search_attributes =
                Some(SearchAttributes { indexed_fields: [("Count".to_owned(), payload)].into() });
            let upsert = UpsertWorkflowSearchAttributesEventAttributes {
                search_attributes,
                workflow_task_completed_event_id: 4,
            };
            rejection(Attributes::UpsertWorkflowSearchAttributesEventAttributes(upsert))
        };
        assert_eq!(upserted("7"), "");
        assert_eq!(upserted(""), "");
        assert_eq!(upserted("true"), "invalid value for search attribute Count of type Int: true");
    }
}
