//! The seam for thread scheduling: everything that starts a thread, or blocks one.
//!
//! These are the functions of the standard library, `parking_lot` and Tokio, unless a simulation
//! has called `simulate`. Its threads then run one at a time, in the order in which its runtime
//! polls them, and wait in its time.

#[cfg(any(test, feature = "testing"))]
mod simulated;

use std::{io, sync::Arc, thread, time::Duration};

use parking_lot::{Mutex, MutexGuard};

#[cfg(any(test, feature = "testing"))]
pub(crate) use simulated::delay;
#[cfg(any(test, feature = "testing"))]
pub use simulated::simulate;

/// Returns the value of an expression from the calling function if this thread belongs to a
/// simulation.
macro_rules! if_simulated {
    ($value:expr) => {
        #[cfg(any(test, feature = "testing"))]
        if simulated::is_active() {
            return $value;
        }
    };
}

/// The handle of a thread. Dropping it detaches the thread.
pub struct JoinHandle<T>(Box<dyn FnOnce() -> thread::Result<T> + Send>);

impl<T> JoinHandle<T> {
    /// Blocks until the thread has exited, and returns its result or its panic.
    pub fn join(self) -> thread::Result<T> {
        (self.0)()
    }
}

/// Starts a named thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    if_simulated!({
        let outcome = simulated::spawn(name, work);
        Ok(JoinHandle(Box::new(|| simulated::block_on(outcome))))
    });
    let thread = thread::Builder::new().name(name.to_owned()).spawn(work)?;
    Ok(JoinHandle(Box::new(|| thread.join())))
}

/// Runs blocking work outside the runtime's threads, like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if_simulated!({
        let outcome = simulated::spawn("blocking", work);
        tokio::spawn(async {
            outcome.await.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    });
    tokio::task::spawn_blocking(work)
}

/// Blocks until a future completes. Panics unless the caller was started by [`spawn_blocking`].
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    if_simulated!(simulated::block_on(future));
    tokio::runtime::Handle::current().block_on(future)
}

pub fn sleep(duration: Duration) {
    if_simulated!(simulated::block_on(tokio::time::sleep(duration)));
    thread::sleep(duration);
}

/// Locks a mutex whose holder may be blocked, for example on the disk.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    if_simulated!(simulated::lock(mutex));
    mutex.lock()
}

/// The id of this process.
pub fn process_id() -> u32 {
    if_simulated!(1);
    std::process::id()
}

/// A condition variable. It may wake up spuriously.
#[derive(Default)]
pub(crate) struct Condvar {
    real: parking_lot::Condvar,
    #[cfg(any(test, feature = "testing"))]
    simulated: tokio::sync::Notify,
}

impl Condvar {
    /// Releases `guard` until a notification or the timeout.
    pub(crate) fn wait<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, T> {
        if_simulated!(simulated::wait(&self.simulated, guard, timeout));
        match timeout {
            Some(timeout) => _ = self.real.wait_for(&mut guard, timeout),
            None => self.real.wait(&mut guard),
        }
        guard
    }

    pub(crate) fn notify_all(&self) {
        #[cfg(any(test, feature = "testing"))]
        self.simulated.notify_waiters();
        self.real.notify_all();
    }
}

/// Creates a channel for one value, whose receiver blocks.
pub(crate) fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new((Mutex::new(None), Condvar::default()));
    (Sender(shared.clone()), Receiver(shared))
}

/// The outer `Option` is set once the sender is gone.
type Oneshot<T> = Arc<(Mutex<Option<Option<T>>>, Condvar)>;

pub(crate) struct Sender<T>(Oneshot<T>);

impl<T> Sender<T> {
    pub(crate) fn send(self, value: T) {
        *lock(&self.0.0) = Some(Some(value));
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        lock(&self.0.0).get_or_insert(None);
        self.0.1.notify_all();
    }
}

pub(crate) struct Receiver<T>(Oneshot<T>);

impl<T> Receiver<T> {
    /// Returns `None` if the sender was dropped without a value.
    pub(crate) fn recv(self) -> Option<T> {
        let (mutex, changed) = &*self.0;
        let mut guard = lock(mutex);
        loop {
            match guard.take() {
                Some(value) => return value,
                None => guard = changed.wait(guard, None),
            }
        }
    }
}
