//! Tests which events downstream stages receive when a stage's process has died.

use std::ops::Range;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use crate::common::{LIMIT, Other, folder, options, place, played, work};
use disruptor_ipc::{Died, Elsewhere, Error, OnDeath, Options, Processes, Ring, Status};
use disruptor_pipeline::{Filter, Poll, Sequence, disruptor};
use tempfile::TempDir;
use testkit::within;

disruptor! { struct Checked; event: u64; ring: 64; < check -> book > }
disruptor! { struct Changed; event: u64; ring: 8; change(&mut *); < change -> book > }
disruptor! { struct Polled; event: u64; ring: 8; look(&*) { poll: release }; < look -> check -> book > }

/// When the process of `check` gets this event, it reports that and stops making progress.
const STUCK: u64 = u64::MAX;

/// Runs `check`, which withholds odd numbers.
#[test]
fn part() {
    let Some(part) = played() else { return };
    let check = |number: &u64, _: Sequence, _: bool| {
        if *number == STUCK {
            println!("stuck");
            thread::sleep(LIMIT);
        }
        if number % 2 == 1 { Filter::Withhold } else { Filter::Pass }
    };
    let (book, options) = (Elsewhere, options("numbers"));
    let attached = match part.as_str() {
        "polled" => Polled { check, book }.pipeline().attach(options).map(std::mem::forget),
        "poller" => {
            Polled { check: Elsewhere, book }.pipeline().attach_with_pollers(options).map(std::mem::forget)
        }
        "polling" => {
            Polled { check: Elsewhere, book }.pipeline().attach_with_pollers(options).map(|mut all| {
                let _ = all.1.look.poll_within(LIMIT, |_, _, _| ()).expect("it is open");
                std::mem::forget(all);
            })
        }
        _ => Checked { check, book }.pipeline().attach(options).map(std::mem::forget),
    };
    attached.expect("it attaches");
    println!("ready");
    thread::sleep(LIMIT);
}

type Book = Box<dyn FnMut(&u64, Sequence, bool) + Send>;

fn book() -> (Book, Receiver<u64>) {
    let (books, booked) = mpsc::channel();
    (Box::new(move |number, _, _| books.send(*number).expect("the test listens")), booked)
}

/// A ring of `Checked` with its producer.
struct Test {
    producer: CheckedProducer,
    running: CheckedRunning<Elsewhere, Elsewhere>,
    options: Options,
    folder: TempDir,
}

impl Test {
    fn new(then: OnDeath) -> Self {
        let folder = folder();
        let options = Options::new("numbers").folder(folder.path()).on_death("check", then);
        let checked = Checked { check: Elsewhere, book: Elsewhere };
        let (producer, running) = checked.pipeline().create(&options).expect("it is free");
        Self { producer, running, options, folder }
    }

    fn start_check(&self) -> Other {
        Other::ready("check", self.folder.path())
    }

    fn start_book(&self) -> (CheckedRunning<Elsewhere, Book>, Receiver<u64>) {
        let (book, booked) = book();
        (Checked { check: Elsewhere, book }.pipeline().attach(&self.options).expect("it attaches"), booked)
    }

    /// Publishes the numbers, and waits until they have passed `check`.
    fn pass(&mut self, numbers: Range<u64>) {
        for number in numbers.clone() {
            self.producer.publish(|event| *event = number).expect("it is open");
        }
        while self.running.monitor().stages()[0].cursor < numbers.end as Sequence {
            thread::yield_now();
        }
    }
}

#[test]
fn skipped_filter_withholds_what_it_had_withheld_and_nothing_more() {
    within("skipped filter withholds what it had withheld and nothing more", || {
        let mut test = Test::new(OnDeath::Skip);
        let mut check = test.start_check();
        test.pass(0..4);
        check.kill();
        test.pass(4..6);
        let (running, booked) = test.start_book();
        // Publish several laps of the ring. New events must not inherit the "withheld" flags that the dead
        // stage left in their slots.
        test.pass(6..200);
        drop(test.producer);
        running.join().expect("no stage fails");
        assert_eq!(Vec::from_iter(booked), Vec::from_iter([0, 2].into_iter().chain(4..200)));
    });
}

