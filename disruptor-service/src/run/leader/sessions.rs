//! The entries that the leader writes for sessions: their ends, and what their clients have received.

use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{Receipt, Stream};

use super::own_calls::{retry_after, wake_after};
use crate::base::failure::Failure;
use crate::base::sync::{lock, nanos};
use crate::calls::gate::Gate;
use crate::run::shared::RunHandle;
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
    /// Since when the next closing entries have waited. Only scheduled calls that were due by then come first.
    due_since: Option<Instant>,
    /// Acknowledgements for which the log had no room.
    received: Vec<u8>,
    received_at: Option<Instant>,
    /// The time of the last round.
    ran_at: Option<u64>,
}

impl SessionWriter {
    /// Writes everything that is due, and returns how long the supervisor may sleep.
    pub(crate) fn write<R>(
        &mut self,
        (gate, handle, log): (&Gate<R>, &RunHandle, &Stream),
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let (sessions, now) = (&handle.ports.sessions, SystemTime::now());
        let pause =
            self.ran_at.replace(nanos(now)).map_or(0, |last| nanos(now).wrapping_sub(last).cast_signed());
        if !(0..MAX_PAUSE_NANOS).contains(&pause) || handle.ports.signals.is_unreachable.get() {
            lock(sessions).postpone(pause);
        }
        if self.received_at.is_none_or(|at| at.elapsed() >= RECEIVED_INTERVAL) {
            self.received_at = Some(Instant::now());
            loop {
                if self.received.is_empty() {
                    self.received =
                        lock(sessions).take_received(log.max_event_bytes().saturating_sub(ENVELOPE_BYTES));
                }
                if self.received.is_empty() || gate.append(Entry::Received(&self.received), now).is_err() {
                    break;
                }
                self.received.clear();
            }
        }
        self.closing.take_if(|receipt| receipt.sequence() < gate.processed() || receipt.is_lost());
        if self.closing.is_none() {
            let due = lock(sessions).due(nanos(now), MAX_CLOSED_TOGETHER.min(log.ring_size()));
            if due.is_empty() {
                let left = |deadline: u64| Duration::from_nanos(deadline.saturating_sub(nanos(now)));
                return Ok(lock(sessions).next_deadline().map_or(max_sleep, left).min(max_sleep));
            }
            match gate.close_sessions(&due, *self.due_since.get_or_insert_with(Instant::now)) {
                Ok(receipt) => (self.closing, self.due_since) = (Some(receipt), None),
                Err(error) => return retry_after(error, max_sleep),
            }
        }
        let end = self.closing.as_ref().map(|receipt| receipt.sequence() + 1);
        Ok(end.and_then(|end| wake_after(gate, handle, end)).unwrap_or(max_sleep))
    }
}
