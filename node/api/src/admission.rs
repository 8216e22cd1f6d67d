//! Admission control: decides whether a node takes on a call, so that no tenant can exhaust it or lock out the others.
//!
//! # Terms
//!
//! - A **tenant** is the party for which resources are counted, usually a namespace.
//! - A **limit** is a number that users set, such as calls per second. A **quota** is a limit on what a namespace keeps
//!   between calls: open workflows, stored bytes or connections.
//! - A **budget** is a capacity of the node, in calls or bytes, that tenants compete for. A tenant's **share** is the
//!   part that it may hold, which shrinks as others hold more ([`everlog_types::budget`]).
//! - A **permit** is an amount held against a budget or limit. Dropping it releases the amount. To **charge** something
//!   to a tenant is to acquire its permits for that tenant.
//!
//! # The checks of one call
//!
//! A `StartWorkflowExecution` of 1 MiB for the namespace `orders` passes these checks, in this order. Each runs as soon
//! as its inputs are known. Only step 5 waits; the others reject, usually with `RESOURCE_EXHAUSTED`.
//!
//! | | when | check | holds |
//! | --- | --- | --- | --- |
//! | 1 | connected | the port's budgets for connections and unauthenticated callers | `EvictablePermit` |
//! | 2 | authenticated | the caller's share of the connections and calls | `ConnectionPermit`, `CallPermits` |
//! | 3 | receiving | the caller's share of the bytes [`in_flight`] | [`in_flight::RequestPermit`] |
//! | 4 | received | the call and its bytes, plus its [`decoded_size`], are charged to `orders` instead | the same |
//! | 5 | | the turn of `orders` among large requests | |
//! | 6 | decoded, authorized | free memory | |
//! | 7 | | the limit on [`waiting`] calls, which a start skips | [`waiting::WaitPermit`] |
//! | 8 | | the [`rate`] limits of `orders` and of the node | |
//! | 9 | | free disk space | |
//! | 10 | | each [`quota`]: connections, open workflows, stored bytes | [`quota::StoragePermit`] |
//! | 11 | routed | the share of `orders` in the shard's mailbox | `Permit` |
//! | 12 | answered | its share of the unread responses | `ResponsePermit` |
//!
//! [`crate::grpc::service`] runs steps 2 to 5 while it reads the call, and `Admission::admit` is steps 6 to 10. If the
//! call is forwarded, the leader checks only the bytes in flight and its free memory again, and then runs step 11.
//!
//! # Parts in other crates
//!
//! - [`everlog_common::tenant`] has the tenants, budgets and permits that the ports and drivers use too.
//! - In `everlog-runtime`, `net` has steps 1 and 12, which belong to a connection. `drivers::shares` has step 11, and
//!   `drivers::permits` limits work that the node starts itself. `lifecycle::memory` and `storage::disk_space` measure
//!   for steps 6 and 9.
//! - The sans-IO engine has budgets in `shard::pins`, `queue::map` and `deployment::directory`. It has no locks, so it
//!   releases amounts explicitly instead of holding permits.
//!
//! `docs/internals/limits.md` lists all capacities.

pub mod decoded_size;
pub mod in_flight;
pub mod pages;
pub mod quota;
pub mod rate;
pub(crate) mod request;
pub mod waiting;

use std::sync::{Arc, Weak};

use everlog_common::tenant::CallBudgets;
use everlog_engine::cluster::Namespace;
use everlog_types::access::Role;
use tonic::Status;

use self::{
    in_flight::{InFlightBytes, LargeRequestLimiter},
    pages::PageBuffers,
    quota::{Growth, Quotas, StoragePermit},
    rate::{Class, RateLimiter},
    request::{ApiRequest, STARTABLE},
    waiting::{WaitPermit, WaitingCalls},
};
use crate::{
    auth::Requirement,
    backend::Backend,
    checks::dynamic_config::{DynamicConfig, RateLimit},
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
    pub large_requests: LargeRequestLimiter,
    pub waiting: WaitingCalls,
    rates: RateLimiter,
    pub quotas: Arc<Quotas>,
    pub(crate) pages: PageBuffers,
}

/// A decoded and authorized call that is not yet admitted to its namespace.
pub(crate) struct Candidate<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) request: &'a dyn ApiRequest,
    pub(crate) operation: &'static str,
    pub(crate) requirement: Requirement,
    pub(crate) message_bytes: usize,
    pub(crate) is_forwarded: bool,
    pub(crate) connection: Option<&'a Weak<()>>,
}

/// The permits that a call holds against the limits of its namespace.
#[derive(Default)]
pub(crate) struct NamespacePermits {
    _wait: Option<WaitPermit>,
    _storage: StoragePermit,
}

impl Admission {
    pub(crate) fn new(backend: Backend, dynamic: Arc<DynamicConfig>, quotas: Arc<Quotas>) -> Admission {
        let memory = backend.node.request_bytes_max();
        Admission {
            backend,
            dynamic,
            calls: CallBudgets::new(memory),
            in_flight: InFlightBytes::new(memory),
            large_requests: LargeRequestLimiter::default(),
            waiting: WaitingCalls::default(),
            rates: RateLimiter::default(),
            quotas,
            pages: PageBuffers::new(memory),
        }
    }

    /// Admits a call to its namespace. A call that `validate` rejects counts against the rate limits, but no quota.
    pub(crate) fn admit(
        &self,
        call: &Candidate<'_>,
        validate: impl FnOnce() -> Result<(), Status>,
    ) -> Result<NamespacePermits, Status> {
        let Candidate { namespace, request, .. } = *call;
        let is_read = call.requirement == Requirement::Role(Role::Read);
        let growth = if is_read { Growth::None } else { request.growth() };
        let is_new_work = growth == Growth::NewWork;

        // Also for forwarded calls, since the work takes memory on the shard's leader.
        if is_new_work && self.backend.node.is_low_on_memory() {
            return Err(status::low_memory());
        }
        // The remaining limits apply once, on the node that the client called.
        if call.is_forwarded {
            return Ok(NamespacePermits::default());
        }

        let limits = self.dynamic.api(&namespace.name);
        let mut wait = None;
        if request.waits() {
            let is_worker = call.requirement == Requirement::Role(Role::Worker);
            self.calls.check_waiting(&namespace.name, is_worker)?;
            let permit = self.waiting.try_acquire(&namespace.id, call.operation, limits.waiting_calls_max);
            wait = Some(permit.ok_or_else(status::too_many_polls)?);
        }

        self.check_rates(namespace, request.class())?;
        validate()?;

        if is_new_work && self.backend.node.is_low_on_disk() {
            return Err(status::low_disk_space());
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

        Ok(NamespacePermits { _wait: wait, _storage: storage })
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

        let limit = match class {
            Class::Execution => &api.rate,
            Class::Visibility => &api.visibility_rate,
        };
        if !admits(&namespace.id, class, limit) {
            return Err(status::rate_limited());
        }

        // The empty name stands for the whole node.
        if !admits("", Class::Execution, &self.dynamic.api("").total_rate) {
            return Err(status::node_rate_limited());
        }
        Ok(())
    }
}