#[test]
fn filter_whose_death_ends_the_pipeline_withholds_what_it_had_withheld() {
    within("filter whose death ends the pipeline withholds what it had withheld", || {
        let mut test = Test::new(OnDeath::End);
        let mut check = test.start_check();
        test.pass(0..4);
        check.kill();
        while !test.running.monitor().snapshot().stages[0].ended {
            thread::yield_now();
        }
        let (running, booked) = test.start_book();
        running.join().map(drop).expect_err("the death is a failure");
        assert_eq!(Vec::from_iter(booked.try_iter()), [0, 2]);
    });
}

#[test]
fn filter_that_died_in_its_first_batch_decides_again() {
    within("filter that died in its first batch decides again", || {
        let mut test = Test::new(OnDeath::Hold);
        for number in [1, STUCK] {
            test.producer.publish(|event| *event = number).expect("it is open");
        }
        let mut check = Other::start("check", test.folder.path());
        while check.line() != "stuck" {}
        check.kill();
        let check =
            |number: &u64, _: Sequence, _: bool| if *number == 1 { Filter::Pass } else { Filter::Withhold };
        let (book, booked) = book();
        let running = Checked { check, book }.pipeline().attach(&test.options).expect("it attaches");
        drop(test.producer);
        running.join().expect("no stage fails");
        assert_eq!(Vec::from_iter(booked), [1]);
    });
}

#[test]
fn a_handler_that_holds_data_takes_over_a_stage_only_if_told_to() {
    within("a handler that holds data takes over a stage only if told to", || {
        let mut test = Test::new(OnDeath::Hold);
        let mut first = test.start_check();
        test.pass(0..4);
        first.kill();
        let mut sum = 0;
        let check = move |number: &u64, _: Sequence, _: bool| {
            sum += number;
            assert!(sum <= 4, "it starts without the earlier events");
        };
        let attach = |options| Checked { check, book: Elsewhere }.pipeline().attach(options).map(drop);
        let refused = attach(test.options.clone());
        assert!(matches!(refused, Err(disruptor_ipc::Error::StateLost { .. })), "{refused:?}");
        attach(test.options.clone().resume()).expect("it attaches");
        test.pass(4..5);
    });
}

#[test]
fn a_poller_takes_over_in_the_middle_only_if_told_to() {
    within("a poller takes over in the middle only if told to", || {
        let (folder, options) = place("numbers");
        let (mut producer, _running) =
            Polled { check: work, book: work }.pipeline().create(&options).expect("it is free");
        let mut first = Other::start("polling", folder.path());
        producer.publish(|_| {}).expect("it is open");
        assert_eq!(first.line(), "ready");
        first.kill();
        let polled = || Polled { check: Elsewhere, book: Elsewhere }.pipeline();
        let refused = polled().attach_with_pollers(&options).map(drop);
        assert!(matches!(refused, Err(Error::StateLost { .. })), "{refused:?}");
        drop(polled().attach_with_pollers(options.resume()).expect("it attaches"));
    });
}

#[test]
fn quick_restart_does_not_hide_a_death_that_ends_the_pipeline() {
    within("quick restart does not hide a death that ends the pipeline", || {
        let test = Test::new(OnDeath::End);
        let mut first = test.start_check();
        first.kill();
        let (check, book) = (work, book().0);
        let _again = Checked { check, book }.pipeline().attach(&test.options).expect("`book` hasn't ended");
        drop(test.producer);
        let failure = test.running.join().map(drop).expect_err("the death is a failure");
        assert_eq!(Died::of(&failure), Some(Died { pid: first.child.id() }));
    });
}

#[test]
fn stage_behind_a_released_poller_is_skipped() {
    within("stage behind a released poller is skipped", || {
        let (folder, (book, booked)) = (folder(), book());
        let options = Options::new("numbers").folder(folder.path()).on_death("check", OnDeath::Skip);
        let polled = Polled { check: Elsewhere, book }.pipeline();
        let (mut producer, running, pollers) = polled.create_with_pollers(options).expect("it is free");
        drop(pollers);
        Other::ready("polled", folder.path()).kill();
        for number in 0..20 {
            producer.publish(|event| *event = number).expect("it is open");
        }
        drop(producer);
        running.join().expect("no stage fails");
        assert_eq!(Vec::from_iter(booked), Vec::from_iter(0..20));
    });
}

