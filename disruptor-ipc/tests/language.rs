//! Tests the features of `disruptor!` across processes: filters, shards, fused stages, parking wait
//! strategies, and failures. The other processes are copies of this test binary that run the test `part`.
#![cfg(target_os = "linux")]

use std::env;
use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use disruptor_ipc::{Options, Processes, Ring, Shareable};
use disruptor_pipeline::{Cause, Filter, disruptor};
use testkit::within;

const LIMIT: Duration = Duration::from_secs(60);
const STAGES: &str = "DISRUPTOR_TEST_STAGES";
const FOLDER: &str = "DISRUPTOR_TEST_FOLDER";

#[derive(Debug, Default, Shareable)]
struct Item {
    number: u64,
    left: u64,
    right: u64,
    sum: u64,
}

disruptor! {
    /// Stages park immediately, so that a lost wake-up makes the test hang.
    struct Wide;
    event: Item;
    ring: 16;
    wait: Blocking = Blocking::after(0);
    producer_wait: Blocking = Blocking::after(0);
    keep(&number: u64) { wait: LiteBlocking = LiteBlocking::after(0) };
    left(&number: u64, &mut left: u64);
    right(&number: u64, &mut right: u64) { shard: &number };
    sum(&left: u64, &right: u64, &mut sum: u64);
    < keep -> (left, [right; 2]) -> sum + last >
}

type Keep = fn(&u64) -> Filter;
type Change = fn(&u64, &mut u64);
type Sum = fn(&u64, &u64, &mut u64) -> Result<(), String>;

/// Every process has all handlers, and chooses its stages by their names.
fn wide() -> Wide<Keep, Change, Change, Sum, impl FnMut(&Item, i64, bool) + Send> {
    Wide {
        keep: (|number| if number % 3 == 0 { Filter::Withhold } else { Filter::Pass }) as Keep,
        left: (|number, left| *left = number + 1) as Change,
        right: (|number, right| *right = number * 10) as Change,
        sum: (|left, right, sum| {
            *sum = left + right;
            if *left == 5_000 { Err(format!("{right} is too much")) } else { Ok(()) }
        }) as Sum,
        last: |item: &Item, _: i64, _: bool| println!("{} {}", item.number, item.sum),
    }
}

#[test]
fn part() {
    let (Ok(stages), Some(folder)) = (env::var(STAGES), env::var_os(FOLDER)) else { return };
    let options = Options::new("wide").folder(folder).resume().wait(LIMIT).stages(stages.split(' '));
    // The test inspects the failure, if there is one.
    let _ = wide().pipeline().attach(options).expect("it attaches").join();
}

fn start(stages: &str, folder: &std::path::Path) -> Child {
    let mut command = Command::new(env::current_exe().expect("this program"));
    command.args(["--exact", "part", "--nocapture", "-q"]).env(STAGES, stages).env(FOLDER, folder);
    command.stdout(Stdio::piped()).spawn().expect("it starts")
}

/// Publishes the numbers below `events`. Returns the last stage's output and the pipeline's failure.
fn run(events: u64) -> (Vec<String>, Option<disruptor_pipeline::Failure>) {
    let folder = tempfile::tempdir_in("/dev/shm").expect("a folder in memory");
    let options = Options::new("wide").folder(folder.path()).stages(["keep"]);
    let (mut producer, running) = wide().pipeline().create(&options).expect("it starts");
    let mut middle = start("left right", folder.path());
    let mut last = start("sum last", folder.path());
    Ring::open(&options).expect("it is there").wait_ready(LIMIT).expect("all stages have a process");
    for number in 0..events {
        if producer.publish(|item| item.number = number).is_err() {
            break;
        }
    }
    drop(producer);
    let failure = running.join().err();
    let mut printed = String::new();
    last.stdout.take().expect("piped").read_to_string(&mut printed).expect("text");
    assert!(last.wait().expect("it ends").success() && middle.wait().expect("it ends").success());
    let is_event = |line: &&str| line.starts_with(|first: char| first.is_ascii_digit());
    (printed.lines().filter(is_event).map(str::to_owned).collect(), failure)
}

#[test]
fn stages_of_every_kind_work_together_across_three_processes() {
    within("stages of every kind work together across three processes", || {
        let (printed, failure) = run(3_000);
        assert!(failure.is_none(), "{failure:?}");
        let expected =
            (0..3_000).filter(|number| number % 3 != 0).map(|number| format!("{number} {}", 11 * number + 1));
        assert_eq!(printed, expected.collect::<Vec<_>>());
    });
}

#[test]
fn failure_in_one_process_ends_all_with_its_cause() {
    within("failure in one process ends all with its cause", || {
        let (printed, failure) = run(u64::MAX);
        let failure = failure.expect("`sum` has failed");
        assert_eq!((failure.stage(), failure.sequence()), ("sum", 4_999));
        assert!(matches!(failure.cause(), Cause::Error(error) if error.to_string() == "49990 is too much"));
        assert_eq!(
            printed.last().map(String::as_str),
            Some("4997 54968"),
            "the last event before it that is kept"
        );
    });
}
