//! The standby namespace as a whole: its beginning, its contents and its end.

use std::{collections::BTreeMap, sync::Arc};

use everlog_api::backend::ListKind;
use everlog_engine::{
    base::{context::DecisionContext, limits::Limits},
    cluster::{self as metadata, Cluster, Request as Change},
    typed,
    visibility::{ALL_DIVISIONS, Row},
};
use everlog_proto::cluster::{
    self as proto, EndImportRequest, ImportedEntity, ListImportedReply, ListImportedRequest,
    PrepareImportReply, PrepareImportRequest, imported_entity::Kind,
};
use everlog_runtime::{
    drivers::{
        cluster,
        context::NodeContext,
        rpc::{Handlers, rpcs},
    },
    services::visibility::{self, ListQuery},
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    workflow::execution::SourceRevision,
};
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::{RunKey, WorkflowKey},
};
use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use serde::{Deserialize, Serialize};

use super::input::message;

const PAGE_ENTITIES: usize = 1_000;
/// The number of runs of one shard that are read at once.
const READS_MAX: usize = 32;

/// Asks the leader of a shard for the revisions of its runs.
#[derive(Debug, Serialize, Deserialize)]
struct ReadRevisions(Vec<RunKey>);

rpcs! { ReadRevisions => Vec<Option<SourceRevision>>; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReadRevisions(runs)| {
        stream::iter(runs)
            .map(|run| revision(context.clone(), run))
            .buffered(READS_MAX)
            .try_collect()
            .await
    });
}

async fn revision(context: NodeContext, run: RunKey) -> Result<Option<SourceRevision>, Reject> {
    match context.ask(typed::workflow::read(run.run_id.to_string()).to(run.workflow)).await {
        Ok(state) => Ok(state.execution.origin.source_revision),
        Err(Reject::NotFound(_)) => Ok(None),
        Err(reject) => Err(reject),
    }
}

/// The latest cluster metadata.
pub(super) async fn refreshed(context: &NodeContext) -> Result<Arc<Cluster>, Reject> {
    cluster::refresh(context).await?;
    Ok(context.cluster.borrow().clone())
}

fn change(request: &PrepareImportRequest) -> Result<Change, Reject> {
    Ok(Change::PrepareImport {
        namespace: request.namespace.clone(),
        source: Proto(message(&request.source).map_err(Reject::InvalidArgument)?),
        attributes: request
            .search_attributes
            .iter()
            .map(|(name, kind)| (name.clone(), *kind))
            .collect(),
    })
}

/// The metadata as it would be after the request.
pub(super) fn as_if_prepared(
    context: &NodeContext,
    cluster: &Cluster,
    request: &PrepareImportRequest,
) -> Result<Cluster, Reject> {
    let limits = Limits::default();
    let ctx = DecisionContext::new(context.clock.time(), everlog_common::random::seed(), &limits);
    let (records, _) = metadata::decide(cluster, &change(request)?, &ctx)?;

    let mut after = cluster.clone();
    for record in &records {
        metadata::apply(&mut after, record);
    }
    Ok(after)
}

pub async fn prepare(
    context: &NodeContext,
    request: &PrepareImportRequest,
) -> Result<PrepareImportReply, Reject> {
    let before = refreshed(context).await?;
    let after = as_if_prepared(context, &before, request)?;
    let prepared = after.namespace(&request.namespace)?;
    let is_standby = prepared.is_standby();
    let source_digests = prepared.import.iter().flat_map(|it| it.source_digests.clone()).collect();
    let reply = PrepareImportReply { is_standby, source_digests };

    let active =
        before.namespace(&request.namespace).ok().filter(|it| is_standby && !it.is_standby());
    if let Some(active) = active {
        check_empty(context, &active.id).await?;
    }
    if request.dry_run {
        return Ok(reply);
    }

    cluster::decide(context, change(request)?).await?;
    // A client may have started something since the first check.
    if let Some(active) = active
        && let Err(reject) = check_empty(context, &active.id).await
    {
        let id = active.id.clone();
        let end = Change::EndImport { id, is_discarded: true, source_digests: BTreeMap::new() };
        cluster::decide(context, end).await?;
        return Err(reject);
    }
    Ok(reply)
}

async fn check_empty(context: &NodeContext, id: &NamespaceId) -> Result<(), Reject> {
    for kind in
        [ListKind::Workflows, ListKind::Schedules, ListKind::Activities, ListKind::Operations]
    {
        if count(context, id, kind, everything(kind)).await? > 0 {
            return Err(Reject::FailedPrecondition(
                "the destination namespace is in use; name a new one with --to-namespace, or add runs to it with --query".into(),
            ));
        }
    }
    Ok(())
}

/// The query that matches all entities of a kind.
fn everything(kind: ListKind) -> &'static str {
    if kind == ListKind::Workflows { ALL_DIVISIONS } else { "" }
}

