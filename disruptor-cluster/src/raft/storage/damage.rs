//! Examines a damaged replica's files, and takes the last resort on them. Nothing is erased. Everything here
//! waits for the disk.

use std::io;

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
    /// For a journal: its gap, or `None` if it has none. An error means that too little is left to tell.
    pub(crate) gap: Result<Option<Gap>, ()>,
}

impl Site {
    pub(crate) fn diagnose(&self, damage: &Damage) -> io::Result<Diagnosis> {
        let part = Part::of(&self.directory, damage);
        let checkpoint = self.checkpoint()?;
        let gap = match part.journal(&self.directory) {
            Some(journal) => repair::find_gap(&journal, damage).map_err(drop),
            None => Ok(None),
        };
        Ok(Diagnosis { part, checkpoint, gap })
    }

    /// Drops the damaged part of the replica, as the last resort. `is_recovery` says that an operator has
    /// allowed the loss. Returns what was done, as the rest of a log message after "this replica".
    pub(crate) fn give_up(&self, diagnosis: &Diagnosis, is_recovery: bool) -> io::Result<String> {
        let path = match &diagnosis.part {
            Part::Events => return self.cut(is_recovery),
            // A catch-up copies the leader's timers only into an empty stream, so the whole stream must go.
            // The stream stays in a recovery, where it may have the most events. It also stays if the
            // checkpoint is blank, because the replica's own log then has all timers.
            Part::Timers if !is_recovery && !diagnosis.checkpoint.is_blank() => return self.begin_again(),
            Part::Timers => self.directory.join("timers"),
            Part::DeadLetters => self.directory.join("dead"),
            Part::Consumer(name) => self.directory.join("consumers").join(name),
        };
        // First take a new id, which gives up the vote. Nothing else would show later that the part is
        // missing. A replica with a blank checkpoint keeps its id: its log brings the part back, and may have
        // entries that a majority needs.
        if !diagnosis.checkpoint.is_blank() {
            self.write_checkpoint(&diagnosis.checkpoint.renewed())?;
        }
        files::remove_witness(&path)?;
        if !path.exists() {
            return Ok("does without it until it has caught up".to_owned());
        }
        Ok(format!("does without it until it has caught up; it is now in {}", move_aside(&path)?.display()))
    }

    /// Cuts the journal at its damage, or moves the whole stream aside if a cut isn't enough. Returns what
    /// was done, as `give_up` does.
    ///
    /// If the cut journal lacks events that the checkpoint covers, [`Site::open`] gives the replica a new id,
    /// so the replica loses its vote.
    fn cut(&self, may_lose_oldest: bool) -> io::Result<String> {
        let journal = self.directory.join("journal");
        let truncation = match Truncation::plan(&journal, None) {
            Err(JournalError::Damaged(_) | JournalError::NoJournal { .. }) => return self.begin_again(),
            Err(JournalError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return self.begin_again();
            }
            planned => planned.map_err(io::Error::other)?,
        };
        // The oldest events are lost if the damage is a missing file that sorts before the cut segment.
        let (cut_segment, _) = truncation.place();
        let has_lost_oldest =
            truncation.damage().is_some_and(|damage| *damage.path < *cut_segment && !damage.path.exists());
        if has_lost_oldest && !may_lose_oldest {
            return self.begin_again();
        }
        let end = truncation.end();
        truncation.apply().map_err(io::Error::other)?;
        Ok(format!("gets the events from {end} on again; it keeps the old ones as *.cut"))
    }

    /// Moves the whole stream aside, so that the replica is empty when it next opens. Returns what was done,
    /// as `give_up` does.
    fn begin_again(&self) -> io::Result<String> {
        Ok(format!("is fetched again; the old one is in {}", move_aside(&self.directory)?.display()))
    }
}
