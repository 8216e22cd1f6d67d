//! Encoding of log entries and of Raft metadata.
//!
//! Entries use a hand-written format, because their payload is already bytes and they are on the
//! path of every request. Everything else is small and rare, and is stored as a version byte
//! followed by bincode.

use bincode::Options as _;
use bytes::Bytes;
use openraft::{
    EntryPayload,
    type_config::alias::{EntryOf, LogIdOf},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    CodecError, Key, metadata,
    types::{Payload, Types},
    wal::record::Head,
};

const VERSION: u8 = 1;
/// Maximum size of a bincode value: a vote, log id, membership, watermark or checksum.
const BYTES_MAX: u64 = 1 << 20;

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;
const ENCRYPTED: u8 = 3;

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_as(VERSION, value)
}

pub(crate) fn encode_as<T: Serialize>(version: u8, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut out = vec![version];
    options().serialize_into(&mut out, value).map_err(CodecError::Malformed)?;
    Ok(out)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_as(VERSION, bytes)
}

pub(crate) fn decode_as<T: DeserializeOwned>(version: u8, bytes: &[u8]) -> Result<T, CodecError> {
    options().deserialize(versioned(version, bytes)?).map_err(CodecError::Malformed)
}

/// Encodes the fields of an entry that the record header lacks: version, kind, the leader's node id
/// and the payload.
pub(crate) fn encode_entry(
    head: &Head,
    entry: &EntryOf<Types>,
    key: Option<Key>,
    out: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let mut put = |kind: u8| {
        out.extend_from_slice(&[VERSION, kind]);
        out.extend_from_slice(&entry.log_id.leader_id.node_id.to_le_bytes());
    };

    match &entry.payload {
        EntryPayload::Blank => put(BLANK),
        EntryPayload::Normal(payload) => {
            let sealed = key
                .map(|key| key.seal(&associated_data(head), &payload.bytes))
                .transpose()
                .map_err(CodecError::Encryption)?;
            put(if sealed.is_some() { ENCRYPTED } else { NORMAL });
            out.extend_from_slice(sealed.as_deref().unwrap_or(&payload.bytes));
        }
        EntryPayload::Membership(membership) => {
            put(MEMBERSHIP);
            options()
                .serialize_into(out, &metadata::Membership::from(membership))
                .map_err(CodecError::Malformed)?;
        }
    }
    Ok(())
}

pub(crate) fn decode_entry(
    head: &Head,
    body: &[u8],
    key: Option<Key>,
) -> Result<EntryOf<Types>, CodecError> {
    let (&kind, rest) = versioned(VERSION, body)?.split_first().ok_or(CodecError::Short)?;
    let (node_id, rest) = rest.split_first_chunk().ok_or(CodecError::Short)?;
    let leader_id = openraft::impls::leader_id_adv::LeaderId {
        term: head.term,
        node_id: u64::from_le_bytes(*node_id),
    };

    let payload = match kind {
        BLANK if rest.is_empty() => EntryPayload::Blank,
        ENCRYPTED => {
            let opened = key.and_then(|key| key.open(&associated_data(head), rest));
            EntryPayload::Normal(Payload::new(opened.ok_or(CodecError::OtherKey)?))
        }
        NORMAL if key.is_none() => EntryPayload::Normal(Payload::new(Bytes::copy_from_slice(rest))),
        MEMBERSHIP => {
            let membership: metadata::Membership =
                options().deserialize(rest).map_err(CodecError::Malformed)?;
            EntryPayload::Membership(membership.try_into().map_err(CodecError::Membership)?)
        }
        _ => return Err(CodecError::UnknownKind(kind)),
    };
    Ok(EntryOf::<Types> { log_id: LogIdOf::<Types> { leader_id, index: head.index }, payload })
}

/// The associated data that binds an encrypted payload to its position in the log.
fn associated_data(head: &Head) -> Vec<u8> {
    [head.group, head.term, head.index].map(u64::to_le_bytes).concat()
}

