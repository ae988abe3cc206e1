//! Type checks for a declaration. Each failed check produces a single compiler error that explains the fix.
//!
//! Each check is a trait whose method returns its input as the type `Out`. If the check fails, the compiler
//! can't infer `Out`, and so reports no follow-on errors. For this to work, each trait has a second impl that
//! applies to no type. With only one impl, the compiler would infer `Out` from it even when the check fails.

use super::hooks::HookOutcome;
use super::shard_key::Key;
use super::{HandleMut, Handler, OnError, Outcome};
use crate::type_tokens::Ring;
use crate::wait::Wait;

macro_rules! check {
    ($(#[$attribute:meta])* $name:ident<$($of:ident,)*>: $bound:path) => {
        $(#[$attribute])*
        pub trait $name<$($of,)* In, Out, Passes> {
            /// Returns the value.
            fn pass(value: In) -> Out;
        }

        #[diagnostic::do_not_recommend]
        impl<$($of,)* T: ?Sized + $bound, In> $name<$($of,)* In, In, Yes> for T {
            #[inline]
            fn pass(value: In) -> In {
                value
            }
        }

        impl<$($of,)* T: ?Sized + Nobody, In, Out> $name<$($of,)* In, Out, No> for T {
            fn pass(_: In) -> Out {
                unreachable!("nobody is there to call it")
            }
        }
    };
}

pub(super) use check;

pub enum Yes {}
pub enum No {}
pub trait Nobody {}

check! {
    /// A handler of a stage without an argument list.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` cannot handle events of type `{E}`",
        label = "not a handler of `{E}`",
        note = "a stage without an argument list takes a function or closure of `(&{E}, Sequence, bool)`, or \
                a type that implements `Handler<{E}>`",
        note = "a function returns `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`; \
                for `Box<dyn Error>` write `Box<dyn Error + Send + Sync>`, as the error goes to another \
                thread",
        note = "to change events, or to be called with some of their fields, give the stage an argument \
                list: `name(&mut *) = …;` (which takes a `HandlerMut`, too), `name(&mut field) = …;`"
    )]
    Handles<E,>: Handler<E>
}

/// A handler that is given to a named pipeline, for a stage declared with `(&mut *)` alone.
///
/// The second impl applies to no type. It forces the compiler to check the handler when it chooses an impl,
/// and to report this message on failure. This matters for a closure without parameter types, which accepts
/// events of only one lifetime. Such a closure would otherwise fail later, with an obscure lifetime error.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be given to a stage that changes events of type `{E}`",
    label = "one of its handlers does not change a `{E}`",
    note = "a stage declared with `(&mut *)` takes a function or closure of `(&mut {E})`, or a type that \
            implements `HandlerMut<{E}>`",
    note = "a closure outside the declaration needs parameter types: `|event: &mut {E}| …`",
    note = "to give a `Box` or a `&mut` of a handler, write `Indirect(boxed)`"
)]
pub trait GivenHandlerMut<E, Kind, Passes>: HandleMut<E, Kind> {}

#[diagnostic::do_not_recommend]
impl<E, Kind, T: HandleMut<E, Kind>> GivenHandlerMut<E, Kind, Yes> for T {}
impl<E, Kind, T: HandleMut<E, Kind> + Nobody> GivenHandlerMut<E, Kind, No> for T {}

check! {
    /// A handler of a stage declared with `(&mut *)` alone.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` cannot change events of type `{E}`",
        label = "neither a function of `&mut {E}` nor a `HandlerMut<{E}>`",
        note = "a stage declared with `(&mut *)` takes a function or closure of `(&mut {E})`, or a type that \
                implements `HandlerMut<{E}>`",
        note = "a function returns `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`; \
                for `Box<dyn Error>` write `Box<dyn Error + Send + Sync>`, as the error goes to another \
                thread"
    )]
    HandlesMut<E, Kind,>: HandleMut<E, Kind>
}

