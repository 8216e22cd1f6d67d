//! A run whose clock is ahead, because it skips the time in which nobody works for it.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::{TimeSkippingConfig, TimeSkippingFastForwardInfo},
    enums::v1::ContinueAsNewInitiator,
    history::v1::WorkflowExecutionStartedEventAttributes,
};
use serde::{Deserialize, Serialize};

use super::Execution;
use crate::base::{
    codec::Proto,
    time::{Time, duration},
};

/// Times in a run's state are those of its own clock.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Skipping {
    /// As it is in force; none if the run was never given one.
    pub config: Option<Proto<TimeSkippingConfig>>,
    /// How far the run's clock is ahead.
    pub skipped: Duration,
    /// How often time was skipped since the configuration was last changed.
    pub skips: i32,
    /// The moment up to which time is skipped, if there is one.
    pub target: Option<Time>,
    pub is_reached: bool,
}

impl Skipping {
    pub fn is_on(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.enabled)
    }

    /// The moment that is still to be reached.
    pub fn pending_target(&self) -> Option<Time> {
        self.target.filter(|_| self.is_on() && !self.is_reached)
    }

    pub fn fast_forward(&self) -> Option<TimeSkippingFastForwardInfo> {
        let asked = self.config.as_ref()?.fast_forward_config.as_ref()?;
        Some(TimeSkippingFastForwardInfo {
            fast_forward_duration: asked.duration,
            fast_forward_id: asked.id.clone(),
            target_time: self.target.map(Time::proto),
            has_completed: self.is_reached,
        })
    }
}

/// How far the clock of a run is ahead when it begins.
pub fn skipped_before(started: &WorkflowExecutionStartedEventAttributes) -> Duration {
    let handed_on = started.time_skipping_state_propagation.as_ref();
    duration(handed_on.and_then(|state| state.initial_skipped_duration.as_ref()))
}

/// Whether the first event of a run has its time by that clock. In Temporal only that of a run does which was
/// continued as new; others show in their second event how far they are ahead.
pub fn begins_ahead(started: &WorkflowExecutionStartedEventAttributes) -> bool {
    started.initiator() == ContinueAsNewInitiator::Workflow
}

impl Execution {
    /// A moment by the run's own clock.
    pub fn own_time(&self, time: Time) -> Time {
        time + self.skipping.skipped
    }

    /// A moment of the run's own clock, by that of the world.
    pub fn world_time(&self, own: Time) -> Time {
        if own == Time::NEVER { own } else { own - self.skipping.skipped }
    }
}
