//! The handle of a running service.
//!
//! The handle leaves commands for the supervisor's thread.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use disruptor_engine::{Receipt, Stream, WaitStrategy};
use disruptor_journal::Sequence;
use disruptor_pipeline::__private::background;
use disruptor_pipeline::Monitor;

use crate::base::declaration::{Declaration, Keeps};
use crate::base::error::{CallError, Error};
use crate::base::failure::{Failure, FailureKind};
use crate::base::identity::Caller;
use crate::base::partition::Partition;
use crate::base::status::{Phase, SnapshotStatus, Status};
use crate::base::sync::lock;
use crate::calls::pending::{Answer, Pending};
use crate::channels::Receiver;
use crate::config::Config;
use crate::handler::isolation::Isolation;
use crate::handler::state::State;
use crate::replay::Replay;
use crate::requests::connection::{Connection, Hello};
use crate::requests::local_session::LocalSession;
use crate::requests::request::Request;
use crate::ring::lease::{Lease, RenewLease};
use crate::ring::placement::Placement;
use crate::run::shared::{Commands, Shared, Stop, Streams};
use crate::run::{self, couriers};
use crate::stored::contract::Contract;
use crate::stored::entry::Entry;

/// A service. Threads and tasks can share a handle or clone it. Dropping the last handle
/// [stops](Self::stop) the service.
///
/// The methods for calls and queries are shorthands for the methods of [`Request`]. Use `Request` to set an
/// id or a timeout.
pub struct Service<D: Declaration>(Arc<Owner<D>>);

struct Owner<D: Declaration> {
    shared: Arc<Shared<D>>,
    supervisor: Mutex<Option<JoinHandle<()>>>,
}

impl<D: Declaration> Owner<D> {
    /// Ends the supervisor's thread, and drops the streams. Returns the failure, if the service had failed.
    fn stop(&self, stop: Stop) -> Option<Failure> {
        // Hold this lock until the service has stopped, so that a concurrent `attach` or `stop` waits.
        let mut supervisor = lock(&self.supervisor);
        let shared = &self.shared;
        let Some(thread) = supervisor.take() else {
            // The service isn't running. But `lead` may have been called for an `attach` that has failed.
            // Clear `leads`, so that the next `attach` starts a standby.
            shared.signals.leads.set(false);
            return None;
        };
        shared.command(|commands| commands.stop = Some(stop));
        // A thread that panicked has already printed its message.
        drop(thread.join());
        shared.signals.leads.set(false);
        let mut streams = None;
        let mut failure = None;
        shared.update(|current| {
            streams = current.streams.take();
            failure = current.status.failure.take();
            current.status.phase = Phase::Detached;
        });
        // Withdraw the command, or the supervisor of the next `attach` would obey it too.
        lock(&shared.commands).stop = None;
        // Drop the streams outside the status lock, because closing a stream blocks on disk I/O.
        drop(streams);
        failure
    }
}

impl<D: Declaration> Drop for Owner<D> {
    fn drop(&mut self) {
        self.stop(Stop::Graceful);
    }
}

/// Calls and queries.
impl<D: Declaration> Service<D> {
    pub(crate) fn new(shared: Shared<D>) -> Self {
        Self(Arc::new(Owner { shared: Arc::new(shared), supervisor: Mutex::new(None) }))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared<D>> {
        &self.0.shared
    }

    fn streams(&self) -> Option<Streams> {
        lock(&self.0.shared.current).streams.clone()
    }

    /// Starts a call or a query with an id, a timeout or other options.
    pub fn request(&self) -> Request<'_, D> {
        Request::new(&self.0.shared)
    }

    /// Calls the service, and waits for the reply: see [`Request::call`].
    pub fn call(&self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.request().call(input)
    }

    /// Calls the service from a task: see [`Request::call_async`].
    pub async fn call_async(&self, input: &D::Input) -> Result<Answer<D::Reply>, CallError> {
        self.request().start_call(input).await
    }

    /// Starts a call without waiting for the reply: see [`Request::send`].
    pub fn send(&self, input: &D::Input) -> Result<Pending<D::Reply>, CallError> {
        self.request().send(input)
    }

    /// Makes several calls, and waits for all replies: see [`Request::call_batch`].
    pub fn call_batch(&self, inputs: &[D::Input]) -> Result<Answer<Vec<D::Reply>>, CallError> {
        self.request().call_batch(inputs)
    }

