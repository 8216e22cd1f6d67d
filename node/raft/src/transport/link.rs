//! The Raft traffic to one node: the requests of all groups, multiplexed over four HTTP/2 streams.
//!
//! Entries have their own stream, so votes and their replies never queue behind large entries:
//! HTTP/2 interleaves the streams of a connection. The third stream carries the short internal
//! requests that every task needs and the [forwarded calls](super::forward), for which a gRPC call
//! each would cost more than the work.
//!
//! The fourth carries the heartbeats. It has a connection of its own, which both nodes serve on
//! their heartbeat threads, so that it shares neither a buffer nor a thread with any payload.
//!
//! Requests that are ready together are batched into one frame. A request is queued when
//! [`Link::request`] is called, not when its future is polled, so a group's requests keep the order
//! of the calls. Replies are matched by id, and each request has its own timeout, to which the link
//! adds a [grace period](Link::grace) for the distance.
//!
//! While the node is unreachable, requests fail immediately: Raft retries anyway, and a queue of
//! old messages would delay new ones. The same holds for a node that answers nothing, not even
//! requests that need no disk. Otherwise a leader that can send but not receive would keep its
//! followers from electing a working one. The control stream detects this for the three streams of
//! its connection.

use std::collections::{HashMap, hash_map::Entry};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use everlog_proto::cluster::{LinkFrame, NodeReport, RaftMessage, raft_message::Body};
use everlog_proto::prost::Message as _;
use everlog_types::id::{NodeId, ShardId};
use everlog_util::backoff::Backoff;
use futures::FutureExt as _;
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, family::Family};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use super::latency::{BATCH_DELAY, Samples};
use super::{Connection, Identity, Inner, connection};
use everlog_common::message_sizes::FRAME_BYTES_FULL;
use everlog_common::metrics::KindLabel;
use everlog_common::random;

/// Maximum number of queued requests per stream. More means that the peer does not read. A further
/// request fails, and Raft retries it.
const QUEUE_MAX: usize = 4_096;
/// Maximum number of messages in a frame. [`FRAME_BYTES_FULL`] limits its size.
const FRAME_MESSAGES_MAX: usize = 128;
/// Maximum number of frames that wait for HTTP/2 to send them.
const FRAMES_MAX: usize = 4;
/// A node counts as down if a request that needs no disk gets no frame in reply for this long.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const SILENCE_CHECK_EVERY: Duration = Duration::from_millis(200);
/// A node gets no heartbeats once its control stream has delivered nothing for this long. They
/// would keep a leader in office whose main runtime is stuck, or that cannot send entries.
const STALL_MAX: Duration = Duration::from_secs(10);
/// An idle node is probed after this long, so that its failure is noticed without other traffic.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// Above this many unanswered requests, the cancelled ones are removed.
const SWEEP_ABOVE: usize = 1_024;
/// Exponential backoff between attempts to connect.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The longest delay of the control stream while the node's port is closed. Such an attempt costs
/// little, and a node that starts there with an empty directory must learn of its cluster before it
/// bootstraps another.
pub const REDIAL_EVERY: Duration = Duration::from_millis(200);
/// Interval between checks whether a stream that is blocked may be opened.
const BLOCKED_POLL_EVERY: Duration = Duration::from_millis(50);
/// The timeout for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The counters of requests, by kind.
pub(super) type SentMessages = Family<KindLabel, Counter>;

#[derive(Debug, thiserror::Error, Clone)]
pub enum LinkError {
    #[error("node {node} is not connected: {why}")]
    Down { node: NodeId, why: Disconnect },
    #[error("node {node} is not reading: its request queue is full")]
    Full { node: NodeId },
    #[error("node {node} did not answer within {after:?}")]
    Timeout { node: NodeId, after: Duration },
    /// The node has replied with this text.
    #[error("node {node} rejected: {why}")]
    Rejected { node: NodeId, why: String },
}

