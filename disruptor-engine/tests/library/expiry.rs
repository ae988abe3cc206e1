//! Retention by age on a quiet stream.

use std::time::Duration;

use disruptor_engine::{Options, Retention, Start};
use testkit::until;

#[test]
fn events_of_a_quiet_stream_expire_once_they_are_handled() {
    let scratch = tempfile::tempdir().expect("a directory");
    let options = Options::new().keep(Retention::Age(Duration::from_millis(1)));
    for sequence in 0..3 {
        let stream = options.clone().open(scratch.path()).expect("opened");
        let mut consumer = stream.named("audit", Start::First).expect("the name is free");
        consumer.store().expect("stored");
        assert_eq!(stream.publisher().publish("visit").expect("open").wait().expect("committed"), sequence);
        assert_eq!(consumer.next().expect("it is kept").map(|event| event.sequence), Some(sequence));
        assert!(consumer.next_within(Duration::from_millis(1)).expect("readable").is_none());
        consumer.store().expect("stored");
        until("the event to expire", || stream.first_sequence().expect("a journal") > sequence);
    }
}
