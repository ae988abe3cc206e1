//! Inputs and timers that stop a service, and builds that diverge.

use std::thread;

use disruptor_engine::replica::Source;
use disruptor_service::{CallError, Caller, Error, Failure, FailureKind, Phase};
use testkit::until;

use crate::bank::Command::{Add, Emit, Nothing, Poison, Remind};
use crate::bank::*;
use crate::support::{Operate, Prepare, open_stream, refused, temporary};

fn failure_of(bank: &BankService) -> Failure {
    bank.reach(Phase::Failed);
    bank.status().failure.expect("a failure")
}

/// Leaves a log in which sequence 1 is poison, between two good calls.
fn poisoned() -> tempfile::TempDir {
    let (scratch, bank) = bank().fresh();
    let interrupted = bank.call_batch(&[Add(1, 5), Poison, Add(1, 6)]).expect_err("it panics");
    assert!(
        interrupted.may_be_applied() && interrupted.to_string().contains("at sequence 1"),
        "{interrupted}"
    );
    let failure = bank.status().failure.expect("the status has the failure before the callers do");
    assert_eq!(
        failure.to_string(),
        "stage `business` stopped the service at sequence 1: panicked: poisoned; deploy a fix, or skip that sequence"
    );
    assert_eq!(bank.call(&Nothing), Err(CallError::Failed(failure.clone())));
    assert_eq!(bank.query(|_: &Ledger| ()), Err(CallError::Failed(failure.clone())));
    assert_eq!(bank.stop(), Err(failure));
    scratch
}

#[test]
fn a_fix_lets_the_poison_through() {
    let scratch = poisoned();
    assert_eq!(refused(bank().start(&scratch)).sequence, Some(1));
    let fixed = fixed().started(&scratch);
    assert_eq!(outputs(&fixed), ["1=5", "poison", "1=11"]);
}

#[test]
fn a_skip_holds_in_every_later_replay_even_after_a_fix() {
    let scratch = poisoned();
    assert_eq!(refused(bank().skip(0).start(&scratch)).sequence, Some(1), "only a failure can be skipped");

    for builder in [bank().skip(1), bank(), fixed(), fixed().ignore_snapshots()] {
        let bank = builder.started(&scratch);
        assert_eq!(Vec::from_iter(ledger(&bank).balances), [(1, 11)]);
        assert_eq!(outputs(&bank), ["1=5", "1=11"]);
        assert_eq!(bank.status().skips[0].reason, "panicked: poisoned");
    }
}

#[test]
fn a_forced_skip_needs_no_failure_but_never_applies_to_a_handled_or_future_call() {
    let scratch = poisoned();

    for wrong in [0, 1_000] {
        assert_eq!(refused(fixed().force_skip(wrong).start(&scratch)).kind, FailureKind::Settings);
    }
    for builder in [fixed().force_skip(1), fixed(), fixed().force_skip(1)] {
        let bank = builder.started(&scratch);
        assert_eq!((outputs(&bank), bank.status().skips.len()), (vec!["1=5".into(), "1=11".into()], 1));
        crash(bank);
    }
}

#[test]
fn a_replay_refuses_the_same_forced_skips_as_a_start() {
    let scratch = poisoned();
    let verify = |sequence| bank().force_skip(sequence).replay(&scratch).verify();
    for wrong in [0, 1_000] {
        let of_start = refused(bank().force_skip(wrong).start(&scratch));
        let of_replay = verify(wrong).expect_err("it wouldn't start");
        assert_eq!((of_replay.kind, of_replay.reason), (of_start.kind, of_start.reason));
    }
    assert!(verify(1).expect("replayed").starts);
    bank().force_skip(1).started(&scratch).stop().expect("no failure");
    assert!(verify(1).expect("replayed").starts, "a recorded skip isn't checked again");
}

#[test]
fn a_leader_starts_no_run_with_a_forced_skip_before_that_is_replicated() {
    let scratch = poisoned();
    let [log, outputs] = ["log", "outputs"].map(|name| open_stream(&scratch, name));
    let notes = Source::new(&log, "notes").expect("a source").watch_notes();
    let bank = bank().force_skip(1).detached();
    bank.lead();
    bank.attach(log.clone(), outputs.clone()).expect("attached");
    until("the skip is saved", || log.note_version("decisions") > 0);
    bank.detach();
    // The status has the skips of the last run that has started.
    assert!(bank.status().skips.is_empty());

    bank.lead();
    bank.attach(log.clone(), outputs).expect("attached");
    until("the service is live", || {
        notes.confirm(notes.saved());
        bank.status().phase == Phase::Live
    });
    assert_eq!(bank.status().skips.len(), 1);
}

