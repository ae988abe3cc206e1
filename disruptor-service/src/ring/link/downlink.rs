//! The main process's end of the connection to a stage process.
//!
//! Each process has its own ports, and the messages on the connection keep them in sync.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::{self, Read};
use std::net::Shutdown;
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_journal::Sequence;

use super::lease::Requests;
use super::message::{self, Down, QueryError, Status, Up};
use super::socket::wait_until_readable;
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::Identity;
use crate::base::relaxed::Flag;
use crate::base::sync::lock;
use crate::handler::follow_up::FollowUpCall;
use crate::ring::lease::Lease;
use crate::ring::parts::{FrozenState, Part};
use crate::ring::ports::{Peers, Ports};

/// How often a replica that isn't live sends the effects' positions to the stage process, if the positions
/// have changed.
const STATUS_INTERVAL: Duration = Duration::from_millis(5);

/// Takes a query's outcome, and its encoded result.
pub(crate) type Complete = Box<dyn FnOnce(Result<Sequence, QueryError>, &[u8]) + Send>;

/// The links to all stage processes of a run.
pub(crate) struct Links(pub(crate) Vec<Arc<Link>>);

impl Links {
    /// Returns the link to the process that runs this stage.
    pub(crate) fn of(&self, stage: usize) -> Option<&Arc<Link>> {
        self.0.iter().find(|link| link.stages.contains(&stage))
    }
}

impl Peers for Links {
    fn is_stage_process(&self) -> bool {
        false
    }

    fn receive(&self, ports: &Ports) {
        for link in &self.0 {
            link.receive(ports);
        }
    }

    fn send_identity(&self, identity: &Identity) {
        for link in &self.0 {
            // Ignore a send error. It closes the connection, and the link's thread then ends the run.
            drop(link.send(&Down::Identity(identity.clone()), &[]));
        }
    }

    fn runs(&self, stage: usize) -> bool {
        self.of(stage).is_some()
    }

    fn is_death(&self, failure: &disruptor_pipeline::Failure) -> bool {
        disruptor_ipc::Died::of(failure).is_some()
    }
}

/// The link to one stage process.
pub(crate) struct Link {
    /// The stages that the process runs.
    pub(crate) stages: Vec<usize>,
    /// The names of those stages, for messages.
    names: String,
    stream: UnixStream,
    /// Held while a frame is written.
    writing: Mutex<()>,
    /// Held from the start of a read until the messages have been added to the ports. So if a thread holds
    /// this lock and finds the socket empty, everything that was sent is already in the ports.
    read_buffer: Mutex<ReadBuffer>,
    /// `None` once the link is closed.
    queries: Mutex<Option<Queries>>,
    lease_requests: Requests,
    pub(crate) is_ready: Flag,
    has_send_failed: Flag,
}

#[derive(Default)]
struct Queries {
    last_id: u64,
    unanswered: HashMap<u64, Complete>,
}

#[derive(Default)]
struct ReadBuffer {
    /// The start of a frame that hasn't arrived completely.
    bytes: Vec<u8>,
    /// The chunks of each worker's state that have arrived.
    state_chunks: HashMap<usize, Vec<u8>>,
}

/// Returns the failure of a run that has lost a process.
pub(crate) fn process_gone(link: &Link, reason: &dyn Display) -> Failure {
    Failure::new(FailureKind::Process, format!("the process that runs `{}` is gone ({reason})", link.names))
}

/// Returns what a stage process must know about the run: its role, and the position of each effect.
pub(crate) fn status(ports: &Ports) -> Status {
    Status {
        leads: ports.signals.leads.get(),
        is_live: ports.is_live.get(),
        is_stopping: ports.is_stopping.get(),
        is_aside: ports.is_side_run(),
        has_side_run: ports.has_side_run.get(),
        effects: ports
            .effects
            .iter()
            .map(|port| (port.position(), port.is_unknown_to_leader.get()))
            .collect(),
    }
}

/// Records that an effect in a stage process has run for the calls below `next`, and queues its `follow_ups`.
fn advance_effect(ports: &Ports, effect: usize, next: Sequence, follow_ups: Vec<FollowUpCall>) {
    let port = &ports.effects[effect];
    let has_follow_ups = !follow_ups.is_empty();
    if next <= port.position() && !has_follow_ups {
        return;
    }
    port.queue_and_advance(follow_ups, next);
    if has_follow_ups {
        ports.signals.supervisor.wake();
    }
    // Only the leader writes the position to disk. A standby receives it through replication.
    if let Some(stored_position) = &port.stored_position
        && ports.signals.leads.get()
        && let Err(error) = stored_position.write()
    {
        ports.fail(Failure::storage(error));
    }
}

