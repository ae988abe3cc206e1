//! Checks that downstream stages see every event except the withheld events.
//!
//! Bounds: one producer, a filter, one or two downstream stages, a ring of two slots, and two events. A
//! downstream stage sees the filter's progress either for one event at a time, or for both events at once.
//! With two downstream stages, the filter runs on the producer's thread, because four yielding threads have
//! too many interleavings. The wait strategies yield instead of parking. Parking uses fences, which could
//! hide a missing ordering on the progress words.

use super::{Event, Model, check, join, run_stage, yields};
use crate::barrier::{After, Head};
use crate::{Filter, Sequence};

/// Passes all events except this one.
fn all_but(withheld: u64) -> impl FnMut(u64) -> Filter + Send {
    move |value| if value == withheld { Filter::Withhold } else { Filter::Pass }
}

#[test]
fn the_next_stage_does_not_see_withheld_events() {
    for (withheld, seen) in [(1, 2), (2, 1)] {
        check(1, move || {
            let model = Model::<_, 2>::single();
            let mut producer = model.yielding::<After<1>>();
            let filter = model.handles::<Head, (), _>(0, yields(), all_but(withheld));
            let behind = model.reads::<After<0>, ()>(1, yields());
            producer.send_each(1..=2);
            drop(producer);
            assert_eq!((join(filter), join(behind)), (vec![1, 2], vec![seen]));
            model.ends_well();
        });
    }
}

/// The last stage doesn't read the filter's progress word. Only the middle stage's progress word tells the
/// last stage that an event was withheld.
#[test]
fn a_stage_after_the_next_one_does_not_see_withheld_events() {
    check(1, || {
        let model = Model::<_, 3>::single();
        let mut producer = model.yielding::<After<2>>();
        let between = model.reads::<After<0>, ()>(1, yields());
        let behind = model.reads::<After<1>, ()>(2, yields());
        producer.send_pair(1);
        drop(producer);
        let mut filter = all_but(1);
        let handler = move |event: &Event, _: Sequence, _: bool| filter(event.get());
        run_stage::<_, Head, (), _>(&*model.0, 0, handler, yields());
        assert_eq!((join(between), join(behind)), (vec![2], vec![2]));
        model.ends_well();
    });
}
