//! The journal of this project.

use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant};

use disruptor_journal::{Journal, Options, Reader, Retention, SyncPolicy};
use disruptor_pipeline::disruptor;

use crate::meter::{Figure, Meter};
use crate::{BATCH, EVENT, Outcome, SLICE};

/// Opens a journal and brings it to its steady state. It writes until segments have reached their full size
/// and the next segment is ready.
fn open(options: Options, place: &Path) -> Outcome<Journal> {
    let directory = place.join("journal");
    let mut journal = options.open(&directory)?;
    let length = |id: u64| directory.join(format!("{id:020}.segment")).metadata().map(|file| file.len());
    let mut id = 1;
    loop {
        let begun = Instant::now();
        while length(id + 1).is_err() {
            if begun.elapsed() > Duration::from_secs(60) {
                return Err(format!("segment {} is still missing after a minute", id + 1).into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        if length(id)? == length(id + 1)? {
            return Ok(journal);
        }
        while length(id + 2).is_err() {
            for event in 1..=BATCH {
                journal.append(&EVENT, event == BATCH)?;
            }
        }
        id += 1;
    }
}

/// Opens a journal that deletes old events and reuses its files of 32 MiB, as okaywal does with `LogVoid`. It
/// writes until all files have been reused.
fn kept(place: &Path) -> Outcome<Journal> {
    let options = Options::new().segment_size(32 << 20).retention(Retention::Size(64 << 20));
    let mut journal = open(options, place)?;
    for event in 1..=1536 * BATCH {
        journal.append(&EVENT, event % (8 * BATCH) == 0)?;
    }
    Ok(journal)
}

/// Publishes 1 M events/s, regardless of the journal's speed. The result is the number of durable events,
/// divided by the time until the last one was durable.
pub fn offered(place: &Path) -> Outcome<Figure> {
    const SECONDS: u64 = 3;
    let mut journal = open(Options::new(), place)?;
    let before = journal.durable() as u64;
    let pipeline = disruptor! {
        event: [u8; 128] = [0; 128];
        ring: 1 << 16;
        wait: Yielding::default();
        journal(&*, end_of_batch) = journal.stage();
        < journal >
    };
    let (meter, begun) = (Meter::start(), Instant::now());
    let (fed, _) = pipeline.run(|producer| {
        let mut published = 0;
        while published < SECONDS * 1_000_000 {
            let due = (begun.elapsed().as_micros() as u64).min(SECONDS * 1_000_000);
            while published < due {
                producer.publish(|event| *event = EVENT)?;
                published += 1;
            }
            std::thread::yield_now();
        }
        Ok::<_, disruptor_pipeline::Closed>(published)
    })?;
    let figure = meter.rate(fed?);
    assert_eq!(journal.durable() as u64 - before, SECONDS * 1_000_000);
    Ok(figure)
}

/// One thread, which waits until each batch is durable before it starts the next one.
pub fn one_in_flight(place: &Path) -> Outcome<Figure> {
    one_by_one(open(Options::new(), place)?)
}

/// Like `one_in_flight`, with a journal that deletes old events.
pub fn one_in_flight_kept(place: &Path) -> Outcome<Figure> {
    one_by_one(kept(place)?)
}

fn one_by_one(mut journal: Journal) -> Outcome<Figure> {
    let meter = Meter::start();
    let mut events = 0;
    while meter.elapsed() < SLICE {
        for event in 1..=BATCH {
            journal.append(&EVENT, event == BATCH)?;
        }
        events += BATCH;
    }
    Ok(meter.rate(events))
}

/// A producer publishes batches whenever there is room in the ring, which holds 64 batches. Each sync covers
/// all batches that have accumulated. Both threads block while they wait, as the other libraries' threads do.
pub fn ring_in_flight(place: &Path) -> Outcome<Figure> {
    by_the_ring(open(Options::new(), place)?)
}

/// Like `ring_in_flight`, with a journal that deletes old events.
pub fn ring_in_flight_kept(place: &Path) -> Outcome<Figure> {
    by_the_ring(kept(place)?)
}

fn by_the_ring(mut journal: Journal) -> Outcome<Figure> {
    let before = journal.durable() as u64;
    let pipeline = disruptor! {
        event: [u8; 128] = [0; 128];
        ring: 1 << 16;
        wait: Blocking::default();
        producer_wait: Blocking::default();
        journal(&*, end_of_batch) = journal.stage();
        < journal >
    };
    let meter = Meter::start();
    let (fed, _) = pipeline.run(|producer| {
        let mut published = 0;
        while meter.elapsed() < SLICE {
            producer.publish_batch(BATCH as usize, |batch| batch.for_each(|event| *event = EVENT))?;
            published += BATCH;
        }
        Ok::<_, disruptor_pipeline::BatchError>(published)
    })?;
    let published = fed?;
    let figure = meter.rate(published);
    assert_eq!(journal.durable() as u64 - before, published);
    Ok(figure)
}

/// Batches without a sync, which the kernel writes back on its own schedule.
pub fn unsynced<const N: usize>(place: &Path) -> Outcome<Figure> {
    let mut journal = open(Options::new().sync(SyncPolicy::None), place)?;
    let event = [7; N];
    let meter = Meter::start();
    let events = (192 << 20) / N as u64;
    for number in 1..=events {
        journal.append(black_box(&event), number % BATCH == 0)?;
    }
    Ok(meter.rate(events))
}

/// Reads a journal from its start.
pub fn replay(place: &Path) -> Outcome<Figure> {
    let directory = place.join("journal");
    let mut journal = Options::new().sync(SyncPolicy::None).open(&directory)?;
    let events = 1 << 20;
    for number in 1..=events {
        journal.append(&EVENT, number % BATCH == 0)?;
    }
    journal.close()?;
    let mut replay = Reader::open(&directory)?.replay(0)?;
    let meter = Meter::start();
    let mut sum = 0_u64;
    while let Some(event) = replay.next_event()? {
        sum += u64::from(event.bytes[5]);
    }
    let figure = meter.rate(events);
    assert_eq!(sum, 7 * events);
    Ok(figure)
}

/// Measures how many milliseconds it takes until a new journal can accept its first event.
pub fn opened(place: &Path) -> Outcome<Figure> {
    let meter = Meter::start();
    let journal = Journal::open(place.join("journal"))?;
    let figure = meter.milliseconds();
    drop(journal);
    Ok(figure)
}
