//! The state of a stage with the option `state`. It takes the handler's place: hooks get it, each worker of a
//! shard has a clone, and `join` returns it.

use std::marker::PhantomData;

use super::diagnostics::{No, Nobody, Yes, check};
use super::{Elsewhere, HandlerSlot, Kind};

/// A stage's initial state: an `S`, or [`Elsewhere`].
#[diagnostic::on_unimplemented(
    message = "the stage's state is a `{S}`, but its first value is a `{Self}`",
    label = "a field of the pipeline is not a `{S}`"
)]
pub trait GivenState<S, Passes> {
    /// True if the stage runs in another process.
    const IS_ELSEWHERE: bool;

    /// Returns the state.
    fn state(&mut self) -> &mut S;
}

#[diagnostic::do_not_recommend]
impl<S> GivenState<S, Yes> for S {
    const IS_ELSEWHERE: bool = false;

    #[inline(always)]
    fn state(&mut self) -> &mut S {
        self
    }
}

#[diagnostic::do_not_recommend]
impl<S> GivenState<S, No> for Elsewhere {
    const IS_ELSEWHERE: bool = true;

    fn state(&mut self) -> &mut S {
        unreachable!("the stage doesn't run in this process")
    }
}

check! {
    /// The first value of a state.
    #[diagnostic::on_unimplemented(
        message = "the stage's state is a `{S}`, but its first value is a `{Self}`",
        label = "not a `{S}`",
        note = "the first value is the variable that has the stage's name"
    )]
    FirstValue<S, Kind,>: GivenState<S, Kind>
}

check! {
    /// A state that may move to its stage's thread.
    #[diagnostic::on_unimplemented(
        message = "a state moves to its stage's thread, and `{Self}` is not `Send`",
        label = "this state cannot leave its thread",
        note = "let it own only types that are `Send`: `Arc` instead of `Rc`, for example"
    )]
    MovableState<>: Send
}

check! {
    /// The state of a shard.
    #[diagnostic::on_unimplemented(
        message = "each worker of a shard starts with a clone of the state, and this one is not `Clone`",
        label = "this state cannot be cloned",
        note = "derive `Clone` for its type"
    )]
    CopiedState<>: Clone
}

/// Holds a state.
pub struct State<S, Given, Passes>(Given, PhantomData<fn() -> (S, Passes)>);

/// Checks and wraps an initial state.
pub fn state<S, Given, Passes, Fitting, Moving, FittingCheck, MovingCheck>(_: Kind<S>, given: Given) -> Moving
where
    Given: FirstValue<S, Passes, State<S, Given, Passes>, Fitting, FittingCheck>
        + MovableState<Fitting, Moving, MovingCheck>,
{
    let state = <Given as FirstValue<_, _, _, _, _>>::pass(State(given, PhantomData));
    <Given as MovableState<_, _, _>>::pass(state)
}

/// Checks that each worker of a shard can have a clone of a state.
pub fn for_each_worker<K: CopiedState<K, Out, Passes>, Out, Passes>(state: K) -> Out {
    K::pass(state)
}

impl<S, Given: Clone, Passes> Clone for State<S, Given, Passes> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<S, Given: GivenState<S, Passes>, Passes> HandlerSlot for State<S, Given, Passes> {
    type Handler = S;
    type Back = Given;

    const IS_ELSEWHERE: bool = Given::IS_ELSEWHERE;

    unsafe fn make(&mut self) {}

    #[inline(always)]
    fn handler(&mut self) -> &mut S {
        self.0.state()
    }

    fn give_back(self) -> Given {
        self.0
    }
}
