//! What one build may do with the data and the answers of another.

use std::path::Path;
use std::sync::{Arc, Mutex};

use disruptor_engine::lock;
use disruptor_service::simulation::{Fault, Random};
use disruptor_service::{
    BoxError, CallError, Error, FailureKind, Input, Simulation, State, disruptor, state_as_binary,
    state_as_json, stored_as_binary, stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::write_file;

use crate::support::{Operate, Prepare, temporary};

/// Declares a build of a till. `$add` returns what a command adds to the state's `total`.
macro_rules! build {
    ($name:ident, $stored:ident $command:tt, $saved:ident $state:tt, $add:expr) => {
        pub(crate) mod $name {
            use super::*;

            #[derive(Serialize, Deserialize)]
            pub(crate) enum Command $command
            $stored!(Command);

            #[derive(Clone, Default, Serialize, Deserialize)]
            pub(crate) struct Cash $state
            $saved!(Cash);

            disruptor! {
                pub(crate) struct Till;
                input: command: Command;
                reply: total: u64;
                book(&command) -> total { state: Cash } = |cash, command| {
                    let add: fn(&mut Cash, &Command) -> u64 = $add;
                    let added = add(cash, command);
                    cash.total += added;
                    cash.total
                };
                < journal -> book >
            }

            pub(crate) fn till() -> TillBuilder {
                Till { book: Cash::default() }.service()
            }
        }
    };
}

build!(first, stored_as_json { Pay { cents: u64 } }, state_as_json { total: u64 }, |_, Command::Pay { cents }| *cents);
build!(dearer, stored_as_json { Pay { cents: u64 } }, state_as_json { total: u64 }, |_, Command::Pay { cents }| cents + 1);
build!(broken, stored_as_json { Pay { cents: u64 } }, state_as_json { total: u64 }, |_, _| panic!("a bug"));
build!(
    richer,
    stored_as_json { Pay { cents: u64, #[serde(default)] tip: u64 }, Count },
    state_as_json { total: u64, #[serde(default)] tips: u64 },
    |cash, command| match *command {
        Command::Pay { cents, tip } => {
            cash.tips += tip;
            cents + tip
        }
        Command::Count => cash.tips,
    }
);
build!(binary, stored_as_binary { Debit(u64), Credit(u64) }, state_as_binary { total: u64 }, |_, _| 1);
build!(shifted, stored_as_binary { Charge(u32), Fee(u64), Credit(u64) }, state_as_binary { total: u64 }, |_, _| 1);

fn refusal<T>(started: Result<T, Error>) -> String {
    started.err().expect("it is refused").to_string()
}

/// Returns a service's files from just after an answer, before the log has its hash.
fn crashed_after_answer() -> tempfile::TempDir {
    let (scratch, till) = first::till().fresh();
    assert_eq!(till.reply(&first::Command::Pay { cents: 100 }), 100);
    // Unlike a stop, this takes no snapshot, and logs no hashes.
    till.detach();
    scratch
}

/// Makes the record of the answers look as if it was last written before the call, and before a reboot.
fn lose_power(directory: &Path) {
    let record = [1, 0, 0, 0, 0].map(u64::to_le_bytes).concat();
    let checksum = twox_hash::XxHash64::oneshot(0, &record).to_le_bytes();
    write_file(directory.join("log/answered"), [&record[..], &checksum].concat());
}

#[test]
fn another_build_neither_changes_nor_skips_the_last_answer() {
    let scratch = crashed_after_answer();
    assert!(refusal(dearer::till().start(&scratch)).contains("at sequence 0"));
    assert!(!refusal(broken::till().start(&scratch)).contains("skip"));
    assert!(refusal(broken::till().skip(0).start(&scratch)).contains("can't be skipped"));
    assert!(refusal(broken::till().force_skip(0).start(&scratch)).contains("already handled"));
    let till = richer::till().start(&scratch).expect("it gives the same answer");
    assert_eq!(till.reply(&richer::Command::Count), 100);
}

#[test]
fn after_a_power_loss_only_the_same_build_replays_unrecorded_answers_unasked() {
    let [same, other] = [(); 2].map(|()| crashed_after_answer());
    lose_power(same.path());
    first::till().start(&same).expect("it gives the same answers");
    lose_power(other.path());
    let Err(Error::Failed(failure)) = dearer::till().start(&other) else { panic!("it can't know") };
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Unverified, Some(0)));
    let till = dearer::till().accept_divergence(0).start(&other).expect("the operator has decided");
    assert_eq!(till.reply(&dearer::Command::Pay { cents: 0 }), 102);
}

#[test]
fn a_confirmed_change_hides_no_other() {
    let scratch = temporary();
    binary::till().started(&scratch).answer(&binary::Command::Credit(100));
    let reason = refusal(shifted::till().accept_type_change("input.Debit").start(&scratch));
    assert!(reason.contains("`input.Credit` has moved") && reason.contains("is now u32"), "{reason}");
    assert!(refusal(first::till().start(&scratch)).contains("`state.book` is stored as postcard"));
}

#[test]
fn a_rollback_loses_no_field_of_a_state() {
    let scratch = temporary();
    first::till().started(&scratch).answer(&first::Command::Pay { cents: 1 });
    for tip in [0, 5] {
        let till = richer::till().started(&scratch);
        till.answer(&richer::Command::Pay { cents: 1, tip });
        drop(till);
        assert_eq!(first::till().start(&scratch).is_ok(), tip == 0);
    }
    assert!(refusal(first::till().start(&scratch)).contains(r#"accept_type_change("state.book.tips")"#));
    first::till().accept_type_change("state.book.tips").start(&scratch).expect("confirmed");
}

#[derive(Clone, Serialize, Deserialize)]
enum Both {
    Open(u8),
    Shut(u8),
}
#[derive(Clone, Serialize, Deserialize)]
enum OnlyOpen {
    Open(u8),
}

#[test]
fn a_change_that_serde_hides_is_found_in_the_data() {
    build!(old, stored_as_json { Shut }, state_as_json { total: u64, #[serde(flatten)] door: Option<Both> }, |cash, _| {
        cash.door = Some(Both::Shut(1));
        1
    });
    build!(new, stored_as_json { Shut }, state_as_json { total: u64, #[serde(flatten)] door: Option<OnlyOpen> }, |_, _| 1);
    let scratch = temporary();
    old::till().started(&scratch).answer(&old::Command::Shut);
    assert!(refusal(new::till().start(&scratch)).contains("would ignore `state.book.Shut`"));
}

#[test]
fn a_simulation_rehearses_an_upgrade() {
    let command = |random: &mut Random| match random.number(0..4) {
        0 => richer::Command::Count,
        tip => richer::Command::Pay { cents: random.number(0..9), tip: tip - 1 },
    };
    let simulation = Simulation::new(richer::till, command).upgrade_from(first::till);
    let report = simulation.seeds(0..10).without_clock_check().second_process(false).assert();
    assert!(report.refused > 100 && report.calls > 500 && report.failovers > 20, "{report:?}");

    let found =
        Simulation::new(dearer::till, |_| dearer::Command::Pay { cents: 1 }).upgrade_from(first::till).run();
    assert_eq!(found.map_err(|it| (it.fault, it.case.steps())), Err((Fault::Upgrade, 1)));
    let found =
        Simulation::new(first::till, |_| first::Command::Pay { cents: 1 }).upgrade_from(binary::till).run();
    assert!(found.expect_err("the types differ").description.contains("can't read the stored ones"));
}

#[test]
fn a_client_cannot_send_a_message() {
    disruptor! {
        struct Door;
        input: input: Input<u8, u64>;
        reply: number: u64;
        open(&input) -> number = |input| match *input {
            Input::Call(number) => number.into(),
            Input::Message(number) => number,
        };
        < journal -> open >
    }
    let (_scratch, door) = Door {}.service().sessions(std::time::Duration::MAX).fresh();
    let message = Input::Message(7);
    let is_refused =
        |error| matches!(error, Some(CallError::Invalid { reason }) if reason.contains("only a service"));
    assert!(is_refused(door.call(&message).err()));
    assert!(is_refused(door.call_once("a", &message).err()));
    assert!(is_refused(door.call_batch(&[Input::Call(1), message]).err()));
    assert!(is_refused(door.open_session(None).expect("opened").send(&message).err()));
    assert_eq!(door.reply(&Input::Call(3)), 3);
}

#[test]
fn a_state_that_shares_data_with_its_clones_is_not_recovered() {
    #[derive(Clone, Default)]
    struct Balance(Arc<Mutex<u64>>);

    impl State for Balance {
        fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
            into.extend(lock(&self.0).to_le_bytes());
            Ok(())
        }

        fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
            *lock(&self.0) = u64::from_le_bytes(bytes.try_into()?);
            Ok(())
        }
    }

    disruptor! {
        struct Bank;
        input: cents: u64;
        reply: done: ();
        book(&cents, context) -> done { state: Balance } = |balance, cents, context| match *cents {
            0 => context.emit(&"x".repeat(2 << 20)),
            cents => *lock(&balance.0) += cents,
        };
        < journal -> book >
    }
    let (scratch, balance) = (temporary(), Balance::default());
    let bank = Bank { book: balance.clone() }.service().started(&scratch);
    bank.answer(&10);
    bank.call(&0).expect_err("its output is too large");
    assert!(bank.call(&10).expect_err("it has stopped").to_string().contains("shares data with its clones"));
    assert_eq!(*lock(&balance.0), 10);
}
