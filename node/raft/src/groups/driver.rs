//! The driver of the [leadership machine](super::leadership): one task for all groups.
//!
//! It runs on the heartbeat thread, beside the connections that carry nothing but heartbeats. No
//! request of a caller reaches that thread, so none can delay a heartbeat. To keep it so, this task
//! takes no lock of the store, writes no log line, and leaves each call of openraft that may wait
//! to the node's main runtime.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use everlog_proto::cluster::{self as proto, raft_message::Body};
use everlog_types::id::{NodeId, ShardId};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, select_all, unfold};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::control::{Command, Control};
use super::leadership::view::{LogPosition, Node, Peer};
use super::leadership::{Heartbeat, Input, Machine, Output, RequestId, Timeouts, TransferError};
use super::{Group, Leadership, wire};
use crate::transport::{Peers, Priority};

/// Maximum number of commands that are handled before the machine advances.
const BATCH_COMMANDS_MAX: usize = 256;
/// The timeout of a call of openraft, which may hang on its disk.
const LIBRARY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a barrier that has failed.
const BARRIER_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Driver {
    machine: Machine,
    lease: Duration,
    /// The instant of uptime zero.
    started: Instant,
    groups: Weak<Vec<Group>>,
    peers: Peers,
    control: Arc<Control>,
    next_request: RequestId,
    reads: BTreeMap<RequestId, oneshot::Sender<bool>>,
    moves: BTreeMap<RequestId, oneshot::Sender<Result<(), TransferError>>>,
    stops: Vec<oneshot::Sender<()>>,
    /// The outputs in flight, which end within a timeout.
    in_flight: FuturesUnordered<BoxFuture<'static, Option<Input>>>,
}

/// The reason why the driver wakes up.
enum Event {
    Command(Command),
    Finished(Option<Input>),
    LeaderChanged(ShardId),
    /// A timeout, or a change of the node or its connections.
    Changed,
}

impl Driver {
    pub(super) fn new(
        groups: &Arc<Vec<Group>>,
        peers: Peers,
        control: Arc<Control>,
        timeouts: Timeouts,
    ) -> Driver {
        let me = peers.identity().node_id;
        let seed = everlog_common::random::seed();
        Driver {
            machine: Machine::new(me, groups.len() as u64, timeouts, seed),
            lease: timeouts.lease,
            started: Instant::now(),
            groups: Arc::downgrade(groups),
            peers,
            control,
            next_request: 0,
            reads: BTreeMap::new(),
            moves: BTreeMap::new(),
            stops: Vec::new(),
            in_flight: FuturesUnordered::new(),
        }
    }

    /// Runs until the groups are dropped.
    pub(super) async fn run(mut self, mut mailbox: mpsc::Receiver<Command>) {
        let changes_of = |group: &Group| {
            let id = group.id();
            Box::pin(unfold(group.leadership(), move |mut leadership| async move {
                leadership.changed().await.ok().map(|()| (id, leadership))
            }))
        };
        let Some(groups) = self.groups.upgrade() else { return };
        let mut leader_changes = select_all(groups.iter().map(changes_of));
        drop(groups);

        let mut health = self.control.health.grade();
        let mut timer = std::pin::pin!(sleep(Duration::ZERO));
        loop {
            let event = tokio::select! {
                // Read what has arrived before any timeout: this process may have been paused.
                biased;
                Some(finished) = self.in_flight.next() => Event::Finished(finished),
                Some(command) = mailbox.recv() => Event::Command(command),
                Some(group) = leader_changes.next() => Event::LeaderChanged(group),
                () = self.peers.connection_changed() => Event::Changed,
                () = self.control.changed.notified() => Event::Changed,
                () = self.control.health.changed_from(health) => Event::Changed,
                () = &mut timer => Event::Changed,
            };
            let Some(groups) = self.groups.upgrade() else { return };

            let now = self.started.elapsed();
            self.machine.set_time(now);
            if matches!(event, Event::Changed) || now >= self.machine.wake_at() {
                groups.iter().for_each(|group| self.observe(group));
                let node = self.node();
                health = node.health;
                self.machine.observe_node(node);
            }

            match event {
                Event::Command(command) => self.handle(&groups, command),
                Event::Finished(Some(input)) => self.machine.handle(input),
                Event::LeaderChanged(group) => self.observe(&groups[group.index()]),
                Event::Finished(None) | Event::Changed => {}
            }
            // The reads that have arrived together share their heartbeats.
            for command in std::iter::from_fn(|| mailbox.try_recv().ok()).take(BATCH_COMMANDS_MAX) {
                self.handle(&groups, command);
            }

            self.machine.advance();
            while let Some(output) = self.machine.poll() {
                self.perform(&groups, output);
            }

            // A spurious wakeup is cheaper than resetting the timer for every read.
            let wake = self.started + self.machine.wake_at();
            if wake < timer.deadline() || timer.is_elapsed() {
                timer.as_mut().reset(wake);
            }
        }
    }

