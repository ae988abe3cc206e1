//! A stage process: joins each run of the main process, with fresh clones of its handlers.

use std::io::{self, BufReader, Read};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use super::query::queue_query;
use crate::base::declaration::Declaration;
use crate::base::error::Error;
use crate::base::failure::{Failure, FailureKind};
use crate::base::sync::catch_panic;
use crate::config::Config;
use crate::ring::effect_port::EffectPort;
use crate::ring::lease::Lease;
use crate::ring::link::Role;
use crate::ring::link::message::{self, Down, Hello, Start, Status, Up};
use crate::ring::link::socket::connect;
use crate::ring::link::uplink::Uplink;
use crate::ring::parts::{FrozenState, Part};
use crate::ring::ports::{Peers, Ports};
use crate::ring::side_run::STUCK_HALT_TIMEOUT;
use crate::setup::builder::Builder;
use crate::snapshot::Saved;
use crate::stages::wiring::{Launched, Wiring};

/// How often a stage process retries connecting to the main process.
const CONNECT_INTERVAL: Duration = Duration::from_millis(25);

/// How long the stages get to finish their batches when a run ends.
const HALT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often this process reports an effect's progress within a batch. Without these reports, the main
/// process would take a slow effect for a stuck one. It would also repeat the calls that a stuck effect has
/// already finished.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The size of the pieces in which a state is sent. The stages can send their outputs between two pieces.
const CHUNK_BYTES: usize = 64 << 10;

/// What a stage process offers, and where.
struct Offer<'a> {
    directory: &'a Path,
    hello: Hello,
}

/// Stages in other processes. These methods need the feature `processes`, and Linux.
impl<D: Declaration> Builder<D> {
    /// Runs only these stages in this process. Other processes must run the remaining stages, as if their
    /// handlers were [`Elsewhere`](crate::Elsewhere). Use this to move a stage whose handler is written
    /// inline in the declaration, or to use the same program for every process.
    pub fn stages<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.config.only_stages = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the directory that the stage processes pass to [`run_stages`](Self::run_stages). The directory
    /// must exist. The default is the directory that you pass to [`start`](Self::start). There is no default
    /// if a server hosts the service. Each service needs its own directory.
    pub fn socket_directory(mut self, directory: impl AsRef<Path>) -> Self {
        self.config.directory = Some(directory.as_ref().to_owned());
        self
    }

    /// Runs stages for the service that another process [starts](Self::start) in this directory. This process
    /// takes each stage for which it has a handler, unless the stage already has a process.
    ///
    /// This method waits for the main process, and rejoins it after every recovery. It returns only if there
    /// is an error. To stop the stages, terminate this process in any way you like. That is safe, because the
    /// main process owns the log and the snapshots.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if this process has no stage to run, if it isn't allowed to use the
    /// directory, or if the main process has a different declaration or [version](Self::version).
    pub fn run_stages(self, directory: impl AsRef<Path>) -> Result<(), Error> {
        let directory = directory.as_ref();
        let rejected = |reason| Error::Rejected { reason };
        // The ring is in shared memory, so its event must be a type that processes can share.
        self.recipe.places.require_shareable().map_err(rejected)?;
        let elsewhere = self.recipe.places.elsewhere(D::STAGES, &self.config).map_err(rejected)?;
        let stages: Vec<_> = (0..D::STAGES.len()).filter(|stage| !elsewhere.contains(stage)).collect();
        if stages.is_empty() {
            return Err(rejected(
                "this process has no stage to run: pass a handler instead of `Elsewhere`".into(),
            ));
        }
        let hello = Hello { build: message::describe_build::<D>(self.config.version), stages };
        let forever = || true;
        self.join_runs(&Offer { directory, hello }, &forever).map_err(rejected)
    }

    /// Takes part in one run of the service after the other, with a new connection to the main process for
    /// each run. Checks `goes_on` before each attempt to connect, and returns `Ok` once it is false.
    fn join_runs(&self, offer: &Offer<'_>, goes_on: &dyn Fn() -> bool) -> Result<(), String> {
        while goes_on() {
            match connect(offer.directory) {
                Ok(stream) => self.join_one_run(&stream, offer)?,
                Err(error) if is_temporary(&error) => {}
                Err(error) => {
                    return Err(format!("cannot connect to {}: {error}", offer.directory.display()));
                }
            }
            thread::sleep(CONNECT_INTERVAL);
        }
        Ok(())
    }

