//! The memory of a pipeline: its progress words at fixed offsets, followed by its ring. Several processes can
//! share the words and the ring. Process-local state comes after them.

pub(crate) mod end;
#[cfg(feature = "async")]
mod ended;
mod segment;

use std::mem::{ManuallyDrop, MaybeUninit};
use std::ptr;

use end::drop_rest;
#[cfg(feature = "async")]
pub use ended::Ended;
pub(crate) use segment::{passed_before, shared_failure};

use crossbeam_utils::CachePadded;
use disruptor_topology::Topology;

use crate::Sequence;
use crate::cache_misses::CacheMisses;
use crate::control::{Control, State};
use crate::counters::Counters;
use crate::failure::Failure;
use crate::latency::Recorded;
use crate::marks::Marks;
use crate::panics::drop_quietly;
use crate::placement::HugePages;
use crate::progress::{self, END, HALT, LAST};
use crate::publication::Publication;
use crate::reports::Report;
use crate::segment::{News, Segment};
use crate::signal::{Parking, Signal, Waiting};
use crate::stack::with_room_for;
use crate::sync::{Arc, AtomicBool, AtomicI64, Mark, OnceLock, Ordering, Tally, UnsafeCell, Weak};
use crate::type_tokens::Ring;

/// The interface through which stages and producers access a pipeline's memory. They keep one reference to
/// the whole memory, and reach each part through these methods.
///
/// # Safety
/// [`stages`](Self::stages) and [`slots`](Self::slots) must return the same slices on every call. The number
/// of slots is a power of two, and each slot holds an event as long as `self` lives. Only the current owner
/// of a slot accesses it.
pub unsafe trait Memory: AnyMemory {
    /// The type of the events.
    type Event;
    /// The producers' shared state.
    type Head: Publication;

    /// The producers' shared state.
    fn head(&self) -> &Self::Head;

    /// The words of all stages, with one entry for each worker of a shard.
    fn stages(&self) -> &[StageWords];

    /// The process-local state of the stages, in the same order.
    fn local_words(&self) -> &[LocalWords];

    /// Records whether any thread or task is waiting for the producers.
    fn waiting(&self) -> &Waiting;

    /// The ring.
    fn slots(&self) -> &[UnsafeCell<Self::Event>];

    /// The state that threads share off the hot path.
    fn cold(&self) -> &Cold;

    /// True if waiting threads may park, provided that their wait strategies can park. This is a constant,
    /// except for pipelines that are built at run time.
    #[inline(always)]
    fn wakes(&self) -> bool {
        true
    }

    /// True if the stage with this word must end because it is being removed.
    fn is_leaving(&self, word: usize) -> bool {
        let _ = word;
        false
    }

    /// Called when the stage with this word has stored its end flag and no longer accesses any event. This
    /// happens before its handler's `on_stop` is called.
    fn left(&self, word: usize) {
        let _ = word;
    }

    /// Releases the poller with this word, whose last progress is `last`. From now on the poller reads no
    /// events, and blocks no stage or producer.
    fn release(&self, word: usize, last: i64) {
        let words = self.stage(word);
        // Relaxed: the end flag is stored next, and that store makes this value visible to readers that see
        // the flag.
        words.cold.released.store(true, Ordering::Relaxed);
        // Store only the count and the end flag. `HOLES` isn't needed, because from now on the downstream
        // stages check for holes themselves.
        self.end_stage(word, progress::count(last));
    }

    /// The words of a stage, or of a shard's worker.
    #[inline(always)]
    fn stage(&self, word: usize) -> &StageWords {
        &self.stages()[word]
    }

    /// Returns the slot of a sequence. Only the low bits of `index` matter. The returned pointer is also
    /// valid for the following slots, up to the end of the ring.
    #[inline(always)]
    fn slot(&self, index: usize) -> *mut Self::Event {
        let slots = self.slots();
        // SAFETY: the masked index is below the number of slots, which is a power of two. The pointer is
        // derived from a pointer to the whole ring, because callers create slices from it.
        UnsafeCell::raw_get(unsafe { slots.as_ptr().add(index & (slots.len() - 1)) })
    }
}

