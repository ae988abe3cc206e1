//! The entries of a service's log. `docs/reference/formats.md` specifies them.
//!
//! Each entry is an event of the log's stream. Of the event's optional fields, the entries use `id`, `kind`,
//! `key`, `causation` and `version`.

use std::fmt::Write;

use disruptor_engine::Event;
use disruptor_engine::fields::Fields;
use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

use super::cause::Cause;
use super::position::Position;
use crate::base::identity::Caller;
use crate::base::session::{CloseReason, Session};

const PREFIX: &str = "service.";
const TICK: &str = "service.tick";
const HASHES: &str = "service.hashes";
const SNAPSHOT: &str = "service.snapshot";
const SNAPSHOT_HASH: &str = "service.snapshot-hash";
const VERSION: &str = "service.version";
const OPEN: &str = "service.session-open";
const CLOSE: &str = "service.session-close";
const RECEIVED: &str = "service.session-received";
/// A message is a call. It has a kind so that a build without channels stops at it.
const MESSAGE: &str = "service.message";
const DELIVERED: &str = "service.channel-delivered";
const RESUME: &str = "service.channel-resume";

/// A special value of an event's `version`. It marks a call from the same client as the previous entry, so
/// the call needs no other fields.
pub(crate) const SAME_CLIENT: u32 = 0xD15A_17C0;

/// An upper bound for the size of the envelope of a call without an id and a caller.
pub(crate) const ENVELOPE_BYTES: usize = 128;

/// The same for a message, which names its sender and its position.
pub(crate) const MESSAGE_ENVELOPE_BYTES: usize = 256;

/// Returns true if an event of a service's log is one of the service's own entries, rather than a call.
#[must_use]
pub fn is_internal(event: &Event<'_>) -> bool {
    // A channel's message has one of the service's own kinds, but it is a call.
    event.has_fields() && event.kind().is_some_and(|kind| kind.starts_with(PREFIX) && kind != MESSAGE)
}