    /// Starts several calls without waiting for the replies: see [`Request::send_batch`].
    pub fn send_batch(&self, inputs: &[D::Input]) -> Result<Pending<Vec<D::Reply>>, CallError> {
        self.request().send_batch(inputs)
    }

    /// Opens a session for a client of your own gateway, which must have verified the caller.
    ///
    /// # Errors
    /// Fails like a call, and with [`CallError::Invalid`] unless the service has
    /// [sessions](crate::Builder::sessions).
    pub fn open_session(&self, caller: Option<Caller>) -> Result<LocalSession<D>, CallError> {
        LocalSession::open(&self.0.shared, caller)
    }

    /// Reads a stage's state: see [`Request::query`].
    pub fn query<S: State, T: Send + 'static, const STAGE: usize>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        self.request().query(read)
    }

    /// Reads a stage's state from a task: see [`Request::query_async`].
    pub async fn query_async<S: State, T: Send + 'static, const STAGE: usize>(
        &self,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<Answer<T>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        self.request().query_async(read).await
    }

    /// Reads the state of every worker of a shard: see [`Request::query_workers`].
    pub fn query_workers<S: State, T: Send + 'static, const STAGE: usize>(
        &self,
        read: impl Fn(&S) -> T + Send + Sync + 'static,
    ) -> Result<Answer<Vec<T>>, CallError>
    where
        D: Keeps<S, STAGE>,
    {
        self.request().query_workers(read)
    }
}

/// Monitoring, and the operator's commands.
impl<D: Declaration> Service<D> {
    /// Returns the service's phase, progress and snapshots.
    #[must_use]
    pub fn status(&self) -> Status {
        self.0.shared.status()
    }

    /// Returns the phase, and the kind of the failure if there is one. This is cheaper than
    /// [`status`](Self::status).
    #[must_use]
    pub fn phase(&self) -> (Phase, Option<FailureKind>) {
        let status = &lock(&self.0.shared.current).status;
        (status.phase, status.failure.as_ref().map(|failure| failure.kind))
    }

    /// Returns true if a query would have to wait for the recovery, or for the entry `after`.
    #[doc(hidden)]
    #[must_use]
    pub fn delays_queries(&self, after: Sequence) -> bool {
        matches!(self.0.shared.queried_ports(after), Err(CallError::Recovering))
    }