/// The words of a stage. Several processes may share them.
#[repr(C)]
#[derive(Default)]
pub struct StageWords {
    /// The next sequence that the stage handles, and its flags. Written by the stage, and by a halt.
    pub(crate) word: CachePadded<AtomicI64>,
    pub(crate) cold: CachePadded<ColdWords>,
    /// Written only by the stage's thread.
    pub(crate) counters: CachePadded<Counters>,
}

/// The words of a stage that the hot path doesn't touch.
#[repr(C)]
#[derive(Default)]
pub(crate) struct ColdWords {
    /// Records whether any thread or task is waiting for this stage to advance.
    pub(crate) advanced: Waiting,
    /// Number of events that the stage skipped because its handler failed on them.
    pub(crate) skipped: Tally,
    /// Identifies the thread that the stage runs on; 0 while there is none.
    pub(crate) thread: Mark,
    /// Whether this stage was a poller that has been dropped, and no longer blocks other stages or producers.
    released: AtomicBool,
}

/// The process-local state of a stage.
#[derive(Default)]
pub struct LocalWords {
    /// The threads of this process that wait for the stage to advance.
    pub(crate) advanced: Parking,
    /// The events that the stage withholds from downstream stages.
    pub(crate) withheld: Marks,
    pub(crate) cache_misses: CacheMisses,
    pub(crate) latency: Recorded,
}

impl ColdWords {
    /// Whether this was a released poller. Call this only after an Acquire load has seen the word's `END`.
    pub(crate) fn is_released(&self) -> bool {
        // Relaxed: this flag is set before the end flag is stored.
        self.released.load(Ordering::Relaxed)
    }
}

/// The state that the threads of a process share off the hot path.
pub struct Cold {
    pub(crate) control: Control,
    /// The threads of this process that wait for the producers.
    pub(crate) published: Parking,
    /// The file that contains the shared part of the memory, if other processes use it, too.
    pub(crate) segment: Option<Arc<dyn Segment>>,
}

/// The memory of a pipeline with `S` stages and a ring of `N` slots. Each worker of a shard counts as a
/// stage.
#[repr(C)]
pub struct RingMemory<E, P, const N: usize, const S: usize> {
    shared: SharedPart<E, P, N, S>,
    local: [LocalWords; S],
    cold: Cold,
    /// Set if `shared` is stored in a segment. If the segment can't be unmapped, this reference is leaked so
    /// that the allocation is never freed. See the module `segment`.
    this: OnceLock<Weak<Self>>,
}

/// The part of a pipeline's memory that several processes can share, laid out in this order. It occupies
/// whole pages, so that a process can map a segment over them.
#[repr(C, align(4096))]
struct SharedPart<E, P, const N: usize, const S: usize> {
    head: P,
    stages: [StageWords; S],
    /// Records whether any thread or task is waiting for the producers.
    published: CachePadded<Waiting>,
    /// Dropped manually, because some slots may already have been emptied when the pipeline ended.
    ring: CachePadded<ManuallyDrop<[UnsafeCell<E>; N]>>,
}

// SAFETY: threads access the events only through `slot`, and the progress words order those accesses. This
// moves events between threads, which requires `E: Send`. `new` takes a `Ring` token, which exists only for
// `Send` events. Code that lets two threads read an event at the same time requires `E: Sync` itself. The
// other fields are atomics and locks.
unsafe impl<E, P: Sync, const N: usize, const S: usize> Sync for RingMemory<E, P, N, S> {}

// SAFETY: the memory owns its events, locks and atomics. They may move to another thread if `P` and `E` may,
// and `E` is `Send`, as above.
unsafe impl<E, P: Send, const N: usize, const S: usize> Send for RingMemory<E, P, N, S> {}

