//! Observers join and leave while the pipeline runs. Most of these tests use threads instead of processes.
//! That is equivalent, because a tap and its readers share only the file.

use std::thread;
use std::time::Duration;

use crate::common::{LIMIT, Other, place};
use disruptor_ipc::{Error, Observer, Options, Shareable, Tap, TapFile, Watch};
use disruptor_pipeline::{Filter, Handler as _, disruptor};
use testkit::within;

/// The padding between the fields is uninitialized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Shareable)]
struct Event {
    small: u8,
    number: u64,
    last: u16,
}

fn event(number: u64) -> Event {
    Event { small: number as u8, number, last: !number as u16 }
}

fn tap_of(options: &Options) -> Tap<Event> {
    Tap::create(options, 16).expect("it is free")
}

/// Returns the sequence of the next event, if there is one, and the number of missed events.
fn next_now(observer: &mut Observer<u64>) -> Option<(i64, u64)> {
    observer.next(Duration::ZERO).expect("it is open").map(|seen| (seen.sequence, seen.missed))
}

/// Publishes this many events through a tap, in batches of at most 16.
fn publish_through(tap: Tap<Event>, events: u64) {
    let pipeline = disruptor! { event: Event; ring: 16; < tap > };
    let published = pipeline.run(|producer| {
        (0..events).try_for_each(|number| producer.publish(|slot| *slot = event(number)).map(drop))
    });
    published.expect("no stage fails").0.expect("it is open");
}

#[test]
fn observer_that_holds_back_the_pipeline_gets_every_event() {
    within("observer that holds back the pipeline gets every event", || {
        let (_folder, options) = place("events");
        let tap = tap_of(&options);
        let watch = Watch::new(&options).holds_back(LIMIT);
        let mut observers = [0; 3].map(|_| Observer::<Event>::open(watch.clone()).expect("there is a seat"));
        thread::scope(|scope| {
            scope.spawn(|| publish_through(tap, 20_000));
            for observer in &mut observers {
                scope.spawn(|| {
                    for number in 0..20_000 {
                        let seen = observer.next(LIMIT).expect("it is open").expect("in time");
                        assert_eq!(
                            (seen.sequence, seen.missed, seen.event),
                            (number as i64, 0, event(number))
                        );
                    }
                    assert!(matches!(observer.next(LIMIT), Err(Error::Ended { .. })));
                });
            }
        });
    });
}

#[test]
fn observer_that_holds_nothing_back_is_told_what_it_missed() {
    within("observer that holds nothing back is told what it missed", || {
        let (_folder, options) = place("events");
        let tap = tap_of(&options);
        let mut observer = Observer::<Event>::open(&options).expect("it is there");
        thread::scope(|scope| {
            scope.spawn(|| publish_through(tap, 200_000));
            let mut next = 0;
            while let Ok(seen) = observer.next(LIMIT) {
                let seen = seen.expect("in time");
                assert_eq!(seen.sequence, next + seen.missed as i64);
                assert_eq!(seen.event, event(seen.sequence as u64), "no copy is torn");
                next = seen.sequence + 1;
            }
            assert_eq!(next, 200_000, "the last event stays");
        });
    });
}

#[test]
fn observer_that_holds_back_too_long_is_left_behind() {
    within("observer that holds back too long is left behind", || {
        let (_folder, options) = place("events");
        let tap = tap_of(&options);
        let watch = Watch::new(&options).holds_back(Duration::from_millis(20));
        let mut observer = Observer::<Event>::open(watch).expect("there is a seat");
        assert!(observer.holds_back());
        publish_through(tap, 100);
        assert!(!observer.holds_back());
        let seen = observer.next(LIMIT).expect("the copies are still there").expect("in time");
        assert_eq!((seen.sequence, seen.missed), (84, 84));
    });
}

#[test]
fn observer_begins_where_it_wants() {
    within("observer begins where it wants", || {
        let (_folder, options) = place("events");
        let tap = Tap::<Event>::create(&options, 64).expect("it is free");
        // Open both observers before publishing, because the tap's file is removed when the stream ends.
        let from = |sequence| {
            Observer::<Event>::open(Watch::new(&options).starting_at(sequence)).expect("it is there")
        };
        let (mut tenth, mut future) = (from(10), from(39));
        publish_through(tap, 40);
        let first = |observer: &mut Observer<Event>| {
            observer.next(LIMIT).expect("the copies are still there").expect("in time").sequence
        };
        assert_eq!((first(&mut tenth), first(&mut future)), (10, 39));
        assert!(
            matches!(Observer::<Event>::open(&options), Err(Error::NoRing { .. })),
            "the stream has ended"
        );
    });
}

