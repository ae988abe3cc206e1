//! Tests a pipeline whose stages run in several processes. Each test starts copies of this test binary that
//! run the test `part`. An environment variable tells each copy which role to play.

use std::time::Duration;

use crate::common::{LIMIT, Other, folder, options, place, played};
use disruptor_ipc::{Died, Elsewhere, Error, OnDeath, Options, Processes, Ring, Shareable, Status, Text};
use disruptor_pipeline::{PollError, Poller, TryPublishError, disruptor};
use testkit::within;

#[derive(Clone, Debug, Default, Shareable)]
struct Trade {
    number: u64,
    doubled: u64,
    text: Text<16>,
}

disruptor! {
    /// `double` writes a field that `book` reads.
    struct Trades;
    event: Trade;
    ring: 64;
    double(&number: u64, &mut doubled: u64);
    < double -> book >
}

/// Not every byte is a valid value of this type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Shareable)]
#[repr(u8)]
enum Grade {
    #[default]
    None,
    Good = 7,
}

#[derive(Default, Shareable)]
struct Graded {
    number: u64,
    grade: Grade,
}

disruptor! {
    struct Grades;
    event: Graded;
    ring: 8;
    grade(&number: u64, &mut grade: Grade);
    < grade -> show >
}

/// The same events and stages as in `Trades`, except for one field or one stage.
mod changed {
    use super::{Shareable, Text, disruptor};

    #[derive(Default, Shareable)]
    pub(super) struct Trade {
        number: u64,
        doubled: u32,
        text: Text<16>,
    }

    disruptor! {
        pub(super) struct Field;
        event: Trade;
        ring: 64;
        double(&number: u64, &mut doubled: u32);
        < double -> book >
    }
    disruptor! {
        pub(super) struct Stage;
        event: super::Trade;
        ring: 64;
        double(&number: u64, &mut doubled: u64);
        < double -> check >
    }
}

disruptor! {
    /// What one of several producer processes publishes.
    struct Source;
    event: u64;
    ring: 16;
    read(&*) { poll: release };
    < read >
}

type Double = fn(&u64, &mut u64);

fn double(number: &u64, doubled: &mut u64) {
    *doubled = 2 * number;
}

fn doubling() -> Trades<Double, Elsewhere> {
    Trades { double, book: Elsewhere }
}

/// Prints each event that it gets.
fn print(trade: &Trade, sequence: i64, _: bool) {
    println!("{sequence}: {} {} {}", trade.number, trade.doubled, trade.text);
}

/// The entry point of a child process. Does nothing unless the environment names a part.
#[test]
fn part() {
    match played().as_deref() {
        Some("book") => {
            let trades = Trades { double: Elsewhere, book: print };
            let running = trades.pipeline().attach(options("trades").wait(LIMIT)).expect("it attaches");
            println!("ready");
            running.join().expect("no stage fails");
            println!("joined");
        }
        Some("publish") => {
            let (mut producer, running) =
                doubling().pipeline().create(options("trades")).expect("it is free");
            println!("ready");
            for line in std::io::stdin().lines() {
                let number = line.expect("a line").parse().expect("a number");
                let sequence = producer.publish(|trade| trade.number = number).expect("it is open");
                println!("{sequence}");
            }
            drop(producer);
            running.join().expect("no stage fails");
            println!("joined");
        }
        Some("half a grade") => {
            let grade = |_: &u64, grade: &mut Grade| {
                // SAFETY: the value is temporarily invalid, but this process dies before it can read the
                // value.
                unsafe { std::ptr::from_mut(grade).cast::<u8>().write(99) };
                println!("half written");
                std::thread::sleep(LIMIT);
            };
            let running = Grades { grade, show: Elsewhere }.pipeline().attach(options("grades"));
            running.expect("it attaches").join().expect("no stage fails");
        }
        Some(source @ ("source 0" | "source 1")) => {
            let ring = source.replace(' ', "-");
            let (mut producer, running) = Source {}.pipeline().create(options(&ring)).expect("it is free");
            Ring::open(options(&ring)).expect("it is there").wait_ready(LIMIT).expect("a reader comes");
            let first = if source == "source 0" { 0 } else { 1_000_000 };
            for number in first..first + 1000 {
                producer.publish(|event| *event = number).expect("it is open");
            }
            drop(producer);
            running.join().expect("no stage fails");
        }
        Some("source that ends") => {
            let options = options("source").on_producer_death(OnDeath::End);
            let (mut producer, _running) = Source {}.pipeline().create(options).expect("it is free");
            producer.publish(|event| *event = 7).expect("it is open");
            println!("published");
            std::thread::sleep(LIMIT);
        }
        Some("grade") => {
            let grade = |number: &u64, grade: &mut Grade| {
                println!("{number} had {grade:?}");
                *grade = Grade::Good;
            };
            let running = Grades { grade, show: Elsewhere }.pipeline().attach(options("grades"));
            running.expect("it attaches").join().expect("no stage fails");
        }
        _ => {}
    }
}

