//! The tenants, budgets and permits of admission control. `everlog_api::admission` defines these
//! terms.
//!
//! A port creates an empty [`ConnectionPermit`] for each connection and empty [`CallPermits`] for
//! each call. Both count as unauthenticated until the API has identified the caller, and charges
//! them to its [`Tenant`].

use std::sync::{Arc, OnceLock};

use everlog_proto::api::enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope};
use everlog_types::budget::Budget;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;

use crate::status::exhausted;

/// Metadata, a request or a response of up to this size is limited only by the number of calls.
pub const INCLUDED_BYTES: usize = 4 << 10;
/// The range of each budget for bytes in flight. A request beyond its share gets
/// `RESOURCE_EXHAUSTED`. From half of its share of unread responses, so do the reads and new polls
/// of a tenant. Beyond that share, `UNAVAILABLE` replaces any response.
const BYTES_MIN: usize = 32 << 20;
const BYTES_MAX: usize = 256 << 20;
/// The range of the budget for calls in flight. A call beyond its share gets `RESOURCE_EXHAUSTED`.
const CALLS_MIN: usize = 8_192;
const CALLS_MAX: usize = 200_000;

/// Returns the size of a budget for bytes in flight, given the part of the memory limit that is
/// meant for requests.
pub fn bytes_capacity(memory: usize) -> usize {
    memory.clamp(BYTES_MIN, BYTES_MAX)
}

/// The holder of a share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// A caller without any role. It takes nothing from a [`SharedBudget`], because its port limits
    /// it.
    Unauthenticated,
    /// An administrator of the cluster, who may also use the reserve.
    Administrator,
    /// A namespace. While a call's namespace is unknown: all the namespaces in which its caller has
    /// a role.
    Named(Arc<str>),
    /// Callers that may use any namespace, while that of their call is unknown.
    Unnamed,
}

impl Tenant {
    pub fn named(namespace: &str) -> Tenant {
        Tenant::Named(namespace.into())
    }

    fn key(&self) -> &str {
        match self {
            Tenant::Named(name) => name,
            Tenant::Administrator => "\0",
            Tenant::Unauthenticated | Tenant::Unnamed => "",
        }
    }
}

/// A [`Budget`] that tasks share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SharedBudget(Arc<Mutex<Budget>>);

/// A part of a [`SharedBudget`], which is released on drop.
#[derive(Debug, Default)]
pub struct Permit(Option<(SharedBudget, Tenant, usize)>);

impl SharedBudget {
    pub fn new(capacity: usize) -> SharedBudget {
        SharedBudget(Arc::new(Mutex::new(Budget::new(capacity))))
    }

    pub fn total(&self) -> usize {
        self.0.lock().total()
    }

    /// Acquires `amount` if the tenant's share allows it.
    pub fn try_acquire(&self, tenant: &Tenant, amount: usize) -> Option<Permit> {
        let is_acquired = match tenant {
            _ if amount == 0 => return Some(Permit::default()),
            Tenant::Unauthenticated => return Some(Permit::default()),
            Tenant::Administrator => self.0.lock().try_acquire_reserved(tenant.key(), amount),
            Tenant::Named(_) | Tenant::Unnamed => self.0.lock().try_acquire(tenant.key(), amount),
        };
        is_acquired.then(|| Permit(Some((self.clone(), tenant.clone(), amount))))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some((budget, tenant, amount)) = &self.0 {
            budget.0.lock().release(tenant.key(), *amount);
        }
    }
}

/// The place of a connection among the authenticated connections of its port.
#[derive(Debug, Default)]
pub struct ConnectionPermit {
    /// `None` for a call that did not arrive at a port.
    budget: Option<SharedBudget>,
    permit: OnceLock<Permit>,
    accepted: Notify,
}

impl ConnectionPermit {
    pub fn new(budget: SharedBudget) -> ConnectionPermit {
        ConnectionPermit { budget: Some(budget), ..ConnectionPermit::default() }
    }

