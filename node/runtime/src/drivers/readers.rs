//! The pool of threads on which calls read from disk.
//!
//! A read waits for its turn as a future, so one whose caller has gone never starts. Each class has
//! threads of its own, and together they are far fewer than the runtime's blocking threads, which
//! Raft and the store also need.

use std::sync::{Arc, Weak};

use everlog_raft_store::{Error, Tables, threads::spawn_blocking};
use everlog_state::base::reject::Reject;
use everlog_types::id::NamespaceId;

use super::permits::PermitPool;

/// The maximum concurrent reads of each class. A read of history holds at most one sled database
/// open. Further reads wait, until their callers leave.
const URGENT_READS_MAX: usize = 16;
const BULK_READS_MAX: usize = 8;
const SCANS_MAX: usize = 128;

#[derive(Clone, Copy, Debug)]
pub enum Class {
    /// History that a worker waits for, and single events.
    Urgent,
    /// Other history: exports, the Web UI, resets.
    Bulk,
    /// Lists, counts and event logs, which do not read sled.
    Scan,
}

pub struct Readers {
    tables: Tables,
    /// By class.
    permits: [PermitPool; 3],
}

/// Lets a long read find out that nobody waits for its result.
pub struct Caller(Weak<()>);

impl Caller {
    pub fn has_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl Readers {
    pub fn new(tables: Tables) -> Readers {
        Readers {
            tables,
            permits: [URGENT_READS_MAX, BULK_READS_MAX, SCANS_MAX].map(PermitPool::for_namespaces),
        }
    }

    /// Runs `read` on a thread that may block. An I/O error or damage fails it with
    /// [`Reject::Unavailable`], and nothing else; lost history with [`Reject::DataLoss`].
    pub async fn run<T: Send + 'static>(
        &self,
        class: Class,
        namespace_id: &NamespaceId,
        read: impl FnOnce(&Tables, &Caller) -> T + Send + 'static,
    ) -> Result<T, Reject> {
        let permit = self.permits[class as usize].acquire(namespace_id).await;
        let waiting = Arc::new(());
        let caller = Caller(Arc::downgrade(&waiting));
        let tables = self.tables.clone();
        let reading = spawn_blocking(move || {
            let _permit = permit;
            tables.try_read(|tables| read(tables, &caller))
        });

        let result = reading.await.map_err(|error| Reject::Internal(error.to_string()))?;
        result.map_err(|error| match &*error {
            Error::Lost(_) => Reject::DataLoss(format!("{error}; see `everlog cluster status`")),
            _ => Reject::Unavailable(format!("cannot read from the data directory: {error}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use everlog_raft_store::{Options, Store};
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn workers_pass_bulk_reads_and_abandoned_reads_end() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), Options::default()).unwrap();
        let readers = Readers::new(store.tables());

        let (ended, ends) = mpsc::channel();
        let mut reads = Vec::new();
        for _ in 0..50 {
            let ended = ended.clone();
            let mut read =
                Box::pin(readers.run(Class::Bulk, NamespaceId::none(), move |_, caller| {
                    while !caller.has_gone() {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    ended.send(()).unwrap();
                }));
            assert!(read.as_mut().now_or_never().is_none());
            reads.push(read);
        }
        assert_eq!(readers.run(Class::Urgent, NamespaceId::none(), |_, _| 7).await, Ok(7));

        drop((reads, ended));
        assert!((1..=BULK_READS_MAX).contains(&ends.iter().count()));
    }
}
