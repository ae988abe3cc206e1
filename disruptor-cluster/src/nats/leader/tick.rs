//! A leader's periodic work, and when it is due.

use std::time::Duration;

use disruptor_engine::memory::Use;
use futures_util::FutureExt;
use tokio::time::Instant;

use super::{Leading, MIN_TICK_INTERVAL, Probe, Tick};
use crate::Error;

impl Leading<'_> {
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
        if self.may_gather() {
            self.gather()?;
        }
        self.probe_silent_log();
        self.downloads.forget_old();
        self.account_for_memory();
        self.node.check_room();
        self.check_fitness();
        self.check_voters();
        self.publish_status();
        self.beat().await;
        self.store_if_due();
        Ok(())
    }

    /// Begins to check that the log is intact, if JetStream has sent no response for half a lease.
    fn probe_silent_log(&mut self) {
        if self.probe.is_none() && !self.is_lost && self.contact.elapsed() >= self.node.lease() / 2 {
            self.probe = Some(Probe { last: self.log.probe().boxed_local(), known: self.checkpoint.log });
        }
    }

    /// Counts this leader's buffers against the memory budget, and notes if replication exceeds its share.
    fn account_for_memory(&mut self) {
        self.memory.resize(self.bytes + self.backlog.bytes() + self.downloads.bytes());
        let account = self.memory.account();
        self.is_over_budget = account.used(Use::Replication) > account.share(Use::Replication);
    }
}
