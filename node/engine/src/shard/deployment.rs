//! A deployment in memory. Nothing of it waits for time.

use std::sync::Arc;

use super::{
    Call, World,
    actors::{Actor, Batch},
    proposer::prove,
};
use crate::{
    base::{
        mutant::{self, Bug},
        rows::Kind,
        stamp::Stamp,
        time::Time,
    },
    deployment::{
        DeploymentKey, DeploymentState,
        decide::{DeploymentTurn, decide},
        record::{DeploymentChange, DeploymentRecord},
        request::DeploymentRequest,
    },
    entity::entry::Part,
    workflow::reply::Reply,
};

#[derive(Debug)]
pub(super) struct Deployment {
    key: DeploymentKey,
    /// With everything decided so far, committed or on its way.
    state: Option<Arc<DeploymentState>>,
}

impl Actor for Deployment {
    type Key = DeploymentKey;
    type Request = DeploymentRequest;
    type Changes = Vec<DeploymentRecord>;

    const WAKE_ROWS: Option<Kind> = None;

    fn load(key: &DeploymentKey, world: &dyn World) -> Deployment {
        Deployment { key: key.clone(), state: world.deployment(key) }
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        request: DeploymentRequest,
        stamp: &Stamp<'_>,
        batch: &mut Batch<Vec<DeploymentRecord>>,
        _: &dyn World,
    ) {
        let state = self.state.as_deref().cloned();
        let before = state.unwrap_or_else(|| DeploymentState::fresh(self.key.clone()));
        let mut turn = DeploymentTurn::new(stamp, before);
        let outcome = decide(&mut turn, self.state.is_some(), &request);
        let outcome = outcome.and_then(|reply| prove(&turn.records).map(|()| reply));
        if outcome.is_ok() && !turn.records.is_empty() {
            batch.kinds.push(request.kind());
            batch.weight.add(&turn.records);
            batch.changes.append(&mut turn.records);
            self.state = Some(Arc::new(turn.state));
        }
        batch.replies.extend(call.map(|call| (call, outcome.map(Reply::Deployment))));
    }

    fn is_gone(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.deleted)
    }

    fn seal(&mut self, _: &Stamp<'_>, batch: &mut Batch<Vec<DeploymentRecord>>) -> Option<Part> {
        let records = std::mem::take(&mut batch.changes);
        let state = self.state.as_mut().filter(|_| !records.is_empty())?;
        if mutant::is(Bug::VersionChangeAnsweredEarly) {
            batch.at_once.append(&mut batch.replies);
        }
        let version = state.version;
        Arc::make_mut(state).version += 1;
        let (key, prepared) = (self.key.clone(), Some(state.clone()));
        Some(Part::Deployment(DeploymentChange { key, version, records, prepared }))
    }

    fn let_go(&mut self) -> Option<Time> {
        if self.is_gone() {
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
