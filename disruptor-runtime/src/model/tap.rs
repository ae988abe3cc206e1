//! Models of taps and observers. They check that no copied event is torn, that an observer detects every
//! event it has missed, and that no wake-up is lost.
//!
//! Bounds: one observer, two slots, and at most four copied events of one word each. The tap never times out,
//! and its process doesn't die. Tests with real processes cover timeouts and crashes.

use std::time::Duration;

use super::{RING, check, join};
use crate::Sequence;
use crate::sync::{Arc, AtomicU64, thread};
use crate::tap::{Copies, Held, TapReader, TapWords, TapWriter};

/// The memory of a tap.
#[derive(Default)]
struct Tap {
    words: TapWords,
    seats: [Held; 1],
    memory: [AtomicU64; RING * (Copies::HEAD + 1)],
}

impl Tap {
    fn new() -> Arc<Self> {
        let tap = Self::default();
        tap.seats[0].free();
        Arc::new(tap)
    }

    fn copies(&self) -> Copies<'_> {
        Copies { words: &self.words, seats: &self.seats, memory: &self.memory, slots: RING as i64 }
    }

    /// Copies a batch of events, each ten times its sequence.
    fn write(&self, writer: &mut TapWriter, batch: std::ops::Range<Sequence>) {
        writer.begin_batch(batch.clone().count());
        for sequence in batch {
            while !writer.has_room(self.copies()) && !writer.make_room(self.copies(), &mut |_, _| false) {
                thread::yield_now();
            }
            writer.write(self.copies(), sequence, &[10 * sequence as u64]);
        }
        self.words.wake();
    }

    /// Reads the events below `end`, and sleeps while no event is available. For each event, returns its
    /// sequence and the number of events missed before it.
    fn read(&self, mut reader: TapReader, end: Sequence) -> Vec<(Sequence, u64)> {
        let (mut seen, mut event) = (Vec::new(), [0]);
        while seen.last().is_none_or(|(sequence, _)| sequence + 1 < end) {
            match reader.take(self.copies(), &mut event) {
                Some((sequence, missed)) => {
                    assert_eq!(event, [10 * sequence as u64], "the copy is whole");
                    seen.push((sequence, missed));
                }
                None => reader.sleep(self.copies(), Duration::MAX, &|| false),
            }
        }
        reader.leave(self.copies());
        seen
    }
}

#[test]
fn a_lossy_observer_gets_whole_copies_and_the_number_of_the_others() {
    check(2, || {
        let tap = Tap::new();
        let (there, reader) = (Arc::clone(&tap), TapReader::join(tap.copies(), None, None));
        let observer = thread::spawn(move || there.read(reader, 3));
        tap.write(&mut TapWriter::default(), 0..3);
        let mut next = 0;
        for (sequence, missed) in join(observer) {
            assert_eq!(sequence, next + missed as i64);
            next = sequence + 1;
        }
    });
}

#[test]
fn a_lossless_observer_that_joins_at_any_time_misses_nothing() {
    check(2, || {
        let (tap, mut writer) = (Tap::new(), TapWriter::default());
        tap.write(&mut writer, 0..2);
        let there = Arc::clone(&tap);
        let observer = thread::spawn(move || {
            there.read(TapReader::join(there.copies(), Some(0), Some((0, Duration::MAX))), 4)
        });
        tap.write(&mut writer, 2..3);
        tap.write(&mut writer, 3..4);
        let seen = join(observer);
        assert_eq!(seen, Vec::from_iter((seen[0].0..4).map(|sequence| (sequence, 0))));
    });
}
