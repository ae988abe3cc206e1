//! Outputs that don't read back, on a leader and a standby. The test takes the place of Raft.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;

use disruptor_engine::replica::{Batch, Source, WriteAhead};
use disruptor_service::{
    CallError, Context, FailureKind, Phase, Sequence, Service, Start, Stream, disruptor, state_as_json,
    stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use crate::bank::options;
use crate::support::{Operate, open_stream, runtime, temporary};

/// The output of this input doesn't read back.
const UNREADABLE: u64 = 13;

/// How often the output of this input was read back. Only one test uses it.
const COUNTED: u64 = 2;
static READS: AtomicUsize = AtomicUsize::new(0);

#[derive(Serialize, Deserialize)]
#[serde(try_from = "u64")]
struct Output(u64);

impl TryFrom<u64> for Output {
    type Error = &'static str;

    fn try_from(number: u64) -> Result<Self, Self::Error> {
        READS.fetch_add(usize::from(number == COUNTED), SeqCst);
        if number == UNREADABLE { Err("unlucky") } else { Ok(Self(number)) }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Total {
    sum: u64,
    /// In a fixed build, every output reads back.
    #[serde(skip)]
    is_fixed: bool,
}

stored_as_json!(Output);
state_as_json!(Total);

disruptor! {
    struct Sum;
    input: amount: u64;
    reply: total: u64;
    add(&amount, &mut total, context) { state: Total } = add;
    < journal -> replicate -> add >
}

fn add(state: &mut Total, amount: &u64, total: &mut u64, context: &mut Context) {
    state.sum += amount;
    *total = state.sum;
    context.emit(&Output(if state.is_fixed { 100 + amount } else { *amount }));
}

/// The fields are dropped in this order, because closing a log waits for its Raft.
struct Node {
    service: Service<Sum<()>>,
    raft: Arc<WriteAhead>,
    log: Stream,
    outputs: Stream,
}

impl Node {
    fn open(directory: &Path, is_fixed: bool) -> Self {
        let log = options().write_ahead("replicate").open(directory.join("log")).expect("opened");
        let service = Sum { add: Total { sum: 0, is_fixed } }.service().timeout(LONG).detached();
        let outputs = open_stream(directory, "outputs");
        Self { service, raft: Arc::new(WriteAhead::new(&log)), log, outputs }
    }

    fn lead(&self) {
        self.log.lead();
        self.service.lead();
    }

    fn attach(&self) {
        self.service.attach(self.log.clone(), self.outputs.clone()).expect("attached");
        self.service.recover();
    }

    fn outputs(&self) -> Vec<Vec<u8>> {
        let mut events = self.outputs.consumer(Start::First);
        std::iter::from_fn(|| Some(events.try_next().expect("readable")?.payload().to_vec())).collect()
    }

    fn total_after(&self, sequence: Sequence) -> u64 {
        self.service.request().after(sequence).query(|it: &Total| it.sum).expect("an answer").value
    }
}

struct Pair {
    leader: Node,
    standby: Node,
    /// What the leader has committed, and the standby lacks.
    batches: mpsc::Receiver<Arc<Batch>>,
    _scratch: tempfile::TempDir,
}

impl Pair {
    fn start(is_fixed: [bool; 2]) -> Self {
        let (scratch, (sender, batches)) = (temporary(), mpsc::channel());
        let [leader, standby] =
            [0, 1].map(|it| Node::open(&scratch.path().join(it.to_string()), is_fixed[it]));
        let raft = Arc::clone(&leader.raft);
        thread::spawn(move || {
            let runtime = runtime();
            for batch in std::iter::from_fn(|| runtime.block_on(raft.take())).flatten() {
                drop(sender.send(Arc::clone(&batch)));
                drop(raft.commit(&batch));
            }
        });
        leader.lead();
        leader.attach();
        let pair = Self { leader, standby, batches, _scratch: scratch };
        pair.copy_note("manifest");
        pair.standby.attach();
        pair
    }

    fn copy_note(&self, name: &str) {
        let note = self.leader.log.note(name).expect("readable").expect("a note");
        self.standby.log.save_note(name, &note).expect("saved");
    }

    fn copy_entries(&self, last: Sequence) {
        while self.standby.raft.committed() <= last {
            self.standby.raft.commit(&self.batches.recv_timeout(LONG).expect("a batch")).expect("committed");
        }
    }

    /// Makes a call, tells the standby that the leader has checked it, and returns its sequence.
    fn call_and_announce(&self, amount: u64) -> Sequence {
        let sequence = self.leader.service.answer(&amount).sequence;
        until("the leader has checked the call", || {
            self.leader.service.answer(&0);
            self.leader.raft.checked().contains(&sequence)
        });
        self.standby.raft.set_checked(self.leader.raft.checked());
        sequence
    }

    /// Returns the sequence of the call.
    fn refuse(&self) -> Sequence {
        assert!(matches!(self.leader.service.call(&UNREADABLE), Err(CallError::Invalid { .. })));
        self.leader.service.recover();
        self.leader.service.status().skips[0].sequence
    }

    fn until_standby_fails(&self, words: &str) -> (FailureKind, Option<Sequence>) {
        let mut failure = None;
        until(words, || {
            failure = self.standby.service.status().failure.filter(|it| it.reason.contains(words));
            failure.is_some()
        });
        failure.map(|it| (it.kind, it.sequence)).expect("it has failed")
    }
}

#[test]
fn a_standby_checks_only_the_outputs_that_its_leader_has_not_or_that_may_be_refused() {
    let pair = Pair::start([false; 2]);
    let last = pair.call_and_announce(COUNTED);
    pair.copy_entries(last);
    assert_eq!((pair.standby.total_after(last), READS.load(SeqCst)), (2, 1));

    // The standby hears of the refusal only after the entries that follow it.
    let (refused, last) = (pair.refuse(), pair.call_and_announce(1));
    pair.copy_entries(last);
    assert_eq!(pair.until_standby_fails("unlucky"), (FailureKind::Input, Some(refused)));
    pair.copy_note("decisions");
    pair.standby.service.reach(Phase::Standby);
    assert_eq!(pair.standby.total_after(last), 3);
    until("the standby has the leader's outputs, up to the last call that it got", || {
        let copied = pair.standby.outputs();
        copied.contains(&b"1".to_vec()) && pair.leader.outputs().starts_with(&copied)
    });
}

#[test]
fn a_new_leader_never_refuses_a_call_that_the_former_one_may_have_answered() {
    let pair = Pair::start([true, false]);
    let answered = pair.leader.service.answer(&UNREADABLE).sequence;
    pair.copy_entries(answered);
    assert_eq!(pair.until_standby_fails("may have been answered"), (FailureKind::Input, Some(answered)));
    pair.standby.lead();
    // A leader records a refusal even while it stops.
    pair.standby.service.detach();
    assert_eq!(pair.standby.log.note("decisions").expect("readable"), None);
}

#[test]
fn a_new_leader_refuses_a_call_that_the_former_one_has_not_refused_in_time() {
    let pair = Pair::start([false; 2]);
    pair.copy_note("builds");
    let refused = pair.refuse();
    pair.copy_entries(refused);
    assert_eq!(pair.until_standby_fails("unlucky"), (FailureKind::Input, Some(refused)));
    pair.standby.lead();
    pair.standby.service.reach(Phase::Live);
    assert_eq!(pair.standby.service.status().skips[0].sequence, refused);
    pair.standby.service.detach();
}

#[test]
fn a_caller_hears_of_no_refusal_that_the_standbys_may_lack() {
    let pair = Pair::start([false; 2]);
    let Node { service, log, .. } = &pair.leader;
    let notes = Source::new(log, "notes").expect("a source").watch_notes();
    let pending = service.send(&UNREADABLE).expect("sent");
    // Only the notes that precede the skip are confirmed.
    until("the skip is saved", || {
        let saved = notes.saved();
        let note = log.note("decisions").expect("readable").unwrap_or_default();
        let has_skip = String::from_utf8_lossy(&note).contains("sequence");
        if !has_skip {
            notes.confirm(saved);
        }
        has_skip
    });
    service.detach();
    let error = pending.wait().expect_err("it has no reply");
    assert!(error.may_be_applied(), "{error}");
}

#[test]
fn a_standby_that_has_stored_the_output_of_a_refused_call_follows_the_skip_and_reports_its_outputs() {
    let pair = Pair::start([false, true]);
    let refused = pair.refuse();
    pair.copy_entries(refused);
    assert_eq!(pair.standby.total_after(refused), UNREADABLE);
    pair.copy_note("decisions");
    until("the standby has recovered with the skip", || {
        let status = pair.standby.service.status();
        status.phase == Phase::Standby && status.skips.len() == 1
    });
    assert_eq!(pair.standby.total_after(refused), 0);
    // The leader logs the hashes of its calls within a second.
    until("the standby has the leader's hashes", || {
        pair.batches.try_iter().for_each(|batch| pair.standby.raft.commit(&batch).expect("committed"));
        pair.standby.service.status().phase == Phase::Failed
    });
    assert_eq!(pair.until_standby_fails("has skipped"), (FailureKind::Diverged, Some(refused)));
}