/// Returns the numbers of all remaining events that the child process prints.
fn lines_until_joined(part: &mut Other) -> Vec<u64> {
    let lines = std::iter::from_fn(|| Some(part.line()).filter(|line| line != "joined"));
    lines.filter_map(|line| line.split(' ').nth(1)?.parse().ok()).collect()
}

#[test]
fn stage_in_another_process_gets_every_event_as_the_stage_before_left_it() {
    within("stage in another process gets every event as the stage before left it", || {
        let (folder, options) = place("trades");
        let mut book = Other::start("book", folder.path());
        let (mut producer, running) = doubling().pipeline().create(&options).expect("it starts");
        let ring = Ring::open(&options).expect("it is there");
        ring.wait_ready(LIMIT).expect("the other process comes");
        assert_eq!(book.line(), "ready");
        for number in 0..1000 {
            producer
                .publish(|trade| {
                    trade.number = number;
                    trade.text = Text::cut(&format!("no. {number}"));
                })
                .expect("it is open");
        }
        drop(producer);
        for number in 0..1000 {
            assert_eq!(book.line(), format!("{number}: {number} {} no. {number}", 2 * number));
        }
        running.join().expect("no stage fails");
        assert_eq!(book.line(), "joined");
        let snapshot = ring.snapshot();
        assert!(
            snapshot.stages.iter().all(|stage| stage.ended && stage.counters.events == 1000),
            "{snapshot}"
        );
        assert_eq!(
            Ring::list_in(folder.path()).expect("a folder"),
            [""; 0],
            "the last stage has removed the name"
        );
    });
}

#[test]
fn second_owner_is_refused_and_told_who_the_first_is() {
    within("second owner is refused and told who the first is", || {
        let (folder, options) = place("trades");
        let first = Other::ready("publish", folder.path());
        let Err(Error::Owned { owner, .. }) = doubling().pipeline().create(&options).map(drop) else {
            panic!("refused")
        };
        assert_eq!((owner.stage, owner.pid, owner.status), (None, first.child.id(), Status::Alive));
        let Err(error) = doubling().pipeline().attach(&options).map(drop) else { panic!("refused") };
        assert!(
            error.to_string().contains(&format!("stage `double` is in process {}", first.child.id())),
            "{error}"
        );
    });
}

#[test]
fn restarted_producer_goes_on_behind_the_last_published_event() {
    within("restarted producer goes on behind the last published event", || {
        let (folder, options) = place("trades");
        let mut publisher = Other::ready("publish", folder.path());
        let mut book = Other::ready("book", folder.path());
        for number in 0..5 {
            publisher.say(&(100 + number).to_string());
            assert_eq!(publisher.line(), number.to_string());
        }
        publisher.kill();
        let ring = Ring::open(&options).expect("it is still there");
        assert_eq!(ring.owners()[0].status, Status::Dead);
        let mut publisher = Other::ready("publish", folder.path());
        publisher.say("105");
        assert_eq!(publisher.line(), "5");
        drop(publisher.hears.take());
        for number in 0..6 {
            assert_eq!(book.line(), format!("{number}: {} {}", 100 + number, 200 + 2 * number));
        }
        assert_eq!((book.line(), publisher.line()), ("joined".to_owned(), "joined".to_owned()));
    });
}

