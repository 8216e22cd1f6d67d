//! The methods of the API, a file for each subject. A handler checks its request, asks the backend, and writes the
//! answer.

pub(crate) mod activity;
pub(crate) mod activity_execution;
pub(crate) mod activity_operations;
pub(crate) mod batch;
pub(crate) mod callbacks;
pub(crate) mod deployment;
pub(crate) mod describe;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod namespace;
pub(crate) mod nexus_endpoint;
pub(crate) mod nexus_operation;
pub(crate) mod nexus_task;
pub(crate) mod off;
pub(crate) mod older_versioning;
pub(crate) mod operator;
pub(crate) mod pause;
pub(crate) mod poll;
pub(crate) mod query;
pub(crate) mod reset;
pub(crate) mod schedule;
pub(crate) mod standalone;
pub(crate) mod start;
pub(crate) mod system;
pub(crate) mod system_endpoint;
pub(crate) mod task_queue;
pub(crate) mod test_service;
pub(crate) mod time_skipping;
pub(crate) mod update;
pub(crate) mod update_with_start;
pub(crate) mod versioning;
pub(crate) mod visibility;
pub(crate) mod worker;
pub(crate) mod workflow;
pub(crate) mod workflow_task;
