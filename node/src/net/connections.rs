//! The connections of a port: who is let in, for how long one may say nothing, and what is said to one too many.
//!
//! A port has a number of places. A connection that has not said yet what it wants keeps its place for ten seconds at
//! most, and gives it up at once when the port is full and somebody new comes: so silence, however much of it, keeps
//! nobody out. Nor do those who speak without a right to (`strangers.rs`). When all places are taken by connections
//! that speak, the next caller is told so, in its own protocol.
//!
//! Connections that have not said it take turns, one step at a time (`Places::in_turns`). So a flood of handshakes
//! slows down other handshakes, and not the calls of those who are in.
//!
//! Later silence is another matter: a worker may wait for hours. Its connection is asked now and then whether it is
//! still there, by HTTP/2 and by TCP.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::ready,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response, Version};
use hyper::{
    body::{Body, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use super::edge::OwnCalls;
use super::unauthenticated::{Metered, Strangers};
use everlog_common::metrics::Metrics;
use everlog_common::risen;
use everlog_common::tls::{self, Remote, Stream, Tls};

/// How long a connection may take to say what it wants.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the calls on a connection may go on after it was asked to leave. Longer than any poll.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(300);
/// The pauses between looks for the rest of half a greeting. They double, since each look takes a turn.
const GREETING_PAUSE_MIN: Duration = Duration::from_millis(50);
const GREETING_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A header that is longer is read, and bounded, by whoever serves the connection.
const GREETING_BYTES_MAX: usize = 4_096;
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Connections beyond a port's limit that are told so at the same time. More are closed without a word.
const REJECTIONS_MAX: usize = 16;
/// How long one of them is kept, to be told.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a connection that could not be accepted for a reason of ours, such as too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A silent connection is asked by TCP whether it is there, after so long and then so often.
const TCP_SILENCE_MAX: Duration = Duration::from_secs(60);
const TCP_ASK_EVERY: Duration = Duration::from_secs(10);
/// Of what happens to many connections at once, the log hears so often.
const SAID_EVERY: Duration = Duration::from_secs(10);

/// One port that is listened on, and its places.
pub(crate) struct Connections {
    tls: Option<Arc<Tls>>,
    age: Duration,
    listener: TcpListener,
    places: Arc<Places>,
}

/// What a connection is served with.
#[derive(Clone)]
struct Serving<Answer> {
    tls: Option<Arc<Tls>>,
    age: Duration,
    http: Builder<TokioExecutor>,
    answer: Answer,
    places: Arc<Places>,
    stop: watch::Receiver<bool>,
}

struct Places {
    /// The port's name in the configuration.
    port: &'static str,
    max: usize,
    free: Arc<Semaphore>,
    rejections: Arc<Semaphore>,
    /// Connections that have not said what they want, by the order in which they came.
    silent: Mutex<BTreeMap<u64, Silent>>,
    strangers: Strangers,
    /// For one step of one greeting.
    turn: Semaphore,
    rejected: Counter,
    full: Rarely,
    broken: Rarely,
    not_accepted: Rarely,
}

/// The connections of all ports, as figures.
#[derive(Clone)]
pub(crate) struct Figures {
    metrics: Metrics,
    open: Family<PortLabel, Gauge>,
    max: Family<PortLabel, Gauge>,
    rejected: Family<PortLabel, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PortLabel {
    port: &'static str,
}

/// A place that may be taken away. Whoever has it hears of that when this is dropped.
struct Silent {
    place: OwnedSemaphorePermit,
    _taken_away: oneshot::Sender<()>,
}

impl Figures {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let metrics = metrics.clone();
        let (open, max, rejected) = (Family::default(), Family::default(), Family::default());
        metrics.register(|registry| {
            registry.register("everlog_connections", "Connections of a port", open.clone());
            registry.register("everlog_connections_max", "Connections that a port takes", max.clone());
            registry.register(
                "everlog_connections_rejected",
                "Connections rejected because their port was full",
                rejected.clone(),
            );
        });
        Self { metrics, open, max, rejected }
    }

    fn report(&self, places: Arc<Places>) {
        let label = PortLabel { port: places.port };
        self.max.get_or_create(&label).set(places.max as i64);
        let open = self.open.get_or_create(&label).clone();
        self.metrics.on_scrape(move || {
            open.set(places.max.saturating_sub(places.free.available_permits()) as i64);
        });
    }
}

impl Connections {
    pub(crate) fn new(port: &'static str, listener: TcpListener, max: usize, figures: &Figures) -> Self {
        let places = Places {
            port,
            max,
            free: Arc::new(Semaphore::new(max)),
            rejections: Arc::new(Semaphore::new(REJECTIONS_MAX)),
            silent: Mutex::default(),
            strangers: Strangers::new(max),
            turn: Semaphore::new(1),
            rejected: figures.rejected.get_or_create(&PortLabel { port }).clone(),
            full: Rarely::default(),
            broken: Rarely::default(),
            not_accepted: Rarely::default(),
        };
        let places = Arc::new(places);
        figures.report(places.clone());
        Self { listener, places, age: Duration::ZERO, tls: None }
    }

    pub(crate) fn with_tls(self, tls: Option<Arc<Tls>>) -> Self {
        Self { tls, ..self }
    }

    /// Asks callers to connect anew after about so long. Zero means never.
    pub(crate) fn with_age(self, age: Duration) -> Self {
        Self { age, ..self }
    }

    /// Answers what comes until `stop` becomes true, and returns when all that had come by then is answered. Who finds
    /// no place gets `rejection` for an answer.
    pub(crate) async fn serve<Answer, Answered, B>(
        self,
        http: Builder<TokioExecutor>,
        answer: Answer,
        rejection: fn() -> Response<B>,
        mut stop: watch::Receiver<bool>,
    ) where
        Answer: Fn(Request<Incoming>) -> Answered + Clone + Send + Sync + 'static,
        Answered: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let Self { listener, places, age, tls } = self;
        let rejecting = move |_: Request<Incoming>| ready(Ok::<_, Infallible>(rejection()));
        let rejecting = Serving {
            http: http.clone(),
            age,
            tls: tls.clone(),
            answer: rejecting,
            places: places.clone(),
            stop: stop.clone(),
        };
        let serving = Serving { http, answer, age, tls, places: places.clone(), stop: stop.clone() };
        for number in 0.. {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = risen(&mut stop) => break,
            };
            let (socket, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    places.not_accepted(&error).await;
                    continue;
                }
            };
            prepare(&socket);
            if let Some(taken_away) = places.take(number) {
                tokio::spawn(serving.clone().greet_and_run(number, taken_away, socket, from));
            } else {
                places.rejected(from);
                if let Ok(rejection) = places.rejections.clone().try_acquire_owned() {
                    let rejecting = rejecting.clone();
                    tokio::spawn(async move {
                        let reject = async {
                            if let Ok((stream, remote)) = rejecting.greet(socket, from).await {
                                rejecting.run(Metered::new(stream), remote, from).await;
                            }
                        };
                        let _ = timeout(REJECTION_TIMEOUT, reject).await;
                        drop(rejection);
                    });
                }
            }
        }
        // Whoever calls now is rejected at once, and turns to another node.
        drop(listener);
        let _ = places.free.acquire_many(u32::try_from(places.max).unwrap_or(u32::MAX)).await;
    }
}

