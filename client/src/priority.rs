//! Task priority and fairness.

use everlog_proto::api::common::v1::Priority;

/// Sets the priority key. Lower numbers are dispatched first.
pub(crate) fn set_priority(of: &mut Option<Priority>, priority: u32) {
    of.get_or_insert_default().priority_key = i32::try_from(priority).unwrap_or(i32::MAX);
}

/// Sets the fairness key and weight.
pub(crate) fn set_fairness(of: &mut Option<Priority>, key: String, weight: f32) {
    let priority = of.get_or_insert_default();
    priority.fairness_key = key;
    priority.fairness_weight = weight;
}
