//! The workers of a test, one for each task queue, and their code, which outlives their deaths.

use std::{
    any::type_name,
    collections::{HashMap, HashSet},
    sync::Arc,
};

use everlog_client::{Client, Worker, worker::Registry, workflow::Workflow};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::{calls::Calls, watchdog::Watchdog};

/// One workflow thread, so that thread scheduling cannot affect a test.
const WORKFLOW_THREADS: usize = 1;
/// Each poller costs a call whenever a worker starts, which under seeds is as often as a task
/// completes.
const POLLERS: usize = 2;

type Registration = Box<dyn Fn(&Registry) -> bool + Send>;

pub(crate) struct Workers {
    pub(crate) client: Client,
    pub(crate) registry: Registry,
    pub(crate) calls: Arc<Calls>,
    pub(crate) watchdog: Arc<Watchdog>,
    state: Mutex<State>,
}

struct Running {
    task: JoinHandle<()>,
    instance_key: String,
}

#[derive(Default)]
struct State {
    /// By task queue.
    running: HashMap<String, Running>,
    /// The names of the registered activities.
    activities: HashSet<&'static str>,
    is_killed: bool,
    /// The instance keys of the workers that have been killed.
    killed: HashSet<String>,
    /// Creates the dependencies that die with the worker.
    memory: Vec<Registration>,
    /// The functions that have been registered under each workflow type name.
    versions: HashMap<&'static str, HashSet<&'static str>>,
    /// By workflow type name.
    next_release: HashMap<&'static str, Registration>,
    is_released: bool,
}

impl Workers {
    pub(crate) fn new(client: Client, watchdog: Arc<Watchdog>) -> Workers {
        Workers {
            client,
            registry: Registry::new(),
            calls: Arc::default(),
            watchdog,
            state: Mutex::default(),
        }
    }

    /// Registers a workflow, unless that would roll back the next release.
    pub(crate) fn add_workflow<W: Workflow>(&self, workflow: W) {
        let mut state = self.state.lock();
        state.versions.entry(W::NAME).or_default().insert(type_name::<W>());
        if !(state.is_released && state.next_release.contains_key(W::NAME)) {
            self.registry.workflow(|| workflow);
        }
    }

    pub(crate) fn add_to_next_release<W: Workflow + Send>(&self, workflow: W) {
        let register = move |registry: &Registry| registry.workflow(|| workflow);
        self.state.lock().next_release.insert(W::NAME, Box::new(register));
    }

    pub(crate) fn has_next_release(&self) -> bool {
        !self.state.lock().next_release.is_empty()
    }

    /// A workflow type of the next release that the test has not registered, so that its new code
    /// would never run.
    pub(crate) fn unknown_in_next_release(&self) -> Option<&'static str> {
        let state = self.state.lock();
        state.next_release.keys().copied().find(|name| !state.versions.contains_key(name))
    }

    pub(crate) fn deploy_next_release(&self) {
        let mut state = self.state.lock();
        state.is_released = true;
        for register in state.next_release.values() {
            register(&self.registry);
        }
    }

    /// Whether one function has run all workflows of this type.
    pub(crate) fn is_unchanged(&self, workflow_type: &str) -> bool {
        let state = self.state.lock();
        let is_replaced = state.is_released && state.next_release.contains_key(workflow_type);
        !is_replaced
            && state.versions.get(workflow_type).is_some_and(|versions| versions.len() == 1)
    }

    pub(crate) fn add_memory(&self, create: Registration) {
        create(&self.registry);
        self.state.lock().memory.push(create);
    }

    /// Notes an activity that is in the registry, and starts its workers.
    pub(crate) fn add_activity(&self, name: &'static str) {
        self.state.lock().activities.insert(name);
        self.start();
    }

    /// Starts a worker whenever registered code is sent to another task queue.
    pub(crate) fn follow_queues(self: &Arc<Self>) {
        let workers = Arc::downgrade(self);
        let mut scheduled = self.watchdog.scheduled.0.subscribe();
        tokio::spawn(async move {
            while scheduled.changed().await.is_ok()
                && let Some(workers) = workers.upgrade()
            {
                workers.start();
            }
        });
    }

    /// Whether the kit runs the workflows of this type on this task queue.
    pub(crate) fn serves(&self, queue: &str, workflow_type: &str) -> bool {
        let state = self.state.lock();
        queue == self.client.queue()
            || (state.running.contains_key(queue) && state.versions.contains_key(workflow_type))
    }

    /// Starts the workers that do not run yet, unless a fault is about to restart them. A queue
    /// without registered code is left to the test's own workers.
    pub(crate) fn start(&self) {
        let mut state = self.state.lock();
        if state.is_killed || (state.versions.is_empty() && state.activities.is_empty()) {
            return;
        }

        let mut queues = vec![self.client.queue().to_owned()];
        for (queue, name) in self.watchdog.scheduled.0.borrow().iter() {
            if state.versions.contains_key(name.as_str())
                || state.activities.contains(name.as_str())
            {
                queues.push(queue.clone());
            }
        }
        for queue in queues {
            state.running.entry(queue).or_insert_with_key(|queue| self.spawn(queue));
        }
    }

    fn spawn(&self, queue: &str) -> Running {
        let watchdog = Arc::clone(&self.watchdog);
        let worker = Worker::new(&self.client, queue)
            .registry(&self.registry)
            .threads(WORKFLOW_THREADS)
            .pollers(POLLERS, POLLERS)
            .on_error(move |problem| watchdog.print(problem))
            .under_test(self.watchdog.clone());

        let instance_key = worker.instance_key().to_owned();
        let watchdog = Arc::clone(&self.watchdog);
        let task = tokio::spawn(async move {
            if let Err(error) = worker.run_until(std::future::pending()).await {
                watchdog.fail(&error.to_string());
            }
        });
        Running { task, instance_key }
    }

    /// Drops the workers with their caches and their running activities, as a crash would.
    pub(crate) async fn kill(&self) {
        let running = {
            let mut state = self.state.lock();
            state.is_killed = true;
            std::mem::take(&mut state.running)
        };
        for Running { task, instance_key } in running.into_values() {
            self.state.lock().killed.insert(instance_key);
            task.abort();
            // It reports its cancellation.
            let _ = task.await;
        }
    }

    pub(crate) fn has_killed(&self, instance_key: &str) -> bool {
        self.state.lock().killed.contains(instance_key)
    }

    pub(crate) fn restart(&self) {
        let mut state = self.state.lock();
        state.is_killed = false;
        for create in &state.memory {
            create(&self.registry);
        }
        drop(state);
        self.start();
    }
}
