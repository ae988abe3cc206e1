//! The words of `disruptor!`, with their documentation, for editors.
//!
//! In an editor, the macro expands each keyword to a reference to one of these items, so that the editor can
//! complete and document the keyword. Compiled pipelines don't use these items. A test compares their
//! documentation with the macro's own table.
#![allow(non_upper_case_globals)]

use std::marker::PhantomData;

use disruptor_runtime::__private::{
    After, Barrier, Collect, Launch, Memory, PhasedBackoff, Pipeline, PolledConfig, Poller, Ring, RingMemory,
    Single, StageRow, StageSet, Wait, Waiters,
};

/// The type of the constants that stand for keywords. The constants exist only to carry documentation.
#[derive(Debug)]
pub struct Word;

/// Returns a value of the type that is expected, in code that never runs.
///
/// # Panics
/// Always.
#[must_use]
pub fn any<T>() -> T {
    unreachable!("an editor's expansion never runs")
}

/// Completes an expression that is half typed: `order.` and `Order::`.
pub trait HalfTyped {
    /// Stands for a method's result.
    #[doc(hidden)]
    fn disruptor_method<T>(&self) -> T {
        any()
    }

    /// Stands for a function's result.
    #[doc(hidden)]
    fn disruptor_function<T>() -> T {
        any()
    }
}

impl<T: ?Sized> HalfTyped for T {}

/// The settings of a pipeline.
pub mod settings {
    use super::Word;

    /// The type of the events, and the first value of each slot.
    ///
    /// Default: inferred from the handlers, filled by `Default`. Example: `event: Trade = Trade::default();`
    pub const event: Word = Word;
    /// The slots of the ring: a constant power of two.
    ///
    /// Default: 1024. Example: `ring: 1 << 16;`
    pub const ring: Word = Word;
    /// Who publishes: `single` or `multi`.
    ///
    /// Default: single. Example: `producers: multi;`
    pub const producers: Word = Word;
    /// How stages wait for events, unless they have their own `wait`.
    ///
    /// Default: PhasedBackoff::default(). Example: `wait: Yielding::default();`
    pub const wait: Word = Word;
    /// How producers wait for a free slot.
    ///
    /// Default: PhasedBackoff::default(). Example: `producer_wait: Blocking::default();`
    pub const producer_wait: Word = Word;
    /// What `offer` does when the ring is full: `block`, `error` or `drop_newest`.
    ///
    /// Default: block. Example: `overflow: drop_newest;`
    pub const overflow: Word = Word;
    /// What happens when a handler returns an error: `stop`, `skip`, `withhold`, `retry(3)` or a policy.
    ///
    /// Default: stop. Example: `on_error: skip;`
    pub const on_error: Word = Word;
    /// The pipeline's name, for threads and drawings.
    ///
    /// Default: none. Example: `name: "orders";`
    pub const name: Word = Word;
    /// The cores to pin the stages' threads to, one each, or `auto`.
    ///
    /// Default: none. Example: `cores: [2, 3, 4];`
    pub const cores: Word = Word;
    /// The maximum number of threads; some stages then share one.
    ///
    /// Default: a thread for each stage. Example: `threads: 2;`
    pub const threads: Word = Word;
    /// The real-time priority of the stages' threads, 1 to 99.
    ///
    /// Default: none. Example: `priority: 40;`
    pub const priority: Word = Word;
    /// Whether the ring uses huge pages.
    ///
    /// Default: false. Example: `huge_pages: true;`
    pub const huge_pages: Word = Word;
    /// The stack size of each stage's thread, in bytes.
    ///
    /// Default: 2 MiB, or `RUST_MIN_STACK`. Example: `stack_size: 8 << 20;`
    pub const stack_size: Word = Word;
    /// Whether each stage keeps histograms of waiting and handling.
    ///
    /// Default: false. Example: `latency: true;`
    pub const latency: Word = Word;
    /// The fields that the producer fills: a stage can read other fields only after a stage that writes them.
    ///
    /// Default: not checked. Example: `input: raw, account;`
    pub const input: Word = Word;
    /// A function of `&mut event` that clears each slot after the last stages.
    ///
    /// Default: nothing. Example: `clear: |trade| trade.order = None;`
    pub const clear: Word = Word;
    /// The field that a call returns, and its type; this setting makes the pipeline a service.
    ///
    /// Default: not a service. Example: `reply: result: Outcome;`
    pub const reply: Word = Word;
    /// A function of `&input` that returns the key by which a service's calls are divided among partitions.
    ///
    /// Default: no partitions. Example: `partition: Command::account;`
    pub const partition: Word = Word;
}

