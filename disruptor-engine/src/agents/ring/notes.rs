//! Metadata that an in-memory engine keeps for some messages. It is stored outside the slots, because slots
//! are transferred between cores and should be as small as possible.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use crate::agents::control::Control;
use crate::lock::lock;

/// A sequence that stands for no message. It is below all real sequences.
const NO_MESSAGE: Sequence = -1;

/// What the ring keeps about a message beside its slot. Each `last_*` field has the highest sequence with a
/// note of its kind, so that most lookups take no lock. A publisher writes a note after it has claimed the
/// slot, and before it publishes the message. So the ring makes each note visible with its message, and all
/// orderings here are Relaxed.
#[derive(Debug)]
pub(crate) struct Notes {
    pub(crate) started: Instant,
    /// The messages sampled for latency, in sequence order. Messages that have left the ring are removed.
    samples: Mutex<VecDeque<Sample>>,
    last_sample: AtomicI64,
    /// The control messages that may still be in the ring. Their slots hold no user message.
    controls: Mutex<BTreeMap<Sequence, (String, Control)>>,
    last_control: AtomicI64,
    /// The messages of urgent publishers that may still be in the ring.
    urgent: Mutex<BTreeSet<Sequence>>,
    last_urgent: AtomicI64,
    root_by_slot: Box<[RootEntry]>,
    /// The number of messages that were caused by another message. While it is 0, no root is looked up.
    caused_count: AtomicU64,
}

/// A message whose latency the agents measure.
#[derive(Debug)]
struct Sample {
    sequence: Sequence,
    /// When it was published, in nanoseconds after `Notes::started`.
    published_nanos: u64,
}

/// The last message in a slot that an agent has published.
#[derive(Debug)]
struct RootEntry {
    sequence: AtomicI64,
    /// The first message in its chain of causes.
    root: AtomicI64,
}

impl Notes {
    pub(crate) fn new(slots: usize) -> Self {
        let no_root = || RootEntry { sequence: AtomicI64::new(NO_MESSAGE), root: AtomicI64::new(NO_MESSAGE) };
        Self {
            started: Instant::now(),
            samples: Mutex::default(),
            last_sample: AtomicI64::new(NO_MESSAGE),
            controls: Mutex::default(),
            last_control: AtomicI64::new(NO_MESSAGE),
            urgent: Mutex::default(),
            last_urgent: AtomicI64::new(NO_MESSAGE),
            root_by_slot: (0..slots).map(|_| no_root()).collect(),
            caused_count: AtomicU64::new(0),
        }
    }

    /// A publisher can claim a slot only after every agent has passed the message that was in it. So all
    /// messages that are at least one whole ring before `claimed` have left.
    fn has_left_ring(&self, earlier: Sequence, claimed: Sequence) -> bool {
        let slots = self.root_by_slot.len() as Sequence;
        earlier + slots <= claimed
    }

    /// `time` counts from `self.started`.
    pub(crate) fn add_sample(&self, sequence: Sequence, time: Duration) {
        let mut samples = lock(&self.samples);
        // Insert the sample in sequence order, because another publisher may already have added a later one.
        let index = samples.partition_point(|sample| sample.sequence < sequence);
        samples.insert(index, Sample { sequence, published_nanos: time.as_nanos() as u64 });
        while samples.pop_front_if(|oldest| self.has_left_ring(oldest.sequence, sequence)).is_some() {}
        self.last_sample.fetch_max(sequence, Ordering::Relaxed);
    }

    pub(crate) fn add_control(&self, sequence: Sequence, agent: &str, control: Control) {
        let mut controls = lock(&self.controls);
        controls.insert(sequence, (agent.to_owned(), control));
        while controls.first_key_value().is_some_and(|(oldest, _)| self.has_left_ring(*oldest, sequence)) {
            controls.pop_first();
        }
        self.last_control.fetch_max(sequence, Ordering::Relaxed);
    }

    pub(crate) fn add_urgent(&self, sequence: Sequence) {
        let mut urgent = lock(&self.urgent);
        urgent.insert(sequence);
        while urgent.first().is_some_and(|oldest| self.has_left_ring(*oldest, sequence)) {
            urgent.pop_first();
        }
        self.last_urgent.fetch_max(sequence, Ordering::Relaxed);
    }

    /// Returns the first urgent message at or after this sequence. It may not be published yet.
    #[inline]
    pub(crate) fn next_urgent(&self, from: Sequence) -> Option<Sequence> {
        if self.last_urgent.load(Ordering::Relaxed) < from {
            return None;
        }
        lock(&self.urgent).range(from..).next().copied()
    }

