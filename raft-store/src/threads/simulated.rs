//! Deterministic threads for a simulation on single-threaded Tokio runtimes.
//!
//! Each thread is a coroutine of a task: polling the task lets the thread run until it blocks,
//! while the *scheduler*, the thread that runs the runtimes, waits. So exactly one thread runs at
//! any time. A thread whose task is dropped stays blocked, as if its process had been killed.

use std::{
    cell::{Cell, OnceCell},
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::{
    runtime::{self, Handle},
    sync::{Notify, oneshot},
    task::unconstrained,
};

/// The resolution of Tokio's timers. A shorter timeout would not let time pass.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
/// The scheduler reports a deadlock if it has resumed all threads this often, and is still blocked.
const ROUNDS_MAX: usize = 10_000;

/// All threads that may still run, oldest first.
static THREADS: Mutex<Vec<Weak<Thread>>> = Mutex::new(Vec::new());

thread_local! {
    static IS_SCHEDULER: Cell<bool> = const { Cell::new(false) };
    static CURRENT: OnceCell<Arc<Thread>> = const { OnceCell::new() };
}

/// Makes the calling thread the scheduler of all threads that it starts through [`threads`](super).
pub fn simulate() {
    IS_SCHEDULER.set(true);
}

pub(super) fn is_active() -> bool {
    IS_SCHEDULER.get() || CURRENT.with(|current| current.get().is_some())
}

fn current() -> Option<Arc<Thread>> {
    CURRENT.with(|current| current.get().cloned())
}

struct Thread {
    runtime: runtime::Id,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    turn: Turn,
    /// The waker of the thread's task.
    waker: Waker,
    /// The scheduler is blocked on this thread, so no time can pass.
    is_urgent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Blocked,
    Running,
    Exited,
}

impl Thread {
    fn set(&self, turn: Turn) {
        self.state.lock().turn = turn;
        self.changed.notify_one();
    }

    fn wait_while(&self, turn: Turn) {
        self.changed.wait_while(&mut self.state.lock(), |state| state.turn == turn);
    }

    /// Passes the turn to the scheduler. Called by the thread.
    fn block(&self) {
        self.set(Turn::Blocked);
        self.wait_while(Turn::Blocked);
    }

    /// Lets the thread run until it blocks or exits. Called by the scheduler.
    fn resume(&self, is_urgent: bool) {
        if self.state.lock().turn == Turn::Blocked {
            self.state.lock().is_urgent = is_urgent;
            self.set(Turn::Running);
            self.wait_while(Turn::Running);
        }
    }
}

/// Starts a thread on the current runtime, and returns a future of its result.
pub(super) fn spawn<T, F>(
    name: &str,
    work: F,
) -> impl Future<Output = thread::Result<T>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let handle = Handle::current();
    let (sender, outcome) = oneshot::channel();
    let state =
        Mutex::new(State { turn: Turn::Blocked, waker: Waker::noop().clone(), is_urgent: false });
    let thread = Arc::new(Thread { runtime: handle.id(), state, changed: Condvar::new() });

    let mut threads = lock(&THREADS);
    threads.retain(|it| it.upgrade().is_some_and(|it| it.state.lock().turn != Turn::Exited));
    threads.push(Arc::downgrade(&thread));
    drop(threads);

    let own = thread.clone();
    let run = move || {
        own.wait_while(Turn::Blocked);
        CURRENT.with(|current| drop(current.set(own.clone())));
        let _entered = handle.enter();
        drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        // The task is not being polled if the scheduler has resumed the thread itself.
        let waker = std::mem::replace(&mut own.state.lock().waker, Waker::noop().clone());
        waker.wake();
    };
    let exiting = thread.clone();
    let started = thread::Builder::new().name(name.to_owned()).spawn(move || {
        run();
        exiting.set(Turn::Exited);
    });
    started.expect("the machine can start a thread");

    tokio::spawn(poll_fn(move |cx| {
        thread.state.lock().waker.clone_from(cx.waker());
        thread.resume(false);
        if thread.state.lock().turn == Turn::Exited { Poll::Ready(()) } else { Poll::Pending }
    }));
    async { outcome.await.expect("the thread sends its result") }
}

/// Blocks a simulated thread, or the scheduler. The latter runs the threads of its current runtime
/// in the meantime, but no task, as when a destructor joins a thread.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(unconstrained(future));
    let current = current();
    let mut rounds = 0;
    loop {
        let waker = current
            .as_ref()
            .map_or_else(|| Waker::noop().clone(), |it| it.state.lock().waker.clone());
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return value;
        }
        match &current {
            Some(thread) => thread.block(),
            None => resume_all(&mut rounds),
        }
    }
}

fn resume_all(rounds: &mut usize) {
    *rounds += 1;
    assert!(
        *rounds <= ROUNDS_MAX,
        "deadlock: an async task is blocked on a thread that makes no progress"
    );

    let runtime = Handle::current().id();
    let threads: Vec<_> = lock(&THREADS).iter().filter_map(Weak::upgrade).collect();
    for thread in threads.iter().filter(|it| it.runtime == runtime) {
        thread.resume(true);
    }
}

/// Sleeps like a slow device. Returns false if no time can pass, because the scheduler is the
/// caller or waits for it.
pub(crate) fn delay(duration: Duration) -> bool {
    let Some(thread) = current() else {
        if !IS_SCHEDULER.get() {
            thread::sleep(duration);
        }
        return !IS_SCHEDULER.get();
    };

    let mut sleep = pin!(tokio::time::sleep(duration.max(TIMEOUT_MIN)));
    block_on(poll_fn(|cx| {
        let is_urgent = thread.state.lock().is_urgent;
        if is_urgent { Poll::Ready(false) } else { sleep.as_mut().poll(cx).map(|()| true) }
    }))
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    let mut rounds = 0;
    loop {
        match mutex.try_lock() {
            Some(guard) => return guard,
            None => match current() {
                Some(thread) => {
                    // The timer is only polled to have the task woken.
                    let timer = pin!(tokio::time::sleep(TIMEOUT_MIN));
                    let waker = thread.state.lock().waker.clone();
                    let _ = timer.poll(&mut Context::from_waker(&waker));
                    thread.block();
                }
                None => resume_all(&mut rounds),
            },
        }
    }
}

pub(super) fn wait<'a, T>(
    notify: &Notify,
    guard: MutexGuard<'a, T>,
    timeout: Option<Duration>,
) -> MutexGuard<'a, T> {
    let notified = notify.notified();
    // Not `MutexGuard::unlocked`, which would block the real thread to lock again.
    let mutex = MutexGuard::mutex(&guard);
    drop(guard);
    match timeout {
        Some(timeout) => drop(block_on(tokio::time::timeout(timeout.max(TIMEOUT_MIN), notified))),
        None => block_on(notified),
    }
    lock(mutex)
}
