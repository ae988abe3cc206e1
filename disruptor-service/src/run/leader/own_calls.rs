//! The entries that the leader writes for its own stages: ticks, scheduled calls and follow-up calls.
//!
//! Times of type `u64` are nanoseconds since 1970.

use std::time::{Duration, Instant};

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use super::leading::{Leading, retry_after};
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::base::sync::{duration_nanos, lock, time};
use crate::handler::follow_up::FollowUpCall;
use crate::ring::effect_port::EffectPort;
use crate::stages::MAX_DUE_CALLS;
use crate::stored::effect_names::origin_of;
use crate::stored::entry::{Entry, Origin, OwnCall};
use crate::stored::timers::Firing;

/// The maximum number of follow-up calls that are written together.
const MAX_FOLLOW_UPS: usize = 1_024;

/// The number of scheduled calls with which a batch starts to grow.
const MIN_BATCH_CALLS: usize = 8;

const NO_SLEEP_LIMIT: Duration = Duration::MAX;

/// The leader's own entries that are in flight. The methods return how long the supervisor may sleep.
#[derive(Default)]
pub(crate) struct OwnCalls {
    /// The last tick.
    tick: Option<Tick>,
    /// The question to the workers about due scheduled calls, until their answers are taken.
    open_question: Option<Question>,
    /// The number of scheduled calls that were last written together.
    last_batch_size: usize,
    /// How many calls had been void before that batch. A scheduled call is void if it was logged, but didn't
    /// count, because an earlier call of its batch had cancelled it or set an earlier timer.
    void_calls_before_last_batch: i64,
    /// For each effect.
    follow_ups: Vec<FollowUps>,
}

struct Tick {
    time: u64,
    receipt: Receipt,
}

/// A question to the workers, which reaches them through the ring: which scheduled calls are due at the
/// time `due_by`, once the entries below `end` are processed?
#[derive(Clone, Copy)]
struct Question {
    due_by: u64,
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

    /// Asks for the supervisor to be woken once the stages have processed every entry that can change a
    /// state. Returns how long the supervisor may sleep.
    fn wake_when_processed<D: Declaration>(self, leading: &Leading<'_, D>, max_sleep: Duration) -> Duration {
        // More such entries may have been written since `self` was read.
        let current_end = leading.gate.changes_end();
        let has_new_changes = current_end > self.end;
        if self.are_in_flight || has_new_changes {
            leading.wake_after(current_end, max_sleep)
        } else {
            // There is nothing to wait for. `wake_after` would return zero here, and cause a busy loop.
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
        leading.handle.ports.cancel_wake_at_sequence();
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
        let now = leading.log.steady_clock().now();
        let latest_wake_up = now.saturating_add(duration_nanos(max_sleep));
        ports.announce_sleep_until(latest_wake_up);
        // An entry that the stages haven't processed yet can still set or cancel a timer. Read `changes`
        // before `due`, so that `due` is up to date if `changes.are_in_flight` is false.
        let changes = Changes::read(leading);
        let due = ports.due();
        match due.firing(now) {
            None => Ok(Duration::from_nanos(due.of_any_kind() - now).min(max_sleep)),
            Some(Firing::Tick(at)) => {
                // `due.plain` stays due until the stages have processed the tick, so don't write a second
                // tick meanwhile.
                let is_tick_in_flight = changes.are_in_flight && self.last_tick_reaches(due.plain);
                if !is_tick_in_flight {
                    let appended = leading.gate.append_at(Entry::Tick, Some(time(at)));
                    self.tick = appended.ok().map(|receipt| Tick { time: at, receipt });
                }
                Ok(changes.wake_when_processed(leading, max_sleep))
            }
            Some(Firing::Calls) => self.write_scheduled_calls(leading, changes, due.call, now, max_sleep),
        }
    }

    /// Writes the due scheduled calls, once the workers have listed them. Returns how long to sleep.
    ///
    /// `first_due` is the earliest call's due time. `changes` describes the log's entries that can change a
    /// state, and so can cancel a scheduled call.
    fn write_scheduled_calls<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        changes: Changes,
        first_due: u64,
        now: u64,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        if changes.are_in_flight {
            // Wait until the stages have processed those entries. New calls can't prolong this wait forever,
            // because `leading.gate` holds back every call that arrives after a scheduled call is due.
            return Ok(changes.wake_when_processed(leading, max_sleep));
        }
        // On `None`, sleep. The workers wake the supervisor when they have listed their due calls.
        let Some(calls) = self.take_due_calls(leading, now, changes.end) else { return Ok(max_sleep) };
        match leading.gate.append_scheduled(&calls, changes.end, first_due) {
            Ok(()) => Ok(changes.wake_when_processed(leading, max_sleep)),
            Err(error) => retry_after(error, max_sleep),
        }
    }