#[test]
fn refused_restart_leaves_the_stage_skipped() {
    within("refused restart leaves the stage skipped", || {
        let mut test = Test::new(OnDeath::Skip);
        let _book = test.start_book();
        test.start_check().kill();
        test.pass(0..2);
        let (check, book) = (work, book().0);
        let refused = Checked { check, book }.pipeline().attach(&test.options).map(drop);
        assert!(matches!(refused, Err(Error::Owned { .. })), "{refused:?}");
        test.pass(2..200);
        drop(test.producer);
        test.running.join().expect("no stage fails");
    });
}

/// A poller that was dropped can't attach again. The producer no longer waits for it, so it could read slots
/// that are being overwritten.
#[test]
fn released_poller_does_not_come_back() {
    within("released poller does not come back", || {
        let (_folder, options) = place("numbers");
        let polled = || Polled { check: Elsewhere, book: Elsewhere }.pipeline();
        let (mut producer, _running) = polled().create(&options).expect("it is free");
        drop(polled().attach_with_pollers(&options).expect("it attaches"));
        let ring = Ring::open(&options).expect("it is there");
        while ring.owners()[1].status != Status::Left {
            thread::yield_now();
        }
        producer.publish(|_| {}).expect("it is open");
        let (_again, mut pollers) = polled().attach_with_pollers(&options).expect("it attaches");
        let said = pollers.look.poll(|_, _, _| ()).expect_err("it has ended").to_string();
        assert!(said.contains("`look` was released"), "{said}");
    });
}

#[test]
fn skipped_poller_comes_back_where_the_skipping_ends() {
    within("skipped poller comes back where the skipping ends", || {
        // Another process must keep skipping the dead stage's events until the restarted poller takes over.
        // This race occurs only in some rounds, so repeat the test.
        for _ in 0..10 {
            let folder = folder();
            let options = Options::new("numbers").folder(folder.path()).on_death("look", OnDeath::Skip);
            let (mut producer, running) =
                Polled { check: work, book: work }.pipeline().create(&options).expect("it is free");
            Other::ready("poller", folder.path()).kill();
            thread::spawn(move || (0..).try_for_each(|n| producer.publish(|event| *event = n).map(drop)));
            while running.monitor().published() < 100 {
                thread::yield_now();
            }
            let again = Polled { check: Elsewhere, book: Elsewhere }.pipeline();
            let (_again, mut pollers) = again.attach_with_pollers(&options).expect("it attaches");
            let check = |number: &u64, sequence: Sequence, _: bool| assert_eq!(*number, sequence as u64);
            let polled = pollers.look.poll_within(LIMIT, check).expect("it is open");
            assert!(!matches!(polled, Poll::Idle | Poll::Gated));
        }
    });
}

/// Downstream stages would see the stage's half-written data.
#[test]
fn stage_that_writes_cannot_be_skipped() {
    let folder = folder();
    let options = Options::new("numbers").folder(folder.path()).on_death("change", OnDeath::Skip);
    let refused = Changed { change: Elsewhere, book: Elsewhere }.pipeline().create(options).map(drop);
    let said = refused.expect_err("it writes").to_string();
    assert!(said.contains("stage `change` can't be skipped"), "{said}");
}

#[test]
fn readiness_needs_only_the_required_stages() {
    within("readiness", || {
        let mut test = Test::new(OnDeath::Skip);
        let ring = Ring::open(&test.options).expect("it is there");
        let missing = |ready| match ready {
            Err(Error::NotReady { missing, .. }) => Vec::from_iter(missing.into_iter().map(|one| one.stage)),
            other => panic!("{other:?}"),
        };
        let mut check = test.start_check();
        ring.wait_ready_for(&["check"], LIMIT).expect("it has a process");
        assert_eq!(missing(ring.wait_ready(Duration::ZERO)), ["book"]);
        assert!(matches!(ring.wait_ready_for(&["bock"], LIMIT), Err(Error::NoStage { .. })));
        let _book = test.start_book();
        check.kill();
        test.pass(0..1);
        ring.wait_ready(LIMIT).expect("the pipeline goes on without a skipped stage");
        assert_eq!(missing(ring.wait_ready_for(&["check", "book"], Duration::ZERO)), ["check"]);
    });
}