    fn observe(&mut self, group: &Group) {
        self.machine.observe(group.id(), group.replica());
    }

    fn node(&self) -> Node {
        let peers = self.peers.links().into_iter().map(|(id, link)| {
            let state = link.heartbeat_state();
            let peer = Peer {
                is_connected: state.is_connected,
                since: state.since.saturating_duration_since(self.started),
                has_exited: state.is_port_closed,
                is_batched: link.is_batched(),
                grace: link.grace(),
            };
            (id, peer)
        });

        Node {
            health: self.control.health.grade(),
            is_overloaded: self.control.is_overloaded.load(Ordering::Relaxed),
            zones: self.peers.leader_zones(),
            peers: peers.collect(),
        }
    }

    /// A reply fails only if its caller has given up.
    fn handle(&mut self, groups: &[Group], command: Command) {
        match command {
            Command::Bootstrap => self.machine.handle(Input::Bootstrap),
            Command::Noticed { group, leader } => {
                self.machine.handle(Input::Noticed { group, leader })
            }
            Command::Heartbeat { from, heartbeat, reply } => {
                let named = |claim: &proto::heartbeat::Group| {
                    groups.get(usize::try_from(claim.group).ok()?)
                };
                heartbeat.groups.iter().filter_map(named).for_each(|group| self.observe(group));
                let answer = self.machine.answer_heartbeat(from, &heartbeat.groups);
                let _ = reply.send(wire::heartbeat_reply(answer));
            }
            Command::PreVote { group, last_log, reply } => {
                self.observe(&groups[group.index()]);
                let _ = reply.send(self.machine.answer_pre_vote(group, last_log));
            }
            Command::Read { group, term, reply } => {
                let id = self.next_request();
                self.reads.insert(id, reply);
                self.observe(&groups[group.index()]);
                self.machine.handle(Input::Read { id, group, term });
            }
            Command::Move { group, target, reply } => {
                let id = self.next_request();
                self.moves.insert(id, reply);
                self.observe(&groups[group.index()]);
                self.machine.handle(Input::Move { id, group, target });
            }
            Command::Stop { reply } => {
                self.stops.push(reply);
                groups.iter().for_each(|group| self.observe(group));
                self.machine.handle(Input::Stop);
            }
        }
    }

    fn next_request(&mut self) -> RequestId {
        self.next_request += 1;
        self.next_request
    }

