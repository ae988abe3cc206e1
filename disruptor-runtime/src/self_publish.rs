//! Detects threads that publish into a full ring that only they can drain. It records which thread each stage
//! runs on, which thread drives each poller, and whether a thread is writing an event.

use std::ptr;
use std::time::{Duration, Instant};

use crate::Sequence;
use crate::error::{NestedPublish, OwnRing};
use crate::failure::{Cause, Failure};
use crate::memory::end::stage_ended;
use crate::memory::{AnyMemory, Memory, StageWords, fail};
use crate::progress::{self, END, HALT};
use crate::publication::Publication;
use crate::sync::{Ordering, of_thread, thread_mark};

// The sum of the addresses of the rings whose slots this thread is writing. A list would be exact if calls
// to different rings are nested, but a sum takes only two instructions per event.
of_thread!(WRITING: usize = 0);

/// A guard that records that this thread holds a claim for which other producers may have to wait.
pub(crate) struct Writing<'a, M: Memory>(&'a M);

impl<'a, M: Memory> Writing<'a, M> {
    /// The threads of a model share their thread-local values.
    const IS_TRACKED: bool = M::Head::MULTI_PRODUCER && !cfg!(any(disruptor_loom, disruptor_shuttle));

    #[inline(always)]
    pub(crate) fn begin(memory: &'a M) -> Self {
        if Self::IS_TRACKED {
            WRITING.with(|sum| sum.set(sum.get().wrapping_add(ptr::from_ref(memory).addr())));
        }
        Self(memory)
    }
}

impl<M: Memory> Drop for Writing<'_, M> {
    #[inline(always)]
    fn drop(&mut self) {
        if Self::IS_TRACKED {
            WRITING.with(|sum| sum.set(sum.get().wrapping_sub(ptr::from_ref(self.0).addr())));
        }
    }
}

/// True if the calling thread is writing events of this ring.
pub(crate) fn is_writing(memory: &(impl AnyMemory + ?Sized)) -> bool {
    WRITING.get() != 0 && WRITING.get().is_multiple_of(ptr::from_ref(memory).addr())
}

/// Detects a deadlock of a thread that publishes while it writes an earlier event: the stages can't pass
/// `must_pass` before that event is published. In that case this fails the pipeline and returns true.
/// `gates` polls the producer's gates.
#[cold]
pub(crate) fn refuses_nested<M: Memory>(memory: &M, must_pass: i64, mut gates: impl FnMut() -> i64) -> bool {
    if !is_writing(memory) {
        return false;
    }
    let published = memory.head().poll(progress::count(gates()), memory.ring());
    let open = progress::count(published);
    // The search also stops at a slot that was reused in the meantime, but the gates have passed such a slot.
    let is_stuck = published & HALT == 0 && open <= must_pass && progress::count(gates()) <= open;
    if is_stuck {
        let cause = Cause::Error(Box::new(NestedPublish { ring: memory.ring() }));
        fail(memory, Failure::new("producer", open, cause));
    }
    is_stuck
}

/// A guard that marks the stages with these progress words as running on the current thread, until it is
/// dropped.
pub(crate) struct OwnThread<'a> {
    memory: &'a dyn AnyMemory,
    words: Vec<usize>,
}

impl<'a> OwnThread<'a> {
    pub(crate) fn mark(memory: &'a dyn AnyMemory, words: Vec<usize>) -> Self {
        let mark = thread_mark();
        for &word in &words {
            mark_stage(memory.words(word), mark);
            memory.local(word).cache_misses.begin();
        }
        Self { memory, words }
    }

    /// Removes the marks, records that the stages have ended, and wakes the threads that wait for their end.
    pub(crate) fn end(self) {
        let (memory, words) = (self.memory, self.words.clone());
        drop(self);
        words.into_iter().for_each(|word| stage_ended(memory, word));
    }
}

impl Drop for OwnThread<'_> {
    fn drop(&mut self) {
        for &word in &self.words {
            mark_stage(self.memory.words(word), 0);
            self.memory.local(word).cache_misses.end();
        }
    }
}

/// Records that this stage runs on the thread with this mark.
#[inline]
pub(crate) fn mark_stage(stage: &StageWords, mark: usize) {
    // Relaxed: each thread only compares this value with its own mark, and a thread always sees its own
    // stores.
    stage.cold.thread.store(mark, Ordering::Relaxed);
}

/// Records that this poller is idle, and that the thread with this mark created it or was the last to poll
/// it.
#[inline]
pub(crate) fn mark_driver(stage: &StageWords, mark: usize) {
    // Store the bitwise complement of the mark, to distinguish an idle poller from a running stage. The
    // highest bit of a mark is 0, so a complement is never mistaken for another thread's mark.
    mark_stage(stage, !mark);
}

