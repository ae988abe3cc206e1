//! The context, which a stateful stage uses instead of the clock, random numbers and I/O.

use std::time::{Duration, SystemTime};

use disruptor_journal::{Encode, EncodeBuffer, Sequence};
use twox_hash::XxHash64;

use crate::outputs::Output;
use crate::slot::Header;
use crate::sync::{duration_nanos, nanos, time};
use crate::timers::Timers;

/// The maximum length of an output's key. The stream's envelope sets this limit.
const MAX_KEY_BYTES: usize = u16::MAX as usize;

/// Provides time, ids, random numbers, timers and outputs to a stage. Every replay and every replica gets the
/// same values.
#[derive(Debug)]
pub struct Context {
    pub(crate) header: Header,
    /// The number of ids that this worker has created.
    pub(crate) ids: u64,
    pub(crate) timers: Timers,
    /// The outputs of the current entry.
    pub(crate) outputs: Vec<u8>,
    /// Why an output of the current entry can't be stored.
    pub(crate) error: Option<String>,
    /// True if the current entry has changed the timers or emitted an output.
    pub(crate) has_changes: bool,
    /// The sequence at which the last random number was drawn, and the generator's state after that draw.
    random: (Sequence, u64),
    seed: u64,
    worker: u64,
    workers: u64,
    max_output_bytes: usize,
    buffer: EncodeBuffer,
}

impl Context {
    pub(crate) fn new(stage: &str, worker: usize, workers: usize, max_output_bytes: usize) -> Self {
        Self {
            header: Header::default(),
            ids: 0,
            timers: Timers::default(),
            outputs: Vec::new(),
            error: None,
            has_changes: false,
            random: (-1, 0),
            seed: XxHash64::oneshot(worker as u64, stage.as_bytes()),
            worker: worker as u64,
            workers: workers as u64,
            max_output_bytes,
            buffer: EncodeBuffer::new(),
        }
    }

    /// Returns the sequence of the current entry in the log.
    #[inline]
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.header.sequence
    }

    /// Returns the time at which the leader wrote the current entry. This time never decreases, even if the
    /// leader's clock is set back.
    #[inline]
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.header.time)
    }

    /// Returns [`time`](Self::time) in nanoseconds since 1970.
    #[inline]
    #[must_use]
    pub fn time_nanos(&self) -> u64 {
        self.header.time
    }

    /// Returns the version that the log has been [upgraded](crate::Service::upgrade) to. Use it to switch to
    /// new behaviour at the same sequence on all replicas.
    #[inline]
    #[must_use]
    pub fn version(&self) -> u32 {
        self.header.version
    }

    /// Returns a new id. A stage's ids start at 1 and are unique, even across the workers of a shard.
    #[inline]
    pub fn next_id(&mut self) -> u64 {
        self.ids += 1;
        (self.ids - 1) * self.workers + self.worker + 1
    }

    /// Returns a pseudorandom number, seeded by the entry's time and sequence. Don't use it for secrets.
    pub fn random(&mut self) -> u64 {
        // Stored logs depend on this exact algorithm, so it must never change.
        let Header { sequence, time, .. } = self.header;
        let state = match self.random {
            (drawn_at, state) if drawn_at == sequence => state,
            _ => XxHash64::oneshot(self.seed ^ time, &sequence.to_le_bytes()),
        };
        self.random = (sequence, state.wrapping_add(1));
        XxHash64::oneshot(self.seed, &state.to_le_bytes())
    }

    /// Sets a timer, or reschedules the timer with this id. The timer fires at the first later entry whose
    /// time is at or after `due`. The service calls [`on_timer`](crate::State::on_timer) just before it
    /// handles that entry.
    pub fn set_timer(&mut self, id: u64, due: SystemTime) {
        self.set_timer_nanos(id, nanos(due));
    }

    /// Sets a timer that is due this long after the current [time](Self::time).
    pub fn set_timer_after(&mut self, id: u64, delay: Duration) {
        self.set_timer_nanos(id, self.header.time.saturating_add(duration_nanos(delay)));
    }

    fn set_timer_nanos(&mut self, id: u64, due: u64) {
        // Otherwise, a timer that reschedules itself with no delay would fire forever within one entry.
        self.timers.set(id, due.max(self.header.time.saturating_add(1)));
        self.has_changes = true;
    }

    /// Cancels a timer. Returns false if no timer with this id is pending.
    pub fn cancel_timer(&mut self, id: u64) -> bool {
        self.has_changes = true;
        self.timers.cancel(id)
    }

    /// Returns the time at which the timer with this id is due, if the timer is pending.
    #[must_use]
    pub fn timer(&self, id: u64) -> Option<SystemTime> {
        self.timers.due(id).map(time)
    }

    /// Adds an event to the service's output stream, exactly once. If the event can't be encoded or is too
    /// large, the stage fails when its handler returns.
    pub fn emit(&mut self, output: &(impl Encode + ?Sized)) {
        self.emit_any(None, output);
    }

    /// Like [`emit`](Self::emit), but gives the event a [key](disruptor_engine::Message::key).
    pub fn emit_with_key(&mut self, key: &str, output: &(impl Encode + ?Sized)) {
        self.emit_any(Some(key), output);
    }

    fn emit_any(&mut self, key: Option<&str>, output: &(impl Encode + ?Sized)) {
        self.has_changes = true;
        let key_bytes = key.map_or(0, str::len);
        let error = match self.buffer.encode(output) {
            Err(error) => format!("an output can't be encoded: {error}"),
            Ok(_) if key_bytes > MAX_KEY_BYTES => {
                format!("an output's key has {key_bytes} bytes, and the maximum is {MAX_KEY_BYTES}")
            }
            Ok(payload) if payload.len() + key_bytes > self.max_output_bytes => format!(
                "an output has {} bytes, and the output stream's `max_event` allows {}",
                payload.len() + key_bytes,
                self.max_output_bytes
            ),
            Ok(payload) => {
                return Output { sequence: self.header.sequence, key, payload }.encode(&mut self.outputs);
            }
        };
        self.error.get_or_insert(error);
    }
}
