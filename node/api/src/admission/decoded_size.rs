//! Estimates the memory of a decoded message from its encoding.
//!
//! An empty element of a repeated field takes two bytes on the wire, and up to a kilobyte as a
//! struct. The estimate covers these structs, and not the contents of strings and bytes, which the
//! encoded size already limits.

use std::{collections::HashMap, sync::LazyLock};

use everlog_engine::base::nesting::LEVELS_MAX;
use everlog_proto::Fields;
use prost::{Message, Name};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use crate::proto::POOL;

/// The smallest capacity of a vector or map that is not empty.
const CAPACITY_MIN: usize = 4;
/// The most memory that one encoded byte can become.
const EXPANSION_MAX: usize = 4 << 10;
/// More than any budget.
const UNKNOWN_BYTES: usize = 1 << 30;
const WORD_BYTES: usize = size_of::<u64>();
const VECTOR_BYTES: usize = size_of::<Vec<u8>>();
const MAP_BYTES: usize = size_of::<HashMap<String, String>>();
/// The field numbers of `google.protobuf.Any`.
const ANY_TYPE_URL: u32 = 1;
const ANY_VALUE: u32 = 2;

static LAYOUTS: LazyLock<Layouts> = LazyLock::new(Layouts::new);

struct Layouts {
    all: Vec<Layout>,
    /// Indexes into `all`, by the full name of a message, and by the path of a method for its
    /// request.
    by_name: HashMap<String, usize>,
}

struct Layout {
    /// Sorted by number.
    fields: Vec<Field>,
    /// The number of the field `namespace`.
    namespace: Option<u32>,
    is_any: bool,
}

struct Field {
    number: u32,
    /// The memory that each occurrence allocates. Zero for a value that is inline in its parent.
    bytes: usize,
    is_repeated: bool,
    is_packed: bool,
    message: Option<usize>,
}

/// Returns the namespace that a request for the method at `path` names, if any, and the memory that
/// decoding it adds.
pub(crate) fn of_request<'a>(path: &str, message: &'a [u8]) -> (&'a str, usize) {
    let Some(layout) = LAYOUTS.get(path) else { return ("", 0) };
    let namespace = layout.namespace.map_or("", |number| text(message, number));
    (namespace, layout.measure(message, LEVELS_MAX).min(message.len() * EXPANSION_MAX))
}

/// Returns the memory that decoding an `M` adds.
pub(crate) fn of_encoded<M: Name>(message: &[u8]) -> usize {
    size_of::<M>()
        + LAYOUTS.get(&M::full_name()).map_or(0, |layout| layout.measure(message, LEVELS_MAX))
}

/// Returns the memory of a decoded message, with its contents.
pub fn of_decoded<M: Name>(message: &M) -> usize {
    let encoded = Message::encode_to_vec(message);
    encoded.len() + of_encoded::<M>(&encoded)
}

impl Layout {
    fn measure(&self, message: &[u8], levels: usize) -> usize {
        let Some(levels) = levels.checked_sub(1) else { return 0 };
        if self.is_any {
            // A handler decodes the value, if it knows the type.
            let layout =
                text(message, ANY_TYPE_URL).rsplit('/').next().and_then(|name| LAYOUTS.get(name));
            return layout.map_or(0, |layout| layout.measure(last(message, ANY_VALUE), levels));
        }

        let mut bytes = 0;
        let mut previous = 0;
        let mut has_any = false;
        for encoded in Fields::of(message) {
            let Ok(encoded) = encoded else {
                // The decoder reads all of a field before it notices that the field overruns the
                // message around it.
                return if levels + 1 == LEVELS_MAX { bytes } else { UNKNOWN_BYTES };
            };
            let (number, value) = (encoded.number, encoded.delimited().unwrap_or_default());
            let Ok(at) = self.fields.binary_search_by_key(&number, |field| field.number) else {
                continue;
            };
            let field = &self.fields[at];
            let elements = if field.is_repeated && number != previous { CAPACITY_MIN } else { 1 };
            bytes += field.bytes * (elements + if field.is_packed { value.len() } else { 0 });

            if let Some(inner) = field.message
                && !value.is_empty()
            {
                // The decoder merges repetitions, so the type of one could apply to the value of
                // another.
                if LAYOUTS.all[inner].is_any && !field.is_repeated {
                    if has_any {
                        return UNKNOWN_BYTES;
                    }
                    has_any = true;
                }
                bytes += LAYOUTS.all[inner].measure(value, levels);
            }
            previous = number;
        }
        bytes
    }
}

/// Returns the last value of a field, which is the one that the decoder keeps.
fn last(message: &[u8], number: u32) -> &[u8] {
    let found = Fields::of(message).flatten().filter(|field| field.number == number).last();
    found.and_then(|field| field.delimited()).unwrap_or_default()
}

fn text(message: &[u8], number: u32) -> &str {
    str::from_utf8(last(message, number)).unwrap_or_default()
}

