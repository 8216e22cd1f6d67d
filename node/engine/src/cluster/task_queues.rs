//! Rate limits and fairness weights that operators set on task queues. The error messages are
//! Temporal's.

use everlog_proto::api::{
    enums::v1::TaskQueueType,
    taskqueue::v1::ConfigMetadata,
    workflowservice::v1::{
        UpdateTaskQueueConfigRequest, update_task_queue_config_request::RateLimitUpdate,
    },
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    semaphore::{QUEUE_LIMIT_KEY, SLOTS_MAX},
};
use everlog_types::id::NamespaceId;

use super::{Cluster, Record, Reply};
use crate::base::context::DecisionContext;

pub use everlog_state::cluster::task_queues::{RateSetting, TaskQueueId, TaskQueueSettings};

/// Maximum task queues with custom settings per namespace. A further one gets
/// `FAILED_PRECONDITION`.
pub const TASK_QUEUES_SET_MAX: usize = 10_000;
/// Maximum length of a reason or an identity.
const TEXT_BYTES_MAX: usize = 1_000;
/// Maximum length of a fairness key, as in a task's priority.
const FAIRNESS_KEY_BYTES_MAX: usize = 64;
/// Temporal reserves this prefix for task queue partitions.
const PARTITION_PREFIX: &str = "/_sys/";

pub(super) fn configure(
    cluster: &Cluster,
    namespace_id: &NamespaceId,
    request: &UpdateTaskQueueConfigRequest,
    weights_max: usize,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    let request = &with_limit_as_weight(request)?;
    check(request, weights_max)?;

    let id = (namespace_id.clone(), request.task_queue.clone(), request.task_queue_type);
    let before = cluster.task_queues.get(&id);
    if before.is_none() && cluster.task_queues_of(namespace_id).count() >= TASK_QUEUES_SET_MAX {
        return Err(Reject::FailedPrecondition(format!(
            "the namespace has reached its maximum of {TASK_QUEUES_SET_MAX} task queues with custom settings"
        )));
    }

    let mut settings = before.map_or_else(TaskQueueSettings::default, |before| (**before).clone());
    (settings.namespace_id, settings.name, settings.kind) = id;

    let setting = |update: &RateLimitUpdate| RateSetting {
        per_second: update.rate_limit.as_ref().map(|limit| limit.requests_per_second),
        reason: update.reason.clone(),
        identity: request.identity.clone(),
        at: ctx.now,
    };
    if let Some(update) = &request.update_queue_rate_limit {
        settings.queue_rate = Some(setting(update));
    }
    if let Some(update) = &request.update_fairness_key_rate_limit_default {
        settings.key_rate = Some(setting(update));
    }

    if request.set_fairness_weight_overrides.contains_key(QUEUE_LIMIT_KEY)
        || request.unset_fairness_weight_overrides.iter().any(|key| key == QUEUE_LIMIT_KEY)
    {
        let update = request.update_queue_concurrency_limit.as_ref();
        settings.concurrency_change = Some(Proto(ConfigMetadata {
            reason: update.map(|update| update.reason.clone()).unwrap_or_default(),
            update_identity: request.identity.clone(),
            update_time: Some(ctx.now.proto()),
        }));
    }

    settings.weights.retain(|key, _| !request.unset_fairness_weight_overrides.contains(key));
    settings
        .weights
        .extend(request.set_fairness_weight_overrides.iter().map(|(k, w)| (k.clone(), *w)));
    if settings.weights.len() > weights_max {
        return Err(invalid(
            "fairness weight overrides update rejected: exceeding maximum key size".into(),
        ));
    }

    let reply = Reply::TaskQueue(Box::new(settings.clone()));
    Ok((vec![Record::TaskQueue(settings)], reply))
}