#[test]
fn second_tap_and_other_events_are_refused() {
    within("second tap and other events are refused", || {
        let (_folder, options) = place("events");
        let _tap = tap_of(&options);
        assert!(matches!(Tap::<Event>::create(&options, 16), Err(Error::Owned { .. })));
        let Err(Error::Differs { there, here, .. }) = Observer::<u64>::open(&options) else {
            panic!("refused")
        };
        assert!(there.contains("Event") && here.contains("u64"), "{there} {here}");
    });
}

#[test]
fn tap_without_observers_waits_for_nobody() {
    within("tap without observers waits for nobody", || {
        let (_folder, options) = place("events");
        publish_through(Tap::create(&options, 2).expect("it is free"), 10_000);
    });
}

#[test]
fn observer_behind_a_filter_misses_nothing() {
    within("observer behind a filter misses nothing", || {
        let (_folder, options) = place("events");
        // The filter creates short gaps, and gaps that are longer than the tap's ring.
        let is_kept = |number: &u64| number % 3 == 1 && number % 100 < 50;
        let keep = move |event: &Event, _: i64, _: bool| {
            if is_kept(&event.number) { Filter::Pass } else { Filter::Withhold }
        };
        let tap = tap_of(&options);
        let mut observer = Observer::<Event>::open(Watch::new(&options).holds_back(LIMIT)).expect("a seat");
        let (mut producer, running) =
            disruptor! { event: Event; < keep -> tap > }.spawn().expect("it starts");
        thread::spawn(move || {
            (0..2_000).try_for_each(|n| producer.publish(|slot| *slot = event(n)).map(drop))
        });
        for number in (0..2_000).filter(is_kept) {
            let seen = observer.next(LIMIT).expect("it is open").expect("in time");
            assert_eq!((seen.sequence, seen.missed, seen.event), (number as i64, 0, event(number)));
        }
        running.join().expect("no stage fails");
    });
}

#[test]
fn observer_starts_at_a_sequence_of_a_stream_with_gaps() {
    let (_folder, options) = place("events");
    let mut tap = Tap::<u64>::create(&options, 8).expect("it is free");
    let from =
        |sequence| Observer::<u64>::open(Watch::new(&options).starting_at(sequence)).expect("it opens");
    let first = |mut observer: Observer<u64>| next_now(&mut observer);
    let early = from(105);
    // These sequences simulate a restart, and an upstream filter.
    for sequence in [100, 101, 110, 111, 500] {
        tap.on_event(&0, sequence, true).expect("it never fails");
    }
    assert_eq!(first(early), Some((110, 0)));
    assert_eq!(
        [90, 100, 101, 102, 111, 112, 500].map(|sequence| first(from(sequence)).expect("an event")),
        [(100, 10), (100, 0), (101, 0), (110, 0), (111, 0), (500, 0), (500, 0)]
    );
    assert_eq!(first(from(501)), None);
}

#[test]
fn observer_waits_for_its_tap_if_it_may() {
    within("observer waits for its tap if it may", || {
        let (_folder, options) = place("events");
        let waits = options.clone().wait(LIMIT);
        let observer = thread::spawn(move || Observer::<u64>::open(waits).map(drop));
        let late = Observer::<u64>::open(options.clone().wait(Duration::from_millis(20)));
        assert!(matches!(late, Err(Error::NoRing { .. })));
        let _tap = Tap::<u64>::create(&options, 8).expect("it is free");
        observer.join().expect("no panic").expect("the tap has come");
    });
}

#[test]
fn tap_of_version_1_is_refused_by_observers_and_replaced_by_a_new_tap() {
    use std::os::unix::fs::FileExt as _;
    let (folder, options) = place("events");
    drop(Tap::<u64>::create(&options, 8).expect("it is free"));
    let file = std::fs::File::options().write(true).open(folder.path().join("disruptor-tap.events"));
    file.expect("it is left").write_all_at(&1_u32.to_ne_bytes(), 8).expect("the version is there");
    let said = Observer::<u64>::open(&options).expect_err("its slots differ").to_string();
    assert!(said.contains("an older version"), "{said}");
    let _tap = Tap::<u64>::create(&options, 8).expect("its process has gone");
    Observer::<u64>::open(&options).expect("it is new");
}

