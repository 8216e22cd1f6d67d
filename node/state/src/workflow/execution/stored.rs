//! The storage format of the mutable state: the core, followed by each part that differs from its
//! default.
//!
//! Each part has a one-letter tag and a format version. A new field needs neither: see [`codec`].
//! For any other change, give the part a new version and keep a match arm that decodes the old one.
//! A new part needs only a new tag: older states get its default, which is never written.

use std::mem::take;

use everlog_types::key::RunKey;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Execution;
use crate::base::{
    codec::{self, CodecError},
    field::{PerItem, Visitor, Whole, fields},
    heap,
    overflow::{self, MEMO_TAG},
    rows::{StoredState, execution_key},
};

const KIND: u8 = b'X';
/// The format version of the core.
const VERSION: u8 = 1;
/// The memory of the parts of a state while they are empty.
const EMPTY_PARTS_BYTES: usize = 1_500;

const ORIGIN_TAG: u8 = b'O';
const RESETS_TAG: u8 = b'Z';
const SIGNAL_IDS_TAG: u8 = b'R';
const ATTACHED_TAG: u8 = b'r';
const COMPLETED_UPDATES_TAG: u8 = b'u';

impl StoredState for Execution {
    fn fields(visitor: &mut impl Visitor<Self>) {
        fields! { visitor;
            b'S' => Whole: start,
            ORIGIN_TAG => Whole: origin,
            MEMO_TAG => Whole: visible.memo,
            b'm' => Whole: visible.search_attributes,
            b'W' => PerItem: tasks.buffered,
            b'w' => Whole: tasks.problems,
            b'A' => PerItem: activities,
            b'T' => PerItem: timers,
            b'C' => PerItem: children,
            b'E' => PerItem: externals.signals,
            b'e' => PerItem: externals.cancels,
            b'P' => Whole: parent.report,
            SIGNAL_IDS_TAG => PerItem: requests.signal_ids,
            ATTACHED_TAG => PerItem: requests.attached,
            b'H' => Whole: pauses,
            b'B' => Whole: builds,
            b'U' => Whole: updates.admitted,
            COMPLETED_UPDATES_TAG => PerItem: updates.completed,
            b'x' => PerItem: updates.contexts,
            RESETS_TAG => Whole: resets,
            b'N' => Whole: nexus.operations,
            b'n' => Whole: nexus.ended,
            b'K' => Whole: nexus.callbacks,
            b'k' => Whole: nexus.end,
            b'y' => Whole: nexus.update_ends,
        }
    }

    fn encode(&self) -> Vec<u8> {
        Execution::encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Execution, CodecError> {
        Execution::decode(bytes)
    }

    fn heap_bytes(&self) -> usize {
        let maps = [
            self.activities.summary(),
            self.timers.summary(),
            self.children.summary(),
            self.externals.signals.summary(),
            self.externals.cancels.summary(),
            self.requests.signal_ids.summary(),
            self.requests.attached.summary(),
            self.updates.completed.summary(),
            self.updates.contexts.summary(),
        ];
        let visible = self.visible.memo.iter().chain(&self.visible.search_attributes);
        let visible = visible
            .map(|(name, value)| name.len() + value.encoded_len() + heap::overhead([&value.0]));

        let parts = maps.iter().map(|map| map.heap_bytes).chain(visible).sum::<usize>();
        size_of::<Execution>()
            + EMPTY_PARTS_BYTES
            + self.start_bytes()
            + parts
            + self.undelivered_bytes()
    }

    /// The maps cache their hashes. The first event and the memo are left out: they may be large,
    /// and `history_hash` covers the events from which they are copied.
    fn digest(&self) -> u64 {
        let mut rest = self.clone();
        rest.start = Default::default();
        rest.origin = Default::default();
        rest.visible = Default::default();

        let maps = [
            take(&mut rest.activities).digest(),
            take(&mut rest.timers).digest(),
            take(&mut rest.children).digest(),
            take(&mut rest.externals.signals).digest(),
            take(&mut rest.externals.cancels).digest(),
            take(&mut rest.requests.signal_ids).digest(),
            take(&mut rest.requests.attached).digest(),
            take(&mut rest.updates.completed).digest(),
            take(&mut rest.updates.contexts).digest(),
        ];
        xxh3_64_with_seed(
            &rest.encode(),
            maps.into_iter().fold(0, |all: u64, map| all.rotate_left(1) ^ map),
        )
    }
}

impl Execution {
    /// The memory of the attributes that the run was started with.
    fn start_bytes(&self) -> usize {
        heap::boxed_bytes(&self.start)
            + heap::input_overhead(self.start.input.as_ref(), self.start.header.as_ref())
            + heap::encoded_bytes(self.origin.user_metadata.as_ref())
            + self
                .origin
                .links
                .iter()
                .map(|link| size_of_val(link) + link.encoded_len())
                .sum::<usize>()
    }

    /// The memory of the events, updates and Nexus calls that wait for their delivery.
    fn undelivered_bytes(&self) -> usize {
        let events = self.tasks.buffered.iter().chain(&self.parent.report).chain(&self.nexus.end);
        let updates = self.updates.admitted.values().flat_map(|update| &update.request);
        let operations = self
            .nexus
            .operations
            .values()
            .map(|it| size_of_val(&**it) + it.scheduled.encoded_len());
        let all =
            events.map(|it| heap::boxed_bytes(it)).chain(updates.map(|it| heap::boxed_bytes(it)));
        all.chain(operations).sum::<usize>()
            + size_of_val(&self.nexus.callbacks[..])
            + self.nexus.callback_bytes()
    }

