//! Converts log entries to slots. The result depends only on the log and the operator's decisions.

use std::ops::Range;

use disruptor_journal::Sequence;

use crate::declaration::Declaration;
use crate::entry::{Entry, Origin};
use crate::failure::{Failure, FailureKind};
use crate::isolation::Guard;
use crate::manifest::UNRECORDED;
use crate::slot::{Header, Slot};

/// A position in the log, with the time and the version that apply there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// The sequence of the next entry.
    pub(crate) next: Sequence,
    /// The latest time of all earlier entries, in nanoseconds since 1970.
    pub(crate) time: u64,
    pub(crate) version: u32,
}

impl Cursor {
    pub(crate) const START: Self = Self { next: 0, time: 0, version: 1 };
}

pub(crate) struct Sequencer<D: Declaration> {
    pub(crate) cursor: Cursor,
    /// See [`Manifest::strict_from`](crate::manifest::Manifest::strict_from).
    pub(crate) strict_from: Sequence,
    /// The entries that get [`Header::CHECKED`]: those that the leader names, and those whose outputs are stored.
    pub(crate) checked: Range<Sequence>,
    pub(crate) handled_below: Sequence,
    /// The highest version that this build implements.
    build: u32,
    /// The skipped inputs, in ascending order.
    skipped: Vec<Sequence>,
    /// An event that no stage has seen.
    initial: D::Event,
    /// Runs the code that decodes the inputs.
    guard: Guard,
}

impl<D: Declaration> Sequencer<D> {
    pub(crate) fn new(cursor: Cursor, build: u32, skipped: Vec<Sequence>, guard: Guard) -> Self {
        Self {
            cursor,
            strict_from: UNRECORDED,
            checked: 0..0,
            handled_below: 0,
            build,
            skipped,
            initial: D::event(),
            guard,
        }
    }

    /// Returns the header of a slot that isn't in the log.
    pub(crate) fn marker(&self) -> Header {
        let Cursor { next, time, version } = self.cursor;
        Header { sequence: next - 1, time, timer: 0, version, flags: 0 }
    }

    /// Fills a slot with the entry that was written at `time`. After an error, the slot's header is stale.
    #[inline(always)]
    pub(crate) fn fill(
        &mut self,
        slot: &mut Slot<D::Event>,
        (sequence, time): (Sequence, u64),
        entry: Entry<'_>,
    ) -> Result<(), Failure> {
        let flags = match entry {
            Entry::Call { input, has_id, .. } if self.skipped.binary_search(&sequence).is_err() => {
                let decoded = self.guard.run(sequence, FailureKind::Input, || {
                    // In a replay, the call may land in a different slot, so no data from the slot's previous
                    // call may remain.
                    D::reset(&mut slot.event, &self.initial);
                    D::decode_input(&mut slot.event, input)
                });
                match decoded {
                    Ok(Ok(())) if has_id => Header::CALL | Header::FROM_CLIENT | Header::HAS_ID,
                    Ok(Ok(())) if entry.is_from_client() => Header::CALL | Header::FROM_CLIENT,
                    Ok(Ok(())) => Header::CALL,
                    Ok(Err(error)) => return Err(undecodable(sequence, &error)),
                    Err(panic) => return Err(undecodable(sequence, &panic)),
                }
            }
            Entry::Call { .. } | Entry::Tick => Header::TICK,
            Entry::Version(version) => {
                check_version(version, self.build).map_err(|failure| failure.at(sequence))?;
                self.cursor.version = self.cursor.version.max(version);
                0
            }
            Entry::Hashes(_) | Entry::Snapshot | Entry::SnapshotHash(_) => 0,
        };
        self.cursor.next = sequence + 1;
        self.cursor.time = self.cursor.time.max(time);
        let rules = match self.strict_from {
            0 => Header::STRICT | Header::ALL_STRICT,
            from if sequence >= from => Header::STRICT,
            _ => 0,
        };
        let is_checked = sequence < self.handled_below || self.checked.contains(&sequence);
        let checked = if is_checked { Header::CHECKED } else { 0 };
        slot.header = Header { flags: flags | rules | checked | Header::ENTRY, ..self.marker() };
        match entry {
            Entry::Call { origin: Origin::Timer { timer, .. }, .. } => {
                (slot.header.timer, slot.header.flags) = (timer, slot.header.flags | Header::SCHEDULED);
            }
            Entry::Call { origin: Origin::Connection(_), .. } => slot.header.flags |= Header::FROM_CONNECTION,
            _ => {}
        }
        Ok(())
    }
}

/// Fails if the log has switched to a version that this build doesn't implement.
pub(crate) fn check_version(version: u32, build: u32) -> Result<(), Failure> {
    if version <= build {
        return Ok(());
    }
    let reason = format!("the log was upgraded to version {version}, and this build has version {build}");
    Err(Failure::new(FailureKind::Version, reason))
}

#[cold]
fn undecodable(sequence: Sequence, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Input, format!("the input can't be decoded: {error}")).at(sequence)
}