/// The reason why a stream to a node is down.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Disconnect {
    #[error("not tried yet")]
    NotTried,
    #[error("the cluster is not bootstrapped yet")]
    NotBootstrapped,
    #[error("connecting")]
    Connecting,
    /// The gRPC call of the stream has failed.
    #[error("{}", if message.is_empty() { code.description() } else { message.as_str() })]
    Failed { code: Code, message: String },
    #[error("the node closed the stream")]
    ClosedByPeer,
    #[error("the stream was closed")]
    Closed,
    /// The only reason that leaves open whether the node has received a request.
    #[error("the connection was lost")]
    Lost,
    #[error("the node is not responding")]
    Silent,
    #[error("another process has replaced the node")]
    Replaced,
    #[error("the link task has exited")]
    TaskExited,
}

impl From<Status> for Disconnect {
    fn from(status: Status) -> Self {
        Self::Failed { code: status.code(), message: status.message().to_owned() }
    }
}

/// The traffic class of a request. Each has its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    Heartbeat,
    Control,
    Entries,
    Internal,
}

/// A handle to all streams to one node. Cloning is cheap.
#[derive(Clone)]
pub struct Link {
    heartbeats: StreamHandle,
    control: StreamHandle,
    entries: StreamHandle,
    internal: StreamHandle,
    latency: Arc<Latency>,
    next_call_id: Arc<AtomicU64>,
}

/// The measurements that the handles and the tasks of a link share.
#[derive(Default)]
struct Latency {
    /// The time to the reply to a probe.
    round_trips: Samples,
    /// The time to the acknowledgement of entries, which includes the peer's sync.
    appends: Samples,
    is_batched: AtomicBool,
    /// When the control stream was last opened, or delivered a reply.
    replied_at: Mutex<Option<Instant>>,
    /// The same for any stream, or for an internal request that was a call of its own.
    any_reply_at: Mutex<Option<Instant>>,
}

/// The state of the connection for heartbeats.
pub(crate) struct HeartbeatState {
    pub is_connected: bool,
    /// The last change of `is_connected`.
    pub since: Instant,
    /// The last attempt to connect got "connection refused".
    pub is_port_closed: bool,
}

/// A handle to one stream.
#[derive(Clone)]
struct StreamHandle {
    node: NodeId,
    outgoing: mpsc::Sender<Outgoing>,
    state: watch::Receiver<LinkState>,
}

#[derive(Debug)]
enum LinkState {
    Up(Instant),
    Down { since: Instant, why: Disconnect, is_port_closed: bool },
}

impl LinkState {
    fn down(why: Disconnect) -> Self {
        Self::Down { since: Instant::now(), why, is_port_closed: false }
    }
}

struct Outgoing {
    group: ShardId,
    body: Body,
    /// `None` if the message gets no reply.
    answer: Option<oneshot::Sender<Result<Body, LinkError>>>,
}

/// The requests of a session that have been sent, and not answered.
#[derive(Default)]
struct InFlight {
    /// By message id.
    requests: HashMap<u64, Unanswered>,
    next_id: u64,
    /// The number of requests that the last sweep has left.
    swept_len: usize,
}

struct Unanswered {
    answer: oneshot::Sender<Result<Body, LinkError>>,
    /// The chunks of a large response that have arrived.
    chunks: Vec<u8>,
}

impl InFlight {
    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    fn insert(&mut self, id: u64, answer: oneshot::Sender<Result<Body, LinkError>>) {
        // Long polls stay for a minute, so their number alone must not cause a sweep.
        if self.requests.len() > SWEEP_ABOVE.max(2 * self.swept_len) {
            self.requests.retain(|_, request| !request.answer.is_closed());
            self.swept_len = self.requests.len();
        }

        let replaced = self.requests.insert(id, Unanswered { answer, chunks: Vec::new() });
        debug_assert!(replaced.is_none(), "the ids of a session are unique");
    }

    /// Passes a reply to its caller, unless the request has been cancelled.
    fn receive(&mut self, id: u64, mut body: Body) {
        let Entry::Occupied(mut request) = self.requests.entry(id) else { return };
        if let Body::ResponseChunk(chunk) = &body {
            return request.get_mut().chunks.extend_from_slice(chunk);
        }

        let Unanswered { answer, mut chunks } = request.remove();
        if let Body::CallReply(reply) = &mut body {
            // Also without chunks: a slice would pin the stream's buffer until a slow client reads.
            chunks.extend_from_slice(&reply.response);
            reply.response = chunks.into();
        }
        let _ = answer.send(Ok(body));
    }
}