#[test]
fn a_fix_that_changes_answered_calls_is_detected_without_waiting_for_hashes() {
    let fixed = || bank_of(Build { is_fixed: true, favours: Some(1), ..Build::default() });
    let scratch = poisoned();
    let failure = refused(fixed().start(&scratch));
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Diverged, Some(0)));

    let (scratch, first) = bank().fresh();
    first.answers(&[Add(2, 1), Add(1, 1)]);
    crash(first);
    let failure = refused(fixed().start(&scratch));
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Diverged, Some(1)));
    assert_eq!(ledger(&fixed().accept_divergence(1).start(&scratch).expect("accepted")).balances[&1], 2);
}

#[test]
fn a_running_service_skips_and_tells_the_retry() {
    let (_scratch, bank) = bank().fresh();
    assert!(matches!(bank.skip(0), Err(Error::Rejected { .. })));
    let before = bank.send(&Add(1, 5)).expect("sent");
    bank.call_once("poison", &Poison).expect_err("it panics");
    assert_eq!(before.wait().expect("the call before the poison is answered").value, Reply(vec![5]));
    let sequence = failure_of(&bank).sequence.expect("a sequence");
    assert!(matches!(bank.skip(sequence + 1), Err(Error::Rejected { .. })));
    bank.skip(sequence).expect("skipped");
    assert_eq!(bank.call_once("poison", &Poison), Err(CallError::Skipped { sequence }));
    assert_eq!(Vec::from_iter(ledger(&bank).balances), [(1, 5)]);
}

/// Skips the call at which the service fails, and makes it a standby before the skip is replicated.
fn skip_while_deposed(bank: &BankService) -> Result<(), Error> {
    let sequence = failure_of(bank).sequence.expect("a sequence");
    let log = bank.log().expect("attached");
    let outputs = bank.outputs().expect("attached");
    // From now on, no note is confirmed.
    let _notes = Source::new(&log, "notes").expect("a source").watch_notes();
    thread::scope(|scope| {
        let skip = scope.spawn(|| bank.skip(sequence));
        until("the skip is saved", || log.note_version("decisions") > 0);
        bank.detach();
        bank.attach(log.clone(), outputs).expect("attached");
        skip.join().expect("no panic")
    })
}

#[test]
fn a_skip_fails_if_its_leader_becomes_a_standby_before_it_is_replicated() {
    let (_scratch, bank) = bank().fresh();
    bank.call(&Poison).expect_err("it panics");
    let skipped = skip_while_deposed(&bank);
    assert!(matches!(skipped, Err(Error::Rejected { .. })), "{skipped:?}");
}

#[test]
fn a_skip_that_a_new_leader_has_undone_can_be_repeated() {
    let (_scratch, bank) = deposed_with_skip();
    bank.log().expect("attached").remove_consumer("_note-decisions").expect("removed");
    until("the call can be skipped", || bank.status().failure.is_some_and(|it| it.can_be_skipped()));
}

#[test]
fn a_deposed_leader_gets_the_outputs_of_a_call_whose_skip_was_undone() {
    let (_scratch, bank) = deposed_with_skip();
    let log = bank.log().expect("attached");
    let stored_outputs = bank.outputs().expect("attached");
    bank.detach();
    assert!(bank.status().skips.is_empty(), "a run has started with the skip");

    log.remove_consumer("_note-decisions").expect("removed");
    let fixed = fixed().detached();
    fixed.attach(log, stored_outputs).expect("attached");
    fixed.recover();
    assert_eq!(outputs(&fixed), ["poison", "1=5"]);
}

#[test]
fn a_deposed_leader_that_leads_again_replicates_its_skip_and_follows_it() {
    let (_scratch, bank) = deposed_with_skip();
    let log = bank.log().expect("attached");
    let notes = Source::new(&log, "notes").expect("a source").watch_notes();
    bank.lead();
    until("the service is live", || {
        notes.confirm(notes.saved());
        bank.status().phase == Phase::Live
    });
    assert_eq!(outputs(&bank), ["1=5"]);
    // A graceful stop would save a snapshot, which nothing confirms.
    crash(bank);
}

#[test]
fn a_standby_forces_its_skip_again_after_a_leader_has_undone_it() {
    let scratch = poisoned();
    let [log, stored_outputs] = ["log", "outputs"].map(|name| open_stream(&scratch, name));
    let bank = bank().force_skip(1).detached();
    bank.attach(log.clone(), stored_outputs).expect("attached");
    bank.recover();
    assert_eq!(outputs(&bank), ["1=5", "1=11"]);
    log.remove_consumer("_note-decisions").expect("removed");
    until("the skip is saved again", || log.note("decisions").is_ok_and(|note| note.is_some()));
}