    /// Returns the likely size of the next encoded replies, or `None` before the first reply.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn expected_reply_bytes(&self) -> Option<usize> {
        self.0.shared.signals.expected_reply_bytes()
    }

    /// Returns the monitor of the declared stages, while they run. Its cursors count the ring's slots rather
    /// than the log's sequences, and every recovery creates a new ring.
    #[must_use]
    pub fn monitor(&self) -> Option<Monitor> {
        lock(&self.0.shared.current).run.as_ref().map(|run| run.monitor.clone())
    }

    /// Returns the stream of [outputs](crate::Context::emit), unless the service is detached.
    #[must_use]
    pub fn outputs(&self) -> Option<Stream> {
        lock(&self.0.shared.current).streams.as_ref().map(|streams| streams.outputs.clone())
    }

    /// Returns the log, unless the service is detached. Don't publish to the log, because the service treats
    /// every event in it as an input.
    #[must_use]
    pub fn log(&self) -> Option<Stream> {
        self.0.shared.log()
    }

    /// Waits until the recovery has finished.
    ///
    /// # Errors
    /// Returns [`Error::Failed`] if the recovery fails, and [`Error::Unavailable`] after the timeout.
    pub fn wait_until_recovered(&self, timeout: Duration) -> Result<(), Error> {
        let shared = &self.0.shared;
        let deadline = Instant::now().checked_add(timeout);
        let outcome = shared.wait(deadline, || match shared.readable_run() {
            Ok(_) => Some(Ok(())),
            Err(CallError::Recovering) => None,
            Err(CallError::Failed(failure)) => Some(Err(Error::Failed(failure))),
            Err(error) => Some(Err(Error::Unavailable(error))),
        });
        outcome.unwrap_or(Err(Error::Unavailable(CallError::Recovering)))
    }

    /// Skips the input, timer or effect that stopped the service at this sequence, and starts a recovery. The
    /// skip is stored, so every later replay and every replica skips the same thing.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] on a standby. Returns [`Error::Rejected`] in these cases:
    /// - The service hasn't stopped at this sequence.
    /// - An earlier run has handled the input.
    /// - The timeout passes, or the service is detached, before the skip is replicated. The skip may then
    ///   still take effect.
    pub fn skip(&self, sequence: Sequence) -> Result<(), Error> {
        self.refuse_handled_input(sequence)?;
        let failed = self.failed_status(sequence, "skip", Failure::can_be_skipped)?;
        self.decide(&failed, |commands| commands.skips.push(sequence))
    }

    /// Fails if the input at `sequence` has stopped the service, but it is too late to skip that input. It is
    /// too late if an earlier run has answered the input, or if an effect has acted on it.
    fn refuse_handled_input(&self, sequence: Sequence) -> Result<(), Error> {
        let Some(streams) = self.streams() else { return Ok(()) };
        if !self
            .status()
            .failure
            .is_some_and(|failure| failure.kind == FailureKind::Input && failure.sequence == Some(sequence))
        {
            return Ok(());
        }
        if let Some(obstacle) = run::checks::skip_obstacle(&self.0.shared, &streams, sequence)? {
            let reason = format!("{obstacle}, so it can't be skipped: deploy a build that handles the call");
            return Err(Error::Rejected { reason });
        }
        Ok(())
    }

    /// Accepts this build's results as correct, although they differ from the recorded results at this
    /// sequence. Callers and consumers may already have received the recorded results.
    ///
    /// # Errors
    /// Fails like [`skip`](Self::skip).
    pub fn accept_divergence(&self, sequence: Sequence) -> Result<(), Error> {
        let is_divergence = |failure: &Failure| failure.kind.is_about_results();
        let failed = self.failed_status(sequence, "accept", is_divergence)?;
        self.decide(&failed, |commands| commands.accepted_divergences.push(sequence))
    }

    /// Checks that an operator's command fits the service's failure, and returns the status. This replica
    /// must lead, the failure must be at this sequence, and `applies` must return true for it. `verb` names
    /// the command in the error message.
    fn failed_status(
        &self,
        sequence: Sequence,
        verb: &str,
        applies: impl Fn(&Failure) -> bool,
    ) -> Result<Status, Error> {
        let status = self.status();
        if !status.leads {
            return Err(CallError::NotLeader.into());
        }
        let failure = status.failure.as_ref();
        if !failure.is_some_and(|failure| failure.sequence == Some(sequence) && applies(failure)) {
            let state = failure.map_or("the service hasn't failed".to_owned(), Failure::to_string);
            let reason = format!("there is nothing to {verb} at sequence {sequence}: {state}");
            return Err(Error::Rejected { reason });
        }
        Ok(status)
    }

    /// Gives the service an operator's `decision`, such as a skip, and waits until the next recovery has
    /// started. Fails unless the decision was replicated by then. `failed` is the status with the failure.
    fn decide(&self, failed: &Status, decision: impl FnOnce(&mut Commands)) -> Result<(), Error> {
        self.recover_after(failed, decision)?;
        // The recovery may have started for another reason: a former leader also recovers when it is attached
        // again. So check that a decision was replicated for the failed run. A run's number is the count of
        // `recoveries`, because each run begins with one.

        let last_decided_run = lock(&self.0.shared.current).last_recovery_with_replicated_decision;
        if last_decided_run < failed.recoveries {
            let reason = "the service has restarted before the decision was replicated: check the \
                          leader's status, and repeat the command if the service still fails";
            return Err(Error::Rejected { reason: reason.to_owned() });
        }
        Ok(())
    }

    /// Starts a new recovery of a failed service, for example after you have repaired an effect's target.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the service hasn't failed.
    pub fn restart(&self) -> Result<(), Error> {
        let status = self.status();
        if status.phase != Phase::Failed {
            return Err(Error::Rejected {
                reason: "the service hasn't failed, so it needs no restart".to_owned(),
            });
        }
        // A handler that has crashed the process too often is kept from running again. The operator's restart
        // lifts that ban.
        self.0.shared.signals.with_isolation(|it| it.allow_all());
        self.recover_after(&status, |commands| commands.restart = true)
    }

    /// Gives a command to a failed service, and waits until the next recovery has started.
    fn recover_after(&self, before: &Status, command: impl FnOnce(&mut Commands)) -> Result<(), Error> {
        self.0.shared.command(command);
        self.wait_for(|status| (status.recoveries > before.recoveries).then_some(Ok(())))
    }

    /// Writes a snapshot that includes every call that has been answered, and waits until it is on the disk.
    ///
    /// The service may rebuild a large state for the snapshot by replaying the log, instead of cloning the
    /// state. The timeout is then extended as long as that replay makes progress.
    ///
    /// # Errors
    /// Returns an [`Error`] unless this replica is the live leader and the snapshot is written in time.
    pub fn snapshot(&self) -> Result<SnapshotStatus, Error> {
        let shared = &self.0.shared;
        let before = self.live_status()?;
        // Clear an earlier snapshot's problem, because the wait below would report it as this one's.
        shared.update(|current| current.status.snapshot_problem = None);
        // If saving a state has crashed the process too often, such saves are banned. The operator's request
        // lifts that ban.
        shared.signals.with_isolation(|it| it.allow_snapshots());
        shared.command(|commands| commands.wants_snapshot = true);
        // The command adds an entry to the log, at the sequence `before.committed` or later. So wait for a
        // snapshot that reaches past `before.committed`.
        self.wait_for_snapshot(before.committed)
    }

    /// Waits for a snapshot that includes the entry with this sequence.
    fn wait_for_snapshot(&self, sequence: Sequence) -> Result<SnapshotStatus, Error> {
        let outcome = |status: &Status| self.snapshot_outcome(status, sequence);
        loop {
            let replayed_before = self.replayed_entries();
            let error = match self.wait_for(outcome) {
                Ok(snapshot) => return Ok(snapshot),
                Err(error) => error,
            };
            // `error` doesn't say whether the snapshot has failed or the wait has timed out, so look at the
            // status again.
            if matches!(outcome(&self.status()), Some(Err(_))) {
                return Err(error);
            }
            // The wait has timed out. But the service may be computing the snapshot by a long replay of the
            // log, so wait again if that replay has advanced.
            if self.replayed_entries() <= replayed_before {
                return Err(error);
            }
        }
    }

    /// Returns the latest snapshot if it includes the entry with this sequence, or else the error that
    /// prevents such a snapshot. Returns `None` while the status shows neither.
    fn snapshot_outcome(&self, status: &Status, sequence: Sequence) -> Option<Result<SnapshotStatus, Error>> {
        if let Some(latest) = status.snapshot
            && latest.next > sequence
        {
            return Some(Ok(latest));
        }
        if let Some(failure) = &status.failure {
            return Some(Err(failure.clone().into()));
        }
        if !status.leads {
            return Some(Err(self.0.shared.refusal().into()));
        }
        status.snapshot_problem.clone().map(|reason| Err(Error::Rejected { reason }))
    }

    /// Returns how many entries the current run has replayed for snapshots, or `None` if there is no run.
    fn replayed_entries(&self) -> Option<i64> {
        lock(&self.0.shared.current).run.as_ref().map(|run| run.ports.replayed_entries.get())
    }

    /// Switches [`Context::version`](crate::Context::version) on all replicas, and returns the sequence from
    /// which the new version applies.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if the version is higher than any voter's, or lower than the log's, and
    /// if another leader has replaced the upgrade's entry.
    pub fn upgrade(&self, version: u32) -> Result<Sequence, Error> {
        let Status { version: current, build_version, .. } = self.live_status()?;
        if !(current..=build_version).contains(&version) {
            let reason = format!(
                "cannot upgrade to version {version}: the log has version {current}, and the leader's build \
                 has version {build_version}"
            );
            return Err(Error::Rejected { reason });
        }
        self.check_voters_have(version)?;
        let receipt = self.0.shared.gate.append(Entry::Version(version))?;
        self.wait_for(|status| Self::upgrade_outcome(status, &receipt, version))
    }

    /// Fails unless every voter implements this version. One that has just started gets a moment to say so.
    fn check_voters_have(&self, version: u32) -> Result<(), Error> {
        let first_behind = || {
            let voters = self.status().voters;
            voters.into_iter().find(|(_, build)| build.is_none_or(|build| build.version < version))
        };
        self.0.shared.wait_until(Instant::now() + Duration::from_secs(1), || first_behind().is_none());
        let Some((voter, build)) = first_behind() else { return Ok(()) };
        let has =
            build.map_or("hasn't told its build".to_owned(), |it| format!("has version {}", it.version));
        let reason = format!(
            "cannot upgrade to version {version}: the server `{voter}` {has}; start it with the new build, \
             or remove it from the cluster"
        );
        Err(Error::Rejected { reason })
    }

    /// Returns the result of an upgrade to `version`, or `None` while it isn't known. `receipt` belongs to
    /// the upgrade's entry in the log.
    fn upgrade_outcome(status: &Status, receipt: &Receipt, version: u32) -> Option<Result<Sequence, Error>> {
        let sequence = receipt.sequence();
        if receipt.is_lost() {
            return Some(Err(CallError::lost().into()));
        }
        if status.processed > sequence {
            if status.version >= version {
                return Some(Ok(sequence));
            }
            // The service has processed the upgrade's sequence, but its version is still lower. So another
            // leader has replaced the entry. Conclude that only once the recovery has finished, because at
            // the start of a recovery, the status may still show the previous run's version.
            if matches!(status.phase, Phase::Standby | Phase::Live) {
                let reason = "the leader has changed before the upgrade was committed: repeat the command";
                return Some(Err(Error::Rejected { reason: reason.to_owned() }));
            }
        }
        status.failure.clone().map(|failure| Err(failure.into()))
    }

    /// Lets a [halted](crate::ChannelState::Halted) channel continue with the messages that its receiver
    /// hasn't applied. What either end has lost stays lost.
    ///
    /// # Errors
    /// Returns an [`Error`] unless the channel has halted, and both ends are live.
    pub fn resume_channel(&self, target: &str) -> Result<(), Error> {
        couriers::courier::resume(&self.0.shared, target)
    }

    /// Waits for the recovery, and returns the status. Fails unless this replica leads.
    fn live_status(&self) -> Result<Status, Error> {
        self.wait_until_recovered(self.0.shared.config.timeout)?;
        let status = self.status();
        if status.leads { Ok(status) } else { Err(CallError::NotLeader.into()) }
    }

    /// Waits until `check` finds a command's result in the status, for at most the service's timeout.
    fn wait_for<T>(&self, check: impl Fn(&Status) -> Option<Result<T, Error>>) -> Result<T, Error> {
        let deadline = Instant::now().checked_add(self.0.shared.config.timeout);
        self.0.shared.wait(deadline, || check(&self.status())).unwrap_or_else(|| {
            Err(Error::Rejected {
                reason: "the command hasn't finished yet: check the status later".to_owned(),
            })
        })
    }

    /// Answers the calls in flight, writes a snapshot, and stops the service for all its handles.
    ///
    /// # Errors
    /// Returns the failure, if the service had failed.
    pub fn stop(&self) -> Result<(), Failure> {
        self.0.stop(Stop::Graceful).map_or(Ok(()), Err)
    }
}

