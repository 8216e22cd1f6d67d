//! The actor of a deployment. It has no timers.

use std::sync::Arc;

use everlog_state::{
    base::{reject::Reject, rows::Kind},
    deployment::record::{DeploymentChange, DeploymentRecord},
    entity::entry::Part,
};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use super::{
    Call, StateReader,
    actors::{Accepted, Actor, Batch},
    proposer::validate,
};
use crate::{
    base::context::DecisionContext,
    deployment::{
        DeploymentKey, DeploymentState,
        decide::{DeploymentTransaction, decide},
        request::DeploymentRequest,
    },
    workflow::reply::Reply,
};

#[derive(Debug)]
pub(super) struct Deployment {
    key: DeploymentKey,
    /// Includes all decisions so far, committed or in flight.
    state: Option<Arc<DeploymentState>>,
}

impl Actor for Deployment {
    type Key = DeploymentKey;
    type Request = DeploymentRequest;
    type Changes = Vec<DeploymentRecord>;

    const WAKE_ROWS: Option<Kind> = None;

    fn load(key: &DeploymentKey, reader: &dyn StateReader) -> Deployment {
        Deployment { key: key.clone(), state: reader.deployment(key) }
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: DeploymentRequest,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Vec<DeploymentRecord>>,
        reader: &dyn StateReader,
    ) {
        let state = self.state.as_deref().cloned();
        let before = state.unwrap_or_else(|| DeploymentState::fresh(self.key.clone()));
        let mut tx = DeploymentTransaction::new(ctx, before);

        let outcome = decide(&mut tx, self.state.is_some(), &request);
        let mut outcome = outcome.and_then(|reply| validate(&tx.records).map(|()| reply));
        if outcome.is_ok() && !tx.records.is_empty() && !reader.allows_deployment(&tx.state) {
            let why = "the namespace's worker deployments would exceed their share of memory; delete versions or metadata";
            outcome = Err(Reject::DeploymentsFull(why.into()));
        }

        if outcome.is_ok() && !tx.records.is_empty() {
            batch.kinds.push(request.kind());
            batch.weight.add(&tx.records);
            batch.changes.append(&mut tx.records);
            self.state = Some(Arc::new(tx.state));
        }
        batch.replies.extend(call.map(|call| (call, outcome.map(Reply::Deployment))));
    }

    fn accepts(request: &DeploymentRequest) -> Accepted {
        match request {
            DeploymentRequest::Describe | DeploymentRequest::Purge => Accepted::Always,
            DeploymentRequest::Import { .. } | DeploymentRequest::Discard => {
                Accepted::WhileSuspended
            }
            _ => Accepted::WhileActive,
        }
    }

    fn is_deleted(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.deleted)
    }

    fn seal(
        &mut self,
        _: &DecisionContext<'_>,
        batch: &mut Batch<Vec<DeploymentRecord>>,
    ) -> Option<Part> {
        let records = std::mem::take(&mut batch.changes);
        if records.is_empty() {
            return None;
        }

        let state = self.state.as_mut().expect("records are accepted together with their state");
        if mutant::is(Mutant::VersionChangeAnsweredEarly) {
            batch.immediate.append(&mut batch.replies);
        }

        let version = state.version;
        Arc::make_mut(state).version += 1;
        Some(Part::Deployment(DeploymentChange {
            key: self.key.clone(),
            version,
            records,
            prepared: Some(state.clone()),
        }))
    }

    fn trim(&mut self) -> Option<Time> {
        if self.is_deleted() {
            self.state = None;
        }
        None
    }

    fn into_calls(self) -> Vec<Call> {
        Vec::new()
    }

    fn is_idle(&self, _: Time) -> bool {
        true
    }
}
