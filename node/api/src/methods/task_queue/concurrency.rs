//! Supports the queue concurrency limit fields of the newest API, which our generated messages do not have yet.
//!
//! The cluster stores the limit as a reserved key in the fairness weight overrides, where older clients can also set
//! and read it. The messages here declare only the new fields: protobuf decoders skip the other fields, and merge a
//! message that is appended to a response.

use bytes::Bytes;
use everlog_engine::semaphore::{QUEUE_LIMIT_KEY, SLOTS_MAX};
use everlog_proto::api::{taskqueue::v1::TaskQueueConfig, workflowservice::v1::UpdateTaskQueueConfigRequest};
use prost::Message;
use tonic::Status;

use crate::{methods::events::with_message, status};

/// The field numbers of `TaskQueueConfig` in the two responses.
pub(super) const IN_UPDATE: u32 = 1;
pub(super) const IN_DESCRIPTION: u32 = 6;

#[derive(Message)]
struct NewRequest {
    #[prost(message, optional, tag = "9")]
    update_queue_concurrency_limit: Option<Setting>,
}

#[derive(Message)]
struct NewConfig {
    #[prost(message, optional, tag = "4")]
    queue_concurrency_limit: Option<Setting>,
}

/// In an update, an absent limit removes the current one.
#[derive(Message)]
struct Setting {
    #[prost(message, optional, tag = "1")]
    concurrency_limit: Option<Limit>,
}

#[derive(Message)]
struct Limit {
    #[prost(int32, tag = "1")]
    concurrent_tasks: i32,
}

/// Reads the limit from the encoded request and moves it into the weight overrides of `request`.
pub(super) fn read(bytes: &[u8], request: &mut UpdateTaskQueueConfigRequest) -> Result<(), Status> {
    let new = NewRequest::decode(bytes).map_err(|error| status::malformed(&error))?;
    match new.update_queue_concurrency_limit.map(|setting| setting.concurrency_limit) {
        None => {}
        Some(None) => request.unset_fairness_weight_overrides.push(QUEUE_LIMIT_KEY.to_owned()),
        Some(Some(Limit { concurrent_tasks })) if (1..=SLOTS_MAX as i32).contains(&concurrent_tasks) => {
            request.set_fairness_weight_overrides.insert(QUEUE_LIMIT_KEY.to_owned(), concurrent_tasks as f32);
        }
        Some(Some(_)) => {
            return Err(Status::invalid_argument(format!("concurrent_tasks must be from 1 to {SLOTS_MAX}.")));
        }
    }
    Ok(())
}

/// Encodes a response that has `config` in `field`, and adds the limit to it.
pub(super) fn encode_response(
    response: &impl Message,
    field: u32,
    config: Option<&TaskQueueConfig>,
) -> Bytes {
    let new = config.and_then(|config| config.fairness_weight_overrides.get(QUEUE_LIMIT_KEY)).map(|limit| {
        let concurrency_limit = Some(Limit { concurrent_tasks: *limit as i32 });
        NewConfig { queue_concurrency_limit: Some(Setting { concurrency_limit }) }.encode_to_vec()
    });
    with_message(response, field, new.as_deref())
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::workflowservice::v1::UpdateTaskQueueConfigResponse;

    use super::*;

    #[test]
    fn the_new_fields_set_show_and_remove_a_limit() {
        let mut request = UpdateTaskQueueConfigRequest::default();
        read(b"\x0a\x01n\x4a\x04\x0a\x02\x08\x07", &mut request).unwrap();
        let weights = request.set_fairness_weight_overrides.clone();
        assert_eq!(weights[QUEUE_LIMIT_KEY], 7.0);
        let config = Some(TaskQueueConfig { fairness_weight_overrides: weights, ..Default::default() });
        let response = UpdateTaskQueueConfigResponse { config };
        let bytes = encode_response(&response, IN_UPDATE, response.config.as_ref());
        assert!(bytes.ends_with(b"\x0a\x06\x22\x04\x0a\x02\x08\x07"));
        assert_eq!(UpdateTaskQueueConfigResponse::decode(bytes).unwrap(), response);

        assert!(read(b"\x4a\x02\x0a\x00", &mut request).is_err(), "a limit of zero");
        read(b"\x4a\x00", &mut request).unwrap();
        assert_eq!(request.unset_fairness_weight_overrides, [QUEUE_LIMIT_KEY]);
    }
}