/// For programs that open the streams themselves, such as the server.
impl<D: Declaration> Service<D> {
    /// Starts a recovery from these streams, and returns immediately. The service is a standby until
    /// [`lead`](Self::lead) is called. If `outputs` is a new stream, its first sequence must be
    /// [`first_output`](crate::first_output).
    ///
    /// # Errors
    /// Returns an [`Error`] if the service already has streams, or if a thread can't start.
    pub fn attach(&self, log: Stream, outputs: Stream) -> Result<(), Error> {
        let mut supervisor = lock(&self.0.supervisor);
        if supervisor.is_some() {
            return Err(Error::Rejected {
                reason: "the service is already running: detach it first".to_owned(),
            });
        }
        let streams = Streams { log, outputs };
        let shared = &self.0.shared;
        lock(&shared.recipe)
            .places
            .check(D::STAGES, &shared.config)
            .and_then(|()| lock(&shared.placement).check())
            .map_err(|reason| Error::Rejected { reason })?;
        shared.signals.are_grace_periods_paused.set(false);
        // The log measures latencies only after the first call of `latencies`, so make that call now.
        drop(streams.log.latencies());
        shared.update(|current| {
            current.streams = Some(streams.clone());
            current.status.phase = Phase::Recovering;
        });
        // Clear this flag only after the phase has changed. Otherwise a blocking request could see `Detached`
        // without the flag, and would fail instead of waiting for the start.
        shared.signals.is_about_to_start.set(false);
        *supervisor = Some(self.spawn_supervisor(streams)?);
        Ok(())
    }

