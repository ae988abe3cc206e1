//! The gates of a pipeline that is built at run time: the progress words that hold back its producers. The
//! list changes while the pipeline runs.
//!
//! Producers read the list under a lock. They read it only when they have filled all the slots that they know
//! to be free, or have completed a lap of the ring. Changing the list is safe for these reasons:
//!
//! - A producer's limit is at most the lowest gate plus the size of the ring, and is computed while the list
//!   is locked. No gate is ahead of the contiguously published events.
//! - A new stage reads `s`, the count of contiguously published events, under the lock, and starts at `s`.
//!   Limits granted earlier are at most `s` plus the ring size, so they don't let a producer overwrite `s` or
//!   any later event. Limits granted later take the new stage into account.
//! - With several producers, an event may be claimed but not yet published. Such an event is at `s` or later,
//!   and therefore ahead of every gate. No other producer can overwrite its slot, even if the older stages
//!   are removed.
//! - When a stage has ended, its word in the list is replaced by the words of its upstream stages.

use super::Dynamic;
use crate::Sequence;
use crate::barrier::{Barrier, Visit, has_progress};
use crate::control::State;
use crate::memory::{AnyMemory, Memory};
use crate::progress::{self, END};
use crate::publication::Publication;
use crate::sync::{Ordering, lock};

/// The progress words that hold back the producers.
#[derive(Debug, Default)]
pub(super) struct GateList {
    gates: Vec<Gate>,
    /// Takes the place of the slowest gate while the list is empty. Every event below this sequence is
    /// published, so its slot may be reused.
    floor: Sequence,
}

#[derive(Debug)]
struct Gate {
    word: usize,
    /// The stage is being removed. Its end isn't the end of the pipeline.
    leaving: bool,
}

impl Gate {
    /// Returns the mask to apply to this gate's progress word. If the stage is being removed, the mask clears
    /// the end flag, so that producers don't mistake it for the end of the pipeline.
    fn mask(&self) -> i64 {
        if self.leaving { !END } else { !0 }
    }
}

impl GateList {
    /// Returns the combined progress of all gates, as one progress word. The producer needs them to pass
    /// `next`. `seen` caches the value that the producer last loaded from each gate.
    fn poll<E: Send + Sync, P: Publication>(
        &mut self,
        memory: &Dynamic<E, P>,
        next: Sequence,
        seen: &mut Vec<i64>,
    ) -> i64 {
        if self.gates.is_empty() {
            // There are no stages, so a slot may be reused as soon as all events up to it are published. A
            // producer still can't overwrite a slot that another producer is writing.
            let word = self.published(memory);
            self.floor = progress::count(word);
            return word;
        }
        seen.resize(self.gates.len(), 0);
        let words = self.gates.iter().zip(seen).map(|(gate, seen)| {
            if !progress::plainly_beyond(*seen, next) {
                // Acquire: pairs with the Release store in the stage's loop. The stage has finished accessing
                // the slots below this sequence.
                *seen = memory.stage(gate.word).word.load(Ordering::Acquire);
            }
            *seen & gate.mask()
        });
        // There is at least one gate.
        words.reduce(progress::join).unwrap_or_default()
    }

    /// Returns a progress word that counts the contiguously published events. No gate is ahead of this count.
    fn published<E: Send + Sync, P: Publication>(&self, memory: &Dynamic<E, P>) -> i64 {
        // Acquire: as in `poll`. Everything below a gate is published, as its stage has handled it.
        let words = self.gates.iter().map(|gate| memory.stage(gate.word).word.load(Ordering::Acquire));
        let below = words.map(progress::count).min().unwrap_or(self.floor);
        let closing = memory.cold().control.state() != State::Open;
        memory.head().poll_slow(below, memory.ring(), closing)
    }

    fn add(&mut self, word: usize) {
        if !self.gates.iter().any(|gate| gate.word == word) {
            self.gates.push(Gate { word, leaving: false });
        }
    }
}

