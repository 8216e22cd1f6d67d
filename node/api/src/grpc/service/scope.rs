//! Turns a [`Call`] into a [`Scope`]: authorizes it, resolves its namespace and task token, and
//! passes it to [`crate::admission`].
//!
//! This runs before all other validation, in the order of Temporal's interceptors, so an unknown
//! namespace is reported before a missing field ([namespace_validator.go]).
//!
//! [namespace_validator.go]: https://github.com/temporalio/temporal/blob/v1.32.0/common/rpc/interceptor/namespace_validator.go

use std::sync::Arc;

use everlog_engine::{
    cluster::{Namespace, standby_warning},
    wait::rejections::{Subject, poll_key},
};
use everlog_proto::{
    api::{operatorservice::v1 as operator, workflowservice::v1::*},
    inspect::v1::*,
    prost::Message,
};
use everlog_state::base::{audit::AuditedCall, token::TaskToken};
use everlog_types::{access::Role, id::NamespaceId, key::WorkflowKey};
use tonic::{Code, Status};

use crate::{
    admission::{Candidate, NamespacePermits, quota::Growth, rate::Class, request::ApiRequest},
    auth::{Caller, Requirement},
    backend::namespace_state,
    call::{Across, Call, Scope},
    checks::ids,
    shared::Shared,
    status,
};

/// A request about a namespace itself.
pub(super) trait NamespaceRequest: Message + Default {
    /// Returns the namespace's name and id. Either may be empty.
    fn name_and_id(&self) -> (&str, &str);
}

macro_rules! namespace_requests {
    ($($request:ty $(: $id:ident)?,)*) => {
        $(impl NamespaceRequest for $request {
            fn name_and_id(&self) -> (&str, &str) {
                (&self.namespace, [$(&*self.$id,)? ""][0])
            }
        })*
    };
}

namespace_requests! {
    RegisterNamespaceRequest,
    DescribeNamespaceRequest: id,
    UpdateNamespaceRequest,
    DeprecateNamespaceRequest,
    ExplainWorkflowRequest,
    GetUsageRequest,
    ListLargestHistoriesRequest,
    ListProblemsRequest,
    ListConcurrencyLimitsRequest,
    GetTopRequest,
    operator::DeleteNamespaceRequest: namespace_id,
    operator::SoftDeleteNamespaceRequest: namespace_id,
    operator::RestoreNamespaceRequest: namespace_id,
    operator::DescribeNamespaceRestoreRequest: namespace_id,
    operator::ListSearchAttributesRequest,
    operator::AddSearchAttributesRequest,
    operator::RemoveSearchAttributesRequest,
}

/// Authorizes a request. A task token grants nothing: its bearer needs the method's role in the
/// token's namespace.
pub(super) async fn authorize(
    call: &Call,
    request: &dyn ApiRequest,
) -> Result<Option<Box<AuditedCall>>, Status> {
    if request.task_token().is_some() && !call.shared.backend.metadata.state().signing_key.is_set()
    {
        // A node that has just joined does not have the signing key yet.
        call.shared.refresh().await?;
    }

    // Only a caller whose roles are checked here needs the token's namespace.
    let token = match (&call.caller, request.task_token()) {
        (Caller::Checked { .. }, Some(bytes)) => call.shared.signer().task_token(bytes),
        _ => None,
    };
    let namespace_id =
        token.as_ref().map_or(NamespaceId::none(), |token| &token.workflow().namespace_id);
    authorize_in(call, request.namespace(), namespace_id).await
}

/// Requires the method's role in each namespace that a request names, or cluster-wide if it names
/// none.
pub(super) async fn authorize_in(
    call: &Call,
    name: &str,
    id: &NamespaceId,
) -> Result<Option<Box<AuditedCall>>, Status> {
    let check = |name: &str| {
        let namespace = if name.is_empty() { None } else { Some(name) };
        call.caller.check(&call.shared.backend, call.requirement, namespace)
    };

    if id.is_empty() || matches!(call.caller, Caller::Trusted(_)) {
        return check(name);
    }

    let of_id = match call.shared.namespace_by_id(id).await {
        Ok(namespace) => namespace.name.clone(),
        // Only a caller with a cluster-wide role learns that the id does not exist.
        Err(status) if status.code() == tonic::Code::NotFound => String::new(),
        Err(status) => return Err(status),
    };

    if !name.is_empty() && name != of_id {
        check(name)?;
    }
    check(&of_id)
}

/// Resolves the namespace and the task token of a call.
pub(super) async fn resolve(call: Call, request: &dyn ApiRequest) -> Result<Scope, Status> {
    let shared = &call.shared;
    let (namespace, token) = match request.task_token() {
        Some(bytes) => namespace_of_token(shared, request.namespace(), bytes).await?,
        None => (namespace_of_name(shared, request.namespace()).await?, None),
    };
    let allowed = request.allowed_states();
    if !allowed.contains(&namespace_state(&namespace)) {
        return Err(status::namespace_state(&namespace.name, namespace_state(&namespace), allowed));
    }

    if let Some(why) =
        standby_warning(&namespace).filter(|_| !is_served_in_standby(call.requirement, request))
    {
        return Err(Status::failed_precondition(why));
    }

    let limits = shared.dynamic.limits(&namespace);
    Ok(Scope { call, namespace, limits, token })
}

/// A standby namespace can be read, and its workers can wait for the cutover.
fn is_served_in_standby(requirement: Requirement, request: &dyn ApiRequest) -> bool {
    match requirement {
        Requirement::Role(Role::Read) => !request.waits(),
        Requirement::Role(Role::Worker) => request.waits() || request.growth() == Growth::None,
        _ => false,
    }
}

