//! Polled stages, as declared.

use super::view::{Field, View, WholeEvent};
use super::{OnDrop, Poller};
use crate::barrier::Barrier;
use crate::error::Why;
use crate::memory::Memory;
use crate::monitor::Position;
use crate::notes::Role;
use crate::stage::launch::Launch;
use crate::stage::{Events, ReadTogether, Ring};
use crate::wait::{self, PhasedBackoff, Wait, Waiters};

/// A declared stage that one of the user's threads drives: what it reads, how it waits, and what happens when
/// its poller is dropped.
pub struct PolledStage<V, W = PhasedBackoff> {
    view: V,
    wait: W,
    on_drop: OnDrop,
}

/// Creates a polled stage that reads whole events.
pub fn polled<E, const N: usize, const STAGES: usize>(
    _: Ring<E, N, STAGES>,
    on_drop: OnDrop,
) -> PolledStage<WholeEvent> {
    PolledStage { view: WholeEvent, wait: PhasedBackoff::default(), on_drop }
}

/// Creates a polled stage that reads the field that the projection picks.
///
/// # Safety
/// The projection picks the field that the stage's argument list names, and accesses no memory. If another
/// stage may read the field at the same time, the field must be `Sync`.
pub unsafe fn polled_field<Event, Part: Send, Project>(
    (_, project): (Events<Event>, Project),
    on_drop: OnDrop,
) -> PolledStage<Field<Part, Project>>
where
    Project: Fn(*mut Event) -> (*const Part,) + Send,
{
    // SAFETY: the caller guarantees what `Field::new` requires.
    PolledStage { view: unsafe { Field::new(project) }, wait: PhasedBackoff::default(), on_drop }
}

/// Like [`polled_field`], for a field that another stage may read at the same time.
///
/// # Safety
/// The same as for [`polled_field`].
pub unsafe fn polled_shared_field<Event, Part: Send + ReadTogether, Project>(
    project: (Events<Event>, Project),
    on_drop: OnDrop,
) -> PolledStage<Field<Part, Project>>
where
    Project: Fn(*mut Event) -> (*const Part,) + Send,
{
    // SAFETY: the caller guarantees the rest, and the field is `Sync`.
    unsafe { polled_field(project, on_drop) }
}

/// Creates a polled stage that reads the part of the event that `view` selects. Named pipelines use this
/// function, because the type `V` can be written in a type alias, whereas a closure's type can't.
///
/// # Safety
/// If another stage may read the part at the same time, the part must be `Sync`.
pub unsafe fn polled_by<E, V: View<E, Part: Send>, const N: usize, const STAGES: usize>(
    _: Ring<E, N, STAGES>,
    view: V,
    on_drop: OnDrop,
) -> PolledStage<V> {
    PolledStage { view, wait: PhasedBackoff::default(), on_drop }
}

/// Like [`polled_by`], for a part that another stage may read at the same time.
///
/// # Safety
/// The same as for [`polled_by`].
pub unsafe fn polled_shared_by<E, V, const N: usize, const STAGES: usize>(
    ring: Ring<E, N, STAGES>,
    view: V,
    on_drop: OnDrop,
) -> PolledStage<V>
where
    V: View<E, Part: Send + ReadTogether>,
{
    // SAFETY: the part is `Sync`.
    unsafe { polled_by(ring, view, on_drop) }
}

impl<V, W> PolledStage<V, W> {
    /// Sets how the poller waits.
    #[must_use]
    pub fn wait<X: Wait>(self, wait: X) -> PolledStage<V, X> {
        PolledStage { view: self.view, wait, on_drop: self.on_drop }
    }
}

/// Gives the macro's code access to a polled stage's associated types, and creates its poller. `M` is the
/// pipeline's memory.
///
/// # Safety
/// `poller` creates a poller from exactly the arguments that it is given.
pub unsafe trait PolledConfig<M: Memory>: Sized {
    /// How the poller waits.
    type Wait: Wait;
    /// The part of an event that the poller reads.
    type View: View<M::Event>;

    /// Creates the poller with the progress word `word` and the barrier `B`. `F` lists the wait strategies of
    /// its waiters.
    ///
    /// # Safety
    /// Only [`StageSet::launch`](crate::pipeline::StageSet::launch) may call this. `word`, `B` and `F` must
    /// match the stage's place in the declared topology.
    unsafe fn poller<B: Barrier<M> + Default, F: Waiters>(
        self,
        plan: &Launch<'_, M, impl Sized>,
        word: usize,
    ) -> Poller<M, B, Self::Wait, Self::View>;
}

// SAFETY: `poller` forwards its arguments unchanged.
unsafe impl<M: Memory, V: View<M::Event>, W: Wait> PolledConfig<M> for PolledStage<V, W> {
    type Wait = W;
    type View = V;

    unsafe fn poller<B: Barrier<M> + Default, F: Waiters>(
        self,
        plan: &Launch<'_, M, impl Sized>,
        word: usize,
    ) -> Poller<M, B, W, V> {
        let Self { view, wait, on_drop } = self;
        wait::prepare::<W>();
        let wakes = (wait, F::WAKE);
        let memory = plan.shared_memory();
        let is_wanted = plan.polls(word, Role::Poller(<W as Waiters>::WAKE, on_drop == OnDrop::Release));
        // Take ownership of the poller before reading its progress word. Until then, another process may be
        // polling or skipping events, and may change the word.
        if !is_wanted || memory.cold().segment.as_ref().is_some_and(|ring| !ring.take_poller(word)) {
            return Poller::unavailable(memory, word, B::default(), wakes, view, (on_drop, Why::Elsewhere));
        }
        let Position { ended, released, .. } = Position::of(&[memory.stage(word)]);
        if ended {
            let why = if released { Why::Released } else { Why::EndedEarlier };
            return Poller::unavailable(memory, word, B::default(), wakes, view, (on_drop, why));
        }
        // SAFETY: the caller guarantees that `word` and `B` are right, and `PolledStage`'s constructors
        // guarantee that `view` is.
        unsafe { Poller::new(memory, word, B::default(), wakes, view, on_drop) }
    }
}

/// Implemented only for `()`: the pollers of a pipeline that has none.
#[diagnostic::on_unimplemented(
    message = "this pipeline has pollers, and this call does not return them",
    label = "the pollers would be lost",
    note = "start it with `spawn_with_pollers`, which returns them with the producer and the running \
            pipeline, or with `run_with_pollers`, which passes them to the closure"
)]
pub trait NoPollers {}

impl NoPollers for () {}
