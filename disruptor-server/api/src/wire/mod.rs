//! The frames that a client and a service exchange over the WebSocket `GET …/connect`.
//! `docs/reference/protocol.md` describes the protocol.
//!
//! ```
//! use disruptor_api::wire::{Frame, Frames};
//!
//! let mut message = Vec::new();
//! Frame::Call { number: 0, input: b"5" }.encode(&mut message);
//! Frame::Call { number: 1, input: b"7" }.encode(&mut message);
//! assert_eq!(Frames::new(&message).last(), Some(Ok(Frame::Call { number: 1, input: b"7" })));
//! ```

#[cfg(test)]
mod check;
#[cfg(test)]
mod tests;

use std::convert::Infallible;

/// As a query's `after`, makes the query see every call that was answered before, on any server.
pub const LINEARIZABLE: i64 = -2;

/// As a query's `after`, lets the server answer from its own state, which may lag.
pub const STALE: i64 = -1;

/// The version of the protocol.
pub const VERSION: u16 = 2;

/// The silence of a hello that ends after `since`.
pub const DEFAULT_SILENCE_MILLIS: u32 = 2_000;

/// The number of queries that a connection runs at the same time.
pub const MAX_QUERIES: usize = 256;

/// Every server accepts messages of this size. Its welcome may allow larger ones.
pub const MIN_MESSAGE_BYTES: usize = 64 << 10;

/// The status of a reply whose payload is the service's reply, and not a problem.
pub const OK: u16 = 200;

/// The size of the field with which each frame begins. It holds the number of bytes that follow it.
const LENGTH_BYTES: usize = 4;

const HELLO: u8 = 1;
const CALL: u8 = 2;
const QUERY: u8 = 3;
const ACK: u8 = 4;
const RESUME: u8 = 5;
const RECEIVED: u8 = 6;
const LEAVE: u8 = 7;
const CANCEL: u8 = 8;
const BINARY_CALL: u8 = 9;
const WELCOME: u8 = 129;
const REPLY: u8 = 130;
const ANSWER: u8 = 131;
const ERROR: u8 = 132;
const SESSION: u8 = 133;
const MESSAGE: u8 = 134;
const HEARTBEAT: u8 = 135;
const CLOSED: u8 = 136;

/// Stands for a hello without `since`, or without a last reply. No log has this sequence.
const NEVER: i64 = i64::MIN;

/// Stands for a session or a count that isn't known.
const UNKNOWN: u64 = u64::MAX;

