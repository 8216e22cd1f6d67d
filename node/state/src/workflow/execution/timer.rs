//! A timer that a workflow has started.

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use crate::base::trie::{Item, Summary};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Timer {
    pub started_event_id: i64,
    pub started_time: Time,
    pub fire_at: Time,
}

impl Item for Timer {
    fn summary(&self) -> Summary {
        Summary { due: Some(self.fire_at), ..Summary::default() }
    }
}
