//! The handlers that a pipeline returns, by the names of their stages.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::erased::AnyHandler;
use super::memory::Dynamic;
use super::registry::{Member, State};
use crate::memory::Memory;
use crate::publication::Publication;
use crate::stage::Slot;
use crate::sync::thread;

/// The handlers of a pipeline that was built at run time, or of a stage that was removed from it.
///
/// Take each handler by the name of its stage and by its type, which is the type that you gave to the stage.
#[derive(Default)]
pub struct Handlers(BTreeMap<&'static str, Vec<AnyHandler>>);

impl Handlers {
    /// Waits until all stages have ended, and returns their handlers.
    pub(super) fn collect<E: Send + Sync, P: Publication>(memory: &Dynamic<E, P>) -> Self {
        loop {
            let mut registry = memory.registry();
            registry.closed = true;
            if registry.members.iter().all(|member| member.state != State::Starting) {
                break;
            }
            drop(registry);
            // Another thread is adding a stage, so wait until that stage has started. It will exit
            // immediately, because the pipeline has ended.
            thread::sleep(Duration::from_micros(50));
        }
        memory.cold().control.wait_for_end(None);
        Self::of(&mut memory.registry().members)
    }

    /// Returns the handlers of stages whose threads have ended.
    pub(super) fn of(members: &mut [Member]) -> Self {
        let take = |member: &mut Member| (member.name, member.handlers.drain(..).map(Slot::take).collect());
        Self(members.iter_mut().filter(|member| !member.poller).map(take).collect())
    }

    /// Takes the handler of the stage with this name. Returns `None` if the handler has another type, or was
    /// taken before. For a pool, use [`take_workers`](Self::take_workers).
    pub fn take<H: Any>(&mut self, name: &str) -> Option<H> {
        if self.0.get(name)?.len() != 1 {
            return None;
        }
        self.take_workers(name)?.pop()
    }

    /// Takes the handlers of the pool with this name, in the order of its workers. Returns `None` if they
    /// have another type, or were taken before.
    pub fn take_workers<H: Any>(&mut self, name: &str) -> Option<Vec<H>> {
        if !self.0.get(name)?.iter().all(|worker| worker.is::<H>()) {
            return None;
        }
        let workers = self.0.remove(name)?;
        Some(workers.into_iter().filter_map(|worker| worker.downcast().ok()).map(|worker| *worker).collect())
    }

    /// The names of the stages whose handlers weren't taken yet.
    pub fn names(&self) -> impl Iterator<Item = &'static str> + '_ {
        self.0.keys().copied()
    }
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handlers").field(&self.0.keys()).finish()
    }
}
