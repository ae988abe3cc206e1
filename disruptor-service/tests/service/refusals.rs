//! Which replica reads an output back. The test takes the place of Raft.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread;

use disruptor_engine::replica::WriteAhead;
use disruptor_service::{
    CallError, Context, Phase, Service, Start, Stream, disruptor, state_as_json, stored_as_json,
};
use serde::{Deserialize, Serialize};
use testkit::{LONG, until};

use crate::bank::options;

/// The output of this input doesn't read back.
const UNREADABLE: u64 = 13;

static READS: AtomicUsize = AtomicUsize::new(0);

#[derive(Serialize, Deserialize)]
#[serde(try_from = "u64")]
struct Output(u64);

impl TryFrom<u64> for Output {
    type Error = &'static str;

    fn try_from(number: u64) -> Result<Self, Self::Error> {
        READS.fetch_add(1, SeqCst);
        if number == UNREADABLE { Err("unlucky") } else { Ok(Self(number)) }
    }
}

#[derive(Clone, Serialize, Deserialize)]
struct Total(u64);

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
    state.0 += amount;
    *total = state.0;
    context.emit(&Output(*amount));
}

fn open(directory: &Path) -> (Stream, Arc<WriteAhead>) {
    let log = options().write_ahead("replicate").open(directory.join("log")).expect("opened");
    let raft = Arc::new(WriteAhead::new(&log));
    (log, raft)
}

fn start(log: &Stream, directory: &Path, leads: bool) -> (Service<Sum<()>>, Stream) {
    let service = Sum { add: Total(0) }.service().timeout(LONG).detached();
    let outputs = options().open(directory.join("outputs")).expect("opened");
    if leads {
        log.lead();
        service.lead();
    }
    service.attach(log.clone(), outputs.clone()).expect("attached");
    service.wait_until_recovered(LONG).expect("recovered");
    (service, outputs)
}

fn copy_note(from: &Stream, to: &Stream, name: &str) {
    to.save_note(name, &from.note(name).expect("readable").expect("a note")).expect("saved");
}

#[test]
fn a_standby_checks_only_the_outputs_that_its_leader_has_not_or_that_may_be_refused() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (here, there) = (scratch.path().join("a"), scratch.path().join("b"));
    let ((log, raft), (copy, follower), (sender, batches)) = (open(&here), open(&there), mpsc::channel());
    let committer = Arc::clone(&raft);
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        for batch in std::iter::from_fn(|| runtime.block_on(committer.take())).flatten() {
            drop(sender.send(Arc::clone(&batch)));
            drop(committer.commit(&batch));
        }
    });
    let (leader, outputs) = start(&log, &here, true);
    copy_note(&log, &copy, "manifest");
    let (standby, copied_outputs) = start(&copy, &there, false);

    // Passes the entries on, up to a new call that the leader has checked. Returns its sequence, and the
    // number of reads before the standby had them.
    let replicate = || {
        let last = leader.call(&1).expect("a reply").sequence;
        until("the leader has checked the call", || {
            leader.call(&0).expect("a reply");
            raft.checked().contains(&last)
        });
        follower.set_checked(raft.checked());
        let reads = READS.load(SeqCst);
        while follower.committed() <= last {
            follower.commit(&batches.recv().expect("a batch")).expect("committed");
        }
        (last, reads)
    };
    let total_after = |last| standby.request().after(last).query(|it: &Total| it.0).expect("an answer").value;

    leader.call_batch(&[2; 10]).expect("replies");
    let (last, reads) = replicate();
    assert_eq!((total_after(last), READS.load(SeqCst)), (21, reads));

    // The standby hears of the refusal only after the entries that follow it.
    assert!(matches!(leader.call(&UNREADABLE), Err(CallError::Invalid { .. })));
    let (last, _) = replicate();
    until("the standby has found the fault", || standby.status().phase == Phase::Failed);
    assert_eq!(standby.status().failure.and_then(|it| it.sequence), Some(leader.status().skips[0].sequence));
    copy_note(&log, &copy, "decisions");
    until("the standby has recovered", || standby.status().phase == Phase::Standby);
    assert_eq!(total_after(last), 22);
    let read = |stream: &Stream| {
        let mut events = stream.consumer(Start::First);
        Vec::from_iter(std::iter::from_fn(|| Some(events.try_next().expect("readable")?.payload().to_vec())))
    };
    until("the standby has the leader's outputs, up to the last call that it got", || {
        let copied = read(&copied_outputs);
        copied.iter().filter(|it| *it == b"1").count() == 2 && read(&outputs).starts_with(&copied)
    });
}
