//! The budget that the unauthenticated callers of a port share: connections, bytes and CPU time.
//!
//! Anyone can complete a handshake, so such connections may hold only a share of a port's budget,
//! and the oldest is evicted for a new one. Each has a small read allowance, and reading more
//! requires one of a few read permits.
//!
//! A connection counts as authenticated once a caller with a role has used it. A call without a
//! role is charged to the memory budget on any connection.

mod cpu;
mod memory;
mod metered;

use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use everlog_common::{
    net::Stream,
    tenant::{ConnectionPermit, SharedBudget},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout_at},
};

use self::{
    cpu::CpuBudget,
    memory::{MemoryBudget, Stage},
    metered::Allowance,
};
pub(crate) use self::{memory::EvictablePermit, metered::Metered};

/// Maximum number of unauthenticated connections per port. Also capped at half of the budget that
/// the others leave.
const CONNECTIONS_MAX: usize = 1_024;
/// Maximum number of read permits. Further connections wait for one.
const PERMITS_MAX: usize = 16;
/// While others wait for a permit, a connection that has held one for this long is closed.
const PERMIT_TIME: Duration = Duration::from_secs(2);
/// The first calls of a connection do not wait for CPU time: an SDK's health check, `GetSystemInfo`
/// and first request.
const PROMPT_CALLS: usize = 3;
/// Nor does a health check, if the previous call of its connection began this long ago.
const HEALTH_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The CPU time that is charged for each call's work in other tasks, such as the lookup of an
/// unknown API key.
const CALL_COST: Duration = Duration::from_micros(50);

/// The unauthenticated connections of one port.
pub(crate) struct Unauthenticated {
    capacity: usize,
    /// The budget of the other connections.
    authenticated: SharedBudget,
    /// The signals that close the connections, in order of arrival.
    connections: Mutex<BTreeMap<u64, Arc<Notify>>>,
    next: AtomicU64,
    permits: Semaphore,
    /// Each waiter for a permit holds a clone, so the reference count gives their number.
    waiting: Arc<()>,
    memory: MemoryBudget,
    cpu: Mutex<CpuBudget>,
    is_cpu_limited: AtomicBool,
}

/// One connection's use of the budget. Each request carries it as an extension.
pub(crate) struct Usage {
    port: Arc<Unauthenticated>,
    number: u64,
    pub(crate) connection_permit: Arc<ConnectionPermit>,
    allowance: Arc<Allowance>,
    close: Arc<Notify>,
    /// The time until which the connection waits, to pay for its CPU time.
    resumes_at: Mutex<Instant>,
    /// The number of calls that have begun, and the time of the last. It is locked while one
    /// begins, so that the next waits for its cost.
    begun: tokio::sync::Mutex<(usize, Instant)>,
    /// Each call without a response holds a clone.
    in_flight: Arc<()>,
}

/// Deregisters a connection on drop.
struct Registration<'a>(&'a Usage);

impl Unauthenticated {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            authenticated: SharedBudget::new(capacity),
            connections: Mutex::default(),
            next: AtomicU64::new(0),
            permits: Semaphore::new(PERMITS_MAX),
            waiting: Arc::default(),
            memory: MemoryBudget::default(),
            cpu: Mutex::default(),
            is_cpu_limited: AtomicBool::new(false),
        }
    }

    pub(crate) fn limit_cpu(&self, is_limited: bool) {
        self.is_cpu_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Begins the accounting of a new connection.
    pub(crate) fn meter(
        self: &Arc<Self>,
        stream: Box<dyn Stream>,
        is_http2: bool,
    ) -> (Metered, Arc<Usage>) {
        let usage = Usage {
            port: self.clone(),
            number: self.next.fetch_add(1, Ordering::Relaxed),
            connection_permit: Arc::new(ConnectionPermit::new(self.authenticated.clone())),
            allowance: Arc::default(),
            close: Arc::default(),
            resumes_at: Mutex::new(Instant::now()),
            begun: tokio::sync::Mutex::new((0, Instant::now())),
            in_flight: Arc::default(),
        };
        (Metered::new(stream, usage.allowance.clone(), is_http2), Arc::new(usage))
    }
}

