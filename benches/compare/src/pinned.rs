//! Two threads, each pinned to its own logical CPU.

use std::thread;

use core_affinity::CoreId;

use crate::Outcome;

/// Two processors that this process may use.
#[derive(Clone, Copy)]
pub(crate) struct Cores {
    producer: CoreId,
    stage: CoreId,
}

impl Cores {
    /// Returns the number of the stage's processor.
    pub(crate) fn stage(self) -> usize {
        self.stage.id
    }

    /// Pins the calling thread, which is the producer's.
    pub(crate) fn pin_producer(self) {
        pin(self.producer);
    }

    /// Pins the calling thread, which is the stage's.
    pub(crate) fn pin_stage(self) {
        pin(self.stage);
    }
}

fn pin(core: CoreId) {
    // `apart` has already checked that pinning works.
    core_affinity::set_for_current(core);
}

/// Runs `work` on a new thread, which it may pin. The caller's thread stays unpinned.
pub(crate) fn apart(work: impl FnOnce(Cores) -> Outcome + Send) -> Outcome {
    let usable = core_affinity::get_core_ids().unwrap_or_default();
    let [producer, stage, ..] = usable[..] else {
        return Err(format!("two processors are needed, and this process may use {}", usable.len()));
    };
    for core in [producer, stage] {
        if !thread::spawn(move || core_affinity::set_for_current(core)).join().unwrap_or(false) {
            return Err(format!("a thread cannot be pinned to processor {}", core.id));
        }
    }
    let work = move || work(Cores { producer, stage });
    thread::scope(|scope| scope.spawn(work).join().unwrap_or_else(|_| Err("the run has panicked".to_owned())))
}
