//! The registry of workflows, activities, Nexus operations and dependencies.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use everlog_proto::api::common::v1::Payload;
use everlog_proto::api::enums::v1::TaskQueueType;
use everlog_proto::api::nexus::v1::StartOperationRequest;
use parking_lot::RwLock;

use crate::activity::{self, Activity, Acx, Deps};
use crate::client::Client;
use crate::error::Error;
use crate::replay::{Replayer, run};
use crate::workflow::{self, Workflow};

/// The workflows, activities and dependencies of a worker. Clones share their contents, so a
/// running worker sees later additions; a registration replaces an earlier one of the same name.
/// Most programs register directly with the [`Worker`](super::Worker).
#[derive(Clone, Default)]
pub struct Registry(Arc<RwLock<Known>>);

#[derive(Default)]
struct Known {
    workflows: HashMap<&'static str, Arc<run::Definition>>,
    activities: HashMap<&'static str, Arc<activity::Definition>>,
    /// By service and name.
    operations: HashMap<(String, String), Arc<Operation>>,
    deps: Arc<Deps>,
}

/// A type-erased Nexus operation handler.
pub(super) type Operation = dyn Fn(Client, StartOperationRequest) -> Starting + Send + Sync;
type Starting = Pin<Box<dyn Future<Output = Result<Started, Error>> + Send>>;

/// The result of starting an operation.
pub(super) enum Started {
    Done(Payload),
    /// The operation is asynchronous, backed by the workflow with this id.
    Running(String),
}

impl Registry {
    /// Creates an empty registry.
    #[doc = example!("let registry = everlog_client::worker::Registry::new();")]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a workflow. Returns false if it replaced one of the same name.
    #[doc = example!("registry.workflow(order);")]
    pub fn workflow<W: Workflow>(&self, _: impl FnOnce() -> W) -> bool {
        self.change(|known| {
            known.workflows.insert(W::NAME, Arc::new(workflow::definition::<W>())).is_none()
        })
    }

    /// Registers an activity. Returns false if it replaced one of the same name.
    #[doc = example!("registry.activity(charge);")]
    pub fn activity<A: Activity>(&self, _: impl FnOnce() -> A) -> bool {
        self.change(|known| {
            known.activities.insert(A::NAME, Arc::new(activity::definition::<A>())).is_none()
        })
    }

    /// Registers `body` as a mock of an activity. Returns false if it replaced one of the same
    /// name.
    #[doc = example!("registry.mock(charge, |_, cents| async move { Ok(cents) });")]
    pub fn mock<A: Activity, F>(
        &self,
        _: impl FnOnce() -> A,
        body: impl Fn(Acx, A::Input) -> F + Send + Sync + 'static,
    ) -> bool
    where
        F: Future<Output = Result<A::Output, A::Error>> + Send + 'static,
    {
        let definition = Arc::new(activity::definition_with::<A, F>(body));
        self.change(|known| known.activities.insert(A::NAME, definition).is_none())
    }

    /// Registers a Nexus operation. Returns false if it replaced one of the same name.
    pub(super) fn operation(&self, service: &str, name: &str, operation: Arc<Operation>) -> bool {
        let key = (service.to_owned(), name.to_owned());
        self.change(|known| known.operations.insert(key, operation).is_none())
    }

    pub(super) fn find_operation(&self, service: &str, name: &str) -> Option<Arc<Operation>> {
        self.read(|known| known.operations.get(&(service.to_owned(), name.to_owned())).cloned())
    }

    /// Registers a dependency of activities. Returns false if it replaced one of the same type.
    #[doc = example!("registry.dep(client.clone());")]
    pub fn dep<T: Send + Sync + 'static>(&self, value: T) -> bool {
        self.change(|known| Arc::make_mut(&mut known.deps).insert(value))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Known) -> T) -> T {
        change(&mut self.0.write())
    }

    fn read<T>(&self, read: impl FnOnce(&Known) -> T) -> T {
        read(&self.0.read())
    }

    fn all_workflows(&self) -> HashMap<&'static str, Arc<run::Definition>> {
        self.read(|known| known.workflows.clone())
    }

    pub(super) fn find_workflow(&self, name: &str) -> Option<Arc<run::Definition>> {
        self.read(|known| known.workflows.get(name).cloned())
    }

    pub(super) fn find_activity(&self, name: &str) -> Option<Arc<activity::Definition>> {
        self.read(|known| known.activities.get(name).cloned())
    }

    pub(super) fn deps(&self) -> Arc<Deps> {
        self.read(|known| Arc::clone(&known.deps))
    }

    /// The task queue types that have at least one registration.
    pub(super) fn kinds(&self) -> Vec<TaskQueueType> {
        self.read(|known| {
            let kinds = [
                (TaskQueueType::Workflow, known.workflows.is_empty()),
                (TaskQueueType::Activity, known.activities.is_empty()),
                (TaskQueueType::Nexus, known.operations.is_empty()),
            ];
            kinds.into_iter().filter(|(_, is_empty)| !is_empty).map(|(kind, _)| kind).collect()
        })
    }
}

impl Replayer {
    /// Registers all workflows of a worker's registry.
    #[doc = example!(r#"Replayer::new().registry(&registry).check_dir("histories")?;"#)]
    pub fn registry(mut self, registry: &Registry) -> Self {
        self.workflows.extend(registry.all_workflows());
        self
    }
}