/// The options of a stage.
pub mod options {
    use super::Word;

    /// The core to pin the stage's thread to.
    ///
    /// Default: none. Example: `core: 2`
    pub const core: Word = Word;
    /// How the stage waits.
    ///
    /// Default: the pipeline's `wait`. Example: `wait: BusySpin`
    pub const wait: Word = Word;
    /// The maximum number of events in a batch.
    ///
    /// Default: the ring size, or less if no handler sees batch boundaries. Example: `batch: 512`
    pub const batch: Word = Word;
    /// What happens when the handler returns an error.
    ///
    /// Default: the pipeline's `on_error`. Example: `on_error: retry(3)`
    pub const on_error: Word = Word;
    /// The name of the stage's thread.
    ///
    /// Default: the stage's name. Example: `name: "risk-eu"`
    pub const name: Word = Word;
    /// How events are assigned to the workers of `[work; 4]`.
    ///
    /// Default: round-robin. Example: `shard: &account`
    pub const shard: Word = Word;
    /// Called with the handler, on its thread, before the first event.
    ///
    /// Default: nothing. Example: `start: |handler| handler.open()`
    pub const start: Word = Word;
    /// Called with the handler, on its thread, after the last event.
    ///
    /// Default: nothing. Example: `stop: |handler| handler.close()`
    pub const stop: Word = Word;
    /// Called with the handler, on its thread, when no event has arrived within the timeout of its wait.
    ///
    /// Default: nothing. Example: `timeout: |handler| handler.flush()`
    pub const timeout: Word = Word;
    /// A poller drives the stage on one of your threads; `release` or `end` says what happens when it is
    /// dropped.
    ///
    /// Default: the stage has its own thread and handler. Example: `poll: release`
    pub const poll: Word = Word;
    /// The type of the stage's state, which is the handler's first argument.
    ///
    /// Default: the stage has no state. Example: `state: Ledger`
    pub const state: Word = Word;
    /// The stage acts on the outside world, so a replay skips it.
    ///
    /// Default: a replay runs the stage again. Example: `effect`
    pub const effect: Word = Word;
}

/// The words of an argument list.
pub mod arguments {
    use disruptor_runtime::Sequence;

    /// The event's position in the stream, an `i64`: the first event has 0.
    pub const sequence: Sequence = 0;
    /// True for the last event that is currently available. This is a good time to flush buffered output.
    pub const end_of_batch: bool = true;
    /// True if the event comes from a journal's replay.
    pub const replayed: bool = false;
    /// In a stateful stage of a service: a `&mut Context`, which has the time, ids, random numbers, timers
    /// and outputs. A replay gets the same values.
    pub const context: super::Word = super::Word;
    /// In an effect of a service: a `&mut FollowUp<Input>`, which hands the effect's result back to the
    /// service as a call. The call is logged once, and the effect doesn't wait for it.
    pub const follow_up: super::Word = super::Word;
    /// In an effect of a service: a `&str` that is the same whenever the effect runs for this call, and that no other
    /// call has, even after a restore.
    pub const effect_key: &str = "";
}

/// The words of the setting `producers`.
pub mod producers {
    use super::Word;

    /// One producer, which can't be cloned. Publishing needs no atomic read-modify-write instruction.
    pub const single: Word = Word;
    /// Any number of producers, on any threads. Clone the first producer to get more.
    pub const multi: Word = Word;
}

/// The words of the setting `overflow`.
pub mod overflow {
    use super::Word;

    /// Waits for a free slot.
    pub const block: Word = Word;
    /// Returns an error instead of waiting.
    pub const error: Word = Word;
    /// Drops the event that is offered, and counts it.
    pub const drop_newest: Word = Word;
}

/// The words of the option `poll`.
pub mod poll {
    use super::Word;

    /// The pipeline continues without the poller when it is dropped.
    pub const release: Word = Word;
    /// The pipeline ends when the poller is dropped.
    pub const end: Word = Word;
}

/// The word of the setting `cores`.
pub mod cores {
    use super::Word;

