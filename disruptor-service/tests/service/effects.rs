//! Stages with effects.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_engine::lock;
use disruptor_service::{FailureKind, Phase, Sequence, disruptor};
use testkit::{LONG, until, write_file};

use crate::bank::Command::Add;
use crate::bank::*;
use crate::support::{Operate, Prepare, open_stream, temporary};

fn seen(notified: &Notified) -> Vec<Sequence> {
    lock(notified).clone()
}

#[test]
fn a_replay_does_not_repeat_effects() {
    let (scratch, notified) = (temporary(), Notified::default());
    let mut expected = Vec::new();
    for round in 0..4 {
        let builder = notifying(&notified);
        let bank = if round == 3 { builder.ignore_snapshots() } else { builder }.started(&scratch);
        let first = bank.answers(&vec![Add(1, 1); 100]).sequence;
        expected.extend(first..first + 100);
        until("the effect has run", || seen(&notified).last() == expected.last());
        if round == 1 { drop(bank) } else { crash(bank) }
    }
    assert_eq!(seen(&notified), expected);
}

#[test]
fn an_effect_leaves_its_backlog_to_the_next_leader_once_its_lease_is_refused() {
    let (scratch, notified) = (temporary(), Notified::default());
    let renewals = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&renewals);
    // These leases have expired when they arrive, as after a pause. Each allows one call.
    let renew = move || (counter.fetch_add(1, Ordering::SeqCst) < 3).then(Instant::now);
    let bank = notifying(&notified).detached();
    bank.require_lease(Some(Arc::new(renew)));
    let [log, outputs] = ["log", "outputs"].map(|name| open_stream(&scratch, name));
    bank.lead();
    bank.attach(log.clone(), outputs.clone()).expect("attached");
    let first = bank.answers(&vec![Add(1, 1); 10]).sequence;
    until("the effect was refused repeatedly", || renewals.load(Ordering::SeqCst) > 20);
    until("the wait counts as no stall", || bank.status().effects[0].stalled == Duration::ZERO);
    bank.detach();
    assert_eq!(seen(&notified), Vec::from_iter(first..first + 3));

    renewals.store(0, Ordering::SeqCst);
    let counter = Arc::clone(&renewals);
    bank.require_lease(Some(Arc::new(move || {
        counter.fetch_add(1, Ordering::SeqCst);
        Some(Instant::now() + Duration::from_secs(3_600))
    })));
    bank.lead();
    bank.attach(log, outputs).expect("attached");
    until("the effect has run", || seen(&notified).len() >= 10);
    assert_eq!((seen(&notified), renewals.load(Ordering::SeqCst)), (Vec::from_iter(first..first + 10), 1));
}

#[test]
fn a_failed_effect_resumes_at_its_call_and_can_be_skipped_without_changing_the_state() {
    let (scratch, notified) = (temporary(), Notified::default());
    let is_down = Arc::new(AtomicBool::new(true));
    let (sequences, down) = (Arc::clone(&notified), Arc::clone(&is_down));
    let notify = move |reply: &Reply, sequence| match reply.0[0] {
        2 if down.load(Ordering::SeqCst) => Err("the mail server is down".to_owned()),
        4 => panic!("no address"),
        _ => {
            lock(&sequences).push(sequence);
            Ok(())
        }
    };
    let bank = bank_with(Build::default(), notify).started(&scratch);
    drop(bank.send_batch(&vec![Add(1, 1); 5]).expect("sent"));
    let failure = || {
        bank.reach(Phase::Failed);
        bank.status().failure.expect("a failure")
    };
    assert_eq!(
        failure().to_string(),
        "stage `notify` stopped the service at sequence 1: the mail server is down; fix the cause and restart \
         the service, or skip that sequence"
    );
    is_down.store(false, Ordering::SeqCst);
    bank.restart().expect("restarted");
    assert_eq!((failure().kind, failure().sequence), (FailureKind::Effect, Some(3)));
    bank.skip(3).expect("skipped");
    until("the effect has run", || seen(&notified).len() >= 4);
    assert_eq!((seen(&notified), ledger(&bank).balances[&1]), (vec![0, 1, 2, 4], 5));
}

#[derive(Default)]
struct Number {
    input: u64,
    reply: u64,
}

disruptor! {
    struct Quiet;
    event: Number;
    input: input: u64;
    reply: reply: u64;
    double(&input, &mut reply) = |input, reply| *reply = 2 * input;
    < journal -> double >
}

disruptor! {
    struct Batched;
    event: Number;
    ring: 16;
    input: input: u64;
    reply: reply: u64;
    double(&input, &mut reply) = |input, reply| *reply = 2 * input;
    store(&input: u64, end_of_batch) { effect };
    < journal -> double -> store >
}

#[test]
fn a_new_effect_starts_at_the_end_and_sees_the_end_of_every_batch() {
    let (scratch, quiet) = Quiet {}.service().small().fresh();
    assert_eq!(quiet.reply(&1_000), 2_000);
    quiet.detach();

    let (flushed, mut buffer) = (Arc::new(Mutex::new(Vec::new())), Vec::new());
    let sink = Arc::clone(&flushed);
    let store = move |input: &u64, end_of_batch: bool| {
        buffer.push(*input);
        if end_of_batch {
            lock(&sink).append(&mut buffer);
        }
    };
    let builder = Batched { store }.service().small().timeout(LONG);
    let batched = builder.snapshot_every(7).started(&scratch);
    for input in 0..300 {
        drop(batched.send(&input).expect("sent"));
    }
    batched.stop().expect("no failure");
    assert!(lock(&flushed).iter().copied().eq(0..300));

    let quiet = Quiet {}.service().small().started(&scratch);
    until("the removed effect has no position", || quiet.log().expect("attached").consumers().is_empty());
}

#[test]
fn skipping_the_last_call_of_an_effects_batch_loses_no_other_call() {
    let (scratch, flushed) = (temporary(), Arc::new(Mutex::new(Vec::new())));
    let (sink, mut buffer) = (Arc::clone(&flushed), Vec::new());
    let store = move |input: &u64, end_of_batch: bool| {
        assert!(*input != 4, "no address");
        buffer.push(*input);
        if end_of_batch {
            lock(&sink).append(&mut buffer);
        }
    };
    let batched = Batched { store }.service().timeout(LONG).started(&scratch);
    drop(batched.call_batch(&[1, 2, 3, 4]));
    batched.reach(Phase::Failed);
    batched.skip(3).expect("skipped");
    until("the other calls are flushed", || *lock(&flushed) == [1, 2, 3]);
}

disruptor! {
    struct Failing;
    event: Number;
    input: input: u64;
    reply: reply: u64;
    double(&input, &mut reply) = |input, reply| *reply = 2 * input;
    store(&input: u64) { effect };
    < journal -> double -> store >
}

#[test]
fn pending_effects_survive_a_damaged_position_and_a_build_without_the_effect() {
    let (scratch, failing) = Failing { store: |_: &u64| Err("down") }.service().fresh();
    drop(failing.call(&7));
    failing.reach(Phase::Failed);
    drop(failing);

    let error = Quiet {}.service().start(&scratch).expect_err("an effect is pending").to_string();
    assert!(error.contains("at sequence 0: this build lacks the effect `store`"), "{error}");

    write_file(scratch.path().join("log/consumers/effect-store/position"), "junk");
    let (sender, stored) = std::sync::mpsc::channel();
    let _repaired = Failing { store: move |input: &u64| sender.send(*input) }.service().start(&scratch);
    assert_eq!(testkit::within("the effect runs", move || stored.recv()), Ok(7));
}