/// Admits a call to its namespace. The caller must hold the permits until the call returns.
pub(super) async fn admit(
    scope: &mut Scope,
    request: &dyn ApiRequest,
) -> Result<NamespacePermits, Status> {
    let Scope { call, namespace, limits, .. } = scope;
    let candidate = Candidate {
        namespace,
        request,
        operation: call.operation,
        requirement: call.requirement,
        client: &call.client,
        remaining: call.remaining(),
        message_bytes: call.message.len(),
        is_forwarded: call.forwarded,
        connection: call.connection.as_ref(),
    };
    let validate = || {
        call.client.check()?;
        ids::check(call.path, &call.message, limits.id_bytes_max)
    };
    let admitted = call.shared.admission.admit(&candidate, validate).await;
    let permits =
        admitted.inspect_err(|status| note_rejected_poll(call, namespace, request, status))?;

    if request.waits() && !call.forwarded {
        let api = call.shared.api(&namespace.name);
        call.default_timeout +=
            api.poll_timeout.max(api.history_poll_timeout).max(api.activity_poll_timeout);
    }
    Ok(permits)
}

/// Remembers for `everlog why` that a queue lacks workers only because their polls exceed a limit.
fn note_rejected_poll(
    call: &Call,
    namespace: &Namespace,
    request: &dyn ApiRequest,
    status: &Status,
) {
    const NAME_BYTES_MAX: usize = 1_000;

    if let Some((kind, queue)) = request.polled_queue()
        && status.code() == Code::ResourceExhausted
        && queue.normal_name.is_empty()
        && queue.name.len() <= NAME_BYTES_MAX
    {
        let key = poll_key(&namespace.id, kind, &queue.name);
        let waits = &call.shared.backend.waits;
        waits.record_rejection(key, Subject::Poll, call.operation, status.message());
    }
}

/// A call that a workflow may be waiting for: a worker's response, a signal or an update.
pub(super) struct Awaited {
    shared: Arc<Shared>,
    operation: &'static str,
    workflow: WorkflowKey,
    subject: Subject,
}

impl Awaited {
    /// `None` for other calls, and on any node but the one that the client called.
    pub(super) fn of(scope: &Scope, request: &dyn ApiRequest) -> Option<Awaited> {
        let (workflow, subject) = match &scope.token {
            _ if scope.call.forwarded => return None,
            Some(token) => (token.workflow().clone(), Subject::of_token(token)?),
            None => {
                let (workflow_id, subject) =
                    request.addressee().filter(|(id, _)| id.len() <= scope.limits.id_bytes_max)?;
                (WorkflowKey::new(scope.namespace_id(), workflow_id), subject)
            }
        };
        Some(Awaited {
            shared: scope.call.shared.clone(),
            operation: scope.call.operation,
            workflow,
            subject,
        })
    }

    /// Remembers the call's error for `everlog why`, if that is a rejection.
    pub(super) fn failed(self, status: &Status) {
        if matches!(status.code(), Code::ResourceExhausted | Code::InvalidArgument) {
            self.shared.backend.waits.record_rejection(
                self.workflow,
                self.subject,
                self.operation,
                status.message(),
            );
        }
    }
}

/// Admits a read to the namespace `name` or, if that is empty, to all that the caller may read.
///
/// It counts against the rate limit for lists, unless the caller has a cluster-wide role: an
/// operator must be able to inspect a namespace that is being throttled.
pub(super) async fn admit_across(call: Call, name: &str) -> Result<Across, Status> {
    let shared = &call.shared;
    let is_cluster_wide = call.caller.may_read_cluster();
    let namespaces: Vec<_> = if name.is_empty() {
        call.caller.check(&shared.backend, Requirement::AnyRole, None)?;
        shared
            .cluster()
            .namespaces
            .values()
            .filter(|it| call.caller.may_read(&it.name))
            .cloned()
            .collect()
    } else {
        call.caller.check(&shared.backend, Requirement::Role(Role::Read), Some(name))?;
        vec![namespace_of_name(shared, name).await?]
    };

    ids::check(call.path, &call.message, shared.dynamic.settings(name).limits.id_bytes_max)?;
    if !is_cluster_wide && let Some(namespace) = namespaces.first() {
        shared.admission.check_rates(namespace, Class::Visibility)?;
    }
    Ok(Across { call, namespaces, is_cluster_wide })
}

async fn namespace_of_name(shared: &Shared, name: &str) -> Result<Arc<Namespace>, Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument("Namespace is empty."));
    }
    if name.len() > shared.dynamic.settings(name).limits.id_bytes_max {
        return Err(Status::invalid_argument("Namespace length exceeds limit."));
    }
    shared.namespace(name).await
}

/// Resolves the namespace of a task token. The request's own namespace may be empty, but must not
/// differ from it.
async fn namespace_of_token(
    shared: &Shared,
    name: &str,
    bytes: &[u8],
) -> Result<(Arc<Namespace>, Option<TaskToken>), Status> {
    let named = if name.is_empty() { None } else { Some(namespace_of_name(shared, name).await?) };

    if bytes.is_empty() {
        return Err(Status::invalid_argument("Task token not set on request."));
    }
    let Some(token) = shared.signer().task_token(bytes) else {
        return Err(super::foreign_token::rejection(shared, bytes).await);
    };

    let namespace = shared.namespace_by_id(&token.workflow().namespace_id).await?;
    let differs = named.is_some_and(|named| named.id != namespace.id);
    if differs && shared.api(&namespace.name).token_namespace_enforced {
        return Err(Status::invalid_argument(
            "Operation requested with a token from a different namespace.",
        ));
    }
    Ok((namespace, Some(token)))
}
