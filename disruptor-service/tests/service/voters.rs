//! A leader whose voters run other builds. The test stands in for the server and the replication.

use std::time::Duration;

use disruptor_engine::Consumer;
use disruptor_service::{
    Builder, CallError, Declaration, FailureKind, Pending, Service, Start, Stream, is_internal,
};
use testkit::{LONG, remove_file, until};

use crate::bank::options;
use crate::builds::{broken, dearer, first, richer};
use crate::support::{Prepare, open_stream, temporary};

/// Returns what a voter with this build tells its leader.
fn told<D: Declaration>(build: Builder<D>) -> Vec<u8> {
    let scratch = temporary();
    build.started(&scratch).unrecorded_build("n2").expect("it has no voters")
}

struct Leader<D: Declaration> {
    service: Service<D>,
    replication: Consumer,
    /// The inputs that were committed.
    calls: Vec<String>,
    /// Closing the log waits for its replication, so this must be dropped last.
    log: Stream,
}

impl<D: Declaration> Leader<D> {
    fn start(directory: &tempfile::TempDir, build: Builder<D>) -> Self {
        let log = options().commit_after("standby").open(directory.path().join("log")).expect("opened");
        let replication = log.named("standby", Start::First).expect("a consumer");
        let service = build.timeout(LONG).detached();
        service.set_voters("n1", vec!["n1".into(), "n2".into()]);
        service.lead();
        let outputs = open_stream(directory, "outputs");
        service.attach(log.clone(), outputs).expect("attached");
        Self { service, replication, calls: Vec::new(), log }
    }

    /// Commits one entry at a time, until `is_done`.
    fn commit_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        until("enough is committed", || {
            if is_done(self) {
                return true;
            }
            if let Some(entry) = self.replication.next_within(Duration::from_millis(5)).expect("readable") {
                self.calls
                    .extend((!is_internal(&entry)).then(|| String::from_utf8_lossy(entry.payload()).into()));
                self.replication.done().expect("confirmed");
            }
            false
        });
    }

    fn commit_until_recovered(&mut self) {
        self.commit_until(|it| it.service.wait_until_recovered(Duration::ZERO).is_ok());
    }

    fn learn(&mut self, build: &[u8]) {
        self.commit_until_recovered();
        let before = self.service.status().voters["n2"];
        self.commit_until(|it| {
            it.service.note_build("n2", build);
            it.service.status().voters["n2"] != before
        });
    }

    fn answer(&mut self, pending: Result<Pending<D::Reply>, CallError>) -> Result<D::Reply, String> {
        let pending = pending.map_err(|error| error.to_string())?;
        self.commit_until(|_| pending.is_ready());
        Ok(pending.wait().expect("a reply").value)
    }

    fn call(&mut self, input: &D::Input) -> Result<D::Reply, String> {
        self.answer(self.service.send(input))
    }

    fn crash(mut self) {
        self.service.detach();
        self.commit_until(|it| it.log.committed() == it.log.next_sequence());
    }
}

#[test]
fn a_leader_logs_only_what_an_absent_voter_reads() {
    use richer::Command::{Count, Pay};

    let scratch = temporary();
    let mut leader = Leader::start(&scratch, first::till());
    leader.learn(&told(first::till()));
    assert_eq!(leader.call(&first::Command::Pay { cents: 1 }), Ok(1));
    leader.crash();

    let mut leader = Leader::start(&scratch, richer::till().version(2));
    leader.commit_until_recovered();
    assert!(
        leader
            .call(&Count)
            .expect_err("refused")
            .contains("`n2` was last seen with another build, for which `input.Count`")
    );
    assert!(
        leader.call(&Pay { cents: 2, tip: 1 }).expect_err("refused").contains("`input.Pay.tip` is unknown")
    );
    assert!(leader.service.send_batch(&[Pay { cents: 2, tip: 0 }, Count]).is_err());
    assert_eq!(leader.call(&Pay { cents: 2, tip: 0 }), Ok(3));
    assert_eq!(leader.calls, [r#"{"Pay":{"cents":2}}"#]);
    assert!(leader.service.upgrade(2).expect_err("refused").to_string().contains("`n2` has version 1"));

    leader.learn(&told(richer::till().version(2)));
    assert_eq!(leader.call(&Pay { cents: 2, tip: 1 }), Ok(6));
    assert_eq!(leader.call(&Count), Ok(7));
    leader.crash();
}

#[test]
fn while_builds_differ_a_reply_waits_for_the_commit_of_its_hash() {
    let scratch = temporary();
    let mut leader = Leader::start(&scratch, first::till());
    leader.learn(&told(broken::till()));
    let pending = leader.service.send(&first::Command::Pay { cents: 1 }).expect("sent");
    leader.commit_until(|it| it.calls.len() == 1);
    let after_call = leader.log.committed();
    until("the hash is logged", || leader.log.next_sequence() > after_call);
    assert!(!pending.is_ready());
    assert_eq!(leader.answer(Ok(pending)), Ok(1));
    leader.crash();
}

/// Returns another server's copy of the log of a leader that has crashed, and the call that it has just
/// answered.
fn copy_after_answer() -> (tempfile::TempDir, i64) {
    let scratch = temporary();
    let mut leader = Leader::start(&scratch, first::till());
    leader.learn(&told(first::till()));
    let pending = leader.service.send(&first::Command::Pay { cents: 1 }).expect("sent");
    leader.commit_until(|_| pending.is_ready());
    let sequence = pending.wait().expect("a reply").sequence;
    leader.crash();
    remove_file(scratch.path().join("log/answered"));
    (scratch, sequence)
}

#[test]
fn a_build_that_the_last_leader_did_not_know_skips_nothing() {
    let (scratch, sequence) = copy_after_answer();
    let next = Leader::start(&scratch, broken::till());
    let advice = next.service.wait_until_recovered(LONG).expect_err("it fails").to_string();
    assert!(advice.ends_with("which another build may have answered"), "{advice}");
    assert!(next.service.skip(sequence).expect_err("refused").to_string().contains("can't be skipped"));
}

#[test]
fn a_build_that_the_last_leader_did_not_know_changes_no_answer_unasked() {
    let (scratch, sequence) = copy_after_answer();
    let mut next = Leader::start(&scratch, dearer::till());
    next.service.wait_until_recovered(LONG).expect_err("it can't know");
    let failure = next.service.status().failure.expect("a failure");
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Unverified, Some(sequence)));
    let service = next.service.clone();
    let accepting = std::thread::spawn(move || service.accept_divergence(sequence));
    next.commit_until(|_| accepting.is_finished());
    accepting.join().expect("it returns").expect("accepted");
    next.commit_until_recovered();
    assert_eq!(next.call(&dearer::Command::Pay { cents: 0 }), Ok(3));
    next.crash();
}

#[test]
fn a_fix_takes_over_from_a_leader_that_has_failed() {
    let scratch = temporary();
    let mut leader = Leader::start(&scratch, broken::till());
    leader.learn(&told(broken::till()));
    let _unanswered = leader.service.send(&broken::Command::Pay { cents: 1 }).expect("sent");
    leader.commit_until(|it| it.service.status().failure.is_some());
    leader.crash();
    remove_file(scratch.path().join("log/answered"));

    let mut next = Leader::start(&scratch, first::till());
    next.commit_until_recovered();
    assert_eq!(next.call(&first::Command::Pay { cents: 1 }), Ok(2));
    next.crash();
}
