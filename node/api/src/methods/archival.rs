//! The archival settings of a namespace, and the list of its archived runs.

use everlog_admission::give_up_seats;
use everlog_engine::cluster::{Dataset, Namespace};
use everlog_proto::api::{
    enums::v1::ArchivalState,
    workflowservice::v1::{
        ListArchivedWorkflowExecutionsRequest, ListArchivedWorkflowExecutionsResponse,
    },
};
use tonic::Status;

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
/// cluster without archival ignores them, as Temporal does.
pub(super) async fn prepare(
    shared: &Shared,
    name: &str,
    existing: Option<&Namespace>,
    states: [ArchivalState; 2],
    uris: [&mut String; 2],
) -> Result<(), Status> {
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
        archive.check(name, dataset, uri).await.map_err(status::of_reject)?;
    }
    Ok(())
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