/// The tap is in the middle of a long batch when the observer asks for the oldest events.
#[test]
fn observer_that_joins_in_a_batch_misses_nothing_after_its_first_event() {
    let (_folder, options) = place("events");
    let mut tap = Tap::<u64>::create(&options, 8).expect("it is free");
    let mut copy = |sequences: std::ops::Range<i64>, batch: Option<usize>| {
        batch.into_iter().for_each(|size| tap.on_batch_start(size, 0));
        sequences.for_each(|sequence| tap.on_event(&0, sequence, false).expect("it never fails"));
    };
    copy(0..9, Some(14));
    let mut observer =
        Observer::<u64>::open(Watch::new(&options).starting_at(0).holds_back(LIMIT)).expect("a seat");
    let mut next = || next_now(&mut observer);
    let (first, missed) = next().expect("an event");
    assert_eq!(missed, first as u64);
    copy(9..14, None);
    assert_eq!(
        Vec::from_iter(std::iter::from_fn(next)),
        Vec::from_iter((first + 1..14).map(|next| (next, 0)))
    );
}

#[test]
fn idle_observer_sleeps_until_the_tap_wakes_it() {
    let sleeps = || {
        let status = std::fs::read_to_string("/proc/thread-self/status").expect("Linux has it");
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.expect("Linux counts them").trim().parse::<u32>().expect("a number")
    };
    within("an idle observer", move || {
        let (_folder, options) = place("events");
        let tap = tap_of(&options);
        let mut observer = Observer::<Event>::open(&options).expect("it is there");
        let before = sleeps();
        assert_eq!(observer.next(Duration::from_millis(300)).expect("it is open"), None);
        assert!(sleeps() - before < 20, "it only wakes up to look whether the tap's process lives");
        let publishes = thread::spawn(|| publish_through(tap, 1));
        assert_eq!(observer.next(LIMIT).expect("it is open").expect("in time").event, event(0));
        publishes.join().expect("no panic");
    });
}

#[test]
fn tap_that_is_too_large_is_refused() {
    let (_folder, options) = place("events");
    for slots in [1 << 60, usize::MAX] {
        let said = Tap::<u64>::create(&options, slots).expect_err("no memory is that large").to_string();
        assert!(said.contains("slots are too many"), "{said}");
    }
}

/// Runs an observer in a child process that blocks the tap by never reading.
#[test]
fn part() {
    if crate::common::played().is_some() {
        let watch = Watch::new(crate::common::options("events")).holds_back(testkit::LONG);
        let _observer = Observer::<Event>::open(watch).expect("there is a seat");
        println!("ready");
        thread::sleep(testkit::LONG);
    }
}

#[test]
fn observer_whose_process_dies_is_left_behind_before_its_limit() {
    within("a dead observer", || {
        let (folder, options) = place("events");
        let tap = tap_of(&options);
        let mut observer = Other::ready("observer", folder.path());
        let file = TapFile::open(&options).expect("it is there");
        let publishes = thread::spawn(|| publish_through(tap, 100));
        while file.copied() < 16 {
            thread::yield_now();
        }
        assert_eq!((file.copied(), file.holders()[0].process.pid), (16, observer.child.id()));
        observer.kill();
        publishes.join().expect("no panic");
        assert_eq!((file.copied(), file.holders().len()), (100, 0));
    });
}

#[test]
fn observer_that_resumes_gets_the_first_events_of_a_restarted_tap() {
    let (_folder, options) = place("events");
    let run = |events: i64| {
        let mut tap = Tap::<u64>::create(&options, 64).expect("it is free");
        tap.on_start();
        (0..events).for_each(|sequence| tap.on_event(&0, sequence, true).expect("it never fails"));
        tap
    };
    let first = |sequence| {
        let mut observer =
            Observer::<u64>::open(Watch::new(&options).starting_at(sequence)).expect("it opens");
        next_now(&mut observer)
    };
    // These taps leave their files behind, as dead ones do.
    drop(run(10));
    drop(run(0));
    let mut tap = run(3);
    assert_eq!([10, 7, 2, 11].map(first), [Some((0, 0)), Some((0, 0)), Some((2, 0)), None]);
    (3..20).for_each(|sequence| tap.on_event(&0, sequence, true).expect("it never fails"));
    assert_eq!([10, 15].map(first), [Some((0, 0)), Some((15, 0))]);
}
