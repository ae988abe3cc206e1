//! The fields that version 2 adds to the hello. A server that speaks only version 1 ignores them.

use std::convert::Infallible;

use super::{Frame, HELLO, LENGTH_BYTES, NEVER};

/// The version whose hello has an [`Extension`].
pub const EXTENDED_VERSION: u16 = 2;

/// The size of the fields that every hello has: the version, the client and `since`.
const COMMON_BYTES: usize = 2 + 16 + 8;

/// The fields of a hello from [version 2](EXTENDED_VERSION) on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Extension {
    /// The client gives up a connection that is silent for this long, so it needs heartbeats more often.
    pub silence_millis: u32,
    /// The latest call that has succeeded. A service that lacks it refuses the hello.
    pub last_reply: Option<LastReply>,
}

/// A call that has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastReply {
    /// The number that the client gave the call.
    pub number: u64,
    /// The sequence in its reply.
    pub sequence: i64,
}

impl LastReply {
    /// Names a call.
    #[must_use]
    pub fn new(number: u64, sequence: i64) -> Self {
        Self { number, sequence }
    }
}

impl Extension {
    /// Creates the fields.
    #[must_use]
    pub fn new(silence_millis: u32, last_reply: Option<LastReply>) -> Self {
        Self { silence_millis, last_reply }
    }

    /// Appends a [hello](Frame::Hello) with these fields to a message.
    pub fn encode_hello(&self, client: u128, since: Option<i64>, into: &mut Vec<u8>) {
        let last = self.last_reply.unwrap_or(LastReply::new(0, NEVER));
        let hello = Frame::Hello { version: EXTENDED_VERSION, client, since };
        let Ok(()) = hello.encode_with(into, |into| {
            into.extend(self.silence_millis.to_le_bytes());
            into.extend(last.number.to_le_bytes());
            into.extend(last.sequence.to_le_bytes());
            Ok::<_, Infallible>(())
        });
    }

    /// Returns the fields of the hello with which a message begins, if it has them.
    #[must_use]
    pub fn of_hello(message: &[u8]) -> Option<Self> {
        let (length, rest) = message.split_first_chunk::<LENGTH_BYTES>()?;
        let frame = rest.get(..u32::from_le_bytes(*length) as usize)?;
        let fields = frame.strip_prefix(&[HELLO])?;
        if u16::from_le_bytes(*fields.first_chunk()?) < EXTENDED_VERSION {
            return None;
        }
        let (silence_millis, rest) = fields.get(COMMON_BYTES..)?.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let last = LastReply::new(u64::from_le_bytes(*number), i64::from_le_bytes(*rest.first_chunk()?));
        let last_reply = Some(last).filter(|last| last.sequence != NEVER);
        Some(Self::new(u32::from_le_bytes(*silence_millis), last_reply))
    }
}
