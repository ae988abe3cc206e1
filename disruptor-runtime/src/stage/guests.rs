//! Stages that give up their own threads, and run on the producer's thread between its batches. A service
//! uses this to save hand-overs.

use std::marker::PhantomData;

use super::Tail;
use super::run::caught;
use crate::Sequence;
use crate::barrier::Barrier;
use crate::control::State;
use crate::failure::{Cause, Failure};
use crate::memory::{AnyMemory, Memory, fail};
use crate::progress::{self, END, HALT, HOLES};
use crate::publication::Publication;
use crate::sync::Arc;

/// What the host's thread does. The guests end where they are when it returns.
pub type HostWork = Box<dyn FnOnce(&mut Guests<'_>) + Send>;

/// One thread that runs several threads of a declaration. It counts as a thread of the pipeline.
#[doc(hidden)]
pub struct Host {
    /// The thread's name.
    pub name: String,
    /// The thread's core. It takes no entry of the pipeline's `cores`.
    pub core: Option<usize>,
    /// The progress word of the first stage of each thread that it replaces. These stages need a wait
    /// strategy with [`MAY_BE_GUEST`](crate::wait::Wait::MAY_BE_GUEST).
    pub words: Vec<usize>,
    /// What the thread does.
    pub work: HostWork,
}

/// The stages of one declared thread.
pub(super) trait Guest: Send {
    /// # Safety
    /// From now on, the guest stays on this thread.
    unsafe fn start(&mut self);

    /// Handles the available events below `limit`. Returns true if it has handled any, or has just ended.
    fn step(&mut self, limit: Sequence) -> bool;

    /// Ends the stages if they are running, and gives their handlers back.
    fn end(self: Box<Self>);
}

/// Drives a list of fused stages from the barrier of the first.
pub(super) struct Driven<M, B, T> {
    memory: Arc<M>,
    barrier: B,
    stages: T,
    next: Sequence,
    is_running: bool,
}

impl<M: Memory, B, T> Driven<M, B, T> {
    /// # Safety
    /// Every event that `barrier` lets through must be safe for the stages to access.
    pub(super) unsafe fn new(memory: Arc<M>, barrier: B, stages: T) -> Self {
        assert!(!M::Head::MULTI_PRODUCER, "fused stages don't look for aborted claims");
        Self { memory, barrier, stages, next: 0, is_running: false }
    }
}

impl<M: Memory, B: Barrier<M>, T: Tail<M>> Guest for Driven<M, B, T> {
    unsafe fn start(&mut self) {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.stages.start(&self.memory) };
        self.is_running = true;
    }

    fn step(&mut self, limit: Sequence) -> bool {
        if !self.is_running {
            return false;
        }
        let memory = &*self.memory;
        // Read the state before the progress words. If the state shows a close, the poll then sees every
        // event that was published before that close.
        let state = memory.cold().control.state();
        let word = self.barrier.poll_slow(memory, self.next, memory.ring(), state != State::Open);
        let (available, halted) = (progress::count(word), state == State::Halted || word & HALT != 0);
        if !halted && self.next < available.min(limit) {
            self.next = available.min(limit);
            self.stages.follow(memory, self.next, word & HOLES != 0);
            return true;
        }
        self.is_running = !halted && (word & END == 0 || self.next < available);
        if !self.is_running {
            self.stages.end(memory, halted);
        }
        !self.is_running
    }

    fn end(mut self: Box<Self>) {
        if self.is_running {
            self.stages.end(&self.memory, false);
        }
        self.stages.give_back();
    }
}

/// The stages that a [`Host`] runs.
pub struct Guests<'a> {
    /// Each with the progress word of its first stage.
    list: Vec<(usize, Box<dyn Guest + 'a>)>,
    /// The guests must stay on this thread.
    thread: PhantomData<*const ()>,
}

impl Guests<'_> {
    /// Runs the guests until none has work. `limit` is the word of one guest, and the sequence at which that
    /// guest stops.
    pub fn run(&mut self, limit: Option<(usize, Sequence)>) {
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for (word, guest) in &mut self.list {
                has_moved |= guest.step(limit.filter(|it| it.0 == *word).map_or(Sequence::MAX, |it| it.1));
            }
        }
    }
}

/// The body of a host's thread. It runs nothing unless `begins` is true.
pub(super) fn host(
    memory: &dyn AnyMemory,
    list: Vec<(usize, Box<dyn Guest + '_>)>,
    work: HostWork,
    begins: bool,
) {
    let (mut guests, mut work) = (Guests { list, thread: PhantomData }, Some(work));
    if begins {
        for (_, guest) in &mut guests.list {
            // SAFETY: `Guests` isn't `Send`, and this function ends the guests.
            unsafe { guest.start() };
        }
        if let Err(payload) = caught(&mut || work.take().map(|work| work(&mut guests))) {
            let name = memory.control().stage_list.name_of(guests.list[0].0);
            fail(memory, Failure::new(name, 0, Cause::panic(payload)));
        }
    }
    guests.list.into_iter().for_each(|(_, guest)| guest.end());
}