impl Usage {
    /// Runs the connection until it ends or is evicted.
    pub(crate) async fn run(&self, connection: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.limit_reads() => {}
            () = self.close.notified() => {}
            () = self.timed(connection) => {}
        }
    }

    /// Resolves when the connection must give up its permit. Never resolves once it is
    /// authenticated.
    async fn limit_reads(&self) {
        let registration = self.register();
        let port = &self.port;
        let permit_revoked = async {
            self.allowance.used_up.notified().await;
            let waits = port.waiting.clone();
            let _permit = port.permits.acquire().await;
            drop(waits);
            let revoked = async {
                sleep(PERMIT_TIME).await;
                while Arc::strong_count(&port.waiting) == 1 {
                    sleep(PERMIT_TIME).await;
                }
            };
            tokio::select! {
                () = revoked => {}
                () = self.keep_renewing() => {}
            }
        };

        tokio::select! {
            biased;
            () = self.connection_permit.accepted() => {}
            () = permit_revoked => return,
        }

        drop(registration);
        self.allowance.lift();
        std::future::pending().await
    }

    async fn keep_renewing(&self) {
        loop {
            self.pay().await;
            self.allowance.renew();
            self.allowance.used_up.notified().await;
        }
    }

    fn register(&self) -> Registration<'_> {
        let left = self.port.capacity.saturating_sub(self.port.authenticated.total());
        let mut connections = self.port.connections.lock();
        connections.insert(self.number, self.close.clone());
        while connections.len() > left.div_ceil(2).clamp(1, CONNECTIONS_MAX)
            && let Some((_, close)) = connections.pop_first()
        {
            close.notify_one();
        }
        Registration(self)
    }

    /// Notes the arrival of a call. Returns the token for [`Usage::throttle`], unless the
    /// connection is authenticated.
    pub(crate) fn arrive(&self, is_http2: bool) -> Option<Arc<()>> {
        // HTTP/1 has one request in flight at a time, so the previous one no longer uses memory.
        if !is_http2 {
            self.allowance.renew();
        }
        (!self.connection_permit.is_accepted()).then(|| self.in_flight.clone())
    }

    /// Runs a call when its connection has paid for its earlier work.
    pub(crate) async fn throttle<F: Future>(
        &self,
        in_flight: Arc<()>,
        is_health_check: bool,
        call: F,
    ) -> F::Output {
        let mut call = pin!(self.timed(call));
        let mut first = Poll::Pending;
        if self.is_throttled() {
            let mut begun = self.begun.lock().await;
            let (count, last) = *begun;
            let is_prompt =
                count < PROMPT_CALLS || (is_health_check && last.elapsed() >= HEALTH_INTERVAL_MIN);
            if !is_prompt {
                self.pay().await;
            }
            *begun = (count + 1, Instant::now());
            first = futures::poll!(&mut call);
            self.charge(CALL_COST);
        }

        let response = match first {
            Poll::Ready(response) => response,
            Poll::Pending => call.await,
        };

        drop(in_flight);
        // No request is buffered any more. So a health checker can keep its connection, and never
        // needs a permit.
        if Arc::strong_count(&self.in_flight) == 1 {
            self.allowance.renew_unless_used_up();
        }
        response
    }

    /// Charges the memory of a call. `evict` is notified if the call must end.
    pub(crate) fn hold_request(&self, bytes: usize, evict: Arc<Notify>) -> EvictablePermit {
        self.port.memory.acquire(self.number, Stage::Request, bytes, evict)
    }

    /// Charges the memory of a response. Eviction closes the connection, since nothing else frees
    /// that memory.
    pub(crate) fn hold_response(&self, bytes: usize) -> EvictablePermit {
        self.port.memory.acquire(self.number, Stage::Response, bytes, self.close.clone())
    }

    fn is_throttled(&self) -> bool {
        !self.connection_permit.is_accepted() && self.port.is_cpu_limited.load(Ordering::Relaxed)
    }

    /// Charges the duration of each poll of `work`.
    async fn timed<F: Future>(&self, work: F) -> F::Output {
        let mut work = pin!(work);
        poll_fn(|context| {
            let began = self.is_throttled().then(Instant::now);
            let polled = work.as_mut().poll(context);
            if let Some(began) = began {
                self.charge(began.elapsed());
            }
            polled
        })
        .await
    }

    fn charge(&self, cost: Duration) {
        if self.is_throttled() {
            *self.resumes_at.lock() = self.port.cpu.lock().charge(cost, Instant::now());
        }
    }

    /// Waits until the connection has paid for its CPU time, or is authenticated.
    async fn pay(&self) {
        let resumes_at = *self.resumes_at.lock();
        if resumes_at > Instant::now() {
            let _ = timeout_at(resumes_at, self.connection_permit.accepted()).await;
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.port.connections.lock().remove(&self.0.number);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use everlog_common::tenant::Tenant;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
        task::JoinHandle,
    };

    use super::{metered::ALLOWANCE_BYTES, *};

    const LARGE_BYTES: usize = 3 * ALLOWANCE_BYTES;

    struct Connection {
        usage: Arc<Usage>,
        read_bytes: Arc<AtomicUsize>,
        served: JoinHandle<()>,
        _caller: DuplexStream,
    }

    impl Connection {
        async fn sends(unauthenticated: &Arc<Unauthenticated>, bytes: usize) -> Connection {
            let (mut caller, stream) = tokio::io::duplex(LARGE_BYTES);
            caller.write_all(&vec![0; bytes]).await.expect("written");
            let (mut stream, usage) = unauthenticated.meter(Box::new(stream), false);
            let read_bytes = Arc::new(AtomicUsize::new(0));
            let (running, count) = (usage.clone(), read_bytes.clone());
            let served = tokio::spawn(async move {
                let reading = async {
                    while let Ok(bytes @ 1..) = stream.read(&mut [0; 5_000]).await {
                        count.fetch_add(bytes, Ordering::Relaxed);
                    }
                };
                running.run(reading).await;
            });
            run_until_idle().await;
            Connection { usage, read_bytes, served, _caller: caller }
        }

        async fn accept(&self) {
            self.usage.connection_permit.accept(&Tenant::Administrator).expect("a permit");
            run_until_idle().await;
        }

        /// The bytes read so far, or `None` if the connection was closed.
        fn read(&self) -> Option<usize> {
            (!self.served.is_finished()).then(|| self.read_bytes.load(Ordering::Relaxed))
        }
    }

    /// Runs all other tasks until they are idle: paused time advances only then.
    async fn run_until_idle() {
        sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_oldest_unauthenticated_connection_is_evicted() {
        let unauthenticated = Arc::new(Unauthenticated::new(4));
        let mut all = vec![Connection::sends(&unauthenticated, 1).await];
        all[0].accept().await;
        for _ in 0..4 {
            all.push(Connection::sends(&unauthenticated, 1).await);
        }
        assert_eq!(
            all.iter().map(Connection::read).collect::<Vec<_>>(),
            [Some(1), None, None, Some(1), Some(1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn large_reads_need_a_permit_or_authentication() {
        let (unauthenticated, mut holders) = (Arc::new(Unauthenticated::new(1_000)), Vec::new());
        for _ in 0..PERMITS_MAX {
            holders.push(Connection::sends(&unauthenticated, LARGE_BYTES).await);
        }
        sleep(10 * PERMIT_TIME + PERMIT_TIME / 2).await;
        assert!(holders.iter().all(|holder| holder.read() == Some(LARGE_BYTES)));
        let waits = Connection::sends(&unauthenticated, LARGE_BYTES).await;
        let known = Connection::sends(&unauthenticated, LARGE_BYTES).await;
        assert_eq!([waits.read(), known.read()], [Some(ALLOWANCE_BYTES); 2]);
        known.accept().await;
        assert_eq!([waits.read(), known.read()], [Some(ALLOWANCE_BYTES), Some(LARGE_BYTES)]);
        sleep(PERMIT_TIME).await;
        assert_eq!(
            [holders[0].read(), waits.read(), known.read()],
            [None, Some(LARGE_BYTES), Some(LARGE_BYTES)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_waits_for_its_cpu_time_until_it_is_authenticated() {
        let port = Arc::new(Unauthenticated::new(10));
        port.limit_cpu(true);
        let connection = Connection::sends(&port, 1).await;
        let usage = &connection.usage;
        let waits = async |is_health_check| {
            usage.charge(Duration::from_secs(2));
            let began = Instant::now();
            usage.throttle(Arc::default(), is_health_check, async { Instant::now() > began }).await
        };
        for _ in 0..PROMPT_CALLS {
            assert!(!waits(false).await);
        }
        sleep(HEALTH_INTERVAL_MIN).await;
        assert!(waits(false).await);
        sleep(HEALTH_INTERVAL_MIN).await;
        assert_eq!([waits(true).await, waits(true).await], [false, true]);
        connection.accept().await;
        assert!(!waits(false).await);
    }
}
