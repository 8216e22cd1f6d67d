//! Who is served first: priorities, and fairness keys, by which tasks of a queue take turns.

use serde::{Deserialize, Serialize};

pub const PRIORITY_MIN: i32 = 1;
pub const PRIORITY_MAX: i32 = 5;
/// What a task without a priority gets: the middle, so that there is room on both sides.
pub const PRIORITY_DEFAULT: i32 = 3;

/// The priority in force for the API's priority key: 1 is served first, 0 means that none was given.
pub fn priority(key: i32) -> i32 {
    match key {
        ..=0 => PRIORITY_DEFAULT,
        key => key.min(PRIORITY_MAX),
    }
}

/// With whom a task shares its turns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Fairness {
    pub key: String,
    /// 0: none was given.
    pub weight: f32,
}

impl Fairness {
    pub fn of(priority: Option<&everlog_proto::api::common::v1::Priority>) -> Fairness {
        priority.map_or_else(Fairness::default, |priority| Fairness {
            key: priority.fairness_key.clone(),
            weight: priority.fairness_weight,
        })
    }
}
