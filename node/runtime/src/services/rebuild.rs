//! Rebuilds the [derived rows](everlog_engine::derived) of this node's shards after the feature level was raised.

use std::time::Duration;

use everlog_engine::derived::{Version, rebuild::RebuildStep};
use everlog_state::base::reject::Reject;
use tokio::time::{Instant, sleep};

use crate::drivers::{context::NodeContext, readers::Class, scan::CountingReader};

const CHECK_EVERY: Duration = Duration::from_secs(2);

pub async fn run(context: NodeContext) {
    loop {
        sleep(CHECK_EVERY).await;
        let wanted = Version::at_feature_level(context.cluster.borrow().feature_level);
        if wanted == Version::FIRST {
            continue;
        }

        for shard in context.router.shards() {
            if let Err(reject) = rebuild_shard(&context, shard, wanted).await {
                tracing::warn!(shard, ?reject, "cannot rebuild derived rows; will retry");
            }
        }
    }
}

async fn rebuild_shard(context: &NodeContext, shard: u16, wanted: Version) -> Result<(), Reject> {
    let mut steps = 0_u64;
    for block in context.slots().blocks(shard) {
        loop {
            if !context.router.is_leader(shard) {
                return Ok(());
            }
            let started = Instant::now();
            let Some(step) = next_step(context, block, wanted).await? else { break };
            context.propose(shard, step.encode()).await?;
            steps += 1;

            // Leaves the shard at least half of its time.
            sleep(started.elapsed()).await;
        }
    }

    if steps > 0 {
        tracing::info!(shard, version = wanted.0, steps, "rebuilt derived rows");
    }
    Ok(())
}

async fn next_step(
    context: &NodeContext,
    block: u16,
    wanted: Version,
) -> Result<Option<RebuildStep>, Reject> {
    let planned = context.readers.run(Class::Scan, "", move |tables, _| {
        RebuildStep::next(&CountingReader::new(tables), block, wanted)
    });
    planned.await?.map_err(|error| Reject::Internal(error.to_string()))
}
