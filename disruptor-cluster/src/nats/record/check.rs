//! The properties that must hold for any NATS message, however malformed. A valid message holds a *record*,
//! which is what the leader sends to its standbys. `tests/fuzz/targets/record.rs` shares this check.

use disruptor_engine::Event;
use disruptor_engine::replica::Batch;

use super::{Encoder, Record, unpack_events_from};

/// Checks that a message is either refused, or is a record that a standby can apply and encode again.
///
/// # Panics
/// If the check fails.
#[cfg_attr(not(feature = "_fuzzing"), expect(unreachable_pub, reason = "only the feature exports it"))]
pub fn check_record(message: &[u8]) {
    let Ok(record) = Record::decode(message) else { return };
    let mut encoder = Encoder::default();
    let again = match &record {
        Record::Events { first, lengths, bytes } => {
            let mut batch = Batch::default();
            // For `Record::Events`, `needed_events_end` returns `first`, so this unpacks all events.
            unpack_events_from(&mut batch, *first, lengths, bytes, record.needed_events_end());
            assert_eq!(batch.end() - batch.first(), lengths.len() as i64);
            for sequence in batch.first()..batch.end() {
                let event = Event::decode(sequence, batch.get(sequence).expect("it is in the batch"));
                // Call the accessors that parse the event's envelope, to check that they don't panic.
                let _ = event.map(|it| (it.time(), it.message(), it.version()));
            }
            encoder.events(&batch)
        }
        _ => encoder.record(&record),
    };
    assert_eq!(Record::decode(&again).ok(), Some(record));
}

#[test]
fn mutated_records_are_refused_or_usable() {
    use disruptor_engine::replica::Source;
    use disruptor_engine::{Message, Stream};

    use super::{ConsumerProgress, Extension, Leader, StatePart};

    let scratch = tempfile::tempdir().expect("a directory");
    let stream = Stream::open(scratch.path()).expect("opened");
    let message = Message::new("{}").json().key("k").id("i").kind("sell").version(2).correlation("c");
    stream.publisher().publish(message).expect("published").wait().expect("committed");
    let mut stored = Batch::default();
    let mut source = Source::new(&stream, "copy").expect("a source");
    source.seek(0);
    source.read(&mut stored, 1 << 10).expect("readable");
    let mut encoder = Encoder::default();
    // The longer batch is compressed.
    let mut seeds = Vec::from([2, 20].map(|count| {
        let mut batch = Batch::default();
        batch.begin(7);
        (0..count).for_each(|_| batch.push(stored.get(0).expect("an event")));
        encoder.events(&batch)
    }));
    let part = StatePart { consumer: "risk".into(), next: 5, offset: 0, total: 300, bytes: vec![4; 300] };
    let progress = ConsumerProgress { consumer: "risk".into(), from: 1, position: 5, outcomes: vec![1, 2] };
    let records = [
        Record::Leader(Leader { epoch: 3, node: "a".into(), instance: 9, url: "http://a".into(), next: 7 }),
        Record::Progress(vec![progress]),
        Record::Handover { to: Some("b".into()) },
        Record::Extension(Extension::Removed("risk".into())),
        Record::Extension(Extension::DeadLetter(part.clone())),
        Record::Extension(Extension::Names(part.clone())),
        Record::State(part),
    ];
    seeds.extend(records.iter().map(|record| encoder.record(record)));
    testkit::fuzz(&seeds, 30_000, check_record);
}
