//! What an operator asks of a cluster, through the binary's own commands.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::process::Command;

use super::Cluster;

const COMMAND_LIMIT: Duration = Duration::from_secs(90);
/// Replicas may be a few entries apart for a moment after the last write.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Waits until exactly its replicas have the same entries of every shard, and compares the hashes of what
/// they made of them. Returns how many shards were compared.
pub async fn compare_replicas(cluster: &Cluster) -> Result<usize> {
    let deadline = Instant::now() + CATCH_UP_LIMIT;
    let (nodes, replicas) = (
        cluster.members().count(),
        members(cluster).await?["replication_factor"].as_u64().unwrap_or(0) as usize,
    );
    loop {
        let shards = hashes(cluster).await?;
        ensure!(!shards.is_empty(), "`everlog cluster hashes` shows no shards");
        let apart: Vec<u64> = shards
            .iter()
            .filter(|(shard, views)| !views.is_level(if **shard == 0 { nodes } else { replicas.min(nodes) }))
            .map(|(id, _)| *id)
            .collect();
        for (shard, views) in &shards {
            ensure!(views.agree(), "shard {shard} differs between nodes: {views:?}");
        }
        if apart.is_empty() {
            return Ok(shards.len());
        }
        if Instant::now() > deadline {
            bail!("the replicas of shards {apart:?} stay apart: {shards:?}");
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub async fn members(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&run(cluster, &["members", "--json"]).await?)?)
}

/// Removes the node of a machine by its name or number, and waits until it has stopped.
pub async fn remove(cluster: &mut Cluster, id: usize, name: &str) -> Result<()> {
    run(cluster, &["remove", name, "--allow-fewer-replicas"]).await?;
    cluster.node(id).wait_ended(COMMAND_LIMIT)?;
    cluster.node(id).has_left = true;
    Ok(())
}

/// Starts a node on a new machine, and returns its place among the nodes.
pub fn add(cluster: &mut Cluster, name: &str) -> Result<usize> {
    let id = cluster.add_machine(&[&format!("name='{name}'")])?;
    cluster.node(id).start()?;
    Ok(id)
}

/// Lets machines that have left join again, with empty directories.
pub async fn grow(cluster: &mut Cluster, ids: &[usize]) -> Result<()> {
    for &id in ids {
        cluster.let_join(id);
        cluster.node(id).has_left = false;
        cluster.node(id).start()?;
    }
    wait_voters(cluster).await?;
    cluster.wait_ready().await
}

/// The backup is incremental if the directory has an earlier one.
pub async fn back_up(cluster: &Cluster, through: usize, dir: &Path) -> Result<String> {
    let peer = &cluster.nodes[through - 1].addresses.peer;
    everlog(&["backup", "create", &dir.to_string_lossy(), "--incremental", "--peer", peer]).await
}

/// All nodes lose their disks, and the first one starts from the backup, with another number of shards.
pub async fn restore(cluster: &mut Cluster, backup: &Path) -> Result<()> {
    for node in &mut cluster.nodes {
        node.lose_disk()?;
        node.has_left = node.id > 1;
    }
    let (first, backup) = (cluster.node(1), backup.to_string_lossy());
    first.arguments =
        ["--set=peers=[]", "--set=bootstrap_expect=0", "--set=raft.shards=5"].map(str::to_owned).into();
    // A large backup takes many checkpoints.
    first.offline(&["restore", &backup, "--set=store.checkpoint_bytes=32768"]).await?;
    rejected(first.offline(&["restore", &backup]).await, "is not empty")?;
    first.start()?;
    cluster.wait_ready().await
}

/// Waits until the cluster lists as many voters as the test has members, and all shards are in their places.
pub async fn wait_voters(cluster: &Cluster) -> Result<()> {
    let deadline = Instant::now() + COMMAND_LIMIT;
    loop {
        let answer = members(cluster).await?;
        let members = answer["members"].as_array().context("no members")?;
        if answer["moving"] == 0
            && members.len() == cluster.members().count()
            && members.iter().all(|member| member["state"] == "voter")
        {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "the members do not settle: {answer}");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Fails unless a command was rejected with these words.
pub fn rejected(outcome: Result<String>, words: &str) -> Result<()> {
    ensure!(
        outcome.as_ref().is_err_and(|error| error.to_string().contains(words)),
        "not `{words}`: {outcome:?}"
    );
    Ok(())
}

/// Moves the leadership of a shard to a node.
pub async fn transfer_leader(cluster: &Cluster, shard: u64, to: usize) -> Result<()> {
    let (shard, to) = (shard.to_string(), to.to_string());
    run(cluster, &["transfer-leader", "--shard", &shard, "--to", &to]).await.map(drop)
}

/// What each node has of one shard: its applied index and the hash at it.
#[derive(Debug, Default)]
struct Views(Vec<(u64, u64, String)>);

impl Views {
    /// Every node is there and has applied the same entries.
    fn is_level(&self, nodes: usize) -> bool {
        let indexes: BTreeSet<u64> = self.0.iter().map(|(_, index, _)| *index).collect();
        self.0.len() == nodes && indexes.len() == 1
    }

    /// Those that have applied the same entries have the same bytes.
    fn agree(&self) -> bool {
        let by_index: BTreeSet<(u64, &str)> =
            self.0.iter().map(|(_, at, hash)| (*at, hash.as_str())).collect();
        let indexes: BTreeSet<u64> = self.0.iter().map(|(_, index, _)| *index).collect();
        by_index.len() == indexes.len()
    }
}

async fn hashes(cluster: &Cluster) -> Result<BTreeMap<u64, Views>> {
    let answer: Value = serde_json::from_str(&run(cluster, &["hashes", "--json"]).await?)?;
    let mut shards = BTreeMap::new();
    for shard in answer["shards"].as_array().context("no shards")? {
        let id = shard["shard"].as_u64().context("a shard without a number")?;
        let mut views = Views::default();
        for node in shard["nodes"].as_array().context("a shard without nodes")? {
            views.0.push((
                node["node"].as_u64().context("a node without a number")?,
                node["applied_index"].as_u64().context("a node without an index")?,
                node["hash"].as_str().context("a node without a hash")?.to_owned(),
            ));
        }
        shards.insert(id, views);
    }
    Ok(shards)
}

/// Runs a command of `everlog cluster`, and returns what it says.
pub async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let node = cluster.nodes.iter().find(|node| node.is_running()).context("no node is running")?;
    everlog(&[&["cluster"], arguments, &["--peer", &node.addresses.peer]].concat()).await
}

/// Runs any command of the binary, and returns what it says.
pub async fn everlog(arguments: &[&str]) -> Result<String> {
    run_binary(&super::binary()?, arguments).await
}

pub(super) async fn run_binary(binary: &Path, arguments: &[&str]) -> Result<String> {
    let command = Command::new(binary).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(COMMAND_LIMIT, command).await.context("the command does not end")??;
    let (said, wrong) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "everlog {}: {said}{wrong}", arguments.join(" "));
    Ok(said.into_owned())
}

#[cfg(test)]
mod tests {
    use super::Views;

    fn views(of: &[(u64, u64, &str)]) -> Views {
        Views(of.iter().map(|(node, index, hash)| (*node, *index, (*hash).to_owned())).collect())
    }

    #[test]
    fn replicas_agree_where_they_can_be_compared() {
        assert!(views(&[(1, 5, "a"), (2, 5, "a"), (3, 5, "a")]).agree());
        assert!(views(&[(1, 5, "a"), (2, 5, "a"), (3, 4, "b")]).agree(), "another index says nothing");
        assert!(!views(&[(1, 5, "a"), (2, 5, "b"), (3, 5, "a")]).agree());
    }

    #[test]
    fn a_replica_that_is_missing_or_behind_is_not_level() {
        assert!(views(&[(1, 5, "a"), (2, 5, "a"), (3, 5, "a")]).is_level(3));
        assert!(!views(&[(1, 5, "a"), (2, 5, "a")]).is_level(3));
        assert!(!views(&[(1, 5, "a"), (2, 5, "a"), (3, 4, "a")]).is_level(3));
    }
}
