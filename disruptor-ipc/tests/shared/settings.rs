//! A declaration's settings have the same effect across processes as in a single process. Instead of starting
//! a second process, each test opens the ring twice, with separate mappings and locks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::common::{folder, place, work};
use disruptor_ipc::{Elsewhere, Error, Options, Processes, Ring, Status};
use disruptor_pipeline::{Running, Sequence, SpawnError, disruptor};
use testkit::within;

disruptor! { struct Pair; event: u64; ring: 8; < first -> second > }

/// Held by the tests that pin threads, because `auto` avoids the cores of other pipelines.
static CORES: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// Returns the core of each thread that this `Running` has started.
fn cores<H>(running: &Running<H>) -> Vec<Option<usize>> {
    running.plan().threads.iter().map(|thread| thread.core).collect()
}

/// Returns two cores that this process may use, if it has that many.
fn two_cores() -> Option<[usize; 2]> {
    let cores = core_affinity::get_core_ids()?;
    Some([cores.first()?.id, cores.get(1)?.id])
}

#[test]
fn each_stage_gets_its_own_core_of_the_list() {
    let Some(list) = two_cores() else { return testkit::skip("this needs two cores") };
    let _alone = CORES.lock();
    let (_folder, options) = place("pair");
    let creator = Pair { first: work, second: Elsewhere }.pipeline().cores(list);
    let (producer, first) = creator.create(&options).expect("it is free");
    let other = || Pair { first: Elsewhere, second: work }.pipeline();
    let too_short = other().cores([list[0]]).attach(&options).map(drop);
    assert!(matches!(too_short, Err(Error::Spawn(SpawnError::TooFewCores { threads: 2, .. }))));
    let second = other().cores(list).attach(&options).expect("it attaches");
    assert_eq!([cores(&first), cores(&second)], list.map(|core| [Some(core)]));
    drop(producer);
    first.join().map(drop).expect("no stage fails");
    second.join().map(drop).expect("no stage fails");
}

#[test]
fn chosen_cores_differ_between_processes() {
    let _alone = CORES.lock();
    let whole = Pair { first: work, second: work }.pipeline().auto_cores();
    let (pinned, _) = whole
        .run(|producer| producer.monitor().plan().threads.iter().filter_map(|thread| thread.core).count())
        .expect("no stage fails");
    let (_folder, options) = place("pair");
    let creator = Pair { first: work, second: Elsewhere }.pipeline().auto_cores();
    let (_producer, first) = creator.create(&options).expect("it is free");
    let other = Pair { first: Elsewhere, second: work }.pipeline().auto_cores();
    let second = other.attach(&options).expect("it attaches");
    let apart = [cores(&first), cores(&second)].concat();
    assert!(apart[0].is_none() || apart[0] != apart[1], "{apart:?}");
    assert_eq!(apart.iter().flatten().count(), pinned, "{apart:?}");
    assert_eq!(second.plan().warnings.is_empty(), apart[1].is_some(), "{}", second.plan());
}

