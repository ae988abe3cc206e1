//! Tests pipelines between real processes that are killed, stopped, delayed and restarted.
//!
//! One test binary plays all roles. [`FaultTest`] starts a copy of the binary for the producer and for each
//! stage. In each of those processes, [`Part::play`] creates the ring or attaches to it. Put this in one file
//! under `tests/`:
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
//! A test follows a schedule, which is a list of steps. In an ordered run, a handler that calls
//! `Part::handle` blocks until a step lets it proceed, and the next step begins only when all processes are
//! idle. The same schedule therefore always produces the same [`Trace`]. In a free run, faults are injected
//! while events are flowing, and only the [`Rule`]s are checked.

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
