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
/// A group is stored as two consumers. One holds its whole state, which this returns merged with the later
/// changes. The other only holds those changes, and for that consumer this returns `None`.
pub(crate) fn load(consumers: &Consumers, named: &Named) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    if named.is_changes_note() {
        return Ok(None);
    }
    // Read the changes first, so that a save between the two reads loses nothing. If that save writes a new
    // whole state, the new state already includes these changes. `merge` then rejects the changes, and the
    // new state is returned as it is.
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

/// Rolls back the saved state of a group that isn't in memory. The group forgets the events from `end` on,
/// and the leases that it has given out so far count only for the events before `end`. New events will get
/// the sequences from `end` on, and an old lease must not acknowledge them.
pub(crate) fn roll_back(consumers: &Consumers, group: &Named, end: Sequence) -> Result<(), Error> {
    let (saved_end, state) = match load(consumers, group) {
        Ok(Some(saved)) => saved,
        Ok(None) => return Ok(()),
        // The group reports its damage when it is loaded.
        Err(Error::Damaged { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    if let Some(rolled_back) = stored::rolled_back(&state, saved_end, end) {
        return group.save_snapshot(end, &rolled_back);
    }
    // `rolled_back` returns `None` if the state needs no change, or can't be decoded. A state that is ahead
    // of `end` always needs a change, so for such a state the decoding has failed.
    let is_ahead_and_undecodable = saved_end > end;
    if is_ahead_and_undecodable {
        // Keep the bytes, and roll back only the sequence that is saved with them.
        group.save_snapshot(end, &state)?;
    }
    Ok(())
}