/// If the wait strategies differed, the other process might not send wake-ups, and a parked stage would sleep
/// forever.
#[test]
fn process_whose_waits_or_threads_differ_is_refused() {
    disruptor! { struct Yields; event: u64; ring: 8; wait: Yielding; < first -> second > }
    disruptor! { struct Spins; event: u64; ring: 8; wait: SpinHint; < first -> second > }
    disruptor! {
        struct Blocks;
        event: u64;
        ring: 8;
        wait: Yielding;
        second { wait: Blocking };
        < first -> second >
    }
    disruptor! { struct Fuses; event: u64; ring: 8; wait: Yielding; < first + second > }
    disruptor! {
        struct Waits;
        event: u64;
        ring: 8;
        wait: Yielding;
        producer_wait: Blocking;
        < first -> second >
    }
    let (_folder, options) = place("pair");
    let creator = Yields { first: Elsewhere, second: Elsewhere }.pipeline();
    let (_producer, _running) = creator.create(&options).expect("it is free");
    let differs = |attached| match attached {
        Err(Error::Differs { there, here, .. }) => format!("{there} / {here}"),
        other => panic!("{other:?}"),
    };
    let (first, second) = (work, work);
    assert_eq!(
        differs(Blocks { first, second }.pipeline().attach(&options).map(drop)),
        "stage second: a thread whose wait never blocks / stage second: a thread whose wait blocks"
    );
    assert_eq!(
        differs(Fuses { first, second }.pipeline().attach(&options).map(drop)),
        "stage second: a thread whose wait never blocks / stage second: on the thread of another stage"
    );
    assert_eq!(
        differs(Waits { first, second }.pipeline().attach(&options).map(drop)),
        "producer: a thread whose wait blocks after a long idle time / producer: a thread whose wait blocks"
    );
    let owners = Ring::open(&options).expect("it is there").owners();
    assert!(owners[1..].iter().all(|owner| owner.status == Status::Absent), "{owners:?}");
    // Neither of these wait strategies needs wake-ups.
    let _running = Spins { first, second }.pipeline().attach(&options).expect("it attaches");
}

/// Adds the number to a sum, and clears it.
fn take(sum: &AtomicU64, number: &mut u64) {
    sum.fetch_add(std::mem::take(number), Ordering::Relaxed);
}

#[test]
fn clear_runs_with_the_stage_whose_thread_it_shares() {
    static CLEARED: AtomicU64 = AtomicU64::new(0);
    disruptor! {
        struct Line;
        event: u64;
        ring: 8;
        clear: |number| take(&CLEARED, number);
        < first -> second >
    }
    within("clear on a shared thread", || {
        let (_folder, options) = place("line");
        let creator = Line { first: work, second: Elsewhere }.pipeline();
        let (mut producer, first) = creator.create(&options).expect("it is free");
        let other = Line { first: work, second: work }.pipeline();
        let second = other.attach(options.stages(["second"])).expect("it attaches");
        assert_eq!(second.plan().threads[0].stages, ["second", "clear"]);
        (1..=20).for_each(|number| assert!(producer.publish(|event| *event = number).is_ok()));
        drop(producer);
        assert!(first.join().is_ok() && second.join().is_ok());
        assert_eq!(CLEARED.load(Ordering::Relaxed), 210);
    });
}

#[test]
fn clear_with_a_thread_of_its_own_runs_with_the_producer() {
    static CLEARED: AtomicU64 = AtomicU64::new(0);
    disruptor! { struct Fork; event: u64; ring: 8; clear: |number| take(&CLEARED, number); < (left, right) > }
    within("clear on its own thread", || {
        let (_folder, options) = place("fork");
        let creator = Fork { left: work, right: work }.pipeline();
        let (mut producer, left) = creator.create(options.clone().stages(["left"])).expect("it is free");
        let right = Fork { left: Elsewhere, right: work }.pipeline().attach(&options).expect("it attaches");
        (1..=20).for_each(|number| assert!(producer.publish(|event| *event = number).is_ok()));
        drop(producer);
        assert!(left.join().is_ok() && right.join().is_ok());
        assert_eq!(CLEARED.load(Ordering::Relaxed), 210);
    });
}

#[test]
fn dropped_events_are_counted_for_all_processes() {
    disruptor! { struct Feed; event: u64; ring: 8; overflow: drop_newest; < first -> second > }
    let (_folder, options) = place("feed");
    let creator = Feed { first: Elsewhere, second: Elsewhere }.pipeline();
    let (mut producer, _running) = creator.create(&options).expect("it is free");
    let other = Feed { first: work, second: Elsewhere }.pipeline().attach(&options).expect("it attaches");
    let dropped = (0..11).filter(|_| producer.offer(|_| {}).expect("it is open").is_dropped()).count();
    let outside = Ring::open(&options).expect("it is there").snapshot();
    assert_eq!(
        (dropped, producer.dropped(), other.monitor().snapshot().dropped, outside.dropped),
        (3, 3, 3, 3)
    );
}

