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
    // The changes are read first. If the group is saved in between, the whole state is then the newer one.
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

/// Seals the run of a group that isn't loaded, and makes the group forget the events from `end` on.
pub(crate) fn seal(consumers: &Consumers, group: &Named, end: Sequence) -> Result<(), Error> {
    let (next, bytes) = match load(consumers, group) {
        Ok(Some(saved)) => saved,
        // The group reports its damage when it is loaded.
        Ok(None) | Err(Error::Damaged { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };
    match stored::sealed(&bytes, next, end) {
        Some(sealed) => group.save_snapshot(end, &sealed),
        // The state can't be decoded, so only the sequence that is saved with it is rolled back.
        None if next > end => group.save_snapshot(end, &bytes),
        None => Ok(()),
    }
}
