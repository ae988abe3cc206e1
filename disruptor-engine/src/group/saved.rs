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
    /// Saves the bytes together with the sequence `next`. A note is stored as the snapshot of a consumer of
    /// its own, so both cases save a snapshot.
    pub(super) fn write(&self, consumers: &Consumers, group: &Named, next: Sequence) -> Result<(), Error> {
        match self {
            Self::Whole(bytes) => group.save_snapshot(next, bytes),
            Self::Changes(bytes) => consumers.get_or_add(&group.changes_name())?.save_snapshot(next, bytes),
        }
    }
}

/// Returns a consumer's saved state and the sequence that was saved with it, like [`Named::load_snapshot`].
/// For a group, the state is merged with its saved changes. If `named` is itself the note with a group's
/// changes, this returns `None`, because they count as part of the group's state.
pub(crate) fn load(consumers: &Consumers, named: &Named) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    if named.is_changes() {
        return Ok(None);
    }
    // Read the changes before the whole state, so that a save between the two reads loses nothing. A newer
    // whole state already includes these changes. `merge` then rejects them, and that state is returned.
    let changes = match consumers.changes_of(named) {
        Some(note) => note.load_snapshot()?,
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
pub(crate) fn seal(consumers: &Consumers, group: &Named, end: Sequence) -> Result<(), Error> {
    let (next, state) = match load(consumers, group) {
        Ok(Some(saved)) => saved,
        Ok(None) => return Ok(()),
        // The group reports its damage when it is loaded.
        Err(Error::Damaged { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    if let Some(rolled_back) = stored::sealed(&state, next, end) {
        return group.save_snapshot(end, &rolled_back);
    }
    // Here, the state either needs no change or can't be decoded.
    if next > end {
        // A state that is ahead of `end` always needs a change, so this one can't be decoded. Keep its bytes,
        // and roll back only the sequence that is saved with them.
        group.save_snapshot(end, &state)?;
    }
    Ok(())
}
