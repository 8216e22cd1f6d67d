//! Connections that speak, and whose caller has shown no right to be here yet.
//!
//! Anybody can complete a handshake. So strangers have a part of a port's places only, and the oldest one makes way for
//! the next. Little is read from each, since a header takes up to a hundred times its bytes in memory while it is
//! unfinished. One who sends more waits for one of a few permits.
//!
//! A connection is no stranger's any more when one of its calls is let in (`Remote::accept`).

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

use everlog_common::tls::Stream;

/// Of one port, and at most half of its places.
const STRANGERS_MAX: usize = 1_024;
/// What is read from a stranger without a permit: enough for a first call with a usual token.
const ALLOWANCE_BYTES: usize = 8 << 10;
const PERMITS_MAX: usize = 16;
/// When others wait for a permit, a stranger who has had one for so long is sent away.
const PERMIT_TIME: Duration = Duration::from_secs(2);

/// The strangers of one port.
pub(crate) struct Strangers {
    max: usize,
    /// By the order in which they came. Who loses the sender must leave.
    present: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
    next: AtomicU64,
    permits: Semaphore,
    /// Who waits for a permit holds a clone.
    waiting: Arc<()>,
}

/// Takes a stranger off the list, however its stay ends.
struct Listed<'a>(&'a Strangers, u64);

/// A connection that is read as far as its allowance goes.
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

impl Strangers {
    pub(crate) fn new(places: usize) -> Self {
        let max = STRANGERS_MAX.min(places.div_ceil(2));
        Self {
            max,
            present: Mutex::default(),
            next: AtomicU64::new(0),
            permits: Semaphore::new(PERMITS_MAX),
            waiting: Arc::default(),
        }
    }

    /// Resolves when the connection must be closed: never, once it is `accepted`.
    pub(crate) async fn evicted(&self, allowance: &Allowance, accepted: &Notify) {
        let (listed, displaced) = self.list();
        let overstayed = async {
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
            _ = displaced => return,
            () = overstayed => return,
        }
        drop(listed);
        allowance.lift();
        std::future::pending().await
    }

    fn list(&self) -> (Listed<'_>, oneshot::Receiver<()>) {
        let (mut present, (stays, displaced)) = (self.present(), oneshot::channel());
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        present.insert(number, stays);
        if present.len() > self.max {
            present.pop_first();
        }
        (Listed(self, number), displaced)
    }

    fn present(&self) -> MutexGuard<'_, BTreeMap<u64, oneshot::Sender<()>>> {
        self.present.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.0.present().remove(&self.1);
    }
}

impl Allowance {
    /// For a connection that has nothing left of what it sent before.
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

    const MUCH_BYTES: usize = 3 * ALLOWANCE_BYTES;

    struct Connection {
        accepted: Arc<Notify>,
        read_bytes: Arc<AtomicUsize>,
        served: JoinHandle<()>,
        _caller: DuplexStream,
    }

    impl Connection {
        async fn sends(strangers: &Arc<Strangers>, bytes: usize) -> Connection {
            let (mut caller, stream) = tokio::io::duplex(MUCH_BYTES);
            caller.write_all(&vec![0; bytes]).await.expect("written");
            let (accepted, read_bytes) = (Arc::new(Notify::new()), Arc::new(AtomicUsize::new(0)));
            let (strangers, signal, count) = (strangers.clone(), accepted.clone(), read_bytes.clone());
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
                    () = strangers.evicted(&allowance, &signal) => {}
                }
            });
            settle().await;
            Connection { accepted, read_bytes, served, _caller: caller }
        }

        async fn accept(&self) {
            self.accepted.notify_one();
            settle().await;
        }

        /// None if it was closed.
        fn read(&self) -> Option<usize> {
            (!self.served.is_finished()).then(|| self.read_bytes.load(Ordering::Relaxed))
        }
    }

    /// The clock is not real: it goes on when nothing else can.
    async fn settle() {
        sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_stranger_makes_way_and_nobody_else() {
        let strangers = Arc::new(Strangers::new(4));
        let mut all = vec![Connection::sends(&strangers, 1).await];
        all[0].accept().await;
        for _ in 0..4 {
            all.push(Connection::sends(&strangers, 1).await);
        }
        assert_eq!(
            all.iter().map(Connection::read).collect::<Vec<_>>(),
            [Some(1), None, None, Some(1), Some(1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn much_is_read_from_few_strangers_and_from_all_others() {
        let (strangers, mut holders) = (Arc::new(Strangers::new(1_000)), Vec::new());
        for _ in 0..PERMITS_MAX {
            holders.push(Connection::sends(&strangers, MUCH_BYTES).await);
        }
        sleep(10 * PERMIT_TIME + PERMIT_TIME / 2).await;
        assert!(holders.iter().all(|holder| holder.read() == Some(MUCH_BYTES)));
        let waits = Connection::sends(&strangers, MUCH_BYTES).await;
        let known = Connection::sends(&strangers, MUCH_BYTES).await;
        assert_eq!([waits.read(), known.read()], [Some(ALLOWANCE_BYTES); 2]);
        known.accept().await;
        assert_eq!([waits.read(), known.read()], [Some(ALLOWANCE_BYTES), Some(MUCH_BYTES)]);
        sleep(PERMIT_TIME).await;
        assert_eq!(
            [holders[0].read(), waits.read(), known.read()],
            [None, Some(MUCH_BYTES), Some(MUCH_BYTES)]
        );
    }
}
