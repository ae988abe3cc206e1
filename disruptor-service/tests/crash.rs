//! Kills a service at every step, on a disk that loses unsynced writes, and lets its disk fail. Replies,
//! balances, timers, outputs and effects must equal those of a simple model.

#[expect(dead_code, reason = "the tests in `service` use the rest")]
#[path = "service/bank.rs"]
mod bank;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use bank::Command::{self, Add, Cancel, Remind};
use bank::{BankService, Build, Reply, bank_with, ledger, options, outputs};
use disruptor_crash::{Harness, Run, directory, tell};
use disruptor_journal::faults::{fail, mend};
use disruptor_service::{Answer, Retention, Sequence};
use testkit::{until, within};

const CALLS: u64 = 36;
const HOUR_MILLIS: u64 = 3_600_000;

fn command(number: u64) -> Command {
    match number % 6 {
        0 => Remind(number, 1),
        1 => Remind(number, HOUR_MILLIS),
        2 => Cancel(number - 1),
        _ => Add(number % 3, number as i64),
    }
}

/// Retries a call until it is answered. The id is padded to 900 characters, so that the test's calls fill
/// several segments.
fn call(bank: &BankService, number: u64) -> Answer<Reply> {
    let (id, mut answer) = (format!("{number:0>900}"), None);
    until("the call is answered", || {
        answer = bank.request().id(&id).timeout(Duration::from_millis(200)).call(&command(number)).ok();
        answer.is_some()
    });
    answer.expect("an answer")
}

fn start(directory: &Path, notify: impl Fn(Sequence) + Clone + Send + 'static) -> BankService {
    let builder = bank_with(Build::default(), move |_, sequence| {
        notify(sequence);
        Ok(())
    });
    builder
        .log(options().keep(Retention::Size(1 << 20)).id_window(200))
        .snapshot_every(10)
        .start(directory)
        .expect("started")
}

/// Makes or retries every call, and compares the service with the model. Returns the answers.
fn check_against_the_model(bank: &BankService, mut before_call: impl FnMut(u64)) -> Vec<Answer<Reply>> {
    let (mut balances, mut expected, mut answers) = (BTreeMap::new(), Vec::new(), Vec::new());
    for number in 0..CALLS {
        before_call(number);
        let reply = match command(number) {
            Add(account, amount) => {
                let balance = balances.entry(account).or_default();
                *balance += amount;
                expected.push(format!("{account}={balance}"));
                vec![*balance]
            }
            Cancel(_) => vec![1],
            _ => vec![],
        };
        answers.push(call(bank, number));
        assert_eq!(answers[number as usize].value, Reply(reply), "call {number}");
    }
    let timers: Vec<_> = (0..CALLS).step_by(6).collect();
    until("the timers have fired", || bank.status().timers == 0);
    assert_eq!((ledger(bank).balances, ledger(bank).fired), (balances, timers.clone()));
    let (fired, booked): (Vec<_>, Vec<_>) = outputs(bank).into_iter().partition(|it| it.starts_with("timer"));
    assert_eq!((booked, fired), (expected, timers.iter().map(|id| format!("timer {id}")).collect()));
    answers
}

#[test]
fn child() {
    let Some(directory) = directory() else { return };
    // Restart the service halfway through, so that the test also covers kills during a recovery.
    for numbers in [0..CALLS / 2, CALLS / 2..CALLS] {
        let bank = start(&directory, |sequence| tell(format!("effect {sequence}")));
        numbers.for_each(|number| tell(format!("answer {number} {}", call(&bank, number).sequence)));
    }
}

/// Turns a failed assertion into an error, so that the harness names the step.
fn check(run: &Run) -> Result<(), String> {
    std::panic::catch_unwind(|| recover(run))
        .unwrap_or_else(|_| Err("the service differs from the model".into()))
}

fn recover(run: &Run) -> Result<(), String> {
    let (sender, effects) = std::sync::mpsc::channel();
    let bank = start(&run.directory, move |sequence| sender.send(sequence).expect("the test receives"));
    let answers = check_against_the_model(&bank, |_| {});
    bank.stop().map_err(|failure| failure.to_string())?;
    let mut effects: BTreeSet<_> = effects.try_iter().collect();
    for told in &run.told {
        let numbers: Vec<Sequence> = told.split(' ').filter_map(|word| word.parse().ok()).collect();
        match numbers[..] {
            [number, sequence] if answers[number as usize].sequence != sequence => {
                return Err(format!(
                    "call {number} was answered with sequence {sequence}, and then applied again"
                ));
            }
            [sequence] => drop(effects.insert(sequence)),
            _ => {}
        }
    }
    let calls: BTreeSet<_> = answers.iter().map(|answer| answer.sequence).collect();
    if effects == calls { Ok(()) } else { Err(format!("effects ran for {effects:?}, instead of {calls:?}")) }
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |number| number.parse().expect("a number"))
}

#[test]
fn a_kill_at_every_step_loses_and_repeats_nothing() {
    let harness = Harness::of_test("child").passes(number("DISRUPTOR_CRASH_PASSES", 4));
    let report = harness.every_kill(check).unwrap_or_else(|error| panic!("{error}"));
    assert!(report.kills > report.missed, "{report:?}");
}

#[test]
fn random_kills_that_keep_some_unsynced_writes_lose_and_repeat_nothing() {
    let seed = testkit::seed(1);
    let runs = number("DISRUPTOR_CRASH_RUNS", 30);
    let report = Harness::of_test("child").random_kills(seed, runs, check);
    assert!(report.unwrap_or_else(|error| panic!("seed {seed}: {error}")).kills > 0);
}

#[test]
fn the_service_continues_after_the_disk_of_its_log_or_its_outputs_was_full() {
    const ENOSPC: i32 = 28;
    for stream in ["log", "outputs"] {
        within("a full disk", move || {
            let scratch = tempfile::tempdir().expect("a directory");
            let (bank, directory) = (start(scratch.path(), |_| {}), scratch.path().join(stream));
            check_against_the_model(&bank, |number| {
                if number % 12 != 3 {
                    return;
                }
                let failing = if stream == "log" { bank.log() } else { bank.outputs() }.expect("attached");
                fail(&directory, "frame.write.before", 0, ENOSPC);
                let pending = bank.request().id(&format!("{number:0>900}")).send(&command(number));
                until("the disk has failed", || failing.unavailable().is_some());
                mend(&directory);
                // A lost call fails without waiting for its deadline, which is an hour away.
                assert!(pending.and_then(|pending| pending.wait()).is_err() || stream == "outputs");
            });
        });
    }
}