/// True if a stage of this pipeline runs on the calling thread.
pub(crate) fn is_own_thread<M: Memory>(memory: &M) -> bool {
    let mark = thread_mark();
    memory.stages().iter().any(|stage| stage.cold.thread.load(Ordering::Relaxed) == mark)
}

/// Returns true if the calling thread runs a stage of this pipeline, drives one of its pollers, or is writing
/// one of its events.
pub(crate) fn holds_back<M: Memory>(memory: &M) -> bool {
    is_writing(memory) || is_own_thread(memory) || held_back_by(memory, !thread_mark(), i64::MAX).is_some()
}

/// Detects a deadlock of a thread that publishes into its own full ring. The thread needs all stages to pass
/// `must_pass`, which can never happen if the thread itself runs a stage that hasn't handled that event. In
/// that case this fails the pipeline and returns true.
///
/// The same check also rules out deadlocks between several publishing stages. Consider the stage thread with
/// the lowest pending claim. Any stage that blocks this claim would also block its own, higher claim, which
/// this check would have refused. So that stage isn't waiting for room, and can make progress.
#[cold]
pub(crate) fn refuses<M: Memory>(memory: &M, must_pass: i64) -> bool {
    fails(memory, held_back_by(memory, thread_mark(), must_pass))
}

/// How long a producer waits before it reports a deadlock, if the ring is full because of a poller that the
/// producer's own thread polled last. The producer can't report it immediately, because the poller may have
/// been moved to another thread that hasn't polled it yet.
const POLLER_TIMEOUT: Duration = Duration::from_secs(5);

/// Like `POLLER_TIMEOUT`, for a poller that hasn't handled any event yet. The thread that will drive it may
/// still be starting.
const POLLER_START_TIMEOUT: Duration = Duration::from_secs(60);

/// Limits how long a producer waits for room if the ring is full because of a poller that the producer's own
/// thread may be driving.
#[derive(Clone, Copy)]
pub(crate) struct PollerTimeout(Option<(Instant, Duration)>);

impl PollerTimeout {
    /// Call this when the wait begins.
    #[cold]
    pub(crate) fn new<M: Memory>(memory: &M, must_pass: i64) -> Self {
        // In models no time passes, so there is no limit.
        if cfg!(any(disruptor_loom, disruptor_shuttle)) {
            return Self(None);
        }
        let poller = held_back_by(memory, !thread_mark(), must_pass);
        let limit = |(_, next)| if next == 0 { POLLER_START_TIMEOUT } else { POLLER_TIMEOUT };
        Self(poller.map(|poller| (Instant::now(), limit(poller))))
    }

    /// The time left, or `None` if there is no limit.
    pub(crate) fn left(self) -> Option<Duration> {
        self.0.map(|(begun, limit)| limit.saturating_sub(begun.elapsed()))
    }

    /// Call this when the timeout has expired. If the calling thread is still the last one to have used the
    /// blocking poller, this fails the pipeline and returns true, as [`refuses`] does. Otherwise it returns
    /// false, and the wait continues without a timeout.
    #[cold]
    pub(crate) fn refuses<M: Memory>(&mut self, memory: &M, must_pass: i64) -> bool {
        self.0 = None;
        fails(memory, held_back_by(memory, !thread_mark(), must_pass))
    }
}

/// Finds a stage with this mark that hasn't handled the event `must_pass`. Returns the stage and the next
/// sequence that it will handle.
fn held_back_by<M: Memory>(memory: &M, mark: usize, must_pass: i64) -> Option<(usize, Sequence)> {
    // Relaxed: the word belongs to this thread, or to a poller that this thread polled last.
    let mut marked = memory
        .stages()
        .iter()
        .enumerate()
        .filter(|(_, stage)| stage.cold.thread.load(Ordering::Relaxed) == mark);
    marked.find_map(|(word, stage)| {
        // Relaxed: this thread runs the stage, so the word holds either this thread's last store or its
        // initial value.
        let own = stage.word.load(Ordering::Relaxed);
        (progress::count(own) <= must_pass && own & END == 0).then_some((word, progress::count(own)))
    })
}

/// Fails the pipeline at this stage, if there is one.
fn fails<M: Memory>(memory: &M, stage: Option<(usize, Sequence)>) -> bool {
    if let Some((word, next)) = stage {
        let name = memory.cold().control.stage_list.name_of(word);
        let cause = Cause::Error(Box::new(OwnRing { ring: memory.ring() }));
        fail(memory, Failure::new(name, next, cause));
    }
    stage.is_some()
}