impl Link {
    pub(crate) fn new(stream: UnixStream, stages: Vec<usize>, names: String) -> Self {
        Self {
            stages,
            names,
            stream,
            writing: Mutex::default(),
            read_buffer: Mutex::default(),
            queries: Mutex::new(Some(Queries::default())),
            lease_requests: Requests::new(),
            is_ready: Flag::default(),
            has_send_failed: Flag::default(),
        }
    }

    /// Sends a message. After an error the frame may be incomplete, so the connection is closed.
    pub(crate) fn send(&self, message: &Down, payload: &[u8]) -> io::Result<()> {
        let _writing = lock(&self.writing);
        let written = message::write(&self.stream, message, payload);
        if written.is_err() {
            self.has_send_failed.set(true);
            drop(self.stream.shutdown(Shutdown::Both));
        }
        written
    }

    /// Sends a query to a worker in the stage process. `complete` is called when the answer arrives. If the
    /// link closes first, `complete` is dropped without being called.
    pub(crate) fn ask(&self, worker: usize, name: &str, query: &[u8], complete: Complete) {
        let id = {
            let mut queries = lock(&self.queries);
            let Some(queries) = queries.as_mut() else { return };
            queries.last_id += 1;
            queries.unanswered.insert(queries.last_id, complete);
            queries.last_id
        };
        // Ignore a send error. It closes the connection, and the link's thread then ends the run.
        drop(self.send(&Down::Ask { id, worker, name: name.to_owned() }, query));
    }

    /// The link's thread. It sends the run's status to the stage process, and updates `ports` with that
    /// process's messages. It returns when either process closes the connection.
    pub(crate) fn run(&self, ports: &Ports) {
        let mut sent = Status::default();
        loop {
            let until_next_report = self.report_status(ports, &mut sent);
            wait_until_readable(&self.stream, until_next_report);
            if self.receive_or_end(ports).is_break() {
                return;
            }
        }
    }

    /// Renews the lease whenever the stage process asks, until the link is closed. This needs a thread of its
    /// own: a renewal can wait for other servers, and the collector is among the threads that read messages.
    pub(crate) fn serve_lease(&self, lease: &Lease) {
        // Ignore a send error. It closes the connection, and the link's thread then ends the run.
        let answer = |time_left| drop(self.send(&Down::Lease(time_left), &[]));
        self.lease_requests.serve(|| lease.renew(), answer);
    }

    /// Sends the run's status to the stage process if it has changed. `sent` holds the status last sent.
    ///
    /// Returns how soon to call this again, or `None` if the status can't change any more.
    fn report_status(&self, ports: &Ports, sent: &mut Status) -> Option<Duration> {
        // Once the replica is live, its status stays the same until the run ends.
        let is_final = |status: &Status| status.is_live;
        if !is_final(sent) {
            let current = status(ports);
            if current != *sent {
                // Ignore a send error. It closes the connection, and the link's thread then ends the run.
                drop(self.send(&Down::Status(current.clone()), &[]));
                *sent = current;
            }
        }
        if is_final(sent) { None } else { Some(STATUS_INTERVAL) }
    }

    /// Updates `ports` with the messages that have arrived. If the connection is closed or can't be read,
    /// this reports the stage process as gone, and returns `Break`.
    fn receive_or_end(&self, ports: &Ports) -> ControlFlow<()> {
        let mut read_buffer = lock(&self.read_buffer);
        // The caller has just waited for the socket to become readable, but another thread may have read
        // those bytes since. So check again, while holding the lock.
        let was_readable = wait_until_readable(&self.stream, Some(Duration::ZERO));
        match self.read_and_handle(&mut read_buffer, ports) {
            // A socket that is readable but returns no bytes has been closed.
            Ok(0) if was_readable => self.report_gone(ports, &"its connection was closed"),
            Ok(_) => return ControlFlow::Continue(()),
            Err(error) => self.report_gone(ports, &error),
        }
        ControlFlow::Break(())
    }