    /// Marks the connection as authenticated, and charges it to its first tenant. Until then the
    /// port may evict it.
    pub fn accept(&self, tenant: &Tenant) -> Result<(), Status> {
        if let Some(budget) = &self.budget
            && !self.is_accepted()
        {
            let permit = budget.try_acquire(tenant, 1).ok_or_else(|| {
                Status::unavailable(
                    "the caller has used its share of this node's connection limit, try another node",
                )
            })?;
            // A concurrent call may have been first.
            let _ = self.permit.set(permit);
            self.accepted.notify_waiters();
        }
        Ok(())
    }

    pub fn is_accepted(&self) -> bool {
        self.permit.get().is_some()
    }

    /// Resolves once the connection is authenticated.
    pub async fn accepted(&self) {
        let notified = self.accepted.notified();
        if !self.is_accepted() {
            notified.await;
        }
    }
}

/// The budgets of a node from which [`CallPermits`] are acquired.
#[derive(Debug)]
pub struct CallBudgets {
    calls: SharedBudget,
    metadata: SharedBudget,
    responses: SharedBudget,
}

impl CallBudgets {
    /// `memory` is the part of the memory limit that is meant for requests.
    pub fn new(memory: usize) -> CallBudgets {
        CallBudgets {
            calls: SharedBudget::new((memory / INCLUDED_BYTES).clamp(CALLS_MIN, CALLS_MAX)),
            metadata: SharedBudget::new(bytes_capacity(memory)),
            responses: SharedBudget::new(2 * bytes_capacity(memory)),
        }
    }

    /// Fails if another waiting call would leave a namespace too little of its share for the calls
    /// that end the wait. Task polls may fill 94 % of the share, and other waiting calls 80 %.
    pub fn check_waiting(&self, namespace: &str, is_task_poll: bool) -> Result<(), Status> {
        let budget = self.calls.0.lock();
        let headroom = budget.held(namespace) / if is_task_poll { 16 } else { 4 };
        if budget.allows(namespace, headroom) { Ok(()) } else { Err(too_many("waiting calls")) }
    }

    /// Fails if the tenant's unread responses take half of its share. Reads and polls check this,
    /// which leaves the other half for responses that cannot be repeated.
    pub fn check_unread(&self, tenant: &Tenant) -> Result<(), Status> {
        let budget = self.responses.0.lock();
        let held = budget.held(tenant.key());
        let is_exempt = matches!(tenant, Tenant::Administrator | Tenant::Unauthenticated);
        if is_exempt || budget.allows(tenant.key(), held) {
            Ok(())
        } else {
            Err(too_many("unread responses"))
        }
    }
}

/// The permits of one call, which it holds until its response is written.
#[derive(Debug, Default)]
pub struct CallPermits {
    metadata_bytes: usize,
    held: Mutex<Option<Held>>,
}

#[derive(Debug)]
struct Held {
    tenant: Tenant,
    responses: SharedBudget,
    permits: [Permit; 2],
}

impl CallPermits {
    pub fn new(metadata_bytes: usize) -> CallPermits {
        CallPermits { metadata_bytes, held: Mutex::default() }
    }

    /// Returns `None` while the call is unauthenticated.
    pub fn tenant(&self) -> Option<Tenant> {
        self.held.lock().as_ref().map(|held| held.tenant.clone())
    }

    /// Charges the call and its metadata to `tenant`, instead of to any earlier one.
    pub fn charge(&self, tenant: &Tenant, budgets: &CallBudgets) -> Result<(), Status> {
        let mut held = self.held.lock();
        if *tenant == Tenant::Unauthenticated
            || held.as_ref().is_some_and(|it| it.tenant == *tenant)
        {
            return Ok(());
        }

        let responses = budgets.responses.clone();
        let held =
            held.insert(Held { tenant: tenant.clone(), responses, permits: Default::default() });
        let bytes = self.metadata_bytes.saturating_sub(INCLUDED_BYTES);
        held.permits = [
            budgets.calls.try_acquire(tenant, 1).ok_or_else(|| too_many("calls"))?,
            budgets
                .metadata
                .try_acquire(tenant, bytes)
                .ok_or_else(|| too_many("calls with large metadata"))?,
        ];
        Ok(())
    }

