//! The entries that the leader writes for sessions: their ends, and what their clients have received.

use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::Receipt;

use super::leading::{Leading, retry_after};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::sync::{lock, nanos};
use crate::ring::ports::Ports;
use crate::stored::entry::{ENVELOPE_BYTES, Entry};

/// The maximum number of sessions that are closed together.
const MAX_CLOSED_TOGETHER: usize = 1_024;

/// How often acknowledgements are logged. Until then, only the leader has dropped the messages.
const RECEIVED_INTERVAL: Duration = Duration::from_millis(100);

/// A longer pause of the supervisor means that the process was frozen, or that the clock was set.
const MAX_PAUSE_NANOS: i64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct SessionWriter {
    /// The receipt of the last closing entry, until it is processed or lost.
    closing: Option<Receipt>,
    /// The time of the first attempt to log the next closing entries. Only the scheduled calls that were due
    /// by then come before them.
    first_attempt_at: Option<Instant>,
    /// Acknowledgements for which the log had no room.
    unlogged_acks: Vec<u8>,
    /// When `write_acks` last ran.
    last_acks_write: Option<Instant>,
    last_round_at: Option<u64>,
}

impl SessionWriter {
    /// Logs the clients' acknowledgements and the ends of sessions, as far as they are due. Returns how long
    /// the supervisor may sleep.
    pub(crate) fn write<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let now = SystemTime::now();
        self.extend_grace_periods_if_paused(&leading.handle.ports, nanos(now));
        if self.last_acks_write.is_none_or(|at| at.elapsed() >= RECEIVED_INTERVAL) {
            self.last_acks_write = Some(Instant::now());
            self.write_acks(leading);
        }
        self.close_due(leading, nanos(now), max_sleep)
    }

    /// Extends the grace periods by any time in which no client could connect.
    fn extend_grace_periods_if_paused(&mut self, ports: &Ports, now: u64) {
        let last_round = self.last_round_at.unwrap_or(now);
        self.last_round_at = Some(now);
        // This is negative if the clock was set back.
        let elapsed = now.wrapping_sub(last_round).cast_signed();
        // The supervisor calls this often. A long or negative `elapsed` therefore means an interruption.
        let was_frozen_or_clock_set = !(0..MAX_PAUSE_NANOS).contains(&elapsed);
        if was_frozen_or_clock_set || ports.signals.are_grace_periods_paused.get() {
            lock(&ports.sessions).postpone_grace_periods(elapsed);
        }
    }

    /// Logs the clients' acknowledgements of the messages that they have received, while the log has room.
    fn write_acks<D: Declaration>(&mut self, leading: &Leading<'_, D>) {
        let Leading { gate, handle, log } = leading;
        loop {
            // Take new acknowledgements only once those from an earlier attempt are logged.
            if self.unlogged_acks.is_empty() {
                let max_bytes = log.max_event_bytes().saturating_sub(ENVELOPE_BYTES);
                self.unlogged_acks = lock(&handle.ports.sessions).take_unlogged_acks(max_bytes);
                if self.unlogged_acks.is_empty() {
                    return;
                }
            }
            if gate.append(Entry::Received(&self.unlogged_acks)).is_err() {
                return;
            }
            self.unlogged_acks.clear();
        }
    }

    /// Logs the ends of the sessions that are due, one batch at a time. Returns how long to sleep.
    fn close_due<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        now: u64,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let Leading { gate, handle, log } = leading;
        // A session stays due until its closing entry is processed. So wait until the previous batch is
        // processed or lost, or its sessions would get a second closing entry.
        if let Some(closing) = &self.closing
            && gate.is_in_flight(closing)
        {
            return Ok(leading.wake_after(closing.sequence() + 1, max_sleep));
        }
        self.closing = None;

        // A batch must fit into the log's queue, which holds `ring_size` entries.
        let max_entries = MAX_CLOSED_TOGETHER.min(log.ring_size());
        let closing_entries = lock(&handle.ports.sessions).begin_closing_due(now, max_entries);
        if closing_entries.is_empty() {
            let Some(deadline) = lock(&handle.ports.sessions).next_deadline() else { return Ok(max_sleep) };
            return Ok(Duration::from_nanos(deadline.saturating_sub(now)).min(max_sleep));
        }

        // Scheduled calls that were due by `first_attempt_at` go first: `close_sessions` returns `Busy` until
        // they have finished. Retries pass the same time, so that later calls can't delay the batch forever.
        let first_attempt_at = *self.first_attempt_at.get_or_insert_with(Instant::now);
        match gate.close_sessions(&closing_entries, first_attempt_at) {
            Ok(receipt) => {
                self.first_attempt_at = None;
                let closing = self.closing.insert(receipt);
                Ok(leading.wake_after(closing.sequence() + 1, max_sleep))
            }
            Err(error) => retry_after(error, max_sleep),
        }
    }
}
