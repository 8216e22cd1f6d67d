//! Imports a workflow run from another server: validates its history as untrusted input, and hands it to its shard.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use everlog_api::checks::{nesting, search_attributes::check_value};
use everlog_common::audit::{current_call, on_behalf};
use everlog_engine::{
    cluster::{Cluster, custom_attributes},
    shard::REQUEST_RECORDS_BYTES_MAX,
    typed,
    visibility::{ValueType, predefined_attributes},
    workflow::decide::import::{EVENT_BYTES_MAX, Import, namespace_of},
};
use everlog_proto::{
    api::{
        history::v1::{HistoryEvent, history_event::Attributes},
        workflow::v1::PendingActivityInfo,
    },
    cluster::ImportRunRequest,
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_runtime::drivers::{
    cluster,
    context::NodeContext,
    rpc::{Handlers, rpcs},
};
use everlog_state::{
    base::{
        audit::{AuditEvent, AuditedCall},
        reject::Reject,
    },
    workflow::{apply::is_null, record::Event},
};
use everlog_types::key::WorkflowKey;
use prost::Message as _;
use serde::{Deserialize, Serialize};

/// Maximum number of events of a run. A decoded event takes 2 KB of memory, however small its encoding.
pub const EVENTS_MAX: usize = 1 << 17;
const IMPORT_TIMEOUT: Duration = Duration::from_secs(25);

/// An [`ImportRunRequest`] for the leader of the run's shard. The reply is whether the run is new.
#[derive(Debug, Serialize, Deserialize)]
struct ImportRun {
    namespace: String,
    source_namespace: String,
    workflow_id: String,
    run_id: String,
    /// Decoded only after their number and size have been checked.
    events: Vec<Bytes>,
    activities: Vec<Bytes>,
    audited: Option<Box<AuditedCall>>,
}

rpcs! { ImportRun => bool; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, mut run: ImportRun| {
        let cluster = metadata_with(&context, &run.namespace).await?;
        let audited = run.audited.take();
        let decoded = spawn_blocking(move || decode(&cluster, run)).await;
        let (workflow, import) = decoded.map_err(|error| Reject::Internal(error.to_string()))??;
        on_behalf(audited, context.ask(typed::workflow::import(Box::new(import)).to(workflow))).await
    });
}

/// Imports a run. Returns false if it had been imported before.
pub async fn import(context: &NodeContext, request: ImportRunRequest) -> Result<bool, Reject> {
    let ImportRunRequest { namespace, source_namespace, workflow_id, run_id, events, pending_activities } =
        request;
    let cluster = metadata_with(context, &namespace).await?;
    let shard = context.router.shard_of(&cluster.namespace(&namespace)?.id, &workflow_id);

    let audited = current_call().map(|audited| {
        let event = AuditEvent { operation: "Import".into(), namespace: namespace.clone(), ..audited.event };
        Box::new(AuditedCall { event, is_routine: false })
    });
    let run = ImportRun {
        namespace,
        source_namespace,
        workflow_id,
        run_id,
        events,
        activities: pending_activities,
        audited,
    };
    context.rpc.call_leader_within(shard, run, IMPORT_TIMEOUT).await
}

/// The cluster metadata, refreshed if it lacks the namespace.
async fn metadata_with(context: &NodeContext, namespace: &str) -> Result<std::sync::Arc<Cluster>, Reject> {
    let is_known = context.cluster.borrow().namespace(namespace).is_ok();
    if !is_known {
        cluster::refresh(context).await?;
    }
    Ok(context.cluster.borrow().clone())
}

fn decode(cluster: &Cluster, run: ImportRun) -> Result<(WorkflowKey, Import), Reject> {
    let invalid = |why: String| Reject::InvalidArgument(format!("invalid history: {why}"));
    let own = cluster.namespace(&run.namespace)?;
    if own.is_deleted() {
        return Err(Reject::NamespaceNotFound { namespace: run.namespace });
    }
    if own.is_soft_deleted() {
        return Err(Reject::FailedPrecondition(format!(
            "namespace {} is soft-deleted; restore it first",
            own.name
        )));
    }

    uuid::Uuid::try_parse(&run.run_id).map_err(|_| invalid("its run id is not a UUID".into()))?;
    let sizes = || run.events.iter().map(Bytes::len);
    if run.events.len().max(run.activities.len()) > EVENTS_MAX
        || sizes().sum::<usize>() > REQUEST_RECORDS_BYTES_MAX
        || sizes().any(|size| size > EVENT_BYTES_MAX)
    {
        return Err(invalid("it is too large".into()));
    }

    let activity = |bytes: &Bytes| match nesting::depth_error_of::<PendingActivityInfo>(bytes) {
        Some(fault) => Err(invalid(format!("an activity {fault}"))),
        None => {
            PendingActivityInfo::decode(&bytes[..]).map_err(|error| invalid(format!("an activity: {error}")))
        }
    };

    let predefined = predefined_attributes().iter().map(|(name, kind)| ((*name).to_owned(), *kind));
    let types: BTreeMap<String, ValueType> = custom_attributes(own).into_iter().chain(predefined).collect();
    let event = |(at, bytes): (usize, &Bytes)| {
        let mut event = read_event(bytes, &run.source_namespace, &types)
            .map_err(|why| invalid(format!("event {}: {why}", at + 1)))?;
        if let Some((name, id)) = namespace_of(&mut event) {
            if *name == run.source_namespace {
                name.clone_from(&own.name);
            }
            let named = if name.is_empty() { &own.id } else { &cluster.namespace(name)?.id };
            *id = named.to_string();
        }
        Ok(Event::new(event))
    };

    let import = Import {
        events: run.events.iter().enumerate().map(event).collect::<Result<_, Reject>>()?,
        run_id: run.run_id,
        activities: run.activities.iter().map(activity).collect::<Result<_, _>>()?,
        attributes: types.keys().cloned().collect(),
    };
    Ok((WorkflowKey::new(&own.id, &run.workflow_id), import))
}

/// Decodes an event, with the checks that the API applies to a request.
///
/// `types` are those of the namespace's search attributes.
fn read_event(
    bytes: &[u8],
    source_namespace: &str,
    types: &BTreeMap<String, ValueType>,
) -> Result<HistoryEvent, String> {
    if let Some(fault) = nesting::depth_error_of::<HistoryEvent>(bytes) {
        return Err(format!("it {fault}"));
    }
    let event = HistoryEvent::decode(bytes).map_err(|error| error.to_string())?;

    // Values that were overwritten later are checked too, because a reset restores them.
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
        if let Some(kind) = types.get(name)
            && !is_null(payload)
        {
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
    fn the_nesting_limit_allows_for_the_enclosing_response() {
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
