//! An entry of a shard's Raft log: the decisions of one tick, grouped by entity.
//!
//! Entries are stored, so the meaning of their bytes must never change.

use std::iter::repeat;

use everlog_types::time::Time;

use crate::{
    activity::ActivityRecord,
    base::{
        audit::{AuditEvent, Envelope},
        codec::{self, CodecError},
        rows::Row,
        token::{TaskToken, TokenTask},
    },
    deployment::format_20,
    entity::{Entity, quarantine::QuarantineCommand},
    standalone::record::StandaloneRecord,
    workflow::{
        draft::DraftCommand,
        execution::SentWith,
        history_rows,
        record::{Change, InternalRecord, Record},
    },
};

pub use super::Part;

/// The changes that a shard proposes together.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// When it was proposed.
    pub at: Time,
    pub parts: Vec<Part>,
    /// Not part of [`Entry::encode`]: they are stored in an [`Envelope`] that wraps it.
    pub audit_events: Vec<AuditEvent>,
}

/// An encoded part. Its entity is framed separately, so that it is known even if the body cannot be
/// decoded.
#[derive(Debug)]
pub struct Frame<'a> {
    pub entity: Entity,
    pub body: &'a [u8],
}

pub const ENTRY_KIND: u8 = b'E';
const ENTRY_VERSION: u8 = 1;

impl Entry {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = codec::encode(ENTRY_KIND, ENTRY_VERSION, &self.at);
        bytes.reserve(self.parts.iter().map(Part::expected_bytes).sum());
        for part in &self.parts {
            codec::append_framed(&mut bytes, &part.entity());
            codec::append_framed(&mut bytes, part);
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Entry, CodecError> {
        let (at, frames) = Entry::frames(bytes)?;
        let parts =
            frames.iter().map(|frame| Part::decode(frame.body)).collect::<Result<_, _>>()?;
        Ok(Entry { at, parts, audit_events: Vec::new() })
    }

    /// Splits an entry into its proposal time and its encoded parts.
    pub fn frames(bytes: &[u8]) -> Result<(Time, Vec<Frame<'_>>), CodecError> {
        let body = codec::body(ENTRY_KIND, ENTRY_VERSION, bytes)?;
        let (at, mut rest) = body.split_at_checked(size_of::<Time>()).ok_or(CodecError::Short)?;

        let mut frames = Vec::new();
        while !rest.is_empty() {
            let entity = codec::decode_body(codec::take_framed(&mut rest)?)?;
            frames.push(Frame { entity, body: codec::take_framed(&mut rest)? });
        }
        Ok((codec::decode_body(at)?, frames))
    }

    /// The changes to workflow runs.
    pub fn of_runs(&self) -> impl Iterator<Item = &Change> {
        self.parts
            .iter()
            .flat_map(|part| if let Part::Workflow(changes) = part { &changes[..] } else { &[] })
    }
}

/// The history rows that any entry of a shard's log writes if it applies. Skips what cannot be
/// decoded.
pub fn derive_history(payload: &[u8]) -> Vec<Row> {
    let entry = Envelope::open(payload).map_or(payload, |(_, entry)| entry);
    if let Ok(QuarantineCommand::Delete { entry, .. }) = QuarantineCommand::decode(entry) {
        return derive_history(&entry);
    }

    let mut rows = Vec::new();
    let mut add = |key, value| rows.push((key, value));

    if let Ok(DraftCommand::Extend { run, records, .. }) = DraftCommand::decode(entry) {
        history_rows::for_each_row(&run, &records, &mut add);
    }
    for frame in Entry::frames(entry).into_iter().flat_map(|(_, frames)| frames) {
        let Ok(Part::Workflow(changes)) = Part::decode(frame.body) else { continue };
        for change in changes {
            history_rows::for_each_row(&change.run, &change.records, &mut add);
        }
    }
    rows
}

impl Part {
    pub fn decode(body: &[u8]) -> Result<Part, CodecError> {
        match format_20::change(body) {
            Some(change) => Ok(Part::Deployment(change)),
            None => codec::decode_body(body),
        }
    }

    /// An estimate of the encoded size that is cheap to compute, so that large events are copied
    /// only once.
    fn expected_bytes(&self) -> usize {
        /// Keys, framing and a typical internal record.
        const OVERHEAD_BYTES: usize = 512;
        /// The variant and the length of an event.
        const RECORD_HEADER_BYTES: usize = size_of::<u32>() + size_of::<u64>();

        let Part::Workflow(changes) = self else { return 0 };
        let events = changes.iter().flat_map(|change| &change.records).flat_map(Record::events);
        OVERHEAD_BYTES + events.map(|event| event.bytes.len() + RECORD_HEADER_BYTES).sum::<usize>()
    }

    /// Tokens for the activity attempts and the polled workflow tasks whose starts this part
    /// records. They serve to return a task, not to complete it.
    pub fn started_tasks(&self) -> Vec<TaskToken> {
        let mut tokens = Vec::new();
        if let Part::Workflow(changes) = self {
            for (run, record) in
                changes.iter().flat_map(|change| repeat(&change.run).zip(&change.records))
            {
                if let Record::Internal(InternalRecord::Activity(
                    scheduled_event_id,
                    ActivityRecord::Started { attempt, start },
                )) = record
                {
                    let task = TokenTask::Activity {
                        scheduled_event_id: *scheduled_event_id,
                        attempt: *attempt,
                        activity_id: String::new(),
                        started: start.time,
                        request_id: start.request_id.clone(),
                        generation: 0,
                        lease: None,
                    };
                    tokens.push(TaskToken { run: run.clone(), task });
                } else if let Record::Internal(InternalRecord::TaskStarted(Some(start))) = record
                    && start.task.sent_with == SentWith::Poll
                {
                    tokens.push(start.task.token(run.clone()));
                }
            }
        } else if let Part::Standalone(changes) = self {
            for (run, record) in
                changes.iter().flat_map(|change| repeat(&change.run.run).zip(&change.records))
            {
                if let StandaloneRecord::Activity(steps) = record
                    && let [ActivityRecord::Started { attempt, start }] = &steps[..]
                {
                    let task = TokenTask::StandaloneActivity {
                        attempt: *attempt,
                        started: start.time,
                        request_id: start.request_id.clone(),
                        generation: 0,
                        lease: None,
                    };
                    tokens.push(TaskToken { run: run.clone(), task });
                }
            }
        }
        tokens
    }
}