    /// Chooses the cores when the pipeline starts.
    pub const auto: Word = Word;
}

/// The wait strategies, which need no path in a declaration.
pub mod waits {
    pub use disruptor_runtime::__private::names::*;
    pub use disruptor_runtime::wait::{
        Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Yielding,
    };
}

/// The error policies, and the words for them.
pub mod policies {
    use super::Word;
    pub use disruptor_runtime::{Retry, Skip, Stop, Withhold};

    /// Ends the pipeline at the first error.
    pub const stop: Word = Word;
    /// Continues with the next event.
    pub const skip: Word = Word;
    /// Withholds the event from downstream stages.
    pub const withhold: Word = Word;
    /// Retries the batch up to this many times, then stops the pipeline. `retry(Retry::times(3)…)` has more
    /// options.
    pub fn retry<T>(_: T) -> Word {
        Word
    }
}

/// Returns a placeholder event, from which an editor infers types.
///
/// # Panics
/// Always.
#[must_use]
pub fn slot<E>() -> &'static mut E {
    any()
}

/// Returns a placeholder batch of events that have the argument's type.
///
/// # Panics
/// Always.
#[must_use]
pub fn batch<E>(_: &E) -> &'static mut [E] {
    any()
}

/// Turns a shared reference into a mutable one, for type inference only.
///
/// # Panics
/// Always.
#[must_use]
pub fn writes<T>(_: &T) -> &mut T {
    any()
}

/// Returns a placeholder value of the argument's type.
///
/// # Panics
/// Always.
#[must_use]
pub fn another<T>(_: &T) -> T {
    any()
}

/// Lets an editor infer that the closure's parameter is a `&mut T`, where `T` is the type of the first
/// argument.
pub fn changes<T, R>(_: &T, _: impl FnMut(&mut T) -> R) {}

/// Lets an editor infer that the closure's parameter is a `&T`, where `T` is the type of the first argument.
pub fn reads<T, R>(_: &T, _: impl FnMut(&T) -> R) {}

/// Returns a placeholder ring for events that have the argument's type.
///
/// # Panics
/// Always.
#[must_use]
pub fn ring<E, const N: usize, const COUNT: usize>(_: &E) -> Ring<E, N, COUNT> {
    any()
}

/// A placeholder `StageSet` for editors. It has the right associated types, but contains no stages.
#[derive(Debug)]
pub struct Known<G, F, H, P>(PhantomData<(G, F, H, P)>);

// SAFETY: it never launches anything.
unsafe impl<M, W, G, F, H, P> StageSet<M, W> for Known<G, F, H, P>
where
    M: Memory,
    W: Wait,
    G: Barrier<M> + Default,
    F: Waiters,
{
    const STAGES: &'static [StageRow] = &[];
    type Gates = G;
    type First = F;
    type Handlers = H;
    type Pollers = P;

    unsafe fn launch<'a>(self, _: &mut Launch<'a, M, Self>) -> (Collect<'a, H>, P) {
        any()
    }
}

/// A pipeline whose stages are the placeholder `Known`.
type KnownPipeline<S, E, U, W, const N: usize, const COUNT: usize> =
    Pipeline<S, fn() -> E, E, U, W, N, COUNT>;

/// Returns a pipeline of the type that is expected.
///
/// # Panics
/// Always.
pub fn pipeline<G, F, H, P, E, U, W, const N: usize, const COUNT: usize>()
-> KnownPipeline<Known<G, F, H, P>, E, U, W, N, COUNT> {
    any()
}

/// Returns a pipeline with this ring, these handlers and these pollers.
///
/// # Panics
/// Always.
pub fn pipeline_of<H, P, E, U, const N: usize, const COUNT: usize>(
    _: Ring<E, N, COUNT>,
    _: H,
    _: P,
    _: U,
) -> KnownPipeline<Known<After<0>, PhasedBackoff, H, P>, E, U, PhasedBackoff, N, COUNT> {
    any()
}

/// Returns the poller of a stage.
///
/// # Panics
/// Always.
pub fn poller<E, S, const N: usize, const COUNT: usize>(
    _: Ring<E, N, COUNT>,
    _: S,
) -> Poller<RingMemory<E, Single, N, COUNT>, After<0>, S::Wait, S::View>
where
    S: PolledConfig<RingMemory<E, Single, N, COUNT>>,
{
    any()
}
