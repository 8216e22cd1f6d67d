//! Scenario tests of the gRPC API against the fake backend.

mod admission;
mod external_payloads;
mod fields;
mod history;
mod namespaces;
mod routing;
mod workers;
