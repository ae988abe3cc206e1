//! Lets a replica whose stream doesn't open continue with what is intact, and fetch the rest.
//!
//! Nothing is erased. If the replica then lacks what its checkpoint covers, [`Site::open`] takes its vote.

use std::io;

use disruptor_engine::{Error, Sequence};
use disruptor_journal::Error as JournalError;
use disruptor_journal::tools::Truncation;

use super::checkpoint::Checkpoint;
use super::message::Past;
use super::store::Site;

/// Whether the events from `end` on are also in this replica's log, or on another voter.
fn has_other_copy(checkpoint: &Checkpoint, end: Option<Sequence>) -> bool {
    let applied = &checkpoint.applied;
    if applied.last.is_none() {
        // Only a stream that came with events of its own has some that no log has brought.
        return matches!(checkpoint.past, Past::Nothing | Past::Raft(_));
    }
    let is_in_log = end >= Some(applied.next);
    is_in_log || applied.members.1.voting().any(|(voter, _)| voter != checkpoint.replica)
}

impl Site {
    /// Moves the cause of this error out of the way. Returns the error if it isn't damage, or if the damaged
    /// files may be the only copy.
    pub(super) fn heal(
        &self,
        error: Error,
        checkpoint: &Checkpoint,
        say: &mut dyn FnMut(String),
    ) -> io::Result<()> {
        let (path, truncation) = match &error {
            Error::Journal(JournalError::Damaged(damage)) => (&damage.path, self.plan_truncation()?),
            Error::Damaged { path, .. } => (path, None),
            _ => return Err(io::Error::other(error)),
        };
        if !has_other_copy(checkpoint, truncation.as_ref().map(Truncation::end)) {
            return Err(io::Error::other(error));
        }
        let reason = format!("{} is damaged", path.display());
        let Some(truncation) = truncation else { return self.set_aside(&reason, say).map(drop) };
        let end = truncation.end();
        truncation.apply().map_err(io::Error::other)?;
        say(format!(
            "{reason}, so this replica gets the events from {end} on again; it keeps the old ones as *.cut"
        ));
        Ok(())
    }

    /// Returns `None` if the journal has no intact beginning, or the damage is in another one.
    fn plan_truncation(&self) -> io::Result<Option<Truncation>> {
        match Truncation::plan(&self.directory.join("journal"), None) {
            Ok(truncation) => Ok(truncation.damage().is_some().then_some(truncation)),
            Err(JournalError::Damaged(_) | JournalError::NoJournal { .. }) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Applied, Id, Member, Members};

    /// Replica 1 has applied the events below 10.
    fn checkpoint(voters: &[u64]) -> Checkpoint {
        let member = |id: &u64| (*id, Member { disk: *id, name: id.to_string() });
        let last = Some(Id { term: 1, leader: 1, index: 5 });
        let members = (last, Members::of_voters(voters.iter().map(member).collect()));
        let applied = Applied { last, members, next: 10, ..Applied::default() };
        Checkpoint { replica: 1, applied, ..Checkpoint::default() }
    }

    #[test]
    fn the_only_copy_of_an_event_is_never_cut_off() {
        assert!(has_other_copy(&checkpoint(&[1, 2, 3]), None));
        assert!(has_other_copy(&checkpoint(&[1]), Some(10)));
        assert!(!has_other_copy(&checkpoint(&[1]), Some(9)));
        assert!(!has_other_copy(&checkpoint(&[1]), None));
        assert!(has_other_copy(&Checkpoint::default(), None));
        assert!(!has_other_copy(&Checkpoint { past: Past::Local, ..Checkpoint::default() }, Some(0)));
    }
}
