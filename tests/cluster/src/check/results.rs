//! Liveness and result checks: every workflow that exists has completed with the expected result.

use everlog_proto::api::enums::v1::EventType;

use super::{Evidence, Violations};
use crate::record::Kind;

pub(super) fn finished(evidence: &Evidence, violations: &mut Violations) {
    for operation in &evidence.operations {
        let Kind::Start { program } = &operation.kind else { continue };
        for view in &evidence.views {
            let Some(run) = view.runs.get(&operation.workflow_id) else { continue };
            match run.events.last() {
                Some(last) if last.kind == EventType::WorkflowExecutionCompleted => {
                    if last.result != Some(program.result()) {
                        violations.add(
                            &run.workflow_id,
                            format!(
                                "on {} `{program}` gave {:?} and not {}",
                                view.node,
                                last.result,
                                program.result()
                            ),
                        );
                    }
                }
                _ => violations.add(
                    &run.workflow_id,
                    format!("on {} `{program}` is stuck after {}", view.node, run.tail()),
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::trace::{Trace, assert_valid, assert_violates};
    use super::*;

    #[test]
    fn a_workflow_that_stays_open_is_found() {
        assert_valid(&Trace::good());
        assert_violates(finished, &Trace::good().still_open());
    }

    #[test]
    fn a_wrong_result_is_found() {
        assert_violates(finished, &Trace::good().result(1));
    }
}
