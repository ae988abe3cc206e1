//! The keys of shards whose workers write, and keys that choose their workers.

use std::cell::Cell;
use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use disruptor_pipeline::{RunError, Worker, disruptor};

const EVENTS: usize = 3000;

#[derive(Clone, Copy, Default, Hash)]
struct Account(u32);

#[derive(Default)]
struct Quote {
    venue: u8,
    /// Isn't `Sync`, and no worker reads it.
    _cell: Cell<u8>,
}

#[derive(Default)]
struct Order {
    symbol: String,
    code: [u8; 4],
    pair: (u8, String),
    account: Account,
    quote: Quote,
    to: Worker,
    /// Equal for the events with equal keys.
    class: usize,
    count: usize,
    visits: Vec<usize>,
}

fn fill(order: &mut Order, number: usize) {
    let class = number * number % 23;
    *order = Order {
        symbol: format!("S{class}"),
        code: (class as u32).to_be_bytes(),
        pair: (class as u8 % 2, format!("{class}")),
        account: Account(class as u32),
        quote: Quote { venue: class as u8, _cell: Cell::new(0) },
        to: Worker::of(&class),
        class,
        ..Order::default()
    };
}

macro_rules! run {
    ($pipeline:expr, $events:expr, $fill:expr) => {
        $pipeline.run(|producer| {
            for number in 0..$events {
                let _ = producer.publish(|order| $fill(order, number));
            }
        })
    };
}

#[test]
fn equal_keys_of_every_kind_reach_one_writing_worker() {
    macro_rules! check {
        ($($key:tt)*) => {
            let (count, mut seen) = (HashMap::new(), HashMap::new());
            let pipeline = disruptor! {
                event: Order;
                ring: 64;
                count(&class) -> count { state: HashMap<usize, usize>, shard: $($key)* } = |counts, class| {
                    *counts.entry(*class).and_modify(|count| *count += 1).or_insert(1)
                };
                last(&class, &count) = |class, count| {
                    assert_eq!(seen.entry(*class).and_modify(|count| *count += 1).or_insert(1), count);
                };
                < [count; 3] -> last >
            };
            let ((), stages) = run!(pipeline, EVENTS, fill).unwrap();
            assert!(stages.count.iter().all(|counts| !counts.is_empty()), stringify!($($key)*));
            assert_eq!(stages.count.iter().flat_map(HashMap::values).sum::<usize>(), EVENTS);
        };
    }
    check!(&symbol);
    check!(&code);
    check!(&pair);
    check!(&account);
    check!(&quote.venue);
    check!((&account.0, &pair.1));
    check!(&to);
}

/// Every third event is for all workers.
fn route(order: &mut Order, number: usize) {
    order.to = if number % 3 == 2 { Worker::All } else { Worker::Index(number % 4) };
    order.visits.clear();
}

#[test]
fn writing_workers_get_an_event_for_all_in_order() {
    let next = AtomicU64::new(0);
    let names = std::sync::Mutex::new(vec![]);
    let pipeline = disruptor! {
        event: Order;
        ring: 16;
        visit(&mut visits) { shard: &to } = |visits| {
            let name = std::thread::current().name().unwrap().to_owned();
            visits.push(name.trim_matches(|it: char| !it.is_ascii_digit()).parse().unwrap());
        };
        last(&visits) = |visits| {
            let number = next.fetch_add(1, Ordering::Relaxed) as usize;
            assert_eq!(*visits, if number % 3 == 2 { vec![0, 1, 2, 3] } else { vec![number % 4] });
            names.lock().unwrap().push(number);
        };
        < [visit; 4] -> last >
    };
    run!(pipeline, EVENTS, route).unwrap();
    assert_eq!(names.into_inner().unwrap().len(), EVENTS);
}

#[test]
fn a_key_function_sends_an_event_to_all_readers() {
    let seen = vec![];
    let pipeline = disruptor! {
        event: u64;
        seen(&*) {
            state: Vec<u64>,
            shard: |number| if *number == 2 { Worker::All } else { Worker::Index(*number as usize % 2) }
        } = |seen, number| seen.push(*number);
        < [seen; 2] >
    };
    let ((), stages) = run!(pipeline, 5, |slot: &mut u64, number| *slot = number).unwrap();
    assert_eq!(stages.seen, [vec![0, 2, 4], vec![1, 2, 3]]);
}

#[test]
fn a_worker_that_fails_or_never_starts_leaves_none_waiting_for_its_turn() {
    let is_first = || std::thread::current().name().is_some_and(|name| name.ends_with("[0]"));
    let all = |order: &mut Order, _| order.to = Worker::All;
    let fails = disruptor! {
        event: Order;
        visit(&mut count) { shard: &to, on_error: retry(Retry::times(1)) } =
            |_| if is_first() { Err("no") } else { Ok(()) };
        < [visit; 3] >
    };
    assert!(matches!(run!(fails, 10, all), Err(RunError::Failed(failure)) if failure.sequence() == 0));
    let never_starts = disruptor! {
        event: Order;
        visit(&mut count) { shard: &to } = || {
            assert!(!is_first(), "no licence");
            |count| *count += 1
        };
        < [visit; 3] >
    };
    assert!(matches!(run!(never_starts, 10, all), Err(RunError::Failed(_))));
}

#[test]
fn a_worker_that_does_not_exist_fails_the_stage() {
    let pipeline = disruptor! { event: Order; visit(&mut count) { shard: &to } = |_| (); < [visit; 3] > };
    let Err(RunError::Failed(failure)) = run!(pipeline, 4, route) else { panic!("no failure") };
    assert!(failure.to_string().contains("event 3 is for worker 3, but the last is 2"), "{failure}");
}

#[test]
fn an_inconsistent_hash_fails_the_stage_before_two_workers_write() {
    #[derive(Default)]
    struct ByThread;
    impl Hash for ByThread {
        fn hash<H: Hasher>(&self, hasher: &mut H) {
            (std::thread::current().name(), SALT.load(Ordering::Relaxed)).hash(hasher);
        }
    }
    #[derive(Default)]
    struct Event {
        key: ByThread,
        writes: u64,
    }
    static SALT: AtomicU64 = AtomicU64::new(0);
    let mut failures = 0;
    // For about a quarter of the salts, both workers take the event for theirs.
    for salt in 0..64 {
        SALT.store(salt, Ordering::Relaxed);
        let pipeline = disruptor! {
            event: Event;
            write(&mut writes) { shard: &key } = |writes| {
                *writes += 1;
                assert_eq!(*writes, 1);
            };
            < [write; 2] >
        };
        if let Err(error) = run!(pipeline, 1, |_, _| ()) {
            assert!(error.to_string().contains("its `Hash` must depend on its value alone"), "{error}");
            failures += 1;
        }
    }
    assert!(failures > 0);
}
