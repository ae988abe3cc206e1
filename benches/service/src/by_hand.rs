//! The baseline: one pipeline with a `Journal` as its first stage. It serves a single caller, and has no ids,
//! timeouts, hashes or snapshots.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::thread::{self, Thread};
use std::time::Instant;

use disruptor_journal::{Decode, Options};
use disruptor_pipeline::disruptor;
use testkit::median;

use crate::bank::{ACCOUNTS, Accounts, Request, Transfer, add, input, parse};
use crate::{BATCH, Outcome, Run, WINDOW};

/// Returns replies to the caller through a ring of atomics, and wakes the caller once for each batch.
struct Replies {
    slots: Vec<AtomicI64>,
    count: AtomicUsize,
    caller: Thread,
}

impl Replies {
    fn new() -> Self {
        let slots = (0..WINDOW).map(|_| AtomicI64::new(0)).collect();
        Self { slots, count: AtomicUsize::new(0), caller: thread::current() }
    }

    fn send(&self, number: usize, reply: i64, end_of_batch: bool) {
        // Relaxed: the store of `count` publishes the reply.
        self.slots[number % WINDOW].store(reply, Ordering::Relaxed);
        if end_of_batch {
            // Release: pairs with the Acquire in `receive`.
            self.count.store(number + 1, Ordering::Release);
            self.caller.unpark();
        }
    }

    /// Waits for these replies, and adds them to the checksum.
    fn receive(&self, numbers: Range<usize>, checksum: u64) -> u64 {
        // Acquire: pairs with the Release in `send`.
        while self.count.load(Ordering::Acquire) < numbers.end {
            thread::park();
        }
        numbers.map(|number| self.slots[number % WINDOW].load(Ordering::Relaxed)).fold(checksum, add)
    }
}

/// Runs the pipeline while `$drive` publishes, and returns the result of `$drive`. This is a macro because
/// the producer's type has no name.
macro_rules! run {
    ($journal:ident, $accounts:ident, $replies:ident, $drive:expr) => {
        disruptor! {
            event: Request;
            ring: WINDOW;
            journal(&raw, end_of_batch) = $journal.stage();
            unmarshal(&raw, &mut transfer) = parse;
            business(&transfer, &mut balance, sequence, end_of_batch) =
                |transfer: &Transfer, balance: &mut i64, sequence: i64, end_of_batch: bool| {
                    $accounts.transfer(transfer, balance);
                    $replies.send(sequence as usize, *balance, end_of_batch);
                };
            < journal -> unmarshal -> business >
        }
        .run($drive)?
        .0
    };
}

pub(crate) fn batches(directory: &Path, calls: usize) -> Outcome<Run> {
    in_flight::<BATCH>(directory, calls)
}

pub(crate) fn singles(directory: &Path, calls: usize) -> Outcome<Run> {
    in_flight::<1>(directory, calls)
}

fn in_flight<const SIZE: usize>(directory: &Path, calls: usize) -> Outcome<Run> {
    let (mut journal, mut accounts, replies) =
        (Options::new().open(directory)?, Accounts::few(), Replies::new());
    let run = run!(journal, accounts, replies, |producer| -> Outcome<Run> {
        let (started, mut received, mut checksum) = (Instant::now(), 0, 0);
        for first in (0..calls).step_by(SIZE) {
            if first - received >= WINDOW - BATCH {
                checksum = replies.receive(received..received + SIZE, checksum);
                received += SIZE;
            }
            producer.publish_batch(SIZE, |batch| {
                batch.zip(first..).for_each(|(request, number)| request.raw = input(number, ACCOUNTS));
            })?;
        }
        checksum = replies.receive(received..calls, checksum);
        Ok(Run { seconds: started.elapsed().as_secs_f64(), checksum })
    });
    journal.close()?;
    run
}

pub(crate) fn one_at_a_time(directory: &Path, calls: usize) -> Outcome<Run> {
    let (mut journal, mut accounts, replies) =
        (Options::new().open(directory)?, Accounts::few(), Replies::new());
    run!(journal, accounts, replies, |producer| -> Outcome<Run> {
        let (mut times, mut checksum) = (Vec::new(), 0);
        for number in 0..calls {
            let started = Instant::now();
            producer.publish(|request| request.raw = input(number, ACCOUNTS))?;
            checksum = replies.receive(number..number + 1, checksum);
            times.push(started.elapsed().as_secs_f64());
        }
        Ok(Run { seconds: median(times), checksum })
    })
}

pub(crate) fn recovery(directory: &Path, calls: usize) -> Outcome<Run> {
    batches(directory, calls)?;
    let (mut accounts, replies, started) = (Accounts::few(), Replies::new(), Instant::now());
    let mut journal = Options::new().open(directory)?;
    let mut replay = journal.resume(0)?;
    let seconds = run!(journal, accounts, replies, |producer| -> Outcome<f64> {
        replay.replay_into_with(producer, |request: &mut Request, bytes| request.raw.decode(bytes))?;
        replies.receive(calls..calls, 0);
        Ok(started.elapsed().as_secs_f64())
    })?;
    Ok(Run { seconds, checksum: accounts.checksum() })
}
