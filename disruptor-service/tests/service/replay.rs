//! Replaying a stored log through another build.

use disruptor_service::{FailureKind, Retention};

use crate::bank::Command::{Add, Poison, Remind};
use crate::bank::*;

#[test]
fn a_running_service_can_be_verified_and_inspected_without_effects() {
    let (scratch, notified) = (tempfile::tempdir().expect("a directory"), Notified::default());
    let running = bank().start(&scratch).expect("started");
    running.call_batch(&[Add(1, 1), Remind(9, 3_600_000), Add(1, 2)]).expect("replies");
    running.snapshot().expect("written");
    running.call(&Poison).expect_err("it panics");
    testkit::until("the service has failed", || running.status().failure.is_some());
    let poison = running.status().failure.and_then(|it| it.sequence).expect("a sequence");
    assert_eq!(bank().replay(&scratch).verify().map_err(|it| it.sequence), Err(Some(poison)));
    running.skip(poison).expect("skipped");
    let last = running.call(&Add(1, 4)).expect("a reply").sequence;
    wait_for_hashes(&running);

    let replay = notifying(&notified).replay(&scratch);
    assert_eq!(
        replay.verify().expect("replayed").to_string(),
        "no difference in 5 calls, from sequence 0 on"
    );
    let balance = |sequence| replay.state_at(sequence).expect("replayed").state::<Ledger, _>().balances[&1];
    assert_eq!([0, 1, 2, poison, last].map(balance), [1, 1, 3, 3, 7]);
    assert_eq!(
        replay.state_at(1).expect("replayed").to_string(),
        "after sequence 1\nbusiness: {\"balances\":{\"1\":1},\"fired\":[]}\nbusiness: 1 pending timers"
    );
    assert_eq!(replay.state_at(last + 1_000).expect_err("it is in the future").kind, FailureKind::Unreadable);
    assert!(notified.lock().expect("not poisoned").is_empty());
}

#[test]
fn another_build_learns_its_first_difference() {
    let scratch = tempfile::tempdir().expect("a directory");
    bank().start(&scratch).expect("started").call_batch(&[Add(1, 1), Add(2, 1), Add(2, 1)]).expect("replies");
    let verify = |build| bank_of(build).replay(&scratch).verify();
    assert_eq!(
        verify(Build { favours: Some(2), ..Build::default() }).expect("replayed").to_string(),
        "first difference at sequence 1: the outputs differ\n  input: {\"Add\":[2,1]}\n  reply of this build: [2]\n  \
         outputs of this build: [2=2]\n  recorded outputs: [2=1]\nthis build would start, because the newest snapshot \
         is after that sequence"
    );
    let failure = verify(Build { cannot_load: true, ..Build::default() }).expect_err("it couldn't start");
    assert_eq!(failure.kind, FailureKind::Snapshot);
    let missing = bank().replay(scratch.path().join("typo")).verify().expect_err("there is no log");
    assert!(missing.to_string().contains("typo/log has no log"), "{missing}");
}

#[test]
fn a_log_that_retention_has_shortened_is_replayed_from_its_oldest_snapshot() {
    let scratch = tempfile::tempdir().expect("a directory");
    let running =
        bank().log(options().keep(Retention::Size(1)).id_window(1)).start(&scratch).expect("started");
    while running.log().expect("attached").first_sequence().expect("readable") == 0 {
        running.call_batch(&vec![Add(1, 1); 250]).expect("replies");
        running.snapshot().expect("written");
    }
    drop(running);
    // Without a retention, no further snapshot follows this call but the last one.
    bank().start(&scratch).expect("recovered").call(&Add(1, 1)).expect("a reply");
    let verified = bank().replay(&scratch).verify().expect("replayed");
    assert!(verified.first > 0 && verified.calls > 0 && verified.difference.is_none(), "{verified}");
    assert!(bank().replay(&scratch).state_at(0).expect_err("it was removed").reason.contains("choose from"));
}
