//! A leader's periodic work, and when it is due.
//!
//! A *tick* is one round of that work. The *log* is the replicated log in JetStream, and
//! `checkpoint.last_record` is the number of its last record that JetStream has acknowledged.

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
        let has_news = self.last_tick.last_record != self.checkpoint.last_record
            || self.last_tick.committed != self.stream.committed();
        let interval = if has_news { MIN_TICK_INTERVAL } else { self.beat_interval() };
        self.last_tick.at + interval
    }

    /// Does the leader's periodic work, which includes its heartbeat.
    pub(super) async fn tick(&mut self) -> Result<(), Error> {
        let last_record = self.checkpoint.last_record;
        self.last_tick = Tick { at: Instant::now(), last_record, committed: self.stream.committed() };
        if self.may_gather_updates() {
            self.gather_updates()?;
        }
        self.probe_silent_log();
        self.downloads.forget_idle();
        self.account_for_memory();
        self.node.stop_using_reserve_if_room();
        self.hand_over_if_unfit();
        self.check_voters();
        self.publish_status();
        self.beat().await;
        self.store_checkpoint_if_due();
        Ok(())
    }

    /// Begins to check that the log is intact, if JetStream has sent no response for half a lease.
    fn probe_silent_log(&mut self) {
        if self.probe.is_some() || self.must_read_log_back {
            return;
        }
        let is_log_silent = self.jetstream_responded_at.elapsed() >= self.node.lease() / 2;
        if is_log_silent {
            // The leader's loop awaits the request.
            let request = self.log.probe().boxed_local();
            self.probe = Some(Probe { request, last_known_record: self.checkpoint.last_record });
        }
    }

    /// Counts this leader's buffers against the memory budget, and notes if replication exceeds its share.
    /// While it does, the leader keeps only one record in flight.
    fn account_for_memory(&mut self) {
        self.memory.resize(self.bytes_in_flight + self.backlog.bytes() + self.downloads.bytes());
        let account = self.memory.account();
        self.is_over_budget = account.used(Use::Replication) > account.share(Use::Replication);
    }
}