impl<Answer, Answered, B> Serving<Answer>
where
    Answer: Fn(Request<Incoming>) -> Answered + Send + Sync + 'static,
    Answered: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    async fn greet_and_run(
        self,
        number: u64,
        taken_away: oneshot::Receiver<()>,
        socket: TcpStream,
        from: SocketAddr,
    ) {
        let (mut stop, greeting) =
            (self.stop.clone(), self.places.in_turns(Box::pin(self.greet(socket, from))));
        let greeted = tokio::select! {
            _ = taken_away => None,
            () = risen(&mut stop) => None,
            greeted = timeout(GREETING_TIMEOUT, greeting) => greeted.ok().and_then(Result::ok),
        };
        // None if somebody else got the place in this very moment.
        let place = self.places.silent().remove(&number);
        if let (Some((stream, remote)), Some(Silent { place, .. })) = (greeted, place) {
            let (places, accepted) = (self.places.clone(), remote.accepted.clone());
            let stream = Metered::new(stream);
            let allowance = stream.allowance();
            // Boxed: a connection that is silent has no use for so much memory.
            let running = Box::pin(self.run(stream, remote, from));
            tokio::select! {
                () = running => {}
                () = places.strangers.evicted(&allowance, &accepted) => {}
            }
            drop(place);
        }
    }

    /// Resolves when the connection has said what it wants: behind a handshake, if it begins with one.
    async fn greet(&self, socket: TcpStream, from: SocketAddr) -> io::Result<(Box<dyn Stream>, Remote)> {
        let is_whole = if self.http.is_http1_available() { is_whole_header } else { is_whole_preface };
        let (first, remote) =
            (greeting(&socket, is_whole).await?, Remote { address: Some(from), ..Remote::default() });
        let accepted = match &self.tls {
            Some(tls) if first == tls::HANDSHAKE => Box::pin(tls.accept(socket)).await,
            Some(tls) if tls.is_required() => Err(io::Error::other("it does not speak TLS")),
            _ => return Ok((Box::new(socket), remote)),
        };
        let (stream, names) = accepted.inspect_err(|why| {
            if let Some(before) = self.places.broken.say() {
                tracing::warn!(port = self.places.port, %from, %why, before, "a connection was not let in");
            }
        })?;
        let ((mut reader, writer), mut said) = (tokio::io::split(stream), Vec::new());
        while said.is_empty() || !is_whole(&said) {
            if reader.read_buf(&mut said).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok((
            Box::new(tokio::io::join(io::Cursor::new(said).chain(reader), writer)),
            Remote { names, ..remote },
        ))
    }

    async fn run(self, socket: Metered, remote: Remote, from: SocketAddr) {
        let Self { http, answer, places, mut stop, age, .. } = self;
        let welcome = Arc::new(());
        let remote = Remote { connection: Arc::downgrade(&welcome), ..remote };
        let (calls, allowance) = (OwnCalls::default(), socket.allowance());
        let answer = move |mut request: Request<Incoming>| {
            // HTTP/1 has one request at a time.
            if request.version() < Version::HTTP_2 {
                allowance.renew();
            }
            request.extensions_mut().insert(remote.clone());
            request.extensions_mut().insert(calls.clone());
            answer(request)
        };
        // Callers that came together do not all leave together.
        let age = age + age * u32::from(from.port() % 20) / 100;
        let is_over = async {
            tokio::select! {
                () = risen(&mut stop) => {}
                () = sleep(age), if !age.is_zero() => {}
            }
        };
        let mut connection = pin!(http.serve_connection(TokioIo::new(socket), service_fn(answer)));
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = is_over => {
                drop(welcome);
                connection.as_mut().graceful_shutdown();
                // A caller that does not heed it must not keep its place, or the roles of its certificate.
                timeout(CLOSING_TIMEOUT, connection).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = ended {
            places.broke(from, error.as_ref());
        }
    }
}

impl Places {
    /// A place for a connection that has not said anything; if there is none, that of the one that has been silent
    /// for longest. The receiver resolves when the place is taken away again.
    fn take(&self, number: u64) -> Option<oneshot::Receiver<()>> {
        let mut silent = self.silent();
        let place = self.free.clone().try_acquire_owned().ok();
        let place = place.or_else(|| silent.pop_first().map(|(_, silent)| silent.place))?;
        let (sender, taken_away) = oneshot::channel();
        silent.insert(number, Silent { place, _taken_away: sender });
        Some(taken_away)
    }

    /// Polls a greeting only in its turn, and after all other tasks that are ready.
    async fn in_turns<T>(&self, mut greeting: BoxFuture<'_, T>) -> T {
        loop {
            let turn = self.turn.acquire().await;
            tokio::task::yield_now().await;
            if let Poll::Ready(greeted) = futures::poll!(&mut greeting) {
                return greeted;
            }
            drop(turn);
            // Until the greeting can go on.
            futures::pending!();
        }
    }

    fn silent(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, Silent>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rejected(&self, from: SocketAddr) {
        self.rejected.inc();
        if let Some(before) = self.full.say() {
            tracing::warn!(
                port = self.port, %from, connections = self.max, before,
                "a connection was rejected: the port has as many as it takes"
            );
        }
    }

    /// Waits if the reason is ours: it would be there again at once.
    async fn not_accepted(&self, error: &io::Error) {
        use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
        if matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted) {
            return;
        }
        if let Some(before) = self.not_accepted.say() {
            tracing::warn!(port = self.port, %error, before, "a connection could not be accepted");
        }
        sleep(ACCEPT_PAUSE).await;
    }

    /// A connection that was merely cut is no news.
    fn broke(&self, from: SocketAddr, error: &(dyn std::error::Error + 'static)) {
        let chain = || std::iter::successors(Some(error), |error| error.source());
        let is_cut = |error: &(dyn std::error::Error + 'static)| {
            error.is::<io::Error>()
                || error.downcast_ref::<hyper::Error>().is_some_and(|error| {
                    error.is_incomplete_message() || error.is_timeout() || error.is_closed()
                })
        };
        if chain().any(is_cut) {
            return;
        }
        if let Some(before) = self.broken.say() {
            let why = chain().last().map(ToString::to_string).unwrap_or_default();
            tracing::warn!(port = self.port, %from, why, before, "a connection was closed: its caller broke the protocol");
        }
    }
}

/// Resolves when the connection has said what it wants, or something that its server will reject. Nothing is taken
/// from it. Returns its first byte.
async fn greeting(socket: &TcpStream, is_whole: fn(&[u8]) -> bool) -> io::Result<u8> {
    let mut pause = GREETING_PAUSE_MIN;
    loop {
        // Nothing is kept for a connection before it speaks.
        socket.readable().await?;
        let mut said = vec![0; GREETING_BYTES_MAX];
        let length = socket.peek(&mut said).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_whole(&said[..length]) {
            return Ok(said[0]);
        }
        drop(said);
        sleep(pause).await;
        pause = (pause * 2).min(GREETING_PAUSE_MAX);
    }
}

fn is_whole_preface(said: &[u8]) -> bool {
    said.len() >= HTTP2_PREFACE.len() || !HTTP2_PREFACE.starts_with(said)
}

fn is_whole_header(said: &[u8]) -> bool {
    let ends = |end: &[u8]| said.windows(end.len()).any(|part| part == end);
    said.len() >= GREETING_BYTES_MAX || !said[0].is_ascii_alphabetic() || ends(b"\n\r\n") || ends(b"\n\n")
}

fn prepare(socket: &TcpStream) {
    let keepalive = TcpKeepalive::new().with_time(TCP_SILENCE_MAX).with_interval(TCP_ASK_EVERY);
    // What fails here is a connection that has gone, as its first reading will tell.
    let _ = socket.set_nodelay(true);
    let _ = SockRef::from(socket).set_tcp_keepalive(&keepalive);
}

/// Lets one of many equal messages through.
#[derive(Debug, Default)]
struct Rarely(Mutex<(Option<Instant>, u64)>);

impl Rarely {
    /// Whether to say it now, and how many were not said before.
    fn say(&self) -> Option<u64> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (said, unsaid) = &mut *state;
        if said.is_some_and(|said| said.elapsed() < SAID_EVERY) {
            *unsaid += 1;
            return None;
        }
        *said = Some(Instant::now());
        Some(std::mem::take(unsaid))
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use hyper_util::rt::TokioTimer;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const ASKS: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";

    /// Serves greetings to so many connections.
    async fn serve(http: Builder<TokioExecutor>, max: usize) -> (SocketAddr, watch::Sender<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let connections = Connections::new("test", listener, max, &Figures::new(&Metrics::new()));
        let (stop, stopped) = watch::channel(false);
        let answer = |_| ready(Ok(Response::new(Body::from("hello"))));
        tokio::spawn(connections.serve(http, answer, || Response::new(Body::from("full")), stopped));
        (address, stop)
    }

    fn http1() -> Builder<TokioExecutor> {
        let mut http = Builder::new(TokioExecutor::new()).http1_only();
        http.http1().timer(TokioTimer::new()).header_read_timeout(None);
        http
    }

    async fn says(address: SocketAddr, what: &[u8]) -> TcpStream {
        let mut socket = TcpStream::connect(address).await.expect("a connection");
        socket.write_all(what).await.expect("written");
        socket
    }

    /// The last word of the answer.
    async fn hears(socket: &mut TcpStream) -> String {
        let mut heard = vec![0; 1_000];
        // What was not read is thrown away with the connection, which the other side sees as an error.
        let length = socket.read(&mut heard).await.unwrap_or_default();
        let text = String::from_utf8_lossy(&heard[..length]).into_owned();
        text.rsplit("\r\n").next().unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn silence_keeps_nobody_out() {
        let (address, _stop) = serve(http1(), 2).await;
        let mut silent = Vec::new();
        for _ in 0..10 {
            silent.push(says(address, b"GET / HT").await);
        }
        let mut speaks = says(address, ASKS).await;
        assert_eq!(hears(&mut speaks).await, "hello");
    }

    #[tokio::test]
    async fn strangers_keep_nobody_out() {
        let (address, _stop) = serve(http1(), 100).await;
        let mut strangers = Vec::new();
        for _ in 0..200 {
            let mut stranger = says(address, ASKS).await;
            assert_eq!(hears(&mut stranger).await, "hello");
            strangers.push(stranger);
        }
        assert_eq!(hears(&mut strangers[0]).await, "");
    }

    #[tokio::test]
    async fn strangers_who_ask_one_thing_at_a_time_are_served_for_ever() {
        let (address, _stop) = serve(http1(), 100).await;
        let asks = format!("GET / HTTP/1.1\r\nhost: x\r\ncookie: {}\r\n\r\n", "x".repeat(3_000));
        let mut strangers = Vec::new();
        for _ in 0..40 {
            strangers.push(says(address, b"").await);
        }
        for _ in 0..5 {
            for stranger in &mut strangers {
                stranger.write_all(asks.as_bytes()).await.expect("written");
                assert_eq!(hears(stranger).await, "hello");
            }
        }
    }

    #[tokio::test]
    async fn who_finds_no_place_is_told() {
        let (address, _stop) = serve(http1(), 1).await;
        let mut first = says(address, ASKS).await;
        assert_eq!(hears(&mut first).await, "hello");
        assert_eq!(hears(&mut says(address, ASKS).await).await, "full");
        first.write_all(ASKS).await.expect("written");
        assert_eq!(hears(&mut first).await, "hello");
    }

    /// The clock is not real: it jumps to what is waited for.
    #[tokio::test(start_paused = true)]
    async fn half_a_greeting_ends_a_connection() {
        let grpc = Builder::new(TokioExecutor::new()).http2_only();
        for (http, halves) in [(http1(), [&ASKS[..20], b""]), (grpc, [&HTTP2_PREFACE[..20], b""])] {
            let (address, _stop) = serve(http, 5).await;
            for half in halves {
                let mut socket = says(address, half).await;
                assert_eq!(hears(&mut socket).await, "");
            }
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_steps_of_greetings() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let places = Connections::new("test", listener, 1, &Figures::new(&Metrics::new())).places;
        let steps = Arc::new(Semaphore::new(0));
        for _ in 0..100 {
            let (places, steps) = (places.clone(), steps.clone());
            tokio::spawn(async move { places.in_turns(Box::pin(async { steps.add_permits(1) })).await });
        }
        while steps.available_permits() < 100 {
            let before = steps.available_permits();
            tokio::task::yield_now().await;
            assert!(steps.available_permits() <= before + 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_of_many_equal_messages_is_said() {
        let rarely = Rarely::default();
        assert_eq!([rarely.say(), rarely.say(), rarely.say()], [Some(0), None, None]);
        tokio::time::advance(SAID_EVERY).await;
        assert_eq!([rarely.say(), rarely.say()], [Some(2), None]);
    }
}
