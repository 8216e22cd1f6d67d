//! Decodes and validates the history of a run.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use everlog_engine::{
    cluster::{Cluster, Namespace, type_of_field},
    shard::REQUEST_RECORDS_BYTES_MAX,
    visibility::ValueType,
    workflow::decide::import::{EVENT_BYTES_MAX, Import, namespace_of},
};
use everlog_proto::{
    api::{
        common::v1::{Callback, SearchAttributes, callback::Variant},
        history::v1::{HistoryEvent, history_event::Attributes},
    },
    cluster::ImportedRun,
};
use everlog_state::{
    base::reject::Reject,
    workflow::{execution::SourceRevision, record::Event},
};

use super::input::{attribute_types, check_attributes, message};

/// Maximum number of events of a run. A decoded event takes 2 KB of memory, however small its
/// encoding. A longer run gets `INVALID_ARGUMENT`.
pub const EVENTS_MAX: usize = 1 << 17;
/// The search attribute of the workflows that a schedule has started.
pub const SCHEDULED_BY: &str = "TemporalScheduledById";

pub(super) fn decode(
    cluster: &Cluster,
    own: &Namespace,
    run: &ImportedRun,
) -> Result<Import, Reject> {
    let invalid = |why: String| Reject::InvalidArgument(format!("invalid history: {why}"));
    uuid::Uuid::try_parse(&run.run_id).map_err(|_| invalid("its run id is not a UUID".into()))?;
    let sizes = || run.events.iter().map(Bytes::len);
    if run.events.len().max(run.pending_activities.len()) > EVENTS_MAX
        || sizes().sum::<usize>() > REQUEST_RECORDS_BYTES_MAX
        || sizes().any(|size| size > EVENT_BYTES_MAX)
    {
        return Err(invalid("it is too large".into()));
    }

    let types = attribute_types(own);
    let mut attributes: BTreeSet<String> = types.keys().cloned().collect();
    let mut events = Vec::with_capacity(run.events.len());
    let mut started_event_id = 0;
    for (bytes, number) in run.events.iter().zip(1..) {
        let mut event = read_event(bytes, &run.source_namespace, &types)
            .map_err(|why| invalid(format!("event {number}: {why}")))?;
        normalize(&mut event, &mut started_event_id);

        // The source has removed these. A standby namespace has all others, and a source with SQL
        // visibility shows the name of the column instead.
        let names = attributes_of(&event, &run.source_namespace)
            .into_iter()
            .flat_map(|it| it.indexed_fields.keys());
        attributes.extend(
            names.filter(|name| run.revision.is_some() || type_of_field(name).is_some()).cloned(),
        );

        if let Some((name, id)) = namespace_of(&mut event) {
            if *name == run.source_namespace {
                name.clone_from(&own.name);
            }
            let named = if name.is_empty() || *name == own.name {
                &own.id
            } else {
                &cluster.namespace(name)?.id
            };
            *id = named.to_string();
        }
        events.push(Event::new(event));
    }

    let activity =
        |bytes: &Bytes| message(bytes).map_err(|why| invalid(format!("an activity: {why}")));
    let revision = run.revision.as_ref().map(|it| SourceRevision {
        history_length: it.history_length,
        state_transitions: it.state_transitions,
        failed_attempts: it.failed_attempts,
    });
    Ok(Import {
        run_id: run.run_id.clone(),
        events,
        activities: run.pending_activities.iter().map(activity).collect::<Result<_, _>>()?,
        attributes,
        revision,
    })
}

/// Removes the peculiarities of some Temporal servers. `started_event_id` tracks the latest
/// workflow task.
fn normalize(event: &mut HistoryEvent, started_event_id: &mut i64) {
    match &mut event.attributes {
        Some(Attributes::WorkflowExecutionStartedEventAttributes(a))
            if a.search_attributes
                .as_ref()
                .is_some_and(|it| it.indexed_fields.contains_key(SCHEDULED_BY)) =>
        {
            a.completion_callbacks.retain(|callback| !is_for_scheduler(callback));
        }
        Some(Attributes::WorkflowTaskStartedEventAttributes(_)) => {
            *started_event_id = event.event_id
        }
        // The Java SDK's test server omits it.
        Some(Attributes::WorkflowTaskCompletedEventAttributes(a)) if a.started_event_id == 0 => {
            a.started_event_id = *started_event_id;
        }
        _ => {}
    }
}

/// Temporal's newer scheduler learns by a callback that its workflow has closed. Ours watches the
/// workflow.
fn is_for_scheduler(callback: &Callback) -> bool {
    match &callback.variant {
        Some(Variant::Internal(_)) => true,
        Some(Variant::Nexus(nexus)) => nexus.url == "temporal://internal",
        _ => false,
    }
}

/// Decodes an event, with the checks that the API applies to a request.
///
/// `types` are those of the namespace's search attributes.
fn read_event(
    bytes: &[u8],
    source_namespace: &str,
    types: &BTreeMap<String, ValueType>,
) -> Result<HistoryEvent, String> {
    let event = message(bytes)?;
    // Values that were overwritten later are checked too, because a reset restores them.
    check_attributes(attributes_of(&event, source_namespace), types)?;
    Ok(event)
}

/// The search attributes that an event sets in the run's own namespace.
fn attributes_of<'a>(
    event: &'a HistoryEvent,
    source_namespace: &str,
) -> Option<&'a SearchAttributes> {
    match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionStartedEventAttributes(a) => a.search_attributes.as_ref(),
        Attributes::UpsertWorkflowSearchAttributesEventAttributes(a) => {
            a.search_attributes.as_ref()
        }
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a)
            if a.namespace.is_empty() || a.namespace == source_namespace =>
        {
            a.search_attributes.as_ref()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::{
        common::v1::Payload,
        failure::v1::Failure,
        history::v1::{
            UpsertWorkflowSearchAttributesEventAttributes, WorkflowExecutionFailedEventAttributes,
        },
    };
    use prost::Message as _;

    use super::*;

    fn rejection(attributes: Attributes) -> String {
        let bytes =
            HistoryEvent { attributes: Some(attributes), ..Default::default() }.encode_to_vec();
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