/// Creates a ring for `Trades`, and waits until its `book` stage is running in another process.
fn with_book(
    folder: &std::path::Path,
    then: OnDeath,
) -> (TradesProducer, TradesRunning<Double, Elsewhere>, Other) {
    let options = Options::new("trades").folder(folder).resume().on_death("book", then);
    let (producer, running) = doubling().pipeline().create(&options).expect("it starts");
    let book = Other::ready("book", folder);
    (producer, running, book)
}

#[test]
fn restarted_stage_gets_every_event_that_it_had_not_handled() {
    within("restarted stage gets every event that it had not handled", || {
        let folder = folder();
        let (mut producer, running, mut book) = with_book(folder.path(), OnDeath::Hold);
        for number in 0..3 {
            producer.publish(|trade| trade.number = number).expect("it is open");
            assert!(book.line().starts_with(&format!("{number}: {number}")));
        }
        book.kill();
        let mut published = 3;
        loop {
            match producer.try_publish(|trade| trade.number = published) {
                Ok(_) => published += 1,
                Err(TryPublishError::Full) => break,
                Err(TryPublishError::Closed(closed)) => panic!("{closed}"),
            }
        }
        assert!(published >= 64, "the stage has handled what it has printed, except for a batch");
        let mut book = Other::start("book", folder.path());
        producer.publish(|trade| trade.number = published).expect("it is open");
        drop(producer);
        let numbers = lines_until_joined(&mut book);
        let first = numbers[0];
        assert!((2..=3).contains(&first), "the last batch may come again: {first}");
        assert_eq!(numbers, (first..=published).collect::<Vec<_>>());
        running.join().expect("no stage fails");
    });
}

#[test]
fn process_with_another_declaration_is_refused_and_told_what_differs() {
    let (_folder, options) = place("trades");
    let trades = Trades { double: Elsewhere, book: Elsewhere };
    let (_producer, _running) = trades.pipeline().create(&options).expect("it starts");
    let differs = |error| match error {
        Err(Error::Differs { there, here, .. }) => (there, here),
        _ => panic!("refused"),
    };
    let book = |_: &changed::Trade, _: i64, _: bool| {};
    let field = changed::Field { double: Elsewhere, book }.pipeline().attach(&options).map(drop);
    let (there, here) = differs(field);
    assert!(
        there.starts_with("field `doubled`: u64") && here.starts_with("field `doubled`: u32"),
        "{there} / {here}"
    );
    let check = |_: &Trade, _: i64, _: bool| {};
    let stage = changed::Stage { double: Elsewhere, check }.pipeline().attach(&options).map(drop);
    let (there, here) = differs(stage);
    assert!(there.starts_with("stage book") && here.starts_with("stage check"), "{there} / {here}");
}

#[test]
fn monitor_in_each_process_sees_the_stages_of_all() {
    within("monitor in each process sees the stages of all", || {
        let (_folder, options) = place("trades");
        let trades = || Trades { double: double as Double, book: |_: &Trade, _: i64, _: bool| {} }.pipeline();
        // This process uses the ring twice, with separate mappings, as if it were two processes.
        let (mut producer, one) = trades().create(options.clone().stages(["double"])).expect("it starts");
        let other = trades().attach(options.clone().stages(["book"])).expect("it attaches");
        for _ in 0..10 {
            producer.publish(|_| {}).expect("it is open");
        }
        for monitor in [one.monitor(), other.monitor()] {
            while monitor.stages().iter().any(|stage| stage.cursor < 10) {
                std::thread::yield_now();
            }
            let snapshot = monitor.snapshot();
            assert!(
                snapshot.published == 10 && snapshot.stages.iter().all(|stage| stage.counters.events == 10)
            );
        }
        drop(producer);
        one.join().expect("no stage fails");
        other.join().expect("no stage fails");
    });
}

