//! Decides which threads a service's ring gets, where they run, and how they wait.
//!
//! With too few cores, the feeder's thread is also the host of stages that would otherwise have their own
//! threads. A thread of the declaration is named by the index of its first stage's progress word.

use std::sync::mpsc::{Sender, channel};
use std::thread;

use disruptor_engine::WaitStrategy;
use disruptor_pipeline::__private::{Guests, Host, HostWork, Pipeline, RingMemory, Single, StageSet, Wait};
use disruptor_pipeline::producers::Producer;
use disruptor_pipeline::wait::{Blocking, Idle, PhasedBackoff};

use super::wiring::{Launched, Wiring};
use crate::base::declaration::{Declaration, workers_of};
use crate::base::failure::Failure;
use crate::base::slot::Slot;
use crate::ring::placement::Placement;

pub(crate) type MemoryOf<E, const N: usize, const COUNT: usize> = RingMemory<Slot<E>, Single, N, COUNT>;

/// The threads of a declaration.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The first stage of each thread that has no `core` option.
    pub unpinned: &'static [usize],
    /// True if the declaration has the setting `cores`.
    pub has_cores: bool,
    /// The progress words of the threads that the feeder can run itself. It is empty if the declaration
    /// asks for threads.
    pub fusable: &'static [usize],
    /// The progress word of `replicate`, if a stage doesn't wait for it.
    pub replicate: Option<usize>,
}

/// The wait strategy of a service that declares none.
#[derive(Clone, Copy, Debug)]
pub struct ConfiguredWait(Option<WaitStrategy>);

impl Wait for ConfiguredWait {
    const BLOCKS: bool = true;
    const MAY_BE_GUEST: bool = true;

    /// Follows the configured strategy. By default it spins, yields, and then parks without a timeout, so
    /// that an idle service uses no CPU.
    fn idle(&mut self, polls: u32) -> Idle {
        const SPINS: u32 = 100;
        const YIELDS: u32 = 20;
        match self.0 {
            Some(configured) => configured.idle(polls),
            None => PhasedBackoff::before(Blocking::default()).phases(SPINS, YIELDS).idle(polls),
        }
    }

    /// Whether the strategy yields its core to other threads before it sleeps or parks. The default does.
    fn gives_way(&self) -> bool {
        matches!(self.0, None | Some(WaitStrategy::PhasedBackoff | WaitStrategy::Yielding))
    }

    fn name(&self) -> String {
        self.0.map_or_else(|| "PhasedBackoff<Blocking>".to_owned(), |wait| format!("{wait:?}"))
    }
}

/// Returns the wait strategy of a service that declares none.
#[must_use]
pub fn default_wait<D: Declaration>(wiring: &Wiring<D>) -> ConfiguredWait {
    ConfiguredWait(wiring.placement.wait)
}

/// Starts a ring in one process.
///
/// # Errors
/// Fails if a thread can't start, or can't be pinned.
pub fn launch<D, S, I, W, const N: usize, const COUNT: usize>(
    wiring: &Wiring<D>,
    pipeline: Pipeline<S, I, Slot<D::Event>, Single, W, N, COUNT>,
    layout: Layout,
) -> Result<Launched<D>, Failure>
where
    D: Declaration,
    S: StageSet<MemoryOf<D::Event, N, COUNT>, W, Pollers = ()> + 'static,
    I: FnMut() -> Slot<D::Event>,
    W: Wait,
    Producer<(MemoryOf<D::Event, N, COUNT>, S::Gates, W, S::First)>: Send + 'static,
{
    // Each worker of a stage has its own thread.
    let unpinned_threads = layout.unpinned.iter().copied().map(workers_of::<D>).sum();
    // If the feeder also runs stages, `feeder_thread` starts with the ring's threads, and waits until it gets
    // the feeder's loop through `feeder_sender`.
    let Placed { feeder_thread, feeder_sender, cores } =
        assign_threads(&wiring.placement, layout, unpinned_threads, D::NAME);
    let pipeline = if cores.is_empty() { pipeline } else { pipeline.cores(cores) };
    let launched = Launched::new(pipeline.spawn_hosted(feeder_thread))?;
    Ok(Launched { feeder_sender, replicate: layout.replicate, ..launched })
}

struct Placed {
    /// The feeder's thread if it runs any stage, and the way to give it its work.
    feeder_thread: Option<Host>,
    feeder_sender: Option<Sender<HostWork>>,
    /// The cores of the other threads.
    cores: Vec<usize>,
}

/// Decides which stages the feeder runs itself, and which cores the other threads get. The result has a
/// `feeder_thread` only if the feeder runs any stage.
fn assign_threads(placement: &Placement, layout: Layout, unpinned_threads: usize, name: &str) -> Placed {
    let machine_cores = thread::available_parallelism().map_or(1, usize::from);
    // With too few cores, the feeder takes over all threads that it can run.
    let taken_over =
        if placement.has_cores_for(unpinned_threads, machine_cores) { &[] } else { layout.fusable };
    let cores = cores_of_other_threads(placement, layout, unpinned_threads - taken_over.len());
    let feeder_words: Vec<_> = layout.replicate.iter().chain(taken_over).copied().collect();
    if feeder_words.is_empty() {
        return Placed { feeder_thread: None, feeder_sender: None, cores };
    }
    // The first listed core is the feeder's.
    let feeder_core = placement.cores.first().copied();
    let (sender, receiver) = channel::<HostWork>();
    // The thread does nothing until it gets the feeder's loop. If the run fails to start, the sender is
    // dropped, and the thread ends.
    let work = Box::new(move |guests: &mut Guests<'_>| {
        if let Ok(feeder_loop) = receiver.recv() {
            feeder_loop(guests);
        }
    });
    let host = Host { name: format!("{name}/feeder"), core: feeder_core, words: feeder_words, work };
    Placed { feeder_thread: Some(host), feeder_sender: Some(sender), cores }
}

/// Returns a core for each of `threads` threads, from the cores that `placement` lists after the feeder's.
/// Returns no cores if too few are listed, or if the declaration sets `cores` itself.
fn cores_of_other_threads(placement: &Placement, layout: Layout, threads: usize) -> Vec<usize> {
    let Some((_feeder_core, other_cores)) = placement.cores.split_first() else { return Vec::new() };
    if layout.has_cores || other_cores.len() < threads {
        return Vec::new();
    }
    other_cores[..threads].to_vec()
}
