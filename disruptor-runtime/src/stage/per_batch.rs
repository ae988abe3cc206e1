//! Handlers that receive a batch as slices. A batch without gaps is one slice, or two if it wraps around the
//! ring.

use super::apply::{Bound, handler_slot_in};
use super::outcome::Verdict;
use super::{Apply, Failed, HandlerSlot, Outcome, Stage};
use crate::Sequence;
use crate::type_tokens::Events;

/// A stage declared with `&[*]` or `&mut [*]`.
pub struct Slices<K, C> {
    slot: K,
    call: C,
}

/// Binds a handler of slices to its argument list.
///
/// # Safety
/// `call` reads and writes only those parts of the events that the stage declares.
pub unsafe fn slices<E, K, R, C>(_: Events<E>, slot: K, call: C) -> Stage<Slices<K, C>>
where
    K: HandlerSlot,
    C: FnMut(&mut K::Handler, *mut [E], Sequence, bool) -> R,
    R: Outcome,
{
    Stage::new(Slices { slot, call })
}

impl<K: HandlerSlot, C> Bound for Slices<K, C> {
    handler_slot_in!(slot);
}

// SAFETY: the caller of `slices` guarantees that `call` accesses only the declared parts of the events.
unsafe impl<E, K, R, C> Apply<E> for Slices<K, C>
where
    K: HandlerSlot<Back: Send> + Send,
    C: FnMut(&mut K::Handler, *mut [E], Sequence, bool) -> R + Send,
    R: Outcome,
{
    const ATOMIC_BATCHES: bool = true;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        R::may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        K::IS_ELSEWHERE || R::is_elsewhere()
    }

    #[inline(always)]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        *at = first;
        match (self.call)(self.slot.handler(), events, first, closes).into_verdict() {
            Ok(Verdict { release, withheld }) => {
                *at = first + events.len() as i64;
                // The handler's decision applies to every event of the slice.
                Ok(Verdict { release, withheld: if withheld == 0 { 0 } else { events.len() } })
            }
            Err(error) => Err(Failed { sequence: first, count: events.len(), error }),
        }
    }
}
