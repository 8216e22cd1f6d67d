//! The calls that were made, which can be made again on a fresh cluster, all or some.
//!
//! What the server gave away the first time (run ids, task tokens) is other the second time. So each call keeps what
//! its answer gave away, and a repetition replaces the old values by the new ones wherever they were used.

use std::{
    collections::HashMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;
use prost::Message;
use prost_reflect::{DynamicMessage, Value};
use tonic::Status;

use super::{SETTINGS, health::Health, is_suspicious, known::learned, method::Method};
use crate::{api::Api, cluster::Cluster, unique::Rng};

/// What is left when this is over is shown.
const SHRINK_LIMIT: Duration = Duration::from_secs(600);
const SHOWN_CHARS_MAX: usize = 1500;
/// Shorter values occur by chance.
const REPLACED_BYTES_MIN: usize = 12;
/// A field that no message has.
const UNKNOWN_FIELD: &[u8] = b"\xfa\xff\xff\xff\x0f\x03new";

/// How a message is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wire {
    Plain,
    /// Each field and each key of a map two times, as the format allows.
    Twice,
    /// With a field that a later version may have.
    Newer,
}

impl Wire {
    pub(super) fn any(rng: &mut Rng) -> Self {
        match rng.below(20) {
            0 => Self::Twice,
            1 => Self::Newer,
            _ => Self::Plain,
        }
    }

    fn write(self, message: &DynamicMessage) -> Vec<u8> {
        let mut bytes = message.encode_to_vec();
        match self {
            Self::Plain => {}
            Self::Twice => bytes.extend_from_within(..),
            Self::Newer => bytes.extend_from_slice(UNKNOWN_FIELD),
        }
        bytes
    }
}

/// A call and what came of it.
#[derive(Clone, Debug)]
pub struct Said {
    number: usize,
    pub(super) method: Method,
    message: DynamicMessage,
    wire: Wire,
    pub(super) rejection: Option<Status>,
    pub(super) learned: Vec<(String, Value)>,
}

impl fmt::Display for Said {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_string(&self.message).unwrap_or_else(|_| format!("{:?}", self.message));
        let shown: String = json.chars().take(SHOWN_CHARS_MAX).collect();
        let bytes = self.message.encoded_len();
        write!(to, "{} {} ({bytes} bytes, {:?}): {shown}", self.number, self.method.name, self.wire)?;
        match &self.rejection {
            Some(status) => write!(to, "\n    -> {:?}: {}", status.code(), status.message()),
            None => write!(to, "\n    -> accepted"),
        }
    }
}

/// Makes a call at the node whose turn it is.
pub(super) async fn say(
    api: &Api,
    number: usize,
    method: Method,
    message: DynamicMessage,
    wire: Wire,
) -> Said {
    let answer = method.call(api.channel(number), wire.write(&message)).await;
    let (rejection, learned) = match answer {
        Ok(answer) => (None, learned(&answer)),
        Err(status) => (Some(status), Vec::new()),
    };
    if let Some(status) = rejection.as_ref().filter(|status| is_suspicious(status)) {
        println!("call {number}, {}: {:?}: {}", method.name, status.code(), status.message());
    }
    Said { number, method, message, wire, rejection, learned }
}

/// Leaves out calls for as long as what is left still does harm.
pub(super) async fn shrink(mut scenario: Vec<Said>) -> Result<Vec<Said>> {
    let until = Instant::now() + SHRINK_LIMIT;
    println!("{} calls are repeated", scenario.len());
    if !harms(&scenario).await? {
        println!("the same calls, one after the other, do no harm");
        return Ok(scenario.split_off(scenario.len().saturating_sub(super::CALLS_AT_ONCE)));
    }
    let mut piece = scenario.len().div_ceil(2);
    while piece > 0 && Instant::now() < until {
        // What came last is the most likely to do harm, so the search begins in front.
        let mut at = 0;
        while at < scenario.len() && Instant::now() < until {
            let mut rest = scenario.clone();
            rest.drain(at..(at + piece).min(scenario.len()));
            if !rest.is_empty() && harms(&rest).await? {
                scenario = rest;
                println!("{} calls are left", scenario.len());
            } else {
                at += piece;
            }
        }
        piece /= 2;
    }
    Ok(scenario)
}

/// Whether these calls leave a fresh cluster other than well, or unable to start again.
async fn harms(scenario: &[Said]) -> Result<bool> {
    let mut cluster = Cluster::start_with(&SETTINGS).await?;
    let (api, mut health) = (cluster.api()?, Health::new(&cluster).await?);
    let mut replaced = HashMap::new();
    for said in scenario {
        let mut message = said.message.clone();
        replace(&mut message, &replaced);
        let again = say(&api, said.number, said.method.clone(), message, said.wire).await;
        for ((_, old), (_, new)) in said.learned.iter().zip(&again.learned) {
            if let Some(old) = bytes(old).filter(|old| old.len() >= REPLACED_BYTES_MIN) {
                replaced.insert(old.to_vec(), new.clone());
            }
        }
    }
    let fault = match health.check(&mut cluster).await {
        Ok(()) => health.kill(&mut cluster, &[1, 2, 3]).await,
        fault => fault,
    };
    // What is left of it is of no interest, and the fault is known.
    cluster.passed()?;
    Ok(fault.is_err())
}

fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::String(text) => Some(text.as_bytes()),
        Value::Bytes(bytes) => Some(bytes),
        _ => None,
    }
}

fn replace(message: &mut DynamicMessage, by: &HashMap<Vec<u8>, Value>) {
    for (_, value) in message.fields_mut() {
        replace_value(value, by);
    }
}

fn replace_value(value: &mut Value, by: &HashMap<Vec<u8>, Value>) {
    match value {
        Value::Message(inner) => replace(inner, by),
        Value::List(values) => values.iter_mut().for_each(|value| replace_value(value, by)),
        value => {
            if let Some(new) = bytes(value).and_then(|old| by.get(old)) {
                *value = new.clone();
            }
        }
    }
}