// SAFETY: the slices are part of `self`. `new` fills each of the `N` slots, a power of two, before anybody
// can use the memory.
unsafe impl<E, P: Publication, const N: usize, const S: usize> Memory for RingMemory<E, P, N, S> {
    type Event = E;
    type Head = P;

    #[inline(always)]
    fn head(&self) -> &P {
        &self.shared.head
    }

    #[inline(always)]
    fn stages(&self) -> &[StageWords] {
        &self.shared.stages
    }

    #[inline(always)]
    fn local_words(&self) -> &[LocalWords] {
        &self.local
    }

    #[inline(always)]
    fn waiting(&self) -> &Waiting {
        &self.shared.published
    }

    #[inline(always)]
    fn slots(&self) -> &[UnsafeCell<E>] {
        &**self.shared.ring
    }

    fn cold(&self) -> &Cold {
        &self.cold
    }
}

impl<E, P: Publication, const N: usize, const S: usize> RingMemory<E, P, N, S> {
    const RING_IS_A_POWER_OF_TWO: () =
        assert!(N.is_power_of_two(), "the ring size must be a power of two: 1024, 4096, 1 << 16 …");
    /// Limits the ring size. Producers may claim sequences beyond the free slots, and even then the claim
    /// counter must not overflow into the flag bits of a progress word.
    const RING_IS_COUNTABLE: () = assert!(N <= 1 << 40, "the ring must have at most 1 << 40 slots");

    /// Creates the memory and fills its slots, first to last, by calling `event`. It is built in place,
    /// because a ring may be larger than any stack.
    ///
    /// The `Ring` token proves that the events are `Send`.
    pub(crate) fn new(
        _: Ring<E, N, S>,
        topology: &'static Topology,
        mut event: impl FnMut() -> E,
        pages: &mut HugePages,
    ) -> Arc<Self> {
        const {
            let () = Self::RING_IS_A_POWER_OF_TWO;
            let () = Self::RING_IS_COUNTABLE;
        }
        let mut core = Arc::<Self>::new_uninit();
        let place = Arc::get_mut(&mut core).expect("nobody else has it yet").as_mut_ptr();
        pages.before_writing(place);
        // SAFETY: `place` is valid for writes of a whole `RingMemory`, and each part is written once. If
        // `event` panics, `SharedPart::fill` drops the events created so far. Nothing else has been written
        // at that point, and the allocation is freed as uninitialised memory.
        unsafe {
            SharedPart::fill(&raw mut (*place).shared, &mut event);
            Self::write_local(place, topology, None, |_| Marks::default());
            core.assume_init()
        }
    }

    /// Writes everything but the shared part. `marks` returns the marks of each stage.
    ///
    /// # Safety
    /// `place` is valid for writes.
    unsafe fn write_local(
        place: *mut Self,
        topology: &'static Topology,
        segment: Option<Arc<dyn Segment>>,
        marks: impl Fn(usize) -> Marks,
    ) {
        // SAFETY: each field is written once, with its own type.
        unsafe {
            let local = (&raw mut (*place).local).cast::<LocalWords>();
            for stage in 0..S {
                let advanced = Parking::new(segment.clone());
                local.add(stage).write(LocalWords {
                    advanced,
                    withheld: marks(stage),
                    ..LocalWords::default()
                });
            }
            (&raw mut (*place).cold).write(Cold {
                control: Control::new(Arc::new(topology)),
                published: Parking::new(segment.clone()),
                segment,
            });
            (&raw mut (*place).this).write(OnceLock::new());
        }
    }
}