    pub(crate) fn has_control(&self, agent: &str, sequences: Range<Sequence>) -> bool {
        self.last_control.load(Ordering::Relaxed) >= sequences.start
            && lock(&self.controls).range(sequences).any(|(_, (controlled, _))| controlled == agent)
    }

    pub(crate) fn add_root(&self, sequence: Sequence, root: Sequence) {
        let entry = &self.root_by_slot[sequence as usize % self.root_by_slot.len()];
        entry.root.store(root, Ordering::Relaxed);
        entry.sequence.store(sequence, Ordering::Relaxed);
        self.caused_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the first sequence at or after `sequence` that is a latency sample or a control message, or
    /// `Sequence::MAX` if there is none.
    #[inline]
    pub(crate) fn next_sample_or_control(&self, sequence: Sequence) -> Sequence {
        let mut next_sample = Sequence::MAX;
        let mut next_control = Sequence::MAX;
        if self.last_sample.load(Ordering::Relaxed) >= sequence {
            let samples = lock(&self.samples);
            let index = samples.partition_point(|sample| sample.sequence < sequence);
            if let Some(sample) = samples.get(index) {
                next_sample = sample.sequence;
            }
        }
        if self.last_control.load(Ordering::Relaxed) >= sequence {
            let controls = lock(&self.controls);
            if let Some((control_sequence, _)) = controls.range(sequence..).next() {
                next_control = *control_sequence;
            }
        }
        next_sample.min(next_control)
    }

    /// Returns how long ago a message was published, or `None` if it wasn't sampled for latency. `now_nanos`
    /// counts from `self.started`.
    pub(crate) fn latency(&self, sequence: Sequence, now_nanos: u64) -> Option<Duration> {
        if self.last_sample.load(Ordering::Relaxed) < sequence {
            return None;
        }
        let samples = lock(&self.samples);
        let index = samples.binary_search_by_key(&sequence, |sample| sample.sequence).ok()?;
        Some(Duration::from_nanos(now_nanos.saturating_sub(samples[index].published_nanos)))
    }

    /// Returns the control message at this sequence, and the agent that it is for.
    pub(crate) fn control(&self, sequence: Sequence) -> Option<(String, Control)> {
        if self.last_control.load(Ordering::Relaxed) < sequence {
            return None;
        }
        lock(&self.controls).get(&sequence).cloned()
    }

    /// Returns the first message in this message's chain of causes: the message itself, if nothing caused it.
    pub(crate) fn root(&self, sequence: Sequence) -> Sequence {
        if self.caused_count.load(Ordering::Relaxed) == 0 {
            return sequence;
        }
        let entry = &self.root_by_slot[sequence as usize % self.root_by_slot.len()];
        // Only a message with a cause writes its slot's entry, so the entry may belong to an older message.
        if entry.sequence.load(Ordering::Relaxed) == sequence {
            entry.root.load(Ordering::Relaxed)
        } else {
            sequence
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_found_by_the_sequence_of_their_message() {
        let notes = Notes::new(4);
        assert_eq!(notes.next_sample_or_control(0), Sequence::MAX);
        assert_eq!((notes.root(5), notes.latency(0, 9)), (5, None));
        notes.add_sample(7, Duration::from_nanos(3));
        notes.add_control(6, "risk", Control::Pause);
        notes.add_control(9, "risk", Control::Resume);
        notes.add_root(5, 2);
        let found = [0, 6, 7, 8, 10].map(|from| notes.next_sample_or_control(from));
        assert_eq!(found, [6, 6, 7, 9, Sequence::MAX]);
        assert_eq!((notes.latency(7, 10), notes.latency(8, 10)), (Some(Duration::from_nanos(7)), None));
        notes.add_sample(11, Duration::from_nanos(5));
        assert_eq!(
            (notes.latency(7, 10), notes.latency(11, 10)),
            (None, Some(Duration::from_nanos(5))),
            "it has left"
        );
        assert_eq!(notes.control(6), Some(("risk".to_owned(), Control::Pause)));
        assert_eq!((notes.control(7), notes.root(5), notes.root(1), notes.root(9)), (None, 2, 1, 9));
    }

    #[test]
    fn control_messages_that_have_left_the_ring_are_forgotten() {
        let notes = Notes::new(4);
        for sequence in [0, 1, 4] {
            notes.add_control(sequence, "risk", Control::Reload);
        }
        assert_eq!([0, 1, 4].map(|sequence| notes.control(sequence).is_some()), [false, true, true]);
    }
}