impl Layouts {
    fn new() -> Layouts {
        let names = POOL.all_messages().map(|kind| kind.full_name().to_owned());
        let mut by_name = names.zip(0..).collect::<HashMap<_, usize>>();
        let mut sizes = Sizes::default();

        let layout = |kind: MessageDescriptor| {
            let field = |field: FieldDescriptor| {
                let is_repeated = field.is_list() || field.is_map();
                Field {
                    number: field.number(),
                    bytes: if is_repeated || is_boxed(&field) {
                        sizes.of(&field.kind())
                    } else {
                        0
                    },
                    is_repeated,
                    is_packed: field.is_packed(),
                    message: field.kind().as_message().map(|inner| by_name[inner.full_name()]),
                }
            };
            let mut fields: Vec<Field> = kind.fields().map(field).collect();
            fields.sort_by_key(|field| field.number);
            let namespace = kind.get_field_by_name("namespace").map(|field| field.number());
            Layout { fields, namespace, is_any: kind.full_name() == "google.protobuf.Any" }
        };
        let all = POOL.all_messages().map(layout).collect();

        for service in POOL.services() {
            for method in service.methods() {
                let request = by_name[method.input().full_name()];
                by_name.insert(format!("/{}/{}", service.full_name(), method.name()), request);
            }
        }
        Layouts { all, by_name }
    }

    fn get(&self, name: &str) -> Option<&Layout> {
        self.by_name.get(name).map(|at| &self.all[*at])
    }
}

fn is_boxed(field: &FieldDescriptor) -> bool {
    field.kind().as_message() == Some(field.parent_message())
}

/// The approximate sizes of the generated structs, by name.
#[derive(Default)]
struct Sizes(HashMap<String, usize>);

impl Sizes {
    fn of(&mut self, kind: &Kind) -> usize {
        let kind = match kind {
            Kind::Message(kind) => kind,
            Kind::String | Kind::Bytes => return VECTOR_BYTES,
            _ => return WORD_BYTES,
        };
        if let Some(bytes) = self.0.get(kind.full_name()) {
            return *bytes;
        }

        // A message that contains itself does so through a pointer.
        self.0.insert(kind.full_name().to_owned(), WORD_BYTES);
        // Some messages have a vector for unknown fields. In the others, this covers the tags of
        // options.
        let mut bytes = VECTOR_BYTES;
        for field in kind.fields().filter(|field| field.containing_oneof().is_none()) {
            bytes += match (field.is_map(), field.is_list()) {
                (true, _) => MAP_BYTES,
                (_, true) => VECTOR_BYTES,
                _ => self.of(&field.kind()),
            };
        }
        for oneof in kind.oneofs() {
            bytes += oneof.fields().map(|field| self.of(&field.kind())).max().unwrap_or(0);
        }

        self.0.insert(kind.full_name().to_owned(), bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::{
        command::v1::Command,
        common::v1::{Link, Payload, Payloads},
        protocol::v1::Message as ProtocolMessage,
        workflowservice::v1::{
            RespondWorkflowTaskCompletedRequest as Completion,
            StartWorkflowExecutionRequest as Start,
        },
    };

    use super::*;

    const COUNT: usize = 1_000;

    fn many<T: Clone + Default>() -> Vec<T> {
        vec![T::default(); COUNT]
    }

    #[test]
    fn the_estimate_is_close_to_the_size_of_the_structs() {
        let payloads = Payloads { payloads: many(), ..Default::default() };
        let body = prost_types::Any::from_msg(&payloads).ok();
        let messages = vec![ProtocolMessage { body, ..Default::default() }];
        for (estimate, element) in [
            (
                of_decoded(&Start { input: Some(payloads), ..Default::default() }),
                size_of::<Payload>(),
            ),
            (of_decoded(&Start { links: many(), ..Default::default() }), size_of::<Link>()),
            (
                of_decoded(&Completion { commands: many(), ..Default::default() }),
                size_of::<Command>(),
            ),
            (of_decoded(&Completion { messages, ..Default::default() }), size_of::<Payload>()),
        ] {
            assert!(
                (element..element * 3 / 2).contains(&(estimate / COUNT)),
                "{estimate} for {element}"
            );
        }
    }

    #[test]
    fn an_any_in_two_parts_hides_nothing() {
        let whole =
            prost_types::Any::from_msg(&Payloads { payloads: many(), ..Default::default() })
                .unwrap();
        let part = |type_url, value| {
            ProtocolMessage {
                body: Some(prost_types::Any { type_url, value }),
                ..Default::default()
            }
            .encode_to_vec()
        };
        let parts = [part(whole.type_url, Vec::new()), part(String::new(), whole.value)].concat();
        assert!(of_encoded::<ProtocolMessage>(&parts) >= COUNT * size_of::<Payload>());
    }

    #[test]
    fn a_field_that_overruns_its_message_hides_nothing() {
        // `operations` has three bytes: the key and the length of a start, whose links follow.
        let links = Start { links: many(), ..Default::default() }.encode_to_vec();
        let mut request = vec![0x12, 3];
        prost::encoding::bytes::encode(1, &links, &mut request);
        let path = format!("/{}/ExecuteMultiOperation", crate::proto::WORKFLOW_SERVICE);
        assert!(of_request(&path, &request).1 >= COUNT * size_of::<Link>());
    }

    #[test]
    fn a_repeated_namespace_is_read_as_the_decoder_reads_it() {
        let start =
            |name: &str| Start { namespace: name.into(), ..Default::default() }.encode_to_vec();
        let path = format!("/{}/StartWorkflowExecution", crate::proto::WORKFLOW_SERVICE);
        assert_eq!(of_request(&path, &[start("other"), start("own")].concat()), ("own", 0));
    }
}