#[test]
fn death_of_a_stage_that_ends_the_pipeline_names_its_process() {
    within("death of a stage that ends the pipeline names its process", || {
        let folder = folder();
        let (mut producer, running, mut book) = with_book(folder.path(), OnDeath::End);
        book.kill();
        let closed = loop {
            // Once the ring is full, this blocks until the producer detects that the other process has died.
            if let Err(closed) = producer.publish(|_| {}) {
                break closed;
            }
        };
        let failure = closed.failure().expect("a stage has failed");
        assert_eq!((failure.stage(), Died::of(failure)), ("book", Some(Died { pid: book.child.id() })));
        let failure = running.join().map(drop).expect_err("the same");
        assert!(
            failure.to_string().ends_with(&format!("its process {} has died", book.child.id())),
            "{failure}"
        );
    });
}

#[test]
fn pipeline_goes_on_without_a_skipped_stage_until_that_is_back() {
    within("pipeline goes on without a skipped stage until that is back", || {
        let folder = folder();
        let (mut producer, running, mut book) = with_book(folder.path(), OnDeath::Skip);
        book.kill();
        for number in 0..1000 {
            producer.publish(|trade| trade.number = number).expect("it is open");
        }
        let mut book = Other::start("book", folder.path());
        Ring::open(Options::new("trades").folder(folder.path()))
            .expect("it is there")
            .wait_ready_for(&["book"], LIMIT)
            .expect("back");
        producer.publish(|trade| trade.number = 1000).expect("it is open");
        drop(producer);
        let numbers = lines_until_joined(&mut book);
        assert_eq!(numbers, (1001 - numbers.len() as u64..=1000).collect::<Vec<_>>());
        assert!((1..=65).contains(&numbers.len()), "it gets at most what the ring still has: {numbers:?}");
        running.join().expect("no stage fails");
    });
}

#[test]
fn death_of_a_producer_that_ends_the_pipeline_names_its_process() {
    within("death of a producer that ends the pipeline names its process", || {
        let folder = folder();
        let mut source = Other::start("source that ends", folder.path());
        let options = Options::new("source").folder(folder.path()).wait(LIMIT);
        let (running, mut pollers) = Source {}.pipeline().attach_with_pollers(&options).expect("it attaches");
        assert_eq!(source.line(), "published");
        let mut seen = Vec::new();
        while seen.is_empty() {
            pollers.read.poll_within(LIMIT, |event, _, _| seen.push(*event)).expect("it is open");
        }
        source.kill();
        let ended = loop {
            if let Err(ended) = pollers.read.poll_within(LIMIT, |_, _, _| ()) {
                break ended;
            }
        };
        let PollError::Closed(closed) = ended else { panic!("no closure has failed") };
        let failure = closed.failure().expect("the death is a failure");
        assert_eq!((failure.stage(), Died::of(failure)), ("producer", Some(Died { pid: source.child.id() })));
        drop(running);
    });
}

/// Each producer has its own ring, so a producer's death leaves no gap in the other producers' events.
#[test]
fn one_thread_reads_several_producer_processes_and_keeps_the_order_of_each() {
    within("one thread reads several producer processes and keeps the order of each", || {
        let folder = folder();
        let sources = ["source 0", "source 1"].map(|part| Other::start(part, folder.path()));
        let (mut pollers, mut running) = (Vec::new(), Vec::new());
        for ring in ["source-0", "source-1"] {
            let options = Options::new(ring).folder(folder.path()).wait(LIMIT);
            let (run, polled) = Source {}.pipeline().attach_with_pollers(options).expect("it attaches");
            running.push(run);
            pollers.push(polled.read);
        }
        let mut seen = [Vec::new(), Vec::new()];
        while Poller::poll_all_within(&mut pollers, LIMIT, |event, _, _| {
            seen[usize::from(*event >= 1_000_000)].push(*event % 1_000_000);
        })
        .is_ok()
        {}
        assert_eq!(seen, [0, 1].map(|_| (0..1000).collect::<Vec<_>>()));
        drop(sources);
    });
}

