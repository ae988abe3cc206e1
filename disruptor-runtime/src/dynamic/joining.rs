//! Undoes the addition of a stage that doesn't start.

use super::memory::Dynamic;
use super::registry::Joined;
use crate::memory::{Memory, wake_all};
use crate::publication::Publication;

/// A guard that removes a new stage when dropped, unless the stage has started. This is needed because the OS
/// may fail to start the stage's threads, or user code may panic before they start.
pub(super) struct Joining<'a, E: Send + Sync, P: Publication> {
    pub(super) memory: &'a Dynamic<E, P>,
    pub(super) joined: &'a Joined,
}

impl<E: Send + Sync, P: Publication> Drop for Joining<'_, E, P> {
    fn drop(&mut self) {
        let Self { memory, joined } = *self;
        // The stage's start was cancelled. Join its threads before freeing its progress words, because each
        // thread still writes to its word when it exits.
        memory.cold().control.threads_of(joined.id).into_iter().for_each(|thread| drop(thread.join()));
        let mut registry = memory.registry();
        // The stage has handled no events, and no stage waits for it. In the list of gates, replace it with
        // its upstream stages.
        let upstreams = registry.upstreams(joined.id);
        for &word in &joined.words {
            memory.replace_gate(word, &upstreams, || ());
        }
        if let Some((_, words)) = registry.leave(joined.id) {
            memory.reuse(&mut registry, words);
        }
        drop(registry);
        wake_all(memory);
    }
}
