//! The messages between the main process and a stage process.
//!
//! A frame has two lengths of 8 bytes each, a message in JSON, and a payload. Nothing here is stored.

use std::any::Any;
use std::io::{self, Read, Write};
use std::time::Duration;

use disruptor_engine::fields::Fields;
use disruptor_journal::Sequence;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::base::declaration::{Declaration, StageInfo};
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::Identity;
use crate::base::status::Warning;
use crate::handler::follow_up::FollowUpCall;
use crate::ring::plan::Basis;
use crate::stored::timers::{Due, Offer};

/// Changes whenever a message or the header of a slot changes.
const PROTOCOL: u32 = 5;

const LENGTHS_BYTES: usize = 16;

/// The first message of a stage process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// See [`describe_build`].
    pub(crate) build: String,
    /// The stages that the process can run.
    pub(crate) stages: Vec<usize>,
}

/// Returns a text that describes this build. All processes of a service must have the same text.
///
/// The text omits how the stages depend on each other, and the event's layout. `disruptor-ipc` compares both.
pub(crate) fn describe_build<D: Declaration>(version: u32) -> String {
    let describe = |stage: &StageInfo| {
        let by_key = stage.shard_key.map_or(String::new(), |key| format!(", by {key}"));
        format!("{} ({:?}{by_key})", stage.name, stage.kind)
    };
    let stages: Vec<_> = D::STAGES.iter().map(describe).collect();
    format!("`{}` version {version} with the stages {} (protocol {PROTOCOL})", D::NAME, stages.join(", "))
}

/// A message from the main process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Down {
    /// The stage process runs a different build from the main process.
    Refused {
        build: String,
    },
    /// The payload is a worker's part of the snapshot.
    Saved {
        stage: String,
    },
    /// The ring exists, and all parts of the snapshot have been sent.
    Start(Box<Start>),
    Status(Status),
    Identity(Identity),
    /// The answer to [`Up::RenewLease`]: the time that the lease has left, or `None` if it was refused.
    Lease(Option<Duration>),
    /// The payload is an encoded query.
    Ask {
        id: u64,
        worker: usize,
        name: String,
    },
}

/// What a stage process needs to create its stages.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) ring: String,
    pub(crate) stages: Vec<usize>,
    pub(crate) basis: Basis,
    pub(crate) status: Status,
    /// Whether effects run only during a [lease](crate::ring::lease).
    pub(crate) needs_lease: bool,
}

/// What effects need to know about the main process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) leads: bool,
    pub(crate) is_live: bool,
    pub(crate) is_stopping: bool,
    /// True once this run is a [side run](crate::ring::side_run). The process must then join the other run,
    /// too.
    pub(crate) is_aside: bool,
    pub(crate) has_side_run: bool,
    /// For each effect: its position, and whether the effect is missing from the leader's build.
    pub(crate) effects: Vec<(Sequence, bool)>,
}

/// A message from a stage process. `worker` and `effect` are indices in the
/// [`Ports`](crate::ring::ports::Ports).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Up {
    /// The stages have loaded their states, and wait for slots.
    Ready,
    Failed(#[serde(with = "FailureFields")] Failure),
    /// The payload has encoded outputs.
    Outputs {
        worker: usize,
    },
    Timers {
        worker: usize,
        due: Due,
        first_timer: i64,
        count: usize,
    },
    Offer {
        worker: usize,
        offer: Offer,
    },
    Warning(Warning),
    /// An effect has a call to handle, and its lease has expired.
    RenewLease,
    /// The effect has run for the calls below `next`, and has made these follow-up calls.
    Position {
        effect: usize,
        next: Sequence,
        follow_ups: Vec<FollowUpCall>,
    },
    EffectError {
        effect: usize,
        #[serde(with = "FailureFields")]
        failure: Failure,
    },
    /// The payload is the next chunk of the worker's part of the snapshot.
    StateChunk {
        worker: usize,
    },
    /// The worker's part of the snapshot is complete, or can't be saved.
    State {
        worker: usize,
        pause: Duration,
        error: Option<String>,
    },
    /// An effect has seen every call before the snapshot.
    Effect {
        effect: usize,
        is_in_batch: bool,
    },
    /// The payload is the query's encoded result.
    Answer {
        id: u64,
        outcome: Result<Sequence, QueryError>,
    },
}

/// Decodes a query, runs it on a state, and encodes its result.
pub(crate) type RunQuery = fn(&dyn Any, &[u8]) -> Result<Vec<u8>, QueryError>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum QueryError {
    Invalid(String),
    Panicked(String),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Failure")]
struct FailureFields {
    kind: FailureKind,
    stage: Option<String>,
    sequence: Option<Sequence>,
    reason: String,
    is_refusal: bool,
    is_answered: bool,
    /// A stage process has no log.
    #[serde(skip)]
    is_log_closed: bool,
}

/// Appends a frame: the length of the JSON and that of the payload in 8 bytes each, then the message as JSON,
/// and then the payload.
pub(crate) fn put(into: &mut Vec<u8>, message: &impl Serialize, payload: &[u8]) {
    let start = into.len();
    // The length of the JSON is filled in below, once it is known.
    into.extend([0; 8]);
    into.extend((payload.len() as u64).to_le_bytes());
    serde_json::to_writer(&mut *into, message).expect("a message has no map and no float");
    let json_length = (into.len() - start - LENGTHS_BYTES) as u64;
    into[start..start + 8].copy_from_slice(&json_length.to_le_bytes());
    into.extend_from_slice(payload);
}

/// Writes a frame.
pub(crate) fn write(mut to: impl Write, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
    let mut frame = Vec::new();
    put(&mut frame, message, payload);
    to.write_all(&frame)
}

/// Reads a frame, and blocks until it is complete. Returns its message and its payload.
pub(crate) fn read<M: DeserializeOwned>(mut from: impl Read) -> io::Result<(M, Vec<u8>)> {
    // A corrupt length must not cause a large allocation, so the buffer grows only as bytes arrive.
    let mut read_bytes = |length: u64| {
        let mut bytes = Vec::new();
        let bytes_read = from.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes_read as u64 == length {
            Ok(bytes)
        } else {
            Err(io::Error::from(io::ErrorKind::UnexpectedEof))
        }
    };
    let header = read_bytes(LENGTHS_BYTES as u64)?;
    // Each `u64()` takes the next length from the header. The header is complete, so neither returns `None`.
    let mut lengths = Fields(&header);
    let json = read_bytes(lengths.u64().unwrap_or(0))?;
    let payload = read_bytes(lengths.u64().unwrap_or(0))?;
    Ok((serde_json::from_slice(&json)?, payload))
}

/// Returns the JSON and the payload of the first frame, and advances `bytes` past that frame. If the frame is
/// incomplete, returns `None` and leaves `bytes` as it is.
pub(crate) fn take<'a>(bytes: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut fields = Fields(bytes);
    let json_length = usize::try_from(fields.u64()?).ok()?;
    let payload_length = usize::try_from(fields.u64()?).ok()?;
    let frame = (fields.take(json_length)?, fields.take(payload_length)?);
    *bytes = fields.0;
    Some(frame)
}
