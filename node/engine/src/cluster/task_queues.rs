//! Rate limits and fairness weights that operators set on task queues. The error messages are Temporal's.

use std::{collections::BTreeMap, sync::Arc};

use everlog_proto::api::{
    enums::v1::TaskQueueType,
    taskqueue::v1::{
        ConcurrencyLimit, ConcurrencyLimitConfig, ConfigMetadata, RateLimit, RateLimitConfig, TaskQueueConfig,
    },
    workflowservice::v1::{UpdateTaskQueueConfigRequest, update_task_queue_config_request::RateLimitUpdate},
};
use serde::{Deserialize, Serialize};

use super::{Cluster, Record, Reply};
use crate::{
    base::{codec::Proto, context::DecisionContext, reject::Reject, time::Time},
    semaphore::{QUEUE_LIMIT_KEY, SLOTS_MAX},
};

/// Maximum task queues with custom settings per namespace.
pub const TASK_QUEUES_SET_MAX: usize = 10_000;
/// Maximum length of a reason or an identity.
const TEXT_BYTES_MAX: usize = 1_000;
/// Maximum length of a fairness key, as in a task's priority.
const FAIRNESS_KEY_BYTES_MAX: usize = 64;
/// Temporal reserves this prefix for task queue partitions.
const PARTITION_PREFIX: &str = "/_sys/";

/// Namespace id, name and the API's `TaskQueueType`.
pub type TaskQueueId = (String, String, i32);

/// The settings of a task queue. Stored in records and snapshots, so its layout is frozen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskQueueSettings {
    pub namespace_id: String,
    pub name: String,
    /// The API's `TaskQueueType`.
    pub kind: i32,
    pub queue_rate: Option<RateSetting>,
    pub key_rate: Option<RateSetting>,
    /// Includes the concurrency limit, under a reserved key, where older clients set and read it.
    pub weights: BTreeMap<String, f32>,
    /// The last change to the concurrency limit.
    pub concurrency_change: Option<Proto<ConfigMetadata>>,
}

/// The last change to a rate limit, with its author.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RateSetting {
    /// Tasks per second, or `None` if the limit was removed.
    pub per_second: Option<f32>,
    pub reason: String,
    pub identity: String,
    pub at: Time,
}

impl TaskQueueSettings {
    pub fn id(&self) -> TaskQueueId {
        (self.namespace_id.clone(), self.name.clone(), self.kind)
    }

    /// The limit on concurrently running tasks, if set.
    pub fn concurrency(&self) -> Option<u32> {
        self.weights.get(QUEUE_LIMIT_KEY).map(|limit| *limit as u32)
    }

    /// Converts the settings for the API.
    pub fn config(&self) -> TaskQueueConfig {
        TaskQueueConfig {
            queue_rate_limit: self.queue_rate.as_ref().map(RateSetting::config),
            fairness_keys_rate_limit_default: self.key_rate.as_ref().map(RateSetting::config),
            fairness_weight_overrides: self.weights.clone().into_iter().collect(),
            queue_concurrency_limit: self.concurrency_change.as_ref().map(|change| ConcurrencyLimitConfig {
                concurrency_limit: self
                    .concurrency()
                    .map(|limit| ConcurrencyLimit { concurrent_tasks: limit as i32 }),
                metadata: Some(change.0.clone()),
            }),
        }
    }
}

impl RateSetting {
    fn config(&self) -> RateLimitConfig {
        RateLimitConfig {
            rate_limit: self.per_second.map(|requests_per_second| RateLimit { requests_per_second }),
            metadata: Some(ConfigMetadata {
                reason: self.reason.clone(),
                update_identity: self.identity.clone(),
                update_time: Some(self.at.proto()),
            }),
        }
    }
}

pub(super) fn configure(
    cluster: &Cluster,
    namespace_id: &str,
    request: &UpdateTaskQueueConfigRequest,
    weights_max: usize,
    ctx: &DecisionContext,
) -> Result<(Vec<Record>, Reply), Reject> {
    let request = &with_limit_as_weight(request)?;
    check(request, weights_max)?;
    let id = (namespace_id.to_owned(), request.task_queue.clone(), request.task_queue_type);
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
    settings.weights.extend(request.set_fairness_weight_overrides.iter().map(|(k, w)| (k.clone(), *w)));
    if settings.weights.len() > weights_max {
        return Err(invalid("fairness weight overrides update rejected: exceeding maximum key size".into()));
    }
    let reply = Reply::TaskQueue(Box::new(settings.clone()));
    Ok((vec![Record::TaskQueue(settings)], reply))
}

/// Copies an update of the concurrency limit into the weight overrides, so that both forms follow the same rules.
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
            return Err(invalid(format!("RequestsPerSecond for {field} rate limit must be non-negative.")));
        }
        check_text(&format!("{field}.Reason"), &update.reason)?;
    }
    check_text("Identity", &request.identity)?;
    check_weights(request, weights_max)?;
    if let Some(limit) = request.set_fairness_weight_overrides.get(QUEUE_LIMIT_KEY) {
        if request.task_queue_type != TaskQueueType::Activity as i32 {
            return Err(invalid(format!("{QUEUE_LIMIT_KEY} can be set on activity task queues only.")));
        }
        if limit.fract() != 0.0 || *limit > SLOTS_MAX as f32 {
            return Err(invalid(format!("{QUEUE_LIMIT_KEY} must be a whole number from 1 to {SLOTS_MAX}.")));
        }
    }
    if request.task_queue.starts_with(PARTITION_PREFIX) {
        let name = &request.task_queue;
        return Err(invalid(format!("task queue family name cannot have prefix {PARTITION_PREFIX} {name}")));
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
    let (set, unset) = (&request.set_fairness_weight_overrides, &request.unset_fairness_weight_overrides);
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

impl Cluster {
    /// The task queues of a namespace that have custom settings.
    pub(super) fn task_queues_of(&self, namespace_id: &str) -> impl Iterator<Item = &TaskQueueSettings> {
        let rest = self.task_queues.range((namespace_id.to_owned(), String::new(), i32::MIN)..);
        rest.map(|(_, settings)| &**settings)
            .take_while(move |settings| settings.namespace_id == namespace_id)
    }

    /// The custom settings of a task queue, if any.
    pub fn task_queue(
        &self,
        namespace_id: &str,
        name: &str,
        kind: TaskQueueType,
    ) -> Option<&Arc<TaskQueueSettings>> {
        self.task_queues.get(&(namespace_id.to_owned(), name.to_owned(), kind as i32))
    }
}
