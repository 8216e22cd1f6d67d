//! The Raft traffic to one node: many requests in flight, of all groups, over three HTTP/2 streams.
//!
//! Entries have a stream of their own. However large they are, heartbeats and votes do not wait behind
//! them, nor do the answers: HTTP/2 cuts what the streams of a connection send, and takes turns. The third stream
//! carries the brief requests that every task needs: a call of its own would cost each of them more than its work.
//!
//! Sixteen groups that each send a heartbeat five times a second are cheap this way: what is ready at
//! the same moment travels in one frame, and no call is set up and torn down for it. A request is put
//! in line when [`Link::request`] is called, not when its future is polled, so the order of one
//! group's requests is the order of the calls. An answer finds its request by its id, and a request
//! that nobody answers ends with its own deadline.
//!
//! While the node cannot be reached requests fail at once: Raft has its own patience, and a queue of
//! old messages would only delay the fresh ones. The same goes for a node that answers nothing at all, not
//! even what needs no disk: a leader whose words still arrive while it hears nobody would keep its followers
//! from electing one that can do its work. The stream without entries finds that out, for both.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use everlog_proto::cluster::{LinkFrame, RaftMessage, raft_message::Body};
use futures::FutureExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::{Identity, connection};
use everlog_common::clock::Clock;
use everlog_common::limits::FRAME_BYTES_FULL;
use everlog_common::metrics::{KindLabel, Metrics};

/// Requests that may wait to be sent; more than that is a peer that does not read.
const QUEUE_MAX: usize = 4_096;
/// A frame is closed when it has so many messages, or its bytes of entries.
const FRAME_MESSAGES_MAX: usize = 128;
/// Frames handed to the transport and not yet taken by it.
const FRAMES_MAX: usize = 4;
/// A node that was sent something which needs no disk, and has been silent for so long, is taken for gone.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const SILENCE_LOOK_EVERY: Duration = Duration::from_millis(200);
/// A node that was not heard for so long is asked for a word, so that its silence is noticed if nothing else is said.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// Requests without an answer above which those that were given up are swept out.
const SWEEP_ABOVE: usize = 1_024;
/// Pauses between two attempts to reach the node.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Pause between two looks whether there is anything to say to the node.
const HINDERED_PAUSE: Duration = Duration::from_millis(50);
/// How long the node may take to open the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error, Clone)]
pub enum LinkError {
    #[error("node {node} is not connected: {why}")]
    Down { node: u64, why: String },
    #[error("node {node} does not read: too many requests wait")]
    Full { node: u64 },
    #[error("node {node} did not answer within {after:?}")]
    Timeout { node: u64, after: Duration },
    #[error("node {node} rejected: {why}")]
    Rejected { node: u64, why: String },
}

/// What a stream carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Control,
    Entries,
    Internal,
}

/// A cheap handle to all streams.
#[derive(Clone)]
pub struct Link {
    control: Line,
    entries: Line,
    internal: Line,
}

/// A cheap handle to one stream.
#[derive(Clone)]
struct Line {
    node: u64,
    outgoing: mpsc::Sender<Outgoing>,
    state: watch::Receiver<LinkState>,
}

#[derive(Debug)]
enum LinkState {
    Up(Instant),
    Down { since: Instant, why: String, nobody_listens: bool },
}

impl LinkState {
    fn down(why: String) -> Self {
        Self::Down { since: Instant::now(), why, nobody_listens: false }
    }
}

struct Outgoing {
    group: u64,
    body: Body,
    answer: oneshot::Sender<Result<Body, LinkError>>,
}

impl Link {
    pub(super) fn start(me: Identity, node: u64, channel: Channel, clock: Clock, metrics: Metrics) -> Self {
        let line = |control: Option<&Line>| {
            let (outgoing, requests) = mpsc::channel(QUEUE_MAX);
            let (publish, state) = watch::channel(LinkState::down("not tried yet".to_owned()));
            let task = Task {
                me: me.clone(),
                node,
                channel: channel.clone(),
                clock: clock.clone(),
                metrics: metrics.clone(),
                requests,
                state: publish,
                control: control.map(|line| line.state.clone()),
                start: None,
                is_rejected: false,
                nobody_listens: false,
            };
            // The task ends when the last handle is dropped.
            tokio::spawn(task.run());
            Line { node, outgoing, state }
        };
        let control = line(None);
        Self { entries: line(Some(&control)), internal: line(Some(&control)), control }
    }

