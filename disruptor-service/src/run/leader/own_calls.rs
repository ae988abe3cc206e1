//! The entries that the leader writes for its own stages: ticks, scheduled calls and follow-up calls.

use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::Receipt;
use disruptor_journal::Sequence;

use super::leading::{Leading, retry_after};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::sync::{duration_nanos, lock, nanos, time};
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

/// What is in flight. The methods return how long the supervisor may sleep.
#[derive(Default)]
pub(crate) struct OwnCalls {
    /// The last tick.
    tick: Option<Tick>,
    asked: Option<Asked>,
    /// The number of scheduled calls that were last written together, and the number of void calls before
    /// them.
    batch_calls: usize,
    void_calls: i64,
    /// For each effect.
    follow_ups: Vec<FollowUps>,
}

struct Tick {
    time: u64,
    receipt: Receipt,
}

/// What a marker has asked the workers for: the calls that are due by `until`, after the entries below `end`.
#[derive(Clone, Copy)]
struct Asked {
    until: u64,
    end: Sequence,
}

#[derive(Default)]
struct FollowUps {
    /// Since when the next ones have waited.
    since: Option<Instant>,
    /// Those that were written together, and aren't committed yet.
    in_flight: Option<InFlight>,
}

struct InFlight {
    receipt: Receipt,
    calls: usize,
}

