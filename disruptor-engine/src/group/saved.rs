//! The two saved states that make up a consumer group.
//!
//! The whole state is saved as the snapshot of a named consumer. If that state is large, most saves write
//! only the changes since the last whole save, to a note. The note has the hash of the whole state that it
//! belongs to, so writing a new whole state outdates the note without a second write.

use disruptor_runtime::Sequence;

use super::stored;
use crate::Error;
use crate::registry::{Consumers, Named};

/// What a save writes.
#[derive(Debug)]
pub(super) enum Save {
    Whole(Vec<u8>),
    Changes(Vec<u8>),
}

impl Save {
    /// Saves the bytes together with the sequence `next`. A group is stored in the snapshots of two
    /// consumers: `group` holds the whole state, and a second consumer exists only to hold the changes.
    pub(super) fn write(&self, consumers: &Consumers, group: &Named, next: Sequence) -> Result<(), Error> {
        match self {
            Self::Whole(bytes) => group.save_snapshot(next, bytes),
            Self::Changes(bytes) => consumers.get_or_add(&group.changes_name())?.save_snapshot(next, bytes),
        }
    }
}

/// Returns a consumer's saved state and the sequence that was saved with it, like [`Named::load_snapshot`].
///
/// A group is stored as two consumers: one holds its whole state, and the other holds the later changes.
/// - For the first, this returns the whole state with the changes merged in.
/// - For the second, this returns `None`.
pub(crate) fn load(consumers: &Consumers, named: &Named) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    if named.is_changes_note() {
        return Ok(None);
    }
    // A new whole state may be saved between the two reads, so read `changes` first. The new state then
    // already includes `changes`, and `merge` returns `None` because they belong to the old state.
    let changes = match consumers.changes_of(named) {
        Some(holder) => holder.load_snapshot()?,
        None => None,
    };
    let Some((next, whole)) = named.load_snapshot()? else { return Ok(None) };
    if let Some((changes_next, changes)) = changes
        && let Some(merged) = stored::merge(&whole, &changes)
    {
        return Ok(Some((changes_next, merged)));
    }
    Ok(Some((next, whole)))
}

/// Rolls back the saved state of a group that isn't in memory, so that it forgets the events from `end` on.
///
/// New events will reuse those sequences, and an old lease must not acknowledge them. So the leases given out
/// so far stay valid only for the events before `end`.
pub(crate) fn roll_back(consumers: &Consumers, group: &Named, end: Sequence) -> Result<(), Error> {
    let (saved_end, state) = match load(consumers, group) {
        Ok(Some(saved)) => saved,
        // The group reports its damage when it is loaded.
        Ok(None) | Err(Error::Damaged { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    if let Some(rolled_back) = stored::rolled_back(&state, saved_end, end) {
        return group.save_snapshot(end, &rolled_back);
    }
    // Here, `state` either needs no change, or can't be decoded. If it is ahead of `end`, it does need a
    // change, so it must be undecodable.
    if saved_end > end {
        // Keep the bytes, and roll back only the sequence that is saved with them.
        group.save_snapshot(end, &state)?;
    }
    Ok(())
}
