//! A standby, whose log the test copies from the leader.

use std::path::Path;

use disruptor_engine::lock;
use disruptor_engine::replica::{Batch, Replica, Source};
use disruptor_service::{CallError, FailureKind, Phase, Stream};
use testkit::until;

use crate::bank::Command::{Add, Nothing};
use crate::bank::*;
use crate::support::{Operate, Prepare, open_stream, temporary};

struct Standby {
    bank: BankService,
    log: Stream,
    source: Source,
    replica: Replica,
}

impl Standby {
    /// Stops the replication, and makes this standby the leader.
    fn take_over(self) -> BankService {
        drop((self.source, self.replica));
        self.log.lead();
        self.bank.lead();
        self.bank
    }

    fn of(leader: &BankService, builder: BankBuilder, directory: &Path) -> Self {
        let log = options().standby().open(directory.join("log")).expect("opened");
        let bank = builder.detached();
        bank.attach(log.clone(), open_stream(directory, "outputs")).expect("attached");
        bank.recover();
        let source = Source::new(&leader.log().expect("attached"), "replicate").expect("a source");
        let mut standby = Self { replica: Replica::new(&log).expect("a replica"), bank, log, source };
        // The manifest reaches a standby before the first call.
        standby.copy_positions();
        standby
    }

    fn copy_entries(&mut self) {
        let mut batch = Batch::default();
        self.source.read(&mut batch, usize::MAX).expect("readable");
        self.replica.append(&batch).expect("appended");
        self.replica.wait(batch.end()).expect("synced");
    }

    fn copy_positions(&mut self) {
        for progress in self.source.progress(self.replica.synced(), usize::MAX) {
            self.replica.apply(&progress).expect("applied");
        }
    }
}

fn copy_note(leader: &BankService, standby: &Stream, name: &str) {
    let note = leader.log().expect("attached").note(name).expect("readable").expect("a note");
    standby.save_note(name, &note).expect("saved");
}

#[test]
fn a_standby_takes_over_without_a_replay_and_runs_the_effects_that_the_leader_did_not_report() {
    let scratch = temporary();
    let (on_leader, on_standby) = (Notified::default(), Notified::default());
    let (leader, mut standby) = pair(&scratch, notifying(&on_leader), notifying(&on_standby));
    leader.answers(&vec![Add(1, 1); 200]);
    let position = || leader.log().expect("attached").position("effect-notify", 0).expect("a position").get();
    until("the leader's effect has run", || position() >= 200);
    standby.copy_entries();
    standby.copy_positions();
    let last = leader.call_once("last", &Add(1, 1)).expect("a reply");
    standby.copy_entries();

    let bank = &standby.bank;
    let seen =
        bank.request().after(last.sequence).query(|ledger: &Ledger| ledger.balances[&1]).expect("an answer");
    assert!(seen.value == 201 && seen.sequence >= last.sequence);
    assert_eq!((bank.status().phase, bank.call(&Nothing)), (Phase::Standby, Err(CallError::NotLeader)));
    assert!(lock(&on_standby).is_empty());

    let bank = standby.take_over();
    assert_eq!(bank.call_once("last", &Add(1, 1)).as_ref(), Ok(&last));
    assert_eq!((bank.status().recoveries, outputs(&bank)), (1, outputs(&leader)));
    bank.stop().expect("no failure");
    assert_eq!(*lock(&on_standby), [last.sequence]);
}

#[test]
fn a_standby_with_different_results_stops_at_the_first_difference() {
    let scratch = temporary();
    let other = bank_of(Build { favours: Some(2), ..Build::default() });
    let (leader, mut standby) = pair(&scratch, bank(), other);
    leader.answers(&[Add(1, 1), Add(2, 1), Add(1, 1)]);
    wait_for_hashes(&leader);
    standby.copy_entries();
    standby.bank.reach(Phase::Failed);
    let failure = standby.bank.status().failure.expect("a failure");
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Diverged, Some(1)));
}

#[test]
fn a_standby_with_a_different_state_is_found_by_the_hash_of_a_snapshot() {
    let scratch = temporary();
    let business = Ledger { fired: vec![7], ..Ledger::default() };
    let other = Bank { business, notify: |_: &Reply, _: i64| {} }.service();
    let (leader, mut standby) = pair(&scratch, bank(), other);
    let snapshot = leader.snapshot().expect("written");
    leader.answer(&Nothing);
    standby.copy_entries();
    standby.bank.reach(Phase::Failed);
    let failure = standby.bank.status().failure.expect("a failure");
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Diverged, Some(snapshot.next - 1)));
}

#[test]
fn a_new_snapshot_ends_the_snapshot_problem_of_a_standby() {
    let scratch = temporary();
    let there = scratch.path().join("b");
    let leader = bank().started(scratch.path().join("a"));
    let first = Standby::of(&leader, bank(), &there);
    leader.snapshot().expect("written");
    copy_note(&leader, &first.log, "snapshot-0");
    drop(first);
    damage_snapshots(&there, &[0]);

    let mut standby = Standby::of(&leader, bank(), &there);
    assert!(standby.bank.status().snapshot_problem.expect("a problem").contains("damaged"));
    standby.copy_entries();
    until("the problem has ended", || standby.bank.status().snapshot_problem.is_none());
}

