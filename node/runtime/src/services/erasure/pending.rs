//! The deletions that were acknowledged, and continue in the background. An erasure would miss
//! their data.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use everlog_engine::{cluster::Cluster, entity::event_log::read::heads};
use everlog_proto::api::workflowservice::v1::start_batch_operation_request::Operation;
use everlog_raft_store::Tables;
use everlog_state::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    workflow::{execution::Execution, run_rows},
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    key::RunKey,
    time::Time,
};

use crate::drivers::{context::NodeContext, readers::Class, scan::CountingReader};

/// A deleted run without pending messages is due within seconds. The rest allows for clock skew.
const DUE_WITHIN: Duration = Duration::from_secs(30);
const NAMED_MAX: usize = 10;

/// Describes each such deletion in the cluster metadata and in the shards that this node stores.
pub(super) async fn deletions(
    context: &NodeContext,
    cluster: Arc<Cluster>,
) -> Result<BTreeSet<String>, Reject> {
    let in_metadata = in_metadata(&cluster);
    // These account for most deleted runs, which need not be read then.
    if !in_metadata.is_empty() {
        return Ok(in_metadata);
    }

    let due = context.clock.time() + DUE_WITHIN;
    let in_tables = context.readers.run(Class::Scan, NamespaceId::none(), move |tables, _| {
        BlockId::all().flat_map(|block| in_block(&cluster, tables, block, due)).collect()
    });
    in_tables.await
}

pub(super) fn summary(deletions: BTreeSet<String>) -> String {
    let more = deletions.len().saturating_sub(NAMED_MAX);
    let named = deletions.into_iter().take(NAMED_MAX);
    Vec::from_iter(named.chain((more > 0).then(|| format!("and {more} more")))).join("; ")
}

fn in_metadata(cluster: &Cluster) -> BTreeSet<String> {
    use Operation::{DeleteActivitiesOperation, DeleteNexusOperationsOperation, DeletionOperation};

    let purges = cluster.purges.iter().map(|(id, due)| {
        format!("{}, whose purge is due at {}", namespace(cluster, id), due.proto())
    });
    let batches = cluster.batches.values().filter(|batch| {
        let deletes = matches!(
            batch.request.operation,
            Some(
                DeletionOperation(_)
                    | DeleteActivitiesOperation(_)
                    | DeleteNexusOperationsOperation(_)
            )
        );
        deletes && batch.is_running()
    });
    let batches = batches
        .map(|it| format!("the batch {:?} in {}", it.job_id, namespace(cluster, &it.namespace_id)));
    purges.chain(batches).collect()
}

fn in_block(cluster: &Cluster, tables: &Tables, block: BlockId, due: Time) -> Vec<String> {
    let keys = |slot, kind, to| tables.scan(rows::kind_start(slot, kind), to).keys();
    let workflow = |run: RunKey| {
        let own = namespace(cluster, &run.workflow.namespace_id);
        format!("workflow {:?} in {own}", &*run.workflow.workflow_id)
    };
    let is_deleted = |run: &RunKey| {
        let row = tables.get(&rows::execution_key(run));
        let state = row.and_then(|row| Execution::decode_core(&row.to_bytes()).ok());
        state.is_some_and(|state| state.is_deletion_requested)
    };

    // First, because such a run gets the rows below when it has left the archive.
    let mut found = Vec::new();
    for archived in cluster.namespaces.values().filter(|it| it.has_archive()) {
        let prefix = run_rows::archived_deletions(block, &archived.id);
        let runs = tables.scan(prefix.clone(), rows::end_of(&prefix)).keys().filter_map(|key| {
            rows::parse_ranked_run(&archived.id, &key[prefix.len() - size_of::<Time>()..])
        });
        let runs = runs.take(NAMED_MAX);
        let why = "which is still in the archive (see `everlog cluster status` and the logs)";
        found.extend(runs.map(|run| format!("{}, {why}", workflow(run))));
    }

    for slot in block.slots() {
        // In this order, because a run gets its wake-up row when its last message is delivered.
        let busy = keys(slot, Kind::PendingWork, rows::kind_end(slot, Kind::PendingWork));
        let busy = busy.filter_map(|key| rows::parse_run_row(&key)).filter(is_deleted);
        found.extend(busy.map(|run| format!("{}, which has undelivered messages", workflow(run))));

        let waking = keys(slot, Kind::Wake, rows::time_key(slot, Kind::Wake, due));
        let waking = waking.filter_map(|key| Some(rows::parse_wake(&key)?.1));
        found.extend(waking.filter(is_deleted).map(workflow));
    }

    // A draft has a copy of its source's history, which may have been deleted since.
    let drafts = keys(block.first_slot(), Kind::Draft, rows::kind_end(block, Kind::Draft));
    let drafts = drafts.filter_map(|key| rows::parse_run_row(&key));
    found.extend(drafts.map(|run| format!("a reset of {}", workflow(run))));

    let reader = CountingReader::new(tables);
    for head in heads(&reader, block).into_iter().flatten() {
        if head.has_discarded_rows(&reader, block) {
            found.push(format!("the event log of {}", namespace(cluster, &head.namespace_id)));
        }
    }
    found
}

fn namespace(cluster: &Cluster, id: &NamespaceId) -> String {
    format!("namespace {:?}", cluster.namespaces.get(id).map_or(id.as_str(), |it| &it.name))
}
