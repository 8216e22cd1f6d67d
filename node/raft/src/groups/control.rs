//! The mailbox of the [driver](super::driver) of leadership, and the conditions that it observes.

use std::sync::atomic::{AtomicBool, Ordering};

use everlog_proto::cluster::{Heartbeat, HeartbeatReply};
use everlog_types::id::{NodeId, ShardId};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::leadership::view::{LogPosition, Vote};
use super::leadership::{Target, TransferError};
use crate::health::NodeHealth;

/// Capacity of the mailbox, in commands. Senders wait while it is full.
const MAILBOX_CAPACITY: usize = 4_096;

/// An input of the machine, with the channel for its outcome.
pub(super) enum Command {
    Bootstrap,
    Noticed { group: ShardId, leader: Vote },
    Heartbeat { from: NodeId, heartbeat: Heartbeat, reply: oneshot::Sender<HeartbeatReply> },
    PreVote { group: ShardId, last_log: Option<LogPosition>, reply: oneshot::Sender<bool> },
    Read { group: ShardId, term: u64, reply: oneshot::Sender<bool> },
    Move { group: ShardId, target: Target, reply: oneshot::Sender<Result<(), TransferError>> },
    Stop { reply: oneshot::Sender<()> },
}

/// The state that all groups of a node share with the driver.
pub(super) struct Control {
    commands: mpsc::Sender<Command>,
    /// Makes the driver observe everything now, instead of at its next timeout.
    pub changed: Notify,
    pub health: NodeHealth,
    pub is_overloaded: AtomicBool,
    pub is_stopping: AtomicBool,
    pub is_placed: watch::Sender<bool>,
}

impl Control {
    pub(super) fn new() -> (Control, mpsc::Receiver<Command>) {
        let (commands, mailbox) = mpsc::channel(MAILBOX_CAPACITY);
        let control = Control {
            commands,
            changed: Notify::new(),
            health: NodeHealth::default(),
            is_overloaded: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            is_placed: watch::Sender::new(false),
        };
        (control, mailbox)
    }

    pub(super) async fn send(&self, command: Command) {
        // A driver that has exited stops the node.
        let _ = self.commands.send(command).await;
    }

    /// Sends a command, and waits for its outcome. Returns `None` if the driver has exited.
    pub(super) async fn call<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (reply, outcome) = oneshot::channel();
        self.send(command(reply)).await;
        outcome.await.ok()
    }

    pub(super) fn has_exited(&self) -> bool {
        self.commands.is_closed()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}
