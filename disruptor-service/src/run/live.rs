//! Supervises a run: switches it to live, writes the leader's internal entries, and ends the run.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Receipt, Stream};
use disruptor_journal::Sequence;

use super::{checks, effects};
use crate::decisions::Decisions;
use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::failure::{Failure, FailureKind};
use crate::outputs;
use crate::ports::Part;
use crate::shared::{RunHandle, Shared, Stop};
use crate::status::Phase;
use crate::sync::{duration_nanos, lock, nanos};

/// The longest time for which the supervisor sleeps. A failed effect is noticed within this time.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often the leader writes its hashes to the log, and syncs the positions of the effects.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the stages get to finish their slots when a run ends. In a graceful stop, this timeout starts
/// after the wait for the calls in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The conditions that must hold before a run may go live.
pub(super) struct Preconditions {
    /// The log must reach this sequence, because an output or a snapshot shows that the entries below it were
    /// handled.
    pub(super) handled_below: Sequence,
    /// The new stages whose first sequence isn't recorded yet. They ignore all entries in this run.
    pub(super) unstarted: Vec<String>,
}

pub(super) struct Run<D: Declaration> {
    preconditions: Preconditions,
    shared: Arc<Shared<D>>,
    log: Stream,
    handle: Arc<RunHandle>,
    threads: Vec<JoinHandle<()>>,
    join: Box<dyn FnOnce(Duration)>,
    /// The time and the receipt of the last tick.
    tick: Option<(u64, Receipt)>,
    /// The last snapshot request. `None` once that request has passed through the ring.
    snapshot_request: Option<Receipt>,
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
        threads: Vec<JoinHandle<()>>,
        join: Box<dyn FnOnce(Duration)>,
        preconditions: Preconditions,
    ) -> Self {
        let (snapshot, checkpoint) = ((Instant::now(), 0), (Instant::now(), 0));
        let (tick, snapshot_request) = (None, None);
        Self {
            preconditions,
            shared,
            log,
            handle,
            threads,
            join,
            tick,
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
        ports.failure().is_some()
    }

    /// Waits for the replay to reach its target, which is the end of the log when the run started, or when
    /// this replica became the leader. Returns how long to sleep.
    fn catch_up(&mut self, (leads, target): &mut (bool, Sequence)) -> Duration {
        let ports = &self.handle.ports;
        if !*leads && ports.signals.leads.get() {
            (*leads, *target) = (true, self.log.next_sequence());
            self.shared.update(|it| (it.status.phase, it.status.recovery_to) = (Phase::Recovering, *target));
        }
        effects::compare::<D>(&self.log, ports);
        let unstarted = &self.preconditions.unstarted;
        let is_started = |it: Decisions| unstarted.iter().any(|stage| it.new_stages.contains_key(stage));
        if !unstarted.is_empty() && Decisions::load(&self.log).is_ok_and(is_started) {
            ports.fail(new_stages_start());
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
            self.go_live().unwrap_or_else(|failure| ports.fail(failure));
            return Duration::ZERO;
        }
        if lock(&self.shared.current).status.phase != Phase::Standby {
            self.shared.update(|current| current.status.phase = Phase::Standby);
        }
        POLL_INTERVAL
    }

    fn go_live(&self) -> Result<(), Failure> {
        let (gate, ports, version) = (&self.shared.gate, &self.handle.ports, self.shared.config.version);
        let (Preconditions { handled_below, unstarted }, end) =
            (&self.preconditions, self.log.next_sequence());
        if end < *handled_below {
            let reason =
                format!("the log ends here, but the outputs or a snapshot reach sequence {handled_below}");
            return Err(Failure::new(FailureKind::LogBehind, reason).at(end));
        }
        if ports.mismatch.get() < end {
            let reason = "the outputs differ from those in the output stream";
            return Err(Failure::new(FailureKind::Diverged, reason).at(ports.mismatch.get()));
        }
        if !unstarted.is_empty() {
            let mut decisions = Decisions::load(&self.log)?;
            unstarted.iter().for_each(|stage| _ = decisions.new_stages.entry(stage.clone()).or_insert(end));
            decisions.save(&self.log)?;
            super::wait_for_standbys(&self.shared, &self.log);
            return Err(new_stages_start());
        }
        checks::remove_old_effects::<D>(&self.log, &self.shared.config)?;
        effects::announce::<D>(&self.log)?;
        gate.connect(&self.log);
        ports.is_live.set(true);
        // A new log starts at the build's version, because it has no old entries to stay compatible with. If
        // this entry is lost, the operator can call `upgrade` to write it again.
        if version > 1 && self.log.next_sequence() == 0 {
            drop(gate.append(Entry::Version(version), SystemTime::now()));
        }
        gate.accept_calls(true);
        self.shared.update(|current| current.status.phase = Phase::Live);
        Ok(())
    }

    /// Does the leader's periodic work. Returns how long to sleep.
    fn lead(&mut self, backoff: &mut Backoff) -> Result<Duration, Failure> {
        if self.shared.gate.take_loss() {
            // The marker makes the collector fail the lost calls, even if no further entry arrives.
            self.handle.send_marker();
        }
        self.request_snapshot();
        if self.checkpoint.0.elapsed() >= CHECKPOINT_INTERVAL {
            self.make_checkpoint()?;
            backoff.reset();
        }
        Ok(self.tick())
    }

    /// Writes a tick if a timer is due, unless a tick that will fire the timer is already in flight. Returns
    /// the time until the next timer is due.
    fn tick(&mut self) -> Duration {
        let time = SystemTime::now();
        let now = nanos(time);
        let due = self.handle.ports.next_due(now.saturating_add(duration_nanos(POLL_INTERVAL)));
        if due > now {
            return Duration::from_nanos(due - now).min(POLL_INTERVAL);
        }
        if self.tick.as_ref().is_none_or(|(ticked, receipt)| *ticked < due || receipt.is_lost()) {
            self.tick = self.shared.gate.append(Entry::Tick, time).ok().map(|receipt| (now, receipt));
        }
        POLL_INTERVAL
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
        let is_due =
            work >= due_at || work > work_before && requested.elapsed() >= shared.config.snapshot_interval;
        if !is_due && !lock(&shared.commands).snapshot {
            ports.wake_at_work.set(due_at);
        } else if let Ok(receipt) = shared.gate.append(Entry::Snapshot, SystemTime::now()) {
            lock(&shared.commands).snapshot = false;
            (self.snapshot_request, self.snapshot) = (Some(receipt), (Instant::now(), work));
        }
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

    /// Answers the calls in flight before the leader stops. A graceful stop also writes a snapshot, so that the
    /// next start has nothing to replay.
    fn finish_calls(&self, stop: Stop) {
        let (shared, ports) = (&self.shared, &self.handle.ports);
        // When detaching, wait only for the calls that are already committed. If this leader was replaced,
        // its other calls will never be committed.
        let (end, timeout) = match stop {
            Stop::Detach => (self.log.committed(), DRAIN_TIMEOUT),
            Stop::Graceful => (self.log.next_sequence(), shared.config.timeout),
        };
        let deadline = Instant::now().checked_add(timeout);
        let wait = |is_done: &dyn Fn() -> bool| {
            while !is_done() && !self.has_failed() && deadline.is_none_or(|it| Instant::now() < it) {
                shared.wait(Some(Instant::now() + POLL_INTERVAL), || is_done().then_some(()));
            }
        };
        wait(&|| shared.gate.processed() >= end);
        if stop == Stop::Detach {
            return;
        }
        ports.wants_hashes.set(ports.work.get() > self.checkpoint.1 || ports.wants_hashes.get());
        wait(&|| !ports.is_snapshotting.get());
        let snapshots = || lock(&shared.current).status.snapshots;
        let has_problem = || lock(&shared.current).status.snapshot_problem.is_some();
        let (before, needs_snapshot) = (snapshots(), ports.work.get() > 0);
        shared.update(|current| current.status.snapshot_problem = None);
        self.handle.ask(|requests| (requests.marker, requests.snapshot) = (true, needs_snapshot));
        wait(&|| (!needs_snapshot || snapshots() > before || has_problem()) && !ports.wants_hashes.get());
    }

    /// Stops the run's threads, and returns the run's failure.
    fn end(self) -> Result<(), Failure> {
        let Self { shared, handle, threads, join, .. } = self;
        let ports = &handle.ports;
        ports.is_stopping.set(true);
        handle.ask(|requests| requests.stop = true);
        join(DRAIN_TIMEOUT);
        ports.contribute(Part::End);
        // A thread that panicked has already printed its message.
        threads.into_iter().for_each(|thread| drop(thread.join()));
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

/// Ends a run after its new stages have been assigned their first sequence. Because the decisions have
/// changed, the supervisor starts the next run without reporting this failure.
fn new_stages_start() -> Failure {
    Failure::storage("the new stages start in the next recovery")
}
