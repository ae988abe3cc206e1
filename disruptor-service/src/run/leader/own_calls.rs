//! The entries that the leader writes for its own stages: ticks, scheduled calls and follow-up calls.
//!
//! A *tick* is an entry with a time, which fires the *plain* timers that are due by then. A *scheduled call*
//! is a timer with an input, which is logged as a call when it is due. A *follow-up call* is one that an
//! effect makes to its own service, and it waits in the effect's outbox until it is committed.
//!
//! The supervisor's thread writes all of these through the `gate`, which admits entries to the log. A *batch*
//! here is the calls that are written together. Times of type `u64` are nanoseconds since 1970.

use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use super::leading::{Leading, retry_after};
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::base::sync::{duration_nanos, lock, nanos, time};
use crate::handler::follow_up::FollowUpCall;
use crate::ring::effect_port::{EffectPort, Outbox};
use crate::stages::MAX_DUE_CALLS;
use crate::stored::effect_names::origin_of;
use crate::stored::entry::{Entry, Origin, OwnCall};
use crate::stored::timers::Firing;

/// The maximum number of follow-up calls that are written together.
const MAX_FOLLOW_UPS: usize = 1_024;

/// The number of scheduled calls with which a batch starts to grow.
const MIN_BATCH_CALLS: usize = 8;

/// The leader's own entries that are in flight. The methods return how long the supervisor may sleep.
#[derive(Default)]
pub(crate) struct OwnCalls {
    /// The last tick.
    tick: Option<Tick>,
    /// The question to the workers about due scheduled calls, until their answers are taken.
    asked: Option<Asked>,
    /// The number of scheduled calls that were last written together.
    batch_calls: usize,
    /// How many calls had been void before that batch. A scheduled call is *void* if it was logged, but
    /// didn't count, because an earlier call of its batch had cancelled it or set an earlier timer.
    void_calls: i64,
    /// For each effect.
    follow_ups: Vec<FollowUps>,
}

struct Tick {
    time: u64,
    receipt: Receipt,
}

/// A question to the workers, which reaches them through the ring: which scheduled calls are due by `until`,
/// once the entries below `end` are processed?
#[derive(Clone, Copy)]
struct Asked {
    until: u64,
    end: Sequence,
}

#[derive(Default)]
struct FollowUps {
    /// When the leader first tried to write the next batch. `None` unless that attempt has failed.
    first_attempt_at: Option<Instant>,
    /// Those that were written together, and aren't committed yet.
    in_flight: Option<InFlight>,
}

struct InFlight {
    receipt: Receipt,
    calls: usize,
}

impl InFlight {
    /// Whether the batch is committed by now. Fails if the log has lost it.
    fn is_committed(&self) -> Result<bool, Failure> {
        if self.receipt.is_lost() {
            // Only a recovery finds out which of the calls the log has kept.
            return Err(Failure::storage("the log's disk failed while follow-up calls were written"));
        }
        Ok(self.receipt.wait_within(Duration::ZERO).is_ok())
    }
}

/// The log's entries that can change a state, as they were at one moment.
#[derive(Clone, Copy)]
struct Changes {
    /// The sequence after the last of them.
    end: Sequence,
    /// Whether the stages had yet to process some of them.
    are_in_flight: bool,
}

impl Changes {
    fn read<D: Declaration>(leading: &Leading<'_, D>) -> Self {
        let end = leading.gate.changes_end();
        Self { end, are_in_flight: leading.gate.processed() < end }
    }

    /// Wakes the supervisor once the stages have processed all entries that can change a state, including
    /// those that were written after `self` was read. Returns how long the supervisor may sleep.
    fn wake_when_processed<D: Declaration>(self, leading: &Leading<'_, D>, max_sleep: Duration) -> Duration {
        let current_end = leading.gate.changes_end();
        let has_new_changes = current_end > self.end;
        if self.are_in_flight || has_new_changes {
            leading.wake_after(current_end).unwrap_or(max_sleep)
        } else {
            // Everything is processed, so `wake_after` would return zero, and the supervisor would never
            // sleep.
            max_sleep
        }
    }
}

