//! When and how a leader stores its checkpoint.
//!
//! The *checkpoint* is a file with the replication state that survives a restart. The *log* is the stream's
//! copy in JetStream, and consists of numbered *records*.

use std::time::Duration;

use tokio::time::Instant;

use super::{Leading, Storing};
use crate::Error;

/// How often the checkpoint is stored.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

impl Leading<'_> {
    /// Stores the checkpoint on this thread, and returns once it is on the disk.
    pub(super) async fn store_checkpoint(&mut self) -> Result<(), Error> {
        // Wait for a store in the background first, or its older checkpoint could overwrite this one.
        if self.storing.is_some() {
            wait_for_store(&mut self.storing).await?;
        }
        self.checkpoint.write(self.node.directory())?;
        self.must_store_checkpoint = false;
        self.stored_checkpoint_record = self.checkpoint.last_record;
        Ok(())
    }

    /// Begins to store the checkpoint in the background, if enough time has passed or enough was sent.
    pub(super) fn store_checkpoint_if_due(&mut self) {
        let is_due_by_time =
            self.last_background_store_at.elapsed() >= CHECKPOINT_INTERVAL && self.unstored_bytes > 0;
        // A restart after a crash needs all records since the stored checkpoint, but JetStream retains only
        // the last `keep` bytes. So store early once a quarter of `keep` has been sent.
        if is_due_by_time || self.unstored_bytes > self.node.cluster.settings().keep / 4 {
            self.begin_storing_checkpoint();
        }
    }

    /// Stores the checkpoint on another thread, because syncing it to a busy disk would delay all commits.
    /// Does nothing if such a store is already running. The leader's loop awaits the result.
    pub(super) fn begin_storing_checkpoint(&mut self) {
        if self.storing.is_none() {
            self.last_background_store_at = Instant::now();
            // The checkpoint doesn't cover the records that JetStream hasn't acknowledged yet, so they still
            // count as unstored.
            self.unstored_bytes = self.bytes_in_flight as u64;
            let checkpoint = self.checkpoint.clone();
            let directory = self.node.directory().to_owned();
            self.storing = Some(tokio::task::spawn_blocking(move || {
                checkpoint.write(&directory).map(|()| checkpoint.last_record)
            }));
        }
    }
}

/// Waits for the task that stores the checkpoint, and returns the number of the last record that the stored
/// checkpoint covers. Never returns if there is no such task.
pub(super) async fn wait_for_store(storing: &mut Option<Storing>) -> Result<u64, Error> {
    let Some(task) = storing else { return std::future::pending().await };
    let result = task.await;
    *storing = None;
    result.map_err(|error| Error::Thread(error.into()))?
}
