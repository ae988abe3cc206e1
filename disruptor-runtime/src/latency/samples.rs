//! The sampled events, on their way from the producers to the stages.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;

use super::StageLatency;
use crate::Sequence;
use crate::sync::{Arc, Ordering, PoisonError, Tally, TallyMutex};

/// The time between two samples, unless the limits of the distance say otherwise.
const INTERVAL: Duration = Duration::from_micros(100);

/// How long a stage gets events without a sample before it asks for one. After a burst, the next one could be
/// thousands of slow events away.
const MAX_SILENCE: Duration = Duration::from_millis(1);

/// The longest distance between two samples, in events. It is a prime, so that samples don't fall in step
/// with batches or a shard's workers.
const MAX_DISTANCE: i64 = 8191;

/// No sample stands for more than this part of the events so far, so that a short run has quantiles too.
const MIN_SAMPLES: i64 = 1024;

/// No stage can send one of several producers to its slow path, so each looks at `due` this often.
const MULTI_DISTANCE: i64 = 256;

#[derive(Clone, Copy, Debug)]
struct Sample {
    sequence: Sequence,
    claimed_at: Instant,
    /// The end of the sampled claim.
    end: Sequence,
    /// The events since the previous sampled claim. Counting it this often keeps bursts from being
    /// underrated.
    events: i64,
    /// The same, summed over all samples.
    total: i64,
}

/// The samples among the events in the ring. The atomics are `Relaxed`: a sample is added before its event
/// is published, and a stale `due` only moves a sample.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    /// The sequence after the newest sample. Stages read it once per batch.
    end: CachePadded<Tally>,
    /// The sequence that is sampled next.
    due: Tally,
    /// In the order of their sequences, and at most one for each slot and one more.
    list: TallyMutex<VecDeque<Sample>>,
}

impl Samples {
    /// Samples one event of a granted claim, if one is due. Returns the sequence at which the producer must
    /// call this again, and whether it has sampled.
    ///
    /// A single producer may claim a sequence again after an abort, which replaces its sample.
    pub(crate) fn claimed(&self, claim: Range<Sequence>, ring: usize, is_single: bool) -> (Sequence, bool) {
        let limit = |due: Sequence| if is_single { due } else { due.min(claim.end + MULTI_DISTANCE) };
        let due = || self.due.load(Ordering::Relaxed) as Sequence;
        let is_again = is_single && claim.start < self.end.load(Ordering::Relaxed) as Sequence;
        if claim.end <= due() && !is_again {
            return (limit(due()), false);
        }
        // A producer never waits for a stage that was preempted with the lock.
        let Ok(mut list) = self.list.try_lock() else { return (claim.end, false) };
        while is_again && list.back().is_some_and(|last| last.sequence >= claim.start) {
            list.pop_back();
        }
        let (claimed_at, last) = (Instant::now(), list.back().copied());
        if last.is_some_and(|last| last.sequence >= claim.start) {
            // Another producer has sampled a later claim.
            return (claim.end, false);
        }
        // Any event of a batch may be the slow one.
        let sequence =
            claim.start + (RandomState::new().hash_one(()) % (claim.end - claim.start) as u64) as i64;
        let events = claim.end - last.map_or(claim.start, |last| last.end.min(claim.start));
        let total = last.map_or(0, |last| last.total) + events;
        let time = last.map_or(INTERVAL, |last| claimed_at - last.claimed_at);
        let distance =
            (events as u128 * INTERVAL.as_nanos() / time.as_nanos().max(1)).min(2 * events as u128);
        let due = claim.end - 1 + (distance as i64).min(total / MIN_SAMPLES).clamp(1, MAX_DISTANCE);
        // Keep the previous sample, in case this one is replaced.
        while list.len() > 1 && list[0].sequence < claim.end - ring as i64 {
            list.pop_front();
        }
        list.push_back(Sample { sequence, claimed_at, end: claim.end, events, total });
        self.due.store(due as u64, Ordering::Relaxed);
        self.end.store(sequence as u64 + 1, Ordering::Relaxed);
        (limit(due), true)
    }