async fn count(
    context: &NodeContext,
    id: &NamespaceId,
    kind: ListKind,
    query: &str,
) -> Result<u64, Reject> {
    Ok(visibility::count(context, &ListQuery::new(kind, id, query)).await?.total as u64)
}

pub async fn list(
    context: &NodeContext,
    request: &ListImportedRequest,
) -> Result<ListImportedReply, Reject> {
    let cluster = refreshed(context).await?;
    let namespace = cluster.namespace(&request.namespace)?;
    let entity =
        |id: &str| ImportedEntity { kind: request.kind, id: id.to_owned(), ..Default::default() };
    let mut reply = ListImportedReply { is_standby: namespace.is_standby(), ..Default::default() };

    let kind = match request.kind() {
        Kind::Run => ListKind::Workflows,
        Kind::Schedule => ListKind::Schedules,
        Kind::Deployment => {
            let directory = context.machine.deployments().read();
            let own = directory.all().filter(|state| *state.key.namespace_id() == namespace.id);
            reply.entities = own.map(|state| entity(state.key.name())).collect();
            return Ok(reply);
        }
    };

    let query = if request.query.is_empty() { everything(kind) } else { &request.query };
    let query = ListQuery::new(kind, &namespace.id, query);
    let page = visibility::page(context, query, PAGE_ENTITIES, &request.page_token).await?;
    let is_open = |row: &Row| kind == ListKind::Workflows && row.close_time.is_none();
    let key = |row: &Row| WorkflowKey::new(&namespace.id, &row.workflow_id).run(&row.run_id);
    // After the cutover, a run that was copied while it was open may have closed.
    let may_have_changed =
        |row: &&Row| is_open(row) || kind == ListKind::Workflows && !reply.is_standby;
    let revisions =
        revisions(context, page.rows.iter().filter(may_have_changed).map(key).collect()).await?;

    for row in &page.rows {
        let revision = revisions.get(&key(row)).map(|it| proto::SourceRevision {
            history_length: it.history_length,
            state_transitions: it.state_transitions,
            failed_attempts: it.failed_attempts,
        });
        let run_id = row.run_id.clone();
        reply.entities.push(ImportedEntity {
            run_id,
            is_open: is_open(row),
            revision,
            ..entity(&row.workflow_id)
        });
    }
    reply.next_page_token = page.next_page_token.into();
    Ok(reply)
}

async fn revisions(
    context: &NodeContext,
    runs: Vec<RunKey>,
) -> Result<BTreeMap<RunKey, SourceRevision>, Reject> {
    let mut by_shard = BTreeMap::<ShardId, Vec<RunKey>>::new();
    for run in runs {
        by_shard.entry(context.router.shard_of_slot(run.workflow.slot())).or_default().push(run);
    }

    let calls = by_shard
        .iter()
        .map(|(shard, runs)| context.rpc.call_leader(*shard, ReadRevisions(runs.clone())));
    let revisions = try_join_all(calls).await?.into_iter().flatten();
    Ok(by_shard
        .into_values()
        .flatten()
        .zip(revisions)
        .filter_map(|(run, it)| Some((run, it?)))
        .collect())
}

pub async fn end(context: &NodeContext, request: &EndImportRequest) -> Result<(), Reject> {
    let cluster = refreshed(context).await?;
    let namespace = cluster.namespace(&request.namespace)?;
    let id = &namespace.id;
    if !namespace.is_standby() {
        // The repetition of a request finds the same end.
        let is_repeated = namespace.import.is_none() == request.is_discarded;
        let ended = || Reject::FailedPrecondition("another command has ended the import".into());
        return if is_repeated { Ok(()) } else { Err(ended()) };
    }

    if !request.is_discarded {
        let open = format!("CloseTime IS NULL AND ({ALL_DIVISIONS})");
        let open_runs = count(context, id, ListKind::Workflows, &open).await?;
        let closed_runs =
            count(context, id, ListKind::Workflows, ALL_DIVISIONS).await?.saturating_sub(open_runs);
        let schedules = count(context, id, ListKind::Schedules, "").await?;
        let deployments = context.machine.deployments().read().count(id) as u64;

        let here = [open_runs, closed_runs, schedules, deployments];
        let expected =
            [request.open_runs, request.closed_runs, request.schedules, request.deployments];
        if here != expected {
            return Err(Reject::FailedPrecondition(format!(
                "the copy has {here:?} open runs, closed runs, schedules and deployments instead of {expected:?}; is \
                 another import running?"
            )));
        }
    }

    let end = Change::EndImport {
        id: id.clone(),
        is_discarded: request.is_discarded,
        source_digests: request.source_digests.clone().into_iter().collect(),
    };
    cluster::decide(context, end).await.map(drop)
}
