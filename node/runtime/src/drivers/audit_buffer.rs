//! The buffer for audit records of calls that produced no log entry, such as rejected ones. They go
//! to shard 0.
//!
//! A token bucket limits the buffer, so that callers cannot fill the disks. Each principal has a
//! share of it, and all unauthenticated callers are one principal. Dropped records are counted in a
//! record of their own.

use std::{collections::VecDeque, time::Duration};

use everlog_state::base::audit::AuditEvent;
use everlog_types::budget::Budget;
use parking_lot::Mutex;
use tokio::time::sleep;

const FLUSH_RETRY_EVERY: Duration = Duration::from_millis(50);
/// Maximum number of records in one write.
const PAGE_RECORDS: usize = 1_000;
/// Capacity and refill rate of the token bucket.
const REJECTIONS_BURST: usize = 10_000;
const REJECTIONS_PER_SECOND: usize = 10;
/// A principal with fewer tokens may use the reserve, so even many flooding principals do not hide
/// it.
const RESERVED_PER_PRINCIPAL: usize = 5;

#[derive(Default)]
pub struct AuditBuffer {
    waiting: Mutex<Waiting>,
    /// The page in flight, kept until its write is confirmed. The writer holds the lock.
    page: tokio::sync::Mutex<Vec<AuditEvent>>,
}

struct Waiting {
    events: VecDeque<AuditEvent>,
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
            used: Budget::new(REJECTIONS_BURST),
            holders: VecDeque::new(),
            dropped: 0,
        }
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

    fn next_page(&self) -> Vec<AuditEvent> {
        let mut waiting = self.waiting.lock();
        for _ in 0..REJECTIONS_PER_SECOND {
            let Some(principal) = waiting.holders.pop_front() else { break };
            waiting.used.release(&principal, 1);
        }

        let dropped = std::mem::take(&mut waiting.dropped);
        let count = waiting.events.len().min(PAGE_RECORDS);
        let rest = (dropped > 0).then(|| AuditEvent {
            outcome: format!("{dropped} more calls have no record"),
            ..AuditEvent::default()
        });
        waiting.events.drain(..count).chain(rest).collect()
    }

    /// Writes one page and returns whether that succeeded, or `None` if the buffer is empty. Call
    /// it once a second: each new page refills the bucket.
    pub async fn write_page<F: Future<Output = bool>>(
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
        if is_written {
            page.clear();
        }
        Some(is_written)
    }

    /// Writes until the buffer is empty.
    pub async fn flush<F: Future<Output = bool>>(
        &self,
        write: impl Fn(Vec<AuditEvent>) -> F + Copy,
    ) {
        while let Some(is_written) = self.write_page(write).await {
            if !is_written {
                sleep(FLUSH_RETRY_EVERY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready};

    use everlog_types::access::Principal;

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
