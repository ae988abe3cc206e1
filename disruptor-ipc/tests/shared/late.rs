//! Every wait has a deadline, and its error identifies the process that blocked the call.

use std::time::Duration;

use crate::common::{LIMIT, Other, options, place, played, work};
use disruptor_ipc::{Elsewhere, Error, Late, Observer, Owner, Processes, Ring, Status, Tap, Watch};
use disruptor_pipeline::{JoinError, Poll, disruptor};
use testkit::within;

/// Long enough for one poll, and short enough for tests that expect a timeout.
const SHORT: Duration = Duration::from_millis(20);

disruptor! {
    /// `second` can't continue without `first`.
    struct Line;
    event: u64;
    ring: 8;
    < first -> second >
}

disruptor! {
    struct Polled;
    event: u64;
    ring: 8;
    read(&*) { poll: release };
    < work -> read >
}

/// The entry point of a child process. Does nothing unless the environment names a part.
#[test]
fn part() {
    match played().as_deref() {
        Some("first") => {
            let running = Line { first: work, second: Elsewhere }.pipeline().attach(options("line"));
            let running = running.expect("it attaches");
            println!("ready");
            running.join().expect("no stage fails");
        }
        Some("producer") => {
            let line = Line { first: Elsewhere, second: Elsewhere }.pipeline();
            let (_producer, _running) = line.create(options("line")).expect("it is free");
            println!("ready");
            std::thread::sleep(LIMIT);
        }
        Some("tap") => {
            let tap = Tap::<u64>::create(options("tap"), 16).expect("it is free");
            let (mut producer, _running) = disruptor! { event: u64; < tap > }.spawn().expect("it starts");
            println!("ready");
            producer.publish(|event| *event = 7).expect("it is open");
            std::thread::sleep(LIMIT);
        }
        _ => {}
    }
}

/// Returns the stage, process id and status of the only process that blocked the call.
fn only(waits_for: &[Owner]) -> (Option<&str>, u32, Status) {
    let [Owner { stage, pid, status, .. }] = waits_for else { panic!("one: {waits_for:?}") };
    (stage.as_deref(), *pid, *status)
}

#[test]
fn producer_learns_which_process_keeps_the_ring_full() {
    within("producer learns which process keeps the ring full", || {
        let (folder, options) = place("line");
        let line = Line { first: Elsewhere, second: work }.pipeline();
        let (mut producer, running) = line.create(&options).expect("it is free");
        let ring = Ring::open(&options).expect("it is there");
        let mut late = || loop {
            // Accept the error only once `first` is a full ring behind. Before that, a slow `second` may also
            // be blocking the producer.
            let is_full = ring.snapshot().stages[0].backlog == 8;
            if let (Err(error), true) = (producer.publish_within(SHORT, |event| *event = 1), is_full) {
                return ring.explain(error);
            }
        };
        let absent = late();
        assert_eq!(only(&absent.waits_for), (Some("first"), 0, Status::Absent));
        assert!(absent.to_string().ends_with("stage `first` has no process yet: start it"), "{absent}");

        let mut first = Other::ready("first", folder.path());
        let pid = first.child.id();
        first.stop();
        let stopped = late();
        assert_eq!(only(&stopped.waits_for), (Some("first"), pid, Status::Stopped));

        first.kill();
        let dead = late();
        assert_eq!(only(&dead.waits_for), (Some("first"), pid, Status::Dead));
        assert!(dead.to_string().contains(&format!("process {pid}, which has died")), "{dead}");
        let dead = producer.publish_batch_within(SHORT, 2, |_| {}).map_err(|error| ring.explain(error));
        assert_eq!(only(&dead.expect_err("it is still full").waits_for), (Some("first"), pid, Status::Dead));
        let dead = producer.claim_within(SHORT, 2).map(drop).map_err(|error| ring.explain(error));
        assert_eq!(only(&dead.expect_err("it is still full").waits_for), (Some("first"), pid, Status::Dead));

        let Err(Error::NotReady { missing, .. }) = ring.wait_ready(Duration::ZERO) else { panic!("dead") };
        assert_eq!((missing.len(), &*missing[0].stage, missing[0].pid), (1, "first", pid));

        let late = running.drain_within(SHORT).map(drop).map_err(|error| ring.explain(error));
        let late = late.expect_err("a stage is missing");
        assert_eq!(only(&late.waits_for), (Some("first"), pid, Status::Dead));
        let Late { error: JoinError::Overdue(overdue), .. } = late else { panic!("it still runs") };

        // An error other than a timeout isn't attributed to any process.
        let closed = producer.publish_within(SHORT, |_| {}).map_err(|error| ring.explain(error));
        let closed = closed.expect_err("it drains");
        assert!(closed.waits_for.is_empty() && closed.to_string().contains("told to drain"), "{closed}");
        let late = overdue.running.halt_within(SHORT).map(drop).map_err(|error| ring.explain(error));
        assert_eq!(only(&late.expect_err("it never came").waits_for), (Some("first"), pid, Status::Dead));
    });
}

#[test]
fn join_learns_which_process_has_the_producer() {
    within("join learns which process has the producer", || {
        let (folder, options) = place("line");
        let mut other = Other::ready("producer", folder.path());
        let pid = other.child.id();
        let running = Line { first: work, second: work }.pipeline().attach(&options).expect("it attaches");
        let ring = Ring::open(&options).expect("it is there");
        let late = running.join_within(SHORT).map(drop).map_err(|error| ring.explain(error));
        let late = late.expect_err("the producer is there");
        assert_eq!(only(&late.waits_for), (None, pid, Status::Alive));
        other.kill();
        let Late { error: JoinError::Overdue(overdue), .. } = late else { panic!("it still runs") };
        let late = overdue.running.join_within(SHORT).map(drop).map_err(|error| ring.explain(error));
        assert_eq!(only(&late.expect_err("it never ends").waits_for), (None, pid, Status::Dead));
    });
}

#[test]
fn poller_learns_which_process_it_waits_for() {
    within("poller learns which process it waits for", || {
        let (_folder, options) = place("polled");
        let polled = Polled { work: Elsewhere }.pipeline().create_with_pollers(&options);
        let (mut producer, _running, mut pollers) = polled.expect("it is free");
        let ring = Ring::open(&options).expect("it is there");
        let idle = pollers.read.poll_within(SHORT, |_, _, _| {}).expect("it is open");
        assert_eq!((idle, only(&ring.waits_for())), (Poll::Idle, (None, std::process::id(), Status::Alive)));
        producer.publish(|event| *event = 1).expect("it is open");
        let gated = pollers.read.poll_within(SHORT, |_, _, _| {}).expect("it is open");
        assert_eq!((gated, only(&ring.waits_for())), (Poll::Gated, (Some("work"), 0, Status::Absent)));
    });
}

#[test]
fn observer_learns_which_process_has_died() {
    within("observer learns which process has died", || {
        let (folder, options) = place("tap");
        let mut tap = Other::ready("tap", folder.path());
        let mut observer = Observer::<u64>::open(Watch::new(&options).starting_at(0)).expect("it is there");
        let seen = observer.next(LIMIT).expect("it is open").expect("in time");
        assert_eq!(seen.event, 7);
        tap.kill();
        let _restarted = Tap::<u64>::create(&options, 16).expect("it is free");
        let died = loop {
            // The death must be detected even if each wait is shorter than the interval between liveness
            // checks.
            if let Err(error) = observer.next(Duration::from_millis(1)) {
                break error;
            }
        };
        assert!(matches!(died, Error::TapDied { pid, .. } if pid == tap.child.id()), "{died}");
    });
}
