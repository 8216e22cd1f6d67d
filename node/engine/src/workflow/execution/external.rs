//! What a workflow wants of others that are not its children.

use std::collections::BTreeMap;

use everlog_proto::api::history::v1::{
    RequestCancelExternalWorkflowExecutionInitiatedEventAttributes,
    SignalExternalWorkflowExecutionInitiatedEventAttributes,
};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, time::Time};

/// Signals and cancel requests on their way to other workflows, by initiated event id. They outlast the close.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Externals {
    pub signals: BTreeMap<i64, ExternalSignal>,
    pub cancels: BTreeMap<i64, ExternalCancel>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExternalSignal {
    pub initiated: Proto<SignalExternalWorkflowExecutionInitiatedEventAttributes>,
    pub since: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ExternalCancel {
    pub initiated: Proto<RequestCancelExternalWorkflowExecutionInitiatedEventAttributes>,
    pub since: Time,
}