fn versioned(version: u8, bytes: &[u8]) -> Result<&[u8], CodecError> {
    match bytes.split_first() {
        Some((&found, rest)) if found == version => Ok(rest),
        Some((&other, _)) => Err(CodecError::Version(other)),
        None => Err(CodecError::Short),
    }
}

fn options() -> impl bincode::Options {
    bincode::DefaultOptions::new()
        .with_fixint_encoding()
        .reject_trailing_bytes()
        .with_limit(BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::{Membership, type_config::alias::VoteOf};

    use super::*;
    use crate::{tests::golden::check, types::Member, wal::record::Kind};

    /// One payload of every kind.
    fn payloads() -> [EntryPayload<Payload, Membership<u64, Member>>; 3] {
        let member = Member { peer_address: "peer:1".to_owned(), api_address: "api:2".to_owned() };
        let nodes: BTreeMap<u64, Member> = [(1, member.clone()), (2, member)].into();
        let configs = vec![[1].into(), [1, 2].into()];
        let membership = Membership::new(configs, nodes).expect("a membership");
        [
            EntryPayload::Blank,
            EntryPayload::Normal(Payload::new("some bytes")),
            EntryPayload::Membership(membership),
        ]
    }

    #[test]
    fn malformed_records_are_errors() {
        let head = Head { group: 1, kind: Kind::Entry, term: 3, index: 9 };
        for body in [&[][..], &[9, 1], &[1, 7, 0, 0, 0, 0, 0, 0, 0, 0], &[1, 1, 0]] {
            assert!(decode_entry(&head, body, None).is_err(), "{body:?}");
        }
        assert!(decode::<u64>(&[1, 2, 3]).is_err());
    }

    #[test]
    fn entries_and_metadata_match_the_golden_file() {
        let leader_id = openraft::impls::leader_id_adv::LeaderId { term: 3, node_id: 2 };
        let log_id = LogIdOf::<Types> { leader_id, index: 9 };
        let head = Head { group: 1, kind: Kind::Entry, term: 3, index: 9 };
        let mut bodies = Vec::new();
        for payload in payloads() {
            let mut body = Vec::new();
            encode_entry(&head, &EntryOf::<Types> { log_id, payload }, None, &mut body)
                .expect("it encodes");
            bodies.push(body);
        }
        // The values stored in vote records, purge records and watermarks.
        let vote = VoteOf::<Types>::new_committed(3, 2);
        bodies.push(encode(&metadata::Vote::from(vote)).expect("it encodes"));
        bodies.push(encode(&Some(metadata::LogId::from(log_id))).expect("it encodes"));

        let golden = check("bodies-1.bin", &bincode::serialize(&bodies).expect("it encodes"));
        let bodies: Vec<Vec<u8>> = bincode::deserialize(&golden).expect("a list");
        for (payload, body) in payloads().into_iter().zip(&bodies) {
            let entry = EntryOf::<Types> { log_id, payload };
            assert_eq!(decode_entry(&head, body, None).expect("it decodes"), entry);
        }
        assert_eq!(
            VoteOf::<Types>::from(decode::<metadata::Vote>(&bodies[3]).expect("it decodes")),
            vote
        );
        let decoded: Option<metadata::LogId> = decode(&bodies[4]).expect("it decodes");
        assert_eq!(decoded.map(LogIdOf::<Types>::from), Some(log_id));
    }

    #[test]
    fn the_golden_encrypted_entry_is_readable() {
        let leader_id = openraft::impls::leader_id_adv::LeaderId { term: 3, node_id: 2 };
        let log_id = LogIdOf::<Types> { leader_id, index: 9 };
        let head = Head { group: 1, kind: Kind::Entry, term: 3, index: 9 };
        let entry =
            EntryOf::<Types> { log_id, payload: EntryPayload::Normal(Payload::new("some bytes")) };
        let (key, mut body) = (Some(Key([1; 32])), Vec::new());
        encode_entry(&head, &entry, key, &mut body).expect("it encodes");
        let golden = crate::tests::golden::read("encrypted-entry-1.bin", &body);
        assert_eq!(decode_entry(&head, &golden, key).expect("it decodes"), entry);
    }
}