    /// Offers this process's stages to the main process. Runs the accepted stages until the connection
    /// closes.
    fn join_one_run(&self, stream: &UnixStream, offer: &Offer<'_>) -> Result<(), String> {
        let mut reader = BufReader::new(stream);
        let mut states = Vec::new();
        // Ignore a write error, because the read below then fails too.
        drop(message::write(stream, &offer.hello, &[]));
        loop {
            match message::read(&mut reader) {
                // The saved states from the snapshot arrive first, and then `Start`.
                Ok((Down::Saved { stage }, bytes)) => states.push(Saved { stage, bytes }),
                Ok((Down::Start(start), _)) => return self.run_accepted(offer, reader, *start, states),
                Ok((Down::Refused { build }, _)) => {
                    let own = &offer.hello.build;
                    return Err(format!(
                        "the service runs {build}, but this process has {own}: use the same build for both"
                    ));
                }
                // The connection has closed, or the message is unexpected. `join_runs` connects again.
                _ => return Ok(()),
            }
        }
    }

    /// Runs the stages that the main process has accepted from `offer`, until the service's current run ends.
    /// A stage's failure is reported to the main process. `Err` means that this process must give up.
    fn run_accepted(
        &self,
        offer: &Offer<'_>,
        reader: BufReader<&UnixStream>,
        start: Start,
        states: Vec<Saved>,
    ) -> Result<(), String> {
        let stream = *reader.get_ref();
        let (sender, parts) = channel();
        // The main process stores the effects' positions, so this process keeps them only in memory.
        let effects = EffectPort::unstored::<D>();
        let (sessions, signals) = (Default::default(), Arc::default());
        let ports = Arc::new(Ports::new::<D>(effects, sessions, signals, sender));
        let writer = stream.try_clone().map_err(|error| format!("cannot duplicate a socket: {error}"))?;
        let uplink = Arc::new(Uplink::new(writer, &ports));
        ports.peers.get_or_init(|| Arc::clone(&uplink) as _);
        copy_status(&start.status, &ports);
        if start.needs_lease {
            let uplink = Arc::clone(&uplink);
            ports.signals.set_lease(Some(Lease::new(Arc::new(move || uplink.renew_lease()))));
        }
        let has_effect = ports.effects.iter().any(|effect| start.stages.contains(&effect.stage));
        let interval = if has_effect { PROGRESS_INTERVAL } else { Duration::MAX };
        let launched = match self.launch_accepted(start, states, &ports) {
            Ok(launched) => launched,
            // `Version` means that this process doesn't fit the service, for example because it expects a
            // different ring. Every later run would fail too.
            Err(failure) if failure.kind == FailureKind::Version => return Err(failure.reason),
            Err(failure) => {
                uplink.tell(&ports, &Up::Failed(failure), &[]);
                return Ok(());
            }
        };
        thread::scope(|scope| {
            Self::spawn_part_sender(scope, parts, &uplink, &ports, interval);
            let outcome = self.handle_messages(scope, offer, reader, &uplink, &ports);
            end_run(stream, &uplink, &ports, launched.join);
            outcome
        })
    }

    /// Creates and starts the stages that the main process has accepted. A panic becomes a failure.
    fn launch_accepted(
        &self,
        start: Start,
        states: Vec<Saved>,
        ports: &Arc<Ports>,
    ) -> Result<Launched<D>, Failure> {
        let mut wiring = Wiring::new(Arc::clone(ports), start.basis, states, &self.config);
        wiring.stages_elsewhere =
            (0..D::STAGES.len()).filter(|stage| !start.stages.contains(stage)).collect();
        wiring.role = Some(Role::Stages { ring: start.ring });
        let caught = catch_panic(|| (self.recipe.launch)(&mut wiring));
        drop(wiring);
        caught.unwrap_or_else(|panic| Err(Failure::storage(format!("creating the stages {panic}"))))
    }

    /// Starts the thread that forwards the stages' `parts` of snapshots to the main process. Then tells the
    /// main process that this process is ready, or why the thread couldn't start.
    fn spawn_part_sender<'scope>(
        scope: &'scope thread::Scope<'scope, '_>,
        parts: Receiver<Part>,
        uplink: &'scope Uplink,
        ports: &'scope Ports,
        interval: Duration,
    ) {
        let thread = thread::Builder::new().name(format!("{}/snapshots", D::NAME));
        match thread.spawn_scoped(scope, move || send_parts(&parts, uplink, ports, interval)) {
            Ok(_) => uplink.tell(ports, &Up::Ready, &[]),
            Err(error) => uplink.tell(ports, &Up::Failed(Failure::storage(error)), &[]),
        }
    }

    /// Acts on the main process's messages until the run ends.
    ///
    /// If this run becomes a side run, a new run takes over the other work, and this process must serve both.
    fn handle_messages<'scope>(
        &'scope self,
        scope: &'scope thread::Scope<'scope, '_>,
        offer: &Offer<'_>,
        mut reader: BufReader<&'scope UnixStream>,
        uplink: &'scope Arc<Uplink>,
        ports: &'scope Arc<Ports>,
    ) -> Result<(), String> {
        while !ports.is_side_run() {
            if !handle_next(&self.config, &mut reader, uplink, ports) {
                return Ok(());
            }
        }
        // The main process has set this run aside for a stuck effect, and starts another one. So serve this
        // run from a new thread, and join the new runs until it ends. They clone the handlers, which needn't
        // be `Sync`, so they must stay on this thread.
        let config = &self.config;
        let thread = thread::Builder::new().name(format!("{}/side-run", D::NAME));
        match thread.spawn_scoped(scope, move || while handle_next(config, &mut reader, uplink, ports) {}) {
            Ok(side_thread) => self.join_runs(offer, &|| !side_thread.is_finished()),
            Err(error) => {
                uplink.tell(ports, &Up::Failed(Failure::storage(error)), &[]);
                Ok(())
            }
        }
    }
}

