//! Limits on established connections that have not authenticated yet.
//!
//! Anyone can complete a handshake, so such connections may hold only a share of a port's slots, and the oldest is
//! evicted for a new one. Each has a small read allowance, since an incomplete header can use a hundred times its size
//! in memory. Reading more requires one of a few permits.
//!
//! A connection counts as authenticated once one of its calls is authorized (`Remote::accept`).

use std::{
    collections::BTreeMap,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{Notify, Semaphore, oneshot},
    time::sleep,
};

use everlog_common::net::Stream;

/// Maximum number of unauthenticated connections per port. Also capped at half of the port's slots.
const CONNECTIONS_MAX: usize = 1_024;
/// Bytes that are read without a permit: enough for a first call with a typical token.
const ALLOWANCE_BYTES: usize = 8 << 10;
const PERMITS_MAX: usize = 16;
/// While others wait for a permit, a connection that has held one for this long is closed.
const PERMIT_TIME: Duration = Duration::from_secs(2);

/// The unauthenticated connections of one port.
pub(crate) struct Unauthenticated {
    max: usize,
    /// In order of arrival. Dropping a sender evicts its connection.
    connections: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
    next: AtomicU64,
    permits: Semaphore,
    /// Each waiter for a permit holds a clone, so the reference count gives their number.
    waiting: Arc<()>,
}

/// Deregisters a connection on drop.
struct Registration<'a>(&'a Unauthenticated, u64);

/// A stream whose reads are limited by an [`Allowance`].
pub(crate) struct Metered {
    stream: Box<dyn Stream>,
    allowance: Arc<Allowance>,
}

#[derive(Default)]
pub(crate) struct Allowance {
    used_bytes: AtomicUsize,
    used_up: Notify,
    is_lifted: AtomicBool,
    reader: AtomicWaker,
}

impl Unauthenticated {
    pub(crate) fn new(slots: usize) -> Self {
        let max = CONNECTIONS_MAX.min(slots.div_ceil(2));
        Self {
            max,
            connections: Mutex::default(),
            next: AtomicU64::new(0),
            permits: Semaphore::new(PERMITS_MAX),
            waiting: Arc::default(),
        }
    }

    /// Resolves when the connection must be closed. Never resolves once `accepted` is notified.
    pub(crate) async fn evicted(&self, allowance: &Allowance, accepted: &Notify) {
        let (registration, evicted) = self.register();
        let permit_revoked = async {
            allowance.used_up.notified().await;
            let waits = self.waiting.clone();
            let _permit = self.permits.acquire().await;
            drop(waits);
            allowance.lift();
            sleep(PERMIT_TIME).await;
            while Arc::strong_count(&self.waiting) == 1 {
                sleep(PERMIT_TIME).await;
            }
        };
        tokio::select! {
            biased;
            () = accepted.notified() => {}
            _ = evicted => return,
            () = permit_revoked => return,
        }
        drop(registration);
        allowance.lift();
        std::future::pending().await
    }

    fn register(&self) -> (Registration<'_>, oneshot::Receiver<()>) {
        let (mut connections, (evict, evicted)) = (self.connections(), oneshot::channel());
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        connections.insert(number, evict);
        if connections.len() > self.max {
            connections.pop_first();
        }
        (Registration(self, number), evicted)
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<()>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.connections().remove(&self.1);
    }
}

impl Allowance {
    /// Resets the allowance. Call it when nothing that was read earlier is still buffered.
    pub(crate) fn renew(&self) {
        self.used_bytes.store(0, Ordering::Relaxed);
        self.reader.wake();
    }

    fn lift(&self) {
        self.is_lifted.store(true, Ordering::Release);
        self.reader.wake();
    }

    fn is_lifted(&self) -> bool {
        self.is_lifted.load(Ordering::Acquire)
    }
}

impl Metered {
    pub(crate) fn allowance(&self) -> Arc<Allowance> {
        self.allowance.clone()
    }

    pub(crate) fn new(stream: Box<dyn Stream>) -> Self {
        Self { stream, allowance: Arc::default() }
    }
}

impl AsyncRead for Metered {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context, into: &mut ReadBuf) -> Poll<io::Result<()>> {
        let Self { stream, allowance } = self.get_mut();
        let left_bytes = ALLOWANCE_BYTES - allowance.used_bytes.load(Ordering::Relaxed);
        if left_bytes == 0 && !allowance.is_lifted() {
            allowance.reader.register(context.waker());
            allowance.used_up.notify_one();
        }
        if allowance.is_lifted() {
            return Pin::new(stream).poll_read(context, into);
        }
        if left_bytes == 0 {
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(into.initialize_unfilled_to(into.remaining().min(left_bytes)));
        ready!(Pin::new(stream).poll_read(context, &mut part))?;
        let bytes = part.filled().len();
        into.advance(bytes);
        allowance.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Metered {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context,
        parts: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
        task::JoinHandle,
    };

    use super::*;

    const LARGE_BYTES: usize = 3 * ALLOWANCE_BYTES;

    struct Connection {
        accepted: Arc<Notify>,
        read_bytes: Arc<AtomicUsize>,
        served: JoinHandle<()>,
        _caller: DuplexStream,
    }

    impl Connection {
        async fn sends(unauthenticated: &Arc<Unauthenticated>, bytes: usize) -> Connection {
            let (mut caller, stream) = tokio::io::duplex(LARGE_BYTES);
            caller.write_all(&vec![0; bytes]).await.expect("written");
            let (accepted, read_bytes) = (Arc::new(Notify::new()), Arc::new(AtomicUsize::new(0)));
            let (unauthenticated, signal, count) =
                (unauthenticated.clone(), accepted.clone(), read_bytes.clone());
            let served = tokio::spawn(async move {
                let mut stream = Metered::new(Box::new(stream));
                let allowance = stream.allowance();
                let reading = async {
                    while let Ok(bytes @ 1..) = stream.read(&mut [0; 5_000]).await {
                        count.fetch_add(bytes, Ordering::Relaxed);
                    }
                };
                tokio::select! {
                    () = reading => {}
                    () = unauthenticated.evicted(&allowance, &signal) => {}
                }
            });
            run_until_idle().await;
            Connection { accepted, read_bytes, served, _caller: caller }
        }

        async fn accept(&self) {
            self.accepted.notify_one();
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
}