impl<E, P: Publication, const N: usize, const S: usize> SharedPart<E, P, N, S> {
    /// Initializes the whole shared part, with the slots filled by `event`. If `event` panics, only the
    /// events created so far have been written, and they are dropped.
    ///
    /// # Safety
    /// `place` is valid for writes.
    unsafe fn fill(place: *mut Self, event: &mut impl FnMut() -> E) {
        // SAFETY: each field is written once, with its own type.
        unsafe {
            let ring = (&raw mut (*place).ring).cast::<E>();
            let mut filled = Filled { ring, count: 0 };
            with_room_for::<E, _>(|| {
                while filled.count < N {
                    ring.add(filled.count).write(event());
                    filled.count += 1;
                }
            });
            std::mem::forget(filled);
            P::init(&mut *(&raw mut (*place).head).cast::<MaybeUninit<P>>(), N);
            let stages = (&raw mut (*place).stages).cast::<StageWords>();
            for stage in 0..S {
                stages.add(stage).write(StageWords::default());
            }
            (&raw mut (*place).published).write(CachePadded::default());
        }
    }
}

impl<E, P, const N: usize, const S: usize> Drop for RingMemory<E, P, N, S> {
    fn drop(&mut self) {
        let slots: &mut [UnsafeCell<E>] = &mut **self.shared.ring;
        // SAFETY: these are the slots that `end` belongs to, and no other reference to the memory is left.
        unsafe { drop_rest(slots, &self.cold.control.end) };
        self.leave_segment();
    }
}

/// Guard: drops the events created so far if creating the next one panics.
struct Filled<E> {
    ring: *mut E,
    count: usize,
}

impl<E> Drop for Filled<E> {
    fn drop(&mut self) {
        // SAFETY: the first `count` slots have been written, and nobody else drops them.
        unsafe { ptr::drop_in_place(ptr::slice_from_raw_parts_mut(self.ring, self.count)) }
    }
}

