//! The buffer for audit records of calls that produced no log entry, such as rejected ones. They go
//! to shard 0.
//!
//! A token bucket limits the buffer, so that callers cannot fill the disks. Each principal has a
//! share of it, and all unauthenticated callers are one principal. Dropped records are counted in a
//! record of their own.
//!
//! The buffer is written once a second, and at once for a reply that waits for its record. One write
//! is in flight at a time, and covers all records that have arrived before it (group commit).

use std::{collections::VecDeque, time::Duration};

use everlog_state::base::audit::AuditEvent;
use everlog_types::budget::Budget;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

const REFILL_EVERY: Duration = Duration::from_secs(1);
const FLUSH_RETRY_EVERY: Duration = Duration::from_millis(50);
/// Maximum number of records in one write.
const PAGE_RECORDS: usize = 1_000;
/// Capacity and refill rate of the token bucket.
const REJECTIONS_BURST: usize = 10_000;
const REJECTIONS_PER_SECOND: usize = 10;
/// A principal with fewer tokens may use the reserve, so even many flooding principals do not hide
/// it.
const RESERVED_PER_PRINCIPAL: usize = 5;
/// Maximum number of replies that wait for their records. Further ones are sent at once.
const WAITERS_MAX: usize = 128;
/// Maximum time for which a reply waits.
const WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct AuditBuffer {
    waiting: Mutex<Waiting>,
    /// The page in flight, kept until its write is confirmed. The writer holds the lock.
    page: tokio::sync::Mutex<Vec<AuditEvent>>,
    /// Each waiting reply has a receiver.
    progress: watch::Sender<Progress>,
    /// Wakes the writer for a waiting reply.
    awaited: Notify,
}

#[derive(Default)]
struct Progress {
    /// The number of records that have been written.
    written: usize,
    /// Whether the latest write has failed, or is overdue.
    is_stalled: bool,
}

struct Waiting {
    events: VecDeque<AuditEvent>,
    /// The number of records that have left `events`.
    taken: usize,
    /// Tokens taken from the bucket, by principal.
    used: Budget,
    /// The principal of each of those tokens, oldest first.
    holders: VecDeque<String>,
    dropped: u64,
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting {
            events: VecDeque::new(),
            taken: 0,
            used: Budget::new(REJECTIONS_BURST),
            holders: VecDeque::new(),
            dropped: 0,
        }
    }
}

impl Waiting {
    fn refill(&mut self) {
        for _ in 0..REJECTIONS_PER_SECOND {
            let Some(principal) = self.holders.pop_front() else { break };
            self.used.release(&principal, 1);
        }
        self.count_dropped();
    }

    fn count_dropped(&mut self) {
        let dropped = std::mem::take(&mut self.dropped);
        self.events.extend((dropped > 0).then(|| AuditEvent {
            outcome: format!("{dropped} more calls have no record"),
            ..AuditEvent::default()
        }));
    }
}

impl AuditBuffer {
    pub fn add(&self, event: AuditEvent) {
        let event = event.shortened();
        let principal = event.principal.to_string();
        let mut waiting = self.waiting.lock();
        let is_admitted = if waiting.used.held(&principal) < RESERVED_PER_PRINCIPAL {
            waiting.used.try_acquire_reserved(&principal, 1)
        } else {
            waiting.used.try_acquire(&principal, 1)
        };

        if is_admitted {
            waiting.holders.push_back(principal);
            waiting.events.push_back(event);
        } else {
            waiting.dropped += 1;
        }
    }

    /// Waits until the records that were added so far are written. While writes are stalled it
    /// returns at once, because calls must be answered even if shard 0 has no quorum.
    pub async fn stored(&self) {
        let added = {
            let waiting = self.waiting.lock();
            waiting.taken + waiting.events.len()
        };
        let is_settled = |it: &Progress| it.is_stalled || it.written >= added;
        if is_settled(&self.progress.borrow()) || self.progress.receiver_count() >= WAITERS_MAX {
            return;
        }

        let mut progress = self.progress.subscribe();
        self.awaited.notify_one();
        let is_overdue = timeout(WAIT_MAX, progress.wait_for(is_settled)).await.is_err();
        if is_overdue {
            self.progress.send_modify(|it| it.is_stalled |= it.written < added);
        }
    }

