//! Compares this project with other libraries. [`run`] runs one shape on one contender, and checks the
//! result.
//!
//! Every contender moves the same events through rings or queues of the same size, with the same work in each
//! stage. A run is timed from the first publication to the last event of the last stage.
//!
//! ```sh
//! cd benches/compare
//! cargo run --release --bin contender -- --list                       # all pairs of contender and shape
//! cargo run --release --bin contender -- limit diamond 9000000        # one of them, in its own process
//! cargo run --release --bin latency -- 'disruptor!' ping-pong 500000  # round trips over two rings
//! cargo run --release --bin latency -- rtrb load 1000000 5            # 1 M events a second for 5 seconds
//! cargo run --release --bin hand-over                                 # dense and sparse events, spinning
//! cargo run --release --bin advice                                    # the advice in docs/operating/tuning.md
//! cargo bench                                                         # everything, with criterion
//! ```
//!
//! A single result means little on a shared machine. Alternate the contenders, and compare them round by
//! round.
//!
//! | file | content |
//! |---|---|
//! | `shape` | the shapes, the sizes of their rings, and the waits |
//! | `arrays` | events that are arrays |
//! | `contenders` | the list of contenders, with what each can do |
//! | `own` | this project |
//! | `limit` | rings written by hand |
//! | `disruptor_rs`, `queues` | the other projects |
//! | `pinned` | two threads, each on its own core |
//! | `latency` | how long an event takes |
//!
//! `work`, `numbers`, `checked` and `topologies` come from the example `throughput`: the work of each stage,
//! the expected results, and the declarations.

mod arrays;
#[path = "../../../examples/throughput/checked.rs"]
mod checked;
mod contenders;
mod disruptor_rs;
pub mod latency;
mod limit;
#[path = "../../../examples/throughput/numbers.rs"]
mod numbers;
mod own;
mod pinned;
mod queues;
mod shape;
#[path = "../../../examples/throughput/topologies.rs"]
mod topologies;
#[path = "../../../examples/throughput/work.rs"]
mod work;

pub use contenders::{CONTENDERS, Contender};
pub use shape::{Shape, Waiting};

pub(crate) use checked::checked;
use contenders::Load;
use disruptor_pipeline::wait::Yielding;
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
        return Err(format!("`{contender}` has no shape `{shape}`; `contender --list` prints all shapes"));
    }
    in_range("events", events, MAX_EVENTS)?;
    (found.run)(shape, events, wait)
}

/// Runs this project with several producers, each with its own ring, and one thread that adds up all numbers.
/// Returns the time, as [`run`] does.
///
/// # Errors
/// Returns an error message if the sum is wrong.
pub fn apart(events: i64, producers: i64) -> Outcome {
    own::apart::sequencer::<1, _>(events, producers, Yielding::default())
}

/// Measures the latencies of `events` round trips over two rings, with a pause of a microsecond before each.
///
/// # Errors
/// Returns an error message if the contender doesn't exist, doesn't support the wait strategy, or returns a
/// wrong number, or if `events` is out of range.
pub fn ping_pong(contender: &str, events: i64, wait: Option<Waiting>) -> Result<Latencies, String> {
    let (found, wait) = find(contender, wait)?;
    in_range("round trips", events, MAX_EVENTS)?;
    measure(found, Load::PingPong(events), wait)
}

/// Measures the latencies of `rate` events a second over one ring, for this many seconds. The events are sent
/// whether or not earlier ones are handled.
///
/// # Errors
/// Returns an error message if the contender doesn't exist, doesn't support the wait strategy, or changes the
/// order of the events, or if a number is out of range.
pub fn load(contender: &str, rate: i64, seconds: i64, wait: Option<Waiting>) -> Result<Latencies, String> {
    let (found, wait) = find(contender, wait)?;
    in_range("events a second", rate, 1_000_000_000)?;
    in_range("seconds", seconds, 3_600)?;
    measure(found, Load::Open(rate, seconds), wait)
}

fn measure(found: &Contender, load: Load, wait: Waiting) -> Result<Latencies, String> {
    let measure = found
        .measure
        .ok_or_else(|| format!("`{}` has no latencies; `latency --list` prints all that have", found.name))?;
    measure(load, wait)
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

fn in_range(what: &str, number: i64, most: i64) -> Result<(), String> {
    if (1..=most).contains(&number) {
        Ok(())
    } else {
        Err(format!("{number} {what} are not possible: choose a number from 1 to {most}"))
    }
}
