//! Signals and cancel requests to other workflows.

use everlog_proto::api::history::v1::{
    RequestCancelExternalWorkflowExecutionInitiatedEventAttributes,
    SignalExternalWorkflowExecutionInitiatedEventAttributes,
};
use everlog_types::time::Time;

use crate::{
    base::codec::Proto,
    workflow::execution::{Execution, ExternalCancel, ExternalSignal},
};

pub(super) fn signal_initiated(
    execution: &mut Execution,
    attributes: &SignalExternalWorkflowExecutionInitiatedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let signal = ExternalSignal { initiated: Proto(attributes.clone()), since: at };
    execution.externals.signals.insert(event_id, signal.into());
}

pub(super) fn cancel_initiated(
    execution: &mut Execution,
    attributes: &RequestCancelExternalWorkflowExecutionInitiatedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let cancel = ExternalCancel { initiated: Proto(attributes.clone()), since: at };
    execution.externals.cancels.insert(event_id, cancel.into());
}
