//! Handlers behind a pointer: in a box, or borrowed.

use std::ops::DerefMut;

use super::{Handler, HandlerMut, HandlerResult, HandlerSlot, Verdict};
use crate::Sequence;
use crate::failure::BoxError;

/// A handler that is reached through a pointer: `Indirect(boxed)`, `Indirect(&mut handler)`.
///
/// This wrapper turns a `Box<dyn Handler<E> + Send>` into a [`Handler`], so that the program can choose the
/// handler at run time. It also works for [`HandlerMut`]. The stages of a declaration accept boxes and
/// references directly. Use `Indirect` where the type itself must be a handler: in a named pipeline, in
/// [`All`](crate::All), or in a stage of a [`Builder`](crate::Builder).
///
/// ```
/// use disruptor_runtime::{Handler, HandlerResult, Indirect, Sequence};
///
/// struct Print;
/// struct Discard;
///
/// impl Handler<u64> for Print {
///     fn on_event(&mut self, event: &u64, _: Sequence, _: bool) -> HandlerResult {
///         println!("{event}");
///         Ok(())
///     }
/// }
///
/// impl Handler<u64> for Discard {
///     fn on_event(&mut self, _: &u64, _: Sequence, _: bool) -> HandlerResult {
///         Ok(())
///     }
/// }
///
/// let verbose = true;
/// let sink: Box<dyn Handler<u64> + Send> = if verbose { Box::new(Print) } else { Box::new(Discard) };
/// let mut handler = Indirect(sink);
/// assert!(handler.on_event(&7, 0, true).is_ok());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Indirect<P>(pub P);

macro_rules! forward {
    ($trait:ident, $event:ty $(, $more:item)*) => {
        impl<E, P: DerefMut<Target: $trait<E>>> $trait<E> for Indirect<P> {
            fn on_start(&mut self) {
                self.0.on_start();
            }

            #[inline]
            fn on_batch_start(&mut self, size: usize, backlog: usize) {
                self.0.on_batch_start(size, backlog);
            }

            #[inline]
            fn on_event(&mut self, event: $event, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
                self.0.on_event(event, sequence, end_of_batch)
            }

            #[inline]
            fn releases(&mut self) -> bool {
                self.0.releases()
            }

            #[inline]
            fn withholds(&mut self) -> bool {
                self.0.withholds()
            }

            fn on_timeout(&mut self, next: Sequence) {
                self.0.on_timeout(next);
            }

            fn on_stop(&mut self) {
                self.0.on_stop();
            }

            fn is_elsewhere(&self) -> bool {
                self.0.is_elsewhere()
            }

            $($more)*
        }
    };
}

forward!(
    Handler,
    &E,
    #[inline]
    fn handle(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> Result<Verdict, BoxError> {
        self.0.handle(event, sequence, end_of_batch)
    },
    #[inline]
    fn may_withhold(&self) -> bool {
        self.0.may_withhold()
    }
);
forward!(HandlerMut, &mut E);

/// Holds a pointer to a handler, and gives the pointer back.
#[derive(Clone)]
pub struct Pointed<P>(P);

/// Wraps a pointer to a handler.
pub(crate) fn pointed<P>(pointer: P) -> Pointed<P> {
    Pointed(pointer)
}

impl<P: DerefMut> HandlerSlot for Pointed<P> {
    type Handler = P::Target;
    type Back = P;

    unsafe fn make(&mut self) {}

    #[inline(always)]
    fn handler(&mut self) -> &mut P::Target {
        &mut self.0
    }

    fn give_back(self) -> P {
        self.0
    }
}
