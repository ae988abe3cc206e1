//! Tests pipelines between real processes that are killed, stopped, delayed and restarted.
//!
//! One test binary takes all roles: [`FaultTest`] starts it again for the producer and for each stage, and in
//! each of those processes [`Part::play`] creates the ring or attaches to it. In one file of `tests/`:
//!
//! ```
//! use disruptor_ipc::testing::{FaultTest, Part, Scenario};
//! use disruptor_ipc::Shareable;
//! use disruptor_pipeline::disruptor;
//!
//! #[derive(Default, Shareable)]
//! struct Trade {
//!     number: u64,
//! }
//!
//! disruptor! { struct Trades; event: Trade; ring: 16; < book > }
//!
//! // #[test]
//! fn process() {
//!     let Some(part) = Part::of_process() else { return };
//!     let reports = part.clone();
//!     let book = move |trade: &Trade, sequence: i64, _: bool| reports.handle(sequence, trade.number);
//!     part.play(Trades { book }.pipeline(), |trade, sequence| trade.number = sequence as u64);
//! }
//!
//! // #[test]
//! fn trades_survive_every_fault() {
//!     let test = FaultTest::of_test("process").reporting("book");
//!     for scenario in Scenario::ALL {
//!         test.run(&scenario.schedule(&test)).unwrap();
//!     }
//!     for seed in 1..=10 {
//!         let trace = test.run(&test.ordered(seed)).unwrap();
//!         test.replay(&trace).unwrap(); // the same, event by event
//!         test.run(&test.free(seed)).unwrap(); // held against the rules
//!     }
//! }
//! ```
//!
//! In an ordered run, reporting handlers proceed only when a step allows it, and the next step begins when no
//! process has anything left to do. The same schedule therefore gives the same [`Trace`]. In a free run,
//! events flow while faults happen, and only the [`Rule`]s are checked.

mod error;
mod fault_test;
mod process;
mod processes;
mod rules;
mod run;
mod scenarios;
mod schedule;
mod trace;

pub use disruptor_crash::point;

pub use error::Error;
pub use fault_test::FaultTest;
pub use process::Part;
pub use rules::Rule;
pub use scenarios::Scenario;
pub use schedule::{Condition, Mode, PRODUCER, Schedule, Step, When};
pub use trace::{Difference, Entry, Event, RingState, Trace};