impl OwnCalls {
    /// Writes the ticks, scheduled calls and follow-up calls that are due. Returns how long the supervisor
    /// may sleep.
    pub(crate) fn write<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        // Cancel the last turn's request for a wake-up. The steps below make a new one if they need it.
        leading.handle.ports.wake_at_sequence.set(Sequence::MAX);
        let sleep = self.fire_timers(leading, max_sleep)?;
        let follow_up_sleep = self.write_follow_ups(leading)?;
        Ok(sleep.min(follow_up_sleep))
    }

    /// Writes a tick or the scheduled calls, if the first timer is due. Returns how long to sleep.
    fn fire_timers<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let ports = &leading.handle.ports;
        let now = nanos(SystemTime::now());
        // This doesn't sleep. It makes a new timer wake the supervisor, if it is due before this time.
        ports.sleep_until(now.saturating_add(duration_nanos(max_sleep)));
        // `changes` says whether the stages have yet to process an entry that could set or cancel a timer.
        // Read it before the due times: if no such entry is in flight, the due times are then up to date.
        let changes = Changes::read(leading);
        let due = ports.due();
        match due.firing(now) {
            None => Ok(Duration::from_nanos(due.first() - now).min(max_sleep)),
            Some(Firing::Tick(at)) => {
                // A timer stays due until the stages have processed its tick. So write no second tick while
                // the last one might still be in flight, and will fire the first plain timer.
                let is_tick_in_flight = changes.are_in_flight && self.last_tick_reaches(due.plain);
                if !is_tick_in_flight {
                    self.write_tick(leading, at);
                }
                Ok(changes.wake_when_processed(leading, max_sleep))
            }
            Some(Firing::Calls) => self.write_scheduled_calls(leading, changes, due.call, now, max_sleep),
        }
    }

    /// Writes a tick with this time, and remembers it if the log has accepted it.
    fn write_tick<D: Declaration>(&mut self, leading: &Leading<'_, D>, at: u64) {
        let appended = leading.gate.append(Entry::Tick, time(at));
        self.tick = appended.ok().map(|receipt| Tick { time: at, receipt });
    }

    /// Writes the scheduled calls that are due, once the workers have listed them. The first of them was due
    /// at `first_due`. Returns how long to sleep.
    fn write_scheduled_calls<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        changes: Changes,
        first_due: u64,
        now: u64,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        if changes.are_in_flight {
            // Wait until the entries in flight are processed, because one may cancel the scheduled calls. The
            // wait ends, because the gate holds back all calls that arrive after a scheduled call is due.
            return Ok(changes.wake_when_processed(leading, max_sleep));
        }
        // This asks the workers for their due calls. Sleep until they answer, which wakes the supervisor.
        let Some(calls) = self.take_due_calls(leading, now, changes.end) else { return Ok(max_sleep) };
        // The gate refuses the calls if an entry that could cancel them was written since `changes` was read.
        match leading.gate.append_scheduled(&calls, changes.end, first_due) {
            Ok(()) => Ok(changes.wake_when_processed(leading, max_sleep)),
            Err(error) => retry_after(error, max_sleep),
        }
    }

    /// Whether the last tick fires the timers that are due at `due`: it isn't lost, and its time is no
    /// earlier.
    fn last_tick_reaches(&self, due: u64) -> bool {
        self.tick.as_ref().is_some_and(|tick| !tick.receipt.is_lost() && tick.time >= due)
    }

    /// Returns the due scheduled calls, once the workers have listed them. Until then, it returns `None`, and
    /// asks the workers unless it has already asked. Their answer must reflect all entries below `end`.
    fn take_due_calls<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        now: u64,
        end: Sequence,
    ) -> Option<Vec<OwnCall>> {
        if let Some(asked) = self.pending_question(leading, end) {
            return self.take_answers(leading, asked);
        }
        self.asked = Some(Asked { until: now, end });
        leading.handle.ask(|requests| requests.due_calls = Some(now));
        None
    }

    /// Returns the last question about due calls, unless it is outdated. `end` is the sequence after the last
    /// entry that can change a state.
    fn pending_question<D: Declaration>(&self, leading: &Leading<'_, D>, end: Sequence) -> Option<Asked> {
        let asked = self.asked?;
        let has_new_entries = asked.end != end;
        if has_new_entries {
            return None;
        }
        // A worker answers only if it has a call that is due by `asked.until`. If no worker has one, no
        // answer will come, so the question is outdated too.
        let is_any_call_due = leading.handle.ports.due().call <= asked.until;
        if is_any_call_due { Some(asked) } else { None }
    }

    /// Takes one batch of due calls from the workers' answers, and closes the question. Returns `None` while
    /// an answer is missing, or if no call can be logged yet.
    fn take_answers<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        asked: Asked,
    ) -> Option<Vec<OwnCall>> {
        let ports = &leading.handle.ports;
        let void_calls = ports.void_calls.get();
        let max_calls = self.next_batch_size(void_calls).min(MAX_DUE_CALLS).min(leading.log.ring_size());
        let calls = ports.take_due_calls(asked.until, asked.end, max_calls)?;
        self.asked = None;
        // The size of the next batch depends on these two.
        self.batch_calls = calls.len();
        self.void_calls = void_calls;
        Some(calls)
    }

    /// Returns how many scheduled calls may be written together: one if a call has been void since the last
    /// batch was chosen, and otherwise twice the last batch, but at least `MIN_BATCH_CALLS`.
    fn next_batch_size(&self, void_calls_so_far: i64) -> usize {
        // Only an earlier call of the same batch can make a call void, so a batch of one has no void call.
        let has_new_void_call = void_calls_so_far > self.void_calls;
        if has_new_void_call { 1 } else { (2 * self.batch_calls).max(MIN_BATCH_CALLS) }
    }

    /// Writes the effects' follow-up calls. Each effect has only one batch in flight, so that the log never
    /// keeps a later batch after losing an earlier one. Returns how long to sleep, which is `Duration::MAX`
    /// if the follow-ups set no limit.
    pub(crate) fn write_follow_ups<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
    ) -> Result<Duration, Failure> {
        let effects = &leading.handle.ports.effects;
        let mut sleep = Duration::MAX;
        self.follow_ups.resize_with(effects.len(), FollowUps::default);
        for (port, follow_ups) in effects.iter().zip(&mut self.follow_ups) {
            let retry_delay = follow_ups.write_next_batch(leading, port)?;
            // `wake_after_batch` returns a sleep of zero if the batch is processed already. That causes no
            // busy loop, because the next turn finds the batch committed, and forgets it.
            if let Some(limit) = follow_ups.wake_after_batch(leading).or(retry_delay) {
                sleep = sleep.min(limit);
            }
        }
        Ok(sleep)
    }
}