/// One frame. A WebSocket message holds any number of whole frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Frame<'a> {
    /// The client's first frame.
    Hello {
        /// The highest version that the client speaks.
        version: u16,
        /// A random number that the client keeps across its connections.
        client: u128,
        /// A sequence that the client had seen in a welcome or a reply before it first sent its oldest
        /// unanswered call. `None` if it has never sent any of its unanswered calls.
        since: Option<i64>,
        /// The client gives up a connection that is silent for this long, so it needs heartbeats more often.
        silence_millis: u32,
        /// The latest call that has succeeded. A service that lacks it refuses the hello.
        last_reply: Option<LastReply>,
    },
    /// A call.
    Call {
        /// Ascends with each call of the client, and stays the same if the call is sent again.
        number: u64,
        /// What the body of `POST …/call` would be.
        input: &'a [u8],
    },
    /// A query.
    Query {
        /// Any number. The answer repeats it.
        number: u64,
        /// The query waits until the state includes this sequence. -1 doesn't wait. See also [`LINEARIZABLE`].
        after: i64,
        /// How long the server waits for the result.
        timeout_millis: u32,
        /// The query's name, which is empty for the query without a name. At most 65,535 bytes.
        name: &'a str,
        /// What the body of `POST …/query` would be.
        body: &'a [u8],
    },
    /// Lets the service forget replies, and renews the client's credit.
    Ack {
        /// The client needs no reply to a call with a lower number.
        below: u64,
    },
    /// Asks for a session. It directly follows the hello, in the same message.
    Resume {
        /// `None` until a server has named the client's session.
        session: Option<u64>,
        /// The number of messages that the client has received.
        received: u64,
        /// The `time` of the last one, or 0.
        time: u64,
    },
    /// Lets the service drop messages, and answers a heartbeat.
    Received {
        /// The number of messages that the client has received.
        below: u64,
    },
    /// Closes the session.
    Leave,
    /// The server's first frame.
    Welcome {
        /// The version that the connection uses.
        version: u16,
        /// The number of a call must be below the last acknowledgement plus this.
        credit: u32,
        /// The size of the largest message that the server accepts.
        max_message_bytes: u32,
        /// A sequence for the `since` of a later hello.
        sequence: i64,
        /// JSON with the shapes of a [binary call](Self::BinaryCall)'s input and reply, or empty.
        types: &'a [u8],
    },
    /// The final outcome of a call.
    Reply(Outcome<'a>),
    /// The outcome of a query.
    Answer(Outcome<'a>),
    /// Why the server closes the connection.
    Error {
        /// A [`Refusal`](crate::Refusal) as JSON.
        problem: &'a [u8],
    },
    /// Names the client's session. It directly follows the welcome, in the same message.
    Session {
        /// The session's id.
        session: u64,
        /// After this long without a frame, either side ends the connection.
        silence_millis: u32,
    },
    /// A private message.
    Message {
        /// Counts the session's messages from 0.
        number: u64,
        /// The log entry that has sent it.
        sequence: i64,
        /// That entry's time, in nanoseconds since 1970.
        time: u64,
        /// JSON.
        payload: &'a [u8],
    },
    /// Shows that the server is there, and asks the client of a session for a sign of life.
    Heartbeat {
        /// A sequence for the `since` of a later hello.
        sequence: i64,
    },
    /// Takes the place of [`Session`](Self::Session) if the client's session is over. It also comes
    /// when the session ends during the connection.
    Closed {
        /// The number of messages after those that the `Resume` frame counts as received, if the service
        /// knows it.
        missed: Option<u64>,
        /// `left`, `expired`, `overflow`, `lost` or `unknown`.
        reason: &'a [u8],
    },
    /// Ends a query without an answer, unless that is on its way.
    Cancel {
        /// The number of the query.
        number: u64,
    },
    /// A call whose input and reply are postcard instead of JSON. A connection has either these calls or
    /// the others.
    BinaryCall {
        /// As in a [`Call`](Self::Call).
        number: u64,
        /// A value of the service's input type.
        input: &'a [u8],
    },
    /// A frame of a later version.
    Unknown {
        /// A kind that no other variant has.
        kind: u8,
        /// All bytes after the kind.
        fields: &'a [u8],
    },
}

/// A call that has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastReply {
    /// The number that the client gave the call.
    pub number: u64,
    /// The sequence in its reply.
    pub sequence: i64,
}

/// The outcome of a call or a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome<'a> {
    /// The number of the call or the query.
    pub number: u64,
    /// The status that the same request would get over HTTP.
    pub status: u16,
    /// As [`Reply::sequence`](crate::Reply::sequence), or -1 unless the status is [`OK`].
    pub sequence: i64,
    /// JSON: the service's reply if the status is [`OK`], and otherwise a [`Refusal`](crate::Refusal).
    pub payload: &'a [u8],
}

impl<'a> Outcome<'a> {
    /// Creates the outcome of a request that has succeeded.
    #[inline]
    #[must_use]
    pub fn reply(number: u64, sequence: i64, payload: &'a [u8]) -> Self {
        Self { number, status: OK, sequence, payload }
    }

    /// Creates the outcome of a request that has failed.
    #[must_use]
    pub fn problem(number: u64, status: u16, payload: &'a [u8]) -> Self {
        Self { number, status, sequence: -1, payload }
    }
}

