//! Marks the wait strategies whose waiters get wake-ups.

use super::{Blocking, LiteBlocking, PhasedBackoff, TimeoutBlocking, Wait};

/// A wait strategy that blocks: its [`BLOCKS`](Wait::BLOCKS) is true, so publishers send it wake-ups.
///
/// A producer with such a strategy can also sleep in an async task (`publish_async`, feature `async`).
/// Implement this trait for a custom strategy whose `BLOCKS` is true. If `BLOCKS` is false, using such a
/// producer in a task doesn't compile.
#[diagnostic::on_unimplemented(
    message = "a task needs a producer whose wait blocks, and `{Self}` does not",
    label = "nothing would wake this producer",
    note = "declare the pipeline with `producer_wait: Blocking;`, or with \
            `PhasedBackoff::before(Blocking::default())`",
    note = "for a pipeline that is built at run time, call `producer.for_tasks()?`",
    note = "for a wait of your own whose `BLOCKS` is true, write `impl Blocks for …`"
)]
pub trait Blocks: Wait {}

impl Blocks for Blocking {}

impl Blocks for LiteBlocking {}

impl Blocks for TimeoutBlocking {}

impl<Last: Blocks> Blocks for PhasedBackoff<Last> {}
