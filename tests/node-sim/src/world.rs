//! The simulated machines and the network between them.
//!
//! turmoil runs each machine on a Tokio runtime of its own, and carries the packets. Faults and the
//! operator only change the desired state here; [`World::reconcile`] applies it between two ticks.

mod copies;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod relay;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use everlog_common::config::{Backup, Config, Member};
use everlog_types::id::NodeId;
use turmoil::Sim;

use self::{
    copies::Copies,
    machine::Machine,
    network::{Network, Port},
};
use crate::plan::Plan;

/// turmoil advances all machines in steps of this length, so it is also the least latency of a
/// packet.
pub(crate) const TICK: Duration = Duration::from_millis(5);

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) network: Arc<Network>,
    pub(crate) copies: Copies,
    /// A real directory, for backups and the master keys.
    dir: PathBuf,
}

impl World {
    pub(crate) fn new(plan: Plan, dir: &Path) -> io::Result<World> {
        let network = Arc::new(Network::new(plan.machines, plan.latency_max));
        let mut world = World {
            plan,
            machines: Vec::new(),
            network,
            copies: Copies::new(Vec::new()),
            dir: dir.to_owned(),
        };
        world.add_master_key([0; 32])?;
        for index in 0..world.plan.machines {
            let is_founder = index < world.plan.nodes;
            let config =
                if is_founder { world.founder_config(index) } else { world.joiner_config(index) };
            let machine =
                Machine::new(index, config, world.network.clone(), world.plan.sync_latency);
            machine.state().is_deployed = is_founder;
            world.machines.push(Arc::new(machine));
        }
        world.copies = Copies::new(world.machines.clone());
        Ok(world)
    }

    /// Adds the machines to a simulation.
    pub(crate) fn register(&self, sim: &mut Sim<'_>) {
        for machine in &self.machines {
            let (name, machine) = (machine.to_string(), machine.clone());
            sim.host(name, move || machine.clone().boot());
        }
    }

    pub(crate) fn reconcile(&self, sim: &mut Sim<'_>) {
        self.machines.iter().for_each(|machine| machine.reconcile(sim));
        self.network.reconcile(sim);
    }

    /// The machines that are meant to run a node.
    pub(crate) fn deployed(&self) -> impl Iterator<Item = &Arc<Machine>> {
        self.machines.iter().filter(|machine| machine.state().is_deployed)
    }

    /// The configuration of a single node.
    pub(crate) fn base_config(&self, index: usize) -> Config {
        let mut config = self.plan.config.clone();
        config.name = format!("m{}", index + 1);
        config.data_dir = Path::new("/simulated").join(&config.name);
        // A simulated disk is in memory.
        config.store.ballast_bytes = 64 << 10;
        config.api.listen = Port::Api.of(index);
        config.peer.listen = Port::Peer.of(index);
        config.metrics.listen = Port::Metrics.of(index);
        if self.plan.is_encrypted {
            config.encryption.key_file = self.key_file().to_string_lossy().into_owned();
        }
        if self.plan.has_scheduled_backups {
            let target = self.dir.join("scheduled").to_string_lossy().into_owned();
            config.backup = Backup { target, every_seconds: 8, keep: 2, increments_max: 2 };
        }
        config.dynamic = toml::toml! {
            "frontend.WorkflowPauseEnabled" = true
            "matching.wv.VersionDrainageStatusVisibilityGracePeriod" = "1s"
            "matching.wv.VersionDrainageStatusRefreshInterval" = "1s"
        }
        .into_iter()
        .collect();
        config
    }

    fn founder_config(&self, index: usize) -> Config {
        let member = |index: usize| Member {
            id: NodeId::new(index as u64 + 1),
            peer: Port::Peer.of(index).to_string(),
            api: Port::Api.of(index).to_string(),
        };
        let peers = (0..self.plan.nodes).map(member).collect();
        Config { node_id: NodeId::new(index as u64 + 1), peers, ..self.base_config(index) }
    }

    /// The configuration of a node that joins through any other machine.
    pub(crate) fn joiner_config(&self, index: usize) -> Config {
        let others = (0..self.plan.machines).filter(|other| *other != index);
        Config {
            join: others.map(|other| Port::Peer.of(other).to_string()).collect(),
            ..self.base_config(index)
        }
    }

    pub(crate) fn backup_dir(&self) -> String {
        self.dir.join("backups").to_string_lossy().into_owned()
    }

    fn key_file(&self) -> PathBuf {
        self.dir.join("keys")
    }

    /// Makes a key the first one in the key file of all nodes.
    pub(crate) fn add_master_key(&self, key: [u8; 32]) -> io::Result<()> {
        let earlier = fs::read_to_string(self.key_file()).unwrap_or_default();
        fs::write(self.key_file(), format!("{}\n{earlier}", STANDARD.encode(key)))
    }
}
