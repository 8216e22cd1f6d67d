//! Running seeds, singly or in parallel, and reporting failures.

use std::{
    fmt::Write as _,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

use crate::{coverage::Coverage, format::event_line, settings::Settings, sim::Sim, trace::Trace};

/// The result of one seed.
#[derive(Debug)]
pub struct Outcome {
    pub seed: u64,
    /// Hash of the trace, for the determinism check.
    pub digest: u64,
    pub coverage: Coverage,
    pub failure: Option<Failure>,
}

#[derive(Clone, Debug)]
pub struct Failure {
    pub invariant: String,
    pub workflow: Option<String>,
    pub text: String,
}

/// Runs one seed. With `exact`, the digest covers the content of events as well as their times.
pub fn one(seed: u64, exact: bool) -> Outcome {
    let run = || {
        let mut sim = Sim::new(Settings::draw(seed), Trace::hash_only(exact));
        sim.run();
        let failure = sim.violation.as_ref().map(|violation| Failure {
            invariant: violation.invariant.to_owned(),
            workflow: violation.workflow.clone(),
            text: violation.text.clone(),
        });
        Outcome { seed, digest: sim.trace.digest(), coverage: sim.coverage, failure }
    };
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_default();
        let failure =
            Failure { invariant: "the engine does not panic".into(), workflow: None, text };
        Outcome { seed, digest: 0, coverage: Coverage::default(), failure: Some(failure) }
    })
}

/// Runs seeds on `threads` threads and passes each outcome to `each`, in completion order. Stops
/// early when `each` returns false.
pub fn many(first: u64, count: u64, threads: usize, each: impl FnMut(Outcome) -> bool + Send) {
    let next = AtomicU64::new(0);
    let each = Mutex::new(each);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= count {
                        return;
                    }
                    let outcome = one(first + offset, false);
                    let mut each = each.lock();
                    if !(*each)(outcome) {
                        next.store(count, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// The readable trace of a seed: all of it, or only the lines about the failing workflow.
pub fn trace_text(seed: u64, whole: bool) -> String {
    let settings = Settings::draw(seed);
    let mut text = format!("{settings:#?}\n");
    let mut sim = Sim::new(settings, Trace::with_text());
    let ended = catch_unwind(AssertUnwindSafe(|| sim.run()));
    let workflow = sim.violation.as_ref().and_then(|violation| violation.workflow.clone());
    text += &sim.trace.text(if whole { None } else { workflow.as_deref() });
    if let Some(workflow) = &workflow {
        text += &format!("\nprogram: {:#?}\n", sim.program_of(workflow));
        text += &histories(&sim, workflow);
    }
    match (&sim.violation, ended) {
        (Some(violation), _) => {
            text += &format!("\nviolated: {}\n        {}\n", violation.invariant, violation.text)
        }
        (None, Err(_)) => text += "\nthe engine panicked\n",
        (None, Ok(())) => text += "\nall invariants hold\n",
    }
    text
}

/// The committed histories of all runs of a workflow.
fn histories(sim: &Sim, workflow: &str) -> String {
    let mut text = String::new();
    for log in &sim.logs {
        let mut executions = log.reference.executions();
        executions.sort_by_key(|execution| execution.start_time);
        for execution in executions.iter().filter(|execution| execution.workflow_id() == workflow) {
            let _ = writeln!(text, "-- run {} {:?}", execution.run_id(), execution.status());
            for event in log.reference.history(execution.key()) {
                let _ = writeln!(text, "   {}", event_line(&event));
            }
            if !execution.tasks.buffered.is_empty() {
                let _ = writeln!(text, "   and {} buffered", execution.tasks.buffered.len());
            }
        }
    }
    text
}
