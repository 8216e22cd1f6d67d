//! The JSON history format of the `temporal` CLI and the Web UI.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use everlog_proto::PUBLIC_DESCRIPTORS;
use everlog_proto::api::history::v1::History;
use prost::Message as _;
use prost_reflect::prost_types::FileDescriptorSet;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor};

use super::HistoryError;

const HISTORY: &str = "temporal.api.history.v1.History";

/// Parses an exported history, ignoring unknown fields.
pub(crate) fn read(text: &str) -> Result<History, HistoryError> {
    let mut json = serde_json::Deserializer::from_str(text);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message =
        DynamicMessage::deserialize_with_options(descriptor()?, &mut json, &options).map_err(unreadable)?;
    History::decode(message.encode_to_vec().as_slice()).map_err(unreadable)
}

/// Formats a history like `temporal workflow show --output json`, for [`Replayer`](super::Replayer) and `everlog
/// replay`.
///
/// # Errors
/// If a timestamp is outside the years 1 to 9999.
#[doc = example!(r#"std::fs::write("histories/order.json", to_json(&handle.history().await?)?)?;"#)]
pub fn to_json(history: &History) -> Result<String, HistoryError> {
    let message = DynamicMessage::decode(descriptor()?, history.encode_to_vec().as_slice());
    serde_json::to_string_pretty(&message.map_err(unreadable)?).map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> HistoryError {
    HistoryError::Unreadable(error.to_string())
}

fn descriptor() -> Result<MessageDescriptor, HistoryError> {
    static POOL: OnceLock<Option<DescriptorPool>> = OnceLock::new();
    let pool = POOL.get_or_init(load);
    let found = pool.as_ref().and_then(|pool| pool.get_message_by_name(HISTORY));
    found.ok_or_else(|| HistoryError::Unreadable(format!("the descriptor of {HISTORY} is missing")))
}

/// Loads the descriptors of the public API. Annotation-only files are not included, so imports of them are removed.
fn load() -> Option<DescriptorPool> {
    let mut files = FileDescriptorSet::decode(PUBLIC_DESCRIPTORS).ok()?;
    let present: BTreeSet<String> = files.file.iter().map(|file| file.name().to_owned()).collect();
    for file in &mut files.file {
        file.dependency.retain(|name| present.contains(name));
        // These are indexes into the list that has just changed, and are not needed here.
        file.public_dependency.clear();
        file.weak_dependency.clear();
    }
    match DescriptorPool::from_file_descriptor_set(files) {
        Ok(pool) => Some(pool),
        Err(error) => {
            tracing::error!(%error, "the descriptors of the public API are inconsistent");
            None
        }
    }
}
