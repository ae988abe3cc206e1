//! Several producers, each with its own ring, and one thread that reads all rings in turn.

use std::thread;
use std::time::Instant;

use super::ring::{Cursor, Slots};
use crate::arrays::{THREE, add_all, three, three_sum};
use crate::numbers::shares;
use crate::shape::{LARGE, Pause};
use crate::work::PRODUCERS;
use crate::{Outcome, checked};

/// A ring with the cursors of its two sides.
struct Lane {
    slots: Slots<[i64; THREE], LARGE>,
    published: Cursor,
    added: Cursor,
}

pub(super) fn three_to_three<P: Pause>(events: i64, pause: P) -> Outcome {
    let lanes = [(); PRODUCERS as usize].map(|()| Lane {
        slots: Slots::new([0; THREE]),
        published: Cursor::default(),
        added: Cursor::default(),
    });
    let (begun, (sum, ended)) = thread::scope(|scope| {
        let stage = scope.spawn(|| {
            let mut sum = 0;
            let mut nexts = [0_i64; PRODUCERS as usize];
            let mut left = events;
            while left > 0 {
                let before = left;
                for (lane, next) in lanes.iter().zip(&mut nexts) {
                    let known = lane.published.load();
                    left -= known - *next;
                    while *next < known {
                        // SAFETY: the event is published, and the producer can't write its slot before
                        // `added` passes it.
                        sum = add_all(sum, unsafe { &*lane.slots.at(*next) });
                        *next += 1;
                    }
                    lane.added.store(known);
                }
                if left == before {
                    pause.pause();
                }
            }
            (sum, Instant::now())
        });
        let begun = Instant::now();
        for (lane, share) in lanes.iter().zip(shares(events, PRODUCERS)) {
            scope.spawn(move || {
                let Lane { slots, published, added } = lane;
                // SAFETY: each ring has a single producer, and the stage has finished with every slot that it
                // writes.
                unsafe {
                    slots.produce::<1, true, 1, P>(
                        published,
                        [added],
                        share.end - share.start,
                        pause,
                        |event, value| {
                            *event = three(share.start + value);
                        },
                    );
                }
            });
        }
        (begun, stage.join().expect("it does not panic"))
    });
    checked(sum, three_sum(events), begun, Some(ended))
}
