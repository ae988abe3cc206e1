//! Stages without an argument list. The handler's signature says what it gets, and whether it changes the
//! event.

use std::marker::PhantomData;

use super::apply::{Bound, for_each};
use super::{Apply, ByRef, Failed, Handler, HandlerSlot, Outcome, Ready, Ring, Stage, Verdict, given};
use crate::Sequence;

/// The access of a handler that takes `&event`.
pub enum Reads {}
/// The access of a handler that takes `&mut event`.
pub enum Writes {}

/// The form of a handler that takes only the event.
pub enum Alone {}
/// The form of a handler that also takes `sequence` and `end_of_batch`.
pub enum InBatch {}

/// A bound handler without a list. The macro's code refuses `Writes` where another stage runs beside it.
pub trait Accesses {
    /// `Reads` or `Writes`.
    type Access;
}

impl<K> Accesses for ByRef<K> {
    type Access = Reads;
}

/// A handler of a stage without an argument list. `Access` and `Form` keep the implementations apart.
#[diagnostic::on_unimplemented(
    message = "this handler cannot take events of type `{E}`",
    label = "expected a function of `&{E}` or `&mut {E}`, or a `Handler`",
    note = "it isn't `async`, takes both or neither of `sequence: i64, end_of_batch: bool`, and returns \
            `()`, a `Filter`, or a `Result` of those; for `Box<dyn Error>` write `Box<dyn Error + Send + \
            Sync>`",
    note = "other parameters need a list, such as `name(&field, end_of_batch);`, a `HandlerMut` needs \
            `(&mut *)`, and a closure in a variable or a field needs its parameters' types"
)]
pub trait Unlisted<E, Access, Form>: Sized {
    /// The handler together with its calling convention.
    type Apply;

    /// Creates the stage.
    fn bind(self) -> Stage<Self::Apply>;
}

/// Binds a handler that is a field of a named pipeline.
pub fn unlisted<E, Access, Form, H: Unlisted<E, Access, Form>, const N: usize, const STAGES: usize>(
    _: Ring<E, N, STAGES>,
    handler: H,
) -> Stage<H::Apply> {
    handler.bind()
}

#[diagnostic::do_not_recommend]
impl<E, H: Handler<E>> Unlisted<E, Reads, InBatch> for H {
    type Apply = ByRef<Ready<H>>;

    fn bind(self) -> Stage<Self::Apply> {
        Stage::new(ByRef::new(given(self)))
    }
}

/// A function that isn't a [`Handler`].
pub struct Function<F, Access, Form>(Ready<F>, PhantomData<fn() -> (Access, Form)>);

impl<F: Clone, Access, Form> Clone for Function<F, Access, Form> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

impl<F, Access, Form> Accesses for Function<F, Access, Form> {
    type Access = Access;
}

impl<F, Access, Form> Bound for Function<F, Access, Form> {
    type HandlerSlot = Ready<F>;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut Ready<F> {
        &mut self.0
    }

    fn into_handler_slot(self) -> Ready<F> {
        self.0
    }
}

macro_rules! functions {
    ($($access:ident, $form:ident: $parameters:tt, |$event:tt, $sequence:tt, $end:tt| $arguments:tt;)*) => {$(
        #[diagnostic::do_not_recommend]
        impl<E, R: Outcome, F: FnMut $parameters -> R> Unlisted<E, $access, $form> for F {
            type Apply = Function<F, $access, $form>;

            fn bind(self) -> Stage<Self::Apply> {
                let mut stage = Stage::new(Function(given(self), PhantomData));
                stage.options.writes_unlisted = is!($access, Writes);
                stage
            }
        }

        // SAFETY: a stage without a list may read the whole event. It may change the event if no other stage
        // runs beside it, which the macro's code checks through `Accesses`.
        unsafe impl<E, R: Outcome, F: FnMut $parameters -> R + Send> Apply<E> for Function<F, $access, $form> {
            const ATOMIC_BATCHES: bool = is!($form, InBatch);

            #[inline(always)]
            fn may_withhold(&mut self) -> bool {
                R::may_withhold()
            }

            fn is_elsewhere(&mut self) -> bool {
                R::is_elsewhere()
            }

            #[inline(always)]
            unsafe fn apply(
                &mut self,
                events: *mut [E],
                first: Sequence,
                closes: bool,
                at: &mut Sequence,
            ) -> Result<Verdict, Failed> {
                let function = self.0.handler();
                // SAFETY: the events are valid, and nobody else uses them in a way that conflicts.
                unsafe {
                    for_each(events, first, closes, at, |$event, $sequence, $end| {
                        (function $arguments).into_verdict()
                    })
                }
            }
        }
    )*};
}

macro_rules! is {
    (Writes, Writes) => {
        true
    };
    (InBatch, InBatch) => {
        true
    };
    ($one:ident, $other:ident) => {
        false
    };
}

functions! {
    Reads, Alone: (&E), |event, _, _| (&*event);
    Writes, Alone: (&mut E), |event, _, _| (&mut *event);
    Writes, InBatch: (&mut E, Sequence, bool), |event, sequence, end| (&mut *event, sequence, end);
}
