//! Tracks whether a pipeline has ended, and which slots have had their events dropped since then. The module
//! `memory::end` drops the events.

use std::ops::Range;

use crate::Sequence;
#[cfg(feature = "async")]
use crate::signal::LocalSignal;
use crate::sync::{Mutex, lock};

/// What is known about a pipeline's end.
#[derive(Debug, Default)]
pub(crate) struct End {
    pub(crate) progress: Mutex<Progress>,
    /// Signalled when the end is reached; tasks wait here.
    #[cfg(feature = "async")]
    pub(crate) reached: LocalSignal,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of stages, workers and pollers that haven't ended. Any of them may still access events.
    pub(crate) users: usize,
    /// True once `users` has reached zero in a closed pipeline. No stage or poller can be added after that.
    pub(crate) ended: bool,
    /// The number of threads that are currently dropping events.
    pub(crate) dropping: usize,
    /// The slots whose events were dropped, one bit each; empty if there are none.
    pub(crate) emptied: Vec<u64>,
    /// Claims that producers abandoned while waiting for free slots. The producers never write to the slots
    /// of these claims.
    pub(crate) given_up: Vec<Range<Sequence>>,
}

impl End {
    /// Adds a stage, worker or poller. Returns false if the pipeline has ended.
    pub(crate) fn enter(&self) -> bool {
        let mut progress = lock(&self.progress);
        progress.users += 1;
        !progress.ended
    }

    /// Records a claim that was abandoned because no slots became free.
    pub(crate) fn give_up(&self, claim: Range<Sequence>) {
        lock(&self.progress).given_up.push(claim);
    }

    /// True once every stage has ended and the events are dropped.
    #[cfg(feature = "async")]
    pub(crate) fn is_reached(&self) -> bool {
        let progress = lock(&self.progress);
        progress.ended && progress.dropping == 0
    }

    /// Marks slots as emptied. `slots` is a bit mask for the group of 64 slots with the index `word`. Returns
    /// the mask of the slots that weren't marked before.
    pub(crate) fn take(&self, ring: usize, word: usize, slots: u64) -> u64 {
        let mut progress = lock(&self.progress);
        if progress.emptied.is_empty() {
            progress.emptied = vec![0; ring.div_ceil(64)];
        }
        let taken = slots & !progress.emptied[word];
        progress.emptied[word] |= taken;
        taken
    }
}
