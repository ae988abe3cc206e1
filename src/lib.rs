//! Event pipelines, modelled on the LMAX Disruptor. [`disruptor!`] declares the stages in one line, and the
//! compiler checks the graph:
//!
//! ```text
//! disruptor! { < journal -> (replicate, unmarshal) -> business > }
//! ```
//!
//! Each stage gets a thread, and works in place on one preallocated ring: no channels, locks, trait objects
//! or allocation per event. A cycle or a data race between stages is a compile error. [`Builder`] makes a
//! pipeline whose stages change while it runs, and the crate `disruptor-service` turns a declaration into a
//! durable, replicated service. The manual begins at `docs/index.md` in the repository.
//!
//! # Features
//!
//! | feature | what it adds |
//! |---|---|
//! | `async` | futures that publish and poll, for any executor: `publish_async`, `poll_async` and others |
//! | `prometheus` | `Metrics`, a collector for `prometheus-client` |
//! | `serde` | `serde::Serialize` for snapshots and plans |
//! | `tracing` | events for `tracing` from cold paths: starts, warnings, failures, skips, retries, ends |

pub use disruptor_runtime::*;

/// Declares a pipeline: settings, stages and the chains that order them.
///
/// ```
/// use disruptor_pipeline::disruptor;
///
/// #[derive(Default)]
/// struct Order {
///     raw: String,
///     price: u64,
/// }
///
/// let mut total = 0;
/// let pipeline = disruptor! {
///     event: Order;                                                  // a setting
///     parse(&raw, &mut price) = |raw, price| *price = raw.len() as u64;   // a stage
///     book(&price) { batch: 64 } = |price| total += price;           // a stage with an option
///     < parse -> book >                                              // a chain
/// };
/// pipeline.run(|producer| producer.publish(|order| order.raw.push_str("12 shares"))).unwrap().0.unwrap();
/// assert_eq!(total, 9);
/// ```
///
/// # Chains
/// `< a -> (b, c) -> d >`: `b` and `c` run in parallel after `a`, and `d` runs after both. `a + b` runs two
/// stages on one thread, and `[a; 4]` runs four workers. A declaration may have several chains.
///
/// # Stages
/// `name(arguments) -> field { options } = handler;`. Arguments are `&field`, `&mut field`, `&*`, `&mut *`,
/// `&[*]`, `&mut [*]`, `sequence`, `end_of_batch` and `replayed`. A stage without a clause uses the function
/// or variable with the same name, which takes `&event`, or `&mut event` if no stage runs beside it.
#[doc = include_str!("settings.md")]
///
/// The macro evaluates to a [`Pipeline`], which you start with [`run`](Pipeline::run) or
/// [`spawn`](Pipeline::spawn). If the declaration begins with `pub struct Orders;`, the macro declares a type
/// instead. The guide (`docs/library/pipelines.md`) has examples, `docs/reference/language.md` is the
/// reference, and `docs/reference/compile-errors.md` explains rustc's errors.
// A declarative macro that wraps the procedural macro. The wrapper passes in this crate's path, which stays
// correct even if a user renames the crate.
#[macro_export]
macro_rules! disruptor {
    ($($declaration:tt)*) => {
        $crate::__private::declare! { unsafe [$crate] $($declaration)* }
    };
}

/// Used by the macro's expansion. Not for direct use.
#[doc(hidden)]
pub mod __private {
    pub use disruptor_macros::{declare, declare_for_editor, expand, expand_for_editor};
    pub use disruptor_runtime::__private::*;

    pub use crate::__disruptor_without_services as if_services;

    pub mod words;
}

/// Expands `{ A } else { B }` to `B`, the code for builds without services. `disruptor-service` has a
/// matching macro that expands to `A`.
#[doc(hidden)]
#[macro_export]
macro_rules! __disruptor_without_services {
    ({ $($with:tt)* } else { $($without:tt)* }) => { $($without)* };
}
