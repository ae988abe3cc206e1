//! The memory of a pipeline that is built at run time: the same words and ring as in a declared pipeline, but
//! sized at run time.
//!
//! The list of [`gates`] is a private part of the memory. It alone keeps producers from overwriting events
//! that a stage still needs, so no other module may reach the list, its lock or its version.

mod gates;

use std::mem::MaybeUninit;

use crossbeam_utils::CachePadded;

use gates::GateList;
pub(super) use gates::Gates;

use super::registry::Registry;
use crate::control::Control;
use crate::memory::end::drop_rest;
use crate::memory::{Cold, LocalWords, Memory, StageWords, wake_all};
use crate::progress::END;
use crate::publication::Publication;
use crate::signal::{Parking, Waiting};
use crate::sync::{Arc, AtomicBool, AtomicU64, Mutex, MutexGuard, Ordering, UnsafeCell, lock};

/// The memory of a pipeline that is built at run time.
#[repr(C)]
pub struct Dynamic<E, P> {
    head: P,
    hot: CachePadded<Hot<E>>,
    gates: Mutex<GateList>,
    /// Counts the changes of the gates.
    gates_version: AtomicU64,
    cold: Cold,
    published: Waiting,
    registry: Arc<Mutex<Registry>>,
}

/// The data that the stage loops read and that never changes.
struct Hot<E> {
    /// Dropped manually, because some slots may already have been emptied when the pipeline ended.
    slots: Box<[UnsafeCell<E>]>,
    stages: Box<[StageWords]>,
    local: Box<[LocalWords]>,
    removals: Box<[Removal]>,
    wakes: bool,
}

/// Tells a stage to stop, and tells downstream stages what to wait for instead.
#[derive(Default)]
pub(super) struct Removal {
    /// True if the stage must end because it is being removed.
    pub(super) leaving: AtomicBool,
    /// Set if the stage was a poller and has been released. Downstream stages then wait for the poller's
    /// upstreams, which are stored here.
    pub(super) forward: Mutex<Option<Forward>>,
}

/// What a released poller waited for.
#[derive(Clone, Debug)]
pub(super) struct Forward {
    /// The words of the stages; empty for the producers.
    pub(super) words: Vec<usize>,
}

// SAFETY: threads access the events only through `slot`. The progress words ensure that an event is either
// accessed by one thread at a time, or only read. `E` is `Send` and `Sync`. The other fields are atomics,
// locks, and handlers that are `Send` and protected by a lock.
unsafe impl<E: Send + Sync, P: Sync> Sync for Dynamic<E, P> {}

// SAFETY: the memory owns the slices, and they never change. The number of slots is a power of two, and all
// are filled before the memory is shared.
unsafe impl<E: Send + Sync, P: Publication> Memory for Dynamic<E, P> {
    type Event = E;
    type Head = P;

    #[inline(always)]
    fn head(&self) -> &P {
        &self.head
    }

    #[inline(always)]
    fn stages(&self) -> &[StageWords] {
        &self.hot.stages
    }

    #[inline(always)]
    fn local_words(&self) -> &[LocalWords] {
        &self.hot.local
    }

    #[inline(always)]
    fn waiting(&self) -> &Waiting {
        &self.published
    }

    #[inline(always)]
    fn slots(&self) -> &[UnsafeCell<E>] {
        &self.hot.slots
    }

    fn cold(&self) -> &Cold {
        &self.cold
    }

    #[inline(always)]
    fn wakes(&self) -> bool {
        self.hot.wakes
    }

    fn is_leaving(&self, word: usize) -> bool {
        // Relaxed: the stage polls this flag repeatedly, and it guards no other data.
        self.removal(word).leaving.load(Ordering::Relaxed)
    }

    fn left(&self, word: usize) {
        // The word still identifies this stage, because a word isn't reassigned until the stage's thread has
        // ended.
        let id = self.registry().id_of(word);
        if let Some(id) = id {
            self.detach(id, word);
        }
    }

    fn release(&self, word: usize, last: i64) {
        let mut registry = self.registry();
        let Some(id) = registry.id_of(word) else { return };
        let upstreams = registry.upstreams(id);
        *lock(&self.removal(word).forward) = Some(Forward { words: upstreams.clone() });
        // The end flag is stored while the gates are locked. Otherwise a producer could see the flag on a
        // gate in the list, and mistake it for the end of the pipeline.
        self.replace_gate(word, &upstreams, || {
            // Release: downstream stages that see the end flag also see which words to wait for instead.
            self.stage(word).word.store(last | END, Ordering::Release);
        });
        let free = registry.release(id);
        self.reuse(&mut registry, free);
        drop(registry);
        wake_all(self);
    }
}

impl<E, P> Drop for Dynamic<E, P> {
    fn drop(&mut self) {
        let mut slots = std::mem::take(&mut self.hot.slots).into_vec();
        let events = std::ptr::slice_from_raw_parts_mut(slots.as_mut_ptr(), slots.len());
        // SAFETY: 0 is a valid length. The vector now drops no slot itself.
        unsafe { slots.set_len(0) };
        // SAFETY: these are the memory's slots. They are still allocated, and no other reference to the
        // memory is left.
        unsafe { drop_rest(events, &self.cold.control.end) };
    }
}

impl<E, P: Publication> Dynamic<E, P> {
    /// Creates the memory around these slots, whose number is a power of two.
    pub(super) fn new(slots: Box<[UnsafeCell<E>]>, registry: Registry, wakes: bool) -> Self {
        assert!(slots.len().is_power_of_two(), "the builder has checked it");
        let mut head = MaybeUninit::uninit();
        P::init(&mut head, slots.len());
        let words = registry.capacity;
        let hot = Hot {
            slots,
            stages: (0..words).map(|_| StageWords::default()).collect(),
            local: (0..words).map(|_| LocalWords::default()).collect(),
            removals: (0..words).map(|_| Removal::default()).collect(),
            wakes,
        };
        let registry = Arc::new(Mutex::new(registry));
        Self {
            // SAFETY: `init` has written it.
            head: unsafe { head.assume_init() },
            hot: CachePadded::new(hot),
            gates: Mutex::default(),
            gates_version: AtomicU64::new(0),
            cold: Cold {
                control: Control::new(Arc::clone(&registry) as _),
                published: Parking::default(),
                segment: None,
            },
            published: Waiting::default(),
            registry,
        }
    }

    #[inline(always)]
    pub(super) fn removal(&self, word: usize) -> &Removal {
        &self.hot.removals[word]
    }

    /// Locks the stage list. While this lock is held, no user code may run, and the only other lock that may
    /// be taken is the gates' lock.
    pub(super) fn registry(&self) -> MutexGuard<'_, Registry> {
        lock(&self.registry)
    }
}
