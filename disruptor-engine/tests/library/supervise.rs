//! The supervisor, step by step and without threads: retries, batches and counts.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::replica::{Replica, Source};
use disruptor_engine::supervise::{Backoff, Failure, Plan, Progress, Retry, Step, Supervisor, Taken, Task};
use disruptor_engine::{BoxError, Event, Options, Outcome, Retention, Sequence, Stream};
use testkit::{until, within};

use crate::common::{Opening, commit, forward, join, oldest, scratch, tiny_segments};

const HOUR: Duration = Duration::from_secs(3_600);

/// The behavior that the test prescribes for a [`Sender`], and a record of what the sender did.
#[derive(Default)]
struct Script {
    /// The results of the next batches, in reverse order.
    responses: Vec<Result<(), Failure>>,
    sync_failure: Option<Failure>,
    sent: Vec<Vec<Sequence>>,
}

/// Sends batches of up to four events. An event's payload can request a different verdict.
struct Sender(Rc<RefCell<Script>>, Vec<Sequence>);

impl Task for Sender {
    fn start(&mut self, _: Sequence) -> Result<bool, Failure> {
        Ok(false)
    }

    fn needs_restart(&self) -> bool {
        false
    }

    fn save(&self) -> Option<Vec<u8>> {
        None
    }

    fn load(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Err("it has no state".into())
    }

    fn begin(&mut self) -> Result<Plan, Failure> {
        self.1.clear();
        Ok(Plan::Batch(4))
    }

    fn take(&mut self, event: Event<'_>, _: bool) -> Result<Taken, Failure> {
        match event.payload() {
            b"filter" => return Ok(Taken::Filtered),
            b"reject" => return Ok(Taken::Rejected("asked for".to_owned())),
            [b'!', ..] => return Err(Failure::Event("asked for".to_owned())),
            _ => self.1.push(event.sequence),
        }
        Ok(Taken::Passed)
    }

    fn is_full(&self) -> bool {
        false
    }

    fn finish(&mut self) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        let mut script = self.0.borrow_mut();
        if self.1.is_empty() {
            return Ok(Vec::new());
        }
        script.sent.push(self.1.clone());
        script.responses.pop().unwrap_or(Ok(())).map(|()| Vec::new())
    }

    fn must_store(&self) -> bool {
        self.0.borrow().sync_failure.is_some()
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.0.borrow_mut().sync_failure.take().map_or(Ok(()), Err)
    }

    fn stored(&mut self, _: Sequence) {}
}

fn open(options: Options, directory: &std::path::Path) -> Stream {
    options.position_interval(HOUR).opened(directory)
}

fn publish(stream: &Stream, events: &[&str]) {
    for event in events {
        commit(stream, *event);
    }
}

fn supervise(stream: &Stream, attempts: u32) -> (Supervisor<Sender>, Rc<RefCell<Script>>) {
    let (script, consumer) = (Rc::default(), join(stream, "send"));
    let retry = Retry::new(attempts, Backoff::new(HOUR, 100 * HOUR));
    let task = Sender(Rc::clone(&script), Vec::new());
    (Supervisor::new(task, consumer, retry, Arc::new(Progress::new("send"))), script)
}

/// Runs steps until the supervisor is idle. Returns the delays that it requested, rounded up to hours.
fn drain(supervisor: &mut Supervisor<Sender>) -> Vec<u64> {
    let mut delays = Vec::new();
    loop {
        match supervisor.step() {
            Step::Busy => {}
            Step::Backoff(until) => delays.push((until - Instant::now()).as_secs().div_ceil(3_600)),
            _ => return delays,
        }
    }
}

/// Returns the position, and the numbers of passed, filtered, rejected, dead, expired and uncounted events.
fn counts(stream: &Stream) -> (u64, [u64; 6]) {
    let status = Progress::new("send").status(stream);
    let it = status.counts;
    (status.position, [it.passed, it.filtered, it.rejected, it.dead, it.expired, it.uncounted])
}

#[test]
fn the_backoff_starts_again_after_a_dead_letter_and_after_a_success() {
    let scratch = scratch();
    let stream = open(Options::new(), scratch.path());
    let (mut supervisor, script) = supervise(&stream, 3);
    let fails = || Err(Failure::Attempt("500".to_owned()));
    for responses in [vec![fails(); 3], vec![Ok(()), fails(), fails()], vec![fails(); 3]] {
        script.borrow_mut().responses = responses;
        publish(&stream, &["a"]);
        assert_eq!(drain(&mut supervisor), [1, 2]);
    }
    assert_eq!(counts(&stream), (3, [1, 0, 0, 2, 0, 0]));
}

#[test]
fn a_batch_stays_whole_after_a_wait_and_is_split_to_find_a_failing_event() {
    let scratch = scratch();
    let stream = open(Options::new(), scratch.path());
    let (mut supervisor, script) = supervise(&stream, 1);
    let (busy, invalid) = (Failure::Wait("429".to_owned()), Failure::Event("422".to_owned()));
    script.borrow_mut().responses =
        vec![Err(invalid.clone()), Ok(()), Err(invalid), Err(busy.retry_after(9 * HOUR))];
    publish(&stream, &["a"; 6]);
    assert_eq!(drain(&mut supervisor), [9]);
    let sent: &[&[Sequence]] = &[&[0, 1, 2, 3], &[0, 1, 2, 3], &[0], &[1], &[2], &[3], &[4, 5]];
    assert_eq!(script.borrow().sent, sent);
    assert_eq!(counts(&stream), (6, [5, 0, 0, 1, 0, 0]));
}

