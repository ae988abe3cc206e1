//! Checks how a connection handles a large entry. Simulated time can't show a thread that is busy for too
//! long, so these tests count its pauses, and hold up the jobs that must do its work.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use disruptor_engine::replica::Batch;
use tokio::io::{AsyncReadExt, duplex};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::machines::{Disk, Network};
use crate::raft::formats::message::{Protocol, Request, Rpc};
use crate::raft::formats::types::{
    Ballot, Change, Content, Events, Id, Key, LARGE_BYTES, StoredEntry, encode,
};
use crate::raft::transport::frames::{Output, read};
use crate::raft::transport::link::{Link, PING};

const LEASE: Duration = Duration::from_millis(400);

/// Returns a batch with a small event, and one of this size.
fn batch_of(bytes: usize) -> Arc<Batch> {
    let mut batch = Batch::default();
    batch.begin(7);
    batch.push(b"small");
    batch.push(&vec![bytes as u8; bytes]);
    Arc::new(batch)
}

fn append(batches: &[&Arc<Batch>]) -> Request {
    let mut entries = Vec::new();
    for (index, batch) in (0..).zip(batches) {
        let content = Content::Change(Change::Events(Events(Arc::clone(batch))));
        entries.push(StoredEntry { id: Id { term: 1, leader: 2, index }, content });
    }
    let append =
        Protocol::Append { vote: Ballot::default(), previous: None, entries, committed: None, checked: 3..4 };
    Request::Group(Key::new("orders", 1), None, Rpc::Raft(5, append))
}

/// Polls a future that waits for nothing, and returns how often it has let other tasks run.
fn count_pauses(future: impl Future) -> usize {
    let mut future = pin!(future);
    let mut context = Context::from_waker(Waker::noop());
    let mut pauses = 0;
    while future.as_mut().poll(&mut context).is_pending() {
        pauses += 1;
    }
    pauses
}

#[test]
fn large_frames_arrive_unchanged_and_other_tasks_run_after_each_megabyte() {
    let large = append(&[&batch_of(10), &batch_of(5 << 20), &batch_of(3 << 20)]);
    let small = Request::Groups;
    let mut output = Output::default();
    output.push(1, &small);
    output.push(2, &large);
    output.push(3, &small);

    let mut wire = Vec::new();
    assert_eq!(count_pauses(output.write_to(&mut wire)), 8);
    let mut frames = Vec::new();
    let pauses = count_pauses(read(&wire[..], || {}, |number, body| frames.push((number, body.to_vec()))));
    assert!(pauses >= 7, "{pauses}");

    let body = |request| encode(request, Vec::new());
    assert!(frames == [(1, body(&small)), (2, body(&large)), (3, body(&small))], "the frames differ");
}

#[tokio::test(start_paused = true)]
async fn a_job_decodes_a_large_request_while_pings_go_on_and_no_append_overtakes_it() {
    let machine = Arc::new(Network::new(false)).boot("follower", 1);
    machine.disk.send_replace(Disk::Hung);
    let link = Arc::<Link>::default();
    let (socket, mut leader) = duplex(1 << 10);
    let running = Arc::clone(&link);
    tokio::spawn(async move { running.run(Box::new(socket), LEASE, || (), |_, _| {}).await });

    let (sender, mut decoded) = mpsc::unbounded_channel();
    let sizes = [10, LARGE_BYTES, 20, 30];
    for bytes in sizes {
        let request = encode(&append(&[&batch_of(bytes)]), Vec::new());
        let (link, machine, sender) = (Arc::clone(&link), Arc::clone(&machine), sender.clone());
        tokio::spawn(async move {
            let decoded = link.decode(request.clone().into(), &*machine).await.expect("decoded");
            assert!(encode(&decoded, Vec::new()) == request, "the request has changed");
            sender.send(bytes).expect("the test receives");
        });
    }
    drop(sender);

    sleep(LEASE / 2).await;
    assert_eq!(decoded.try_recv(), Ok(10));
    assert!(decoded.is_empty(), "the large request needs a job, and the others wait for it");
    let other_call = encode(&Request::Groups, Vec::new());
    assert!(matches!(link.decode(other_call.into(), &*machine).await, Ok(Request::Groups)));
    for _ in 0..3 {
        let body_bytes = leader.read_u64_le().await.expect("a frame comes");
        let number = leader.read_u64_le().await.expect("its head is whole");
        assert_eq!((body_bytes, number), (0, PING));
    }

    machine.disk.send_replace(Disk::Healthy);
    for bytes in &sizes[1..] {
        assert_eq!(decoded.recv().await, Some(*bytes));
    }
}
