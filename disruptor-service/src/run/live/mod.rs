//! Supervises a run: switches it to live, writes the leader's internal entries, and ends the run.

mod stuck_effects;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Receipt, Stream};
use disruptor_journal::Sequence;

use super::effects::{self, EffectWatchdog};
use super::leader::{DeliveryWriter, OwnCalls, SessionWriter};
use super::threads::Threads;
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::status::Phase;
use crate::base::sync::{lock, nanos};
use crate::recovery::pending_effect;
use crate::ring::side_run::STUCK_HALT_TIMEOUT;
use crate::run::couriers::courier;
use crate::run::shared::{RunHandle, Shared, Stop};
use crate::snapshot::{NOTES, newest_snapshot};
use crate::stored::entry::Entry;
use crate::stored::outputs;
use crate::stored::source::Source;

/// The longest time for which the supervisor sleeps. A failed effect is noticed within this time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often a run that is ending checks its effects.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How often the leader writes its hashes to the log, and syncs the positions of the effects.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// How many snapshots are taken, at least, in the time for which retention keeps an event.
const SNAPSHOTS_PER_RETENTION_AGE: u32 = 4;

/// How long the stages get to finish their slots when a run ends. In a graceful stop, this timeout starts
/// after the wait for the calls in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a run that has ended waits for its last follow-up calls. A leader that was replaced waits in
/// vain.
const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The conditions that must hold before a run may go live.
pub(super) struct Preconditions {
    /// The log must reach this sequence, because an output or a snapshot shows that the entries below it were
    /// handled.
    pub(super) handled_below: Sequence,
    /// True if no stored snapshot has the states with which the run goes live.
    pub(super) needs_snapshot: bool,
    /// True if only this build's `reshard` can compute those states again.
    pub(super) has_resharded: bool,
}

pub(super) struct Run<D: Declaration> {
    preconditions: Preconditions,
    shared: Arc<Shared<D>>,
    log: Stream,
    handle: Arc<RunHandle>,
    threads: Threads,
    /// The run that has the effects, if this one [doesn't](crate::ring::side_run).
    side_run: Option<Box<Self>>,
    side_run_target: Option<Sequence>,
    own_calls: OwnCalls,
    sessions: SessionWriter,
    deliveries: DeliveryWriter,
    /// The versions of the snapshots' notes when they were last read, and the end of the newest snapshot.
    stored_snapshot: Option<([u64; 2], Sequence)>,
    /// The last snapshot request. `None` once that request has passed through the ring.
    snapshot_request: Option<Receipt>,
    has_requested_snapshot: bool,
    /// The shorter one of the log's and the outputs' retention by age.
    retention_age: Option<Duration>,
    /// When the last snapshot was requested, and how much work had been done by then.
    snapshot: (Instant, i64),
    /// When the last checkpoint was made, and how much work had been done by then.
    checkpoint: (Instant, i64),
    /// The sum of the effects' positions at the last checkpoint.
    stored_positions: Sequence,
}

impl<D: Declaration> Run<D> {
    pub(super) fn new(
        shared: Arc<Shared<D>>,
        log: Stream,
        handle: Arc<RunHandle>,
        threads: Threads,
        preconditions: Preconditions,
    ) -> Self {
        let (snapshot, checkpoint) = ((Instant::now(), 0), (Instant::now(), 0));
        let (own_calls, snapshot_request) = (OwnCalls::default(), None);
        let outputs = lock(&shared.current).streams.as_ref().and_then(|it| it.outputs.retention_age());
        Self {
            has_requested_snapshot: false,
            retention_age: log.retention_age().into_iter().chain(outputs).min(),
            preconditions,
            shared,
            log,
            handle,
            threads,
            side_run: None,
            side_run_target: None,
            own_calls,
            sessions: SessionWriter::default(),
            deliveries: DeliveryWriter::default(),
            stored_snapshot: None,
            snapshot_request,
            snapshot,
            checkpoint,
            stored_positions: 0,
        }
    }

