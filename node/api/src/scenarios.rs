//! Scenario tests of the gRPC API against the fake backend.

mod admission;
mod deployments;
mod external_payloads;
mod fields;
mod history;
mod leases;
mod long_polls;
mod namespaces;
mod reads;
mod routing;
mod workers;
