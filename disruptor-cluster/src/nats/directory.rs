//! What a node does to its stream's directory while the stream is closed.
//!
//! The *checkpoint* is the file in that directory with the replication state that survives a restart.
//! `REPLICATE` names the consumer whose position says which events are replicated. A replica is *blank* if it
//! has never had an event, or has no events, timers, dead letters or other consumers.

use disruptor_engine::replica::{self, Source};
use disruptor_engine::{ConsumeError, Sequence, Stream, files};

use super::node::Node;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::{REPLICATE, is_blank, move_aside};

impl Node {
    /// Opens the stream as a standby.
    pub(super) fn open(&mut self) -> Result<Stream, Error> {
        // With `share_retention`, the leader decides which events to remove.
        let mut options = self.options.clone().standby().share_retention();
        options = self.room.adjust_for_full_disk(options, &self.directory);
        if self.is_quorum() {
            // Commit an event only once it is replicated, which the consumer `REPLICATE` confirms.
            options = options.commit_after(REPLICATE);
        }
        Ok(options.open(&self.directory)?)
    }

    /// Removes the events from `to` on. They are kept in `.cut` files.
    pub(super) fn truncate(&mut self, to: Sequence) -> Result<(), Error> {
        match replica::cut(&self.directory, &self.options, to) {
            // Retention has already removed every event below `to`, so no event would remain. Start over with
            // an empty replica.
            Err(ConsumeError::Gone { .. }) => return self.reset(to),
            cut => cut?,
        }
        let journal = self.directory.join("journal");
        let kept = format!("they are kept in {}/*.cut", journal.display());
        self.host.log(&format!("the leader doesn't have this replica's events from {to} on; {kept}"));
        Ok(())
    }

    /// Moves the stream's directory aside.
    pub(super) fn set_aside(&mut self, reason: &str) -> Result<(), Error> {
        let aside = move_aside(&self.directory).map_err(|error| self.directory_error(&error))?;
        self.host.log(&format!("moved this server's replica to {}: {reason}", aside.display()));
        Ok(())
    }

    /// Returns the error for a failed operation on the stream's directory.
    pub(super) fn directory_error(&self, error: &std::io::Error) -> Error {
        Error::Place { path: self.directory.clone(), reason: error.to_string() }
    }

    /// Removes the journal and the timers of a replica with no events to keep, so that the replica can begin
    /// again at another sequence.
    fn clear(&self) -> std::io::Result<()> {
        // An earlier attempt to join may have copied the leader's timers. The copies can be stale, because
        // the leader may have fired those timers since.
        let timers = self.directory.join("timers");
        // The witness is a marker file, which says that `timers` must exist. Remove the witness first, or the
        // missing `timers` would count as lost data.
        files::remove_witness(&timers)?;
        if timers.exists() {
            std::fs::remove_file(timers)?;
        }
        // Rename the journal before removing its files. A crash could otherwise leave half of a journal in
        // place, which would count as damaged.
        std::fs::remove_dir_all(move_aside(&self.directory.join("journal"))?)
    }

    /// Creates an empty replica that starts at `first`, because the leader can't bring the existing replica
    /// up to date.
    pub(super) fn reset(&mut self, first: Sequence) -> Result<(), Error> {
        // Read the checkpoint first, because `remove_replica` may move the whole directory aside.
        let old_checkpoint = NatsCheckpoint::read_or_create(&self.directory, self.id)?;
        self.remove_replica()?;
        // `emptied` keeps the old term, so that the new replica won't follow a leader from an earlier term.
        old_checkpoint.emptied(first).write(&self.directory)?;
        let stream = self.options.clone().first_sequence(first).open(&self.directory)?;
        // Mark everything below `first` as replicated.
        Ok(Source::new(&stream, REPLICATE)?.confirm(first)?)
    }

    /// Makes way for a new replica. The existing one is cleared if it has nothing to keep, and otherwise is
    /// moved aside.
    fn remove_replica(&mut self) -> Result<(), Error> {
        let has_nothing_to_keep = !self.has_cut_files() && self.open().is_ok_and(|stream| is_blank(&stream));
        if has_nothing_to_keep {
            self.clear().map_err(|error| self.directory_error(&error))
        } else {
            self.set_aside("the leader's events don't follow on from this replica's events")
        }
    }

    /// Whether the journal's directory has `.cut` files, which keep the events that `truncate` removes.
    fn has_cut_files(&self) -> bool {
        let Ok(entries) = std::fs::read_dir(self.directory.join("journal")) else { return false };
        entries.flatten().any(|entry| entry.path().extension().is_some_and(|it| it == "cut"))
    }
}
