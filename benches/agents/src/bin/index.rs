//! Measures the index of a stream: lookups in a small and a large stream, and publishing with keys.
//!
//! ```text
//! cd benches && cargo run --release -p agents-bench --bin index -- [DIRECTORY [EVENTS [ROUNDS]]]
//! ```
//!
//! The small stream has `EVENTS` events, by default one million, and the large stream has ten times as many.
//! In both streams, each key has 1,000 events, which are spread evenly. The rounds are interleaved.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{env, fs};

use disruptor_engine::{Condition, Message, Start, Stream};
use testkit::median;

type Outcome<T> = Result<T, Box<dyn Error>>;

const EVENTS_PER_KEY: usize = 1_000;
const BATCH_EVENTS: usize = 1_000;
const LOOKUPS_PER_ROUND: usize = 20;
const PAYLOAD: [u8; 100] = [b'x'; 100];

fn key(number: usize) -> String {
    format!("account-{number:07}")
}

fn time(sequence: usize) -> SystemTime {
    UNIX_EPOCH + Duration::from_micros(sequence as u64)
}

/// Publishes events, and returns their rate in M events/s. Without `has_keys`, each event gets the string as
/// its kind instead, so that both variants write the same number of bytes.
fn publish(stream: &Stream, events: usize, has_keys: bool) -> Outcome<f64> {
    let keys: Vec<_> = (0..events / EVENTS_PER_KEY).map(key).collect();
    let (mut publisher, mut last, started) = (stream.publisher(), None, Instant::now());
    for first in (0..events).step_by(BATCH_EVENTS) {
        last = Some(publisher.publish_batch((first..first + BATCH_EVENTS).map(|sequence| {
            let (message, text) = (Message::new(&PAYLOAD).time(time(sequence)), &keys[sequence % keys.len()]);
            if has_keys { message.key(text) } else { message.kind(text) }
        }))?);
    }
    last.ok_or("there are no events")?.wait()?;
    Ok(events as f64 / started.elapsed().as_secs_f64() / 1e6)
}

fn read_key(stream: &Stream, sequence: usize) -> Outcome<()> {
    let keys = stream.committed() as usize / EVENTS_PER_KEY;
    let (mut consumer, mut events) = (stream.consumer(Start::First).with_key(key(sequence % keys)), 0);
    while consumer.try_next()?.is_some() {
        events += 1;
    }
    assert_eq!(events, EVENTS_PER_KEY);
    Ok(())
}

fn seek_time(stream: &Stream, sequence: usize) -> Outcome<()> {
    let mut consumer = stream.consumer(Start::At(stream.sequence_at(time(sequence))?));
    assert_eq!(consumer.try_next()?.map(|event| event.sequence), Some(sequence as i64));
    Ok(())
}

fn check_new_key(stream: &Stream, _: usize) -> Outcome<()> {
    Ok(stream.publisher().publish_if(Condition::key("new", None), &[]).map(drop)?)
}

fn measure_lookups(directory: &Path, events: usize, rounds: usize) -> Outcome<()> {
    let mut streams = Vec::new();
    for events in [events, 10 * events] {
        let stream = Stream::open(directory.join(events.to_string()))?;
        publish(&stream, events, true)?;
        let started = Instant::now();
        stream.update_index()?;
        println!("{events} events: the index caught up {:.2?} after the last commit", started.elapsed());
        streams.push(stream);
    }
    let lookups = [
        ("read 1,000 events of one key", read_key as fn(&Stream, usize) -> _),
        ("seek a time and read its event", seek_time),
        ("check that a key is new", check_new_key),
    ];
    for (name, lookup) in lookups {
        let mut micros = [Vec::new(), Vec::new()];
        for round in 0..rounds * LOOKUPS_PER_ROUND {
            for (stream, micros) in streams.iter().zip(&mut micros) {
                let started = Instant::now();
                lookup(stream, round * 2_654_435_761 % stream.committed() as usize)?;
                micros.push(started.elapsed().as_secs_f64() * 1e6);
            }
        }
        let [small, large] = micros.map(median);
        println!("{name}: {small:.0} µs and {large:.0} µs, ratio {:.2}", large / small);
    }
    Ok(())
}

fn measure_publishing(directory: &Path, events: usize, rounds: usize) -> Outcome<()> {
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (has_keys, rates) in [false, true].into_iter().zip(&mut rates) {
            let path = directory.join("publishing");
            rates.push(publish(&Stream::open(&path)?, events, has_keys)?);
            fs::remove_dir_all(path)?;
        }
    }
    let [plain, keyed] = rates.map(median);
    println!("publish: {plain:.2} M events/s without keys, {keyed:.2} with keys, ratio {:.2}", keyed / plain);
    Ok(())
}

fn main() -> Outcome<()> {
    let mut arguments = env::args().skip(1);
    let parent = arguments.next().map_or_else(env::temp_dir, PathBuf::from);
    let events =
        arguments.next().map_or(Ok(1_000_000), |text| text.parse::<usize>())?.next_multiple_of(BATCH_EVENTS);
    let rounds = arguments.next().map_or(Ok(5), |text| text.parse())?;
    let directory = parent.join(format!("index-bench-{}", std::process::id()));
    fs::create_dir_all(&directory)?;
    let measured = measure_publishing(&directory, 3 * events, rounds)
        .and_then(|()| measure_lookups(&directory, events, rounds));
    fs::remove_dir_all(directory)?;
    measured
}
