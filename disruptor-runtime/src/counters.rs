//! Counters of a stage's work.

use crate::sync::{Ordering, Tally};

/// The number of size classes: one for each power of two.
const SIZES: usize = 32;

/// A stage's counters. Only the stage's thread writes them, with plain loads and stores, and they have their
/// own cache lines. Counting therefore costs almost nothing while no other thread reads them. All accesses
/// are `Relaxed`, because no other data depends on the counters.
#[repr(C)]
#[derive(Debug, Default)]
pub(crate) struct Counters {
    events: Tally,
    waits: Tally,
    looks: Tally,
    parks: Tally,
    faults: Tally,
    retries: Tally,
    sizes: [Tally; SIZES],
    rests: Tally,
    withheld: Tally,
}

/// Adds to a word that only this thread writes.
#[inline(always)]
fn add(word: &Tally, count: u64) {
    word.store(word.load(Ordering::Relaxed).wrapping_add(count), Ordering::Relaxed);
}

impl Counters {
    /// Counts a finished batch of `size` events.
    #[inline(always)]
    pub(crate) fn batch(&self, size: usize) {
        add(&self.events, size as u64);
        add(&self.sizes[class(size)], 1);
    }

    /// Returns the number of events in all finished batches.
    pub(crate) fn events(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }

    /// Counts the start of a wait, after a poll that found no events.
    #[inline]
    pub(crate) fn wait(&self) {
        add(&self.waits, 1);
    }

    /// Counts the empty polls of a finished wait.
    #[inline]
    pub(crate) fn waited(&self, looks: u32) {
        add(&self.looks, looks.into());
    }

    /// Counts a park. In a pipeline that sends no wake-ups, the stage sleeps instead, and that also counts.
    pub(crate) fn park(&self) {
        add(&self.parks, 1);
    }

    /// Counts a short pause after a small batch.
    pub(crate) fn rest(&self) {
        add(&self.rests, 1);
    }

    /// Counts an error that the handler returned.
    pub(crate) fn fault(&self) {
        add(&self.faults, 1);
    }

    /// Counts a retried batch.
    pub(crate) fn retry(&self) {
        add(&self.retries, 1);
    }

    /// Counts events that are withheld from downstream stages.
    pub(crate) fn withheld(&self, events: usize) {
        add(&self.withheld, events as u64);
    }

    /// Sets all counters to 0.
    pub(crate) fn reset(&self) {
        let Self { events, waits, looks, parks, faults, retries, sizes, rests, withheld } = self;
        for word in [events, waits, looks, parks, faults, retries, rests, withheld].into_iter().chain(sizes) {
            word.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn read(&self) -> StageCounters {
        let read = |word: &Tally| word.load(Ordering::Relaxed);
        let batch_sizes = BatchSizes(self.sizes.each_ref().map(read));
        StageCounters {
            events: read(&self.events),
            batches: batch_sizes.total(),
            waits: read(&self.waits),
            looks: read(&self.looks),
            parks: read(&self.parks),
            rests: read(&self.rests),
            faults: read(&self.faults),
            retries: read(&self.retries),
            skipped: 0,
            withheld: read(&self.withheld),
            batch_sizes,
        }
    }
}

/// Returns the class of a size: the exponent of the smallest power of two that is at least `size`.
#[inline(always)]
fn class(size: usize) -> usize {
    // The `| 1` guarantees a nonzero value, so x86 can find its highest bit with a single instruction.
    ((((size as u64) << 1).wrapping_sub(1) | 1).ilog2() as usize).min(SIZES - 1)
}

/// The counters of a stage, summed over its workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StageCounters {
    /// The number of events in finished batches. It excludes aborted claims and withheld events, and each
    /// worker counts only its own events. A batch in which the stage failed isn't counted, but the stage's
    /// cursor shows how far it got.
    pub events: u64,
    /// The number of finished batches.
    pub batches: u64,
    /// The number of times the stage found no events and began to wait.
    pub waits: u64,
    /// The number of empty polls during the stage's finished waits.
    pub looks: u64,
    /// The number of times the stage parked.
    pub parks: u64,
    /// The number of times the stage paused briefly after a small batch. At high event rates, such pauses can
    /// raise throughput by letting events accumulate. The count includes the pauses with which the stage
    /// tests whether they help. See [`Wait::gathers`](crate::wait::Wait::gathers).
    pub rests: u64,
    /// How many errors the handler returned. Panics aren't counted.
    pub faults: u64,
    /// The number of times the stage retried a batch.
    pub retries: u64,
    /// How many events the stage skipped because its handler failed on them. Downstream stages still see
    /// them.
    pub skipped: u64,
    /// How many events the stage withheld from downstream stages.
    pub withheld: u64,
    /// The sizes of the finished batches.
    pub batch_sizes: BatchSizes,
}

impl StageCounters {
    /// Adds the counters of another worker.
    pub(crate) fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.batches += other.batches;
        self.waits += other.waits;
        self.looks += other.looks;
        self.parks += other.parks;
        self.rests += other.rests;
        self.faults += other.faults;
        self.retries += other.retries;
        self.skipped += other.skipped;
        self.withheld += other.withheld;
        self.batch_sizes.0.iter_mut().zip(other.batch_sizes.0).for_each(|(own, other)| *own += other);
    }
}