    /// Decodes a state row with only those overflow rows that may have the id of a request or an
    /// update. `get` reads a row.
    pub fn decode_for_request(
        run: &RunKey,
        row: &[u8],
        request_id: &str,
        get: impl Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<Execution, CodecError> {
        let key = execution_key(run);
        let mut wanted = Vec::new();
        if overflow::count(row) > 0 {
            wanted.extend([ORIGIN_TAG, RESETS_TAG].map(|tag| overflow::field_key(&key, tag)));
            wanted.extend(
                [SIGNAL_IDS_TAG, ATTACHED_TAG, COMPLETED_UPDATES_TAG]
                    .map(|tag| overflow::item_key(&key, tag, request_id)),
            );
        }

        let found = wanted.into_iter().filter_map(|key| get(&key).map(|value| (key, value)));
        overflow::decode_rows(&key, row, found.collect())
    }

    /// Decodes only the fields that are in no part, such as the length of the history.
    pub fn decode_core(bytes: &[u8]) -> Result<Execution, CodecError> {
        codec::decode_body(codec::take_framed(&mut codec::body(KIND, VERSION, bytes)?)?)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1024);
        bytes.extend([KIND, VERSION]);
        codec::append_framed(&mut bytes, self);

        codec::append_part(&mut bytes, b'S', 1, &*self.start);
        codec::append_part(&mut bytes, b'O', 1, &*self.origin);
        codec::append_part(&mut bytes, b'W', 1, &self.tasks);
        codec::append_part(&mut bytes, b'A', 1, &self.activities);
        codec::append_part(&mut bytes, b'T', 1, &self.timers);
        codec::append_part(&mut bytes, b'C', 1, &self.children);
        codec::append_part(&mut bytes, b'E', 1, &self.externals);
        codec::append_part(&mut bytes, b'P', 1, &self.parent);
        codec::append_part(&mut bytes, b'R', 1, &self.requests);
        codec::append_part(&mut bytes, b'M', 1, &*self.visible);
        codec::append_part(&mut bytes, b'H', 1, &*self.pauses);
        codec::append_part(&mut bytes, b'B', 1, &*self.builds);
        codec::append_part(&mut bytes, b'V', 1, &*self.versioning);
        codec::append_part(&mut bytes, b'U', 1, &*self.updates);
        codec::append_part(&mut bytes, b'Z', 1, &*self.resets);
        codec::append_part(&mut bytes, b'N', 1, &*self.nexus);
        codec::append_part(&mut bytes, b'K', 1, &*self.skipping);
        codec::append_part(&mut bytes, b'L', 1, &self.claim);
        codec::append_part(&mut bytes, b'Y', 1, &self.external_payloads);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Execution, CodecError> {
        let mut rest = codec::body(KIND, VERSION, bytes)?;
        let mut execution: Execution = codec::decode_body(codec::take_framed(&mut rest)?)?;

        while !rest.is_empty() {
            let (part, version, body) = codec::take_part(&mut rest)?;
            match (part, version) {
                (b'S', 1) => execution.start = codec::decode_body(body)?,
                (b'O', 1) => execution.origin = codec::decode_body(body)?,
                (b'W', 1) => execution.tasks = codec::decode_body(body)?,
                (b'A', 1) => execution.activities = codec::decode_body(body)?,
                (b'T', 1) => execution.timers = codec::decode_body(body)?,
                (b'C', 1) => execution.children = codec::decode_body(body)?,
                (b'E', 1) => execution.externals = codec::decode_body(body)?,
                (b'P', 1) => execution.parent = codec::decode_body(body)?,
                (b'R', 1) => execution.requests = codec::decode_body(body)?,
                (b'M', 1) => execution.visible = codec::decode_body(body)?,
                (b'H', 1) => execution.pauses = codec::decode_body(body)?,
                (b'B', 1) => execution.builds = codec::decode_body(body)?,
                (b'V', 1) => execution.versioning = codec::decode_body(body)?,
                (b'U', 1) => execution.updates = codec::decode_body(body)?,
                (b'Z', 1) => execution.resets = codec::decode_body(body)?,
                (b'N', 1) => execution.nexus = codec::decode_body(body)?,
                (b'K', 1) => execution.skipping = codec::decode_body(body)?,
                (b'L', 1) => execution.claim = codec::decode_body(body)?,
                (b'Y', 1) => execution.external_payloads = codec::decode_body(body)?,
                (kind, version) => return Err(CodecError::Version { kind, version }),
            }
        }
        Ok(execution)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workflow::execution::Pauses;
    use everlog_types::key::WorkflowKey;

    fn execution() -> Execution {
        Execution::fresh(WorkflowKey::new(&"namespace".into(), "workflow").run("run"))
    }

    #[test]
    fn only_non_default_parts_are_stored() {
        let mut execution = execution();
        let without = execution.encode();
        execution.pauses =
            Pauses { workflow: None, activity_types: [("Charge".to_owned(), 1)].into() }.into();
        let with = execution.encode();
        assert!(with.starts_with(&without) && with.len() > without.len());
        assert_eq!(Execution::decode(&with).expect("it decodes"), execution);
        execution.pauses = Pauses::default().into();
        assert_eq!(Execution::decode(&without).expect("it decodes"), execution);
    }

    #[test]
    fn a_part_of_a_later_release_is_rejected() {
        for (name, version) in [(b'!', 1), (b'W', 2)] {
            let mut bytes = execution().encode();
            codec::append_part(&mut bytes, name, version, &1_u8);
            let rejected = Execution::decode(&bytes);
            assert!(
                matches!(rejected, Err(CodecError::Version { kind, version: it }) if (kind, it) == (name, version))
            );
        }
    }
}
