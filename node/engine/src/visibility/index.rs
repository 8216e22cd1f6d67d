//! The secondary index: one *entry* for each value of each field of a run. It is written together
//! with the run's visibility row.
//!
//! Lists scan one block of slots at a time, so both keys start with the first slot of the run's
//! block:
//!
//! ```text
//! V namespace, sort key                                          the visibility row
//! I namespace, field, section, value, sort key, status, flags    an entry, without a value
//! ```
//!
//! The field is a hash of its name, and the value is [encoded](super::encoding) in order. So the
//! entries of one value are in list order, and a range of values is a range of keys.
//!
//! An apply does not know the registered type of an attribute, which may also change. A value is
//! therefore indexed for each type as which it can be read, in a [`Section`] for each.

use std::collections::BTreeSet;

use everlog_proto::api::common::v1::Payload;
use everlog_state::base::{
    json::{self, Json},
    rows::{Kind, namespace_start},
};
use everlog_types::id::{BlockId, NamespaceId};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ValueType, datetime,
    encoding::{self, NUMBER_BYTES},
    fields::{NAMESPACE_DIVISION, system_value},
    row::Row,
    system_attributes,
    value::{Value, words},
};

/// Maximum number of list items and words of one run that get an entry. Beyond it, its longest
/// lists and texts get one entry each, which every query on that attribute reads.
pub(super) const INDEXED_TEXTS_MAX: usize = 256;

/// The run has a namespace division, so lists hide it by default.
const HAS_DIVISION: u8 = 1;
/// The value is one of several in a list.
const IS_ITEM: u8 = 2;
/// The number is not written as an `i64`, so an Int attribute does not have it.
const IS_NOT_INT: u8 = 4;

/// The entries of a field that have one kind of value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Section {
    Bool = b'B',
    Datetime = b'D',
    /// Strings whose words are not indexed.
    Keyword = b'K',
    Number = b'N',
    /// One entry without a value, for a list with too many items. Every lookup of a string reads
    /// it.
    Overflow = b'O',
    /// Strings whose words are indexed too.
    Text = b'T',
    Word = b'W',
}

impl Section {
    /// The section of a system field that is not a string.
    pub(super) fn of_int(value_type: ValueType) -> Section {
        if value_type == ValueType::Datetime { Section::Datetime } else { Section::Number }
    }

    /// The length of the value with which `bytes` begin.
    pub(super) fn value_bytes(self, bytes: &[u8]) -> Option<usize> {
        let length = match self {
            Section::Overflow => 0,
            Section::Bool => 1,
            Section::Datetime | Section::Number => NUMBER_BYTES,
            Section::Keyword | Section::Text | Section::Word => encoding::text_bytes(bytes)?,
        };
        (length <= bytes.len()).then_some(length)
    }
}

/// A parsed key of the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry<'a> {
    pub(super) section: Section,
    pub(super) value: &'a [u8],
    pub(super) sort_key: &'a [u8],
    pub(super) status: i32,
    flags: u8,
}

impl<'a> Entry<'a> {
    /// Parses the `rest` of a key, after its [`section_start`].
    pub(super) fn parse(section: Section, rest: &'a [u8]) -> Option<Entry<'a>> {
        let (rest, &[status, flags]) = rest.split_last_chunk()?;
        let (value, sort_key) = rest.split_at(section.value_bytes(rest)?);
        Some(Entry { section, value, sort_key, status: status.into(), flags })
    }

    pub(super) fn has_division(&self) -> bool {
        self.flags & HAS_DIVISION != 0
    }

    pub(super) fn is_item(&self) -> bool {
        self.flags & IS_ITEM != 0
    }

    /// The value, if a field of this type has it.
    pub(super) fn decode(&self, value_type: ValueType) -> Option<Value> {
        match self.section {
            Section::Overflow => None,
            Section::Bool => Some(Value::Bool(self.value == [1])),
            Section::Keyword | Section::Text | Section::Word => {
                encoding::decode_text(self.value).map(Value::Text)
            }
            Section::Datetime | Section::Number => {
                let (double, int) = encoding::decode_number(self.value)?;
                match value_type {
                    ValueType::Double => Some(Value::Double(double)),
                    _ => (self.flags & IS_NOT_INT == 0).then_some(Value::Int(int)),
                }
            }
        }
    }
}

/// The key prefix of the entries of a section.
pub(super) fn section_start(
    block: BlockId,
    namespace_id: &NamespaceId,
    field: &str,
    section: Section,
) -> Vec<u8> {
    let mut key = namespace_start(block, Kind::Index, namespace_id);
    key.extend(xxh3_64(field.as_bytes()).to_be_bytes());
    key.push(section as u8);
    key
}

/// The field that this one equals in most runs. Only a value that differs from it is indexed.
pub(super) fn usually_equal(field: &str) -> Option<&'static str> {
    match field {
        "ExecutionTime" => Some("StartTime"),
        "RootWorkflowId" => Some("WorkflowId"),
        "RootRunId" => Some("RunId"),
        _ => None,
    }
}

/// The key and value of a run's visibility row.
pub fn listed(block: BlockId, row: &Row) -> (Vec<u8>, Vec<u8>) {
    let mut key = listed_prefix(block, &row.namespace_id);
    key.extend(row.sort_key());
    (key, row.encode())
}