/// Appends byte strings. Unlike a loop, this lets the compiler see each constant length.
macro_rules! put {
    ($into:ident: $($bytes:expr),+) => {{ $($into.extend_from_slice(&$bytes[..]);)+ }};
}

impl<'a> Frame<'a> {
    /// Appends the frame to a message.
    ///
    /// # Panics
    /// If the frame has 4 GiB or more, or a query's name has more than 65,535 bytes.
    #[inline]
    pub fn encode(&self, into: &mut Vec<u8>) {
        let Ok(()) = self.encode_with(into, |_| Ok::<_, Infallible>(()));
    }

    /// Like [`encode`](Self::encode), and lets `extend` append to the frame's last field, which saves a copy.
    ///
    /// # Errors
    /// Returns the error of `extend`. The message is then unchanged.
    #[inline(always)]
    pub fn encode_with<E>(
        &self,
        into: &mut Vec<u8>,
        extend: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = into.len();
        put!(into: [0; LENGTH_BYTES]);
        match *self {
            Self::Hello { version, client, since, silence_millis, last_reply } => {
                let LastReply { number, sequence } =
                    last_reply.unwrap_or(LastReply { number: 0, sequence: NEVER });
                put!(into: [HELLO], version.to_le_bytes(), client.to_le_bytes());
                put!(into: since.unwrap_or(NEVER).to_le_bytes(), silence_millis.to_le_bytes());
                put!(into: number.to_le_bytes(), sequence.to_le_bytes());
            }
            Self::Call { number, input } => put!(into: [CALL], number.to_le_bytes(), input),
            Self::BinaryCall { number, input } => put!(into: [BINARY_CALL], number.to_le_bytes(), input),
            Self::Query { number, after, timeout_millis, name, body } => {
                let name_bytes = u16::try_from(name.len()).expect("a name has at most 65,535 bytes");
                put!(into: [QUERY], number.to_le_bytes(), after.to_le_bytes(), timeout_millis.to_le_bytes());
                put!(into: name_bytes.to_le_bytes(), name.as_bytes(), body);
            }
            Self::Ack { below } => put!(into: [ACK], below.to_le_bytes()),
            Self::Welcome { version, credit, max_message_bytes, sequence, types } => {
                put!(into: [WELCOME], version.to_le_bytes(), credit.to_le_bytes());
                put!(into: max_message_bytes.to_le_bytes(), sequence.to_le_bytes());
                if !types.is_empty() {
                    put!(into: (types.len() as u32).to_le_bytes(), types);
                }
            }
            Self::Reply(outcome) | Self::Answer(outcome) => {
                let Outcome { number, status, sequence, payload } = outcome;
                into.push(if matches!(self, Self::Reply(_)) { REPLY } else { ANSWER });
                put!(into: number.to_le_bytes(), status.to_le_bytes(), sequence.to_le_bytes(), payload);
            }
            Self::Error { problem } => put!(into: [ERROR], problem),
            Self::Resume { session, received, time } => {
                put!(into: [RESUME], session.unwrap_or(UNKNOWN).to_le_bytes(), received.to_le_bytes());
                put!(into: time.to_le_bytes());
            }
            Self::Received { below } => put!(into: [RECEIVED], below.to_le_bytes()),
            Self::Leave => into.push(LEAVE),
            Self::Cancel { number } => put!(into: [CANCEL], number.to_le_bytes()),
            Self::Session { session, silence_millis } => {
                put!(into: [SESSION], session.to_le_bytes(), silence_millis.to_le_bytes());
            }
            Self::Message { number, sequence, time, payload } => {
                put!(into: [MESSAGE], number.to_le_bytes(), sequence.to_le_bytes(), time.to_le_bytes(), payload);
            }
            Self::Heartbeat { sequence } => put!(into: [HEARTBEAT], sequence.to_le_bytes()),
            Self::Closed { missed, reason } => {
                put!(into: [CLOSED], missed.unwrap_or(UNKNOWN).to_le_bytes(), reason)
            }
            Self::Unknown { kind, fields } => put!(into: [kind], fields),
        }
        extend(into).inspect_err(|_| into.truncate(start))?;
        let length = u32::try_from(into.len() - start - LENGTH_BYTES).expect("a frame has less than 4 GiB");
        into[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }

    /// Ignores bytes after the last field of a frame without a payload, so that later versions can add fields.
    #[inline(always)]
    fn decode(kind: u8, mut rest: &'a [u8]) -> Result<Self, Fault> {
        macro_rules! take {
            ($type:ty, $field:literal) => {{
                let (bytes, after) = rest.split_first_chunk().ok_or(Fault::Short { kind, field: $field })?;
                rest = after;
                <$type>::from_le_bytes(*bytes)
            }};
        }
        let frame = match kind {
            HELLO => {
                let (version, client) = (take!(u16, "version"), take!(u128, "client"));
                let since = Some(take!(i64, "since")).filter(|since| *since != NEVER);
                let (silence_millis, number, sequence) = if rest.is_empty() {
                    (DEFAULT_SILENCE_MILLIS, 0, NEVER)
                } else {
                    (take!(u32, "silence"), take!(u64, "last number"), take!(i64, "last sequence"))
                };
                let last_reply = (sequence != NEVER).then_some(LastReply { number, sequence });
                Self::Hello { version, client, since, silence_millis, last_reply }
            }
            CALL => Self::Call { number: take!(u64, "number"), input: rest },
            BINARY_CALL => Self::BinaryCall { number: take!(u64, "number"), input: rest },
            QUERY => {
                let (number, after) = (take!(u64, "number"), take!(i64, "after"));
                let (timeout_millis, name_bytes) = (take!(u32, "timeout"), take!(u16, "name length"));
                let (name, body) =
                    rest.split_at_checked(name_bytes.into()).ok_or(Fault::Short { kind, field: "name" })?;
                let name = str::from_utf8(name).map_err(|_| Fault::Name)?;
                Self::Query { number, after, timeout_millis, name, body }
            }
            ACK => Self::Ack { below: take!(u64, "below") },
            WELCOME => Self::Welcome {
                version: take!(u16, "version"),
                credit: take!(u32, "credit"),
                max_message_bytes: take!(u32, "max message"),
                sequence: take!(i64, "sequence"),
                types: {
                    let bytes = if rest.is_empty() { 0 } else { take!(u32, "types length") };
                    rest.get(..bytes as usize).ok_or(Fault::Short { kind, field: "types" })?
                },
            },
            REPLY | ANSWER => {
                let (number, status) = (take!(u64, "number"), take!(u16, "status"));
                let outcome = Outcome { number, status, sequence: take!(i64, "sequence"), payload: rest };
                if kind == REPLY { Self::Reply(outcome) } else { Self::Answer(outcome) }
            }
            ERROR => Self::Error { problem: rest },
            RESUME => Self::Resume {
                session: Some(take!(u64, "session")).filter(|session| *session != UNKNOWN),
                received: take!(u64, "received"),
                time: take!(u64, "time"),
            },
            RECEIVED => Self::Received { below: take!(u64, "below") },
            LEAVE => Self::Leave,
            CANCEL => Self::Cancel { number: take!(u64, "number") },
            SESSION => {
                Self::Session { session: take!(u64, "session"), silence_millis: take!(u32, "silence") }
            }
            MESSAGE => {
                let (number, sequence) = (take!(u64, "number"), take!(i64, "sequence"));
                Self::Message { number, sequence, time: take!(u64, "time"), payload: rest }
            }
            HEARTBEAT => Self::Heartbeat { sequence: take!(i64, "sequence") },
            CLOSED => {
                Self::Closed { missed: Some(take!(u64, "missed")).filter(|it| *it != UNKNOWN), reason: rest }
            }
            kind => Self::Unknown { kind, fields: rest },
        };
        // Only the frames with a payload use what is left.
        let _ = rest;
        Ok(frame)
    }

    /// Returns the number that identifies the frame's kind on the wire.
    #[must_use]
    pub fn kind(&self) -> u8 {
        match self {
            Self::Hello { .. } => HELLO,
            Self::Call { .. } => CALL,
            Self::BinaryCall { .. } => BINARY_CALL,
            Self::Query { .. } => QUERY,
            Self::Ack { .. } => ACK,
            Self::Welcome { .. } => WELCOME,
            Self::Reply(_) => REPLY,
            Self::Answer(_) => ANSWER,
            Self::Error { .. } => ERROR,
            Self::Resume { .. } => RESUME,
            Self::Received { .. } => RECEIVED,
            Self::Leave => LEAVE,
            Self::Cancel { .. } => CANCEL,
            Self::Session { .. } => SESSION,
            Self::Message { .. } => MESSAGE,
            Self::Heartbeat { .. } => HEARTBEAT,
            Self::Closed { .. } => CLOSED,
            Self::Unknown { kind, .. } => *kind,
        }
    }
}

/// Iterates over the frames of a message. It ends after the first error.
#[derive(Clone, Debug)]
pub struct Frames<'a> {
    message: &'a [u8],
    offset: usize,
}

