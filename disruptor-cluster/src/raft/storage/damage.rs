//! Lets a replica open without a damaged part that no other replica has. Nothing is erased.

use std::io;

use disruptor_engine::files;
use disruptor_journal::tools::Truncation;

use super::replica_directory::ReplicaDirectory;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::replication::move_aside;
use crate::replication::repair::{Part, is_loss};

impl ReplicaDirectory {
    /// Keeps as much as it can, because this replica may have more events than any other. Returns what was
    /// done, as the words after "this replica".
    pub(crate) fn do_without(&self, part: &Part, checkpoint: &Checkpoint) -> io::Result<String> {
        let path = match part {
            Part::Events => return self.do_without_events(),
            Part::Timers => self.directory.join("timers"),
            Part::DeadLetters => self.directory.join("dead"),
            Part::Consumer(name) => self.directory.join("consumers").join(name),
        };
        // A new replica's log brings the part back, and a majority may need that log. Any other replica loses
        // data, and so its vote. Store that first, because afterwards nothing shows the loss.
        if !checkpoint.is_blank() {
            self.write_checkpoint(&checkpoint.reset_with_new_id())?;
        }
        files::remove_witness(&path)?;
        if !path.exists() {
            return Ok("does without it until it has caught up".to_owned());
        }
        Ok(format!("does without it until it has caught up; it is now in {}", move_aside(&path)?.display()))
    }

    fn do_without_events(&self) -> io::Result<String> {
        match Truncation::plan(&self.directory.join("journal"), None) {
            Ok(truncation) => {
                let end = truncation.end();
                // If this removes events that the checkpoint covers, `ReplicaDirectory::open` gives the
                // replica a new id.
                truncation.apply().map_err(io::Error::other)?;
                Ok(format!("gets the events from {end} on again; it keeps the old ones as *.cut"))
            }
            Err(error) if is_loss(&error) => {
                let aside = self.replace_stream_for_recovery()?;
                Ok(format!(
                    "starts over with what Raft's log can restore; the old one is in {}",
                    aside.display()
                ))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }
}