    /// Returns when the service is told to stop, or when the run fails.
    pub(super) fn supervise(mut self, backoff: &mut Backoff) -> Result<(), Failure> {
        let mut target = (false, self.log.committed());
        let stop = loop {
            if let Some(stop) = lock(&self.shared.commands).stop {
                break Some(stop);
            }
            if self.has_failed() {
                break None;
            }
            self.observe_effects();
            if let Some(mut successor) = self.get_past_stuck_effect() {
                successor.side_run = Some(Box::new(self));
                return successor.supervise(backoff);
            }
            if self.has_side_run_caught_up() {
                return self.end_for_ordinary_run();
            }
            let sleep = if self.handle.ports.is_live.get() {
                self.lead(backoff).unwrap_or_else(|failure| {
                    self.handle.ports.fail(failure);
                    Duration::ZERO
                })
            } else {
                self.catch_up(&mut target)
            };
            self.shared.signals.supervisor.wait(sleep);
        };
        self.shared.gate.accept_calls(false);
        if let Some(stop) = stop.filter(|_| self.handle.ports.is_live.get()) {
            self.finish_calls(stop);
        }
        self.end()
    }

    fn has_failed(&self) -> bool {
        let ports = &self.handle.ports;
        if let Some(side_run) = self.side_run.as_ref().filter(|run| run.has_failed()) {
            ports.fail(side_run.handle.ports.failure().expect("it has failed"));
        }
        if lock(&ports.last_output).as_ref().is_some_and(Receipt::is_lost) {
            ports.fail(outputs::unavailable("its disk failed"));
        }
        let stopped = self.handle.monitor.failure();
        // Receive messages after checking the ring. A stage in another process sends its failure before it
        // stops the ring, so that failure is then available.
        ports.receive();
        if let Some(stopped) = stopped.filter(|_| ports.failure().is_none()) {
            let is_death = ports.peers.get().is_some_and(|peers| peers.is_death(&stopped));
            let kind = if is_death { FailureKind::Process } else { FailureKind::Effect };
            // No failure was recorded, although a stage has stopped the ring. The wrappers record every other
            // kind of failure, so the cause is an effect's error, a panic in a hook, or a dead process.
            let effect = ports.effects.iter().find(|effect| D::STAGES[effect.stage].name == stopped.stage());
            let error = effect.and_then(|effect| lock(&effect.error).take()).filter(|_| !stopped.is_panic());
            let other = || Failure::new(kind, stopped.cause()).in_stage(stopped.stage());
            ports.fail(error.unwrap_or_else(other));
        }
        // A new leader may replace a call that isn't committed, so nobody may learn of its failure, or skip it.
        let is_committed = |sequence| sequence < self.log.committed();
        ports
            .failure()
            .is_some_and(|it| it.kind != FailureKind::Input || it.sequence.is_none_or(is_committed))
    }

    /// Waits for the replay to reach its target, which is the end of the log when the run started, or when
    /// this replica became the leader. Returns how long to sleep.
    fn catch_up(&mut self, (leads, target): &mut (bool, Sequence)) -> Duration {
        let ports = &self.handle.ports;
        if !*leads && ports.signals.leads.get() {
            (*leads, *target) = (true, self.log.next_sequence());
            self.shared.update(|it| (it.status.phase, it.status.recovery_to) = (Phase::Recovering, *target));
        }
        let mut watch = lock(&self.handle.watch);
        effects::compare(&self.log, ports, &watch.planned);
        let followed = watch.follow(&self.log, ports, self.log.committed());
        drop(watch);
        if let Err(failure) = followed {
            ports.fail(failure);
            return Duration::ZERO;
        }
        // If the log's disk has failed since the target was set, the log may now be shorter.
        *target = self.log.next_sequence().min(*target);
        ports.wake_at_sequence.set(*target);
        if self.shared.gate.processed() < *target {
            // The marker makes the collector check the new target, even if no further entry arrives.
            self.handle.send_marker();
            return POLL_INTERVAL;
        }
        ports.wake_at_sequence.set(Sequence::MAX);
        ports.signals.with_isolation(|it| it.end_recovery());
        if *leads {
            self.go_live().unwrap_or_else(|failure| self.handle.ports.fail(failure));
            return Duration::ZERO;
        }
        if let Err(failure) = self.adopt_snapshot() {
            self.handle.ports.fail(failure);
            return Duration::ZERO;
        }
        if lock(&self.shared.current).status.phase != Phase::Standby {
            self.shared.update(|current| current.status.phase = Phase::Standby);
        }
        POLL_INTERVAL
    }

