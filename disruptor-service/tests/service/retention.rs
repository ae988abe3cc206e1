//! A service keeps the size and the age of its retention.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use std::path::Path;

use disruptor_service::{Retention, Stream};
use testkit::until;

use self::small_disk::SmallDisk;
use crate::bank::{BankService, Command, Ledger, bank, crash, ledger, options};
use crate::support::{Prepare, temporary};

const LIMIT: Retention = Retention::Size(256 << 10);

fn start(directory: &Path, log: Retention, outputs: Retention) -> BankService {
    let builder = bank().log(options().keep(log)).outputs(options().keep(outputs));
    builder.spawn(directory).expect("opened")
}

/// Makes a hundred calls at once, and returns whether all were answered.
fn call_often(bank: &BankService, command: &Command) -> bool {
    let sent: Vec<_> = (0..100).map(|_| bank.request().send(command)).collect();
    sent.into_iter().all(|pending| pending.is_ok_and(|pending| pending.wait().is_ok()))
}

fn kept(stream: Option<Stream>) -> i64 {
    let stream = stream.expect("attached");
    stream.committed() - stream.first_sequence().expect("readable")
}

#[test]
fn the_log_and_the_outputs_each_keep_their_size() {
    let scratch = temporary();
    let bank = start(&scratch.path().join("log"), LIMIT, Retention::All);
    until("it serves", || bank.call(&Command::Nothing).is_ok());
    assert!((0..300).all(|_| call_often(&bank, &Command::Add(1, 1))));
    until("the log shrinks", || kept(bank.log()) < 15_000);
    assert!(bank.status().snapshots < 40, "{:?}", bank.status());
    crash(bank);
    let bank = start(&scratch.path().join("log"), LIMIT, Retention::All);
    until("it serves", || bank.call(&Command::Nothing).is_ok());
    assert_eq!(ledger(&bank).balances[&1], 30_000);

    let bank = start(&scratch.path().join("outputs"), Retention::All, LIMIT);
    until("it serves", || bank.call(&Command::Nothing).is_ok());
    assert!((0..10).all(|_| call_often(&bank, &Command::Emit(2_000))));
    until("the outputs shrink", || {
        bank.outputs().is_some_and(|it| it.committed() == 1_000) && kept(bank.outputs()) < 200
    });
    crash(bank);
    let bank = start(&scratch.path().join("outputs"), Retention::All, LIMIT);
    until("it serves", || bank.call(&Command::Emit(1)).is_ok());
    until("no output is written twice", || bank.outputs().is_some_and(|it| it.committed() == 1_001));
}

#[test]
fn a_new_retention_frees_a_disk_that_is_full_already() {
    let age = Retention::Age(std::time::Duration::from_secs(1));
    for (command, log, outputs) in [
        (Command::Add(1, 1), LIMIT, Retention::All),
        (Command::Emit(2_000), Retention::All, LIMIT),
        (Command::Add(1, 1), age, age),
        (Command::Emit(2_000), Retention::All, age),
    ] {
        let scratch = temporary();
        let Some(disk) = SmallDisk::mount(&scratch.path().join("disk"), 8 << 20) else { return };
        let bank = start(&disk.0, Retention::All, Retention::All);
        until("it serves", || bank.call(&Command::Add(2, 7)).is_ok());
        while call_often(&bank, &command) {}
        crash(bank);

        let bank = start(&disk.0, log, outputs);
        for _ in 0..20 {
            until("it serves again", || call_often(&bank, &command));
        }
        // Outputs are written after their replies, so the last ones can fill the disk again until some
        // expire.
        until("the state is intact", || {
            bank.query(|it: &Ledger| it.balances[&2]).is_ok_and(|it| it.value == 7)
        });
    }
}

#[test]
fn a_service_stops_on_a_full_disk_without_waiting_for_room() {
    let scratch = temporary();
    let Some(disk) = SmallDisk::mount(&scratch.path().join("disk"), 8 << 20) else { return };
    let bank = bank().timeout(std::time::Duration::MAX).started(&disk.0);
    while call_often(&bank, &Command::Add(1, 1)) {}
    testkit::within("the stop", move || bank.stop()).expect("no failure");
}
