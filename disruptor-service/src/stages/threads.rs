//! Decides which threads a service's ring gets, where they run, and how they wait.
//!
//! The *feeder* is the thread that reads the service's log into the ring. With too few cores, it also runs
//! stages that would otherwise have their own threads. The runtime calls such a thread a *host*, and those
//! stages its *guests*. A thread of the declaration is named by the index of its first stage's progress word.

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
    // Count the threads that have no `core` option. Each worker of a stage has its own thread.
    let unpinned_threads = layout.unpinned.iter().copied().map(workers_of::<D>).sum();
    // If the feeder runs any stage, the ring spawns the feeder's thread too, as `host`. That thread waits
    // until the feeder's loop is sent to it through `host_sender`.
    let Placed { host, host_sender, cores } =
        assign_threads(&wiring.placement, layout, unpinned_threads, D::NAME);
    let pipeline = if cores.is_empty() { pipeline } else { pipeline.cores(cores) };
    let launched = Launched::new(pipeline.spawn_hosted(host))?;
    Ok(Launched { host: host_sender, replicate: layout.replicate, ..launched })
}

struct Placed {
    /// The feeder's thread if it runs any stage, and the way to give it its work.
    host: Option<Host>,
    host_sender: Option<Sender<HostWork>>,
    /// The cores of the other threads.
    cores: Vec<usize>,
}

/// Decides which stages the feeder runs itself, and which cores the other threads get. `unpinned` is the
/// number of threads without a `core` option.
fn assign_threads(placement: &Placement, layout: Layout, unpinned: usize, name: &str) -> Placed {
    let taken_over = threads_taken_over(placement, layout, unpinned);
    let cores = cores_of_other_threads(placement, layout, unpinned - taken_over.len());
    // The feeder advances the progress words of the threads that it takes over. It also advances that of
    // `replicate`, if the layout has one. That stage only marks which entries are committed.
    let feeder_words: Vec<_> = layout.replicate.iter().chain(taken_over).copied().collect();
    if feeder_words.is_empty() {
        return Placed { host: None, host_sender: None, cores };
    }
    // The first listed core is the feeder's.
    let feeder_core = placement.cores.first().copied();
    let (host, sender) = feeder_host(name, feeder_core, feeder_words);
    Placed { host: Some(host), host_sender: Some(sender), cores }
}

/// Returns the threads whose work the feeder takes over, each named by its progress word. `unpinned` is the
/// number of threads without a `core` option. If each of them can have its own core, the feeder takes over
/// none. Otherwise it takes over all that it is able to run, which `layout.fusable` lists.
fn threads_taken_over(placement: &Placement, layout: Layout, unpinned: usize) -> &'static [usize] {
    let machine_cores = thread::available_parallelism().map_or(1, usize::from);
    if placement.has_cores_for(unpinned, machine_cores) { &[] } else { layout.fusable }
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

/// Describes the feeder's thread, which runs the stages with these progress words. The thread waits until the
/// returned sender gives it its work.
fn feeder_host(name: &str, core: Option<usize>, words: Vec<usize>) -> (Host, Sender<HostWork>) {
    let (sender, receiver) = channel::<HostWork>();
    let work = Box::new(move |guests: &mut Guests<'_>| {
        // If the service's run fails to start, the sender is dropped, and the thread ends.
        if let Ok(feeder_loop) = receiver.recv() {
            feeder_loop(guests);
        }
    });
    (Host { name: format!("{name}/feeder"), core, words, work }, sender)
}
