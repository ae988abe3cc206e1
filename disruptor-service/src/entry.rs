//! The entries of a service's log. `docs/reference/formats.md` specifies them.

use disruptor_engine::Event;
use disruptor_journal::Sequence;

use crate::fields::Fields;

const PREFIX: &str = "service.";
const TICK: &str = "service.tick";
const HASHES: &str = "service.hashes";
const SNAPSHOT: &str = "service.snapshot";
const SNAPSHOT_HASH: &str = "service.snapshot-hash";
const VERSION: &str = "service.version";

/// Returns true if an event of a service's log is one of the service's own entries, rather than a call.
#[must_use]
pub fn is_internal(event: &Event<'_>) -> bool {
    event.has_fields() && event.kind().is_some_and(|kind| kind.starts_with(PREFIX))
}

/// An entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry<'a> {
    Call {
        input: &'a [u8],
        has_id: bool,
    },
    /// Advances the time, so that timers fire while no calls arrive.
    Tick,
    /// The hashes that the leader computed for the replies and outputs of earlier entries.
    Hashes(&'a [u8]),
    /// Makes every replica take a snapshot at the same sequence.
    Snapshot,
    SnapshotHash(SnapshotHash),
    /// Switches all later entries to this version.
    Version(u32),
}

/// The hash of the states in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotHash {
    /// The first sequence that the snapshot doesn't include.
    pub(crate) next: Sequence,
    /// The version of the build that saved the states. Builds with different versions may save different bytes.
    pub(crate) build: u32,
    pub(crate) hash: u64,
}

impl<'a> Entry<'a> {
    /// Returns `None` for an entry that this build doesn't know.
    #[inline]
    pub(crate) fn decode(event: &Event<'a>) -> Option<Self> {
        let input = event.payload();
        if !event.has_fields() {
            return Some(Self::Call { input, has_id: false });
        }
        let mut fields = Fields(input);
        Some(match event.kind().filter(|kind| kind.starts_with(PREFIX)) {
            None => Self::Call { input, has_id: event.id().is_some() },
            Some(TICK) => Self::Tick,
            Some(HASHES) => Self::Hashes(input),
            Some(SNAPSHOT) => Self::Snapshot,
            Some(SNAPSHOT_HASH) => Self::SnapshotHash(SnapshotHash {
                next: fields.i64()?,
                build: fields.u32()?,
                hash: fields.u64()?,
            }),
            Some(VERSION) => Self::Version(fields.u32()?),
            Some(_) => return None,
        })
    }

    /// Returns the kind and the payload of the entry's event.
    pub(crate) fn encode(&self) -> (Option<&'static str>, Vec<u8>) {
        match *self {
            Self::Call { input, .. } => (None, input.to_vec()),
            Self::Tick => (Some(TICK), Vec::new()),
            Self::Hashes(hashes) => (Some(HASHES), hashes.to_vec()),
            Self::Snapshot => (Some(SNAPSHOT), Vec::new()),
            Self::SnapshotHash(SnapshotHash { next, build, hash }) => (
                Some(SNAPSHOT_HASH),
                [&next.to_le_bytes()[..], &build.to_le_bytes(), &hash.to_le_bytes()].concat(),
            ),
            Self::Version(version) => (Some(VERSION), version.to_le_bytes().to_vec()),
        }
    }
}
