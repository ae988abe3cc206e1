//! Handlers with an `=` outside of brackets, which could be mistaken for the next stage.
#![deny(warnings)]

use disruptor_pipeline::disruptor;

#[test]
fn patterns_and_assignments_stay_in_their_handlers() {
    let (mut sum, mut last) = (0, vec![0]);
    let pipeline = disruptor! {
        event: Option<u64>;
        add(&*) = |event| if let Some(number) = event { sum += number };
        keep(&*) = |event| *last.last_mut().expect("one") = event.unwrap_or(0);
        < add + keep >
    };
    pipeline.run(|producer| producer.publish(|event| *event = Some(4))).expect("no failure").0.expect("open");
    assert_eq!((sum, last), (4, vec![4]));
}