    /// Ends a standby's run once it can start from the first snapshot of a new build's leader.
    fn adopt_snapshot(&mut self) -> Result<(), Failure> {
        let config = &self.shared.config;
        let after = lock(&self.handle.watch).adopts_snapshot_after(config.version);
        let Some(after) = after.filter(|_| !config.ignores_snapshots) else { return Ok(()) };
        let versions = NOTES.map(|name| self.log.note_version(name));
        let end = match self.stored_snapshot {
            Some((known, end)) if known == versions => end,
            _ => newest_snapshot(&self.log)?,
        };
        self.stored_snapshot = Some((versions, end));
        let adopted = &mut lock(&self.shared.current).adopted_snapshot;
        // The outputs must reach the snapshot. If the next run can't use it anyway, that run waits for another.
        if end <= after || end > self.shared.gate.processed() || end == *adopted {
            return Ok(());
        }
        *adopted = end;
        Err(Failure::replan())
    }

    fn go_live(&mut self) -> Result<(), Failure> {
        let (gate, ports, version) = (&self.shared.gate, &self.handle.ports, self.shared.config.version);
        let (handled_below, end) = (self.preconditions.handled_below, self.log.next_sequence());
        if end < handled_below {
            let reason =
                format!("the log ends here, but the outputs or a snapshot reach sequence {handled_below}");
            return Err(Failure::new(FailureKind::LogBehind, reason).at(end));
        }
        if ports.mismatch.get() < end {
            let reason = "the outputs differ from those in the output stream";
            return Err(Failure::new(FailureKind::Diverged, reason).at(ports.mismatch.get()));
        }
        self.record_manifest(end)?;
        ports.receive();
        gate.connect(&self.log, ports.due().call);
        ports.is_live.set(true);
        lock(&self.shared.current).live_from.get_or_insert(end);
        let is_new_build = lock(&self.handle.watch).adopts_snapshot_after(version).is_some();
        if self.preconditions.has_resharded {
            self.write_snapshot(Instant::now().checked_add(self.shared.config.timeout));
        } else if self.preconditions.needs_snapshot {
            lock(&self.shared.commands).snapshot = true;
        }
        if is_new_build {
            lock(&self.shared.commands).snapshot = true;
        }
        // The marker moves the effects past the entries that aren't calls.
        self.handle.send_marker();
        let gate = &self.shared.gate;
        // A new log starts at the build's version, because it has no old entries to stay compatible with. If
        // this entry is lost, the operator can call `upgrade` to write it again.
        if version > 1 && self.log.next_sequence() == 0 {
            drop(gate.append(Entry::Version(version), SystemTime::now()));
        }
        // A halted channel tells a restored sender's new messages by their times, so these can't be the due times.
        if !D::TARGETS.is_empty() && self.handle.ports.due().call <= nanos(SystemTime::now()) {
            drop(gate.append(Entry::Tick, SystemTime::now()));
        }
        // Overdue timers of all workers fire before the first call.
        self.own_calls.write::<D>((gate, &self.handle, &self.log), POLL_INTERVAL)?;
        lock(&self.handle.ports.sessions).lead(nanos(SystemTime::now()), self.shared.config.grace_nanos());
        self.deliveries.write(gate, &self.handle.ports, self.shared.config.max_backlog);
        courier::start(&self.shared, &self.handle.ports)
            .map_err(|error| Failure::storage(format!("cannot start a thread: {error}")))?;
        gate.accept_calls(true);
        self.shared.update(|current| current.status.phase = Phase::Live);
        Ok(())
    }

    /// Stores the manifest, and waits until the standbys have it. No call depends on it before then.
    fn record_manifest(&self, end: Sequence) -> Result<(), Failure> {
        let mut watch = lock(&self.handle.watch);
        if watch.is_premature(end) {
            return Err(Failure::replan());
        }
        if watch.planned_at.is_none() {
            pending_effect(&watch.stored, &watch.planned, &self.log.pending_effects()?, &self.shared.config)?;
        }
        let generation = watch.stored.generation;
        watch.record(&self.log, &self.handle.ports, self.shared.config.version)?;
        effects::announce(&self.log, &watch.planned)?;
        let has_changed = watch.stored.generation != generation;
        drop(watch);
        if has_changed {
            super::wait_for_standbys(&self.shared, &self.log);
        }
        Ok(())
    }

