//! Follows the demo's long activity, the slow charge, from one worker to the next.
//!
//! Each attempt begins with a line in the ledger that names its process. So the demo learns which
//! worker has the activity without relying on the server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::Instant;

use super::customers::{self, SLOW_CUSTOMER};
use super::ledger::{self, Reader};
use super::timeout::TimedOut;
use super::worker::WorkerProcess;

/// The shortest run that has a slow charge. A shorter one would have to outlast its `--seconds` to
/// see the dead worker's lease lapse.
pub(super) const RUN_MIN: Duration = Duration::from_secs(20);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The attempts of the slow charge, as the ledger shows them.
pub(super) struct SlowCharge {
    pub(super) workflow: String,
    ledger: Reader,
    /// The process of each attempt. The retry policy limits their number.
    processes: Vec<u32>,
}

impl SlowCharge {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            workflow: customers::id(SLOW_CUSTOMER),
            ledger: Reader::new(&dir.join(ledger::FILE)),
            processes: Vec::new(),
        }
    }

    /// Waits until an attempt has begun, and returns the index of its worker. The first is 1.
    pub(super) async fn wait_for_attempt(
        &mut self,
        attempt: usize,
        workers: &mut [WorkerProcess],
    ) -> anyhow::Result<usize> {
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        loop {
            workers.iter_mut().try_for_each(WorkerProcess::ensure_alive)?;
            self.read()?;
            if let Some(&pid) = self.processes.get(attempt - 1) {
                let index = workers.iter().position(|worker| worker.process.pid() == pid);
                return index.with_context(|| format!("process {pid} is not a running worker"));
            }

            ensure!(
                Instant::now() < deadline,
                TimedOut::new(format!("attempt {attempt} of the slow charge"), ATTEMPT_TIMEOUT)
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a retry has begun, which would later pass for a quick response to the kill.
    pub(super) fn ensure_not_retried(&mut self) -> anyhow::Result<()> {
        self.read()?;
        ensure!(
            self.processes.len() == 1,
            "the slow charge was retried while its worker was alive"
        );
        Ok(())
    }

    fn read(&mut self) -> anyhow::Result<()> {
        for record in self.ledger.read_new().context("the ledger cannot be read")? {
            if record.key.workflow == self.workflow && record.key.period == 1 {
                self.processes.push(record.process);
            }
        }
        Ok(())
    }
}
