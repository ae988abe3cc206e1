//! The graph of an event pipeline: its stages, their order, and the parts of an event that each stage
//! accesses.
//!
//! The graph identifies stages, arrows and accesses by id. It knows nothing about tokens or threads, so the
//! macro and the builder share its checks and drawings. The macro maps the ids to source locations, and the
//! builder maps them to names.
//!
//! - A [`Plan`] lists each stage's upstream stages, and the stages that gate the producer. It uses the fewest
//!   dependencies that still imply the declared order.
//! - Two stages may not access the same field at the same time if one of them writes it.
//! - [`check()`] finds every error, not only the first, and says what to write instead.
//!
//! ```
//! use disruptor_topology::{Access, Code, Target, check, parse};
//!
//! let mut graph = parse("< journal -> (risk, price) -> business >").unwrap();
//! let plan = check(&graph).unwrap();
//! let [journal, risk, price, business] = [0, 1, 2, 3].map(|at| plan.order()[at]);
//! assert_eq!((plan.upstreams(business), plan.gates()), (&[risk, price][..], &[business][..]));
//! assert!(plan.reaches(journal, business) && plan.concurrent(risk, price));
//!
//! graph.add_access(risk, Access::write(Target::Field("score".into())));
//! graph.add_access(price, Access::read(Target::Field("score".into())));
//! assert_eq!(check(&graph).unwrap_err()[0].code, Code::Conflict);
//! ```
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`mod@parse`] | the parser, which reads an arrow body from a string into a [`Graph`] |
//! | [`arrow`] | the tree of an arrow body, which all front ends share |
//! | [`graph`], [`access`] | stages, arrows, and the parts of an event that a stage accesses |
//! | [`mod@check`] | the check, which turns a [`Graph`] into a [`Plan`] or into findings |
//! | [`plan`] | which stages wait on which, hold back the producer, or read an event at the same time |
//! | [`threads`] | which stages share a thread when there are fewer threads than stages |
//! | [`finding`] | errors, as data |
//! | [`blueprint`] | the [`Topology`] that a compiled pipeline carries as a constant |
//! | [`draw`] | drawings as text, for Mermaid and for Graphviz |

pub mod access;
pub mod arrow;
mod bits;
#[cfg(feature = "draw")]
pub mod blueprint;
pub mod check;
#[cfg(feature = "draw")]
pub mod draw;
pub mod finding;
pub mod graph;
pub mod parse;
pub mod plan;
mod rules;
mod table;
pub mod threads;
mod words;

pub use access::{Access, Mode, Target};
pub use arrow::{Seq, Step, Unit};
#[cfg(feature = "draw")]
pub use blueprint::{Producers, StageRow, Topology};
pub use check::{MAX_STAGES, check};
#[cfg(feature = "draw")]
pub use draw::Drawing;
pub use finding::{Code, Concern, Finding, Severity};
pub use graph::{AccessId, EdgeId, Graph, StageId};
pub use parse::{Chain, Spanned, parse, parse_chains};
pub use plan::Plan;
pub use threads::{Fusing, fuse};