#[test]
fn policies_for_errors_work_in_the_process_of_their_stage() {
    disruptor! {
        struct Picky;
        event: u64;
        ring: 8;
        skips { on_error: skip };
        withholds { on_error: withhold };
        retries { on_error: retry(1), batch: 1 };
        < skips -> withholds -> retries -> last >
    }
    within("policies", || {
        let (_folder, options) = place("picky");
        let refuse = |bad: u64| {
            move |number: &u64, _: Sequence, _: bool| if *number == bad { Err("bad") } else { Ok(()) }
        };
        let mut failed = false;
        let retries = move |number: &u64, _: Sequence, _: bool| {
            if *number == 3 && !std::mem::replace(&mut failed, true) { Err("not yet") } else { Ok(()) }
        };
        let (sends, seen) = std::sync::mpsc::channel();
        let last = move |number: &u64, _: Sequence, _: bool| sends.send(*number).expect("the test listens");
        let creator = Picky { skips: Elsewhere, withholds: Elsewhere, retries: Elsewhere, last }.pipeline();
        let (mut producer, running) = creator.create(&options).expect("it is free");
        let other = Picky { skips: refuse(1), withholds: refuse(2), retries, last: Elsewhere }.pipeline();
        let _other = other.attach(&options).expect("it attaches");
        (0..5).for_each(|number| assert!(producer.publish(|event| *event = number).is_ok()));
        let monitor = running.monitor();
        drop(producer);
        drop(running.join().expect("no stage fails"));
        assert_eq!(Vec::from_iter(seen), [0, 1, 3, 4]);
        let faults = monitor.snapshot().stages.into_iter().map(|stage| stage.counters.faults);
        assert_eq!(Vec::from_iter(faults), [1, 1, 1, 0]);
    });
}

#[test]
fn blocked_stage_stays_asleep_until_the_other_end_publishes() {
    disruptor! { struct Blocks; event: u64; ring: 8; wait: Blocking; < read > }
    within("a blocked stage", || {
        let (_folder, options) = place("blocks");
        let (mut producer, running) =
            Blocks { read: Elsewhere }.pipeline().create(&options).expect("it is free");
        let _other = Blocks { read: work }.pipeline().attach(&options).expect("it attaches");
        let counters = || running.monitor().snapshot().stages.remove(0).counters;
        while counters().parks == 0 {
            thread::yield_now();
        }
        thread::sleep(Duration::from_millis(250));
        assert_eq!(counters().parks, 1, "it has not woken up to poll");
        producer.publish(|_| {}).expect("it is open");
        while counters().events == 0 {
            thread::yield_now();
        }
    });
}

#[test]
fn function_that_changes_events_needs_a_list() {
    disruptor! { struct Line; event: u64; < double > }
    let folder = folder();
    let pipeline = Line { double: |number: &mut u64| *number *= 2 }.pipeline();
    let refused = pipeline.create(Options::new("line").folder(folder.path())).map(drop);
    assert!(
        matches!(refused, Err(Error::Spawn(SpawnError::UnlistedWriter { stage: "double" }))),
        "{refused:?}"
    );
}

#[test]
fn state_stays_in_the_process_that_runs_its_stage() {
    disruptor! { struct Line; event: u64; sum(&*) { state: u64 } = |sum, number| *sum += number; < sum > }
    within("a state in another process", || {
        let (_folder, options) = place("line");
        let (mut producer, first) = Line { sum: Elsewhere }.pipeline().create(&options).expect("it is free");
        let second = Line { sum: 0 }.pipeline().attach(&options).expect("it attaches");
        (1..=20).for_each(|number| assert!(producer.publish(|event| *event = number).is_ok()));
        drop(producer);
        assert!(first.join().is_ok());
        assert_eq!(second.join().expect("no failure").sum, 210);
    });
}