#[test]
fn skipping_a_timer_keeps_the_other_timers() {
    let (_scratch, bank) = bank().fresh();
    drop(bank.send_batch(&[Remind(1, 1), Remind(POISON_TIMER, 1), Remind(999, 1)]).expect("sent"));
    let failure = failure_of(&bank);
    assert_eq!(failure.kind, FailureKind::Timer(POISON_TIMER));
    bank.skip(failure.sequence.expect("a sequence")).expect("skipped");
    until("the other timers have fired", || ledger(&bank).fired == [1, 999]);
    assert_eq!(outputs(&bank), ["timer 1", "timer 999"]);
}

#[test]
fn an_undecodable_input_stops_at_its_sequence_if_it_gets_past_the_service() {
    let (_scratch, bank) = bank().fresh();
    drop(bank.log().expect("attached").publisher().publish("{").expect("published"));
    assert!(failure_of(&bank).reason.starts_with("the input can't be decoded"));
    bank.skip(0).expect("skipped");
    bank.answer(&Nothing);
}

#[test]
fn a_call_whose_output_cannot_be_stored_is_refused_and_changes_nothing() {
    let (scratch, first) = bank().fresh();
    first.call(&Emit(4_000)).expect("it fits");
    let error = first.call_once("large", &Emit(4_096)).expect_err("it doesn't fit");
    assert!(!error.may_be_applied() && error.to_string().contains("`max_event`"), "{error}");
    assert!(matches!(first.call_once("large", &Emit(4_096)), Err(CallError::Skipped { .. })));
    first.call_batch(&[Emit(4_097), Add(1, 1), Emit(4_098)]).expect_err("two calls are refused");
    assert_eq!(first.reply(&Add(1, 1)), Reply(vec![2]));
    crash(first);
    let second = bank().started(&scratch);
    assert_eq!((outputs(&second).len(), second.status().skips.len()), (3, 3));
    assert_eq!(second.reply(&Add(1, 1)), Reply(vec![3]));
}

#[test]
fn varied_calls_whose_outputs_cannot_be_stored_force_only_ten_recoveries() {
    let (_scratch, bank) = bank().fresh();
    let (mallory, anna) = (Caller::user("mallory"), Caller::user("anna"));
    let large = Vec::from_iter((5_000..5_100).map(Emit));
    bank.request().caller(&mallory).call_batch(&large).expect_err("they are logged, and refused");
    for bytes in 6_000..6_100 {
        bank.request().caller(&mallory).call(&Emit(bytes)).expect_err("it isn't logged");
    }
    bank.request().caller(&anna).call(&Emit(4_000)).expect("another caller goes on");
    let status = bank.status();
    assert_eq!((status.recoveries, status.skips.len(), outputs(&bank).len()), (1 + 10, 100, 1));
}

#[test]
fn the_status_lists_a_handler_once_after_a_recovery() {
    let (_scratch, bank) = bank().fresh();
    bank.answer(&Add(1, 1));
    bank.call(&Emit(4_096)).expect_err("it is refused");
    bank.answer(&Add(1, 1));
    let status = bank.status();
    assert!(status.recoveries > 1);
    assert_eq!(status.handlers.iter().filter(|it| it.stage == "business").count(), 1);
}

#[test]
fn a_call_that_a_crash_has_kept_from_being_refused_is_refused_at_the_next_start() {
    let scratch = temporary();
    drop(bank().started(&scratch));
    let log = open_stream(&scratch, "log");
    log.publisher().publish(r#"{"Emit":4096}"#).expect("published").wait().expect("committed");
    log.close();
    assert_eq!(bank().started(&scratch).status().skips.len(), 1);
}

#[test]
fn a_replay_that_diverges_names_the_first_sequence_until_the_operator_accepts_it() {
    let (scratch, first) = bank().fresh();
    first.answers(&[Add(1, 1), Add(1, 1), Add(2, 1), Add(2, 1)]);
    wait_for_hashes(&first);
    crash(first);

    let other = || bank_of(Build { favours: Some(2), ..Build::default() });
    let failure = refused(other().skip(2).start(&scratch));
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Diverged, Some(2)));
    crash(bank().start(&scratch).expect("the original build agrees with the log"));
    for builder in [other().accept_divergence(2), other()] {
        let bank = builder.started(&scratch);
        assert_eq!((ledger(&bank).balances[&2], outputs(&bank).len()), (4, 4));
        crash(bank);
    }
}

fn fixed() -> BankBuilder {
    bank_of(Build { is_fixed: true, ..Build::default() })
}

/// Returns a standby that has saved a skip of its first call while it led, but hasn't replicated it.
fn deposed_with_skip() -> (tempfile::TempDir, BankService) {
    let (scratch, bank) = bank().fresh();
    drop(bank.send_batch(&[Poison, Add(1, 5)]).expect("sent"));
    skip_while_deposed(&bank).expect_err("it isn't replicated");
    (scratch, bank)
}
