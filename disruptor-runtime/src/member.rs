//! The interface through which one process applies what happens in the other processes of a pipeline, such as
//! closes, failures and crashes. A dedicated thread in each process uses it.

use std::fmt;

use crate::Sequence;
use crate::memory::end::stage_ended;
use crate::memory::{AnyMemory, fail, passed_before, shared_failure};
use crate::progress::{self, END, HALT, HOLES};
use crate::sync::{Arc, Ordering, Weak};

/// A weak handle to a pipeline in this process, for the thread that keeps it in sync with the other
/// processes. It doesn't keep the pipeline's memory alive.
#[derive(Clone)]
pub struct Member(Weak<dyn AnyMemory>);

/// A [`Member`] whose memory still exists. It keeps the memory alive.
pub struct Present(Arc<dyn AnyMemory>);

impl Member {
    pub(crate) fn new(memory: Arc<dyn AnyMemory>) -> Self {
        Self(Arc::downgrade(&memory))
    }

    /// Returns `None` once nobody in this process uses the pipeline.
    #[must_use]
    pub fn present(&self) -> Option<Present> {
        self.0.upgrade().map(Present)
    }
}

impl Present {
    /// Applies another process's close: the pipeline accepts no more events.
    pub fn close(&self) {
        self.0.close();
    }

    /// Applies another process's halt.
    pub fn halt(&self) {
        self.0.halt();
    }

    /// Applies a stage failure from another process, which ends the pipeline. Returns false if no stage has
    /// failed.
    pub fn fail(&self) -> bool {
        let failure = shared_failure(&*self.0);
        let has_failed = failure.is_some();
        failure.into_iter().for_each(|failure| fail(&*self.0, failure));
        has_failed
    }

    /// Returns the producers' position.
    #[must_use]
    pub fn published(&self) -> Sequence {
        self.0.claimed()
    }

    /// Returns the position of the stage with this word, and whether it has ended.
    #[must_use]
    pub fn stage(&self, word: usize) -> (Sequence, bool) {
        // Acquire: as in `Position::of`.
        let word = self.0.words(word).word.load(Ordering::Acquire);
        (progress::count(word), word & END != 0)
    }

    /// Call this when a stage of another process has ended, so that joins in this process can return.
    pub fn stage_has_ended(&self, word: usize) {
        stage_ended(&*self.0, word);
    }

    /// Ends a stage whose process has died, at its current position. Downstream stages end there, too.
    pub fn end_dead_stage(&self, word: usize) {
        // Set `HOLES`, because the dead stage may have withheld events or skipped aborted claims that
        // downstream stages haven't reached yet.
        self.0.end_stage(word, self.stage(word).0 | HOLES);
    }

    /// Advances a stage whose process has died to the position of its upstream stages. The events in between
    /// are skipped. Returns true if the stage advanced.
    pub fn skip(&self, word: usize) -> bool {
        let (memory, (next, ended)) = (&*self.0, self.stage(word));
        let passed = passed_before(memory, word, next);
        if ended || progress::count(passed) <= next && passed & (END | HALT) == 0 {
            return false;
        }
        if passed & HALT != 0 {
            memory.end_stage(word, next | HALT);
            return true;
        }
        // Clear the dead stage's marks for the skipped events, so that downstream stages don't mistake marks
        // from an earlier lap for withheld events. Also set `HOLES`, because only the dead process knew where
        // its last gap was.
        memory.local(word).withheld.set(next..progress::count(passed), false);
        let passed = passed | HOLES;
        if passed & END != 0 {
            memory.end_stage(word, passed);
        } else {
            // Release: as in `advancing`. The Acquire loads above have made the upstream stages' writes
            // visible to this thread, and this store passes them on.
            memory.words(word).word.store(passed, Ordering::Release);
            memory.advanced(word).notify();
        }
        true
    }

    /// Wakes the waiting threads of all processes. A process may have died before it could send its wake-ups.
    pub fn wake_all(&self) {
        self.0.signals(&mut |signal| signal.wake_anyway());
    }

    /// Wakes the tasks of this process.
    pub fn wake_tasks(&self) {
        self.0.signals(&mut |signal| signal.wake_tasks());
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").finish_non_exhaustive()
    }
}

impl fmt::Debug for Present {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Present").finish_non_exhaustive()
    }
}
