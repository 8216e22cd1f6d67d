//! An entry of a shard's log: what one turn has decided, entity by entity.
//!
//! Its bytes are stored, and mean the same for ever.

use std::iter::repeat;

pub use super::Part;
use crate::{
    base::{
        audit::Act,
        codec::{self, CodecError},
        time::Time,
        token::{TaskToken, TokenTask},
    },
    entity::Entity,
    standalone::record::{ActivityRecord, StandaloneRecord},
    workflow::record::{Change, InternalRecord, Record},
};

/// What a shard proposes: the changes of one turn.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// When it was proposed.
    pub at: Time,
    pub parts: Vec<Part>,
    /// They travel in an [`Envelope`](crate::base::audit::Envelope) around the bytes of the rest.
    pub acts: Vec<Act>,
}

/// A part as it lies in an entry: whom it is about can be told without decoding the rest.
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
        for part in &self.parts {
            codec::append_framed(&mut bytes, &part.entity());
            codec::append_framed(&mut bytes, part);
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Entry, CodecError> {
        let (at, frames) = Entry::frames(bytes)?;
        let parts = frames.iter().map(|frame| Part::decode(frame.body)).collect::<Result<_, _>>()?;
        Ok(Entry { at, parts, acts: Vec::new() })
    }

    /// When an entry was proposed, and its parts, none of them decoded.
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

    /// The changes of runs of workflows.
    pub fn of_runs(&self) -> impl Iterator<Item = &Change> {
        self.parts.iter().flat_map(|part| if let Part::Workflow(changes) = part { &changes[..] } else { &[] })
    }
}

impl Part {
    pub fn decode(body: &[u8]) -> Result<Part, CodecError> {
        codec::decode_body(body)
    }

    /// The attempts of activities that it starts. These tokens say enough to return a task, and not to complete it.
    pub fn started_activities(&self) -> Vec<TaskToken> {
        let mut tokens = Vec::new();
        if let Part::Workflow(changes) = self {
            for (run, record) in changes.iter().flat_map(|change| repeat(&change.run).zip(&change.records)) {
                if let Record::Internal(InternalRecord::ActivityStarted {
                    scheduled_event_id,
                    attempt,
                    start,
                }) = record
                {
                    let task = TokenTask::Activity {
                        scheduled_event_id: *scheduled_event_id,
                        attempt: *attempt,
                        activity_id: String::new(),
                        started: start.time,
                        request_id: start.request_id.clone(),
                        generation: 0,
                    };
                    tokens.push(TaskToken { run: run.clone(), task });
                }
            }
        } else if let Part::Standalone(changes) = self {
            for (run, record) in
                changes.iter().flat_map(|change| repeat(&change.run.run).zip(&change.records))
            {
                if let StandaloneRecord::Activity(ActivityRecord::Started { attempt, start, .. }) = record {
                    let (attempt, started, request_id) = (*attempt, start.time, start.request_id.clone());
                    let task = TokenTask::StandaloneActivity { attempt, started, request_id, generation: 0 };
                    tokens.push(TaskToken { run: run.clone(), task });
                }
            }
        }
        tokens
    }
}