    /// Starts the supervisor's thread. If that fails, the service becomes detached again.
    fn spawn_supervisor(&self, streams: Streams) -> Result<JoinHandle<()>, Error> {
        let shared = Arc::clone(&self.0.shared);
        let thread = thread::Builder::new().name(format!("{}/supervisor", D::NAME));
        let spawned = background::spawn(thread, move || run::supervise(&shared, &streams));
        if spawned.is_err() {
            self.0.shared.update(|current| {
                current.streams = None;
                current.status.phase = Phase::Detached;
            });
        }
        spawned.map_err(disruptor_engine::Error::Thread).map_err(Error::Stream)
    }

    /// Overrides the builder's [`cores`](crate::Builder::cores) and [`wait`](crate::Builder::wait). An empty
    /// list or `None` leaves that setting as it is. Call this before [`attach`](Self::attach).
    ///
    /// # Errors
    /// Returns [`Error::Rejected`] if a core is listed twice, or if this process can't use it.
    pub fn place(&self, cores: Vec<usize>, wait: Option<WaitStrategy>) -> Result<(), Error> {
        let mut placement = lock(&self.0.shared.placement);
        let cores = if cores.is_empty() { placement.cores.clone() } else { cores };
        let new = Placement { cores, wait: wait.or(placement.wait) };
        new.check().map_err(|reason| Error::Rejected { reason })?;
        *placement = new;
        Ok(())
    }