/// An entry of the log.
///
/// The matches that a new kind may concern have no wildcard, so the compiler points to them. This file's test
/// points to [`decode_internal`](Self::decode_internal).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry<'a> {
    Call {
        input: &'a [u8],
        has_id: bool,
        origin: Origin,
        /// The event's `key`. A call that continues those of a client has none, and the same caller.
        caller: Option<&'a str>,
    },
    /// Advances the time, so that timers fire while no calls arrive.
    Tick,
    /// The hashes that the leader computed for the replies and outputs of earlier entries.
    Hashes(HashRecord<'a>),
    /// Makes every replica take a snapshot at the same sequence.
    Snapshot,
    SnapshotHash(SnapshotHash),
    /// Switches all later entries to this version.
    Version(u32),
    /// Opens or closes a session of this caller.
    Session(SessionEntry, Option<&'a str>),
    /// Lets the standbys drop the messages that clients have received.
    Received(&'a [u8]),
    Channel(ChannelEntry<'a>),
}

/// The leader's hashes for a range of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HashRecord<'a> {
    pub(crate) bytes: &'a [u8],
    /// Covers which calls the entries have scheduled or cancelled, and for when. A worker's time waits for
    /// its scheduled calls, so a build that expected other calls would give the logged ones other times.
    /// Entries of releases up to dd7a798a lack it.
    pub(crate) schedule_hash: Option<u32>,
}

/// An entry of a channel that isn't a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelEntry<'a> {
    /// A delivery, in the sender's log: the receiver has committed this many messages. The stages had handled
    /// the entries below `handled` by then.
    Delivered { target: &'a str, count: u64, handled: Sequence },
    /// In the receiver's log: moves an inbox, if it is at `from`.
    Resume { sender: &'a str, from: Position, to: Position },
}

impl ChannelEntry<'_> {
    /// Changes nothing. Its commit proves that its writer leads.
    pub(crate) const NOTHING: Self = Self::Delivered { target: "", count: 0, handled: 0 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SessionEntry {
    Open { client: u128 },
    Close { client: u128, session: Session, reason: CloseReason },
}

/// Who made a call. It is stored as the event's `causation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    Client,
    /// A call over a connection. Without the details, its number follows that of the previous entry.
    Connection(Option<ClientCall>),
    /// A scheduled call.
    Timer {
        /// The timer's id, XORed with the seed of its worker.
        timer: u64,
        /// True if the call was logged together with earlier ones, which may cancel it or set an earlier
        /// timer. It then counts only if its timer is still the first when they have run.
        is_tentative: bool,
    },
    /// A follow-up: the hash of the effect's id, and the call for which it ran.
    Effect(u64, Cause),
    /// A message from the service that is the call's caller, and the position after it.
    Message(Position),
}

/// A scheduled call or a follow-up call, as the leader writes it to the log.
pub(crate) struct OwnCall {
    pub(crate) origin: Origin,
    /// Nanoseconds since 1970.
    pub(crate) time: u64,
    pub(crate) input: Vec<u8>,
    /// The time of a tick that precedes the call, and fires the plain timers that are due before it.
    pub(crate) tick_before: Option<u64>,
}

/// The first of the calls that a client has sent together over a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientCall {
    pub(crate) client: u128,
    pub(crate) number: u64,
    /// The client needs no more replies below this number.
    pub(crate) acknowledged: u64,
}

impl ClientCall {
    /// Appends the call's `causation`: `client:CLIENT/NUMBER/ACKNOWLEDGED`, with the client in hexadecimal.
    pub(crate) fn encode(self, into: &mut String) {
        // Writing to a string can't fail.
        let _ = write!(into, "client:{:x}/{}/{}", self.client, self.number, self.acknowledged);
    }

    fn decode(causation: &str) -> Option<Self> {
        let (client, numbers) = causation.strip_prefix("client:")?.split_once('/')?;
        let client = u128::from_str_radix(client, 16).ok()?;
        let (number, acknowledged) = numbers.split_once('/')?;
        Some(Self { client, number: number.parse().ok()?, acknowledged: acknowledged.parse().ok()? })
    }
}

impl Origin {
    /// Parses the origin of a call from its event's `causation`, which is one of:
    /// - `timer:ID`, followed by `?` if the call is tentative
    /// - `client:CLIENT/NUMBER/ACKNOWLEDGED`
    /// - `effect:HASH/SEQUENCE/INDEX`
    ///
    /// Returns `None` for any other text. For a channel's message, use `Position::from_causation`.
    pub(crate) fn decode(causation: &str) -> Option<Self> {
        let parse_hex = |digits| u64::from_str_radix(digits, 16).ok();
        if let Some(timer) = causation.strip_prefix("timer:") {
            let is_tentative = timer.ends_with('?');
            let timer = parse_hex(timer.strip_suffix('?').unwrap_or(timer))?;
            return Some(Self::Timer { timer, is_tentative });
        }
        if let Some(call) = ClientCall::decode(causation) {
            return Some(Self::Connection(Some(call)));
        }
        let (effect, cause) = causation.strip_prefix("effect:")?.split_once('/')?;
        Some(Self::Effect(parse_hex(effect)?, Cause::parse(cause)?))
    }

    /// Returns the text for the event's `causation`. It is empty for an origin that needs no such field.
    pub(crate) fn encode(self) -> String {
        match self {
            Self::Client | Self::Connection(None) => String::new(),
            Self::Connection(Some(call)) => {
                let mut causation = String::new();
                call.encode(&mut causation);
                causation
            }
            Self::Timer { timer, is_tentative } => {
                format!("timer:{timer:x}{}", if is_tentative { "?" } else { "" })
            }
            Self::Effect(effect, Cause { sequence, index }) => {
                format!("effect:{effect:x}/{sequence}/{index}")
            }
            Self::Message(end) => end.to_causation(),
        }
    }
}

/// The hash of the states in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHash {
    /// The first sequence that the snapshot doesn't include.
    pub(crate) next: Sequence,
    /// The id of the build that saved the states. Builds with different ids may save different bytes.
    pub(crate) build: u32,
    pub(crate) hash: u64,
}

impl<'a> Entry<'a> {
    /// Returns `None` for an entry that this build doesn't know.
    #[inline]
    pub(crate) fn decode(event: &Event<'a>) -> Option<Self> {
        Self::decode_plain(event).or_else(|| Self::decode_fields(event))
    }

    /// Decodes the most frequent entries: calls that have no id, and don't name their client. Returns `None`
    /// for any other entry.
    #[inline(always)]
    pub(crate) fn decode_plain(event: &Event<'a>) -> Option<Self> {
        let origin = if !event.has_fields() {
            Origin::Client
        } else if event.only_version() == Some(SAME_CLIENT) {
            // `SAME_CLIENT` isn't a real version: the call has the previous entry's client.
            Origin::Connection(None)
        } else {
            return None;
        };
        Some(Self::Call { input: event.payload(), has_id: false, origin, caller: None })
    }

    /// Decodes an entry by its event's metadata. This is the slow path after [`Self::decode_plain`].
    #[inline(never)]
    fn decode_fields(event: &Event<'a>) -> Option<Self> {
        let payload = event.payload();
        // `key` names the caller. In a channel's message, `key` is the sending service. In any other entry,
        // `key` counts only if it names a client (a token or a user).
        let key = event.key();
        let client = key.filter(|key| Caller::is_of_client(key));
        match event.kind() {
            Some(MESSAGE) => {
                let origin = Origin::Message(Position::from_causation(event.causation()?)?);
                Some(Self::Call { input: payload, has_id: false, origin, caller: Some(key?) })
            }
            // This kind reuses the event's `version` field to store `schedule_hash`.
            Some(HASHES) => Some(Self::Hashes(HashRecord { bytes: payload, schedule_hash: event.version() })),
            Some(kind) if kind.starts_with(PREFIX) => Self::decode_internal(kind, payload, client),
            _ => Some(Self::decode_call(event, client)),
        }
    }

    /// Decodes a call that isn't a channel's message.
    #[inline]
    fn decode_call(event: &Event<'a>, caller: Option<&'a str>) -> Self {
        let has_id = event.id().is_some();
        // A call with an id always comes from a client. A call without an id may name its origin in
        // `causation`, and otherwise comes from a client too.
        let named_origin = if has_id { None } else { event.causation().and_then(Origin::decode) };
        Self::Call { input: event.payload(), has_id, origin: named_origin.unwrap_or(Origin::Client), caller }
    }

    /// Whether applying the entry can change the state of a stage.
    pub(crate) fn can_change_state(&self) -> bool {
        match self {
            Self::Call { .. } | Self::Tick | Self::Session(..) => true,
            Self::Hashes(_)
            | Self::Snapshot
            | Self::SnapshotHash(_)
            | Self::Version(_)
            | Self::Received(_)
            | Self::Channel(_) => false,
        }
    }

    pub(crate) fn concerns_channel(&self) -> bool {
        match self {
            Self::Channel(_) | Self::Call { origin: Origin::Message(_), .. } => true,
            Self::Call {
                origin: Origin::Client | Origin::Connection(_) | Origin::Timer { .. } | Origin::Effect(..),
                ..
            }
            | Self::Tick
            | Self::Hashes(_)
            | Self::Snapshot
            | Self::SnapshotHash(_)
            | Self::Version(_)
            | Self::Session(..)
            | Self::Received(_) => false,
        }
    }

    #[inline]
    pub(crate) fn is_from_client(&self) -> bool {
        matches!(self, Self::Call { origin: Origin::Client | Origin::Connection(_), .. })
    }

    /// Returns the timer of a tentative scheduled call, and `None` for any other entry.
    #[inline]
    pub(crate) fn tentative_timer(&self) -> Option<u64> {
        match *self {
            Self::Call { origin: Origin::Timer { timer, is_tentative: true }, .. } => Some(timer),
            _ => None,
        }
    }

    /// Decodes an entry that is neither a call nor `Hashes`. Returns `None` for an unknown kind or an invalid
    /// payload.
    pub(crate) fn decode_internal(kind: &str, payload: &'a [u8], caller: Option<&'a str>) -> Option<Self> {
        let mut fields = Fields(payload);
        Some(match kind {
            TICK => Self::Tick,
            SNAPSHOT => Self::Snapshot,
            SNAPSHOT_HASH => Self::SnapshotHash(SnapshotHash {
                next: fields.i64()?,
                build: fields.u32()?,
                hash: fields.u64()?,
            }),
            VERSION => Self::Version(fields.u32()?),
            OPEN => Self::Session(SessionEntry::Open { client: fields.u128()? }, caller),
            CLOSE => {
                let client = fields.u128()?;
                let session = fields.u64()?.into();
                Self::Session(
                    SessionEntry::Close { client, session, reason: CloseReason::from_code(fields.u32()?)? },
                    caller,
                )
            }
            RECEIVED => Self::Received(payload),
            DELIVERED => {
                let count = fields.u64()?;
                let handled = fields.i64()?;

                Self::Channel(ChannelEntry::Delivered {
                    target: str::from_utf8(fields.0).ok()?,
                    count,
                    handled,
                })
            }
            RESUME => {
                let from = Position::decode(&mut fields)?;
                let to = Position::decode(&mut fields)?;

                Self::Channel(ChannelEntry::Resume { sender: str::from_utf8(fields.0).ok()?, from, to })
            }
            _ => return None,
        })
    }

    pub(crate) fn caller(&self) -> Option<&'a str> {
        match *self {
            Self::Call { caller, .. } | Self::Session(_, caller) => caller,
            Self::Tick
            | Self::Hashes(_)
            | Self::Snapshot
            | Self::SnapshotHash(_)
            | Self::Version(_)
            | Self::Received(_)
            | Self::Channel(_) => None,
        }
    }

    /// Returns the kind and the payload of the entry's event. The writer must set the event's other fields,
    /// which hold the caller, the origin and `HashRecord::schedule_hash`.
    pub(crate) fn encode(&self) -> (Option<&'static str>, Vec<u8>) {
        match *self {
            Self::Call { input, origin: Origin::Message(_), .. } => (Some(MESSAGE), input.to_vec()),
            Self::Call { input, .. } => (None, input.to_vec()),
            Self::Tick => (Some(TICK), Vec::new()),
            Self::Hashes(record) => (Some(HASHES), record.bytes.to_vec()),
            Self::Snapshot => (Some(SNAPSHOT), Vec::new()),
            Self::SnapshotHash(SnapshotHash { next, build, hash }) => (
                Some(SNAPSHOT_HASH),
                [&next.to_le_bytes()[..], &build.to_le_bytes(), &hash.to_le_bytes()].concat(),
            ),
            Self::Version(version) => (Some(VERSION), version.to_le_bytes().to_vec()),
            Self::Session(SessionEntry::Open { client }, _) => (Some(OPEN), client.to_le_bytes().to_vec()),
            Self::Session(SessionEntry::Close { client, session, reason }, _) => (
                Some(CLOSE),
                [&client.to_le_bytes()[..], &session.0.to_le_bytes(), &(reason as u32).to_le_bytes()]
                    .concat(),
            ),
            Self::Received(pairs) => (Some(RECEIVED), pairs.to_vec()),
            Self::Channel(ChannelEntry::Delivered { target, count, handled }) => {
                (Some(DELIVERED), [&count.to_le_bytes(), &handled.to_le_bytes(), target.as_bytes()].concat())
            }
            Self::Channel(ChannelEntry::Resume { sender, from, to }) => {
                let mut payload = Vec::new();
                from.encode(&mut payload);
                to.encode(&mut payload);
                payload.extend_from_slice(sender.as_bytes());
                (Some(RESUME), payload)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kinds that this file defines, apart from those that need more than a payload.
    fn internal_kinds() -> Vec<&'static str> {
        let constants = include_str!("entry.rs").lines().filter(|line| line.contains(": &str = "));
        let texts = constants.filter_map(|line| line.split('"').nth(1));
        texts.filter(|kind| kind.starts_with(PREFIX) && ![PREFIX, MESSAGE, HASHES].contains(kind)).collect()
    }

    #[test]
    fn each_internal_entry_is_decoded_as_it_was_written() {
        let close = SessionEntry::Close { client: 5, session: Session(6), reason: CloseReason::Left };
        let position = Position::default();
        let examples = [
            Entry::Tick,
            Entry::Snapshot,
            Entry::SnapshotHash(SnapshotHash { next: 1, build: 2, hash: 3 }),
            Entry::Version(4),
            Entry::Session(SessionEntry::Open { client: 5 }, None),
            Entry::Session(close, None),
            Entry::Received(b"pairs"),
            Entry::Channel(ChannelEntry::Delivered { target: "a", count: 7, handled: 8 }),
            Entry::Channel(ChannelEntry::Resume { sender: "b", from: position, to: position }),
        ];
        let mut kinds = Vec::new();
        for entry in examples {
            let (kind, payload) = entry.encode();
            let kind = kind.expect("a kind");
            assert_eq!(Entry::decode_internal(kind, &payload, None), Some(entry));
            kinds.push(kind);
        }
        assert_eq!(kinds, internal_kinds(), "each kind needs an example");
    }
}
