//! Admission control: decides whether a node takes on a call, so that no tenant can exhaust it or
//! lock out the others.
//!
//! # Terms
//!
//! - A **tenant** is the party for which resources are counted, usually a namespace.
//! - A **limit** is a number that users set, such as calls per second. A **quota** is a limit on
//!   what a namespace keeps between calls: open workflows, stored bytes or connections.
//! - A **budget** is a capacity of the node, in calls or bytes, that tenants compete for. A
//!   tenant's **share** is the part that it may hold, which shrinks as others hold more
//!   ([`everlog_types::budget`]).
//! - A **permit** is an amount held against a budget or limit. Dropping it releases the amount. To
//!   **charge** something to a tenant is to acquire its permits for that tenant.
//!
//! # The checks of one call
//!
//! A `StartWorkflowExecution` of 1 MiB for the namespace `orders` passes these checks, in this
//! order. Each runs as soon as its inputs are known. Only step 8 waits; the others reject, usually
//! with `RESOURCE_EXHAUSTED`.
//!
//! | | when | check | holds |
//! | --- | --- | --- | --- |
//! | 1 | connected | the port's budgets for connections and unauthenticated callers | `EvictablePermit` |
//! | 2 | authenticated | the caller's share of the connections and calls | `ConnectionPermit`, `CallPermits` |
//! | 3 | receiving | the caller's share of the bytes [`in_flight`] | [`in_flight::RequestPermit`] |
//! | 4 | received | the call and its bytes, plus its [`decoded_size`], are charged to `orders` instead | the same |
//! | 5 | decoded, authorized | free memory and disk space | |
//! | 6 | | the limit on [`waiting`] calls, which a start skips | [`waiting::WaitPermit`] |
//! | 7 | | the [`rate`] limits of `orders` and of the node | |
//! | 8 | | its turn in the admission queue, by its `priority` | [`Seats`] |
//! | 9 | | each [`quota`]: connections, open workflows, stored bytes | [`quota::StoragePermit`] |
//! | 10 | routed | the share of `orders` in the shard's mailbox | `Permit` |
//! | 11 | answered | its share of the unread responses | `ResponsePermit` |
//!
//! A list, a count or a page of history also waits for its memory before it reads: see `reads`.
//!
//! [`crate::grpc::service`] runs steps 2 to 4 while it reads the call, and `Admission::admit` is
//! steps 5 to 9. If the call is forwarded, the leader checks only the bytes in flight and its free
//! memory again, and then runs step 10.
//!
//! # Parts in other crates
//!
//! - [`everlog_admission`] is the queue, in which the node's own work waits too.
//! - [`everlog_common::tenant`] has the tenants, budgets and permits that the ports and drivers use
//!   too.
//! - In `everlog-runtime`, `net` has steps 1 and 11, which belong to a connection.
//!   `drivers::shares` has step 10. `lifecycle::memory` and `storage::disk_space` measure for
//!   step 5.
//! - The sans-IO engine has budgets in `shard::pins`, `queue::map` and `deployment::directory`. It
//!   has no locks, so it releases amounts explicitly instead of holding permits.

pub mod decoded_size;
pub mod in_flight;
pub mod pages;
mod priority;
pub mod quota;
pub mod rate;
pub(crate) mod reads;
pub(crate) mod request;
pub mod waiting;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use everlog_admission::{AdmissionQueue, Overloaded, Seats, Work};
use everlog_common::tenant::CallBudgets;
use everlog_engine::cluster::Namespace;
use everlog_types::access::Role;
use tonic::Status;

use self::{
    in_flight::{InFlightBytes, JsonParser, SMALL_BYTES_MAX},
    pages::PageBuffers,
    quota::{Growth, Quotas, StoragePermit},
    rate::{Class, RateLimiter},
    reads::ReadPools,
    request::{ApiRequest, STARTABLE},
    waiting::{WaitPermit, WaitingCalls},
};
use crate::{
    auth::Requirement,
    backend::{Backend, DiskLevel},
    checks::{
        dynamic_config::{DynamicConfig, RateLimit},
        version::Client,
    },
    status,
};

/// The approximate stored size of a new run, without its payloads.
const RUN_BYTES: usize = 2 << 10;

/// The budgets and limiters of one node.
pub struct Admission {
    backend: Backend,
    dynamic: Arc<DynamicConfig>,
    pub(crate) calls: CallBudgets,
    pub in_flight: InFlightBytes,
    pub json: JsonParser,
    queue: AdmissionQueue,
    pub waiting: WaitingCalls,
    rates: RateLimiter,
    pub quotas: Arc<Quotas>,
    pub(crate) pages: PageBuffers,
    pub(crate) reads: ReadPools,
}

/// A decoded and authorized call that is not yet admitted to its namespace.
pub(crate) struct Candidate<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) request: &'a dyn ApiRequest,
    pub(crate) operation: &'static str,
    pub(crate) requirement: Requirement,
    pub(crate) client: &'a Client,
    /// The time until the caller's deadline.
    pub(crate) remaining: Option<Duration>,
    pub(crate) message_bytes: usize,
    pub(crate) is_forwarded: bool,
    pub(crate) connection: Option<&'a Weak<()>>,
}

impl Candidate<'_> {
    fn is_read(&self) -> bool {
        self.requirement == Requirement::Role(Role::Read)
    }
}

