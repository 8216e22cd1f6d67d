//! Who gets a worker first.

use everlog_proto::api::common::v1::Priority;

/// How soon tasks are handed out: 1 before 2.
pub(crate) fn set_priority(of: &mut Option<Priority>, priority: u32) {
    of.get_or_insert_default().priority_key = i32::try_from(priority).unwrap_or(i32::MAX);
}

/// Shares workers fairly among keys, by their weights.
pub(crate) fn set_fairness(of: &mut Option<Priority>, key: String, weight: f32) {
    let priority = of.get_or_insert_default();
    (priority.fairness_key, priority.fairness_weight) = (key, weight);
}