    /// Puts a request in line now; the future is its answer. Those of one lane keep their order.
    pub fn request(
        &self,
        lane: Lane,
        group: u64,
        body: Body,
        timeout: Duration,
    ) -> impl Future<Output = Result<Body, LinkError>> + Send + use<> {
        let line = match lane {
            Lane::Control => &self.control,
            Lane::Entries => &self.entries,
            Lane::Internal => &self.internal,
        };
        let node = line.node;
        let (answer, answered) = oneshot::channel();
        let queued = line.outgoing.try_send(Outgoing { group, body, answer });
        async move {
            match queued {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => return Err(LinkError::Full { node }),
                Err(mpsc::error::TrySendError::Closed(_)) => {
                    return Err(LinkError::Down { node, why: "the link has ended".to_owned() });
                }
            }
            match tokio::time::timeout(timeout, answered).await {
                Ok(Ok(Ok(Body::Rejected(why)))) => Err(LinkError::Rejected { node, why }),
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) => Err(LinkError::Down { node, why: "the connection was lost".to_owned() }),
                Err(_) => Err(LinkError::Timeout { node, after: timeout }),
            }
        }
    }

    /// Whether a task behind this handle is gone. While there is a handle, only a panic ends one.
    pub fn has_ended(&self) -> bool {
        [&self.control, &self.entries, &self.internal].iter().any(|line| line.outgoing.is_closed())
    }

    /// Whether an internal request would be sent now.
    pub(super) fn takes_internal(&self) -> bool {
        let is_open = matches!(*self.internal.state.borrow(), LinkState::Up(_));
        is_open && self.is_up() && self.internal.outgoing.capacity() > QUEUE_MAX / 2
    }

    /// Whether the node has been heard for at least so long.
    pub fn up_for(&self, at_least: Duration) -> bool {
        match *self.control.state.borrow() {
            LinkState::Up(since) => since.elapsed() >= at_least,
            LinkState::Down { .. } => false,
        }
    }

    /// Whether the stream has been down for at least so long.
    pub fn down_since(&self, at_least: Duration) -> bool {
        matches!(*self.control.state.borrow(), LinkState::Down { since, .. } if since.elapsed() >= at_least)
    }

    pub(super) fn is_up(&self) -> bool {
        self.up_for(Duration::ZERO)
    }

    /// Resolves when the node has been heard, and its machine then rejects connections.
    pub async fn process_ended(&self) {
        let mut state = self.control.state.clone();
        let has_ended = state.wait_for(|state| matches!(state, LinkState::Up(_))).await.is_ok()
            && state
                .wait_for(|state| matches!(state, LinkState::Down { nobody_listens: true, .. }))
                .await
                .is_ok();
        if !has_ended {
            std::future::pending().await
        }
    }

    /// Resolves when the stream has been down for so long, or will never be up again.
    pub(super) async fn down_for(&self, at_least: Duration) {
        let mut state = self.control.state.clone();
        while state.wait_for(|state| matches!(state, LinkState::Down { .. })).await.is_ok() {
            let up = state.wait_for(|state| matches!(state, LinkState::Up(_)));
            if !matches!(tokio::time::timeout(at_least, up).await, Ok(Ok(_))) {
                return;
            }
        }
    }
}

/// Keeps a stream up, and moves requests and answers over it.
struct Task {
    me: Identity,
    node: u64,
    channel: Channel,
    clock: Clock,
    metrics: Metrics,
    requests: mpsc::Receiver<Outgoing>,
    state: watch::Sender<LinkState>,
    /// The control stream, if this is another one. It is up only while that one is.
    control: Option<watch::Receiver<LinkState>>,
    /// The start of the node that the stream was opened to, as soon as it is known.
    start: Option<u64>,
    /// The node answers, and will not speak to this one.
    is_rejected: bool,
    /// Its machine has rejected the last connection.
    nobody_listens: bool,
}

/// Why a session ended.
enum End {
    /// Nobody holds the link any more.
    Unused,
    Lost(String),
}