impl Link {
    pub(super) fn start(
        peers: &Inner,
        node: NodeId,
        connection: Connection,
        for_heartbeats: Connection,
    ) -> Self {
        let latency = Arc::new(Latency::default());
        let stream = |priority, control: Option<&StreamHandle>| {
            let (outgoing, requests) = mpsc::channel(QUEUE_MAX);
            let (publish, state) = watch::channel(LinkState::down(Disconnect::NotTried));
            let is_heartbeat = priority == Priority::Heartbeat;
            let task = Task {
                me: peers.identity.clone(),
                node,
                connection: if is_heartbeat { for_heartbeats.clone() } else { connection.clone() },
                session_runtime: is_heartbeat.then(|| peers.runtimes.heartbeat.clone()),
                changed: peers.connection_changed.clone(),
                sent: peers.sent.clone(),
                requests,
                priority,
                latency: latency.clone(),
                state: publish,
                control: control.map(|stream| stream.state.clone()),
                incarnation: None,
                is_rejected: false,
                is_port_closed: false,
            };
            // The task exits when the last handle is dropped.
            peers.runtimes.main.spawn(task.run());
            StreamHandle { node, outgoing, state }
        };

        let control = stream(Priority::Control, None);
        let entries = stream(Priority::Entries, Some(&control));
        let internal = stream(Priority::Internal, Some(&control));
        let heartbeats = stream(Priority::Heartbeat, None);
        Self { heartbeats, control, entries, internal, latency, next_call_id: Arc::default() }
    }

    /// Returns the time to add to a timeout that was chosen for a local network. It grows with the
    /// measured round trip.
    pub fn grace(&self) -> Duration {
        self.latency.round_trips.grace()
    }

    /// Returns the usual time until the node has acknowledged entries.
    pub(super) fn append_latency(&self) -> Duration {
        if !self.is_up() {
            return Duration::MAX;
        }
        // While there are no entries, the distance decides.
        self.latency.appends.median().max(self.latency.round_trips.median())
    }

    /// Records that the node lacks committed entries. However fast it was, it completes no quorum
    /// now.
    pub(crate) fn report_lag(&self) {
        self.latency.appends.invalidate();
    }

    pub(crate) fn is_batched(&self) -> bool {
        self.latency.is_batched.load(Ordering::Relaxed)
    }

    pub(super) fn set_batched(&self, is_batched: bool) {
        self.latency.is_batched.store(is_batched, Ordering::Relaxed);
    }

