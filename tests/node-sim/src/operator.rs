//! The operator, who issues commands at any moment, and repairs the cluster once the faults have
//! ended.
//!
//! The operator acts on what the nodes report, and remembers which losses the faults and the
//! commands can explain.

mod commands;
mod disaster;
mod inspect;
mod repair;

use std::{
    cell::{RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use everlog_cluster_tests::api::{Api, limited};
use everlog_proto::cluster::{
    ListMembersReply, ListMembersRequest, StatusReply, StatusRequest, admin_client::AdminClient,
    member, operator_client::OperatorClient,
};
use everlog_raft_store::disk::sim::SimDisk;
use futures::future::join_all;
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::trace;
use crate::world::{
    World,
    machine::{Down, Machine},
    network::{Host, Port},
};
pub(crate) use commands::LEDGER;
pub(crate) use disaster::Backup;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Operator {
    pub(crate) world: Arc<World>,
    pub(crate) host: Host,
    notes: RefCell<Notes>,
}

/// The operator's knowledge. Machines are given by their index.
#[derive(Default)]
struct Notes {
    /// Machines that may have lost acknowledged writes, or cannot prove that they have not.
    suspects: BTreeSet<usize>,
    /// Machines that were started on a copy, and whether any of their copies was out of date.
    copies: BTreeMap<usize, bool>,
    /// The directories that should have been mounted instead of empty ones.
    originals: BTreeMap<usize, SimDisk>,
    lost: BTreeSet<usize>,
    /// The ids of the workflows of which a run was deleted because its history was lost.
    deleted: BTreeSet<String>,
    last_backup: Option<Backup>,
    loss_accepted_at: Option<Duration>,
    /// Every node has been started on a copy, and so the cluster may have continued from an earlier
    /// state.
    is_rolled_back: bool,
    /// A new cluster was forced from damaged data, so its rows may be inconsistent.
    has_accepted_damage: bool,
    /// The cluster has waited for the operator, possibly for longer than clients do.
    has_helped: bool,
}

impl Notes {
    fn accept_loss(&mut self) {
        self.loss_accepted_at.get_or_insert(trace::now());
    }
}

impl Operator {
    pub(crate) fn new(world: Arc<World>) -> Operator {
        let host = world.network.host(world.network.client_host());
        Operator { world, host, notes: RefCell::default() }
    }

    fn notes(&self) -> RefMut<'_, Notes> {
        self.notes.borrow_mut()
    }

    /// Whether acknowledged writes may be missing, because the operator has confirmed that or has
    /// rolled every node back.
    pub(crate) fn has_accepted_loss(&self) -> bool {
        self.loss_accepted_at().is_some()
    }

    /// The time until which no acknowledged write may have been lost.
    pub(crate) fn loss_accepted_at(&self) -> Option<Duration> {
        self.notes().loss_accepted_at
    }

    pub(crate) fn has_accepted_damage(&self) -> bool {
        self.notes().has_accepted_damage
    }

    /// Whether the clients of some workflows were stopped before those had finished.
    pub(crate) fn has_abandoned_work(&self) -> bool {
        self.has_accepted_loss() || self.has_helped()
    }

    /// Whether a read has failed because a workflow's history is lost. A loss that no fault
    /// explains is a violation.
    pub(crate) fn check_lost(&self, workflow_id: &str, status: &Status) -> bool {
        match status.code() {
            Code::DataLoss => {
                self.world.copies.check_lost(workflow_id, None);
                true
            }
            Code::NotFound => self.notes().deleted.contains(workflow_id),
            _ => false,
        }
    }

    pub(crate) fn has_helped(&self) -> bool {
        self.notes().has_helped
    }

    pub(crate) fn last_backup(&self) -> Option<Backup> {
        self.notes().last_backup.clone()
    }

    pub(crate) fn expect_lost_state(&self, machine: &Machine) {
        machine.state().may_exit = true;
        self.notes().suspects.insert(machine.index);
    }

    pub(crate) fn expect_lost_history(&self, machine: &Machine) {
        let mut notes = self.notes();
        notes.suspects.insert(machine.index);
        notes.accept_loss();
    }

    pub(crate) fn expect_copy(&self, machine: &Machine, is_old: bool) {
        self.expect_lost_state(machine);
        if is_old {
            self.world.copies.write_off(machine);
        }

        let mut notes = self.notes();
        *notes.copies.entry(machine.index).or_default() |= is_old;
        // If all directories are copies, the cluster continues from the best of them without
        // asking.
        let are_all_copies =
            (0..self.world.plan.nodes).all(|index| notes.copies.contains_key(&index));
        if are_all_copies && notes.copies.values().any(|is_old| *is_old) {
            notes.accept_loss();
            notes.is_rolled_back = true;
            // A node that has joined since the copies were made is ahead, and exits to be resynced.
            self.world.machines.iter().for_each(|machine| machine.state().may_exit = true);
        }
    }

    pub(crate) fn keep_original(&self, machine: &Machine, original: SimDisk) {
        self.notes().originals.entry(machine.index).or_insert(original);
    }

    /// Discards the original directory of a node that no longer needs it.
    pub(crate) fn discard_original(&self, machine: &Machine) {
        self.notes().originals.remove(&machine.index);
    }

    /// Takes a machine away permanently, unless another one is lost already.
    pub(crate) async fn lose(&self, machine: &Machine) {
        if self.notes().lost.is_empty() {
            self.expect_lost_state(machine);
            self.world.copies.write_off(machine);
            self.notes().lost.insert(machine.index);
            machine.take_down(Down::PowerOff).await;
        }
    }

    /// A client of the public API of every machine, whether or not it runs a node.
    pub(crate) fn api(&self) -> Result<Api> {
        self.api_of(0..self.world.machines.len())
    }

    /// A client of the public API of the running nodes.
    pub(crate) fn live_api(&self) -> Result<Api> {
        let running =
            self.world.machines.iter().filter(|machine| machine.state().process.is_some());
        self.api_of(running.map(|machine| machine.index))
    }

    pub(crate) fn api_of(&self, machines: impl IntoIterator<Item = usize>) -> Result<Api> {
        let addresses: Vec<_> =
            machines.into_iter().map(|index| Port::Api.of(index).to_string()).collect();
        Api::over(&addresses, |endpoint| self.host.channel(endpoint))
    }

    pub(crate) fn admin(&self, machine: &Machine) -> AdminClient<Channel> {
        AdminClient::new(peer_channel(&self.host, machine.index))
    }

    /// Calls the `Operator` service of one node.
    async fn call<T>(
        &self,
        machine: &Machine,
        call: impl AsyncFnOnce(OperatorClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let client = OperatorClient::new(peer_channel(&self.host, machine.index));
        Ok(limited(COMMAND_TIMEOUT, call(client)).await?.into_inner())
    }

    /// The status of each deployed node, or `None` if it does not respond.
    pub(crate) async fn statuses(&self) -> Vec<(&Machine, Option<StatusReply>)> {
        let status = async |machine| {
            let status =
                limited(STATUS_TIMEOUT, self.admin(machine).status(StatusRequest {})).await;
            (machine, status.ok().map(Response::into_inner))
        };
        join_all(self.world.deployed().map(|machine| status(&**machine))).await
    }

    /// The node to which commands go: a ready one, or else any that responds.
    async fn contact(&self) -> Result<&Machine, Status> {
        let responding =
            self.statuses().await.into_iter().filter_map(|(machine, it)| Some((machine, it?)));
        let best = responding.min_by_key(|(_, status)| (!status.ready, status.recovering));
        best.map(|(machine, _)| machine).ok_or_else(|| Status::unavailable("no node responds"))
    }

    /// The members that are not removed.
    async fn members(&self, through: &Machine) -> Result<ListMembersReply, Status> {
        let mut listed =
            self.call(through, async |mut it| it.list_members(ListMembersRequest {}).await).await?;
        listed.members.retain(|member| member.state() != member::State::Removed);
        Ok(listed)
    }

    /// The node id of a machine.
    async fn node_id(&self, through: &Machine, machine: &Machine) -> Result<u64, Status> {
        let address = Port::Peer.of(machine.index).to_string();
        let member = self
            .members(through)
            .await?
            .members
            .into_iter()
            .find(|member| member.peer_address == address);
        member.map(|member| member.node_id).ok_or_else(|| Status::not_found("it is no member"))
    }

    async fn add_node(&self) {
        if let Some(spare) = self.world.machines.iter().find(|machine| !machine.state().is_deployed)
        {
            self.redeploy(spare).await;
        }
    }

    /// Starts a machine on an empty directory, so that it joins the cluster as a new node.
    async fn redeploy(&self, machine: &Machine) {
        machine.take_down(Down::Killed).await;
        self.discard_original(machine);
        machine.change_disk(|state| {
            state.config = self.world.joiner_config(machine.index);
            state.disk = SimDisk::new(everlog_common::random::seed());
            (state.is_deployed, state.exit_error) = (true, None);
        });
        self.world.copies.erase(machine);
        machine.bring_up(Down::Killed);
    }
}

pub(crate) fn peer_channel(host: &Host, machine: usize) -> Channel {
    let url = format!("http://{}", Port::Peer.of(machine));
    host.channel(&Endpoint::from_shared(url).expect("a valid URL"))
}