/// The number of batches of each size, grouped by powers of two.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchSizes([u64; SIZES]);

impl BatchSizes {
    /// Returns a pair for each size class that contains batches: the largest size in the class, and the
    /// number of batches. For example, class 8 counts batches of 5 to 8 events. The last class, 2³¹, also
    /// counts all larger batches.
    pub fn classes(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().enumerate().filter(|(_, count)| **count > 0).map(|(class, count)| (1 << class, *count))
    }

    /// Returns the buckets of a Prometheus histogram. There is one bucket for each size class that is
    /// possible in a ring of this size, and a final bucket for all larger sizes.
    #[cfg(feature = "prometheus")]
    pub(crate) fn buckets(&self, ring: usize) -> Vec<(f64, u64)> {
        // The last class has no bound.
        let bounded = (class(ring) + 1).min(SIZES - 1);
        let bounds = (0..bounded).map(|class| ((1_u64 << class) as f64, self.0[class]));
        bounds.chain([(f64::INFINITY, self.0[bounded..].iter().sum())]).collect()
    }

    /// The total number of batches.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for BatchSizes {
    /// Writes a list of pairs, `[largest size, batches]`, as [`classes`](Self::classes) returns them.
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.classes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_of_a_size_is_the_next_power_of_two() {
        let classes = [1, 2, 3, 4, 5, 8, 9, 1024, 1025, 1 << 31, (1 << 31) + 1, usize::MAX].map(class);
        assert_eq!(classes, [0, 1, 2, 2, 3, 3, 4, 10, 11, 31, 31, 31]);
    }

    #[test]
    fn batches_are_counted_with_their_events_and_sizes() {
        let counters = Counters::default();
        for size in [1, 3, 4, 4, 64] {
            counters.batch(size);
        }
        let mut read = counters.read();
        assert_eq!((read.events, read.batches), (76, 5));
        assert_eq!(read.batch_sizes.classes().collect::<Vec<_>>(), [(1, 1), (4, 3), (64, 1)]);
        read.add(&counters.read());
        assert_eq!((read.events, read.batches, read.batch_sizes.total()), (152, 10, 10));
    }

    #[test]
    fn counters_are_read_added_and_reset() {
        let counters = Counters::default();
        counters.wait();
        counters.waited(2);
        (0..3).for_each(|_| counters.park());
        (0..4).for_each(|_| counters.rest());
        (0..5).for_each(|_| counters.fault());
        (0..6).for_each(|_| counters.retry());
        counters.withheld(7);
        let mut read = counters.read();
        read.add(&counters.read());
        let StageCounters { waits, looks, parks, rests, faults, retries, withheld, .. } = read;
        assert_eq!([waits, looks, parks, rests, faults, retries, withheld], [2, 4, 6, 8, 10, 12, 14]);
        counters.reset();
        assert_eq!(counters.read(), StageCounters::default());
    }
}