    /// Whether the last tick that was written fires the timers that are due at the time `due`.
    fn last_tick_reaches(&self, due: u64) -> bool {
        self.tick.as_ref().is_some_and(|tick| !tick.receipt.is_lost() && tick.time >= due)
    }

    /// Returns a batch of the scheduled calls that are due, or `None` if there is none yet.
    ///
    /// If no question is pending, this only asks the workers which calls are due. They answer once they have
    /// processed the entries below `end`.
    fn take_due_calls<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        now: u64,
        end: Sequence,
    ) -> Option<Vec<OwnCall>> {
        // A worker answers only if it has a due call. So a question is outdated once no call is due, and also
        // once the log has new entries.
        if let Some(question) = self.open_question
            && question.end == end
            && leading.handle.ports.due().call <= question.due_by
        {
            return self.take_answers(leading, question);
        }
        self.open_question = Some(Question { due_by: now, end });
        leading.handle.ask_feeder(|requests| requests.due_calls = Some(now));
        None
    }

    /// Takes one batch of due scheduled calls from the workers' answers to `question`, and records what
    /// `next_batch_size` needs. Returns `None`, and leaves the question open, while an answer is missing or
    /// if another timer must fire first.
    fn take_answers<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        question: Question,
    ) -> Option<Vec<OwnCall>> {
        let ports = &leading.handle.ports;
        let void_calls = ports.void_calls.get();
        let wanted_calls = self.next_batch_size(void_calls);
        // Each call may need a tick.
        let batch_limit = MAX_DUE_CALLS.min(leading.log.ring_size().div_ceil(2));
        let calls = ports.take_due_calls(question.due_by, question.end, wanted_calls.min(batch_limit))?;
        self.open_question = None;
        self.last_batch_size = calls.len();
        self.void_calls_before_last_batch = void_calls;
        Some(calls)
    }

    /// Returns how many scheduled calls may be written together: normally twice as many as last time.
    fn next_batch_size(&self, void_calls_so_far: i64) -> usize {
        let last_batch_had_void_call = void_calls_so_far > self.void_calls_before_last_batch;
        if last_batch_had_void_call {
            // A batch of one is safe, because it has no earlier call that could make its call void.
            return 1;
        }
        (2 * self.last_batch_size).max(MIN_BATCH_CALLS)
    }

    /// Writes the effects' follow-up calls. Returns how long the supervisor may sleep.
    pub(crate) fn write_follow_ups<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
    ) -> Result<Duration, Failure> {
        let effects = &leading.handle.ports.effects;
        let mut sleep = NO_SLEEP_LIMIT;
        self.follow_ups.resize_with(effects.len(), FollowUps::default);
        for (port, follow_ups) in effects.iter().zip(&mut self.follow_ups) {
            sleep = sleep.min(follow_ups.write_next_batch(leading, port)?);
            if let Some(batch) = &follow_ups.in_flight {
                // Wake up once the batch is processed. If it already is, `sleep` becomes zero, but only once:
                // the next `write_next_batch` finds the batch committed, and takes it out of `in_flight`.
                sleep = leading.wake_after(batch.receipt.sequence() + 1, sleep);
            }
        }
        Ok(sleep)
    }
}