#[test]
fn a_standby_takes_the_state_of_the_first_leader_with_its_new_build() {
    let scratch = temporary();
    let (a, b) = (scratch.path().join("a"), scratch.path().join("b"));
    let new = || bank_of(Build { notes_nothing: true, ..Build::default() }).version(2);
    let old = bank().started(&a);
    old.answers(&[Nothing, Nothing]);
    drop(old);
    // The leader loads the old build's snapshot, while the standby has applied those calls with the new
    // build.
    let leader = new().started(&a);
    leader.answer(&Nothing);
    until("the leader has taken a snapshot", || leader.status().snapshots > 0);
    let mut standby = Standby::of(&leader, new(), &b);
    copy_note(&leader, &standby.log, "manifest");
    standby.copy_entries();
    until("the standby has its own state", || {
        standby.bank.query(|ledger: &Ledger| ledger.fired.len()).is_ok_and(|it| it.value == 3)
    });
    standby.copy_positions();
    for note in ["snapshot-0", "snapshot-1"] {
        copy_note(&leader, &standby.log, note);
    }
    until("the states agree", || {
        standby.bank.query(|ledger: &Ledger| ledger.fired.len()).is_ok_and(|it| it.value == 1)
            && standby.bank.status().snapshot.is_some()
    });
    leader.snapshot().expect("a snapshot");
    let last = leader.answer(&Add(1, 1)).sequence;
    standby.copy_entries();
    standby.copy_positions();
    until("the standby has checked the next snapshot", || standby.bank.status().processed > last);
    assert_eq!(standby.bank.status().failure, None);
    assert_eq!(new().replay(&a).verify().expect("replayed").difference, None);
}

#[test]
fn a_rebuilt_state_reaches_a_running_standby_and_the_next_start() {
    let scratch = temporary();
    let (here, there) = (scratch.path().join("a"), scratch.path().join("b"));
    let fixed = || bank_of(Build { notes_nothing: true, ..Build::default() });
    let old = bank().started(&here);
    let mut standby = Standby::of(&old, bank(), &there);
    old.answer(&Nothing);
    old.snapshot().expect("written");
    standby.copy_entries();
    copy_note(&old, &standby.log, "snapshot-0");
    drop(standby);
    let Standby { bank: standby, log, source, replica } = Standby::of(&old, fixed(), &there);
    assert!(ledger(&standby).fired.is_empty(), "it has loaded the old state");
    drop((source, old));

    let new = fixed().ignore_snapshots().start(&here).expect("rebuilt");
    copy_note(&new, &log, "manifest");
    until("the standby has rebuilt", || {
        standby.query(|it: &Ledger| it.fired == [7]).is_ok_and(|it| it.value)
    });
    drop(replica);
    crash(new);
    assert_eq!(ledger(&fixed().started(&here)).fired, [7]);
}

#[test]
fn an_effect_that_the_leader_lacks_does_not_hold_up_a_standby_and_starts_at_the_takeover() {
    let (scratch, notified) = (temporary(), Notified::default());
    let (leader, mut standby) = pair(&scratch, bank(), notifying(&notified));
    let old = leader.answer(&Add(1, 1));
    let effects = || leader.log().expect("attached").note("effects").expect("readable");
    until("the leader has listed its effects", || effects().as_deref() == Some(b"notify\n"));
    // Simulate a leader whose build has no effects: it replicates an empty list of effects, and no position.
    standby.log.save_note("effects", b"").expect("saved");
    standby.copy_entries();

    let position = standby.log.position("effect-notify", 0).expect("a position");
    until("the effect has passed the call", || position.get() > old.sequence);

    let bank = standby.take_over();
    let new = bank.answer(&Add(1, 1));
    bank.stop().expect("no failure");
    assert_eq!(*lock(&notified), [new.sequence]);
}

#[test]
fn a_standby_skips_no_call_of_the_first_leader_that_has_its_effect() {
    let (scratch, notified) = (temporary(), Notified::default());
    let (leader, mut standby) = pair(&scratch, bank(), notifying(&notified));
    let old = leader.answer(&Add(1, 1));
    standby.log.save_note("effects", b"").expect("saved");
    standby.copy_entries();
    let position = standby.log.position("effect-notify", 0).expect("a position");
    until("the effect has passed the call", || position.get() > old.sequence);
    // The next leader has the effect, but never reports its position.
    let new = leader.answer(&Add(1, 1));
    copy_note(&leader, &standby.log, "effects");
    standby.copy_entries();

    standby.bank.request().after(new.sequence).query(|_: &Ledger| ()).expect("an answer");
    let bank = standby.take_over();
    let last = bank.answer(&Add(1, 1));
    bank.stop().expect("no failure");
    assert_eq!(*lock(&notified), [new.sequence, last.sequence]);
}

#[test]
fn a_detach_ends_the_lead_of_a_service_that_has_not_started() {
    let scratch = temporary();
    let open = |name: &str| open_stream(&scratch, name);
    let bank = bank().detached();
    bank.lead();
    bank.detach();
    bank.attach(open("log"), open("outputs")).expect("attached");
    bank.recover();
    assert_eq!(bank.status().phase, Phase::Standby);
}

#[test]
fn a_leader_writes_no_entry_before_its_manifest_is_replicated() {
    let scratch = temporary();
    let [log, outputs] = ["log", "outputs"].map(|name| open_stream(&scratch, name));
    let notes = Source::new(&log, "notes").expect("a source").watch_notes();
    // This build writes its version to a new log when it goes live.
    let bank = bank().version(2).detached();
    bank.lead();
    bank.attach(log.clone(), outputs.clone()).expect("attached");
    until("the manifest is saved", || log.note_version("manifest") > 0);
    bank.detach();
    assert_eq!(log.next_sequence(), 0);

    bank.lead();
    bank.attach(log.clone(), outputs).expect("attached");
    until("the service is live", || {
        notes.confirm(notes.saved());
        bank.status().phase == Phase::Live
    });
}

fn pair(directory: &tempfile::TempDir, leader: BankBuilder, standby: BankBuilder) -> (BankService, Standby) {
    let leader = leader.started(directory.path().join("a"));
    let standby = Standby::of(&leader, standby, &directory.path().join("b"));
    (leader, standby)
}
