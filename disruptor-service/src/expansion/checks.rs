//! Traits that exist only for their error messages. The macro's code requires them of the user's types, so
//! that rustc's error for a missing bound names the fix.

use std::marker::PhantomData;

use disruptor_journal::{Decode, Encode, FromBytes};

use crate::handler::state::State;

/// The type `T`, if the expression for `CHECK` compiles. Otherwise rustc reports the error in that
/// expression, and no further errors wherever the type is used.
pub type Checked<T, const CHECK: bool> = <PhantomData<T> as Unwrap<CHECK>>::Type;

/// Makes [`Checked`] depend on its constant.
pub trait Unwrap<const CHECK: bool> {
    /// The checked type.
    type Type;
}

impl<T, const CHECK: bool> Unwrap<CHECK> for PhantomData<T> {
    type Type = T;
}

/// The bounds of an input or a reply. As one trait, they cause one error, which names the fix.
#[diagnostic::on_unimplemented(
    message = "a service can't store `{Self}` as its input or reply",
    label = "not `Encode` and `Decode`",
    note = "for your own type, derive `Serialize` and `Deserialize`, and add `stored_as_json!({Self});`",
    note = "for a `Result`, do that for its two types instead; wrap other foreign types in your own struct"
)]
pub trait Stored {
    /// An argument for [`Checked`].
    const CHECK: bool = true;
}

#[diagnostic::do_not_recommend]
impl<T: Encode + Decode> Stored for T {}

/// The further bounds of a reply.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be a reply, because it isn't both `Clone` and `Send`",
    label = "the caller's thread gets a copy of this",
    note = "add `#[derive(Clone)]`, and use `Arc` instead of `Rc`"
)]
pub trait CopiedToCaller {
    /// An argument for [`Checked`].
    const CHECK: bool = true;
}

#[diagnostic::do_not_recommend]
impl<T: Clone + Send> CopiedToCaller for T {}

/// A field of a generated event that a stage takes before any stage has returned it.
#[diagnostic::on_unimplemented(
    message = "this field has no initial value: `{Self}` is not `Default`",
    label = "the stage takes the field before any stage has returned it",
    note = "let the handler return the value: replace `&mut field` with `-> field` after the list",
    note = "or implement `Default` for `{Self}`"
)]
pub trait HasInitialValue {
    /// Does nothing, but compiles only if the type has the trait.
    fn check(&self) {}
}

#[diagnostic::do_not_recommend]
impl<T: Default> HasInitialValue for T {}

/// A field of a generated event.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be a field of a service, because it isn't `Send`",
    label = "the stages' threads pass this on",
    note = "use `Arc` instead of `Rc`, and add `+ Send` to a `dyn` type"
)]
pub trait MovesToStage {
    /// Does nothing, but compiles only if the type has the trait.
    fn check() {}
}

#[diagnostic::do_not_recommend]
impl<T: Send> MovesToStage for T {}

/// An input or a reply that has no initial value to decode into.
#[diagnostic::on_unimplemented(
    message = "a service can't create a `{Self}` from stored bytes",
    label = "neither `FromBytes` nor `Default`",
    note = "`Decode` overwrites an existing value, so also implement `FromBytes` or `Default` for `{Self}`"
)]
pub trait DecodesAlone: FromBytes {}

#[diagnostic::do_not_recommend]
impl<T: FromBytes> DecodesAlone for T {}

/// The type in `{ state: Type }`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the state of a stage",
    label = "snapshots can't store `{Self}`",
    note = "derive `Clone` and serde's `Serialize` and `Deserialize`, and add `state_as_json!({Self});`",
    note = "for another format, implement `State`"
)]
pub trait DeclaredState: State {}

#[diagnostic::do_not_recommend]
impl<S: State> DeclaredState for S {}

/// Returns [`State::MAY_HANDLE_TIMERS`]. The macro asserts this at compile time for a stage whose closure
/// sets a timer.
pub const fn may_handle_timers<S: State>() -> bool {
    S::MAY_HANDLE_TIMERS
}
