//! When and how a leader stores its checkpoint.

use std::time::Duration;

use tokio::time::Instant;

use super::{Leading, Storing};
use crate::Error;

/// How often the checkpoint is stored.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

impl Leading<'_> {
    /// Stores the checkpoint now.
    pub(super) async fn store(&mut self) -> Result<(), Error> {
        if self.storing.is_some() {
            finished(&mut self.storing).await?;
        }
        self.checkpoint.write(self.node.directory())?;
        self.must_store = false;
        self.stored_log = self.checkpoint.log;
        Ok(())
    }

    pub(super) fn store_if_due(&mut self) {
        let is_due_by_time = self.stored_at.elapsed() >= CHECKPOINT_INTERVAL && self.unstored_bytes > 0;
        // After a crash, the log must still hold all records since the stored checkpoint. So don't wait for
        // the interval once a quarter of the log's retention has been written.
        if is_due_by_time || self.unstored_bytes > self.node.cluster.settings().keep / 4 {
            self.begin_storing();
        }
    }

    /// Stores the checkpoint on another thread, because syncing it to a busy disk would delay all commits.
    pub(super) fn begin_storing(&mut self) {
        if self.storing.is_none() {
            self.stored_at = Instant::now();
            // The checkpoint doesn't cover the records in flight, so they still count as unstored.
            let bytes_in_flight = self.bytes as u64;
            self.unstored_bytes = bytes_in_flight;
            let checkpoint = self.checkpoint.clone();
            let directory = self.node.directory().to_owned();
            self.storing = Some(tokio::task::spawn_blocking(move || {
                checkpoint.write(&directory).map(|()| checkpoint.log)
            }));
        }
    }
}

/// Waits for the task that stores the checkpoint, and returns the number of the last record that the stored
/// checkpoint covers. Never returns if there is no such task.
pub(super) async fn finished(storing: &mut Option<Storing>) -> Result<u64, Error> {
    let Some(task) = storing else { return std::future::pending().await };
    let result = task.await;
    *storing = None;
    result.map_err(|error| Error::Thread(error.into()))?
}