    /// Updates `ports` with the messages that have arrived, without waiting for more. Fails the run if the
    /// socket can't be read, or if an earlier send has failed.
    fn receive(&self, ports: &Ports) {
        match self.read_and_handle(&mut lock(&self.read_buffer), ports) {
            // A send fails, for example, if the socket stays full.
            Ok(_) if self.has_send_failed.get() => self.report_gone(ports, &"it doesn't read its messages"),
            Ok(_) => {}
            Err(error) => self.report_gone(ports, &error),
        }
    }

    /// Fails the run because this process is gone, unless the run is ending anyway.
    fn report_gone(&self, ports: &Ports, reason: &dyn Display) {
        if !ports.is_stopping.get() {
            ports.fail(process_gone(self, reason));
        }
    }

    /// Closes the connection, which makes the stage process drop its stages. Open queries fail.
    pub(crate) fn close(&self) {
        drop(self.stream.shutdown(Shutdown::Both));
        self.lease_requests.close();
        // Drop the queries' callbacks only after the lock is released.
        let queries = lock(&self.queries).take();
        drop(queries);
    }

    fn read_and_handle(&self, read_buffer: &mut ReadBuffer, ports: &Ports) -> io::Result<usize> {
        let bytes_read = self.append_available(&mut read_buffer.bytes)?;
        self.handle_complete_messages(read_buffer, ports)?;
        Ok(bytes_read)
    }

    /// Appends the bytes that are in the socket, and returns their number. After an error, `bytes` is as
    /// before.
    fn append_available(&self, bytes: &mut Vec<u8>) -> io::Result<usize> {
        let start = bytes.len();
        // Ask how many bytes the socket holds, so that `read_exact` doesn't block.
        let available = rustix::io::ioctl_fionread(&self.stream)? as usize;
        bytes.resize(start + available, 0);
        if let Err(error) = (&self.stream).read_exact(&mut bytes[start..]) {
            bytes.truncate(start);
            return Err(error);
        }
        Ok(available)
    }

    /// Handles each complete message in the buffer, and removes it. A message that can't be decoded is an
    /// error, but the later ones are still handled.
    fn handle_complete_messages(&self, read_buffer: &mut ReadBuffer, ports: &Ports) -> io::Result<()> {
        let ReadBuffer { bytes, state_chunks } = read_buffer;
        let mut rest = &bytes[..];
        let mut result = Ok(());
        while let Some((json, payload)) = message::take(&mut rest) {
            match serde_json::from_slice(json) {
                Ok(message) => self.handle(message, payload, state_chunks, ports),
                Err(error) => result = Err(error.into()),
            }
        }
        let used = bytes.len() - rest.len();
        bytes.drain(..used);
        result
    }

    fn handle(&self, message: Up, payload: &[u8], state_chunks: &mut HashMap<usize, Vec<u8>>, ports: &Ports) {
        match message {
            Up::Ready => {
                self.is_ready.set(true);
                ports.signals.supervisor.wake();
            }
            Up::Failed(failure) => ports.fail(failure),
            Up::Outputs { worker } => lock(&ports.workers[worker].outputs).extend_from_slice(payload),
            Up::Timers { worker, due, first_timer, count } => {
                ports.workers[worker].first_call_timer.set(first_timer);
                ports.set_timers(worker, due, count);
            }
            Up::Offer { worker, offer } => {
                *lock(&ports.workers[worker].offer) = Some(offer);
                ports.signals.supervisor.wake();
            }
            Up::Warning(warning) => ports.warn(warning),
            Up::RenewLease => self.lease_requests.push(()),
            Up::Position { effect, next, follow_ups } => advance_effect(ports, effect, next, follow_ups),
            Up::EffectError { effect, failure } => *lock(&ports.effects[effect].error) = Some(failure),
            Up::StateChunk { worker } => state_chunks.entry(worker).or_default().extend_from_slice(payload),
            Up::State { worker, pause, error } => {
                let bytes = state_chunks.remove(&worker).unwrap_or_default();
                // The snapshot's thread calls this closure to get the encoded state. The stage process has
                // encoded it already.
                let encode = Box::new(|| error.map_or(Ok(bytes), Err));
                ports.send_snapshot_part(Part::State(FrozenState { worker, encode, pause }));
            }
            Up::Effect { effect, is_in_batch } => {
                ports.send_snapshot_part(Part::Effect { effect, has_unfinished_batch: is_in_batch });
            }
            Up::Answer { id, outcome } => {
                let complete =
                    lock(&self.queries).as_mut().and_then(|queries| queries.unanswered.remove(&id));
                if let Some(complete) = complete {
                    complete(outcome, payload);
                }
            }
        }
    }
}
