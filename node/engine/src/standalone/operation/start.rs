//! `StartNexusOperationExecution`.

use everlog_proto::api::{
    history::v1::NexusOperationScheduledEventAttributes,
    workflowservice::v1::StartNexusOperationExecutionRequest,
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    standalone::{
        record::{Creation, Spec},
        state::{Standalone, StartArgs},
    },
};

use crate::{
    base::context::DecisionContext,
    standalone::{
        StandaloneKey,
        start::{self, Policies, Start, Started},
    },
};

/// Starts an operation. The request must be validated and have its defaults filled in.
pub fn start<'a>(
    ctx: &'a DecisionContext<'a>,
    key: &StandaloneKey,
    current: Option<&Standalone>,
    request: &StartNexusOperationExecutionRequest,
    endpoint_id: &str,
) -> Result<Started<'a>, Reject> {
    let attaches_links = request.on_conflict_options.is_some_and(|options| options.attach_links);
    let wanted = Start {
        request_id: &request.request_id,
        policies: Policies::of_operation(request.id_reuse_policy(), request.id_conflict_policy()),
        attached_links: if attaches_links { &request.links } else { &[] },
        callbacks: &[],
        attaches_callbacks: false,
    };
    start::start(ctx, key, current, &wanted, || creation(ctx, request, endpoint_id))
}

fn creation(
    ctx: &DecisionContext<'_>,
    request: &StartNexusOperationExecutionRequest,
    endpoint_id: &str,
) -> Creation {
    let attributes =
        request.search_attributes.as_ref().map(|attributes| &attributes.indexed_fields);
    let args = StartArgs {
        user_metadata: request.user_metadata.clone().map(Proto),
        search_attributes: attributes
            .into_iter()
            .flatten()
            .map(|(name, payload)| (name.clone(), Proto(payload.clone())))
            .collect(),
        ..StartArgs::default()
    };

    let scheduled = NexusOperationScheduledEventAttributes {
        endpoint: request.endpoint.clone(),
        endpoint_id: endpoint_id.to_owned(),
        service: request.service.clone(),
        operation: request.operation.clone(),
        input: request.input.clone(),
        schedule_to_close_timeout: request.schedule_to_close_timeout,
        schedule_to_start_timeout: request.schedule_to_start_timeout,
        start_to_close_timeout: request.start_to_close_timeout,
        nexus_header: request.nexus_header.clone(),
        // The handler deduplicates by this id; it never sees the client's request id.
        request_id: ctx.uuid(),
        ..Default::default()
    };

    Creation {
        at: ctx.now,
        request_id: request.request_id.clone(),
        args,
        links: request.links.iter().cloned().map(Proto).collect(),
        spec: Spec::Operation { scheduled: Proto(scheduled), identity: request.identity.clone() },
    }
}
