//! Kills processes at random while a client makes calls, and compares the results with a model.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use std::{env, thread};

use disruptor_service::CallError;

use super::bank::{ACCOUNTS, Balance, BankService, Calls, bank, deposit, notified, outputs};
use super::process::{role, start_stages, start_test};
use super::scratch::new_directory;

/// The number of calls in flight.
const WINDOW: u64 = 8;

/// Deposits are numbered from 1, and the number is also the amount.
fn account(number: u64) -> u64 {
    number * number / 3 % ACCOUNTS
}

/// The model: an account's balance after the deposits up to this number.
fn balance(of: u64, last: u64) -> u64 {
    (1..=last).filter(|number| account(*number) == of).sum()
}

/// Returns the number of deposits whose replies the client has checked.
fn checked(directory: &Path) -> u64 {
    fs::metadata(directory.join("checked")).map_or(0, |file| file.len())
}

/// The main process is also the client. It retries every call with the same id until it has the reply.
#[test]
fn main_process() {
    let Some((directory, stages)) = role() else { return };
    let service = bank(&directory).stages(stages).snapshot_every(50).start(directory.join("bank")).unwrap();
    let mut progress = File::options().create(true).append(true).open(directory.join("checked")).unwrap();
    // After the test asks this process to finish, send one more window of calls. That completes any window
    // that a kill has interrupted.
    let mut is_last = false;
    while !is_last {
        is_last = directory.join("finish").exists();
        let first = checked(&directory) + 1;
        match window(&service, first) {
            Ok(()) => progress.write_all(&[0; WINDOW as usize]).unwrap(),
            Err(CallError::Interrupted { .. }) => is_last = false,
            Err(error) => panic!("{error}"),
        }
    }
    let last = checked(&directory);
    assert_eq!(service.ask(Calls).unwrap().value, last);
    for account in 0..ACCOUNTS {
        let balances = service.request().ask_workers(Balance(account)).unwrap().value;
        assert_eq!(balances.iter().sum::<u64>(), balance(account, last), "account {account}");
    }
    testkit::until("every timer has fired", || outputs(&service).len() as u64 >= 2 * last);
    let outputs = outputs(&service);
    let amounts = |word: &str| {
        outputs.iter().filter_map(|it| it.strip_prefix(word)?.parse().ok()).collect::<Vec<u64>>()
    };
    let mut settled = amounts("settled ");
    settled.sort_unstable();
    assert_eq!((amounts("booked "), settled), ((1..=last).collect(), (1..=last).collect()));
    testkit::until("the effect has seen the last call", || notified(&directory).last() == Some(&last));
    assert_eq!(service.status().timers, 0);
    service.stop().unwrap();
}

/// Makes a window of calls, and checks their replies. If a call is interrupted, the later calls of the window
/// aren't sent, so the log has the calls in order.
fn window(service: &BankService, first: u64) -> Result<(), CallError> {
    let send =
        |number: u64| service.request().id(&number.to_string()).send(&deposit(account(number), number));
    let pending: Vec<_> = (first..first + WINDOW).map(send).collect::<Result<_, _>>()?;
    for (number, pending) in (first..).zip(pending) {
        assert_eq!(pending.wait()?.value, balance(account(number), number), "deposit {number}");
    }
    Ok(())
}

/// `layout` has the stages of the main process, and then those of each stage process.
fn survives_kills(layout: &[&str], mut seed: u64) {
    let kills: u64 = env::var("SERVICE_KILLS").map_or(12, |kills| kills.parse().unwrap());
    let mut random = move |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % below
    };
    let directory = new_directory();
    let directory = directory.path();
    let start = |at: usize| match at {
        0 => start_test("kills::main_process", directory, layout[0]),
        _ => start_stages(directory, layout[at]),
    };
    let mut processes: Vec<_> = (0..layout.len()).map(start).collect();
    let all_run = |processes: &mut [testkit::Process]| {
        processes.iter_mut().for_each(|process| assert_eq!(process.try_wait().unwrap(), None));
    };
    for kill in 0..kills {
        // Every third kill doesn't wait for progress, so it tends to hit a recovery.
        let target = checked(directory) + if kill % 3 == 2 { 0 } else { 1 + random(60) };
        testkit::until("the service makes progress", || {
            all_run(&mut processes);
            checked(directory) >= target
        });
        thread::sleep(Duration::from_micros(random(if kill % 3 == 2 { 150_000 } else { 3_000 })));
        // Each process is killed once. After that, any set of processes can die together.
        let victims =
            if kill < layout.len() as u64 { 1 << kill } else { 1 + random((1 << layout.len()) - 1) };
        all_run(&mut processes);
        for at in (0..layout.len()).filter(|at| victims >> at & 1 == 1) {
            processes[at].kill();
            processes[at] = start(at);
        }
    }
    File::create(directory.join("finish")).unwrap();
    testkit::until("the main process has checked the results", || processes[0].try_wait().unwrap().is_some());
    assert!(processes[0].wait().unwrap().success());

    // After a kill, the effect may repeat a few calls, but it must never skip one.
    let notified = notified(directory);
    assert!(notified[0] == 1 && notified.windows(2).all(|pair| pair[1] <= pair[0] + 1), "{notified:?}");
    let furthest_back = notified.windows(2).map(|pair| pair[0].saturating_sub(pair[1])).max();
    assert!(furthest_back < Some(64), "the effect repeated more calls than the ring holds: {notified:?}");
}

#[test]
fn every_stage_has_its_own_process() {
    survives_kills(&["", "parse", "book", "count", "notify"], 1);
}

#[test]
fn the_main_process_has_a_state_and_the_effect() {
    survives_kills(&["count notify", "parse book"], 2);
}
