//! The events of a service's ring.

use disruptor_journal::Sequence;

use super::partition::Partition;
use super::stamp::Stamp;

/// A slot of the ring: the user's event, and the header that the service adds.
#[derive(Clone, Debug, Default)]
#[repr(C)]
#[non_exhaustive]
pub struct Slot<E> {
    /// What the slot holds. Stages only read the header.
    pub header: Header,
    /// The user's event. It holds stale data unless the slot [is a call](Header::is_call).
    pub event: E,
}

impl<E> Slot<E> {
    /// Creates an unused slot.
    pub fn new(event: E) -> Self {
        Self { header: Header::default(), event }
    }
}

/// Describes a slot. A slot holds a call, another entry of the log, or a marker that isn't in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Header {
    /// The entry's sequence in the log. A marker repeats the sequence of the entry before it.
    pub(crate) sequence: Sequence,
    /// Nanoseconds since 1970. The time never decreases from one slot to the next.
    pub(crate) time: u64,
    /// The timer of a scheduled call, or the index of an [identity](Self::IDENTIFIED).
    pub(crate) timer: u64,
    pub(crate) version: u32,
    pub(crate) flags: u32,
}

impl Header {
    /// The slot is an entry of the log. Only entries fire timers, because a replay doesn't see markers.
    pub(crate) const ENTRY: u32 = 1;
    pub(crate) const CALL: u32 = 1 << 1;
    /// The call has an id, so its reply is stored for retries.
    pub(crate) const HAS_ID: u32 = 1 << 2;
    pub(crate) const ENDS_BATCH: u32 = 1 << 3;
    /// The entry isn't a call, but can change a state: by firing timers, or as the event of a session.
    pub(crate) const TICK: u32 = 1 << 4;
    /// The entry holds the leader's hashes. They are queued in the ports until the collector takes them.
    pub(crate) const HASHES: u32 = 1 << 5;
    /// Every stage contributes to a snapshot after it has handled this slot.
    pub(crate) const SNAPSHOT: u32 = 1 << 6;
    /// The entry is a scheduled call. It has this flag even if it is skipped, so that its timer ends.
    pub(crate) const SCHEDULED: u32 = 1 << 7;
    /// A client made the call, so a refusal reaches someone.
    pub(crate) const FROM_CLIENT: u32 = 1 << 8;
    /// The entry isn't before [`strict_from`](crate::stored::manifest::Manifest::strict_from).
    pub(crate) const STRICT: u32 = 1 << 9;
    /// No entry of the log is before `strict_from`.
    pub(crate) const ALL_STRICT: u32 = 1 << 10;
    /// The marker asks every worker for the scheduled calls that are due by the marker's `timer`.
    pub(crate) const ASKS_FOR_CALLS: u32 = 1 << 11;
    /// The entry is a call over a connection. It has this flag even if it is skipped.
    pub(crate) const FROM_CONNECTION: u32 = 1 << 12;
    /// The entry names its client and its number. They are queued in the ports until the collector takes
    /// them.
    pub(crate) const NAMES_CLIENT: u32 = 1 << 13;
    /// A leader has handled the entry, and found that its outputs read back. Other outputs would be a
    /// divergence, which the hashes reveal.
    pub(crate) const CHECKED: u32 = 1 << 14;
    /// The entry has a caller or a session, which the ports' identities hold.
    pub(crate) const IDENTIFIED: u32 = 1 << 15;
    /// The entry changes the table of sessions, in which the change is queued.
    pub(crate) const CHANGES_SESSIONS: u32 = 1 << 16;
    /// The stages are told that the entry opens or closes a session.
    pub(crate) const SESSION_EVENT: u32 = 1 << 17;
    /// The entry says that messages were delivered. That is queued in the ports until the collector has sent
    /// them.
    pub(crate) const DELIVERY: u32 = 1 << 18;

    /// Returns true if any of these flags is set.
    #[inline(always)]
    pub(crate) fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Returns where the ports' identities hold the entry's caller and session, if it has either.
    #[inline(always)]
    pub(crate) fn identity_index(&self) -> Option<u64> {
        self.has(Self::IDENTIFIED).then_some(self.timer)
    }

    #[inline(always)]
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp::new(self.sequence, self.time)
    }

    /// Returns the entry's sequence in the log.
    #[inline(always)]
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Returns a unique key for the call, which an effect gets as its argument `effect_key`.
    #[must_use]
    pub fn effect_key(&self, partition: Option<Partition>) -> String {
        // A log that was restored from a backup gives old sequences to new calls, so the key includes `time`.
        let Self { sequence, time, timer, .. } = self;
        let key = if self.has(Self::SCHEDULED) {
            // A scheduled call can get both an old sequence and its old time, so include `timer` too.
            format!("{sequence}-{time:x}-{timer:x}")
        } else {
            format!("{sequence}-{time:x}")
        };
        match partition {
            Some(Partition { index, .. }) => format!("p{index}-{key}"),
            None => key,
        }
    }

    /// Returns true if the slot holds an input for the user's stages.
    #[inline(always)]
    #[must_use]
    pub fn is_call(&self) -> bool {
        self.has(Self::CALL)
    }

    /// Returns true for the last call of a batch that was read from the log.
    #[inline(always)]
    #[must_use]
    pub fn ends_batch(&self) -> bool {
        self.has(Self::ENDS_BATCH)
    }
}
