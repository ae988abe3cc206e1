//! Starts a service's pipeline on a ring in shared memory.

use std::marker::PhantomData;
use std::mem::offset_of;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use disruptor_ipc::{OnDeath, Options, Processes, Shape, Shareable};
use disruptor_pipeline::__private::{Pipeline, Single, StageSet, Wait};
use disruptor_pipeline::producers::Producer;
use disruptor_pipeline::{Batch, Topology};

use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::{Header, Slot};
use crate::ring::link::downlink::{Link, Links, process_gone, status};
use crate::ring::link::message::{Down, Start};
use crate::ring::link::{Role, STOP_POLL_INTERVAL, stopping};
use crate::ring::ports::Ports;
use crate::stages::threads::MemoryOf;
use crate::stages::wiring::{Feed, Launched, Wiring};

// SAFETY: the header contains only numbers, and the rest of the slot is the event, which is `Shareable`.
unsafe impl<E: Shareable> Shareable for Slot<E> {
    fn takes_any_bits(field: Option<&str>) -> bool {
        E::takes_any_bits(field)
    }

    fn describe(shape: &mut Shape, name: &str, at: usize) {
        shape.add::<Header>("service", "header", at);
        E::describe(shape, name, at + offset_of!(Self, event));
    }

    unsafe fn is_valid(place: *const Self) -> bool {
        // SAFETY: the caller upholds the same contract for the whole slot.
        unsafe { E::is_valid(&raw const (*place).event) }
    }
}

/// Starts the pipeline of a service whose events have the type `E`. If `E` isn't [`Shareable`], rustc finds
/// the methods of [`NotShareable`] instead of the inherent methods.
#[doc(hidden)]
pub struct Starter<E>(pub PhantomData<E>);

/// The methods of a [`Starter`] for events that processes can't share.
pub trait NotShareable: Sized {
    /// Returns false, because the event isn't `Shareable`. Its stages must all run in one process.
    fn disruptor_is_shareable(self) -> bool {
        false
    }

    /// Never called: if a service's event isn't `Shareable`, the service refuses to start with a stage that
    /// is `Elsewhere`.
    fn disruptor_share<D: Declaration, P>(self, _: &mut Wiring<D>, _: P) -> Result<Launched<D>, Failure> {
        unreachable!("the event isn't `Shareable`")
    }
}

impl<E> NotShareable for Starter<E> {}

impl<E: Shareable> Starter<E> {
    /// Returns true, because the event is `Shareable`. Its stages may run in other processes.
    #[must_use]
    pub fn disruptor_is_shareable(self) -> bool {
        true
    }

    /// Creates the ring or attaches to it, and starts the stages of this process.
    pub fn disruptor_share<D, S, I, W, const N: usize, const COUNT: usize>(
        self,
        wiring: &mut Wiring<D>,
        pipeline: Pipeline<S, I, Slot<E>, Single, W, N, COUNT>,
    ) -> Result<Launched<D>, Failure>
    where
        D: Declaration<Event = E>,
        S: StageSet<MemoryOf<E, N, COUNT>, W, Pollers = ()> + 'static,
        I: FnMut() -> Slot<E>,
        W: Wait,
        Producer<(MemoryOf<E, N, COUNT>, S::Gates, W, S::First)>: Send + 'static,
    {
        match wiring.role.take() {
            // No other process takes part, so an ordinary ring is enough.
            None => Launched::new(pipeline.spawn()),
            Some(Role::Main { ring, links, is_stopping }) => {
                // Replace an earlier ring of this name even if stage processes still use it. They keep that
                // ring until they are told to detach.
                let options = ring_options(&ring, wiring, pipeline.topology()).replace();
                let created = pipeline.create(options).map_err(Failure::storage)?;
                let launched = Launched::new(Ok(created))?;
                attach_stage_processes(launched, wiring, &ring, links, &is_stopping)
            }
            Some(Role::Stages { ring }) => {
                let options = ring_options(&ring, wiring, pipeline.topology());
                let running = pipeline.attach(options).map_err(attach_failure)?;
                let monitor = running.monitor();
                let join = Box::new(move |timeout| drop(running.halt_within(timeout)));
                let feed = Box::new(NoProducer);
                Ok(Launched { feed, monitor, join, feeder_sender: None, replicate: None })
            }
        }
    }
}

/// Returns the options with which this process opens the shared ring. They name the stages that run here, and
/// make the run end if any process dies.
fn ring_options<D: Declaration>(ring: &str, wiring: &Wiring<D>, topology: &Topology) -> Options {
    // The user's stages have the lowest indices. The service's internal stages follow, and always run in the
    // main process.
    let is_here = |stage: usize| {
        if stage < D::STAGES.len() {
            !wiring.stages_elsewhere.contains(&stage)
        } else {
            !wiring.ports.is_stage_process()
        }
    };
    let all_stages = topology.stages;
    let mut options = Options::new(ring)
        .stages((0..all_stages.len()).filter(|&index| is_here(index)).map(|index| all_stages[index].name))
        .on_producer_death(OnDeath::End);
    for stage in all_stages {
        options = options.on_death(stage.name, OnDeath::End);
    }
    options
}

/// Converts the error of a stage process that can't attach to the ring.
fn attach_failure(error: disruptor_ipc::Error) -> Failure {
    use disruptor_ipc::Error::{Differs, Ended, NoRing, NotARing, OtherUser, Owned};
    let kind = match error {
        // The ring belongs to another build or another user, so use `Version`. Only that kind makes the stage
        // process give up. After any other kind, it tells the main process, and tries again.
        Differs { .. } | NotARing { .. } | OtherUser { .. } => FailureKind::Version,
        Ended { .. } | Owned { .. } => FailureKind::Process,
        NoRing { .. } => {
            return Failure::storage(format!("{error}; all processes of a service must share `/dev/shm`"));
        }
        _ => FailureKind::Storage,
    };
    Failure::new(kind, error)
}

