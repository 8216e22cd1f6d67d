//! The reports of all injectors during one trial.

use std::{sync::Arc, time::Duration};

use everlog_chaos::{Injected, Injector, Symptom};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use super::finding::describe;
use crate::{
    local::target::{Event, Listener},
    output::Output,
};

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Cloning is cheap.
#[derive(Clone)]
pub(super) struct Journal {
    entries: Arc<Mutex<Entries>>,
    stall_timeout: Duration,
    hang_timeout: Duration,
    /// Set if failures are printed as they are seen.
    output: Option<Output>,
}

#[derive(Default)]
pub(super) struct Entries {
    pub(super) faults: Vec<Injected>,
    /// The first of each kind in each workflow type, with the number of faults before it.
    pub(super) symptoms: Vec<(Symptom, usize)>,
    /// The number of faults of nodes and workers that a deadline or a running activity has
    /// prevented.
    pub(super) withheld: usize,
    pub(super) longest_silence: Duration,
    /// The number of servers that the command has started.
    pub(super) servers: usize,
    /// Why some of them could not start.
    pub(super) errors: Vec<String>,
    /// Whether the command waits in vain for a workflow that was terminated.
    pub(super) is_hung: bool,
}

impl Entries {
    pub(super) fn has(&self, wanted: &Symptom) -> bool {
        self.symptoms.iter().any(|(symptom, _)| symptom.is_like(wanted))
    }

    /// The symptoms that fail a run.
    pub(super) fn failures(&self) -> impl Iterator<Item = &(Symptom, usize)> {
        self.symptoms.iter().filter(|(symptom, _)| symptom.sign.is_failure())
    }
}

impl Journal {
    pub(super) fn new(
        stall_timeout: Duration,
        hang_timeout: Duration,
        output: Option<Output>,
    ) -> Journal {
        Journal { entries: Arc::default(), stall_timeout, hang_timeout, output }
    }

    pub(super) fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock()
    }

    pub(super) fn listener(&self) -> Listener {
        let journal = self.clone();
        Arc::new(move |event| journal.add(event))
    }

    pub(super) fn add(&self, event: Event) {
        let mut entries = self.entries();
        match event {
            Event::Injected(injected) => entries.faults.push(injected),
            Event::Observed(symptom) if entries.has(&symptom) => {}
            Event::Observed(symptom) => {
                if let Some(output) = self.output.filter(|_| symptom.sign.is_failure()) {
                    output.note_lines(format!("\nchaos: {}", describe(&symptom)));
                }
                let faults = entries.faults.len();
                entries.symptoms.push((symptom, faults));
            }
        }
    }

    /// Ends the stuck workflows of an injector.
    pub(super) async fn watch(&self, injector: &Injector) -> ! {
        loop {
            sleep(CHECK_INTERVAL).await;
            injector.end_stuck_workflows(self.stall_timeout).await;
            if injector.is_test_hung(self.hang_timeout) {
                self.entries().is_hung = true;
            }
        }
    }

    /// Closes an injector, and adds its totals.
    pub(super) fn close(&self, injector: &Injector) {
        injector.close();
        let withheld = injector.withheld_outages();
        let silence = injector.longest_silence();

        let mut entries = self.entries();
        entries.withheld += withheld;
        entries.longest_silence = entries.longest_silence.max(silence);
    }
}
