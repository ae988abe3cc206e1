//! Tests how a stage with the option `effect` cuts batches. They need a whole pipeline for its marks.

use crate::Builder;
use crate::Sequence;
use crate::dynamic;
use crate::producer::Publisher;
use crate::stage::{Apply, Bound, ByRef, Handler, HandlerResult, HandlerSlot, Stage, given};
use crate::sync::process::mpsc;

/// The announced sizes of batches, and the events with `end_of_batch`.
#[derive(Clone, Debug, Default, PartialEq)]
struct Calls(Vec<usize>, Vec<(Sequence, bool)>);

impl Handler<()> for Calls {
    fn on_batch_start(&mut self, size: usize, _: usize) {
        self.0.push(size);
    }

    fn on_event(&mut self, (): &(), sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.1.push((sequence, end_of_batch));
        Ok(())
    }
}

/// Gives an effect one batch of replayed (`r`) and live events, in two slices.
fn calls(events: &'static str, cut: usize) -> Calls {
    let (send, calls) = mpsc::channel();
    let at_last = move |(): &(), sequence: Sequence, _: bool| {
        if sequence as usize + 1 == events.len() {
            let (mut effect, mut at) =
                (Stage::new(ByRef::new(given(Calls::default()))).effect().apply.clone(), 0);
            Apply::<()>::batch_start(&mut effect, events.len(), 0);
            for part in [0..cut, cut..events.len()] {
                let slice: *mut [()] = &mut [(); 8][part.clone()];
                // SAFETY: the events have no size.
                unsafe { effect.apply(slice, part.start as i64, part.start > 0, &mut at) }.expect("handled");
                assert_eq!(at, part.end as i64);
            }
            send.send(effect.into_handler_slot().give_back()).expect("the test waits");
        }
    };
    let mut builder = Builder::single(8, || ());
    builder.handle_events_with([dynamic::Stage::new("at_last", at_last)]);
    let (mut producer, running) = builder.build().expect("valid").spawn().expect("starts");
    for event in events.chars() {
        match event {
            'r' => drop(producer.publish_replayed(|(), _| Ok(()), || ())),
            _ => drop(producer.publish(|()| {})),
        }
    }
    running.drain().map(drop).expect("nothing fails");
    calls.recv().expect("it has sent them")
}

#[test]
fn an_effect_gets_whole_batches_of_live_events() {
    assert_eq!(calls("ll", 1), Calls(vec![2], vec![(0, false), (1, true)]));
    assert_eq!(calls("rr", 1), Calls::default());
    assert_eq!(calls("rrll", 3), Calls(vec![2], vec![(2, false), (3, true)]));
    assert_eq!(calls("llr", 2), Calls(vec![2], vec![(0, false), (1, true)]));
    assert_eq!(calls("rlrll", 1), Calls(vec![1, 2], vec![(1, true), (3, false), (4, true)]));
}