impl<E: Send + Sync, P: Publication> Dynamic<E, P> {
    /// Initializes the `floor` of the gate list to the stream's first sequence. Called before any gate is
    /// added.
    pub(in crate::dynamic) fn begin_gates(&self) {
        lock(&self.gates).floor = self.head().claimed();
    }

    /// Adds gates for new stages. Returns the first sequence that these stages are guaranteed to receive.
    pub(in crate::dynamic) fn add_gates(&self, own: &[usize], gates: &[usize]) -> Sequence {
        let mut list = lock(&self.gates);
        let from = progress::count(list.published(self));
        for &word in own {
            // Release: pairs with the Acquire loads of this word. The word isn't in any list of gates yet.
            self.stage(word).word.store(from, Ordering::Release);
        }
        gates.iter().for_each(|word| list.add(*word));
        self.changed();
        from
    }

    /// Marks the stage with this word as being removed, so that its end doesn't count as the end of the
    /// pipeline.
    pub(in crate::dynamic) fn mark_leaving(&self, word: usize) {
        let mut list = lock(&self.gates);
        if let Some(gate) = list.gates.iter_mut().find(|gate| gate.word == word) {
            gate.leaving = true;
        }
    }

    /// Replaces the gate `own` with the words of its upstream stages. First calls `end`, while holding the
    /// list's lock. When `end` returns, the stage must have stopped accessing events, and its word must no
    /// longer change.
    pub(in crate::dynamic) fn replace_gate(&self, own: usize, upstreams: &[usize], end: impl FnOnce()) {
        let mut list = lock(&self.gates);
        end();
        let Some(at) = list.gates.iter().position(|gate| gate.word == own) else { return };
        list.gates.swap_remove(at);
        upstreams.iter().for_each(|word| list.add(*word));
        if list.gates.is_empty() {
            // Acquire: everything below the word is published, as the stage has handled it.
            list.floor = progress::count(self.stage(own).word.load(Ordering::Acquire));
        }
        self.changed();
    }

    fn changed(&self) {
        // Release: pairs with the Acquire loads of producers that are about to park at a gate.
        self.gates_version.fetch_add(1, Ordering::Release);
    }
}

/// The barrier of a producer: all gates.
#[derive(Clone, Debug, Default)]
pub struct Gates {
    /// The version of the list that `seen` belongs to.
    version: u64,
    /// The last value seen at each gate. It is reloaded only after the producer has caught up with it.
    seen: Vec<i64>,
}

impl<E: Send + Sync, P: Publication> Barrier<Dynamic<E, P>> for Gates {
    fn poll(&mut self, memory: &Dynamic<E, P>, next: Sequence, _: usize) -> i64 {
        let mut list = lock(&memory.gates);
        // Relaxed: the version changes only while the list is locked.
        let version = memory.gates_version.load(Ordering::Relaxed);
        if version != self.version {
            self.version = version;
            self.seen.clear();
        }
        list.poll(memory, next, &mut self.seen)
    }

    fn poll_slow(&mut self, memory: &Dynamic<E, P>, next: Sequence, most: usize, _: bool) -> i64 {
        self.poll(memory, next, most)
    }

    fn signals(&self, memory: &Dynamic<E, P>, next: Sequence, visit: &mut Visit<'_>) {
        // The Acquire loads of the version pair with the Release operation in `changed`. The words are
        // Relaxed, as in `After::signals`.
        let (words, version) = {
            let list = lock(&memory.gates);
            let words: Vec<_> = list.gates.iter().map(|gate| (gate.word, gate.mask())).collect();
            (words, memory.gates_version.load(Ordering::Acquire))
        };
        for &(word, mask) in &words {
            let words = memory.stage(word);
            visit(memory.advanced(word), &|| {
                memory.gates_version.load(Ordering::Acquire) != version
                    || has_progress(words.word.load(Ordering::Relaxed) & mask, next)
            });
        }
        if words.is_empty() {
            visit(memory.published(), &|| {
                memory.gates_version.load(Ordering::Acquire) != version
                    || has_progress(lock(&memory.gates).poll(memory, next, &mut Vec::new()), next)
            });
        }
    }
}