impl<'a> Frames<'a> {
    /// Starts at the first frame.
    #[inline]
    #[must_use]
    pub fn new(message: &'a [u8]) -> Self {
        Self::at(message, 0)
    }

    /// Continues at an [offset](Self::offset) that an earlier iterator has reached.
    #[inline]
    #[must_use]
    pub fn at(message: &'a [u8], offset: usize) -> Self {
        Self { message, offset }
    }

    /// Returns the byte of the message at which the next frame begins.
    #[inline]
    #[must_use]
    pub fn offset(&self) -> usize {
        self.offset
    }

    #[inline(always)]
    fn split(rest: &'a [u8]) -> Result<(Frame<'a>, usize), Fault> {
        let (length, rest) = rest.split_first_chunk().ok_or(Fault::NoLength { bytes: rest.len() })?;
        let length = u32::from_le_bytes(*length) as usize;
        let frame = rest.get(..length).ok_or(Fault::Cut { length, bytes: rest.len() })?;
        let (kind, fields) = frame.split_first().ok_or(Fault::Empty)?;
        Ok((Frame::decode(*kind, fields)?, LENGTH_BYTES + length))
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<Frame<'a>, Malformed>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let offset = self.offset;
        let split = Self::split(self.message.get(offset..).filter(|rest| !rest.is_empty())?);
        self.offset = split.as_ref().map_or(self.message.len(), |(_, bytes)| offset + bytes);
        Some(split.map(|(frame, _)| frame).map_err(|fault| Malformed { offset, fault }))
    }
}

/// Why bytes aren't a frame. It prints as the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{fault}")]
pub struct Malformed {
    offset: usize,
    fault: Fault,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Fault {
    #[error("a frame's length has {LENGTH_BYTES} bytes, but the message has only {bytes} more")]
    NoLength { bytes: usize },
    #[error("the frame's length is {length}, but the message has only {bytes} more bytes")]
    Cut { length: usize, bytes: usize },
    #[error("the frame's length is 0, so it has no kind")]
    Empty,
    #[error("the frame of kind {kind} ends within its `{field}`")]
    Short { kind: u8, field: &'static str },
    #[error("the query's name isn't UTF-8")]
    Name,
}

impl Malformed {
    /// Returns the byte of the message at which the frame begins.
    #[must_use]
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns how to correct the frame.
    #[must_use]
    pub fn help(&self) -> &'static str {
        match self.fault {
            Fault::NoLength { .. } | Fault::Cut { .. } | Fault::Empty => {
                "begin each frame with the number of its remaining bytes as a little-endian u32, and put only \
                 whole frames into a message"
            }
            Fault::Short { .. } => "send all fields that docs/reference/protocol.md lists for this kind",
            Fault::Name => "send the query's name as UTF-8, after its length in bytes",
        }
    }
}