impl FollowUps {
    /// Writes an effect's next batch, once its previous batch is committed. If the log refuses the batch,
    /// returns how long to wait before the next attempt.
    fn write_next_batch<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        port: &EffectPort,
    ) -> Result<Option<Duration>, Failure> {
        if let Some(previous) = &self.in_flight
            && !previous.is_committed()?
        {
            return Ok(None);
        }
        let committed_batch = self.in_flight.take();
        // The calls of a committed batch stay in the outbox until `next_follow_ups` removes them. So an empty
        // outbox has nothing to remove, and nothing to write.
        if lock(&port.outbox).calls.is_empty() {
            return Ok(None);
        }
        let committed_calls = committed_batch.map_or(0, |batch| batch.calls);
        let calls = next_follow_ups(leading, port, committed_calls)?;
        if calls.is_empty() {
            return Ok(None);
        }
        match self.append(leading, &calls) {
            Ok(()) => Ok(None),
            Err(error) => retry_after(error, Duration::MAX).map(Some),
        }
    }

    /// Appends these calls to the log, as the batch in flight.
    fn append<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        calls: &[OwnCall],
    ) -> Result<(), CallError> {
        // Scheduled calls that were due by the first attempt go first: the gate refuses this batch until they
        // are processed. A retry passes the same time, so it doesn't also wait for later scheduled calls.
        let first_attempt_at = *self.first_attempt_at.get_or_insert_with(Instant::now);
        let receipt = leading.gate.append_follow_ups(calls, first_attempt_at)?;
        self.first_attempt_at = None;
        self.in_flight = Some(InFlight { receipt, calls: calls.len() });
        Ok(())
    }

    /// Makes the supervisor wake up once the batch in flight, if there is one, is processed. Returns a sleep
    /// of zero if it is processed already, and otherwise `None`.
    fn wake_after_batch<D: Declaration>(&self, leading: &Leading<'_, D>) -> Option<Duration> {
        let batch = self.in_flight.as_ref()?;
        leading.wake_after(batch.receipt.sequence() + 1)
    }
}

/// Returns an effect's next batch of follow-up calls, after removing from its outbox the calls that are in
/// the log already. `committed` is the number of calls in the batch that has just been committed.
fn next_follow_ups<D: Declaration>(
    leading: &Leading<'_, D>,
    port: &EffectPort,
    committed: usize,
) -> Result<Vec<OwnCall>, Failure> {
    let max_calls = MAX_FOLLOW_UPS.min(leading.log.ring_size());
    let calls: Vec<_> = port.change_outbox(|outbox| {
        remove_logged_calls(outbox, committed);
        // The batch is a copy, because its calls stay in the outbox until they are committed.
        outbox.calls.iter().take(max_calls).cloned().collect()
    });
    // Store the effect's position. Calls in the outbox hold it back, so removing some may have advanced it.
    if let Some(position) = &port.position {
        position.write().map_err(Failure::storage)?;
    }
    Ok(follow_up_entries(leading, port, calls))
}

/// Removes the calls that the log already has. These are the first `committed` calls, and duplicates from an
/// effect that has run again for the same call.
fn remove_logged_calls(outbox: &mut Outbox, committed: usize) {
    // A follow-up's `cause` names the entry for which the effect ran, and has an index. The outbox is sorted
    // by cause. `outbox.logged` is the cause of the last follow-up in the log.
    let duplicates = match outbox.logged {
        Some(last_logged) => outbox.calls.partition_point(|call| call.cause <= last_logged),
        None => 0,
    };
    // Both numbers count from the front of the outbox, so the larger one includes the other.
    outbox.calls.drain(..duplicates.max(committed));
}

/// Turns an effect's follow-up calls into entries of the log, with the current time.
fn follow_up_entries<D: Declaration>(
    leading: &Leading<'_, D>,
    port: &EffectPort,
    calls: Vec<FollowUpCall>,
) -> Vec<OwnCall> {
    let stage_name = D::STAGES[port.stage].name;
    // An entry names its effect by a hash of the effect's id in the manifest, which survives a renaming.
    let effect = origin_of(&lock(&leading.handle.watch).planned.stage(stage_name).id);
    let time = nanos(SystemTime::now());
    let entry =
        |call: FollowUpCall| OwnCall { origin: Origin::Effect(effect, call.cause), time, input: call.input };
    calls.into_iter().map(entry).collect()
}
