//! Kills the exchange at random steps, on a disk that loses everything that was never synced.

use std::path::Path;

use disruptor_crash::{Harness, Run, directory};
use disruptor_engine::BoxError;
use market::exchange::Exchange;
use market::feed;
use market::ingestion::Gate;
use market::trading::State;
use testkit::{LONG, Patience};

const ORDERS: u64 = 150;

/// Sends all orders, and returns the books and positions in the end.
fn trade(directory: &Path) -> Result<State, BoxError> {
    let mut exchange = Exchange::start(directory)?;
    let mut gate = Gate::new(exchange.engine.publisher(), 0);
    for id in 0..ORDERS {
        let _ = gate.repeat(feed::order(id, ORDERS))?;
    }
    let mut patience = Patience::default();
    while !exchange.engine.is_idle() {
        if patience.is_over() {
            return Err(format!("it hangs: {:?}", exchange.engine.agents()).into());
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    exchange.engine.stop(LONG)?;
    let state = exchange.state.lock().map_err(|_| "an agent has panicked")?.clone();
    Ok(state)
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
    assert!(expected.trades > 0);
    let check = |run: &Run| {
        let state = trade(&run.directory).map_err(|error| error.to_string())?;
        if state == expected {
            Ok(())
        } else {
            Err(format!("{} trades instead of {}, or other books", state.trades, expected.trades))
        }
    };
    let number =
        |name: &str, usual| std::env::var(name).map_or(usual, |number| number.parse().expect("a number"));
    let (seed, runs) = (number("DISRUPTOR_CRASH_SEED", 1), number("DISRUPTOR_CRASH_RUNS", 20));
    let report = Harness::of_test("child").random_kills(seed, runs, check);
    let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(report.kills * 2 > runs, "{report:?}");
}
