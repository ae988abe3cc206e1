//! The two saved states that make up a group.
//!
//! The group's consumer holds the whole state. If that state is large, most saves write only the changes
//! since, to a note. The note names the state that it belongs to, so writing the whole state again outdates
//! the note in the same step.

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
    pub(super) fn write(&self, consumers: &Consumers, group: &Named, next: Sequence) -> Result<(), Error> {
        match self {
            Self::Whole(bytes) => group.save_snapshot(next, bytes),
            Self::Changes(bytes) => consumers.get_or_add(&group.changes_name())?.save_snapshot(next, bytes),
        }
    }
}

/// Like [`Named::load_snapshot`], but for a group, this returns the state merged with its saved changes. For
/// the note that holds such changes, it returns `None`.
pub(crate) fn load(consumers: &Consumers, named: &Named) -> Result<Option<(Sequence, Vec<u8>)>, Error> {
    if named.is_changes() {
        return Ok(None);
    }
    // Read the changes before the whole state. If the group saves a whole state in between, that state
    // includes the changes, and `merge` rejects them because they belong to an older state.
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

/// Rolls back the saved state of a group that isn't loaded. The group forgets the events from `end` on, and
/// the leases that it has given out so far count only for the events before `end`.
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
    // `sealed` rolls back every state that is ahead of `end`, unless it can't decode that state. In that
    // case, keep the bytes, and roll back only the sequence that is saved with them.
    if next > end {
        group.save_snapshot(end, &state)?;
    }
    Ok(())
}
