//! Calls, retries and queries.

use std::sync::mpsc::channel;
use std::sync::{Arc, Barrier, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_engine::PublishError;
use disruptor_service::CallError;
use testkit::within;

use crate::bank::Command::{Add, Nothing};
use crate::bank::*;
use crate::support::{Operate, Prepare, runtime, temporary};

#[test]
fn threads_get_the_replies_to_their_own_calls() {
    within("calls from threads", || {
        let (_scratch, bank) = bank().snapshot_every(100).fresh();
        thread::scope(|scope| {
            for account in 0..4 {
                let bank = &bank;
                scope.spawn(move || {
                    // More calls than the log's ring holds, so that senders have to wait.
                    let pending: Vec<_> =
                        (0..600).map(|_| bank.send(&Add(account, 1)).expect("sent")).collect();
                    let replies = pending.into_iter().map(|it| it.wait().expect("a reply").value.0[0]);
                    assert!(replies.eq(1..=600));
                    let batch = bank.answers(&vec![Add(account, 1); 200]);
                    assert!(batch.value.iter().map(|reply| reply.0[0]).eq(601..=800));
                    let answer = bank.answer(&Add(account, 1));
                    assert!(answer.sequence >= batch.sequence + 200);
                    assert!(answer.sequence < bank.log().expect("attached").committed(), "it is durable");
                    let seen =
                        bank.query(move |ledger: &Ledger| ledger.balances[&account]).expect("an answer");
                    assert!(seen.value == 801 && seen.sequence >= answer.sequence);
                });
            }
        });
        assert_eq!(outputs(&bank).len(), 4 * 801);
    });
}

#[test]
fn tasks_call_and_query_on_one_thread() {
    within("calls from tasks", || {
        let scratch = temporary();
        let bank = bank().spawn(&scratch).expect("spawned");
        runtime().block_on(async {
            let call = |bank: BankService| async move { bank.call_async(&Add(1, 1)).await };
            let tasks: Vec<_> = (0..500).map(|_| tokio::spawn(call(bank.clone()))).collect();
            let mut balances = Vec::new();
            for task in tasks {
                balances.push(task.await.expect("no panic").expect("a reply").value.0[0]);
            }
            balances.sort_unstable();
            assert!(balances.into_iter().eq(1..=500));
            let batch = bank.request().call_batch_async(&[Add(2, 5), Add(2, 6)]).await.expect("replies");
            assert_eq!(batch.value, [Reply(vec![5]), Reply(vec![11])]);
            assert_eq!(bank.query_async(|it: &Ledger| it.applied).await.expect("an answer").value, 502);
        });
    });
}

#[test]
fn a_reply_that_no_stage_writes_is_the_default() {
    let (_scratch, bank) = bank().fresh();
    bank.answers(&vec![Add(1, 1); 200]);
    assert_eq!(bank.reply(&Nothing), Reply::default());
}

#[test]
fn a_retry_gets_the_same_answer_in_flight_after_a_snapshot_and_after_a_crash() {
    let scratch = temporary();
    let send = |bank: &BankService, id| bank.request().id(id).send(&Add(1, 5)).expect("sent");
    let bank = bank().started(&scratch);
    let (first, again) = (send(&bank, "a"), send(&bank, "a"));
    let first = first.wait();
    assert_eq!(again.wait(), first);
    bank.snapshot().expect("written");
    let second = send(&bank, "b").wait();
    crash(bank);

    let bank = crate::bank::bank().started(&scratch);
    assert_eq!((send(&bank, "a").wait(), send(&bank, "b").wait()), (first.clone(), second));
    let sequence = first.expect("a reply").sequence;
    assert_eq!(bank.call_once("a", &Add(1, 6)), Err(CallError::IdReused { sequence }));
    assert_eq!(outputs(&bank), ["1=5", "1=10"]);
}

#[test]
fn a_deadline_ends_the_wait_and_says_whether_the_call_may_be_applied() {
    within("deadlines", || {
        let (_scratch, bank) = bank().fresh();
        let (blocks, other) = (Arc::new(Barrier::new(2)), bank.clone());
        let barrier = Arc::clone(&blocks);
        let query =
            thread::spawn(move || other.query(move |_: &Ledger| (barrier.wait(), barrier.wait())).map(drop));
        blocks.wait();
        let soon = || bank.request().timeout(Duration::from_millis(5));
        let late = soon().id("late").call(&Add(1, 1)).expect_err("the stage is blocked");
        assert!(late == CallError::Timeout && late.may_be_applied());
        let runtime = runtime();
        assert_eq!(runtime.block_on(soon().call_async(&Nothing)), Err(CallError::Timeout));
        let busy = (0..=256).find_map(|_| soon().send(&Nothing).err()).expect("calls in flight are limited");
        assert!(busy == CallError::Busy && !busy.may_be_applied());
        blocks.wait();
        query.join().expect("no panic").expect("an answer");
        assert_eq!(bank.call_once("late", &Add(1, 1)).expect("a reply").value, Reply(vec![1]));
    });
}

#[test]
fn invalid_requests_are_rejected_and_the_service_continues() {
    let (_scratch, bank) = bank().fresh();
    let is_invalid = |error: Option<CallError>| matches!(error, Some(CallError::Invalid { .. }));
    assert!(is_invalid(bank.call_batch(&vec![Nothing; 257]).err()));
    assert!(is_invalid(bank.request().id("a").call_batch(&[Nothing]).err()));
    assert!(is_invalid(bank.call_once("", &Nothing).err()));
    let large = bank.call_once(&"x".repeat(5_000), &Nothing);
    assert!(matches!(large, Err(CallError::Publish(PublishError::TooLarge { .. }))));
    assert_eq!(bank.call_batch(&[]).expect("nothing to do").value, []);
    let panicked = bank.query(|ledger: &Ledger| ledger.fired[3]).expect_err("there is no such timer");
    assert!(panicked.to_string().starts_with("the query panicked: index out of bounds"), "{panicked}");
    assert_eq!(bank.query(|ledger: &Ledger| ledger.applied).expect("an answer").sequence, -1);
    assert_eq!(bank.status().committed, 0, "queries aren't written to the log");
}

#[test]
fn stop_answers_the_calls_in_flight_and_rejects_later_ones() {
    within("stop", || {
        let scratch = temporary();
        let (release, released) = channel::<()>();
        let released = Arc::new(Mutex::new(released));
        let notify = move |_: &Reply, _| {
            released.lock().expect("not poisoned").recv().expect_err("the test only drops the sender");
            Ok(())
        };
        let bank = bank_with(Build::default(), notify).started(&scratch);
        let pending: Vec<_> = (0..200).map(|_| bank.send(&Add(1, 1)).expect("sent")).collect();
        drop(release);
        bank.stop().expect("no failure");
        assert!(pending.into_iter().all(|it| it.is_ready() && it.wait().is_ok()));
        assert_eq!(bank.call(&Nothing), Err(CallError::Closed));
        assert_eq!(bank.query(|_: &Ledger| ()), Err(CallError::Closed));
    });
}