/// The key prefix of a namespace's visibility rows in a block.
pub(super) fn listed_prefix(block: BlockId, namespace_id: &NamespaceId) -> Vec<u8> {
    namespace_start(block, Kind::Visibility, namespace_id)
}

/// The keys of all entries of a run. A list that repeats an item has its key twice.
pub fn keys(block: BlockId, row: &Row) -> Vec<Vec<u8>> {
    let has_division = row.search_attributes.contains_key(NAMESPACE_DIVISION);
    let mut keys = Keys {
        start: namespace_start(block, Kind::Index, &row.namespace_id),
        sort_key: row.sort_key(),
        status: row.status as u8,
        flags: if has_division { HAS_DIVISION } else { 0 },
        all: Vec::new(),
    };

    for (name, value_type) in system_attributes() {
        let Some(value) = system_value(name, row) else { continue };
        let usual = usually_equal(name).and_then(|other| system_value(other, row));
        match value {
            _ if usual.as_ref() == Some(&value) => {}
            Value::Text(_) => keys.add(name, Section::Keyword, Some(&value), 0),
            _ => keys.add(name, Section::of_int(*value_type), Some(&value), 0),
        }
    }

    let mut strings = Vec::new();
    for (name, encoded) in &row.search_attributes {
        let Ok(payload) = Payload::decode(encoded.as_slice()) else { continue };
        let items = match json::parse(&payload.data) {
            Some(Json::List(items)) => items,
            value => Vec::from_iter(value),
        };
        if let [scalar] = &items[..] {
            keys.add_scalar(name, scalar);
        }
        strings.extend(Strings::of(name, &payload, items));
    }

    // The attributes with the most entries are the first to get fewer.
    strings.sort_by_key(Strings::entries);
    let mut room = INDEXED_TEXTS_MAX;
    for strings in strings {
        keys.add_strings(strings, &mut room);
    }
    keys.all
}

/// An upper bound of the entries of a run whose search attributes have these sizes, without parsing
/// them.
pub(crate) fn entries_max(value_bytes: impl ExactSizeIterator<Item = usize>) -> usize {
    // A string may be a datetime too.
    let scalars = system_attributes().len() + 2 * value_bytes.len();
    let texts: usize = value_bytes.sum();
    scalars + texts.min(INDEXED_TEXTS_MAX)
}

/// The value of an attribute that is a string, or a list of them.
struct Strings<'a> {
    name: &'a str,
    items: Vec<String>,
    /// `None` unless the attribute is likely to be a Text.
    words: Option<BTreeSet<String>>,
}

impl<'a> Strings<'a> {
    fn of(name: &'a str, payload: &Payload, items: Vec<Json>) -> Option<Strings<'a>> {
        let text = |item| if let Json::Text(text) = item { Some(text) } else { None };
        let items: Vec<String> = items.into_iter().map(text).collect::<Option<_>>()?;

        // The API adds the registered type, unless the client has claimed one.
        let claimed = payload.metadata.get("type");
        let is_text = claimed.is_none_or(|claimed| claimed == ValueType::Text.name().as_bytes());
        let words = is_text.then(|| items.iter().flat_map(|item| words(item)).collect());
        Some(Strings { name, items, words })
    }

    fn entries(&self) -> usize {
        self.items.len() + self.words.as_ref().map_or(0, BTreeSet::len)
    }
}

/// The keys of one run.
struct Keys {
    start: Vec<u8>,
    sort_key: Vec<u8>,
    status: u8,
    flags: u8,
    all: Vec<Vec<u8>>,
}

impl Keys {
    fn add(&mut self, field: &str, section: Section, value: Option<&Value>, flags: u8) {
        let field = xxh3_64(field.as_bytes()).to_be_bytes();
        let value = value.map(encoding::encode).unwrap_or_default();
        let tail = [self.status, self.flags | flags];
        let parts = [&self.start[..], &field, &[section as u8], &value, &self.sort_key, &tail];
        self.all.push(parts.concat());
    }

    /// Adds the readings of a value other than as a string.
    fn add_scalar(&mut self, name: &str, scalar: &Json) {
        let (section, value, flags) = match scalar {
            Json::Bool(value) => (Section::Bool, Some(Value::Bool(*value)), 0),
            Json::Text(text) => (Section::Datetime, datetime::parse(text).map(Value::Int), 0),
            Json::Number(number) => match number.parse() {
                Ok(int) => (Section::Number, Some(Value::Int(int)), 0),
                Err(_) => (Section::Number, number.parse().ok().map(Value::Double), IS_NOT_INT),
            },
            Json::Null | Json::List(_) => return,
        };
        if value.is_some() {
            self.add(name, section, value.as_ref(), flags);
        }
    }

    /// Adds strings and their words, as far as there is `room`. A single string always has room.
    fn add_strings(&mut self, Strings { name, items, words }: Strings<'_>, room: &mut usize) {
        let is_list = items.len() > 1;
        if is_list && items.len() > *room {
            return self.add(name, Section::Overflow, None, 0);
        }
        *room -= if is_list { items.len() } else { 0 };

        let words = words.filter(|words| words.len() <= *room);
        let section = if words.is_some() { Section::Text } else { Section::Keyword };
        for item in items {
            self.add(name, section, Some(&Value::Text(item)), if is_list { IS_ITEM } else { 0 });
        }
        for word in words.into_iter().flatten() {
            self.add(name, Section::Word, Some(&Value::Text(word)), 0);
            *room -= 1;
        }
    }
}