    fn first_from(&self, from: Sequence) -> Option<Sample> {
        let list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        list.get(list.partition_point(|sample| sample.sequence < from)).copied()
    }
}

/// What a stage or a worker has measured, if it measures.
#[derive(Debug, Default)]
pub(crate) struct Recorded(TallyMutex<Option<Arc<TallyMutex<StageLatency>>>>);

impl Recorded {
    /// Begins anew, for a stage that starts.
    pub(crate) fn begin(&self, samples: Arc<Samples>) -> Box<Sampler> {
        let latency = Arc::<TallyMutex<_>>::default();
        self.set(Some(Arc::clone(&latency)));
        Box::new(Sampler { samples, latency, clear_below: 0, silent_since: Instant::now() })
    }

    pub(crate) fn clear(&self) {
        self.set(None);
    }

    fn set(&self, latency: Option<Arc<TallyMutex<StageLatency>>>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = latency;
    }

    pub(crate) fn read(&self) -> Option<StageLatency> {
        let latency = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        Some(latency.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

/// A stage's side of the samples.
pub(crate) struct Sampler {
    samples: Arc<Samples>,
    latency: Arc<TallyMutex<StageLatency>>,
    /// The stage has no sample left below this sequence.
    clear_below: Sequence,
    silent_since: Instant,
}

/// A sampled event that is being handled.
pub(crate) struct Timing(Sample, Instant);

impl Sampler {
    /// Makes a sample due if the stage has had none for long. Returns true if a producer must be told.
    #[inline(never)]
    pub(crate) fn asks(&mut self) -> bool {
        let now = Instant::now();
        let asks = now - self.silent_since >= MAX_SILENCE;
        if asks {
            self.silent_since = now;
            self.samples.due.store(0, Ordering::Relaxed);
        }
        asks
    }

    /// Returns the first sampled sequence among these published events.
    #[inline(never)]
    pub(crate) fn first_in(&mut self, events: Range<Sequence>) -> Option<Sequence> {
        let from = events.start.max(self.clear_below);
        if from >= events.end.min(self.samples.end.load(Ordering::Relaxed) as Sequence) {
            return None;
        }
        self.clear_below = self.samples.first_from(from)?.sequence;
        Some(self.clear_below).filter(|sequence| *sequence < events.end)
    }

    /// Call this just before the handler gets the event that [`first_in`](Self::first_in) has returned.
    pub(crate) fn begin(&self, sequence: Sequence) -> Option<Timing> {
        let sample = self.samples.first_from(sequence).filter(|sample| sample.sequence == sequence)?;
        Some(Timing(sample, Instant::now()))
    }

    /// Call this when the handler has returned.
    pub(crate) fn end(&mut self, Timing(sample, begun): Timing) {
        let handling = begun.elapsed();
        (self.clear_below, self.silent_since) = (sample.sequence + 1, begun);
        let mut latency = self.latency.lock().unwrap_or_else(PoisonError::into_inner);
        latency.waiting.record(begun.saturating_duration_since(sample.claimed_at), sample.events as u64);
        latency.handling.record(handling, sample.events as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_stay_within_the_ring_and_stand_for_all_events() {
        let samples = Arc::<Samples>::default();
        let recorded = Recorded::default();
        let mut sampler = recorded.begin(Arc::clone(&samples));
        let mut last = 0;
        for sequence in 0..1000 {
            // The first claim is aborted.
            for _ in 0..2 {
                assert!(samples.claimed(sequence..sequence + 1, 8, true).0 > sequence);
            }
            if let Some(sampled) = sampler.first_in(sequence..sequence + 1) {
                let timing = sampler.begin(sampled).expect("it is a sample");
                sampler.end(timing);
                last = sampled;
            }
            assert!(samples.list.lock().expect("no panic").len() <= 8);
        }
        assert_eq!(recorded.read().expect("it measures").handling.events(), last as u64 + 1);
    }
}
