//! Rebuilds the [derived rows](everlog_engine::derived) of this node's shards after the feature
//! level was raised, or if they have runs that are not indexed.

use std::{collections::BTreeMap, time::Duration};

use everlog_engine::derived::{Version, rebuild::RebuildStep};
use everlog_state::base::reject::Reject;
use everlog_types::id::{BlockId, NamespaceId, ShardId};
use tokio::time::{Instant, sleep};

use crate::drivers::{context::NodeContext, readers::Class, scan::CountingReader};

const CHECK_EVERY: Duration = Duration::from_secs(2);

pub async fn run(context: NodeContext) {
    // The version that each shard is known to have reached. A version never decreases, but the rows
    // of a replica that was migrated at another index may still have unindexed runs.
    let mut reached = BTreeMap::new();
    loop {
        sleep(CHECK_EVERY).await;
        let wanted = Version::at_feature_level(context.cluster.borrow().feature_level);

        for shard in context.router.shards() {
            let goal = (wanted, context.groups.store().migrated_at(shard.group()));
            if reached.get(&shard) == Some(&goal) || !context.router.is_leader(shard) {
                continue;
            }
            match rebuild_shard(&context, shard, wanted).await {
                Ok(steps) => {
                    if steps > 0 || wanted > Version::FIRST {
                        let (shard, version) = (shard.get(), wanted.0);
                        tracing::info!(shard, version, "derived rows are up to date");
                    }
                    reached.insert(shard, goal);
                }
                Err(reject) => {
                    tracing::warn!(
                        shard = shard.get(),
                        ?reject,
                        "cannot rebuild derived rows; will retry"
                    )
                }
            }
        }
    }
}

/// Returns the number of steps.
async fn rebuild_shard(
    context: &NodeContext,
    shard: ShardId,
    wanted: Version,
) -> Result<u64, Reject> {
    let mut steps = 0;
    for block in context.slots().blocks(shard) {
        while let Some(step) = next_step(context, block, wanted).await? {
            let started = Instant::now();
            context.propose(shard, step.encode()).await?;
            steps += 1;

            // Leaves the shard at least half of its time.
            sleep(started.elapsed()).await;
        }
    }
    Ok(steps)
}

async fn next_step(
    context: &NodeContext,
    block: BlockId,
    wanted: Version,
) -> Result<Option<RebuildStep>, Reject> {
    let planned = context.readers.run(Class::Scan, NamespaceId::none(), move |tables, _| {
        RebuildStep::next(&CountingReader::new(tables), block, wanted)
    });
    planned.await?.map_err(|error| Reject::Internal(error.to_string()))
}
