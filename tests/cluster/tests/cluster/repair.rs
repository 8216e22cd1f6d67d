//! Automatic repair never loses an acknowledged write, whatever has happened to the data directories.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use everlog_cluster_tests::{
    api::{CALL_TIMEOUT, NAMESPACE, execution, with_deadline},
    cluster::{
        Cluster, NODES,
        admin::{self, rejected},
        metrics,
    },
    load,
    program::Program,
    record::Recorder,
    unique::unique,
    wait::until,
};
use everlog_proto::api::workflowservice::v1::DescribeWorkflowExecutionRequest;
use tonic::Code;

const SETTINGS: &[&str] = &["raft.shards=2", "store.segment_bytes=1048576"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// Clusters that run side by side. They mostly wait for elections.
const CLUSTERS: usize = 5;
/// A byte of the first record of the log.
const EARLY_RECORD: usize = 4096 + 60;
const THE_COMMAND: &str = "everlog cluster recover";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Intact,
    Empty,
    OlderCopy,
    DamagedLog,
    DamagedTable,
    Away,
}

use Fate::*;

const FATES: [Fate; 6] = [Intact, Empty, OlderCopy, DamagedLog, DamagedTable, Away];

/// The directories of a stopped cluster at two moments. Node 3 lacks the last writes at both.
struct Past {
    directory: tempfile::TempDir,
    acknowledged: Vec<String>,
}

impl Past {
    async fn new() -> Result<Past> {
        let mut past = Past { directory: tempfile::tempdir()?, acknowledged: Vec::new() };
        let mut cluster = Cluster::start_with(SETTINGS).await?;
        for moment in ["older", "latest"] {
            past.acknowledged.extend(write(&cluster).await?);
            admin::compare_replicas(&cluster).await?;
            cluster.node(3).terminate(TIMEOUT)?;
            past.acknowledged.extend(write(&cluster).await?);
            for id in 1..=NODES {
                if cluster.node(id).is_running() {
                    cluster.node(id).terminate(TIMEOUT)?;
                }
                copy(&cluster.node(id).data_dir(), &past.path(moment, id))?;
            }
            cluster.nodes.iter_mut().try_for_each(|node| node.start())?;
            cluster.wait_ready().await?;
        }
        cluster.passed()?;
        Ok(past)
    }

    fn path(&self, moment: &str, id: usize) -> PathBuf {
        self.directory.path().join(format!("{moment}-{id}"))
    }

    /// Gives a node the directory that it has after this fate, and starts it unless it is away.
    fn start(&self, cluster: &mut Cluster, id: usize, fate: Fate) -> Result<()> {
        let node = cluster.node(id);
        node.lose_disk()?;
        let data = node.data_dir();
        match fate {
            Empty => {}
            OlderCopy => copy(&self.path("older", id), &data)?,
            Intact | Away | DamagedLog | DamagedTable => {
                copy(&self.path("latest", id), &data)?;
                // A directory that does not say where it was made is taken for the original.
                let file = data.join("identity.json");
                let mut identity: serde_json::Value = serde_json::from_slice(&fs::read(&file)?)?;
                identity["place"] = serde_json::Value::Null;
                fs::write(file, identity.to_string())?;
                flip(&data, fate)?;
            }
        }
        // As the documents advise, once the cluster is formed.
        node.arguments = vec!["--set=bootstrap_expect=0".to_owned()];
        if fate == Away { Ok(()) } else { node.start() }
    }

    fn start_all(&self, cluster: &mut Cluster, fates: [Fate; NODES]) -> Result<()> {
        for node in &mut cluster.nodes {
            node.kill();
            fs::write(node.log_file(), "")?;
        }
        (1..).zip(fates).try_for_each(|(id, fate)| self.start(cluster, id, fate))
    }