    /// Does the leader's periodic work. Returns how long to sleep.
    fn lead(&mut self, backoff: &mut Backoff) -> Result<Duration, Failure> {
        if self.shared.gate.tend_callers() {
            // The marker makes the collector fail the lost calls, even if no further entry arrives.
            self.handle.send_marker();
        }
        self.request_snapshot();
        if self.checkpoint.0.elapsed() >= CHECKPOINT_INTERVAL {
            self.make_checkpoint()?;
            backoff.reset();
        }
        self.deliveries.write(&self.shared.gate, &self.handle.ports, self.shared.config.max_backlog);
        let parts = (&*self.shared.gate, &*self.handle, &self.log);
        let sleep = self.own_calls.write::<D>(parts, POLL_INTERVAL)?;
        self.sessions.write(parts, sleep)
    }

    fn request_snapshot(&mut self) {
        let (shared, ports) = (&self.shared, &self.handle.ports);
        self.snapshot_request.take_if(|it| it.sequence() < shared.gate.processed() || it.is_lost());
        ports.wake_at_work.set(i64::MAX);
        if self.snapshot_request.is_some() || ports.is_snapshotting.get() {
            return;
        }
        let (work, (requested, work_before)) = (ports.work.get(), self.snapshot);
        let due_at = work_before.saturating_add_unsigned(shared.config.snapshot_calls);
        let is_late = work > work_before && requested.elapsed() >= shared.config.snapshot_interval;
        let is_due = work >= due_at || is_late || self.holds_back_retention();
        if !is_due && !lock(&shared.commands).snapshot {
            ports.wake_at_work.set(due_at);
        } else if let Ok(receipt) = shared.gate.append(Entry::Snapshot, SystemTime::now()) {
            lock(&shared.commands).snapshot = false;
            (self.snapshot_request, self.snapshot) = (Some(receipt), (Instant::now(), work));
            self.has_requested_snapshot = true;
        }
    }

    /// Returns true if the snapshots are so old that they keep data beyond its retention by age. That happens even
    /// without calls, because the older snapshot holds the log, and both hold replies.
    fn holds_back_retention(&self) -> bool {
        let Some(age) = self.retention_age else { return false };
        let interval = (age / SNAPSHOTS_PER_RETENTION_AGE).max(CHECKPOINT_INTERVAL);
        let since_request = self.snapshot.0.elapsed();
        // A service that often restarts has made no request for long, so the stored snapshot's time counts, too.
        let snapshot = lock(&self.shared.current).status.snapshot;
        let is_old = snapshot.is_none_or(|it| it.time.elapsed().is_ok_and(|elapsed| elapsed >= interval));
        since_request >= interval || is_old && !self.has_requested_snapshot
    }

    fn make_checkpoint(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        let work = ports.work.get();
        if work > self.checkpoint.1 || ports.wants_hashes.get() {
            ports.wants_hashes.set(true);
            self.handle.send_marker();
        }
        self.checkpoint = (Instant::now(), work);
        self.store_positions()
    }

    fn store_positions(&mut self) -> Result<(), Failure> {
        let positions = || self.handle.ports.effects.iter().filter_map(|effect| effect.position.as_ref());
        let sum = positions().map(|position| position.get()).sum();
        if sum != self.stored_positions {
            positions().try_for_each(|position| position.store()).map_err(Failure::storage)?;
            self.stored_positions = sum;
        }
        Ok(())
    }

