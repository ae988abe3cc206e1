//! A place between two messages of a channel.

use disruptor_engine::fields::Fields;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

/// A place between two messages of a channel: the number of earlier messages, the time of the last one, and a
/// hash of them all. The number alone doesn't identify the place, because a sender that was restored uses the
/// same numbers again for other messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The number of earlier messages.
    #[serde(rename = "next")]
    pub(crate) message_count: u64,
    /// When the sender logged the call that sent the last message, in nanoseconds since 1970.
    pub(crate) time: u64,
    /// Covers the times and the bytes of all earlier messages.
    pub(crate) hash: u64,
}

impl Position {
    /// Returns the position after one more message. `input` is the message's bytes, and `time` is when the
    /// sender logged the call that sent it.
    pub(crate) fn after(self, time: u64, input: &[u8]) -> Self {
        // The previous hash and the time form the seed, so the new hash covers all messages so far.
        Self { message_count: self.message_count + 1, time, hash: XxHash64::oneshot(self.hash ^ time, input) }
    }

    pub(crate) fn encode(self, into: &mut Vec<u8>) {
        for field in [self.message_count, self.time, self.hash] {
            into.extend(field.to_le_bytes());
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { message_count: fields.u64()?, time: fields.u64()?, hash: fields.u64()? })
    }

    /// Encodes this position as text, for the `causation` field of the last message before the position.
    pub(crate) fn to_causation(self) -> String {
        let last_message_number = self.message_count - 1;
        format!("message:{last_message_number}/{:x}/{:x}", self.time, self.hash)
    }

    /// Reverses `to_causation`. The position lies after the message, so its count is the number plus 1.
    pub(crate) fn from_causation(causation: &str) -> Option<Self> {
        let (number, rest) = causation.strip_prefix("message:")?.split_once('/')?;
        let (time, hash) = rest.split_once('/')?;
        Some(Self {
            message_count: number.parse::<u64>().ok()?.checked_add(1)?,
            time: u64::from_str_radix(time, 16).ok()?,
            hash: u64::from_str_radix(hash, 16).ok()?,
        })
    }
}