    /// Opens a connection for a client, and ends the client's earlier connection. Returns once the earlier
    /// calls are processed, and waits for that without a timeout.
    ///
    /// # Errors
    /// Returns [`CallError::Interrupted`] if the service has forgotten the client. The outcomes of the
    /// client's unanswered calls then stay unknown, and the client must give those calls up before it
    /// connects again. The other errors are those of a call.
    #[doc(hidden)]
    pub async fn connect(&self, hello: Hello) -> Result<Connection<D>, CallError> {
        Connection::open(&self.0.shared, hello).await
    }

    /// Keeps the sessions of disconnected clients from timing out, until the next [`attach`](Self::attach).
    /// Call this when clients can't connect any more.
    #[doc(hidden)]
    pub fn hold_sessions(&self) {
        self.0.shared.signals.are_grace_periods_paused.set(true);
    }

    /// Makes blocking requests wait for the first [`attach`](Self::attach), instead of failing, so that an
    /// effect can call a service that starts later.
    #[doc(hidden)]
    pub fn expect_start(&self) {
        self.0.shared.signals.is_about_to_start.set(true);
    }

    /// Handles an encoded request from the sending end of a channel in another process, such as a batch of
    /// messages. Returns the encoded answer.
    #[doc(hidden)]
    #[must_use]
    pub fn receive(&self, request: &[u8]) -> Vec<u8> {
        couriers::receive(&self.0.shared, request)
    }

    /// Returns the partition that this handle runs, if the service has partitions.
    #[doc(hidden)]
    #[must_use]
    pub fn partition(&self) -> Option<Partition> {
        self.0.shared.config.partition
    }

    /// Returns a detached service with the same handlers and settings, for another partition.
    #[doc(hidden)]
    #[must_use]
    pub fn for_partition(&self, partition: Partition) -> Self {
        let Shared { config, recipe, .. } = &*self.0.shared;
        Self::new(Shared::new(Config { partition: Some(partition), ..config.clone() }, Arc::clone(recipe)))
    }

    /// Returns the names of the connected services to which this one sends.
    #[doc(hidden)]
    #[must_use]
    pub fn receivers(&self) -> Vec<String> {
        let mut targets: Vec<_> = self.0.shared.config.targets::<D>().channels().map(str::to_owned).collect();
        // An earlier build may have left a channel to a target that this build doesn't declare.
        targets.extend(self.status().channels.into_iter().map(|channel| channel.target));
        targets.sort();
        targets.dedup();
        lock(&self.0.shared.route).as_ref().map_or_default(|route| route.names_of(&targets))
    }

    /// Keeps the entries of channels (messages and delivery confirmations) out of the log for up to 2 s. A
    /// backup does this so that its copies of several services fit together.
    ///
    /// Waits up to 1 s until the entries that are already in `log` are processed.
    #[doc(hidden)]
    pub fn hold_channels(&self, log: &Stream) {
        couriers::hold_channels(&self.0.shared, log);
    }

    /// Ends the pause that [`hold_channels`](Self::hold_channels) began.
    ///
    /// `held` is the range of `log` that the pause should have covered. The pause may have expired early, so
    /// this returns true only if that range has no entry of a channel.
    #[doc(hidden)]
    pub fn release_channels(&self, log: &Stream, held: Range<Sequence>) -> Result<bool, Failure> {
        self.0.shared.gate.release_channels();
        couriers::has_no_channel_entry(log, held)
    }

