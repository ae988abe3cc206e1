//! The same handlers as a declared service.

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_service::{Options, Pending, disruptor};
use testkit::median;

use crate::bank::{ACCOUNTS, Accounts, Raw, Request, add, input, parse};
use crate::{BATCH, Outcome, Run, WINDOW};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

disruptor! {
    struct Bank;
    event: Request;
    ring: WINDOW;
    input: raw: Raw;
    reply: balance: i64;
    unmarshal(&raw, &mut transfer) = parse;
    business(&transfer, &mut balance) { state: Accounts } = Accounts::transfer;
    < journal -> unmarshal -> business >
}

fn start(directory: &Path, accounts: Accounts) -> Outcome<BankService> {
    let bank = Bank { business: accounts }.service().timeout(SNAPSHOT_TIMEOUT);
    Ok(bank.log(Options::new().ring(WINDOW)).start(directory)?)
}

/// Makes the calls in batches, and returns the checksum of the replies.
fn send_batches(bank: &BankService, calls: usize, accounts: usize) -> Outcome<u64> {
    let (mut pending, mut inputs, mut checksum) = (VecDeque::<Pending<Vec<i64>>>::new(), Vec::new(), 0);
    for first in (0..calls).step_by(BATCH) {
        if pending.len() * BATCH >= WINDOW - BATCH {
            checksum = pending.pop_front().expect("it is full").wait()?.value.into_iter().fold(checksum, add);
        }
        inputs.clear();
        inputs.extend((first..first + BATCH).map(|number| input(number, accounts)));
        pending.push_back(bank.send_batch(&inputs)?);
    }
    pending.into_iter().try_fold(checksum, |sum, it| Ok(it.wait()?.value.into_iter().fold(sum, add)))
}

pub(crate) fn batches(directory: &Path, calls: usize) -> Outcome<Run> {
    let bank = start(directory, Accounts::few())?;
    let started = Instant::now();
    let checksum = send_batches(&bank, calls, ACCOUNTS)?;
    Ok(Run { seconds: started.elapsed().as_secs_f64(), checksum })
}

pub(crate) fn singles(directory: &Path, calls: usize) -> Outcome<Run> {
    let bank = start(directory, Accounts::few())?;
    let (started, mut pending, mut checksum) = (Instant::now(), VecDeque::<Pending<i64>>::new(), 0);
    for number in 0..calls {
        if pending.len() >= WINDOW - BATCH {
            checksum = add(checksum, pending.pop_front().expect("it is full").wait()?.value);
        }
        pending.push_back(bank.send(&input(number, ACCOUNTS))?);
    }
    for call in pending {
        checksum = add(checksum, call.wait()?.value);
    }
    Ok(Run { seconds: started.elapsed().as_secs_f64(), checksum })
}

pub(crate) fn one_at_a_time(directory: &Path, calls: usize) -> Outcome<Run> {
    let bank = start(directory, Accounts::few())?;
    let (mut times, mut checksum) = (Vec::new(), 0);
    for number in 0..calls {
        let started = Instant::now();
        checksum = add(checksum, bank.call(&input(number, ACCOUNTS))?.value);
        times.push(started.elapsed().as_secs_f64());
    }
    Ok(Run { seconds: median(times), checksum })
}

pub(crate) fn recovery(directory: &Path, calls: usize) -> Outcome<Run> {
    let bank = start(directory, Accounts::few())?;
    send_batches(&bank, calls, ACCOUNTS)?;
    // Unlike a graceful stop, this writes no snapshot.
    bank.detach();
    let started = Instant::now();
    let bank = start(directory, Accounts::few())?;
    let seconds = started.elapsed().as_secs_f64();
    if bank.status().recovery_from > 0 {
        return Err("the recovery used a snapshot: choose a smaller scale".into());
    }
    Ok(Run { seconds, checksum: bank.query(Accounts::checksum)?.value })
}

/// Prints how long snapshots of a large state delay calls, and how long a recovery from such a snapshot
/// takes.
pub(crate) fn snapshots(directory: &Path, accounts: usize, rounds: usize) -> Outcome<()> {
    println!("{accounts} accounts; the longest of {rounds} snapshots; times in ms");
    println!(
        "{:24} {:>8} {:>8} {:>12} {:>15} {:>8} {:>8} {:>9}",
        "", "a clone", "pause", "slowest call", "without a snap.", "takes", "MiB", "recovery"
    );
    for (name, empty) in [
        ("HashMap", Accounts::Map(HashMap::new())),
        ("HashMap of strings", Accounts::Names(HashMap::new())),
        ("copy-on-write pages", Accounts::Pages(Vec::new())),
    ] {
        let scratch = tempfile::tempdir_in(directory)?;
        let full = empty.with(std::iter::repeat_n(100, accounts));
        let started = Instant::now();
        let copy = full.clone();
        let clone = started.elapsed();
        drop(full);
        // A stop takes a snapshot. So the service has loaded its accounts, and its initial state is empty.
        let bank = start(scratch.path(), copy)?;
        bank.call(&input(0, accounts))?;
        bank.stop()?;
        drop(bank);
        let bank = start(scratch.path(), empty.clone())?;
        let mut number = 0;
        let mut time_call = || -> Outcome<Duration> {
            let started = Instant::now();
            number += 1;
            bank.call(&input(number, accounts))?;
            Ok(started.elapsed())
        };
        let usual =
            (0..20_000).try_fold(Duration::ZERO, |slowest, _| time_call().map(|time| time.max(slowest)))?;
        let started = Instant::now();
        let (mut pause, mut slowest, mut bytes) = (Duration::ZERO, Duration::ZERO, 0);
        for _ in 0..rounds {
            let snapshot = thread::scope(|scope| {
                let snapshot = scope.spawn(|| bank.snapshot());
                while !snapshot.is_finished() {
                    slowest = slowest.max(time_call()?);
                }
                Outcome::Ok(snapshot.join().expect("no panic")?)
            })?;
            (pause, bytes) = (pause.max(snapshot.pause), snapshot.bytes);
        }
        let takes = started.elapsed().div_f64(rounds as f64);
        let checksum = bank.query(Accounts::checksum)?.value;
        bank.detach();
        drop(bank);
        let started = Instant::now();
        let bank = start(scratch.path(), empty)?;
        let recovery = started.elapsed();
        if bank.query(Accounts::checksum)?.value != checksum {
            return Err("the recovered state differs".into());
        }
        let [clone, pause, slowest, usual, takes, recovery] =
            [clone, pause, slowest, usual, takes, recovery].map(|it| it.as_secs_f64() * 1e3);
        println!(
            "{name:24} {clone:8.1} {pause:8.2} {slowest:12.1} {usual:15.1} {takes:8.0} {:8} {recovery:9.0}",
            bytes >> 20
        );
    }
    Ok(())
}
