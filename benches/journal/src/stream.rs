//! The streams of `disruptor-engine`, compared with the journal alone.

use std::hint::black_box;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_engine::{Consumer, Message, Options, Start, Stream};
use disruptor_journal::{Journal, Reader};

use crate::meter::{Figure, Meter};
use crate::{BATCH, EVENT, Outcome, SLICE};

fn open(place: &Path) -> Outcome<Stream> {
    let directory = place.join("stream");
    let stream = Options::new().ring(1 << 16).open(&directory)?;
    // Wait until the second segment has been preallocated, so that creating it doesn't disturb the
    // measurement.
    while !directory.join("journal").join(format!("{:020}.segment", 2)).exists() {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(stream)
}

/// Publishes batches of 1,024 events while the ring, with room for 64 batches, isn't full.
pub fn in_flight(place: &Path) -> Outcome<Figure> {
    let stream = open(place)?;
    let mut publisher = stream.publisher();
    // As in the journal benchmark, segments have reached their full size when the measurement starts.
    let length = |id: u64| {
        let segment = place.join("stream/journal").join(format!("{id:020}.segment"));
        segment.metadata().map_or(0, |file| file.len())
    };
    for id in 1.. {
        while length(id + 2) == 0 {
            publisher.publish_batch((0..BATCH).map(|_| Message::new(&EVENT)))?.wait()?;
        }
        if length(id) == length(id + 1) {
            break;
        }
    }
    let meter = Meter::start();
    let mut published = 0;
    let mut last = None;
    while meter.elapsed() < SLICE {
        last = Some(publisher.publish_batch((0..BATCH).map(|_| Message::new(&EVENT)))?);
        published += BATCH;
    }
    last.ok_or("nothing was published")?.wait()?;
    Ok(meter.rate(published))
}

/// Measures a publication that waits until its event is committed, in microseconds.
pub fn durable(place: &Path) -> Outcome<Figure> {
    let stream = open(place)?;
    let mut publisher = stream.publisher();
    let meter = Meter::start();
    let mut steps = 0;
    while meter.elapsed() < SLICE {
        publisher.publish(&EVENT)?.wait()?;
        steps += 1;
    }
    Ok(meter.microseconds(steps))
}

/// Measures the commit latency of the journal alone, appending on the thread that waits.
pub fn append(place: &Path) -> Outcome<Figure> {
    let mut journal = Journal::open(place.join("journal"))?;
    let meter = Meter::start();
    let mut steps = 0;
    while meter.elapsed() < SLICE {
        journal.append(&EVENT, true)?;
        steps += 1;
    }
    Ok(meter.microseconds(steps))
}

const EVENTS_READ: u64 = 1 << 20;

/// Returns a stream with events, and a consumer at its start. The stream is closed, so that the journal's own
/// thread has nothing to do.
fn filled(place: &Path) -> Outcome<(Stream, Consumer)> {
    let stream = open(place)?;
    let mut publisher = stream.publisher();
    for _ in 0..EVENTS_READ / BATCH {
        let _ = publisher.publish_batch((0..BATCH).map(|_| Message::new(&EVENT)))?;
    }
    publisher.publish("last")?.wait()?;
    let consumer = stream.consumer(Start::First);
    stream.clone().close();
    Ok((stream, consumer))
}

/// Reads a stream from its start. The files are in the page cache by then, as in `replayed`.
pub fn catch_up(place: &Path) -> Outcome<Figure> {
    let (_stream, mut consumer) = filled(place)?;
    while consumer.next()?.is_some() {}
    consumer.seek(Start::First)?;
    let meter = Meter::start();
    let mut sum = 0_u64;
    for _ in 0..EVENTS_READ {
        let event = consumer.next()?.ok_or("it has ended")?;
        sum += u64::from(black_box(event.payload()[5]));
    }
    let figure = meter.rate(EVENTS_READ);
    assert_eq!(sum, 7 * EVENTS_READ);
    Ok(figure)
}

/// Reads the same events with the journal's `Replay` alone.
pub fn replayed(place: &Path) -> Outcome<Figure> {
    let (stream, _) = filled(place)?;
    let mut replay = Reader::open(stream.directory().join("journal"))?.replay(0)?;
    let meter = Meter::start();
    let mut sum = 0_u64;
    for _ in 0..EVENTS_READ {
        let event = replay.next_event()?.ok_or("it has ended")?;
        sum += u64::from(black_box(event.bytes[15]));
    }
    let figure = meter.rate(EVENTS_READ);
    assert_eq!(sum, 7 * EVENTS_READ);
    Ok(figure)
}

/// Measures the time from a publisher's ack until a live consumer receives the event. Returns the median in
/// microseconds.
pub fn live(place: &Path) -> Outcome<Figure> {
    const EVENTS: usize = 500;
    let stream = open(place)?;
    let mut consumer = stream.consumer(Start::Live);
    let begun = Instant::now();
    let reader = thread::spawn(move || {
        let mut seen = Vec::with_capacity(EVENTS);
        while seen.len() < EVENTS {
            consumer.next().expect("readable").expect("it comes");
            seen.push(begun.elapsed());
        }
        seen
    });
    let mut publisher = stream.publisher();
    let mut committed = Vec::with_capacity(EVENTS);
    for _ in 0..EVENTS {
        thread::sleep(Duration::from_micros(200));
        publisher.publish(&EVENT)?.wait()?;
        committed.push(begun.elapsed());
    }
    let seen = reader.join().map_err(|_| "the consumer has panicked")?;
    let mut late: Vec<f64> = seen
        .iter()
        .zip(&committed)
        .map(|(seen, committed)| seen.as_secs_f64() * 1e6 - committed.as_secs_f64() * 1e6)
        .collect();
    late.sort_by(f64::total_cmp);
    Ok(Figure { value: late[EVENTS / 2], processor: 0.0 })
}