    /// Tells the service the names of its voters, and this server's own.
    #[doc(hidden)]
    pub fn set_voters(&self, own_name: &str, names: Vec<String>) {
        let mut voters = lock(&self.0.shared.voters);
        if voters.names != names {
            voters.own_name = own_name.to_owned();
            voters.names = names;
            voters.has_news = true;
            self.0.shared.signals.supervisor.wake();
        }
    }

    /// Returns this standby's build, if it runs on the stored data and the leader hasn't recorded it. Pass it
    /// to the leader's [`note_build`](Self::note_build).
    #[doc(hidden)]
    #[must_use]
    pub fn unrecorded_build(&self, own_name: &str) -> Option<Vec<u8>> {
        let shared = &self.0.shared;
        let run = shared.readable_run().ok()?;
        let is_recorded =
            lock(&run.builds).voters.get(own_name).and_then(Option::as_ref) == Some(&shared.build);
        (!is_recorded).then(|| serde_json::to_vec(&shared.build).expect("its keys are strings"))
    }

    /// Tells the leader which build a voter runs.
    #[doc(hidden)]
    pub fn note_build(&self, voter: &str, build: &[u8]) {
        let shared = &self.0.shared;
        if let (true, Ok(build)) = (shared.signals.leads.get(), serde_json::from_slice(build)) {
            let mut voters = lock(&shared.voters);
            voters.told.insert(voter.to_owned(), build);
            voters.has_news = true;
            shared.signals.supervisor.wake();
        }
    }

    /// Returns the types that the service publishes.
    #[doc(hidden)]
    #[must_use]
    pub fn contract(&self) -> &Contract {
        &self.0.shared.config.contract
    }

    /// Returns a future that completes when the service next makes progress or changes its phase. Await it to
    /// retry a request that has failed with [`CallError::Busy`] or [`CallError::Recovering`]. Create the
    /// future before you make the request, so that you miss no change.
    #[doc(hidden)]
    pub fn changed(&self) -> impl Future<Output = ()> + Send + Unpin + use<D> {
        self.0.shared.gate.changed()
    }

    /// Makes the service report every run of a handler to `isolation`. If a handler crashes the process,
    /// `isolation` can then keep it from running again. Call this before [`attach`](Self::attach).
    pub fn isolate(&self, isolation: Arc<dyn Isolation>) {
        *lock(&self.0.shared.signals.isolation) = Some(isolation);
    }

    /// Lets the effects run only during the leases that `renew` grants, or always if it is `None`. Call this
    /// before [`attach`](Self::attach).
    #[doc(hidden)]
    pub fn require_lease(&self, renew: Option<RenewLease>) {
        self.0.shared.signals.set_lease(renew.map(Lease::new));
    }

    /// Returns whether this replica may become the leader.
    ///
    /// Returns false only if the replica has diverged, and
    /// [`Builder::accept_divergence`](crate::Builder::accept_divergence) doesn't cover that divergence.
    #[must_use]
    pub fn may_lead(&self) -> bool {
        let diverged_at = match &lock(&self.0.shared.current).status.failure {
            Some(Failure { kind: FailureKind::Diverged, sequence: Some(sequence), .. }) => *sequence,
            // Any other failure affects all replicas equally, and one of them must lead to record a skip.
            _ => return true,
        };
        lock(&self.0.shared.commands).accepted_divergences.contains(&diverged_at)
    }

    /// Like [`Builder::replay`](crate::Builder::replay), for a log and an output stream in these directories.
    #[must_use]
    pub fn replay(&self, log: PathBuf, outputs: PathBuf) -> Replay<D> {
        Replay { shared: Arc::clone(&self.0.shared), log, outputs }
    }

    /// Makes this replica the leader. It accepts calls once it has processed the whole log.
    pub fn lead(&self) {
        self.0.shared.signals.leads.set(true);
        self.0.shared.signals.supervisor.wake();
    }

    /// Stops the service without a snapshot, and drops its handles of the streams. You can attach it again.
    pub fn detach(&self) {
        self.0.stop(Stop::Detach);
    }
}

impl<D: Declaration> Receiver for Service<D> {
    type Declaration = D;
}

impl<D: Declaration> Clone for Service<D> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<D: Declaration> fmt::Debug for Service<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("name", &D::NAME).field("status", &self.status()).finish()
    }
}
