//! One producer, one stage.

use std::thread;
use std::time::Instant;

use super::ring::{Cursor, Slots};
use super::{PART, WHOLE};
use crate::numbers::sum_below;
use crate::shape::{LARGE, Pause};
use crate::work::Value;
use crate::{Outcome, checked};

/// One stage folds the events of one producer, which publishes `BATCH` at a time. With `CALLS`, the producer
/// checks for room before each publication, as a library call must. Otherwise it checks once, and then fills
/// all free slots.
fn run<E, const N: usize, const BATCH: i64, const CALLS: bool, const MAX_BATCH: i64, P: Pause>(
    slots: &Slots<E, N>,
    events: i64,
    pause: P,
    write: impl Fn(&mut E, i64),
    fold: impl Fn(i64, &E) -> i64 + Sync,
    expected: i64,
) -> Outcome
where
    E: Copy + Send + Sync,
{
    let (published, folded) = (Cursor::default(), Cursor::default());
    let (begun, (result, ended)) = thread::scope(|scope| {
        let stage = scope.spawn(|| {
            // SAFETY: this stage only reads published events, and the producer waits for it.
            unsafe {
                slots.fold::<MAX_BATCH, 1, _, P>([&published], &folded, events, pause, 0, |sum, event| {
                    fold(sum, &*event)
                })
            }
        });
        let begun = Instant::now();
        // SAFETY: there is no other producer, and the stage has finished with every slot that this one
        // writes.
        unsafe {
            if CALLS {
                call::<_, N, BATCH, _>(slots, [&published, &folded], events, pause, &write);
            } else {
                slots.produce::<BATCH, true, 1, P>(&published, [&folded], events, pause, |event, value| {
                    write(&mut *event, value);
                });
            }
        }
        (begun, stage.join().expect("it does not panic"))
    });
    checked(result, expected, begun, Some(ended))
}

/// Publishes with one call per batch. This function isn't inlined, because the compiler would spill the
/// loop's state to the stack in a function that also starts and joins threads.
///
/// # Safety
/// There is no other producer, and `folded` is the cursor of the only stage.
#[inline(never)]
unsafe fn call<E: Copy, const N: usize, const BATCH: i64, P: Pause>(
    slots: &Slots<E, N>,
    [published, folded]: [&Cursor; 2],
    events: i64,
    pause: P,
    write: &impl Fn(&mut E, i64),
) {
    let mut writer = slots.writer(published, folded, pause);
    let whole = events - events % BATCH;
    for from in (0..whole).step_by(BATCH as usize) {
        // SAFETY: the caller upholds the requirements of `publish`.
        unsafe { writer.publish::<BATCH>(|event, place| write(&mut *event, from + place)) };
    }
    for value in whole..events {
        // SAFETY: as above.
        unsafe { writer.publish::<1>(|event, _| write(&mut *event, value)) };
    }
}

/// One stage adds up the events, which come `BATCH` at a time.
///
/// Uses whichever variant is faster for this batch size. With batches, the producer checks for free slots
/// before every batch. With single events, it checks once and then fills all free slots.
pub(super) fn unicast<const BATCH: i64, P: Pause>(events: i64, pause: P) -> Outcome {
    if BATCH == 1 { added::<BATCH, false, P>(events, pause) } else { added::<BATCH, true, P>(events, pause) }
}

fn added<const BATCH: i64, const CALLS: bool, P: Pause>(events: i64, pause: P) -> Outcome {
    let slots = Slots::<_, LARGE>::new(Value::default());
    let write = |event: &mut Value, value| event.value = value;
    let add = |sum: i64, event: &Value| sum.wrapping_add(event.value);
    run::<_, LARGE, BATCH, CALLS, PART, P>(&slots, events, pause, write, add, sum_below(events))
}

/// Like `unicast`, with empty events.
pub(super) fn raw<const BATCH: i64, P: Pause>(events: i64, pause: P) -> Outcome {
    let slots = Slots::<_, LARGE>::new(());
    run::<_, LARGE, BATCH, false, WHOLE, P>(&slots, events, pause, |(), _| (), |count, ()| count + 1, events)
}