check! {
    /// A handler that may move to its stage's thread.
    #[diagnostic::on_unimplemented(
        message = "a handler moves to its stage's thread, and `{Self}` is not `Send`",
        label = "this handler cannot leave the thread that it is made on",
        note = "let it own only types that are `Send` (`Arc` instead of `Rc`, `Mutex` instead of `RefCell`), \
                or make it on the stage's thread, with a closure without parameters: `name = || \
                Worker::new();`"
    )]
    Movable<>: Send
}

check! {
    /// A function that makes a handler on its stage's thread.
    #[diagnostic::on_unimplemented(
        message = "a handler's factory moves to the stage's thread, and `{Self}` is not `Send`",
        label = "this cannot move to another thread",
        note = "let it own only types that are `Send`, and make the rest inside: `name = || Worker::new();`"
    )]
    MovableFactory<>: Send
}

check! {
    /// A handler of a shard. Each worker gets a copy.
    #[diagnostic::on_unimplemented(
        message = "the handler of a shard is copied for each of its workers, and this one is not `Clone`",
        label = "this handler cannot be copied",
        note = "let it own only types that are `Clone` (such as an `Arc`), or make one on each worker's \
                thread, with a closure without parameters: `name = || Worker::new();`"
    )]
    Copied<>: Clone
}

check! {
    /// The return value of a handler that is a closure or a function.
    #[diagnostic::on_unimplemented(
        message = "a handler cannot return `{Self}`",
        label = "this handler returns `{Self}`",
        note = "a handler returns `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`; \
                for `Box<dyn Error>` write `Box<dyn Error + Send + Sync>`, as the error goes to another \
                thread"
    )]
    Returned<>: Outcome
}

check! {
    /// Checks that the type in an argument list is exactly the field's type, and returns the projection
    /// unchanged.
    #[diagnostic::on_unimplemented(
        message = "the list says `{Self}`, and the field's type is `{Field}`",
        label = "this field is a `{Field}`",
        note = "write `: {Field}` in the list, and have the handler take that"
    )]
    Listed<Field,>: Is<Field>
}

check! {
    /// The value of a `wait`.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` does not implement `Wait`",
        label = "not a wait strategy",
        note = "write `BusySpin`, `SpinHint`, `Yielding`, `Sleeping`, `Blocking`, `LiteBlocking`, \
                `TimeoutBlocking` or `PhasedBackoff`, or a value whose type implements `Wait`"
    )]
    IsWait<>: Wait
}

check! {
    /// The value of an `on_error`.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` is not an error policy",
        label = "expected an error policy that is `Send`",
        note = "write `stop`, `skip`, `retry(3)`, a closure `|fault| Decision::Skip`, or a value whose type \
                implements `OnError` and is `Send`"
    )]
    IsPolicy<>: SendOnError
}

check! {
    /// An event that every worker of a shard reads.
    #[diagnostic::on_unimplemented(
        message = "all workers read every event to find their own, and `{Self}` is not `Sync`",
        label = "all workers call this with the same event at the same time",
        note = "name a field as the key, `shard: &field`, or leave `shard` out: then the workers take turns"
    )]
    SeenByAll<>: Sync
}

check! {
    /// The fields that are a shard's key.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` cannot be the key of a shard",
        label = "not `Hash`, or not `Sync`",
        note = "derive `Hash` for the key, or name a part of it, as in `shard: &order.symbol`"
    )]
    FieldKey<Kind,>: SyncKey<Kind>
}

/// Implemented only for `T` itself, and not for types that coerce to `T`.
pub trait Is<T> {}
impl<T> Is<T> for T {}

check! {
    /// The key that a function returns for an event, for workers that read.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` cannot be the key of a shard",
        label = "this returns a `{Self}`, which is not `Hash`",
        note = "return a `Worker`, or a type that is `Hash`, such as an integer, a `String` or a tuple"
    )]
    EventKey<Kind,>: Key<Kind>
}