/// Closes a run's connection, and stops its stages and its `send_parts` thread. `join_stages` waits for the
/// stages, up to a timeout.
fn end_run(stream: &UnixStream, uplink: &Uplink, ports: &Ports, join_stages: impl FnOnce(Duration)) {
    ports.is_stopping.set(true);
    drop(stream.shutdown(Shutdown::Both));
    // A stage may be waiting for a caller's identity or for a lease from the main process. The connection is
    // closed, so neither will arrive. Wake the stage.
    ports.identities.close();
    uplink.lease_answers.close();
    // The main process, unless it has died, has already waited for a side run's stages. So wait only briefly
    // here.
    join_stages(if ports.is_side_run() { STUCK_HALT_TIMEOUT } else { HALT_TIMEOUT });
    ports.send_snapshot_part(Part::StopThread);
}

/// Returns true if the main process isn't running, or doesn't need any stage at the moment.
fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, Interrupted, NotFound};
    matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | Interrupted)
}

/// Waits for a message of the main process, and acts on it. Returns false if the run has ended.
fn handle_next(config: &Config, reader: impl Read, uplink: &Arc<Uplink>, ports: &Arc<Ports>) -> bool {
    match message::read(reader) {
        Ok((Down::Status(status), _)) => copy_status(&status, ports),
        Ok((Down::Identity(identity), _)) => _ = ports.identities.push(identity),
        Ok((Down::Lease(time_left), _)) => uplink.lease_answers.push(time_left),
        Ok((Down::Ask { id, worker, name }, query)) => {
            queue_query(config, uplink, ports, id, worker, &name, query);
        }
        // The connection has closed, or the message is valid only before a run starts.
        Ok((Down::Refused { .. } | Down::Saved { .. } | Down::Start(_), _)) | Err(_) => {
            // If an effect is stuck in a batch and resumes later, this flag makes it stop. The next run
            // repeats that batch.
            ports.has_ended.set(true);
            return false;
        }
    }
    true
}

fn copy_status(status: &Status, ports: &Ports) {
    for (effect, (position, is_unknown_to_leader)) in ports.effects.iter().zip(&status.effects) {
        effect.advance(*position);
        effect.is_unknown_to_leader.set(*is_unknown_to_leader);
    }
    ports.signals.leads.set(status.leads);
    ports.is_live.set(status.is_live);
    ports.has_side_run.set(status.has_side_run);
    if status.is_aside {
        // Only the main process needs the progress of a side run.
        let dummy_progress = || 0;
        ports.side_run.set_aside(dummy_progress);
    }
    if status.is_stopping {
        ports.is_stopping.set(true);
    }
}

/// Forwards the stages' `parts` of snapshots to the main process, until the run ends. Whenever no part comes
/// for `interval`, this reports the effects' progress instead.
fn send_parts(parts: &Receiver<Part>, uplink: &Uplink, ports: &Ports, interval: Duration) {
    loop {
        match parts.recv_timeout(interval) {
            Ok(Part::State(FrozenState { worker, encode, pause })) => {
                let encoded = encode();
                // Serializing here keeps the work off the stages' threads.
                for chunk in encoded.as_deref().unwrap_or_default().chunks(CHUNK_BYTES) {
                    uplink.tell(ports, &Up::StateChunk { worker }, chunk);
                }
                uplink.tell(ports, &Up::State { worker, pause, error: encoded.err() }, &[]);
            }
            Ok(Part::Effect { effect, has_unfinished_batch: is_in_batch }) => {
                uplink.tell(ports, &Up::Effect { effect, is_in_batch }, &[])
            }
            Err(RecvTimeoutError::Timeout) => {
                // The changes in `ports` include the effects' positions. Ignore an error: the thread that
                // reads from the connection then ends the run.
                drop(uplink.send_changes(ports));
            }
            // The only other part that comes is `Part::StopThread`, from `end_run`.
            Ok(_) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
