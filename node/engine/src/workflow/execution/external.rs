//! Pending signals and cancel requests to other workflows.

use std::collections::BTreeMap;

use everlog_proto::api::history::v1::{
    RequestCancelExternalWorkflowExecutionInitiatedEventAttributes,
    SignalExternalWorkflowExecutionInitiatedEventAttributes,
};
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, time::Time};

/// Undelivered signals and cancel requests, by initiated event id. They are still sent after the run closes.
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