impl Task {
    async fn run(mut self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            while let Some(why) = self.hindrance() {
                if !self.reject_until(tokio::time::sleep(HINDERED_PAUSE), &why).await {
                    return;
                }
                self.set(LinkState::down(why));
            }
            let opened = match self.open().await {
                Ok(Some((frames, answers))) => {
                    if self.control.is_none() {
                        tracing::info!(node = self.node, "peer connected");
                    }
                    self.set(LinkState::Up(Instant::now()));
                    backoff = BACKOFF_MIN;
                    self.session(frames, answers).await
                }
                Ok(None) => End::Unused,
                Err(why) => End::Lost(why),
            };
            let End::Lost(why) = opened else { return };
            let (since, news) = match &*self.state.borrow() {
                LinkState::Up(_) => (Instant::now(), true),
                LinkState::Down { since, why: before, .. } => (*since, *before != why),
            };
            if news && self.control.is_none() && self.is_rejected {
                tracing::warn!(
                    node = self.node,
                    why,
                    "a peer rejects this node; check the directories and the addresses"
                );
            } else if news && self.control.is_none() {
                tracing::info!(node = self.node, why, "peer not connected");
            }
            self.set(LinkState::Down { since, why: why.clone(), nobody_listens: self.nobody_listens });
            if !self.reject_until(tokio::time::sleep(self.clock.jitter(backoff)), &why).await {
                return;
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Why nothing can be said to the node at this moment.
    fn hindrance(&self) -> Option<String> {
        if self.me.cluster_id().is_none() {
            return Some("the cluster is not formed yet".to_owned());
        }
        match &*self.control.as_ref()?.borrow() {
            LinkState::Up(_) => None,
            LinkState::Down { why, .. } => Some(why.clone()),
        }
    }

    /// Opens the stream; `None` if nobody needs it any more.
    async fn open(&mut self) -> Result<Option<(mpsc::Sender<LinkFrame>, Streaming<LinkFrame>)>, String> {
        self.start = self.me.starts.latest(self.node);
        let (frames, outbound) = mpsc::channel(FRAMES_MAX);
        let mut request = Request::new(ReceiverStream::new(outbound));
        connection::address(&mut request, &self.me, self.node)
            .map_err(|status| status.message().to_owned())?;
        let mut client = connection::peer_client(self.channel.clone());
        let starts = self.me.starts.clone();
        let node = self.node;
        let open = connection::within(OPEN_TIMEOUT, async move {
            let opened = client.link(request).await;
            starts.hear(node, opened.as_ref().map(drop));
            opened
        });
        let mut open = std::pin::pin!(open);
        loop {
            tokio::select! {
                opened = &mut open => {
                    self.is_rejected = opened.as_ref().is_err_and(is_misconfiguration);
                    self.nobody_listens = opened.as_ref().is_err_and(connection::nobody_listens);
                    let answers = opened.map_err(|status| status.message().to_owned())?.into_inner();
                    return Ok(Some((frames, answers)));
                }
                request = self.requests.recv() => match request {
                    Some(request) => reject(request, self.node, "connecting"),
                    None => return Ok(None),
                },
            }
        }
    }

    /// Whether another process has taken the place of the one that the stream was opened to.
    fn has_successor(&mut self) -> bool {
        let latest = self.me.starts.latest(self.node);
        self.start = self.start.or(latest);
        self.start != latest
    }

    async fn session(&mut self, frames: mpsc::Sender<LinkFrame>, mut answers: Streaming<LinkFrame>) -> End {
        let mut waiting: HashMap<u64, oneshot::Sender<Result<Body, LinkError>>> = HashMap::new();
        let mut next_id = 0_u64;
        // Requests are taken only when a frame can be handed on, so that answers are read meanwhile:
        // two nodes that each wait for the other to read would wait for ever.
        let mut room = None;
        let mut silent_since: Option<Instant> = None;
        let mut heard = Instant::now();
        let mut look = tokio::time::interval(SILENCE_LOOK_EVERY);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // What has arrived is heard before anything is said about silence: this process may
                // itself have been stopped.
                biased;
                frame = answers.message() => match frame {
                    Ok(Some(_)) if self.has_successor() => {
                        return End::Lost("another process took the node's place".to_owned());
                    }
                    Ok(Some(frame)) => {
                        silent_since = None;
                        heard = Instant::now();
                        for RaftMessage { id, body, .. } in frame.messages {
                            // An answer to a request that was given up finds nobody, and that is fine.
                            if let (Some(answer), Some(body)) = (waiting.remove(&id), body) {
                                let _ = answer.send(Ok(body));
                            }
                        }
                    }
                    Ok(None) => return End::Lost("the node closed the stream".to_owned()),
                    Err(status) => return End::Lost(reason(&status)),
                },
                permit = frames.reserve(), if room.is_none() => match permit {
                    Ok(permit) => room = Some(permit),
                    Err(_) => return End::Lost("the stream was closed".to_owned()),
                },
                request = self.requests.recv(), if room.is_some() => {
                    let Some(first) = request else { return End::Unused };
                    let frame = self.gather(first, &mut next_id, &mut waiting);
                    let mut bodies = frame.messages.iter().filter_map(|message| message.body.as_ref());
                    if self.control.is_none() && bodies.any(needs_no_disk) {
                        silent_since.get_or_insert_with(Instant::now);
                    }
                    if let Some(room) = room.take() {
                        room.send(frame);
                    }
                }
                _ = look.tick() => {
                    if let Some(why) = self.hindrance() {
                        return End::Lost(why);
                    }
                    if silent_since.is_some_and(|since| since.elapsed() > SILENCE_MAX) {
                        return End::Lost("the node answers nothing".to_owned());
                    }
                    // Among entries a probe would wait behind large frames, and a slow network would seem dead.
                    let may_probe = self.control.is_none() && silent_since.is_none();
                    if may_probe && heard.elapsed() > PROBE_AFTER && let Some(room) = room.take() {
                        let probe = RaftMessage { id: next_id, group: 0, body: Some(Body::Probe(true)) };
                        next_id += 1;
                        room.send(LinkFrame { messages: vec![probe] });
                        silent_since = Some(Instant::now());
                    }
                }
            }
            if waiting.len() > SWEEP_ABOVE {
                waiting.retain(|_, answer| !answer.is_closed());
            }
        }
    }

