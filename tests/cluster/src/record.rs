//! The history of client operations: invocations and outcomes.
//!
//! An operation is one logical request, such as one signal, including its retries. Its outcome is
//! acknowledged, rejected or unknown, like Jepsen's `ok`, `fail` and `info`. A call that timed out
//! may or may not have taken effect, so the checker may only require that it took effect at most
//! once.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::program::Program;

#[derive(Clone, Debug)]
pub struct Operation {
    pub workflow_id: String,
    pub kind: Kind,
    /// A unique value that identifies this operation in a workflow history.
    pub mark: String,
    /// Relative to the creation of the recorder.
    pub invoked: Duration,
    pub answered: Duration,
    pub outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Start { program: Program },
    Signal,
    CompleteActivity,
    CompleteTask,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// It took effect. For a start, `run_id` is the run in the reply.
    Acknowledged { run_id: String },
    /// A definite failure: it did not take effect and never will.
    Rejected { why: String },
    /// At least one attempt was indeterminate, and none was acknowledged.
    Unknown,
}

/// Collects operations from all clients and workers of a test.
#[derive(Clone, Debug)]
pub struct Recorder {
    started: Instant,
    operations: Arc<Mutex<Vec<Operation>>>,
}

/// An operation in flight. If it is dropped without an outcome it is recorded as unknown: its task
/// was cancelled, and a call may have been sent.
#[derive(Debug)]
pub struct InFlight {
    recorder: Recorder,
    operation: Option<Operation>,
}

impl Recorder {
    #[allow(
        clippy::new_without_default,
        reason = "a recorder starts a clock, which is no default value"
    )]
    pub fn new() -> Self {
        Self { started: Instant::now(), operations: Arc::default() }
    }

    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Records an invocation. Call it before the first attempt.
    pub fn invoke(&self, workflow_id: &str, kind: Kind, mark: &str) -> InFlight {
        let invoked = self.now();
        let operation = Operation {
            workflow_id: workflow_id.to_owned(),
            kind,
            mark: mark.to_owned(),
            invoked,
            answered: invoked,
            outcome: Outcome::Unknown,
        };
        InFlight { recorder: self.clone(), operation: Some(operation) }
    }

    pub fn operations(&self) -> Vec<Operation> {
        self.operations.lock().clone()
    }
}

impl InFlight {
    pub fn end(mut self, outcome: Outcome) {
        if let Some(operation) = &mut self.operation {
            operation.outcome = outcome;
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(mut operation) = self.operation.take() {
            operation.answered = self.recorder.now();
            self.recorder.operations.lock().push(operation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancelled_operation_is_unknown() {
        let recorder = Recorder::new();
        drop(recorder.invoke("w", Kind::Signal, "m-1"));
        recorder
            .invoke("w", Kind::Signal, "m-2")
            .end(Outcome::Acknowledged { run_id: String::new() });
        let outcomes: Vec<Outcome> =
            recorder.operations().into_iter().map(|it| it.outcome).collect();
        assert_eq!(outcomes, [Outcome::Unknown, Outcome::Acknowledged { run_id: String::new() }]);
    }
}