    /// Queues a request immediately. The future resolves to its reply. Requests of one priority
    /// keep their order.
    pub fn request(
        &self,
        priority: Priority,
        group: ShardId,
        body: Body,
        timeout: Duration,
    ) -> impl Future<Output = Result<Body, LinkError>> + Send + use<> {
        let stream = match priority {
            Priority::Heartbeat => &self.heartbeats,
            Priority::Control => &self.control,
            Priority::Entries => &self.entries,
            Priority::Internal => &self.internal,
        };
        let node = stream.node;
        let timeout = timeout + self.grace();
        let (answer, answered) = oneshot::channel();
        let queued = stream.outgoing.try_send(Outgoing { group, body, answer: Some(answer) });

        async move {
            match queued {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => return Err(LinkError::Full { node }),
                Err(mpsc::error::TrySendError::Closed(_)) => {
                    return Err(LinkError::Down { node, why: Disconnect::TaskExited });
                }
            }

            match tokio::time::timeout(timeout, answered).await {
                Ok(Ok(Ok(Body::Rejected(why)))) => Err(LinkError::Rejected { node, why }),
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) => Err(LinkError::Down { node, why: Disconnect::Lost }),
                Err(_) => Err(LinkError::Timeout { node, after: timeout }),
            }
        }
    }

    /// Queues a message that gets no reply, in order with the internal requests. Returns false if
    /// the queue is full.
    pub(super) fn send(&self, body: Body) -> bool {
        let message = Outgoing { group: ShardId::new(0), body, answer: None };
        self.internal.outgoing.try_send(message).is_ok()
    }

    pub(super) fn next_call_id(&self) -> u64 {
        self.next_call_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether the task of a stream has exited. While a handle exists, only a panic causes that.
    pub fn has_exited(&self) -> bool {
        [&self.heartbeats, &self.control, &self.entries, &self.internal]
            .iter()
            .any(|stream| stream.outgoing.is_closed())
    }

    /// Whether an internal request would be sent now.
    pub(super) fn accepts_internal(&self) -> bool {
        let is_open = matches!(*self.internal.state.borrow(), LinkState::Up(_));
        is_open && self.is_up() && self.internal.outgoing.capacity() > QUEUE_MAX / 2
    }

    /// Whether the control stream has been up for at least this long.
    pub fn up_for(&self, at_least: Duration) -> bool {
        match *self.control.state.borrow() {
            LinkState::Up(since) => since.elapsed() >= at_least,
            LinkState::Down { .. } => false,
        }
    }

    /// Whether the control stream has been down for at least this long.
    pub fn down_since(&self, at_least: Duration) -> bool {
        matches!(*self.control.state.borrow(), LinkState::Down { since, .. } if since.elapsed() >= at_least)
    }

    pub(super) fn is_up(&self) -> bool {
        self.up_for(Duration::ZERO)
    }

    /// Whether the control stream is up, and any reply has arrived within this time.
    pub(super) fn has_replied_within(&self, within: Duration) -> bool {
        self.is_up() && self.latency.any_reply_at.lock().is_some_and(|at| at.elapsed() < within)
    }

    /// Records a reply that has arrived outside the streams.
    pub(super) fn note_reply(&self) {
        *self.latency.any_reply_at.lock() = Some(Instant::now());
    }

    /// Waits until the stream is up. Returns false if its task has exited.
    pub(super) async fn wait_until_up(&self) -> bool {
        self.control.state.clone().wait_for(|state| matches!(state, LinkState::Up(_))).await.is_ok()
    }

    pub(crate) fn heartbeat_state(&self) -> HeartbeatState {
        let replied_at = *self.latency.replied_at.lock();
        let (is_connected, since, is_port_closed) = match *self.heartbeats.state.borrow() {
            LinkState::Down { since, is_port_closed, .. } => (false, since, is_port_closed),
            LinkState::Up(since) => match replied_at {
                Some(at) if at.elapsed() < STALL_MAX => (true, since, false),
                Some(at) => (false, at + STALL_MAX, false),
                None => (false, since, false),
            },
        };
        HeartbeatState { is_connected, since, is_port_closed }
    }

    /// Resolves when the stream has been down for this long, or its task has exited.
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

/// The task that keeps one stream open, and moves requests and replies over it.
struct Task {
    me: Identity,
    node: NodeId,
    connection: Connection,
    /// The runtime of its sessions, unless that is the main one. Opening a stream takes the locks of
    /// the data directory, and so stays there.
    session_runtime: Option<Handle>,
    changed: Arc<Notify>,
    sent: SentMessages,
    requests: mpsc::Receiver<Outgoing>,
    priority: Priority,
    latency: Arc<Latency>,
    state: watch::Sender<LinkState>,
    /// The state of the control stream, if this stream shares its connection. It is up only while
    /// that one is.
    control: Option<watch::Receiver<LinkState>>,
    /// The number of the incarnation that the stream was opened to, once known.
    incarnation: Option<u64>,
    /// The node is reachable, but rejects this one.
    is_rejected: bool,
    /// The last attempt got "connection refused".
    is_port_closed: bool,
}

/// Why a session ended.
enum End {
    /// All handles were dropped.
    Unused,
    Lost(Disconnect),
}

impl Task {
    async fn run(mut self) {
        let mut backoff = BACKOFF;
        loop {
            while let Some(why) = self.blocker() {
                if !self.reject_until(tokio::time::sleep(BLOCKED_POLL_EVERY), &why).await {
                    return;
                }
                self.set(LinkState::down(why));
            }

            let opened = match self.open().await {
                Ok(Some((frames, answers))) => {
                    if self.priority == Priority::Control {
                        tracing::info!(node = self.node.get(), "peer connected");
                    }
                    self.note_reply();
                    self.set(LinkState::Up(Instant::now()));
                    backoff.reset();
                    let runtime = self.session_runtime.clone();
                    let session = async move { (self.session(frames, answers).await, self) };
                    let ended = match runtime {
                        Some(runtime) => runtime.spawn(session).await,
                        None => Ok(session.await),
                    };
                    // After a panic the stream is closed, which stops the node.
                    let Ok((end, task)) = ended else { return };
                    self = task;
                    end
                }
                Ok(None) => End::Unused,
                Err(why) => End::Lost(why),
            };
            let End::Lost(why) = opened else { return };

            let (since, is_new) = match &*self.state.borrow() {
                LinkState::Up(_) => (Instant::now(), true),
                LinkState::Down { since, why: before, .. } => (*since, *before != why),
            };
            let is_logged = is_new && self.priority == Priority::Control;
            if is_logged && self.is_rejected {
                tracing::warn!(
                    node = self.node.get(),
                    why = why.to_string(),
                    "a peer rejects this node; check the directories and the addresses"
                );
            } else if is_logged {
                tracing::info!(node = self.node.get(), why = why.to_string(), "peer not connected");
            }
            self.set(LinkState::Down {
                since,
                why: why.clone(),
                is_port_closed: self.is_port_closed,
            });

            let mut delay = backoff.next_delay();
            if self.is_port_closed && self.priority == Priority::Control {
                delay = delay.min(REDIAL_EVERY);
            }
            let delay = random::jitter(delay);
            if !self.reject_until(tokio::time::sleep(delay), &why).await {
                return;
            }
        }
    }

    /// Returns the reason why the stream cannot be used now, if any.
    fn blocker(&self) -> Option<Disconnect> {
        if self.me.cluster_id().is_none() {
            return Some(Disconnect::NotBootstrapped);
        }
        match &*self.control.as_ref()?.borrow() {
            LinkState::Up(_) => None,
            LinkState::Down { why, .. } => Some(why.clone()),
        }
    }

    /// Opens the stream. Returns `None` if all handles were dropped.
    async fn open(
        &mut self,
    ) -> Result<Option<(mpsc::Sender<LinkFrame>, Streaming<LinkFrame>)>, Disconnect> {
        self.incarnation = self.me.fencing.latest(self.node);
        let (frames, outbound) = mpsc::channel(FRAMES_MAX);
        let mut request = Request::new(ReceiverStream::new(outbound));
        connection::address(&mut request, &self.me, self.node)?;

        let mut client = connection::peer_client(self.connection.channel());
        let fencing = self.me.fencing.clone();
        let node = self.node;
        let open = connection::within(OPEN_TIMEOUT, async move {
            let opened = client.link(request).await;
            fencing.observe(node, opened.as_ref().map(drop));
            opened
        });

        let mut open = std::pin::pin!(open);
        loop {
            tokio::select! {
                opened = &mut open => {
                    self.is_rejected = opened.as_ref().is_err_and(is_misconfiguration);
                    self.is_port_closed = opened.as_ref().is_err_and(connection::is_port_closed);
                    // Whoever has answered, the address may lead to the node next time.
                    if opened.is_err() && self.control.is_none() {
                        self.connection.replace();
                    }
                    let answers = opened?.into_inner();
                    return Ok(Some((frames, answers)));
                }
                request = self.requests.recv() => match request {
                    Some(request) => reject(request, self.node, &Disconnect::Connecting),
                    None => return Ok(None),
                },
            }
        }
    }

    /// Binds the stream to the node's incarnation, if that was unknown when it was opened. Fails if
    /// a new incarnation has replaced that one.
    fn bind_incarnation(&mut self) -> Result<(), Disconnect> {
        let latest = self.me.fencing.latest(self.node);
        self.incarnation = self.incarnation.or(latest);
        if self.incarnation == latest { Ok(()) } else { Err(Disconnect::Replaced) }
    }

    async fn session(
        &mut self,
        frames: mpsc::Sender<LinkFrame>,
        mut answers: Streaming<LinkFrame>,
    ) -> End {
        let mut in_flight = InFlight::default();
        // Reserve capacity for a frame before taking requests, so that replies are read meanwhile.
        // Otherwise two nodes that each wait for the other to read would deadlock.
        let mut reserved = None;
        let mut silent_since: Option<Instant> = None;
        let mut last_received = Instant::now();
        let mut stopwatch = Stopwatch::default();
        let mut control = self.control.clone();
        let mut check = tokio::time::interval(SILENCE_CHECK_EVERY);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Requests to a batched peer accumulate until this timer fires.
        let mut batching = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut is_batching = false;

        loop {
            tokio::select! {
                // Read what has arrived before checking for silence: this process may itself have
                // been paused.
                biased;
                frame = answers.message() => match frame {
                    Ok(Some(frame)) => {
                        if let Err(why) = self.bind_incarnation() {
                            return End::Lost(why);
                        }

                        silent_since = None;
                        last_received = Instant::now();
                        self.note_reply();
                        for RaftMessage { id, body, .. } in frame.messages {
                            if let Some(elapsed) = stopwatch.stop(id) {
                                self.samples().record(elapsed);
                            }
                            if let Some(body) = body {
                                in_flight.receive(id, body);
                            }
                        }
                    }
                    Ok(None) => return End::Lost(Disconnect::ClosedByPeer),
                    Err(status) => return End::Lost(status.into()),
                },
                permit = frames.reserve(), if reserved.is_none() => match permit {
                    Ok(permit) => reserved = Some(permit),
                    Err(_) => return End::Lost(Disconnect::Closed),
                },
                () = &mut batching, if is_batching => is_batching = false,
                request = self.requests.recv(), if reserved.is_some() && !is_batching => {
                    let Some(first) = request else { return End::Unused };
                    let frame = self.next_frame(first, &mut in_flight);
                    let mut bodies = frame.messages.iter().filter_map(|message| message.body.as_ref());
                    if self.control.is_none() && bodies.any(needs_no_disk) {
                        silent_since.get_or_insert_with(Instant::now);
                    }
                    if let Some(timed) = frame.messages.iter().find(|message| is_timed(message)) {
                        stopwatch.start(timed.id);
                    }
                    reserved.take().expect("this branch runs only with a permit").send(frame);

                    // A backlog is sent without delay.
                    let is_batched = self.priority == Priority::Entries
                        && self.latency.is_batched.load(Ordering::Relaxed);
                    if is_batched && self.requests.is_empty() {
                        batching.as_mut().reset(Instant::now() + BATCH_DELAY);
                        is_batching = true;
                    }
                }
                () = changed(&mut control) => {
                    if let Some(why) = self.blocker() {
                        return End::Lost(why);
                    }
                }
                _ = check.tick(), if control.is_none() || stopwatch.is_running() => {
                    // A peer whose disk hangs must not keep the latency that it had before.
                    if control.is_some() && let Some(elapsed) = stopwatch.overdue() {
                        self.latency.appends.record(elapsed);
                    }

                    let silence_max = SILENCE_MAX + self.latency.round_trips.grace();
                    if silent_since.is_some_and(|since| since.elapsed() > silence_max) {
                        return End::Lost(Disconnect::Silent);
                    }
                    // On the entries stream a probe would queue behind large frames, and a slow
                    // network would seem dead.
                    let may_probe = self.control.is_none() && silent_since.is_none();
                    if may_probe && last_received.elapsed() > PROBE_AFTER && let Some(reserved) = reserved.take() {
                        let body = Some(Body::Probe(NodeReport::default()));
                        let probe = RaftMessage { id: in_flight.next_id(), group: 0, body };
                        stopwatch.start(probe.id);
                        reserved.send(LinkFrame { messages: vec![probe] });
                        silent_since = Some(Instant::now());
                    }
                }
            }
        }
    }

    /// The measurements of this stream.
    fn samples(&self) -> &Samples {
        if self.control.is_none() { &self.latency.round_trips } else { &self.latency.appends }
    }

    fn note_reply(&self) {
        let now = Some(Instant::now());
        *self.latency.any_reply_at.lock() = now;
        if self.priority == Priority::Control {
            *self.latency.replied_at.lock() = now;
        }
    }

    /// Batches the queued requests into a frame.
    fn next_frame(&mut self, first: Outgoing, in_flight: &mut InFlight) -> LinkFrame {
        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(Outgoing { group, body, answer }) = next.take() {
            if !answer.as_ref().is_some_and(oneshot::Sender::is_closed) {
                bytes += size(&body);
                self.sent.get_or_create(&KindLabel { kind: kind(&body) }).inc();

                let id = in_flight.next_id();
                if let Some(answer) = answer {
                    in_flight.insert(id, answer);
                }
                messages.push(RaftMessage { id, group: group.group(), body: Some(body) });
            }
            if messages.len() < FRAME_MESSAGES_MAX && bytes < FRAME_BYTES_FULL {
                next = self.requests.try_recv().ok();
            }
        }
        LinkFrame { messages }
    }

    /// Rejects requests until `until` resolves. Returns false if all handles were dropped.
    async fn reject_until(&mut self, until: impl Future<Output = ()>, why: &Disconnect) -> bool {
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
        if self.control.is_none() {
            self.changed.notify_one();
        }
    }
}

/// Times one request of a stream at a time.
#[derive(Default)]
struct Stopwatch(Option<(u64, Instant)>);

impl Stopwatch {
    fn start(&mut self, id: u64) {
        self.0.get_or_insert_with(|| (id, Instant::now()));
    }

    fn stop(&mut self, id: u64) -> Option<Duration> {
        self.0.take_if(|(timed, _)| *timed == id).map(|(_, at)| at.elapsed())
    }

    fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// The time so far, if that exceeds the interval of the checks.
    fn overdue(&self) -> Option<Duration> {
        self.0.map(|(_, at)| at.elapsed()).filter(|elapsed| *elapsed > SILENCE_CHECK_EVERY)
    }
}

/// Whether the time to a message's reply measures the link: that of a probe or of entries.
fn is_timed(message: &RaftMessage) -> bool {
    match &message.body {
        Some(Body::Probe(_)) => true,
        Some(Body::Append(append)) => !append.entries.is_empty(),
        _ => false,
    }
}

/// Resolves when the state of the control stream changes, if this is another stream.
async fn changed(control: &mut Option<watch::Receiver<LinkState>>) {
    if let Some(control) = control
        && control.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

fn reject(request: Outgoing, node: NodeId, why: &Disconnect) {
    if let Some(answer) = request.answer {
        let _ = answer.send(Err(LinkError::Down { node, why: why.clone() }));
    }
}

/// Returns the approximate size of a message in bytes: that of its payloads, since the rest is
/// small.
pub(super) fn size(body: &Body) -> usize {
    use everlog_proto::cluster::entry::Payload;
    let append = match body {
        Body::Append(append) => append,
        Body::Internal(bytes) | Body::OneWay(bytes) => return bytes.len(),
        Body::Call(call) => return call.encoded_len(),
        _ => return 0,
    };
    let payload_bytes = |payload: &Option<Payload>| match payload {
        Some(Payload::Normal(bytes) | Payload::Membership(bytes)) => bytes.len(),
        Some(Payload::Blank(_)) | None => 0,
    };
    append.entries.iter().map(|entry| payload_bytes(&entry.payload)).sum()
}

/// Whether the other node can reply without its disk.
fn needs_no_disk(body: &Body) -> bool {
    matches!(body, Body::Probe(_) | Body::Heartbeat(_) | Body::PreVote(_))
}

fn kind(body: &Body) -> &'static str {
    match body {
        Body::Heartbeat(_) => "heartbeat",
        Body::Append(append) if append.entries.is_empty() => "empty_append",
        Body::Append(_) => "append",
        Body::PreVote(_) => "pre_vote",
        Body::Vote(_) => "vote",
        Body::Transfer(_) => "transfer",
        Body::Probe(_) => "probe",
        Body::Notice(_) => "notice",
        Body::Internal(_) => "internal",
        Body::OneWay(_) => "one_way",
        Body::Call(_) => "call",
        Body::CancelCall(_) => "cancel_call",
        Body::AppendReply(_)
        | Body::CallReply(_)
        | Body::ResponseChunk(_)
        | Body::HeartbeatReply(_)
        | Body::VoteReply(_)
        | Body::PreVoteGranted(_)
        | Body::TransferReply(_)
        | Body::Rejected(_) => "answer",
    }
}

/// Whether a rejection indicates a wrong address or directory. Conflicts of incarnations resolve
/// automatically.
fn is_misconfiguration(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && !super::fencing::is_fenced(status)
}
