//! Several producers that share one ring.

use std::hint::black_box;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering, fence};
use std::thread;
use std::time::Instant;

use crossbeam_utils::CachePadded;

use super::ring::{Cursor, Slots};
use crate::numbers::{shares, sum_below};
use crate::shape::{LARGE, Pause};
use crate::work::{PRODUCERS, Value};
use crate::{Outcome, checked};

const N: i64 = LARGE as i64;

/// The stage advances its cursor after at most this many events, so that producers can continue meanwhile.
/// This was faster than batches of the whole ring.
const MAX_BATCH: usize = 4096;

/// Returns the value that marks a slot as published for this sequence (its stamp). Stamps are kept in a
/// separate array, because storing them in the slots doubled the ring's size and was slower.
const fn round(sequence: i64) -> u32 {
    ((sequence >> LARGE.trailing_zeros()) + 1) as u32
}

/// One stage sums the events, which are published `BATCH` at a time. Events are totally ordered, as with the
/// other contenders. A `fetch_add` claims slots, and a stamp publishes each slot.
pub(super) fn sequencer<const BATCH: i64, P: Pause>(events: i64, pause: P) -> Outcome {
    let slots = Slots::<_, LARGE>::new(Value::default());
    let stamps: Box<[AtomicU32]> = (0..N).map(|_| AtomicU32::new(black_box(0))).collect();
    let stamps: &[AtomicU32; LARGE] = (&*stamps).try_into().expect("as many as slots");
    let claimed = CachePadded::new(AtomicI64::new(0));
    let added = Cursor::default();
    let stamp = |sequence: i64| &stamps[sequence as usize & (LARGE - 1)];
    let (begun, (sum, ended)) = thread::scope(|scope| {
        let stage = scope.spawn(|| {
            let mut sum = 0_i64;
            let mut next = 0;
            while next < events {
                let index = next as usize & (LARGE - 1);
                let most = (LARGE - index).min(MAX_BATCH);
                let published = |stamp: &&AtomicU32| stamp.load(Ordering::Relaxed) == round(next);
                let count = stamps[index..index + most].iter().take_while(published).count();
                if count == 0 {
                    pause.pause();
                    continue;
                }
                // Acquire: pairs with the Release of the stamps that were just read.
                fence(Ordering::Acquire);
                for offset in 0..count {
                    // SAFETY: the slot is stamped, and no producer writes it before `added` passes it.
                    sum = sum.wrapping_add(unsafe { (*slots.at(next).add(offset)).value });
                }
                next += count as i64;
                added.store(next);
            }
            (sum, Instant::now())
        });
        let begun = Instant::now();
        for share in shares(events, PRODUCERS) {
            let (claimed, added, stamp, slots) = (&claimed, &added, &stamp, &slots);
            scope.spawn(move || {
                let mut limit = N;
                let mut value = share.start;
                while value < share.end {
                    let count = BATCH.min(share.end - value);
                    // Relaxed: the counter only hands out numbers.
                    let claim = claimed.fetch_add(count, Ordering::Relaxed);
                    while claim + count > limit {
                        limit = added.load() + N;
                        if claim + count > limit {
                            pause.pause();
                        }
                    }
                    for sequence in claim..claim + count {
                        // SAFETY: this thread has claimed the slot, and the stage has handled its last event.
                        unsafe { (*slots.at(sequence)).value = value };
                        value += 1;
                    }
                    for sequence in claim..claim + count {
                        // Release: pairs with the stage's Acquire fence.
                        stamp(sequence).store(round(sequence), Ordering::Release);
                    }
                }
            });
        }
        (begun, stage.join().expect("it does not panic"))
    });
    checked(sum, sum_below(events), begun, Some(ended))
}
