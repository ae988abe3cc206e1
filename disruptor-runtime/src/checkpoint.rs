//! The position at which this thread's stages would resume if their process died now.

use crate::Sequence;
use crate::memory::AnyMemory;
use crate::progress;
use crate::sync::{Ordering, Weak, of_thread};

// The shared ring that this thread works on, and the progress words of its stages.
of_thread!(STAGES: Option<(Weak<dyn AnyMemory>, Vec<usize>)> = None);

/// The position from which events are redelivered to a stage of a shared ring after its process has died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Checkpoint {
    /// Distinguishes this ring from earlier and later rings with the same name.
    pub ring: u128,
    /// The sequence at which the stage's current batch began.
    pub sequence: Sequence,
}

impl Checkpoint {
    /// Returns the checkpoint of the calling stage, or `None` if the calling thread doesn't run a stage of a
    /// shared ring.
    #[must_use]
    pub fn current() -> Option<Self> {
        let stages = STAGES.take()?;
        let checkpoint = stages.0.upgrade().and_then(|memory| {
            // The lowest position belongs to the running stage, because the fused stages before it have
            // finished the batch and those after it haven't started. Relaxed: only this thread writes these
            // words.
            let position = |word: &usize| progress::count(memory.words(*word).word.load(Ordering::Relaxed));
            Some(Self { ring: memory.segment()?.id(), sequence: stages.1.iter().map(position).min()? })
        });
        STAGES.set(Some(stages));
        checkpoint
    }

    /// Records that this thread runs the stages with these words.
    pub(crate) fn enter(memory: Weak<dyn AnyMemory>, words: Vec<usize>) {
        STAGES.set(Some((memory, words)));
    }
}