    /// Whether one of these nodes answers for every acknowledged workflow. An error if one is denied.
    async fn is_served(&self, cluster: &Cluster) -> Result<bool> {
        let api = cluster.api()?;
        'nodes: for node in cluster.running() {
            if !readiness(cluster, node.id).await.0 {
                continue;
            }
            for workflow in &self.acknowledged {
                let request = DescribeWorkflowExecutionRequest {
                    namespace: NAMESPACE.into(),
                    execution: Some(execution(workflow, "")),
                };
                match api
                    .node(node.id - 1)
                    .describe_workflow_execution(with_deadline(request, CALL_TIMEOUT))
                    .await
                {
                    Ok(_) => {}
                    Err(status) if status.code() == Code::NotFound => bail!("{workflow} is lost: {status}"),
                    Err(_) => continue 'nodes,
                }
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Waits until all writes are served and all nodes that run are whole.
    async fn wait_repaired(&self, cluster: &Cluster) -> Result<()> {
        until("all writes are served", async || self.is_served(cluster).await).await?;
        if cluster.running().count() == NODES {
            until("all nodes are whole", async || Ok(is_whole(cluster).await)).await?;
            until("all writes are still served", async || self.is_served(cluster).await).await?;
        }
        Ok(())
    }

    async fn try_fates(&self, cluster: &mut Cluster, fates: [Fate; NODES]) -> Result<()> {
        self.start_all(cluster, fates)?;
        let count = |wanted: &[Fate]| fates.iter().filter(|fate| wanted.contains(fate)).count();
        if count(&[OlderCopy]) == NODES {
            // Nothing tells these from whole copies, which start automatically. They do not do so in silence.
            cluster.wait_ready().await?;
            let log = fs::read_to_string(cluster.node(1).log_file())?;
            ensure!(log.contains("writes that were acknowledged later are lost"), "no warning:\n{log}");
            return Ok(());
        }
        if count(&[Intact]) >= 2 {
            return self.wait_repaired(cluster).await;
        }
        if count(&[Intact, DamagedTable]) >= 2 {
            // A member with a bad block serves until a read needs that block.
            let is_either = async || Ok(self.is_served(cluster).await? || waits(cluster, fates).await);
            return until("the cluster serves or waits", is_either).await;
        }
        until("the cluster waits, and names the command", async || {
            ensure!(!self.is_served(cluster).await?, "it serves without a quorum that lost nothing");
            Ok(waits(cluster, fates).await)
        })
        .await?;
        for (id, fate) in (1..).zip(fates) {
            let data = cluster.node(id).data_dir();
            ensure!(!data.join("damaged-1").exists(), "node {id} gave up its data");
            match fate {
                Intact | DamagedTable => {}
                Empty | OlderCopy | Away => self.start(cluster, id, Intact)?,
                DamagedLog => {
                    cluster.node(id).kill();
                    flip(&data, fate)?;
                    cluster.node(id).start()?;
                }
            }
        }
        self.wait_repaired(cluster).await.context("with the original directories back")
    }
}

/// Whether no node is ready, and each names the command. Those that lost state also say what they wait for.
async fn waits(cluster: &Cluster, fates: [Fate; NODES]) -> bool {
    let has_data = fates.iter().any(|fate| ![Empty, Away].contains(fate));
    for node in cluster.running() {
        let (is_ready, why) = readiness(cluster, node.id).await;
        let reason = match fates[node.id - 1] {
            Intact | DamagedTable => "",
            _ if !has_data => "not formed",
            _ if fates.contains(&Away) => "waiting for the vote and log position",
            _ => "may have lost state and are a quorum",
        };
        if is_ready || !why.contains(THE_COMMAND) || !why.contains(reason) {
            return false;
        }
    }
    true
}

/// Whether all nodes are ready, and a pass of the scrub has found nothing on any of them.
async fn is_whole(cluster: &Cluster) -> bool {
    for node in cluster.running() {
        let Ok(metrics) = metrics::read(&node.addresses.metrics).await else { return false };
        let value = |name| metrics.all(name).map(|(_, value)| value).sum::<f64>();
        if value("store_scrub_passes_total") == 0.0
            || value("store_damaged") > 0.0
            || !readiness(cluster, node.id).await.0
        {
            return false;
        }
    }
    true
}

async fn readiness(cluster: &Cluster, id: usize) -> (bool, String) {
    let answer = metrics::get(&cluster.nodes[id - 1].addresses.metrics, "/readyz").await;
    answer.map(|(code, body)| (code == 200, body)).unwrap_or_default()
}

/// Flips the bit that this fate damages.
fn flip(data: &Path, fate: Fate) -> Result<()> {
    let directory = match fate {
        DamagedLog => "log",
        DamagedTable => "sorted",
        _ => return Ok(()),
    };
    let files = fs::read_dir(data.join(directory))?.map(|entry| Ok(entry?.path()));
    let file = files.collect::<Result<Vec<_>>>()?.into_iter().min().context("no file")?;
    let mut content = fs::read(&file)?;
    // An SSTable begins with its first block.
    content[if fate == DamagedLog { EARLY_RECORD } else { 100 }] ^= 1;
    Ok(fs::write(file, content)?)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(
        Command::new("cp").arg("-r").args([from, to]).status()?.success(),
        "cannot copy {}",
        from.display()
    );
    Ok(())
}

/// Starts enough workflows to reach both shards, and returns their ids.
async fn write(cluster: &Cluster) -> Result<Vec<String>> {
    let (api, recorder) = (cluster.api()?, Recorder::new());
    let program: Program = "t1".parse().map_err(anyhow::Error::msg)?;
    let workflows: Vec<String> = (0..8).map(|_| unique("repair")).collect();
    for workflow in &workflows {
        load::start(&api, &recorder, 0, workflow, &program, TIMEOUT).await.context("no start")?;
    }
    Ok(workflows)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_combination_of_fates_serves_all_writes_or_waits_for_an_operator() -> Result<()> {
    let past = Past::new().await?;
    let pairs = || FATES.into_iter().flat_map(|first| FATES.map(|second| (first, second)));
    let left: Vec<_> =
        pairs().flat_map(|(first, second)| FATES.map(|third| [first, second, third])).collect();
    let left = Mutex::new(left);
    let work = async || {
        let mut cluster = Cluster::stopped(SETTINGS)?;
        while let Some(fates) = left.lock().ok().and_then(|mut left| left.pop()) {
            past.try_fates(&mut cluster, fates).await.with_context(|| format!("{fates:?}"))?;
        }
        cluster.passed()
    };
    futures::future::try_join_all((0..CLUSTERS).map(|_| work())).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_vouches_for_a_copy_while_another_node_is_away() -> Result<()> {
    let (past, mut cluster) = (Past::new().await?, Cluster::stopped(SETTINGS)?);
    // Node 3 lacks the last writes, so only the copy has them.
    past.start_all(&mut cluster, [Away, Away, Intact])?;
    cluster.node(2).lose_disk()?;
    copy(&past.path("latest", 2), &cluster.node(2).data_dir())?;
    cluster.node(2).start()?;
    until("the copy names the command", async || {
        Ok(readiness(&cluster, 2).await.1.contains("cluster vouch 2"))
    })
    .await?;
    until("node 3 has started", async || Ok(readiness(&cluster, 3).await.1.contains(THE_COMMAND))).await?;
    rejected(admin::run(&cluster, &["vouch", "2"]).await, "nothing was changed")?;
    rejected(admin::run(&cluster, &["vouch", "3", "--confirm"]).await, "not recovering")?;
    admin::run(&cluster, &["vouch", "2", "--confirm"]).await?;
    past.wait_repaired(&cluster).await?;

    cluster.node(1).start()?;
    past.wait_repaired(&cluster).await?;
    admin::compare_replicas(&cluster).await?;
    ensure!(!cluster.node(1).data_dir().join("damaged-1").exists(), "node 1 had lost nothing");
    cluster.passed()
}

/// The node that was away has applied entries that the others have since replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vouch_for_an_older_copy_leaves_no_replicas_that_differ() -> Result<()> {
    let (past, mut cluster) = (Past::new().await?, Cluster::stopped(SETTINGS)?);
    past.start_all(&mut cluster, [Away, OlderCopy, Intact])?;
    until("the nodes wait", async || Ok(waits(&cluster, [Away, OlderCopy, Intact]).await)).await?;
    admin::run(&cluster, &["vouch", "2", "--confirm"]).await?;
    until("the copy is ready", async || Ok(readiness(&cluster, 2).await.0)).await?;
    write(&cluster).await?;
    cluster.node(1).start()?;
    let kept = cluster.node(1).data_dir().join("damaged-1/log");
    until("the newer data is kept", async || Ok(kept.exists())).await?;
    cluster.wait_ready().await?;
    admin::compare_replicas(&cluster).await?;
    cluster.passed()
}

/// Its log and theirs have different entries at the same indexes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_directory_is_quarantined_when_the_others_went_on_from_copies() -> Result<()> {
    let (past, mut cluster) = (Past::new().await?, Cluster::stopped(SETTINGS)?);
    past.start_all(&mut cluster, [OlderCopy; NODES])?;
    cluster.wait_ready().await?;
    write(&cluster).await?;
    past.start(&mut cluster, 1, Intact)?;
    let kept = cluster.node(1).data_dir().join("damaged-1/log");
    until("the newer data is kept", async || Ok(kept.exists())).await?;
    cluster.wait_ready().await?;
    admin::compare_replicas(&cluster).await?;

    // Two original directories outnumber what has come of the copies.
    past.start(&mut cluster, 1, Intact)?;
    past.start(&mut cluster, 2, Intact)?;
    let kept = cluster.node(3).data_dir().join("damaged-1/log");
    until("the last copy gives way", async || Ok(kept.exists())).await?;
    past.wait_repaired(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_takes_each_shard_from_an_undamaged_copy_if_there_is_one() -> Result<()> {
    let (past, mut cluster) = (Past::new().await?, Cluster::stopped(SETTINGS)?);
    past.start_all(&mut cluster, [Away; NODES])?;
    flip(&cluster.node(1).data_dir(), DamagedTable)?;
    let with = format!("--with={}", cluster.node(2).data_dir().display());
    let said =
        cluster.node(1).offline(&["cluster", "recover", "--confirm", "--accept-damaged", &with]).await?;
    ensure!(said.contains("dropped 1 of") && !said.contains("no undamaged copy"), "{said}");
    cluster.node(1).start()?;
    past.wait_repaired(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_accepts_data_that_is_damaged_on_all_nodes() -> Result<()> {
    let (past, mut cluster) = (Past::new().await?, Cluster::stopped(SETTINGS)?);
    past.start_all(&mut cluster, [DamagedLog; NODES])?;
    until("all nodes wait", async || Ok(waits(&cluster, [DamagedLog; NODES]).await)).await?;
    let status = admin::run(&cluster, &["status"]).await;
    ensure!(status.is_err(), "{status:?}");
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let recover = ["cluster", "recover", "--confirm", "--accept-damaged"];
    rejected(cluster.node(1).offline(&recover[..3]).await, "--accept-damaged")?;
    let said = cluster.node(1).offline(&recover).await?;
    ensure!(said.contains("dropped the log"), "{said}");
    cluster.node(1).start()?;
    // The tables had all of it.
    past.wait_repaired(&cluster).await?;
    cluster.passed()
}