#[test]
fn process_that_is_stopped_counts_as_alive() {
    within("process that is stopped counts as alive", || {
        let folder = folder();
        let (mut producer, running, mut book) = with_book(folder.path(), OnDeath::End);
        book.stop();
        let ring = Ring::open(Options::new("trades").folder(folder.path())).expect("it is there");
        while ring.owners()[2].status != Status::Stopped {
            std::thread::yield_now();
        }
        producer.publish(|_| {}).expect("it is open");
        // Sleep long enough for several liveness checks. None of them may report the other process as dead.
        assert!(running.monitor().is_open() && ring.wait_ready(Duration::ZERO).is_ok());
        std::thread::sleep(Duration::from_millis(350));
        book.child.signal("CONT");
        drop(producer);
        assert_eq!((book.line(), book.line()), ("0: 0 0".to_owned(), "joined".to_owned()));
        running.join().expect("it was never dead");
    });
}

#[test]
fn stage_that_died_while_it_wrote_gets_valid_events_again() {
    within("stage that died while it wrote gets valid events again", || {
        let (folder, options) = place("grades");
        let show = |event: &Graded, _: i64, _: bool| assert_eq!(event.grade, Grade::Good);
        let grades = Grades { grade: Elsewhere, show };
        let (mut producer, running) = grades.pipeline().create(&options).expect("it starts");
        let mut half = Other::start("half a grade", folder.path());
        producer.publish(|event| event.number = 5).expect("it is open");
        assert_eq!(half.line(), "half written");
        half.kill();
        let mut whole = Other::start("grade", folder.path());
        assert_eq!(whole.line(), "5 had None");
        drop(producer);
        running.join().expect("every event is graded");
    });
}

/// No event was published, and one stage never attached. That stage must not mistake the old ring for the new
/// ring.
#[test]
fn ring_that_was_given_up_before_the_first_event_is_replaced() {
    within("ring that was given up before the first event is replaced", || {
        let (folder, options) = place("trades");
        let trades = || doubling().pipeline();
        drop(trades().create(&options).expect("it is free"));
        assert_eq!(Ring::list_in(folder.path()).expect("a folder"), ["trades"]);
        // The inspector stays open. That must not prevent replacing the ring.
        let inspector = Ring::open(&options).expect("it is there");
        while inspector.owners().iter().any(|owner| owner.status.is_alive()) {
            std::thread::yield_now();
        }
        let book = Trades { double: Elsewhere, book: print }.pipeline().attach(&options).map(drop);
        assert!(matches!(book, Err(Error::Ended { .. })));
        let mut book = Other::start("book", folder.path());
        let (mut producer, running) = trades().create(&options).expect("it is free again");
        assert_eq!(book.line(), "ready");
        producer.publish(|trade| trade.number = 7).expect("it is open");
        drop(producer);
        assert_eq!((book.line(), book.line()), ("0: 7 14".to_owned(), "joined".to_owned()));
        running.join().expect("no stage fails");
    });
}

#[test]
fn dropped_pipeline_does_not_wait_for_a_process_that_is_stopped() {
    within("dropped pipeline does not wait for a process that is stopped", || {
        let folder = folder();
        let (mut producer, running, mut book) = with_book(folder.path(), OnDeath::Hold);
        book.stop();
        let ring = Ring::open(Options::new("trades").folder(folder.path())).expect("it is there");
        while ring.owners()[2].status != Status::Stopped {
            std::thread::yield_now();
        }
        producer.publish(|trade| trade.number = 7).expect("it is open");
        drop((producer, running));
        assert_eq!(ring.owners()[2].status, Status::Stopped);
        book.child.signal("CONT");
        assert_eq!((book.line(), book.line()), ("0: 7 14".to_owned(), "joined".to_owned()));
    });
}
