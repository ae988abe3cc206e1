//! Calls to a service in the same process.

use std::collections::VecDeque;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_service::Pending;
use tokio::task::JoinSet;

use crate::bank::{self, Balances, BankService, DELAY, Deposit};
use crate::{Outcome, check};

const CALLS: usize = 1_000_000;

/// Returns the seconds for each of the deposits that `work` makes.
fn timed(directory: &Path, deposits: usize, work: impl FnOnce(&BankService) -> Outcome<()>) -> Outcome<f64> {
    let bank = bank::builder().start(directory)?;
    let began = Instant::now();
    work(&bank)?;
    let seconds = began.elapsed().as_secs_f64();
    check(bank.query(Balances::total)?.value, deposits)?;
    Ok(seconds / deposits as f64)
}

pub(crate) fn sends(directory: &Path, in_flight: usize) -> Outcome<f64> {
    timed(directory, CALLS, |bank| {
        let mut pending = VecDeque::<Pending<u64>>::new();
        for number in 0..CALLS {
            if pending.len() == in_flight {
                pending.pop_front().expect("it is full").wait()?;
            }
            pending.push_back(bank.send(&Deposit::number(number))?);
        }
        pending.into_iter().try_for_each(|call| Ok(call.wait().map(drop)?))
    })
}

/// Like [`sends`], all calls come from one thread.
pub(crate) fn tasks(directory: &Path, in_flight: usize) -> Outcome<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    timed(directory, CALLS, |bank| {
        let caller = |first: usize| {
            let bank = bank.clone();
            async move {
                for number in (first..CALLS).step_by(in_flight) {
                    bank.call_async(&Deposit::number(number)).await?;
                }
                Ok(())
            }
        };
        runtime
            .block_on(async { JoinSet::from_iter((0..in_flight).map(caller)).join_all().await })
            .into_iter()
            .collect()
    })
}

/// The time counts from when the calls are due.
pub(crate) fn scheduled(directory: &Path, calls: usize) -> Outcome<f64> {
    let with_delay = timed(directory, calls, |bank| {
        bank.call(&Deposit { later: calls, ..Deposit::default() })?;
        while bank.query(Balances::total)?.value < calls {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    })?;
    Ok(with_delay - DELAY.as_secs_f64() / calls as f64)
}