    /// Acquires the permit for a part of the response of an authenticated call.
    pub fn try_acquire_response(&self, bytes: usize) -> Option<Permit> {
        let held = self.held.lock();
        let Held { tenant, responses, .. } = held.as_ref()?;
        responses.try_acquire(tenant, bytes.saturating_sub(INCLUDED_BYTES))
    }
}

/// The error details let clients distinguish an overloaded node, which is retryable, from an
/// oversized call.
pub fn too_many(what: &str) -> Status {
    let text = format!("too many {what} are in flight on this node; retry later");
    exhausted(text, ResourceExhaustedCause::ConcurrentLimit, ResourceExhaustedScope::System)
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::errordetails::v1::ResourceExhaustedFailure;
    use prost::Message as _;

    use super::*;
    use crate::status::RpcStatus;

    fn call(
        budgets: &CallBudgets,
        tenant: &Tenant,
        metadata_bytes: usize,
    ) -> Result<CallPermits, Status> {
        let permits = CallPermits::new(metadata_bytes);
        permits.charge(&Tenant::Unnamed, budgets)?;
        permits.charge(tenant, budgets).map(|()| permits)
    }

    #[test]
    fn a_tenant_has_a_share_of_the_calls_and_of_their_metadata() {
        for (bytes, share) in [(0, CALLS_MIN * 3 / 4), (INCLUDED_BYTES + (1 << 20), 24)] {
            let budgets = CallBudgets::new(0);
            let held: Vec<_> =
                std::iter::from_fn(|| call(&budgets, &Tenant::named("a"), bytes).ok()).collect();
            assert_eq!(held.len(), share);
            call(&budgets, &Tenant::named("b"), bytes).unwrap();
            let status = call(&budgets, &Tenant::named("a"), bytes).unwrap_err();
            let details = RpcStatus::decode(status.details()).unwrap().details;
            let failure = ResourceExhaustedFailure::decode(details[0].value.as_slice()).unwrap();
            assert_eq!(failure.cause(), ResourceExhaustedCause::ConcurrentLimit);
            drop(held);
            assert_eq!([budgets.calls.total(), budgets.metadata.total()], [0, 0]);
        }
    }

    #[test]
    fn waiting_calls_leave_capacity_for_the_calls_that_end_them() {
        let budgets = CallBudgets::new(0);
        let fill = |is_task_poll| -> Vec<CallPermits> {
            let wait = || {
                call(&budgets, &Tenant::named("a"), 0)
                    .ok()
                    .filter(|_| budgets.check_waiting("a", is_task_poll).is_ok())
            };
            std::iter::from_fn(wait).collect()
        };
        let (results, polls) = (fill(false), fill(true));
        assert!(results.len() > CALLS_MIN / 2 && polls.len() > CALLS_MIN / 10);
        call(&budgets, &Tenant::named("a"), 0).unwrap();
    }

    #[test]
    fn reads_leave_half_of_the_share_of_responses() {
        let (budgets, tenant) = (CallBudgets::new(0), Tenant::named("a"));
        let permits = call(&budgets, &tenant, 0).unwrap();
        let respond = || permits.try_acquire_response(INCLUDED_BYTES + (1 << 20));
        let read = || budgets.check_unread(&tenant).ok().and_then(|()| respond());
        let reads: Vec<_> = std::iter::from_fn(read).collect();
        let others: Vec<_> = std::iter::from_fn(respond).collect();
        assert_eq!([reads.len(), others.len()], [25, 23]);
        budgets.check_unread(&Tenant::named("b")).unwrap();
    }

    #[test]
    fn administrators_can_connect_when_tenants_cannot() {
        let budget = SharedBudget::new(32);
        let connect = |tenant| {
            Some(ConnectionPermit::new(budget.clone()))
                .filter(|permit| permit.accept(&tenant).is_ok())
        };
        let held: Vec<_> =
            (0..32).filter_map(|number| connect(Tenant::named(&number.to_string()))).collect();
        assert_eq!(held.len(), 29);
        assert!(connect(Tenant::Administrator).is_some());
    }
}
