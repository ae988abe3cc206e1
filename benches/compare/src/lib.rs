//! Compares this project with other libraries. [`run`] runs one shape on one contender, and checks the
//! result.
//!
//! Every contender moves the same events through rings or queues of the same size, with the same work in each
//! stage. A run is timed from the first publication to the last event of the last stage.
//!
//! ```sh
//! cd benches/compare
//! cargo run --release --bin ring -- all 10000000 5                # all contenders, in five rounds
//! cargo run --release --bin ring -- --one limit diamond 9000000   # one run
//! cargo run --release --bin hand-over                             # dense and sparse events, spinning
//! cargo bench                                                     # everything, with criterion
//! ```
//!
//! A single result means little on a shared machine. Alternate the contenders, and compare them round by
//! round.
//!
//! | file | content |
//! |---|---|
//! | `shape` | the shapes, the sizes of their rings, and the waits |
//! | `contenders` | the list of contenders, with what each can do |
//! | `own` | this project |
//! | `limit` | rings written by hand |
//! | `disruptor_rs`, `queues` | the other projects |
//! | `latency` | how long an event takes |
//!
//! `work`, `numbers`, `checked` and `topologies` come from the example `throughput`: the work of each stage,
//! the expected results, and the declarations.

#[path = "../../../examples/throughput/checked.rs"]
mod checked;
mod contenders;
mod disruptor_rs;
pub mod latency;
mod limit;
#[path = "../../../examples/throughput/numbers.rs"]
mod numbers;
mod own;
mod queues;
mod shape;
#[path = "../../../examples/throughput/topologies.rs"]
mod topologies;
#[path = "../../../examples/throughput/work.rs"]
mod work;

pub use contenders::{CONTENDERS, Contender};
pub use shape::{Shape, Waiting};

pub(crate) use checked::checked;
use latency::Latencies;

/// The result of a run: how long it took, or what was wrong.
pub type Outcome = checked::Outcome;

/// The maximum number of events in a run.
const MAX_EVENTS: i64 = 1 << 40;

/// Runs a shape on a contender with this many events. Returns the time from the first publication until the
/// last stage has handled the last event. If `wait` is `None`, the contender uses its default wait strategy.
///
/// # Errors
/// Returns an error message if the contender doesn't exist, doesn't support the shape or the wait strategy,
/// or gets a wrong result, or if `events` is out of range.
pub fn run(contender: &str, shape: Shape, events: i64, wait: Option<Waiting>) -> Outcome {
    let (found, wait) = find(contender, wait)?;
    if !found.shapes.contains(&shape) {
        return Err(format!("`{contender}` has no shape `{shape}`"));
    }
    in_range("events", events)?;
    (found.run)(shape, events, wait)
}

/// Measures the latencies of `events` round trips over two rings, with a pause of a microsecond before each.
///
/// # Errors
/// Returns an error message if the contender doesn't exist, doesn't support the wait strategy, or returns a
/// wrong number, or if `events` is out of range.
pub fn ping_pong(contender: &str, events: i64, wait: Option<Waiting>) -> Result<Latencies, String> {
    let (found, wait) = find(contender, wait)?;
    in_range("round trips", events)?;
    found.ping_pong.ok_or_else(|| format!("`{contender}` has no latencies"))?(events, wait)
}

fn find(contender: &str, wait: Option<Waiting>) -> Result<(&'static Contender, Waiting), String> {
    let Some(found) = CONTENDERS.iter().find(|known| known.name == contender) else {
        let names: Vec<_> = CONTENDERS.iter().map(|known| known.name).collect();
        return Err(format!("there is no contender `{contender}`: {}", names.join(" | ")));
    };
    let wait = wait.unwrap_or(found.waits[0]);
    if !found.waits.contains(&wait) {
        return Err(format!("`{contender}` has no wait `{wait}`, but {:?}", found.waits));
    }
    Ok((found, wait))
}

fn in_range(what: &str, number: i64) -> Result<(), String> {
    if (1..=MAX_EVENTS).contains(&number) {
        Ok(())
    } else {
        Err(format!("{number} {what} are not possible: choose a number from 1 to {MAX_EVENTS}"))
    }
}
