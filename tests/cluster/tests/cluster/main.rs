//! The process tests, a module for each kind of trouble. `README.md` of this crate says how to run them.

mod apart;
mod backup;
mod bad_days;
mod batch;
mod calm;
mod chaos;
mod damage;
mod disk;
mod folder;
mod fuzz;
mod kill;
mod limits;
mod lost_tasks;
mod many_polls;
mod members;
mod metrics;
mod partition;
mod pause;
mod placement;
mod repair;
mod restart;
mod retention;
mod rounds;
mod rounds_of_updates;
mod sick;
mod worker_shutdown;
