//! The memo and search attributes of a run.

use std::collections::BTreeMap;

use everlog_proto::api::common::v1::Payload;
use serde::{Deserialize, Serialize};

use crate::base::codec::Proto;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Visible {
    pub memo: BTreeMap<String, Proto<Payload>>,
    pub search_attributes: BTreeMap<String, Proto<Payload>>,
}
