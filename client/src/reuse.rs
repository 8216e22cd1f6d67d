//! The id reuse policy, which clients and parent workflows set.

use everlog_proto::api::enums::v1::WorkflowIdReusePolicy;

/// The workflow id reuse policy: whether an id may be used again after its last run has closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReusePolicy {
    /// Always.
    #[default]
    Allow,
    /// Only if the last run did not complete successfully.
    AllowAfterFailure,
    /// Never.
    Reject,
}

impl ReusePolicy {
    pub(crate) fn to_wire(self) -> WorkflowIdReusePolicy {
        match self {
            ReusePolicy::Allow => WorkflowIdReusePolicy::AllowDuplicate,
            ReusePolicy::AllowAfterFailure => WorkflowIdReusePolicy::AllowDuplicateFailedOnly,
            ReusePolicy::Reject => WorkflowIdReusePolicy::RejectDuplicate,
        }
    }
}
