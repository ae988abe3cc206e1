//! The entries that the leader writes for sessions: their ends, and what their clients have received.
//!
//! The *supervisor* is the thread that manages the running service. It calls `SessionWriter::write` once in
//! each *round* of its loop. A session expires when its client has been disconnected for the *grace period*.
//! An *acknowledgement* says how many of a session's messages the client has received.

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
    due_since: Option<Instant>,
    /// Acknowledgements for which the log had no room.
    received: Vec<u8>,
    /// When `write_received` last ran.
    last_acks_write: Option<Instant>,
    /// The time of the last round.
    ran_at: Option<u64>,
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
        self.make_up_for_pause(&leading.handle.ports, nanos(now));
        if self.last_acks_write.is_none_or(|at| at.elapsed() >= RECEIVED_INTERVAL) {
            self.last_acks_write = Some(Instant::now());
            self.write_received(leading, now);
        }
        self.close_due(leading, nanos(now), max_sleep)
    }

    /// Moves the ends of the grace periods by the time since the last round, if that time must not count
    /// against the clients. That is so if the process was frozen, if the clock was set, or if the server
    /// accepts no more connections (`is_unreachable`).
    fn make_up_for_pause(&mut self, ports: &Ports, now: u64) {
        let last_round = self.ran_at.unwrap_or(now);
        self.ran_at = Some(now);
        // This is negative if the clock was set back.
        let elapsed = now.wrapping_sub(last_round).cast_signed();
        let was_frozen_or_clock_set = !(0..MAX_PAUSE_NANOS).contains(&elapsed);
        if was_frozen_or_clock_set || ports.signals.is_unreachable.get() {
            lock(&ports.sessions).postpone(elapsed);
        }
    }

    /// Logs the acknowledgements, as far as the log has room.
    fn write_received<D: Declaration>(&mut self, leading: &Leading<'_, D>, now: SystemTime) {
        let Leading { gate, handle, log } = leading;
        loop {
            // What the log had no room for last time goes first.
            if self.received.is_empty() {
                let max_bytes = log.max_event_bytes().saturating_sub(ENVELOPE_BYTES);
                self.received = lock(&handle.ports.sessions).take_received(max_bytes);
                if self.received.is_empty() {
                    return;
                }
            }
            if gate.append(Entry::Received(&self.received), now).is_err() {
                // They stay in `received` for the next attempt.
                return;
            }
            self.received.clear();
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
        // Wait until the previous batch is processed or lost. A session stays due until its closing entry is
        // processed, so it would otherwise get a second such entry.
        if let Some(closing) = &self.closing
            && gate.is_in_flight(closing)
        {
            return Ok(wake_when_processed(leading, closing, max_sleep));
        }
        self.closing = None;

        // `due` marks the sessions as closing, and returns their closing entries. A batch must fit into the
        // log's queue, which holds `ring_size` entries.
        let due = lock(&handle.ports.sessions).due(now, MAX_CLOSED_TOGETHER.min(log.ring_size()));
        if due.is_empty() {
            return Ok(time_to_next_deadline(&handle.ports, now, max_sleep));
        }

        // Scheduled calls that were due by `due_since` go first: until they finish, the gate rejects the
        // batch as `Busy`. A retry keeps the time of the first attempt, so that later scheduled calls can't
        // delay the batch forever.
        let due_since = *self.due_since.get_or_insert_with(Instant::now);
        match gate.close_sessions(&due, due_since) {
            Ok(receipt) => {
                self.due_since = None;
                let closing = self.closing.insert(receipt);
                Ok(wake_when_processed(leading, closing, max_sleep))
            }
            Err(error) => retry_after(error, max_sleep),
        }
    }
}

/// Makes the collector wake the supervisor once the receipt's entry is processed. Returns how long to sleep.
fn wake_when_processed<D: Declaration>(
    leading: &Leading<'_, D>,
    receipt: &Receipt,
    max_sleep: Duration,
) -> Duration {
    // `wake_after` returns a zero duration if the entry is processed already, and otherwise `None`.
    leading.wake_after(receipt.sequence() + 1).unwrap_or(max_sleep)
}

/// Returns the time until the next session must close, but at most `max_sleep`.
fn time_to_next_deadline(ports: &Ports, now: u64, max_sleep: Duration) -> Duration {
    let Some(deadline) = lock(&ports.sessions).next_deadline() else { return max_sleep };
    Duration::from_nanos(deadline.saturating_sub(now)).min(max_sleep)
}
