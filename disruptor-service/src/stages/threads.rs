//! Decides which threads a service's ring gets, where they run, and how they wait.

use std::sync::mpsc::{Sender, channel};
use std::thread;

use disruptor_engine::WaitStrategy;
use disruptor_pipeline::__private::{Guests, Host, HostWork, Pipeline, RingMemory, Single, StageSet, Wait};
use disruptor_pipeline::producers::Producer;
use disruptor_pipeline::wait::{Blocking, Idle, PhasedBackoff};

use super::wiring::{Launched, Wiring};
use crate::base::declaration::Declaration;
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

    /// By default it parks without a timeout, so that an idle service uses no CPU.
    fn idle(&mut self, polls: u32) -> Idle {
        let default = || PhasedBackoff::before(Blocking::default()).phases(100, 20).idle(polls);
        self.0.map_or_else(default, |wait| wait.idle(polls))
    }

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
    // The collector and `clear` follow the user's stages.
    let workers = |stage: &usize| D::STAGES.get(*stage).map_or(1, |info| info.workers);
    let unpinned = layout.unpinned.iter().map(workers).sum();
    let (host, sender, cores) = place(&wiring.placement, layout, unpinned, D::NAME);
    let host_sender = host.is_some().then_some(sender);
    let pipeline = if cores.is_empty() { pipeline } else { pipeline.cores(cores) };
    let launched = Launched::new(pipeline.spawn_hosted(host))?;
    Ok(Launched { host: host_sender, replicate: layout.replicate, ..launched })
}

/// Returns the feeder's thread if it runs any stage, the way to give it its work, and the cores of the other
/// threads.
fn place(
    placement: &Placement,
    layout: Layout,
    unpinned: usize,
    name: &str,
) -> (Option<Host>, Sender<HostWork>, Vec<usize>) {
    let machine_cores = thread::available_parallelism().map_or(1, usize::from);
    let fused = if placement.has_cores_for(unpinned, machine_cores) { &[] } else { layout.fusable };
    let others = placement.cores.get(1..).unwrap_or_default();
    let cores = others.get(..unpinned - fused.len()).filter(|_| !layout.has_cores).unwrap_or_default();
    let words: Vec<_> = layout.replicate.iter().chain(fused).copied().collect();
    let (sender, receiver) = channel::<HostWork>();
    // If the run fails to start, no work arrives.
    let work = Box::new(move |guests: &mut Guests<'_>| receiver.recv().map_or((), |work| work(guests)));
    let (name, core) = (format!("{name}/feeder"), placement.cores.first().copied());
    ((!words.is_empty()).then_some(Host { name, core, words, work }), sender, cores.to_vec())
}