impl OwnCalls {
    /// Writes the ticks, scheduled calls and follow-up calls that are due. Returns how long the supervisor
    /// may sleep.
    pub(crate) fn write<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        leading.handle.ports.wake_at_sequence.set(Sequence::MAX);
        let sleep = self.fire_timers(leading, max_sleep)?;
        let retry = self.write_follow_ups(leading)?;
        Ok(retry.map_or(sleep, |retry| retry.min(sleep)))
    }

    /// Writes a tick or the scheduled calls, if the first timer is due. Returns how long to sleep.
    fn fire_timers<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let Leading { gate, handle, .. } = leading;
        let now = nanos(SystemTime::now());
        handle.ports.sleep_until(now.saturating_add(duration_nanos(max_sleep)));
        // Read the progress before the due times. If `is_settled`, no entry in flight can change a state, so
        // the due times below are up to date.
        let end = gate.changes_end();
        let is_settled = gate.processed() >= end;
        let due = handle.ports.due();
        match due.firing(now) {
            None => return Ok(Duration::from_nanos(due.first() - now).min(max_sleep)),
            // A tick that is in flight may fire the timer already.
            Some(Firing::Tick(_)) if !is_settled && self.last_tick_reaches(due.plain) => {}
            Some(Firing::Tick(at)) => {
                let appended = gate.append(Entry::Tick, time(at));
                self.tick = appended.ok().map(|receipt| Tick { time: at, receipt });
            }
            // Wait for the entries in flight, because one may cancel the calls. The wait ends, because the
            // gate admits no call that must come after an overdue scheduled call.
            Some(Firing::Calls) if !is_settled => {}
            Some(Firing::Calls) => {
                let Some(calls) = self.take_due_calls(leading, now, end) else { return Ok(max_sleep) };
                if let Err(error) = gate.append_scheduled(&calls, end, due.call) {
                    return retry_after(error, max_sleep);
                }
            }
        }
        // Look at the timers again as soon as the entries in flight, if there are any, have been processed.
        let written_end = gate.changes_end();
        let has_entries_in_flight = !is_settled || written_end > end;
        if !has_entries_in_flight {
            return Ok(max_sleep);
        }
        Ok(leading.wake_after(written_end).unwrap_or(max_sleep))
    }

    /// Returns true if the last tick isn't lost, and fires the timers that are due at this time.
    fn last_tick_reaches(&self, due: u64) -> bool {
        self.tick.as_ref().is_some_and(|tick| !tick.receipt.is_lost() && tick.time >= due)
    }

    /// Returns the scheduled calls that are due, as the workers see them once they have handled the entries
    /// below `end`. The first call only sends the question through the ring. The result is `None` until the
    /// workers have answered.
    fn take_due_calls<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
        now: u64,
        end: Sequence,
    ) -> Option<Vec<OwnCall>> {
        let Leading { handle, log, .. } = leading;
        // Ask again if there are new entries, or if no call is due by the time of the last question any more,
        // because no worker would answer that question.
        let is_current = |asked: &Asked| asked.end == end && handle.ports.due().call <= asked.until;
        let Some(asked) = self.asked.filter(is_current) else {
            self.asked = Some(Asked { until: now, end });
            handle.ask(|requests| requests.due_calls = Some(now));
            return None;
        };
        let void_calls = handle.ports.void_calls.get();
        let max_calls = self.next_batch_size(void_calls).min(MAX_DUE_CALLS).min(log.ring_size());
        let calls = handle.ports.take_due_calls(asked.until, end, max_calls)?;
        self.asked = None;
        self.batch_calls = calls.len();
        self.void_calls = void_calls;
        Some(calls)
    }

    /// Returns how many scheduled calls may be written together, given the run's number of void calls. A call
    /// is void if an earlier call of its batch has cancelled it, or has set an earlier timer. The size
    /// doubles while no call is void, and otherwise falls back to one.
    fn next_batch_size(&self, void_calls: i64) -> usize {
        let has_new_void_call = void_calls > self.void_calls;
        if has_new_void_call { 1 } else { (2 * self.batch_calls).max(MIN_BATCH_CALLS) }
    }

    /// Writes the effects' follow-up calls. Each effect has only one batch in flight, so that a lost batch
    /// leaves no gap. Returns how long to sleep, or `None` if the follow-ups set no limit.
    pub(crate) fn write_follow_ups<D: Declaration>(
        &mut self,
        leading: &Leading<'_, D>,
    ) -> Result<Option<Duration>, Failure> {
        let effects = &leading.handle.ports.effects;
        let mut sleep = None;
        self.follow_ups.resize_with(effects.len(), FollowUps::default);
        for (port, follow_ups) in effects.iter().zip(&mut self.follow_ups) {
            if let Some(retry_delay) = follow_ups.write_next_batch(leading, port)? {
                sleep = Some(retry_delay);
            }
            if let Some(in_flight) = &follow_ups.in_flight
                && let Some(limit) = leading.wake_after(in_flight.receipt.sequence() + 1)
            {
                sleep = Some(limit);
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
        if self.in_flight.as_ref().is_some_and(|batch| batch.receipt.is_lost()) {
            // Only a recovery finds out which of the calls the log has kept.
            return Err(Failure::storage("the log's disk failed while follow-up calls were written"));
        }
        let committed_batch =
            self.in_flight.take_if(|batch| batch.receipt.wait_within(Duration::ZERO).is_ok());
        if self.in_flight.is_some() || lock(&port.outbox).calls.is_empty() {
            return Ok(None);
        }
        let calls = next_follow_ups(leading, port, committed_batch.map_or(0, |batch| batch.calls))?;
        if calls.is_empty() {
            return Ok(None);
        }
        let waiting_since = *self.since.get_or_insert_with(Instant::now);
        match leading.gate.append_follow_ups(&calls, waiting_since) {
            Ok(receipt) => {
                self.since = None;
                self.in_flight = Some(InFlight { receipt, calls: calls.len() });
                Ok(None)
            }
            Err(error) => retry_after(error, Duration::MAX).map(Some),
        }
    }
}

/// Returns the next batch of an effect's follow-up calls, which stay in the outbox until they are committed.
/// First removes from the outbox the calls that the log already has: the first `committed` calls, and
/// duplicates from an effect that has run again for the same call. That may advance the effect's position,
/// which is then written.
fn next_follow_ups<D: Declaration>(
    leading: &Leading<'_, D>,
    port: &EffectPort,
    committed: usize,
) -> Result<Vec<OwnCall>, Failure> {
    let calls: Vec<_> = port.change_outbox(|outbox| {
        let duplicates = outbox.calls.partition_point(|call| Some(call.cause) <= outbox.logged);
        outbox.calls.drain(..duplicates.max(committed));
        outbox.calls.iter().take(MAX_FOLLOW_UPS.min(leading.log.ring_size())).cloned().collect()
    });
    if let Some(position) = &port.position {
        position.write().map_err(Failure::storage)?;
    }
    let stage_name = D::STAGES[port.stage].name;
    let effect = origin_of(&lock(&leading.handle.watch).planned.stage(stage_name).id);
    let time = nanos(SystemTime::now());
    let entry =
        |call: FollowUpCall| OwnCall { origin: Origin::Effect(effect, call.cause), time, input: call.input };
    Ok(calls.into_iter().map(entry).collect())
}