/// Tells the stage processes to attach to the new ring, and waits until they are ready. If that fails, this
/// halts the ring.
///
/// Returns the ring with a `join` that also closes the `links` to the stage processes.
fn attach_stage_processes<D: Declaration>(
    Launched { feed, monitor, join: join_ring, .. }: Launched<D>,
    wiring: &Wiring<D>,
    ring: &str,
    links: Vec<Arc<Link>>,
    is_stopping: &dyn Fn() -> bool,
) -> Result<Launched<D>, Failure> {
    let ports = Arc::clone(&wiring.ports);
    ports.peers.get_or_init(|| Arc::new(Links(links.clone())));
    // A failure is recorded in `ports`, where `wait_until_ready` finds it.
    let mut threads = Vec::new();
    for link in &links {
        let started = send_states_and_start(link, ring, wiring);
        if let Err(failure) = started.and_then(|()| spawn_link_threads(link, wiring, &mut threads)) {
            wiring.ports.fail(failure);
        }
    }
    let ready = wait_until_ready(&links, &ports, is_stopping);
    let join: Box<dyn FnOnce(Duration)> = Box::new(move |timeout| {
        announce_stop(&ports, &links);
        join_ring(timeout);
        close_links(&ports, &links, threads);
    });
    if let Err(failure) = ready {
        // Halt the stages without waiting. No slot has been published yet, and a stage whose process is
        // missing would never finish.
        join(Duration::ZERO);
        return Err(failure);
    }
    Ok(Launched { feed, monitor, join, feeder_sender: None, replicate: None })
}

fn spawn_link_threads<D: Declaration>(
    link: &Arc<Link>,
    wiring: &Wiring<D>,
    threads: &mut Vec<JoinHandle<()>>,
) -> Result<(), Failure> {
    if let Some(lease) = wiring.ports.signals.lease() {
        let link = Arc::clone(link);
        let thread = thread::Builder::new().name(format!("{}/lease", D::NAME));
        threads.push(thread.spawn(move || link.serve_lease(&lease)).map_err(Failure::storage)?);
    }
    let link = Arc::clone(link);
    let ports = Arc::clone(&wiring.ports);
    let thread = thread::Builder::new().name(format!("{}/link", D::NAME));
    threads.push(thread.spawn(move || link.run(&ports)).map_err(Failure::storage)?);
    Ok(())
}

/// Tells the stages of all processes that the run stops. An effect that is waiting for the leader must stop
/// waiting, or the ring can't drain.
fn announce_stop(ports: &Ports, links: &[Arc<Link>]) {
    ports.is_stopping.set(true);
    // The status includes the flag that was just set. A link that fails to send it is ignored.
    for link in links {
        drop(link.send(&Down::Status(status(ports)), &[]));
    }
}

/// Receives the stage processes' last data into `ports`, closes their links, and waits for the links'
/// threads.
fn close_links(ports: &Ports, links: &[Arc<Link>], threads: Vec<JoinHandle<()>>) {
    ports.receive_from_stage_processes();
    for link in links {
        link.close();
    }
    // A thread that panicked has already printed its message.
    for thread in threads {
        drop(thread.join());
    }
}

/// Waits until every stage process has reported that it is ready. Fails if the run fails first, or if the
/// service is told to stop.
fn wait_until_ready(
    links: &[Arc<Link>],
    ports: &Ports,
    is_stopping: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    loop {
        if let Some(failure) = ports.failure() {
            return Err(failure);
        }
        if is_stopping() {
            return Err(stopping());
        }
        if links.iter().all(|link| link.is_ready.get()) {
            return Ok(());
        }
        // A failure or a ready process ends this wait early. The timeout is for checking `is_stopping`.
        ports.signals.supervisor.wait(STOP_POLL_INTERVAL);
    }
}

/// Sends a stage process the saved states of its stages, and tells it to attach to the ring.
fn send_states_and_start<D: Declaration>(link: &Link, ring: &str, wiring: &Wiring<D>) -> Result<(), Failure> {
    let runs_name = |name: &str| link.stages.iter().any(|stage| D::STAGES[*stage].name == name);
    let runs_id =
        |id: &str| wiring.basis.manifest.stages.iter().any(|stage| stage.id == id && runs_name(&stage.name));
    for saved in wiring.states.iter().filter(|saved| runs_id(&saved.stage)) {
        link.send(&Down::Saved { stage: saved.stage.clone() }, &saved.bytes)
            .map_err(|error| process_gone(link, &error))?;
    }
    let start = Start {
        ring: ring.to_owned(),
        stages: link.stages.clone(),
        basis: wiring.basis.clone(),
        status: status(&wiring.ports),
        needs_lease: wiring.ports.signals.lease().is_some(),
    };
    link.send(&Down::Start(Box::new(start)), &[]).map_err(|error| process_gone(link, &error))
}

/// A stage process publishes nothing.
struct NoProducer;

impl<E> Feed<E> for NoProducer {
    fn publish(&mut self, _: usize, _: &mut dyn FnMut(Batch<'_, Slot<E>>)) -> bool {
        false
    }

    fn free_slots(&self) -> usize {
        0
    }

    fn change_free_slots(&mut self, _: usize, _: &[usize], _: fn(&mut Slot<E>)) -> bool {
        false
    }
}
