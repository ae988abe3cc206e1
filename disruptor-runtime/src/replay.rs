//! Tells replayed events from live ones.

use std::marker::PhantomData;
use std::ptr::NonNull;

use crate::Sequence;
use crate::memory::AnyMemory;
use crate::notes::Notes;
use crate::sync::of_thread;

// The pipeline whose stages this thread runs.
of_thread!(PIPELINE: Option<NonNull<dyn AnyMemory>> = None);

/// Returns true if the event with this sequence comes from a replay, such as the journal's `replay_into`.
///
/// Call it in a handler: it asks the pipeline whose stage runs on this thread. On any other thread, and so
/// in the closure of a poller, it returns false. There, use
/// [`Monitor::is_replayed`](crate::Monitor::is_replayed).
#[must_use]
pub fn is_replayed(sequence: Sequence) -> bool {
    of_this_thread(|memory| contains(memory, sequence)).unwrap_or(false)
}

/// Returns a sequence from which on all events that this thread's stages can see are live.
pub(crate) fn live_from() -> Sequence {
    let end =
        |memory: &dyn AnyMemory| Notes::replayed(memory).unwrap_or_else(|| memory.control().replays.end());
    of_this_thread(end).unwrap_or(0)
}

fn of_this_thread<R>(read: impl FnOnce(&dyn AnyMemory) -> R) -> Option<R> {
    // SAFETY: the pointer is set only while an `Entered` of this thread borrows the memory.
    PIPELINE.get().map(|memory| read(unsafe { memory.as_ref() }))
}

pub(crate) fn contains(memory: &dyn AnyMemory, sequence: Sequence) -> bool {
    match Notes::replayed(memory) {
        Some(end) => (0..end).contains(&sequence),
        None => memory.control().replays.contains(sequence),
    }
}

/// Marks a sequence that the caller has claimed and will publish. Returns false if the ring can't record
/// that: in a shared ring, only the first events can be replayed ones.
#[inline]
pub(crate) fn mark(memory: &dyn AnyMemory, sequence: Sequence) -> bool {
    if memory.segment().is_none() {
        memory.control().replays.mark(sequence, memory.ring());
        return true;
    }
    let is_next = Notes::replayed(memory) == Some(sequence);
    if is_next {
        Notes::set_replayed(memory, sequence + 1);
    }
    is_next
}

/// A guard that makes [`is_replayed`] ask this pipeline.
pub(crate) struct Entered<'a>(PhantomData<(&'a (), *const ())>);

impl<'a> Entered<'a> {
    /// # Safety
    /// The guard must be dropped.
    pub(crate) unsafe fn new(memory: &'a (dyn AnyMemory + 'a)) -> Self {
        // SAFETY: only the lifetime changes, and the guard clears the pointer before that lifetime ends.
        let memory = unsafe {
            std::mem::transmute::<NonNull<dyn AnyMemory + 'a>, NonNull<dyn AnyMemory>>(memory.into())
        };
        PIPELINE.set(Some(memory));
        Self(PhantomData)
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        PIPELINE.set(None);
    }
}
