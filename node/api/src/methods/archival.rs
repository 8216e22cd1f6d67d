//! The archival settings of a namespace, and the list and the deletion of its archived runs.

use everlog_admission::give_up_seats;
use everlog_engine::cluster::{Dataset, Namespace};
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::ArchivalState,
    workflowservice::v1::{
        ListArchivedWorkflowExecutionsRequest, ListArchivedWorkflowExecutionsResponse,
    },
};
use everlog_types::key::WorkflowKey;
use tonic::{Code, Status};

use crate::{
    backend::Archive,
    call::{CallResult, Scope, encode},
    checks::archival::split,
    methods::visibility,
    shared::Shared,
    status,
};

/// The archive, if the operator has allowed a namespace to use it.
pub(super) fn archive_of<'a>(shared: &'a Shared, namespace: &str) -> Option<&'a dyn Archive> {
    shared.archive.as_deref().filter(|_| !shared.api(namespace).archival_prefixes.is_empty())
}

/// Checks the URIs of a registration or an update, by [`Dataset`], and fills in the default. A
/// cluster without archival ignores them, as Temporal does, but keeps the runs that were to be
/// archived.
pub(super) async fn prepare(
    shared: &Shared,
    name: &str,
    existing: Option<&Namespace>,
    states: [ArchivalState; 2],
    uris: [&mut String; 2],
) -> Result<(), Status> {
    if shared.archive.is_none() && states.contains(&ArchivalState::Enabled) {
        return Err(Status::failed_precondition(
            "cannot enable archival: an embedded node has no archive; use `everlog server`",
        ));
    }

    let allowed = shared.api(name).archival_prefixes.clone();
    for (dataset, uri) in Dataset::ALL.into_iter().zip(uris) {
        let Some((archive, default)) = archive_of(shared, name).zip(allowed.first()) else {
            uri.clear();
            continue;
        };
        // The engine rejects a change. An unreachable store must not prevent disabling it.
        if existing.is_some_and(|namespace| namespace.archival_uri(dataset).is_some()) {
            continue;
        }

        if uri.is_empty() && states[dataset as usize] == ArchivalState::Enabled {
            uri.clone_from(default);
        }
        if uri.is_empty() {
            continue;
        }
        if split(&allowed, uri).is_none() {
            return Err(Status::invalid_argument(format!(
                "the {} archival URI is not allowed: it must be one of `archival.allowedPrefixes`, optionally \
                 followed by directories whose names have only letters, digits, `-`, `_` and `.`",
                dataset.name()
            )));
        }

        give_up_seats();
        archive.claim(name, dataset, uri).await.map_err(status::of_reject)?;
    }
    Ok(())
}

/// Extends a deletion to the archive. `stored` is its outcome in the run's shard.
pub(super) async fn delete(
    scope: &Scope,
    execution: &WorkflowExecution,
    stored: Result<(), Status>,
) -> Result<(), Status> {
    let Scope { call, namespace, .. } = scope;
    let archive = call.shared.archive.as_deref();
    let Some(archive) = archive.filter(|_| namespace.has_archive() && !call.forwarded) else {
        return stored;
    };

    match stored {
        Ok(()) => {
            archive.hurry(namespace);
            Ok(())
        }
        Err(missing) if missing.code() == Code::NotFound && !execution.run_id.is_empty() => {
            give_up_seats();
            let workflow = WorkflowKey::new(&namespace.id, &execution.workflow_id);
            let found = archive.delete(namespace, &workflow.run(&execution.run_id)).await;
            found.map_err(status::of_reject)?.then_some(()).ok_or(missing)
        }
        failed => failed,
    }
}

pub(crate) async fn list(
    scope: Scope,
    request: ListArchivedWorkflowExecutionsRequest,
) -> CallResult {
    let namespace = &scope.namespace;
    let Some(archive) = archive_of(&scope.call.shared, &namespace.name) else {
        return Err(Status::invalid_argument("Cluster is not configured for visibility archival."));
    };
    if namespace.archival_uri(Dataset::Visibility).is_none() {
        return Err(Status::invalid_argument(
            "Namespace is not configured for visibility archival.",
        ));
    }

    give_up_seats();
    let page_size = visibility::page_rows(&scope, request.page_size);
    let page = archive.list(namespace, &request.query, page_size, &request.next_page_token).await;
    let page = page.map_err(status::of_reject)?;

    let executions = visibility::infos(&scope, &page.rows);
    let next_page_token = page.next_page_token;
    Ok(encode(&ListArchivedWorkflowExecutionsResponse { executions, next_page_token }))
}
