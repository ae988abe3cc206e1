//! A leader's periodic work, and when it is due.
//!
//! A *tick* is one round of that work. The *log* is the replicated log in JetStream, and `checkpoint.log` is
//! the number of its last record that JetStream has acknowledged.

use std::time::Duration;

use disruptor_engine::memory::Use;
use futures_util::FutureExt;
use tokio::time::Instant;

use super::{Leading, MIN_TICK_INTERVAL, Probe, Tick};
use crate::Error;

impl Leading<'_> {
    /// Returns the time between two heartbeats of a leader that has nothing new to announce.
    pub(super) fn beat_interval(&self) -> Duration {
        self.node.lease() / 5
    }

    /// Returns when the next tick is due. That is sooner if there is a new record or commit to announce.
    pub(super) fn next_tick(&self) -> Instant {
        let has_news =
            self.ticked.log != self.checkpoint.log || self.ticked.committed != self.stream.committed();
        let interval = if has_news { MIN_TICK_INTERVAL } else { self.beat_interval() };
        self.ticked.at + interval
    }

    /// Does the leader's periodic work, which includes its heartbeat.
    pub(super) async fn tick(&mut self) -> Result<(), Error> {
        self.ticked =
            Tick { at: Instant::now(), log: self.checkpoint.log, committed: self.stream.committed() };
        // Queue the consumers' latest progress and states, to be sent to the log.
        if self.may_gather() {
            self.gather()?;
        }
        self.probe_silent_log();
        // Free the responses that standbys have stopped downloading.
        self.downloads.forget_old();
        self.account_for_memory();
        // Stop using the disk's reserve of free space, if the disk has room again.
        self.node.check_room();
        // Hand over if this node's disk has failed, or its application isn't ready.
        self.check_fitness();
        self.check_voters();
        self.publish_status();
        self.beat().await;
        // Write the checkpoint, the replication state that survives a restart, to the disk if that is due.
        self.store_if_due();
        Ok(())
    }

    /// Begins to check that the log is intact, if JetStream has sent no response for half a lease.
    fn probe_silent_log(&mut self) {
        // The probe asks JetStream for the number of the log's last record, and the leader's loop awaits the
        // answer. A number below `known` means that the log has lost records. After a lost record
        // (`is_lost`), the leader reads the log back anyway.
        if self.probe.is_none() && !self.is_lost && self.contact.elapsed() >= self.node.lease() / 2 {
            self.probe = Some(Probe { last: self.log.probe().boxed_local(), known: self.checkpoint.log });
        }
    }

    /// Counts this leader's buffers against the memory budget, and notes if replication exceeds its share.
    /// While it does, the leader keeps only one record in flight.
    fn account_for_memory(&mut self) {
        // `self.bytes` is the size of the records in flight.
        self.memory.resize(self.bytes + self.backlog.bytes() + self.downloads.bytes());
        let account = self.memory.account();
        self.is_over_budget = account.used(Use::Replication) > account.share(Use::Replication);
    }
}