check! {
    /// A function that returns an event's key.
    #[diagnostic::on_unimplemented(
        message = "each worker gets a copy of the key function, and `{Self}` is not both `Clone` and `Send`",
        label = "this cannot be copied for each worker's thread",
        note = "let it own only types that are `Clone` and `Send`: an `Arc` instead of an `Rc`, for example"
    )]
    KeyFunction<>: SendClone
}

check! {
    /// The value of `start`, `stop` or `timeout`.
    #[diagnostic::on_unimplemented(
        message = "`start`, `stop` and `timeout` run on the stage's thread, and `{Self}` is not `Send`",
        label = "this cannot move to another thread",
        note = "let it own only types that are `Send`: `Arc` instead of `Rc`, `Mutex` instead of `RefCell`"
    )]
    Hook<>: Send
}

check! {
    /// The return value of a `start`, `stop` or `timeout` hook.
    #[diagnostic::on_unimplemented(
        message = "`start`, `stop` and `timeout` cannot return `{Self}`",
        label = "this returns `{Self}`",
        note = "they return `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`; to drop \
                a value, put it in braces, with a `;` after its last expression"
    )]
    HookReturns<>: HookOutcome
}

/// A type that can be copied for other threads.
pub trait SendClone: Send + Clone {}
impl<F: Send + Clone> SendClone for F {}

/// A key that several threads may read at once.
pub trait SyncKey<Kind>: Key<Kind> + Sync {}
impl<Kind, K: Key<Kind> + Sync> SyncKey<Kind> for K {}

/// An error policy that may move to its stage's thread.
pub trait SendOnError: OnError + Send {}
impl<P: OnError + Send> SendOnError for P {}

/// Checks and returns a wait.
pub fn wait<W: IsWait<W, Out, Passes>, Out, Passes>(wait: W) -> Out {
    W::pass(wait)
}

/// Checks and returns an error policy.
pub fn policy<P: IsPolicy<P, Out, Passes>, Out, Passes>(policy: P) -> Out {
    P::pass(policy)
}

/// An event, or a part of one, that two threads may read at once.
#[diagnostic::on_unimplemented(
    message = "two threads may read `{Self}` at the same time, and it is not `Sync`",
    label = "another stage, or another worker, may read it while this one does",
    note = "order the two stages, `a -> b`, or let their lists name different fields; workers without \
            `shard` take turns, and never read the same event"
)]
pub trait ReadTogether: Sync {}

#[diagnostic::do_not_recommend]
impl<T: Sync> ReadTogether for T {}

/// Checks that two threads may read the ring's events at once, and returns the ring's type.
pub fn shared<E: ReadTogether, const N: usize, const STAGES: usize>(
    ring: Ring<E, N, STAGES>,
) -> Ring<E, N, STAGES> {
    ring
}

/// An event with a default, for the slots' initial values.
#[diagnostic::on_unimplemented(
    message = "the slots have no initial value: `{Self}` is not `Default`",
    label = "neither `Default` nor a first value",
    note = "give a first value, `event: {Self} = value;`, or derive `Default` for `{Self}`"
)]
pub trait Initial: Default {}

#[diagnostic::do_not_recommend]
impl<E: Default> Initial for E {}

/// Returns the initial value of a slot if none is declared.
pub fn initial<E: Initial, const N: usize, const STAGES: usize>(_: Ring<E, N, STAGES>) -> E {
    E::default()
}

/// Provides a method on every type. If the compiler can't infer the receiver's type, it reports that error at
/// the call site.
pub trait Known: Sized {
    /// Returns the value.
    #[must_use]
    fn disruptor_known(self) -> Self {
        self
    }
}

impl<E> Known for E {}

/// Checks the number of slots in a ring, and reports an invalid number at the declaration.
#[track_caller]
pub const fn slots(slots: usize) -> usize {
    assert!(slots.is_power_of_two(), "the ring must be a power of two: 1024, 4096, 1 << 16 …");
    slots
}