    /// Makes a frame of what waits.
    fn gather(
        &mut self,
        first: Outgoing,
        next_id: &mut u64,
        waiting: &mut HashMap<u64, oneshot::Sender<Result<Body, LinkError>>>,
    ) -> LinkFrame {
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(Outgoing { group, body, answer }) = next.take() {
            if !answer.is_closed() {
                bytes += size(&body);
                self.metrics.raft.link_messages.get_or_create(&KindLabel { kind: kind(&body) }).inc();
                waiting.insert(*next_id, answer);
                messages.push(RaftMessage { id: *next_id, group, body: Some(body) });
                *next_id += 1;
            }
            if messages.len() < FRAME_MESSAGES_MAX && bytes < FRAME_BYTES_FULL {
                next = self.requests.try_recv().ok();
            }
        }
        LinkFrame { messages }
    }

    /// Rejects requests until the time has come; false if nobody needs the link any more.
    async fn reject_until(&mut self, until: impl Future<Output = ()>, why: &str) -> bool {
        let mut until = std::pin::pin!(until.fuse());
        loop {
            tokio::select! {
                () = &mut until => return true,
                request = self.requests.recv() => match request {
                    Some(request) => reject(request, self.node, why),
                    None => return false,
                },
            }
        }
    }

    fn set(&self, state: LinkState) {
        self.state.send_replace(state);
    }
}

fn reject(request: Outgoing, node: u64, why: &str) {
    let _ = request.answer.send(Err(LinkError::Down { node, why: why.to_owned() }));
}

fn reason(status: &Status) -> String {
    if status.message().is_empty() { status.code().to_string() } else { status.message().to_owned() }
}

/// About how much a message weighs: its entries or its request, since all else is small.
pub(super) fn size(body: &Body) -> usize {
    use everlog_proto::cluster::entry::Payload;
    let append = match body {
        Body::Append(append) => append,
        Body::Internal(bytes) => return bytes.len(),
        _ => return 0,
    };
    let weigh = |payload: &Option<Payload>| match payload {
        Some(Payload::Normal(bytes) | Payload::Membership(bytes)) => bytes.len(),
        Some(Payload::Blank(_)) | None => 0,
    };
    append.entries.iter().map(|entry| weigh(&entry.payload)).sum()
}

/// Whether the other node's disk has no part in the answer.
fn needs_no_disk(body: &Body) -> bool {
    match body {
        Body::Append(append) => append.entries.is_empty(),
        Body::Vote(vote) => vote.pre_vote,
        Body::Probe(_) => true,
        _ => false,
    }
}

fn kind(body: &Body) -> &'static str {
    match body {
        Body::Append(append) if append.entries.is_empty() => "heartbeat",
        Body::Append(_) => "append",
        Body::Vote(vote) if vote.pre_vote => "pre_vote",
        Body::Vote(_) => "vote",
        Body::Transfer(_) => "transfer",
        Body::Probe(_) => "probe",
        Body::Notice(_) => "notice",
        Body::Internal(_) => "internal",
        Body::AppendReply(_) | Body::VoteReply(_) | Body::TransferReply(_) | Body::Rejected(_) => "answer",
    }
}

/// Whether a rejection points to a wrong address or directory. Nodes sort out their starts automatically.
fn is_misconfiguration(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && !super::starts::is_about_starts(status)
}