/// Copies an update of the concurrency limit into the weight overrides, so that both forms follow
/// the same rules.
fn with_limit_as_weight(
    request: &UpdateTaskQueueConfigRequest,
) -> Result<UpdateTaskQueueConfigRequest, Reject> {
    let mut copy = request.clone();
    let Some(update) = &request.update_queue_concurrency_limit else { return Ok(copy) };
    check_text("UpdateQueueConcurrencyLimit.Reason", &update.reason)?;
    match update.concurrency_limit.as_ref().map(|limit| limit.concurrent_tasks) {
        None => copy.unset_fairness_weight_overrides.push(QUEUE_LIMIT_KEY.to_owned()),
        Some(tasks) if (1..=SLOTS_MAX as i32).contains(&tasks) => {
            copy.set_fairness_weight_overrides.insert(QUEUE_LIMIT_KEY.to_owned(), tasks as f32);
        }
        Some(_) => return Err(invalid(format!("concurrent_tasks must be from 1 to {SLOTS_MAX}."))),
    }
    Ok(copy)
}

/// Validates the request alone, in the same order as Temporal.
fn check(request: &UpdateTaskQueueConfigRequest, weights_max: usize) -> Result<(), Reject> {
    let rates = [
        ("UpdateQueueRateLimit", "rate limit", &request.update_queue_rate_limit),
        (
            "UpdateFairnessKeyRateLimitDefault",
            "fairness key rate limit",
            &request.update_fairness_key_rate_limit_default,
        ),
    ];
    if request.task_queue_type == TaskQueueType::Workflow as i32
        && let Some((_, what, _)) = rates.iter().find(|(_, _, update)| update.is_some())
    {
        return Err(invalid(format!("Setting {what} on workflow task queues is not allowed.")));
    }

    for (field, _, update) in rates {
        let Some(update) = update else { continue };
        if update.rate_limit.as_ref().is_some_and(|limit| limit.requests_per_second < 0.0) {
            return Err(invalid(format!(
                "RequestsPerSecond for {field} rate limit must be non-negative."
            )));
        }
        check_text(&format!("{field}.Reason"), &update.reason)?;
    }

    check_text("Identity", &request.identity)?;
    check_weights(request, weights_max)?;
    if let Some(limit) = request.set_fairness_weight_overrides.get(QUEUE_LIMIT_KEY) {
        if request.task_queue_type != TaskQueueType::Activity as i32 {
            return Err(invalid(format!(
                "{QUEUE_LIMIT_KEY} can be set on activity task queues only."
            )));
        }
        if limit.fract() != 0.0 || *limit > SLOTS_MAX as f32 {
            return Err(invalid(format!(
                "{QUEUE_LIMIT_KEY} must be a whole number from 1 to {SLOTS_MAX}."
            )));
        }
    }

    if request.task_queue.starts_with(PARTITION_PREFIX) {
        let name = &request.task_queue;
        return Err(invalid(format!(
            "task queue family name cannot have prefix {PARTITION_PREFIX} {name}"
        )));
    }
    Ok(())
}

fn check_text(field: &str, text: &str) -> Result<(), Reject> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(invalid(format!("{field} field too long (max {TEXT_BYTES_MAX} characters).")));
    }
    Ok(())
}

fn check_weights(request: &UpdateTaskQueueConfigRequest, weights_max: usize) -> Result<(), Reject> {
    let set = &request.set_fairness_weight_overrides;
    let unset = &request.unset_fairness_weight_overrides;
    let count = set.len() + unset.len();
    if count > weights_max {
        return Err(invalid(format!(
            "too many fairness weight overrides in request: got {count}, maximum {weights_max}"
        )));
    }

    let mut weights: Vec<_> = set.iter().collect();
    weights.sort_unstable_by_key(|(key, _)| *key);
    for (key, weight) in weights {
        check_key(key)?;
        if *weight <= 0.0 {
            return Err(invalid(format!(
                "invalid fairness weight weight for key {key:?}: must be greater than zero"
            )));
        }
    }

    for key in unset {
        check_key(key)?;
    }
    match unset.iter().find(|key| set.contains_key(*key)) {
        Some(twice) => Err(invalid(format!(
            "fairness weight override key {twice:?} present in both set and unset lists"
        ))),
        None => Ok(()),
    }
}

fn check_key(key: &str) -> Result<(), Reject> {
    match key.len() {
        0 => Err(invalid("fairness weight override key must not be empty".into())),
        1..=FAIRNESS_KEY_BYTES_MAX => Ok(()),
        _ => Err(invalid("fairness key length exceeds limit".into())),
    }
}

fn invalid(message: String) -> Reject {
    Reject::InvalidArgument(message)
}
