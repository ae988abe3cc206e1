//! Kills the exchange at random steps, on a disk that loses everything that was never synced.

use std::path::Path;

use disruptor_crash::{Harness, Run, directory};
use disruptor_engine::BoxError;
use market::exchange::Exchange;
use market::feed;
use market::matching::Matching;
use market::message::Command;

const ORDERS: u64 = 150;

/// Sends the orders that the exchange doesn't have yet. Returns the books and positions in the end, and the
/// number of trades that the analytics agent has seen.
fn trade(directory: &Path) -> Result<(Matching, u64), BoxError> {
    let mut exchange = Exchange::start(directory)?;
    let ids = exchange.matching()?.next_id..ORDERS;
    for orders in ids.map(|id| Command::New(feed::order(id, ORDERS))).collect::<Vec<_>>().chunks(10) {
        exchange.gate().call_all(orders)?;
    }
    let matching = exchange.matching()?;
    exchange.stop()?;
    let figures = exchange.figures.lock().map_err(|_| "an agent has panicked")?;
    Ok((matching, figures.values().map(|figures| figures.trades).sum()))
}

#[test]
fn child() {
    let Some(directory) = directory() else { return };
    trade(&directory).expect("all orders are handled");
}

#[test]
fn books_and_positions_survive_random_kills() {
    let calm = tempfile::tempdir().expect("a directory");
    let expected = trade(calm.path()).expect("all orders are handled");
    assert!(expected.1 > 0 && expected.1 == expected.0.accounts.trades);
    let check = |run: &Run| {
        let directory = run.directory.clone();
        let state =
            testkit::within("a restart", move || trade(&directory).map_err(|error| error.to_string()))?;
        if state == expected {
            Ok(())
        } else {
            Err(format!("{} trades instead of {}, or other books", state.1, expected.1))
        }
    };
    let number =
        |name: &str, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let seed = testkit::seed(1);
    let runs = number("DISRUPTOR_CRASH_RUNS", 20);
    let report = Harness::of_test("child").random_kills(seed, runs, check);
    let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(report.kills * 2 > runs, "{report:?}");
}
