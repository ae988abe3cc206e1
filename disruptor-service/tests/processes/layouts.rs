//! Starts, stops, queries and failures of a service in several processes.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use disruptor_ipc::Shareable;
use disruptor_service::{
    CallError, Caller, Delivery, Elsewhere, Error, FailureKind, Options, Phase, Query, disruptor,
    first_output,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use super::bank::{
    Balance, Bank, BankService, CHAINED, Calls, Count, POISON, STICKY, UNSENDABLE, bank, deposit, notified,
    outputs,
};
use super::process::start_stages;
use super::scratch::new_directory;

/// Starts the main process, with `parse` as its only stage.
fn spawn(directory: &Path) -> BankService {
    let bank = Bank { book: Elsewhere, count: Elsewhere, notify: Elsewhere };
    bank.service().spawn(directory.join("bank")).unwrap()
}

fn until_phase(service: &BankService, phase: Phase) {
    until("the service changes its phase", || service.status().phase == phase);
}

#[test]
fn the_service_waits_for_its_processes_and_names_the_missing_stages() {
    let directory = new_directory();
    // This path is much longer than the maximum length of a Unix socket address.
    let directory = &directory.join("long".repeat(40));
    std::fs::create_dir(directory).unwrap();
    let (_first, service) = (start_stages(directory, "book count"), spawn(directory));
    until("one stage is missing", || service.status().missing_stages == ["notify"]);
    let second = start_stages(directory, "notify");
    assert_eq!(service.call(&deposit(1, 5)).unwrap().value, 5);

    drop(second);
    until("the death is noticed", || service.status().missing_stages == ["notify"]);
    let status = service.status();
    assert_eq!((status.phase, status.lost_process.unwrap().kind), (Phase::Recovering, FailureKind::Process));
    service.stop().unwrap();
    assert!(!directory.join("bank/stages.socket").exists());
}

#[test]
fn scheduled_calls_and_follow_ups_come_from_other_processes() {
    let directory = new_directory();
    let (_stages, service) = (start_stages(&directory, "book count notify"), spawn(&directory));
    service.call(&deposit(0, CHAINED)).unwrap();
    until("all calls have arrived", || notified(&directory).len() == 4);
    service.stop().unwrap();
    assert!(notified(&directory).into_iter().eq(CHAINED..CHAINED + 4));
}

#[test]
fn callers_and_sessions_reach_other_processes() {
    let directory = new_directory();
    let _stages = start_stages(&directory, "book count notify");
    let bank = Bank { book: Elsewhere, count: Elsewhere, notify: Elsewhere };
    let service = bank.service().sessions(LONG).timeout(LONG).spawn(directory.join("bank")).unwrap();
    let sessions =
        ["anna", "ben"].map(|name| (name, service.open_session(Some(Caller::user(name))).unwrap()));
    // The callers alternate for more than a whole ring.
    (0..50)
        .for_each(|account| sessions.iter().for_each(|(_, it)| it.send(&deposit(account % 8, 1)).unwrap()));
    for (name, session) in sessions {
        let messages = (0..101).filter_map(|_| match session.receive(LONG).unwrap() {
            Some(Delivery::Message(json)) => Some(json),
            _ => None,
        });
        let own = std::iter::repeat_n(format!(r#""user:{name}""#), 50);
        assert!(messages.eq([r#""hello""#.to_owned()].into_iter().chain(own)));
    }
}

#[test]
fn a_spare_process_takes_over() {
    let directory = new_directory();
    let (first, service) = (start_stages(&directory, "book count notify"), spawn(&directory));
    assert_eq!(service.call(&deposit(1, 5)).unwrap().value, 5);
    let _spare = start_stages(&directory, "book count notify");
    assert_eq!(service.call(&deposit(1, 6)).unwrap().value, 11);
    drop(first);
    until("the death is noticed", || service.status().lost_process.is_some());
    assert_eq!(service.call(&deposit(1, 7)).unwrap().value, 18);
}

#[test]
fn stages_move_between_processes_without_a_repeated_effect_or_output() {
    let directory = new_directory();
    let (directory, data) = (directory.path(), directory.join("bank"));
    let _stages = start_stages(directory, "parse book count notify");
    let layouts: [&[&str]; 4] = [&[], &["parse", "book", "count", "notify"], &["book"], &["notify", "count"]];
    for (calls, stages) in (1..).zip(layouts) {
        let service = bank(directory).stages(stages.iter().copied()).start(&data).unwrap();
        assert_eq!(service.status().snapshot.is_some(), calls > 1);
        assert_eq!(service.call(&deposit(3, calls)).unwrap().value, (1..=calls).sum::<u64>());
        assert_eq!(service.ask(Calls).unwrap().value, calls);
        until("the timer has fired", || outputs(&service).len() as u64 == 2 * calls);
        service.stop().unwrap();
    }
    assert_eq!(notified(directory), [1, 2, 3, 4]);
}

#[derive(Serialize, Deserialize)]
struct Unknown;

impl Query for Unknown {
    type State = Count;
    type Output = ();

    fn run(&self, _: &Count) {}
}

#[test]
fn queries_of_a_remote_state_are_values() {
    let directory = new_directory();
    let (_stages, service) = (start_stages(&directory, "book count notify"), spawn(&directory));
    for calls in 1..=20 {
        let sequence = service.call(&deposit(1, calls)).unwrap().sequence;
        let answer = service.ask(Calls).unwrap();
        assert!(answer.value == calls && answer.sequence >= sequence, "{answer:?}");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(runtime.block_on(service.request().ask_async(Calls)).unwrap().value, 20);

    let closure = service.query(|count: &Count| count.0).unwrap_err().to_string();
    assert!(closure.contains("`count`") && closure.contains("use `ask`"), "{closure}");
    let unknown = service.ask(Unknown).unwrap_err().to_string();
    assert!(unknown.contains("`.answers::<Unknown>()`"), "{unknown}");
    assert!(matches!(service.request().ask_workers(Balance(99)), Err(CallError::QueryPanicked { .. })));
    assert_eq!(service.request().ask_workers(Balance(1)).unwrap().value.iter().sum::<u64>(), 210);
}

#[test]
fn a_remote_failure_names_its_sequence_and_can_be_skipped() {
    let directory = new_directory();
    let (_stages, service) = (start_stages(&directory, "book count notify"), spawn(&directory));
    for (amount, kind, stage) in
        [(POISON, FailureKind::Input, "book"), (UNSENDABLE, FailureKind::Effect, "notify")]
    {
        let first = service.send_batch(&[deposit(1, 1), deposit(1, amount)]).unwrap();
        until_phase(&service, Phase::Failed);
        drop(first);
        let failure = service.status().failure.unwrap();
        assert_eq!((failure.kind, failure.stage.as_deref()), (kind, Some(stage)), "{failure}");
        service.skip(failure.sequence.unwrap()).unwrap();
    }
    assert_eq!(service.call(&deposit(1, 3)).unwrap().value, UNSENDABLE + 5);
    until("the effect has seen the last call", || notified(&directory).last() == Some(&3));
    assert_eq!(service.status().lost_process, None);
}

#[test]
fn a_remote_effect_waits_until_its_replica_leads() {
    let directory = new_directory();
    let (directory, data) = (directory.path(), directory.join("bank"));
    // The effect's failure leaves a call in the log that the effect hasn't handled.
    let failing = Bank {
        book: super::bank::Ledger::default(),
        count: Count(0),
        notify: |_: &u64, _: &mut disruptor_service::FollowUp<disruptor_ipc::Text<32>>| Err("down"),
    };
    let service = failing.service().start(&data).unwrap();
    drop(service.call(&deposit(1, 9)));
    until_phase(&service, Phase::Failed);
    drop(service);

    let _stages = start_stages(directory, "notify");
    let standby = bank(directory).stages(["parse", "book", "count"]).socket_directory(&data).detached();
    let log = Options::new().open(data.join("log")).unwrap();
    let outputs =
        Options::new().first_sequence(first_output(&log).unwrap()).open(data.join("outputs")).unwrap();
    standby.attach(log, outputs).unwrap();
    until_phase(&standby, Phase::Standby);
    assert_eq!((standby.ask(Calls).unwrap().value, notified(directory)), (1, vec![]));
    standby.lead();
    until("the effect runs", || notified(directory) == [9]);
}

#[test]
fn a_remote_effect_runs_only_during_the_lease_of_the_main_process() {
    let directory = new_directory();
    let (directory, data) = (directory.path(), directory.join("bank"));
    let [log, outputs] = ["log", "outputs"].map(|name| Options::new().open(data.join(name)).unwrap());
    let _stages = start_stages(directory, "notify");
    let service = bank(directory).stages(["parse", "book", "count"]).socket_directory(&data).detached();
    let lead_for_calls = |calls: usize| {
        let renewals = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&renewals);
        // These leases have expired when they arrive, so each allows one call.
        let renew = move || (counter.fetch_add(1, Ordering::SeqCst) < calls).then(Instant::now);
        service.require_lease(Some(Arc::new(renew)));
        service.lead();
        service.attach(log.clone(), outputs.clone()).unwrap();
        renewals
    };

    let renewals = lead_for_calls(2);
    service.call_batch(&[1, 2, 3, 4].map(|amount| deposit(1, amount))).unwrap();
    until("the effect was refused repeatedly", || renewals.load(Ordering::SeqCst) > 10);
    service.detach();
    assert_eq!(notified(directory), [1, 2]);

    lead_for_calls(usize::MAX);
    until("the effect continues", || notified(directory).ends_with(&[3, 4]));
}

/// Leaves a log of more calls than the ring holds. The effect must repeat them, and gets stuck at the first.
fn leave_calls_for_a_stuck_effect(directory: &Path) {
    let first = bank(directory).start(directory.join("bank")).unwrap();
    first.call_batch(&[deposit(1, STICKY); 200]).unwrap();
    first.detach();
    std::fs::write(directory.join("bank/log/consumers/effect-notify/position"), "lost").unwrap();
    std::fs::write(directory.join("notified"), "").unwrap();
    std::fs::write(directory.join("stuck"), "").unwrap();
}

#[test]
fn a_recovery_gets_past_a_stuck_effect_in_any_process() {
    for (here, elsewhere) in [(["parse", "notify"], "book count"), (["parse", "book"], "count notify")] {
        let directory = new_directory();
        let directory = directory.path();
        leave_calls_for_a_stuck_effect(directory);
        let _stages = start_stages(directory, elsewhere);
        let service = bank(directory).stages(here).spawn(directory.join("bank")).unwrap();
        service.call_batch(&[deposit(1, 1); 200]).unwrap();
        assert_eq!(service.ask(Calls).unwrap().value, 400);
        assert_eq!((notified(directory).len(), service.status().recoveries), (0, 1));

        std::fs::remove_file(directory.join("stuck")).unwrap();
        until("one run has the effects again", || service.status().recoveries == 2);
        service.call(&deposit(1, 2)).unwrap();
        service.stop().unwrap();
        assert_eq!(notified(directory), [vec![STICKY; 200], vec![1; 200], vec![2]].concat());
    }
}

#[test]
fn a_process_with_a_stuck_effect_can_be_replaced_and_holds_up_no_stop() {
    let directory = new_directory();
    let directory = directory.path();
    leave_calls_for_a_stuck_effect(directory);
    let (first, service) = (start_stages(directory, "book count notify"), spawn(directory));
    until_phase(&service, Phase::Live);
    service.call(&deposit(1, 1)).unwrap();
    drop(first);
    until("the death is noticed", || !service.status().missing_stages.is_empty());
    let _second = start_stages(directory, "book count notify");
    until_phase(&service, Phase::Live);
    service.call(&deposit(1, 2)).unwrap();
    service.stop().unwrap();
    assert_eq!(notified(directory).len(), 0);

    // The same process serves the next start. Its stuck thread finishes one call, which the new run repeats.
    let service = spawn(directory);
    until_phase(&service, Phase::Live);
    std::fs::remove_file(directory.join("stuck")).unwrap();
    until("the effect has caught up", || notified(directory).len() == 203);
    service.stop().unwrap();
    assert_eq!(notified(directory).iter().filter(|amount| **amount == STICKY).count(), 201);
}

#[test]
fn the_calls_that_a_remote_effect_has_finished_before_it_got_stuck_count() {
    let directory = new_directory();
    let directory = directory.path();
    std::fs::write(directory.join("stuck"), "").unwrap();
    let (_stages, service) = (start_stages(directory, "book count notify"), spawn(directory));
    let replies = service.call_batch(&[deposit(1, 1), deposit(1, 2), deposit(1, STICKY)]).unwrap();
    until("the position is known", || service.status().effects[0].next == replies.sequence + 2);
    std::fs::remove_file(directory.join("stuck")).unwrap();
    service.stop().unwrap();
    assert_eq!(notified(directory), [1, 2, STICKY]);
}

#[derive(Default, Shareable)]
struct Number {
    raw: u64,
    result: u64,
}

#[derive(Default)]
struct Boxed {
    raw: u64,
    result: u64,
    _pointer: Box<u64>,
}

macro_rules! fused {
    ($name:ident, $event:ident) => {
        disruptor! {
            struct $name;
            event: $event;
            input: raw: u64;
            reply: result: u64;
            name: "fused";
            copy(&raw, &mut result) = |raw, result| *result = *raw;
            add(&mut result) { state: Count } = |count, result| {
                count.0 += *result;
                *result = count.0;
            };
            < journal -> copy + add >
        }
    };
}

fused!(Fused, Number);
fused!(Unshareable, Boxed);

#[test]
fn fused_stages_move_together_and_the_replies_stay() {
    let directory = new_directory();
    let path = directory.path().to_owned();
    // A thread can stand in for a stage process, because `run_stages` maps the ring separately.
    std::thread::spawn(move || Fused { add: Count(10) }.service().run_stages(path));
    let service = Fused { add: Elsewhere }.service().start(&directory).unwrap();
    assert_eq!(service.call_batch(&[1, 2]).unwrap().value, [11, 13]);
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Error>, part: &str) {
    assert!(matches!(&result, Err(Error::Rejected { reason }) if reason.contains(part)), "{result:?}");
}

#[test]
fn a_wrong_layout_is_rejected_with_the_fix() {
    let directory = new_directory();
    let here = || Fused { add: Count(0) }.service();
    assert_rejected(
        Unshareable { add: Elsewhere }.service().start(&directory),
        "derive `disruptor_ipc::Shareable`",
    );
    assert_rejected(Unshareable { add: Count(0) }.service().run_stages(&directory), "Shareable");
    assert_rejected(
        here().stages(["ad"]).start(&directory),
        "there is no stage `ad`: the stages are `copy`, `add`",
    );
    assert_rejected(here().stages(["add"]).start(&directory), "`add` shares a thread with `copy`");
    assert_rejected(Fused { add: Elsewhere }.service().run_stages(&directory), "no stage to run");
}

#[derive(Default, Shareable)]
struct Wider {
    raw: u64,
    result: u64,
    _more: u64,
}

fused!(OtherEvent, Wider);

#[test]
fn a_process_of_another_build_gives_up_and_the_service_keeps_waiting() {
    let directory = new_directory();
    let service = Fused { add: Elsewhere }.service().spawn(&directory).unwrap();
    assert_rejected(Fused { add: Count(0) }.service().version(2).run_stages(&directory), "version 2");
    assert_rejected(OtherEvent { add: Count(0) }.service().run_stages(&directory), "Wider");
    until("the stages are missing", || service.status().missing_stages == ["copy", "add"]);
    let metadata = directory.path().metadata().unwrap();
    let ring =
        || disruptor_ipc::Ring::open(format!("service-{:x}-{:x}", metadata.dev(), metadata.ino())).is_ok();
    assert!(ring(), "the run that the other build joined has left its ring");
    service.stop().unwrap();
    assert!(!ring());
}