/// The permits that a call holds against the limits of its namespace.
#[derive(Default)]
pub(crate) struct NamespacePermits {
    _wait: Option<WaitPermit>,
    _storage: StoragePermit,
    pub(crate) seats: Option<Seats>,
}

impl Admission {
    pub(crate) fn new(
        backend: Backend,
        dynamic: Arc<DynamicConfig>,
        quotas: Arc<Quotas>,
    ) -> Admission {
        let memory = backend.node.request_bytes_max();
        Admission {
            queue: backend.node.admission_queue(),
            backend,
            dynamic,
            calls: CallBudgets::new(memory),
            in_flight: InFlightBytes::new(memory),
            json: JsonParser::default(),
            waiting: WaitingCalls::default(),
            rates: RateLimiter::default(),
            quotas,
            pages: PageBuffers::new(memory),
            reads: ReadPools::new(memory),
        }
    }

    /// Admits a call to its namespace. A call that `validate` rejects counts against the rate
    /// limits, but no quota.
    pub(crate) async fn admit(
        &self,
        call: &Candidate<'_>,
        validate: impl FnOnce() -> Result<(), Status>,
    ) -> Result<NamespacePermits, Status> {
        let Candidate { namespace, request, .. } = *call;
        let (priority, class) = priority::of(call);
        let growth = if call.is_read() { Growth::None } else { request.growth() };
        let is_new_work = growth == Growth::NewWork;

        // Also for forwarded calls, since the work takes memory on the shard's leader.
        if is_new_work && self.backend.node.is_low_on_memory() {
            return Err(status::low_memory());
        }
        // The remaining limits apply once, on the node that the client called.
        if call.is_forwarded {
            if priority.is_some() {
                self.queue.observe_call(&namespace.id);
            }
            return Ok(NamespacePermits::default());
        }

        let limits = self.dynamic.api(&namespace.name);
        let mut wait = None;
        if request.waits() {
            let is_worker = call.requirement == Requirement::Role(Role::Worker);
            self.calls.check_waiting(&namespace.name, is_worker)?;
            let permit = self.waiting.try_acquire(
                &namespace.id,
                call.operation,
                self.waiting_calls_max(&namespace.name),
            );
            wait = Some(permit.ok_or_else(status::too_many_polls)?);
        }

        self.check_rates(namespace, class)?;
        validate()?;

        let starts_runs = is_new_work || request.children() > 0 || request.continues_as_new();
        let has_space = match self.backend.node.disk_level() {
            DiskLevel::Enough => true,
            DiskLevel::Low => !starts_runs,
            DiskLevel::Critical => !starts_runs && growth.is_negligible(call.message_bytes),
        };
        if !has_space {
            return Err(status::low_disk_space());
        }

        let mut seats = None;
        if let Some(priority) = priority {
            let work = Work { is_long_poll: request.waits(), ..Work::new(&namespace.id, priority) };
            seats = Some(self.wait_for_turn(work, call.message_bytes, call.remaining).await?);
        }

        if let Some(connection) = call.connection {
            self.quotas.connect(&namespace.id, connection, limits.connections_max)?;
        }
        // Requests that start an execution are exactly those that a deprecated namespace rejects.
        if request.allowed_states() == STARTABLE {
            self.quotas.admit_start(namespace)?;
        }
        let stored_bytes = call.message_bytes + request.children() * RUN_BYTES;
        let storage = self.quotas.admit_bytes(namespace, growth, stored_bytes)?;

        Ok(NamespacePermits { _wait: wait, _storage: storage, seats })
    }

    /// This node's limit on the waiting calls of one method of a namespace.
    pub fn waiting_calls_max(&self, namespace: &str) -> usize {
        self.dynamic
            .api(namespace)
            .waiting_calls_of_node(|| self.backend.metadata.state().active_members().count())
    }

    /// Waits in the admission queue, for a request of this size whose caller waits for the
    /// `remaining` time.
    pub async fn wait_for_turn(
        &self,
        work: Work,
        bytes: usize,
        remaining: Option<Duration>,
    ) -> Result<Seats, Status> {
        // A small request must not wait for the log to write all large ones.
        let priority =
            if bytes > SMALL_BYTES_MAX { work.priority.lowered() } else { work.priority };
        let work = Work { priority, ..work }.with_bytes(bytes);
        self.queue.admit_call(work, remaining).await.map_err(|Overloaded| status::overloaded())
    }

    /// Counts a call against the rate limits of its namespace and of the node.
    pub fn check_rates(&self, namespace: &Namespace, class: Class) -> Result<(), Status> {
        let api = self.dynamic.api(&namespace.name);
        let now = self.backend.node.now();
        let admits = |id: &str, class, limit: &RateLimit| {
            self.rates.admit(
                id,
                class,
                limit.of_node(|| self.backend.metadata.state().active_members().count()),
                now,
            )
        };

        let is_list = class == Class::Visibility;
        let limit = if is_list { &api.visibility_rate } else { &api.rate };
        if !admits(&namespace.id, class, limit) {
            return Err(status::rate_limited());
        }

        // The empty name stands for the whole node.
        let class = if is_list { Class::Read } else { class };
        if !admits("", class, &self.dynamic.api("").total_rate) {
            return Err(status::node_rate_limited());
        }
        Ok(())
    }
}