impl FollowUps {
    /// Writes an effect's next batch of follow-up calls. Returns how long the supervisor may sleep, which is
    /// limited only if a refused batch needs a retry.
    fn write_next_batch<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        port: &EffectPort,
    ) -> Result<Duration, Failure> {
        // Keep only one batch in flight, so that the log never keeps a later batch after losing an earlier
        // one.
        if let Some(previous) = &self.in_flight
            && !previous.is_committed()?
        {
            return Ok(NO_SLEEP_LIMIT);
        }
        let committed_batch = self.in_flight.take();
        // The calls of `committed_batch` stay in the queue until they are removed below. So if the queue is
        // empty, there is nothing to remove either.
        if lock(&port.queue).calls.is_empty() {
            return Ok(NO_SLEEP_LIMIT);
        }
        let committed_calls = committed_batch.map_or(0, |batch| batch.calls);
        let calls = remove_logged_and_copy_next_batch(leading, port, committed_calls)?;
        if calls.is_empty() {
            return Ok(NO_SLEEP_LIMIT);
        }
        match self.append(leading, &calls) {
            Ok(()) => Ok(NO_SLEEP_LIMIT),
            Err(error) => retry_after(error, NO_SLEEP_LIMIT),
        }
    }

    fn append<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        calls: &[OwnCall],
    ) -> Result<(), CallError> {
        // `append_follow_ups` fails until the scheduled calls that were due by `first_attempt_at` are
        // processed. A retry passes the same instant, so that it doesn't also wait for later scheduled calls.
        let first_attempt_at = *self.first_attempt_at.get_or_insert_with(Instant::now);
        let receipt = leading.gate.append_follow_ups(calls, first_attempt_at)?;
        self.first_attempt_at = None;
        self.in_flight = Some(InFlight { receipt, calls: calls.len() });
        Ok(())
    }
}

/// Removes the calls that the log already has from an effect's queue, and returns a copy of the next batch.
/// `committed` is the number of calls in the batch that has just been committed.
fn remove_logged_and_copy_next_batch<D: Declaration>(
    leading: &Leading<'_, D>,
    port: &EffectPort,
    committed: usize,
) -> Result<Vec<OwnCall>, Failure> {
    let max_calls = MAX_FOLLOW_UPS.min(leading.log.ring_size());
    let calls: Vec<_> = port.change_queue(|queue| {
        // An effect can run again for the same entry, and then repeats its calls. The queue is sorted by
        // `cause`, so the calls up to `last_logged_cause` are the duplicates.
        let duplicate_calls =
            queue.last_logged_cause.map_or(0, |last| queue.calls.partition_point(|call| call.cause <= last));
        // Both numbers count from the front of the queue, so the larger one includes the other.
        let logged_calls = duplicate_calls.max(committed);
        queue.calls.drain(..logged_calls);
        // The batch is a copy, because its calls stay in the queue until they are committed.
        queue.calls.iter().take(max_calls).cloned().collect()
    });
    // Calls in the queue hold back the effect's position in the log. After the removal, `change_queue` may
    // have advanced the position, so write it.
    if let Some(position) = &port.stored_position {
        position.write().map_err(Failure::storage)?;
    }
    let stage_name = D::STAGES[port.stage].name;
    // An entry names its effect by a hash of the effect's id in the manifest, which survives a renaming.
    let effect = origin_of(&lock(&leading.handle.watch).planned.stage(stage_name).id);
    let time = leading.log.steady_clock().now();
    let entry = |call: FollowUpCall| OwnCall {
        origin: Origin::Effect(effect, call.cause),
        time,
        input: call.input,
        tick_before: None,
    };
    Ok(calls.into_iter().map(entry).collect())
}
