//! Examines a damaged replica's files, and takes the last resort on them. Nothing is erased. Everything here
//! waits for the disk.
//!
//! The *last resort* drops the damaged part, when it can't be repaired from another replica. A `Site` is
//! where a replica's files are. Its *checkpoint* is a file with the replica's id, and with the last entry of
//! Raft's log that was applied to the stream's files.

use std::io;
use std::path::Path;

use disruptor_engine::{Damage, files};
use disruptor_journal::Error as JournalError;
use disruptor_journal::tools::{Gap, Truncation};

use super::site::Site;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::replication::move_aside;
use crate::replication::repair::{self, Part};

/// What the disk says about some damage.
#[derive(Clone)]
pub(crate) struct Diagnosis {
    pub(crate) part: Part,
    pub(crate) checkpoint: Checkpoint,
    /// For a journal: its gap, or `None` if it has none.
    pub(crate) gap: Result<Option<Gap>, TooDamaged>,
}

/// Too little of a journal is left to tell which events it lacks.
#[derive(Clone)]
pub(crate) struct TooDamaged;

impl Site {
    /// Finds out which part of the replica is damaged, and, if that part is a journal, which events it lacks.
    pub(crate) fn diagnose(&self, damage: &Damage) -> io::Result<Diagnosis> {
        let part = Part::of(&self.directory, damage);
        let checkpoint = self.read_checkpoint()?;
        let gap = match part.journal(&self.directory) {
            Some(journal) => match repair::find_gap(&journal, damage) {
                Ok(gap) => Ok(gap),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(TooDamaged),
                Err(error) => return Err(error),
            },
            // The timers and a consumer's files aren't journals, so they have no gap.
            None => Ok(None),
        };
        Ok(Diagnosis { part, checkpoint, gap })
    }

    /// Drops the damaged part of the replica, as the last resort. Returns what was done, as the rest of a log
    /// message after "this replica".
    ///
    /// `is_recovery` says that an operator has allowed the loss, by a recovery or by `cluster resolve`.
    pub(crate) fn give_up(&self, diagnosis: &Diagnosis, is_recovery: bool) -> io::Result<String> {
        let checkpoint = &diagnosis.checkpoint;
        match &diagnosis.part {
            Part::Events => self.give_up_events(is_recovery),
            Part::Timers => self.give_up_timers(checkpoint, is_recovery),
            Part::DeadLetters => self.move_part_aside(&self.directory.join("dead"), checkpoint),
            Part::Consumer(name) => {
                self.move_part_aside(&self.directory.join("consumers").join(name), checkpoint)
            }
        }
    }

    /// Moves the damaged timers aside, or the whole stream if the replica can get the timers back only that
    /// way. Returns what was done, for a log message.
    fn give_up_timers(&self, checkpoint: &Checkpoint, is_recovery: bool) -> io::Result<String> {
        // A blank checkpoint means that the replica has applied no entry, and knows of no events from before
        // its Raft log. So applying the log brings all timers back.
        let has_all_timers_in_log = checkpoint.is_blank();
        // In an operator's recovery, this replica might have more events than any other. So it keeps its
        // stream, even if the timers are lost.
        if is_recovery || has_all_timers_in_log {
            return self.move_part_aside(&self.directory.join("timers"), checkpoint);
        }
        // Otherwise the timers must come from the leader. The replica copies them only if its stream is empty
        // when it catches up, so the whole stream must go.
        self.move_stream_aside()
    }

    /// Moves one part of the replica aside, and keeps the rest. Returns what was done, for a log message.
    fn move_part_aside(&self, path: &Path, checkpoint: &Checkpoint) -> io::Result<String> {
        // If the replica has applied no entry yet, applying its Raft log brings the part back. So the replica
        // keeps its id and its log, which may have entries that a majority needs.
        let can_log_restore_part = checkpoint.is_blank();
        if !can_log_restore_part {
            // The replica loses data, so it must lose its vote. A new id does that. Store the id before
            // moving the part, because afterwards nothing else shows that data is missing.
            self.write_checkpoint(&checkpoint.reset_with_new_id())?;
        }
        // The witness is an empty file beside `path`, which shows that `path` was written. If it stayed,
        // `path` would count as lost.
        files::remove_witness(path)?;
        // If the damage is that the part is missing, there is nothing to move.
        if !path.exists() {
            return Ok("does without it until it has caught up".to_owned());
        }
        Ok(format!("does without it until it has caught up; it is now in {}", move_aside(path)?.display()))
    }

    /// Truncates the journal at its damage, or moves the whole stream aside if that isn't enough. Returns
    /// what was done, for a log message.
    fn give_up_events(&self, is_recovery: bool) -> io::Result<String> {
        let journal = self.directory.join("journal");
        let Some(truncation) = plan_truncation(&journal)? else {
            // The journal is missing, or too damaged to be truncated.
            if !is_recovery {
                return self.move_stream_aside();
            }
            let aside = self.replace_stream_for_recovery()?;
            return Ok(format!(
                "starts over with what Raft's log can restore; the old one is in {}",
                aside.display()
            ));
        };
        // A replica that catches up only appends events. So it must start empty to get its oldest events
        // back. The exception is an operator's recovery: this replica might have more events than any other,
        // so it keeps those that remain.
        if lacks_oldest_events(&truncation) && !is_recovery {
            return self.move_stream_aside();
        }
        let end = truncation.end();
        // If this removes events that the checkpoint covers, `Site::open` gives the replica a new id, so the
        // replica loses its vote.
        truncation.apply().map_err(io::Error::other)?;
        Ok(format!("gets the events from {end} on again; it keeps the old ones as *.cut"))
    }

    /// Moves the whole stream aside, so that the replica is empty when it next opens. Returns what was done,
    /// for a log message.
    fn move_stream_aside(&self) -> io::Result<String> {
        Ok(format!("is fetched again; the old one is in {}", move_aside(&self.directory)?.display()))
    }
}

/// Plans to truncate a journal at its damage. Returns `None` if it is missing, or too damaged for that.
fn plan_truncation(journal: &Path) -> io::Result<Option<Truncation>> {
    match Truncation::plan(journal, None) {
        Ok(truncation) => Ok(Some(truncation)),
        Err(JournalError::Damaged(_) | JournalError::NoJournal { .. }) => Ok(None),
        Err(JournalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Whether the journal has lost its oldest events, because their segment is missing or unreadable.
fn lacks_oldest_events(truncation: &Truncation) -> bool {
    // `last_segment` is the last segment that the truncation keeps.
    let (last_segment, _) = truncation.place();
    let Some(damage) = truncation.damage() else { return false };
    // The names of the segments sort from the oldest to the newest.
    *damage.path < *last_segment
}
