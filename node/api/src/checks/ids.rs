//! Limits the length of every id and name in a request.
//!
//! The check is derived from the API's descriptors, so it covers new methods and fields. It runs on
//! the encoded request and looks only at fields that are longer than the maximum.
//!
//! Temporal applies `limit.maxIDLength` to some fields, and the handlers repeat those checks with
//! its messages. In the other fields, SDKs send names that they derive from a legal id, such as a
//! sticky queue from an identity. The maximum here is therefore twice the limit.

use everlog_proto::Fields;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use crate::proto::request_type;

/// The maximum does not fall below this, because the server's own ids and names ignore a lower
/// limit.
const BYTES_MAX_FLOOR: usize = 2_000;

/// String fields that hold free text, a query or an address. Every other string is an id or a name.
const TEXTS: &[&str] = &[
    "comment",
    "control",
    "cron_schedule",
    "cron_string",
    "cursor",
    "description",
    "error_message",
    "filter",
    "notes",
    "operation_token",
    "owner_email",
    "pause",
    "predicate",
    "query",
    "reason",
    "security_token",
    "unpause",
    "url",
    "visibility_query",
];
/// Messages that hold the application's data, or that have a size limit of their own.
const DATA: &[&str] = &["Async", "CalendarSpec", "Failure", "Link", "Payload", "Payloads"];
/// Fields that the engine checks inside a command, because Temporal fails the workflow task for
/// them.
const CHECKED_IN_COMMANDS: &[&str] =
    &["activity_id", "marker_name", "name", "operation", "service", "timer_id", "workflow_id"];

/// Rejects a request for the method at `path` if an id or a name is too long. Its depth must have
/// been checked.
pub(crate) fn check(path: &str, message: &[u8], id_bytes_max: usize) -> Result<(), Status> {
    let bytes_max = id_bytes_max.saturating_mul(2).max(BYTES_MAX_FLOOR);
    if message.len() <= bytes_max {
        return Ok(());
    }

    let Some((field, bytes)) =
        request_type(path).and_then(|kind| too_long(message, &kind, bytes_max, false))
    else {
        return Ok(());
    };
    Err(Status::invalid_argument(format!(
        "{}.{} length exceeds limit. Length={bytes} Limit={id_bytes_max}",
        field.parent_message().name(),
        field.name()
    )))
}

/// Returns the first id or name above `bytes_max`, with its length.
fn too_long(
    message: &[u8],
    kind: &MessageDescriptor,
    bytes_max: usize,
    in_command: bool,
) -> Option<(FieldDescriptor, usize)> {
    let mut fields = Fields::of(message);
    while fields.rest().len() > bytes_max {
        let encoded = fields.next()?.ok()?;
        let Some(value) = encoded.delimited().filter(|value| value.len() > bytes_max) else {
            continue;
        };

        let Some(field) = kind.get_field(encoded.number) else { continue };
        let found = match field.kind() {
            Kind::String if is_id(&field, in_command) => Some((field, value.len())),
            Kind::Message(inner) if !DATA.contains(&inner.name()) => {
                too_long(value, &inner, bytes_max, in_command || inner.name() == "Command")
            }
            _ => None,
        };
        if found.is_some() {
            return found;
        }
    }
    None
}

fn is_id(field: &FieldDescriptor, in_command: bool) -> bool {
    // The keys and values of memos, headers and the like are data.
    let is_data = field.parent_message().is_map_entry() || TEXTS.contains(&field.name());
    let is_left_to_engine = in_command && CHECKED_IN_COMMANDS.contains(&field.name());
    !(is_data || is_left_to_engine)
}

#[cfg(test)]
mod tests {
    use everlog_proto::prost::encoding::bytes::encode;

    use super::*;
    use crate::proto::{POOL, WORKFLOW_SERVICE};

    /// Encodes a message in which the field at the dotted path has a value of this length.
    fn with_value(kind: &MessageDescriptor, field: &str, bytes: usize) -> Vec<u8> {
        let (name, rest) = field.split_once('.').unwrap_or((field, ""));
        let field = kind.get_field_by_name(name).expect(name);
        let value = match field.kind() {
            Kind::Message(inner) => with_value(&inner, rest, bytes),
            _ => vec![b'x'; bytes],
        };
        let mut message = Vec::new();
        encode(field.number(), &value, &mut message);
        message
    }

    fn accepts(method: &str, field: &str, bytes: usize, limit: usize) -> bool {
        let path = format!("/{WORKFLOW_SERVICE}/{method}");
        // An unknown group and an unknown number come first.
        let unknown = vec![0xa3, 6, 0xa4, 6, 0xa0, 6, 1];
        check(
            &path,
            &[unknown, with_value(&request_type(&path).unwrap(), field, bytes)].concat(),
            limit,
        )
        .is_ok()
    }

    #[test]
    fn every_method_limits_its_ids_and_names() {
        let mut checked = 0;
        for method in POOL.get_service_by_name(WORKFLOW_SERVICE).unwrap().methods() {
            for field in method.input().fields().filter(|field| field.kind() == Kind::String) {
                let endings =
                    ["id", "ids", "name", "namespace", "identity", "key", "queue", "version"];
                if endings.iter().any(|ending| field.name().ends_with(ending)) {
                    assert!(
                        accepts(method.name(), field.name(), 2_000, 1_000),
                        "{}",
                        field.full_name()
                    );
                    assert!(
                        !accepts(method.name(), field.name(), 2_001, 1_000),
                        "{}",
                        field.full_name()
                    );
                    checked += 1;
                }
            }
        }
        assert!(checked > 300, "{checked}");
    }

    #[test]
    fn nested_names_follow_the_limit() {
        let key = |bytes, limit| {
            accepts("RecordWorkerHeartbeat", "worker_heartbeat.worker_instance_key", bytes, limit)
        };
        assert!(key(2_000, 10) && key(10_000, 5_000) && !key(10_001, 5_000));
        let signal = "commands.signal_external_workflow_execution_command_attributes.signal_name";
        assert!(!accepts("RespondWorkflowTaskCompleted", signal, 5_000, 1_000));
    }

    #[test]
    fn data_is_not_limited() {
        for (method, field) in [
            ("StartWorkflowExecution", "input.payloads.data"),
            ("StartWorkflowExecution", "memo.fields.key"),
            ("TerminateWorkflowExecution", "reason"),
            ("RespondActivityTaskFailed", "failure.application_failure_info.type"),
            ("RespondWorkflowTaskCompleted", "commands.start_timer_command_attributes.timer_id"),
        ] {
            assert!(accepts(method, field, 100_000, 1_000), "{field}");
        }
    }
}
