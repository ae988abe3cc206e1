//! Remembers the times of the newest events, so that naming one of them reads no file.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_runtime::Sequence;

use super::Stream;
use super::batch::Batch;
use crate::envelope::Event;
use crate::lock::lock;

/// Enough for all requests that wait for one sync.
const MAX_RUNS: usize = 8 << 10;

/// The times of the last events that the journal has got.
#[derive(Debug, Default)]
pub(super) struct RecentTimes {
    /// Runs of events with one time: the first sequence, and the time in nanoseconds. A timer has none.
    runs: VecDeque<(Sequence, Option<u64>)>,
    end: Sequence,
}

impl RecentTimes {
    pub(super) fn add(&mut self, batch: &Batch) {
        if batch.first() != self.end {
            // A write has failed, so these sequences may now belong to other events.
            self.runs.clear();
        }
        for (sequence, event) in (batch.first()..).zip(batch.iter()) {
            let time = Event::time_of(event);
            if self.runs.back().is_none_or(|(_, last)| *last != time) {
                if self.runs.len() == MAX_RUNS {
                    self.runs.pop_front();
                }
                self.runs.push_back((sequence, time));
            }
        }
        self.end = batch.end();
    }

    fn find(&self, sequence: Sequence) -> Option<u64> {
        let run = self.runs.partition_point(|(first, _)| *first <= sequence).checked_sub(1)?;
        self.runs[run].1.filter(|_| sequence < self.end)
    }
}

impl Stream {
    /// Returns the time of a committed event, if that is still in memory.
    #[doc(hidden)]
    #[must_use]
    pub fn recent_time_of(&self, sequence: Sequence) -> Option<SystemTime> {
        let core = self.core();
        // A batch leaves `unwritten` only after its times were added, so this order misses none.
        let time = match core.unwritten.as_ref().and_then(|unwritten| unwritten.find(sequence)) {
            Some(batch) => Event::time_of(batch.get(sequence)?),
            None => lock(&core.recent_times).find(sequence),
        };
        Some(UNIX_EPOCH + Duration::from_nanos(time?))
    }
}