/// A type-erased view of a pipeline's memory, for code outside the stage and producer loops.
pub trait AnyMemory: Send + Sync {
    fn control(&self) -> &Control;
    fn ring(&self) -> usize;
    fn claimed(&self) -> i64;
    /// Returns the producers' progress word, as seen by a stage that has handled every event below `next`.
    fn published_word(&self, next: Sequence) -> i64;
    /// Calls `visit` with each signal.
    fn signals(&self, visit: &mut dyn FnMut(Signal<'_>));
    /// The file that other processes share with this one, if there is one.
    fn segment(&self) -> Option<&dyn Segment>;
    /// True while producers may still publish.
    fn takes_events(&self) -> bool;
    fn words(&self, word: usize) -> &StageWords;
    /// The process-local state of the stage with this word.
    fn local(&self, word: usize) -> &LocalWords;
    /// Signalled when producers publish.
    fn published(&self) -> Signal<'_>;
    /// Signalled when the stage with this word advances.
    fn advanced(&self, word: usize) -> Signal<'_>;
    /// Wakes everything that waits for the stage with this word.
    fn wake_after(&self, word: usize);
    /// Stores the stage's final position, and wakes its waiters.
    fn end_stage(&self, word: usize, last: i64);
    /// Notifies the other processes of the pipeline, if there are any.
    fn tell(&self, news: News<'_>);
    /// True if the stage with this word must end because it is being removed.
    fn leaves(&self, word: usize) -> bool;
    /// Closes the stream: no more events are accepted, but published events are still handled.
    fn close(&self);
    /// Halts the pipeline: no more events are accepted, and each stage stops after its current batch.
    fn halt(&self);
    /// Called when a stage, worker or poller has ended and touches no event any more.
    fn leave(&self);
}

impl<M: Memory> AnyMemory for M {
    fn control(&self) -> &Control {
        &self.cold().control
    }

    #[inline(always)]
    fn ring(&self) -> usize {
        self.slots().len()
    }

    fn claimed(&self) -> i64 {
        self.head().claimed()
    }

    fn published_word(&self, next: Sequence) -> i64 {
        let closing = self.cold().control.state() != State::Open;
        self.head().poll_slow(next, self.ring(), closing)
    }

    fn signals(&self, visit: &mut dyn FnMut(Signal<'_>)) {
        visit(self.published());
        (0..self.stages().len()).for_each(|word| visit(self.advanced(word)));
    }

    fn segment(&self) -> Option<&dyn Segment> {
        self.cold().segment.as_deref()
    }

    fn takes_events(&self) -> bool {
        self.cold().control.state() == State::Open && !self.head().is_closed()
    }

    fn words(&self, word: usize) -> &StageWords {
        self.stage(word)
    }

    #[inline(always)]
    fn local(&self, word: usize) -> &LocalWords {
        &self.local_words()[word]
    }

    #[inline(always)]
    fn published(&self) -> Signal<'_> {
        Signal::new(self.waiting(), &self.cold().published)
    }

    #[inline(always)]
    fn advanced(&self, word: usize) -> Signal<'_> {
        Signal::new(&self.stage(word).cold.advanced, &self.local(word).advanced)
    }

    #[cold]
    #[inline(never)]
    fn wake_after(&self, word: usize) {
        self.advanced(word).wake();
    }

    fn end_stage(&self, word: usize, last: i64) {
        self.stage(word).end(last);
        self.advanced(word).notify();
        self.tell(News::StageEnded);
    }

    fn tell(&self, news: News<'_>) {
        if let Some(segment) = self.segment() {
            segment.tell(news);
        }
    }

    fn leaves(&self, word: usize) -> bool {
        self.is_leaving(word)
    }

    fn close(&self) {
        self.head().close();
        // A stage that sees the new state must also see each event whose producer has missed the close.
        self.head().see_publications();
        let control = &self.cold().control;
        let news = control.advance(State::Closing);
        wake_all(self);
        self.tell(News::Closing);
        if news {
            control.reports.send(Report::Draining);
        }
        end::check(self);
    }

    fn halt(&self) {
        let control = &self.cold().control;
        let news = control.advance(State::Halted);
        self.head().halt();
        for stage in self.stages() {
            // Setting the flag in every stage's word lets downstream stages see the halt sooner. A running
            // stage may overwrite the flag, but will then see the halt in its upstream's word. Release: a
            // producer that is rejected because of the flag also sees the pipeline state, which tells it why.
            stage.word.fetch_or(HALT, Ordering::Release);
        }
        wake_all(self);
        self.tell(News::Halting);
        if news {
            control.reports.send(Report::Halting);
        }
        end::check(self);
    }

    fn leave(&self) {
        end::leave(self);
    }
}

/// Makes the stream begin at this sequence, before the memory is shared. It lets tests use sequences that
/// would take years to reach.
pub(crate) fn begin_at<M: Memory>(memory: &M, first: Sequence) {
    let first = first.clamp(0, LAST);
    memory.head().begin_at(first);
    // Relaxed: no other thread has started yet.
    for stage in memory.stages() {
        stage.word.store(first, Ordering::Relaxed);
    }
}

pub(crate) fn wake_all<M: Memory>(memory: &M) {
    memory.signals(&mut |signal| signal.notify());
}

impl StageWords {
    /// Stores the stage's final position.
    fn end(&self, word: i64) {
        // Release: pairs with the loads of downstream stages, which see this stage's writes up to its end.
        self.word.store(word | END, Ordering::Release);
    }

    /// Resets the words so that another stage can use them. No thread may be reading them.
    pub(crate) fn reset(&self) {
        // Relaxed: no thread reads the word between its release and its next use, and both happen under the
        // registry's lock.
        self.word.store(0, Ordering::Relaxed);
        self.cold.skipped.store(0, Ordering::Relaxed);
        self.cold.thread.store(0, Ordering::Relaxed);
        self.counters.reset();
    }
}

/// Ends the pipeline with a failure: upstream stages drain, and downstream stages stop where the failed stage
/// did.
pub(crate) fn fail(memory: &dyn AnyMemory, failure: Failure) {
    let control = memory.control();
    control.record(failure.clone());
    memory.tell(News::Failed(&failure));
    memory.close();
    control.reports.send(Report::Failed(&failure));
    drop_quietly(failure);
}