    fn perform(&mut self, groups: &Arc<Vec<Group>>, output: Output) {
        match output {
            Output::Heartbeat(heartbeat) => self.send_heartbeat(heartbeat),
            Output::Replicate { group } => groups[group.index()].replicate(),
            Output::Lagging { node } => {
                if let Ok(link) = self.peers.link(node) {
                    link.report_lag();
                }
            }
            Output::RequestPreVote { group, to, round, last_log } => {
                self.request_pre_vote(group, to, round, last_log)
            }
            Output::Campaign { group, term } => {
                let group = groups[group.index()].clone();
                self.call_library(async move {
                    let _ = timeout(LIBRARY_TIMEOUT, group.campaign(term)).await;
                    None
                });
            }
            Output::ConfirmRead { id, is_confirmed } => {
                let _ = self.reads.remove(&id).expect("a read has one outcome").send(is_confirmed);
            }
            Output::Transfer { group, term, to, awaits_entries } => {
                let handle = groups[group.index()].clone();
                self.call_library(async move {
                    let asked = handle.ask_to_campaign(term, to, awaits_entries);
                    let is_accepted = timeout(LIBRARY_TIMEOUT, asked).await == Ok(true);
                    (!is_accepted).then_some(Input::TransferFailed { group, term, to })
                });
            }
            Output::Moved { id, outcome } => {
                let _ = self.moves.remove(&id).expect("a request has one outcome").send(outcome);
            }
            Output::StepDown { group, term } => {
                let view = Leadership { leader: None, term, is_me: false };
                groups[group.index()].override_leadership(view);
            }
            Output::WriteBarrier { group, term } => {
                let handle = groups[group.index()].clone();
                self.call_library(async move {
                    let is_applied =
                        timeout(LIBRARY_TIMEOUT, handle.write_barrier(term)).await == Ok(true);
                    if !is_applied {
                        sleep(BARRIER_PAUSE).await;
                    }
                    Some(Input::BarrierFinished { group, term, is_applied })
                });
            }
            Output::Resume { group, term } => groups[group.index()].end_override(term),
            Output::Redirect { group, leader } => {
                let view =
                    Leadership { leader: Some(leader.node), term: leader.term, is_me: false };
                groups[group.index()].override_leadership(view);
            }
            Output::Gate { group, gate } => groups[group.index()].set_gate(gate),
            Output::Placed => drop(self.control.is_placed.send_replace(true)),
            Output::HandedOver => {
                for stop in self.stops.drain(..) {
                    let _ = stop.send(());
                }
            }
        }
    }

    fn send_heartbeat(&mut self, heartbeat: Heartbeat) {
        let Ok(link) = self.peers.link(heartbeat.to) else { return };
        let body = Body::Heartbeat(proto::Heartbeat { groups: heartbeat.claims.clone() });
        let replied = link.request(Priority::Heartbeat, ShardId::METADATA, body, self.lease);

        let groups = self.groups.clone();
        let sent_at = self.started + heartbeat.sent_at;
        self.in_flight.push(Box::pin(async move {
            let Ok(Body::HeartbeatReply(reply)) = replied.await else { return None };

            let groups = groups.upgrade()?;
            for (claim, answer) in heartbeat.claims.iter().zip(&reply.groups) {
                if answer.is_confirmed {
                    groups[claim.group as usize].record_confirmation(heartbeat.to, sent_at);
                }
            }
            Some(Input::HeartbeatReplied { heartbeat, reply: wire::parse_heartbeat_reply(reply) })
        }));
    }

    /// The request takes the way of the votes, so it succeeds only if an election could.
    fn request_pre_vote(
        &mut self,
        group: ShardId,
        to: NodeId,
        round: u64,
        last_log: Option<LogPosition>,
    ) {
        let Ok(link) = self.peers.link(to) else { return };
        let replied = link.request(Priority::Control, group, wire::pre_vote(last_log), self.lease);

        self.in_flight.push(Box::pin(async move {
            let is_granted = matches!(replied.await, Ok(Body::PreVoteGranted(true)));
            is_granted.then_some(Input::PreVoteGranted { group, from: to, round })
        }));
    }

    fn call_library(&mut self, call: impl Future<Output = Option<Input>> + Send + 'static) {
        // The task fails only when the main runtime shuts down.
        let finished = self.peers.runtimes().main.spawn(call);
        self.in_flight.push(finished.map(|finished| finished.ok().flatten()).boxed());
    }
}