#[test]
fn events_that_come_again_after_a_rewind_or_a_crash_are_counted_once() {
    let scratch = scratch();
    let stream = open(Options::new(), scratch.path());
    let (mut supervisor, script) = supervise(&stream, 1);
    publish(&stream, &["a", "filter", "reject", "!", "b"]);
    let expected = (5, [2, 1, 1, 1, 0, 0]);
    drain(&mut supervisor);
    assert_eq!(counts(&stream), expected);
    script.borrow_mut().sync_failure = Some(Failure::Rewind("fsync failed".to_owned()));
    drain(&mut supervisor);
    assert_eq!((counts(&stream), script.borrow().sent.concat()), (expected, vec![0, 4, 0, 4]));
    // Reopening the stream simulates a crash, because the position was never stored.
    drop((supervisor, stream));
    let stream = open(Options::new(), scratch.path());
    assert_eq!(counts(&stream), (0, [0; 6]));
    drain(&mut supervise(&stream, 1).0);
    assert_eq!((counts(&stream), stream.dead_letters().expect("opened").len()), (expected, 1));
}

#[test]
fn events_that_retention_removes_too_early_are_counted() {
    within("events that retention removes too early are counted", || {
        let scratch = scratch();
        let options = tiny_segments().keep(Retention::Size(1));
        let stream = open(options.keep_at_most(32 << 10), scratch.path());
        let (mut supervisor, script) = supervise(&stream, 1);
        publish(&stream, &[&*"x".repeat(3_000); 40]);
        until("the first events are removed", || oldest(&stream) > 0);
        drain(&mut supervisor);
        let sent = script.borrow().sent.concat().len() as u64;
        assert!(sent < 40);
        assert_eq!(counts(&stream), (40, [sent, 0, 0, 0, 40 - sent, 0]));
    });
}

#[test]
fn the_largest_event_can_become_a_dead_letter() {
    let scratch = scratch();
    let stream = open(Options::new().max_event(17 << 20), scratch.path());
    publish(&stream, &[&"!".repeat((17 << 20) - 10)]);
    let (mut supervisor, _) = supervise(&stream, 1);
    assert_eq!([supervisor.step(), supervisor.step()], [Step::Busy; 2]);
    assert_eq!(counts(&stream), (1, [0, 0, 0, 1, 0, 0]));
}

#[test]
fn a_replica_gets_the_counts_with_the_position() {
    let scratch = scratch();
    let stream = open(Options::new(), &scratch.join("leader"));
    let standby = open(Options::new().standby(), &scratch.join("standby"));
    let mut source = Source::new(&stream, "replicate").expect("joined");
    publish(&stream, &["reject", "a", "filter", "reject"]);
    drain(&mut supervise(&stream, 1).0);
    let mut replica = Replica::new(&standby).expect("open");
    forward(&mut source, &mut replica);
    let parts = source.progress(4, usize::MAX).remove(0).split(1);
    assert_eq!(parts.len(), 2);
    parts.iter().for_each(|part| replica.apply(part).expect("applied"));
    replica.store().expect("stored");
    drop((replica, standby));
    assert_eq!(counts(&open(Options::new(), &scratch.join("standby"))), (4, [1, 1, 2, 0, 0, 0]));
}

/// With 30 pairs of parallel consumers, there are a billion paths from the last consumer to the first.
#[test]
fn many_parallel_consumers_cost_no_more_than_their_number_and_reasons_are_cut() {
    let scratch = scratch();
    let pairs: Vec<_> = (0..30).map(|layer| format!("(a{layer}, b{layer})")).collect();
    let options = Options::new().order(format!("< {} -> last >", pairs.join(" -> ")));
    let stream = options.opened(&scratch);
    let [rejected, passed] = ["no", "yes"].map(|it| stream.publisher().publish(it).expect("published"));
    passed.wait().expect("committed");
    for name in (0..30).flat_map(|layer| [format!("a{layer}"), format!("b{layer}")]).chain(["last".into()]) {
        let mut consumer = join(&stream, &name);
        while let Some(event) = consumer.try_next().expect("readable") {
            if name == "b0" && event.payload() == b"no" {
                consumer.reject("x".repeat(20_000)).expect("stored");
            }
        }
    }
    let outcome =
        |receipt: &disruptor_engine::Receipt, name| receipt.outcome(name, testkit::LONG).expect("handled");
    assert_eq!(outcome(&rejected, "b0"), Outcome::Rejected("x".repeat(10_000)));
    assert_eq!(outcome(&rejected, "last"), Outcome::Withheld { by: "b0".to_owned() });
    assert_eq!(outcome(&passed, "last"), Outcome::Handled);
}
