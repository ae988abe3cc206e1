//! Replaying a stored log through another build.

use disruptor_service::{FailureKind, Retention};

use crate::bank::Command::{Add, Poison, Remind};
use crate::bank::*;
use crate::support::{Operate, Prepare, temporary};

#[test]
fn a_running_service_can_be_verified_and_inspected_without_effects() {
    let (scratch, notified) = (temporary(), Notified::default());
    let running = bank().started(&scratch);
    running.answers(&[Add(1, 1), Remind(9, 3_600_000), Add(1, 2)]);
    running.snapshot().expect("written");
    running.call(&Poison).expect_err("it panics");
    testkit::until("the service has failed", || running.status().failure.is_some());
    let poison = running.failed_at();
    assert_eq!(bank().replay(&scratch).verify().map_err(|it| it.sequence), Err(Some(poison)));
    running.skip(poison).expect("skipped");
    let last = running.answer(&Add(1, 4)).sequence;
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
    let scratch = temporary();
    bank().started(&scratch).answers(&[Add(1, 1), Add(2, 1), Add(2, 1)]);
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
    let (scratch, running) = bank().log(options().keep(Retention::Size(1)).id_window(1)).fresh();
    while running.log().expect("attached").first_sequence().expect("readable") == 0 {
        running.answers(&vec![Add(1, 1); 250]);
        running.snapshot().expect("written");
    }
    drop(running);
    // Without a retention, no further snapshot follows this call but the last one.
    bank().started(&scratch).answer(&Add(1, 1));
    let verified = bank().replay(&scratch).verify().expect("replayed");
    assert!(verified.first > 0 && verified.calls > 0 && verified.difference.is_none(), "{verified}");
    assert!(bank().replay(&scratch).state_at(0).expect_err("it was removed").reason.contains("choose from"));
}