    /// Answers the calls in flight before the leader stops. A graceful stop also writes a snapshot, so that
    /// the next start has nothing to replay.
    fn finish_calls(&mut self, stop: Stop) {
        let (shared, ports) = (Arc::clone(&self.shared), Arc::clone(&self.handle.ports));
        // When detaching, wait only for the calls that are already committed. If this leader was replaced,
        // its other calls will never be committed.
        let (end, timeout) = match stop {
            Stop::Detach => (self.log.committed(), DRAIN_TIMEOUT),
            Stop::Graceful => (self.log.next_sequence(), shared.config.timeout),
        };
        let deadline = Instant::now().checked_add(timeout);
        if stop == Stop::Detach {
            return self.wait(deadline, false, &|| shared.gate.processed() >= end);
        }
        let is_idle_at =
            |end| shared.gate.processed() >= end && ports.effects.iter().all(|it| it.next() >= end);
        let watchdog = EffectWatchdog::new(&ports, &shared.gate);
        self.wait(deadline, true, &|| shared.gate.processed() >= end || watchdog.is_stuck());
        // The marker moves the effects past the entries that aren't calls.
        self.handle.send_marker();
        self.wait(deadline, true, &|| is_idle_at(end) || watchdog.is_stuck());
        if !is_idle_at(end) && watchdog.is_stuck() {
            // A snapshot would wait for the effect, too. The next start runs the effect again.
            return;
        }
        // The snapshot should include the follow-up calls too, but a chain of them may never end.
        self.wait(deadline.into_iter().chain([Instant::now() + DRAIN_TIMEOUT]).min(), true, &|| {
            is_idle_at(shared.gate.changes_end())
        });
        // The next build may lack the target, or have another name, and must not find these messages waiting.
        let delivered = self.deliveries.write_now(&shared.gate, &ports);
        self.wait(deadline, true, &|| delivered.is_none_or(|end| shared.gate.processed() >= end));
        ports.wants_hashes.set(ports.work.get() > self.checkpoint.1 || ports.wants_hashes.get());
        // A replay gives up at its next entry, but can't be interrupted while it loads. The last snapshot shouldn't
        // pay for that.
        let before_replay_ended = Instant::now();
        self.wait(None, true, &|| !ports.is_replaying.get());
        let deadline = deadline.and_then(|deadline| deadline.checked_add(before_replay_ended.elapsed()));
        self.wait(deadline, true, &|| !ports.is_snapshotting.get());
        if ports.work.get() > 0 {
            self.write_snapshot(deadline);
        }
        self.handle.send_marker();
        self.wait(deadline, true, &|| !ports.wants_hashes.get());
    }

    /// Takes a snapshot that isn't in the log, and waits until it is written or has failed.
    fn write_snapshot(&mut self, deadline: Option<Instant>) {
        let shared = Arc::clone(&self.shared);
        let before = lock(&shared.current).status.snapshots;
        shared.update(|current| current.status.snapshot_problem = None);
        self.handle.ask(|requests| requests.snapshot = true);
        self.wait(deadline, true, &|| {
            let status = &lock(&shared.current).status;
            status.snapshots > before || status.snapshot_problem.is_some()
        });
    }

    /// Waits until `is_done`, the deadline or a failure. Effects and snapshots wait for follow-up calls, so
    /// these are still written if `writes` is true.
    fn wait(&mut self, deadline: Option<Instant>, writes: bool, is_done: &dyn Fn() -> bool) {
        while !is_done() && !self.has_failed() && deadline.is_none_or(|it| Instant::now() < it) {
            let (shared, handle) = (&self.shared, &self.handle);
            if writes
                && let Err(failure) = self.own_calls.write_follow_ups::<D>((&shared.gate, handle, &self.log))
            {
                handle.ports.fail(failure);
            }
            shared.wait(Some(Instant::now() + STOP_POLL_INTERVAL), || is_done().then_some(()));
            self.observe_effects();
        }
    }

    /// Stops the run's threads, and returns the run's failure.
    fn end(self) -> Result<(), Failure> {
        let side_run_timeout = if self.has_stuck_effect() { STUCK_HALT_TIMEOUT } else { DRAIN_TIMEOUT };
        let Self { shared, handle, threads, side_run, log, mut own_calls, .. } = self;
        let ports = &handle.ports;
        if let Some(side_run) = side_run {
            side_run.threads.stop(&side_run.handle, side_run_timeout);
        }
        threads.stop(&handle, DRAIN_TIMEOUT);
        // Effects have acted until now. Without their follow-up calls in the log, the next run would repeat
        // them.
        let deadline = Instant::now() + FOLLOW_UP_TIMEOUT;
        while ports.is_live.get()
            && own_calls.write_follow_ups::<D>((&shared.gate, &handle, &log)).is_ok()
            && ports.effects.iter().any(|effect| !lock(&effect.outbox).calls.is_empty())
            && Instant::now() < deadline
        {
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        if ports.signals.leads.get() {
            // If a position can't be stored, the next run repeats the effect for the last calls.
            ports.effects.iter().filter_map(|it| it.position.as_ref()).for_each(|it| drop(it.store()));
        }
        let failure = ports.failure();
        let status = shared.status();
        shared.update(|current| (current.run, current.status) = (None, status));
        shared.gate.disconnect();
        failure.map_or(Ok(()), Err)
    }
}
