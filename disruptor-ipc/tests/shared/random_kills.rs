//! Kills the processes of a running pipeline at random moments. The pipeline has stages of every kind. The
//! last stage is never killed, and checks each event. Set `KILLS=10000` for a longer run.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{env, process, thread};

use crate::common::{LIMIT, Other, folder, options, played};
use disruptor_ipc::{OnDeath, Options, Processes, Ring, Shareable, Status};
use disruptor_pipeline::{Filter, Sequence, disruptor};
use testkit::within;

#[derive(Debug, Default, Shareable)]
struct Item {
    source: u64,
    number: u64,
    left: u64,
    right: u64,
    sum: u64,
    /// The producer writes this field last, so it reveals a half-written item.
    seal: u64,
}

disruptor! {
    /// Stages park immediately, so that a lost wake-up makes the test hang.
    struct Wide;
    event: Item;
    ring: 16;
    producers: multi;
    wait: Blocking = Blocking::after(0);
    producer_wait: Blocking = Blocking::after(0);
    keep(&number: u64);
    left(&number: u64, &mut left: u64);
    right(&number: u64, &mut right: u64) { shard: &number };
    sum(&left: u64, &right: u64, &mut sum: u64);
    < audit -> keep -> (left, [right; 2]) -> sum + verify -> last >
}

const PARTS: [&str; 6] = ["producers", "audit", "keep", "left", "right", "sum verify"];

type Read = fn(&Item, Sequence, bool);
type Change = fn(&u64, &mut u64);
type Handlers<L> = Wide<Read, fn(&u64) -> Filter, Change, Change, fn(&u64, &u64, &mut u64), Read, L>;

/// Some withheld numbers are close together, and some are laps apart.
fn is_kept(number: u64) -> bool {
    !matches!(number % 101, 1 | 3)
}

fn audit(item: &Item, _: Sequence, _: bool) {
    assert_eq!(item.seal, item.source ^ item.number, "half of {item:?}");
}

fn wide<L>(last: L) -> Handlers<L> {
    Wide {
        audit,
        keep: |number| if is_kept(*number) { Filter::Pass } else { Filter::Withhold },
        left: |number, left| *left = number + 1,
        right: |number, right| *right = number * 10,
        sum: |left, right, sum| *sum = left + right,
        verify: |item, _, _| assert_eq!(item.sum, 11 * item.number + 1, "{item:?}"),
        last,
    }
}

fn random(below: u64) -> u64 {
    RandomState::new().hash_one(process::id()) % below
}

#[test]
fn part() {
    let Some(part) = played() else { return };
    let (pipeline, options) = (wide(audit).pipeline(), options("wide").wait(LIMIT));
    if part != "producers" {
        let running = pipeline.attach(options.stages(part.split(' '))).expect("it attaches");
        return drop(running.join());
    }
    let options = options.stages([""; 0]).on_death("audit", OnDeath::Skip);
    let (producer, running) = pipeline.create(options).expect("it goes on");
    for batch in [1, 3] {
        let (mut producer, source) = (producer.clone(), random(u64::MAX));
        let write = move |(item, number): (&mut Item, u64)| {
            (item.source, item.number) = (source, number);
            // Yield, so that the other producer can overtake, and so that kills can happen while the claim is
            // open.
            thread::yield_now();
            item.seal = source ^ number;
        };
        thread::spawn(move || {
            let mut publish =
                |first| producer.publish_batch(batch, |items| items.zip(first..).for_each(write));
            (0..).step_by(batch).all(|first| publish(first).is_ok())
        });
    }
    drop(producer);
    drop(running.join());
}

/// Kills ten processes, and finally kills the producers without restarting them.
fn round() {
    let folder = folder();
    let options = Options::new("wide").folder(folder.path()).resume().wait(LIMIT).stages(["last"]);
    let mut parts = PARTS.map(|part| Other::start(part, folder.path()));
    let (seen, mut expected) = (Arc::new(AtomicU64::new(0)), HashMap::new());
    let sees = Arc::clone(&seen);
    let last = move |item: &Item, sequence: Sequence, _: bool| {
        audit(item, sequence, true);
        let next = expected.insert(item.source, item.number + 1).unwrap_or(0);
        assert_eq!((next..=item.number).find(|number| is_kept(*number)), Some(item.number), "{item:?}");
        // Relaxed: only the count matters.
        sees.fetch_add(1, Ordering::Relaxed);
    };
    let running = wide(last).pipeline().attach(&options).expect("it attaches");
    let ring = Ring::open(&options).expect("it is there");
    let flows = || {
        let before = seen.load(Ordering::Relaxed);
        while seen.load(Ordering::Relaxed) < before + 40 {
            assert!(running.monitor().is_open(), "{}", ring.snapshot());
            thread::sleep(Duration::from_micros(200));
        }
    };
    flows();
    for _ in 0..10 {
        let index = random(PARTS.len() as u64) as usize;
        parts[index].kill();
        if PARTS[index] == "audit" {
            flows();
        }
        parts[index] = Other::start(PARTS[index], folder.path());
        // In half of the rounds, wait until events flow again. In the other rounds, the next kill may hit a
        // process that is still starting.
        if random(2) == 0 {
            flows();
        }
        thread::sleep(Duration::from_micros(random(3_000)));
    }
    while ring.owners().iter().any(|owner| owner.status != Status::Alive) {
        flows();
    }
    parts[0].kill();
    running.monitor().drain();
    running.join().expect("no stage fails");
}

#[test]
fn last_stage_gets_whole_events_in_order_whoever_is_killed() {
    let kills: u32 =
        env::var("KILLS").map_or(testkit::scaled(100), |kills| kills.parse().expect("KILLS is a number"));
    for _ in 0..kills.div_ceil(10) {
        within("last stage gets whole events in order whoever is killed", round);
    }
}
