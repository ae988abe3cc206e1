//! The state of a stage.

use disruptor_journal::BoxError;

use super::context::Context;
use crate::stored::contract::{Shaped, StoredType};

/// The state of a stage that is declared with `{ state: Type }`.
///
/// The stage must be deterministic: the same inputs must produce the same state, replies and outputs. So take
/// time, ids and random numbers from the [`Context`], and never depend on the iteration order of a `HashMap`.
///
/// To take a snapshot, the stage clones its state, and another thread saves the clone. A clone must therefore
/// share no mutable data with the original. If `clone` would pause calls for more than 10 ms, a second copy
/// of the stages computes the state again from the log, so every handler but the effects runs twice.
/// [`Builder::always_clone_states`](crate::Builder::always_clone_states) prevents that.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the state of a stage",
    note = "implement `State` for it, so that snapshots can `save` and `load` it"
)]
pub trait State: Clone + Send + 'static {
    /// False if the state has no [`on_timer`](Self::on_timer). A closure in the declaration then can't set a
    /// timer. `state_as_json!` and `state_as_binary!` set this for you.
    const MAY_HANDLE_TIMERS: bool = true;

    /// Appends the whole state. Equal states must produce equal bytes, because replicas compare hashes of
    /// these bytes.
    ///
    /// # Errors
    /// After an error, the service keeps running without the new snapshot, and reports the error in its
    /// status.
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Restores the state from bytes that this build or an older build has saved. `self` is a clone of the
    /// value that the service was started with.
    ///
    /// # Errors
    /// An error stops the service.
    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError>;

    /// Called when a [timer](Context::set_timer) of this stage is due. Without this method, such a timer
    /// stops the service. A [scheduled call](Context::schedule) doesn't need it.
    fn on_timer(&mut self, id: u64, context: &mut Context) {
        let _ = id;
        context.report_unhandled_timer();
    }

    /// Describes what `save` writes.
    #[doc(hidden)]
    #[must_use]
    fn stored_type() -> StoredType {
        StoredType::Own
    }
}

/// Stands for what a state saves.
pub struct Kept<S>(S);

impl<S: State> Shaped for Kept<S> {
    fn stored_type() -> StoredType {
        S::stored_type()
    }
}