    /// Writes the records and refills the bucket, forever.
    pub async fn keep_writing<F: Future<Output = bool>>(
        &self,
        write: impl Fn(Vec<AuditEvent>) -> F + Copy,
    ) {
        let mut refill_at = Instant::now() + REFILL_EVERY;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(refill_at) => {
                    refill_at = Instant::now() + REFILL_EVERY;
                    // Only the bucket limits a buffer that cannot be written.
                    let is_stalled = self.progress.borrow().is_stalled;
                    if !is_stalled {
                        self.waiting.lock().refill();
                    }
                }
                () = self.awaited.notified() => {}
            }
            self.write_page(write).await;
        }
    }

    fn next_page(&self) -> Vec<AuditEvent> {
        let mut waiting = self.waiting.lock();
        let count = waiting.events.len().min(PAGE_RECORDS);
        waiting.taken += count;
        waiting.events.drain(..count).collect()
    }

    /// Writes one page and returns whether that succeeded, or `None` if the buffer is empty.
    async fn write_page<F: Future<Output = bool>>(
        &self,
        write: impl FnOnce(Vec<AuditEvent>) -> F,
    ) -> Option<bool> {
        let mut page = self.page.lock().await;
        if page.is_empty() {
            *page = self.next_page();
        }
        if page.is_empty() {
            return None;
        }

        let is_written = write(page.clone()).await;
        let written = if is_written { std::mem::take(&mut *page).len() } else { 0 };
        self.progress.send_modify(|it| {
            it.written += written;
            it.is_stalled = !is_written;
        });
        Some(is_written)
    }

    /// Writes until the buffer is empty.
    pub async fn flush<F: Future<Output = bool>>(
        &self,
        write: impl Fn(Vec<AuditEvent>) -> F + Copy,
    ) {
        self.waiting.lock().count_dropped();
        while let Some(is_written) = self.write_page(write).await {
            if !is_written {
                sleep(FLUSH_RETRY_EVERY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        future::{pending, ready},
    };

    use everlog_types::access::Principal;
    use futures::future::join_all;

    use super::*;

    #[test]
    fn flooding_principals_do_not_hide_another() {
        let event = |name: u8| {
            let principal = Principal { kind: "jwt".into(), name: name.to_string() };
            AuditEvent { principal, ..AuditEvent::default() }
        };
        let buffer = AuditBuffer::default();
        for name in 1..10 {
            (0..REJECTIONS_BURST).for_each(|_| buffer.add(event(name)));
        }
        buffer.add(event(0));
        assert_eq!(buffer.waiting.lock().events.back(), Some(&event(0)));
        assert!(buffer.waiting.lock().events.len() <= REJECTIONS_BURST);
    }

    /// Adds the records of `count` concurrent calls while the writer runs. Returns the time for
    /// which each has waited.
    async fn waits_of<F: Future<Output = bool>>(
        buffer: &AuditBuffer,
        count: usize,
        write: impl Fn(Vec<AuditEvent>) -> F + Copy,
    ) -> Vec<Duration> {
        let began = Instant::now();
        (0..count).for_each(|_| buffer.add(AuditEvent::default()));
        let calls = (0..count).map(|_| async move {
            buffer.stored().await;
            began.elapsed()
        });
        tokio::select! {
            biased;
            waits = join_all(calls) => waits,
            () = buffer.keep_writing(write) => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_limited_number_of_replies_wait_for_one_write() {
        const COMMIT: Duration = Duration::from_millis(10);
        let pages = &RefCell::new(Vec::new());
        let write = move |events: Vec<AuditEvent>| async move {
            sleep(COMMIT).await;
            pages.borrow_mut().push(events.len());
            true
        };

        let waits = waits_of(&AuditBuffer::default(), WAITERS_MAX + 5, write).await;
        assert_eq!(*pages.borrow(), [WAITERS_MAX + 5]);
        assert_eq!(waits.iter().filter(|it| (COMMIT..WAIT_MAX).contains(*it)).count(), WAITERS_MAX);
        assert_eq!(waits.iter().filter(|it| it.is_zero()).count(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn replies_are_sent_without_a_quorum() {
        let buffer = AuditBuffer::default();
        assert!(waits_of(&buffer, 1, |_| pending::<bool>()).await[0] >= WAIT_MAX);
        assert_eq!(waits_of(&buffer, 1, |_| pending::<bool>()).await, [Duration::ZERO]);
        assert_eq!(waits_of(&AuditBuffer::default(), 1, |_| ready(false)).await, [Duration::ZERO]);
    }

    #[tokio::test(start_paused = true)]
    async fn flush_writes_everything_including_a_failed_page() {
        let buffer = AuditBuffer::default();
        (0..=2 * PAGE_RECORDS).for_each(|_| buffer.add(AuditEvent::default()));
        assert_eq!(buffer.write_page(|_| ready(false)).await, Some(false));
        let (has_leader, written) = (Cell::new(false), Cell::new(0));
        let write = |events: Vec<AuditEvent>| {
            let is_written = has_leader.replace(true);
            written.set(written.get() + if is_written { events.len() } else { 0 });
            ready(is_written)
        };
        buffer.flush(write).await;
        assert_eq!(written.get(), 2 * PAGE_RECORDS + 1);
    }
}
