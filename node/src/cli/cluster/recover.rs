//! `everlog cluster recover`: the last resort when the majority is gone for good.

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::{ask, list};
use crate::{
    admin::backup::restore,
    cli::{join, server::NodeOptions},
};
use everlog_raft::data_dir::{DataDir, Origin};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: NodeOptions,
    /// A copy of the data directory of another survivor, for the shards that this node lacks or has less of. It
    /// is used up.
    #[arg(long, value_name = "DIRECTORY")]
    with: Vec<std::path::PathBuf>,
    /// Also take a copy of a shard that is known to be out of date, since the shard has moved away.
    #[arg(long)]
    accept_stale: bool,
    /// Accept damaged data as it is: unreadable blocks are dropped, and the log ends before its first bad record. Also
    /// takes a quarantined store whose replacement is incomplete.
    #[arg(long)]
    accept_damaged: bool,
    /// Do it. Without this flag the command only says what it would do.
    #[arg(long)]
    confirm: bool,
}

pub(super) async fn run(options: Options) -> Result<()> {
    let config = join::numbered(options.node.load()?)?;
    let (me, data) = (config.node_id, &config.data_dir);
    ensure!(
        DataDir::origin(data)? != Origin::None,
        "the data directory {} belongs to no cluster",
        data.display()
    );
    let dir = DataDir::open(data, me, config.raft.shards)?;
    ensure!(dir.initialized(), "the data directory {} was never complete", data.display());
    ensure!(!dir.removed().contains(&me), "node {me} was removed, and lacks all that happened since");
    let mut survivors = Vec::new();
    for path in &options.with {
        let other = DataDir::open_any(path)?.filter(|other| other.cluster_id() == dir.cluster_id());
        survivors
            .push(other.with_context(|| format!("{} is no data directory of this cluster", path.display()))?);
    }
    let others = dir.others(&config);
    let answers = futures::future::join_all(others.values().map(|address| ask(address))).await;
    let running: Vec<u64> = answers.iter().flatten().map(|status| status.node_id).collect();
    ensure!(
        running.is_empty(),
        "other nodes still run: {}. If they are a majority with this one, start it again. If they were \
         recovered, join them with an empty directory. Otherwise stop them",
        list(&running)
    );
    say!("Node {me} becomes the only node of a new cluster. It gives up {} other nodes.", others.len());
    say!(
        "- Acknowledged writes that had not reached this node are lost, and their activities may run again."
    );
    say!("- Shards may end at different moments: a workflow may wait for a child that is lost.");
    say!(
        "- The other nodes must never start with their old directories: together they would be a second cluster."
    );
    if let Some(why) = dir.recovering() {
        say!("- This node may lack much more: {why}.");
    }
    if options.accept_damaged {
        say!(
            "- Unreadable data is dropped. Workflows that had rows there may be missing, outdated or incomplete."
        );
    }
    ensure!(options.confirm, "nothing was changed; keep a copy of the directory, and repeat with --confirm");
    let accepted = restore::Accepted { stale: options.accept_stale, damaged: options.accept_damaged };
    for damage in restore::recover(&config, &dir, &survivors, accepted).await? {
        say!("Damage: {damage}");
    }
    say!(
        "Done. Start this node as before, and the others with empty directories and `--join {}`.",
        config.me().peer
    );
    Ok(())
}
