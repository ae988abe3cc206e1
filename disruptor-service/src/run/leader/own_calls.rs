//! The entries that the leader writes for its own stages: ticks, scheduled calls and follow-up calls.

use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{PublishError, Receipt, Stream};
use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::base::sync::{duration_nanos, lock, nanos, time};
use crate::calls::gate::Gate;
use crate::run::shared::RunHandle;
use crate::stages::MAX_DUE_CALLS;
use crate::stored::effect_names::origin_of;
use crate::stored::entry::{Entry, Origin};
use crate::stored::timers::Firing;

/// The maximum number of follow-up calls that are written together.
const MAX_FOLLOW_UPS: usize = 1_024;

/// The number of scheduled calls with which a batch starts to grow.
const MIN_BATCH_CALLS: usize = 8;

/// The delay before the next attempt, if the log has no room.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// What is in flight. The methods return how long the supervisor may sleep.
#[derive(Default)]
pub(crate) struct OwnCalls {
    /// The time and the receipt of the last tick.
    tick: Option<(u64, Receipt)>,
    /// The time and the end of the log for which a marker has asked the workers for their calls.
    asked: Option<(u64, Sequence)>,
    /// The number of scheduled calls that were last written together, and the number of void calls before
    /// them.
    batch: (usize, i64),
    /// For each effect: since when its follow-ups have waited, and those that aren't synced yet.
    follow_ups: Vec<(Option<Instant>, Option<InFlight>)>,
}

/// The receipt and the number of follow-up calls that were written together.
type InFlight = (Receipt, usize);

impl OwnCalls {
    /// Writes everything that is due.
    pub(crate) fn write<D: Declaration>(
        &mut self,
        (gate, handle, log): (&Gate<D::Reply>, &RunHandle, &Stream),
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        handle.ports.wake_at_sequence.set(Sequence::MAX);
        let sleep = self.fire_timers(gate, handle, log, max_sleep)?;
        Ok(self.write_follow_ups::<D>((gate, handle, log))?.map_or(sleep, |retry| retry.min(sleep)))
    }

    fn fire_timers<R>(
        &mut self,
        gate: &Gate<R>,
        handle: &RunHandle,
        log: &Stream,
        max_sleep: Duration,
    ) -> Result<Duration, Failure> {
        let (ports, now) = (&handle.ports, nanos(SystemTime::now()));
        ports.sleep_until(now.saturating_add(duration_nanos(max_sleep)));
        // Read this first. Once these entries are processed, the due times below include their changes.
        let end = gate.changes_end();
        let (is_settled, due) = (gate.processed() >= end, ports.due());
        match due.firing(now) {
            None => return Ok(Duration::from_nanos(due.first() - now).min(max_sleep)),
            // A tick that is in flight may fire the timer already.
            Some(Firing::Tick(at)) => {
                let is_lost = self.tick.as_ref().is_some_and(|(_, receipt)| receipt.is_lost());
                if is_settled || is_lost || self.tick.as_ref().is_none_or(|(ticked, _)| *ticked < due.plain) {
                    self.tick = gate.append(Entry::Tick, time(at)).ok().map(|receipt| (at, receipt));
                }
            }
            // An entry in flight may cancel the calls. No later call is admitted, so the wait ends.
            Some(Firing::Calls) if !is_settled => {}
            Some(Firing::Calls) => {
                let Some(asked) = self.asked.filter(|(_, at)| *at == end) else {
                    self.asked = Some((now, end));
                    handle.ask(|requests| requests.due_calls = Some(now));
                    return Ok(max_sleep);
                };
                // Batches grow while their calls count, and start again from one if calls disturb each other.
                let void_calls = ports.void_calls.get();
                let max_calls =
                    if void_calls > self.batch.1 { 1 } else { (2 * self.batch.0).max(MIN_BATCH_CALLS) };
                let max_calls = max_calls.min(MAX_DUE_CALLS).min(log.ring_size());
                let Some(calls) = ports.take_due_calls(asked, max_calls) else { return Ok(max_sleep) };
                (self.asked, self.batch) = (None, (calls.len(), void_calls));
                if let Err(error) = gate.append_scheduled(&calls, end, due.call) {
                    return retry_after(error, max_sleep);
                }
            }
        }
        let written_end = gate.changes_end();
        let is_in_flight = !is_settled || written_end > end;
        Ok(is_in_flight.then(|| wake_after(gate, handle, written_end)).flatten().unwrap_or(max_sleep))
    }

    /// Writes one batch for each effect at a time, so that a lost batch leaves no gap.
    pub(crate) fn write_follow_ups<D: Declaration>(
        &mut self,
        (gate, handle, log): (&Gate<D::Reply>, &RunHandle, &Stream),
    ) -> Result<Option<Duration>, Failure> {
        let mut sleep = None::<Duration>;
        self.follow_ups.resize(handle.ports.effects.len(), (None, None));
        for (port, (since, in_flight)) in handle.ports.effects.iter().zip(&mut self.follow_ups) {
            if in_flight.as_ref().is_some_and(|(receipt, _)| receipt.is_lost()) {
                // Only a recovery finds out which of them the log has kept.
                return Err(Failure::storage("the log's disk failed while follow-up calls were written"));
            }
            let is_committed = |(receipt, _): &mut InFlight| receipt.wait_within(Duration::ZERO).is_ok();
            let committed = in_flight.take_if(is_committed).map_or(0, |(_, count)| count);
            if in_flight.is_none() && !lock(&port.outbox).calls.is_empty() {
                let calls: Vec<_> = port.update_outbox(0, |outbox| {
                    let repeated = outbox.calls.partition_point(|call| Some(call.cause) <= outbox.logged);
                    outbox.calls.drain(..repeated.max(committed));
                    outbox.calls.iter().take(MAX_FOLLOW_UPS.min(log.ring_size())).cloned().collect()
                });
                port.position.iter().try_for_each(|it| it.write()).map_err(Failure::storage)?;
                let effect = origin_of(&lock(&handle.watch).planned.stage(D::STAGES[port.stage].name).id);
                let now = nanos(SystemTime::now());
                let calls: Vec<_> =
                    calls.into_iter().map(|it| (Origin::Effect(effect, it.cause), now, it.input)).collect();
                if !calls.is_empty() {
                    match gate.append_follow_ups(&calls, *since.get_or_insert_with(Instant::now)) {
                        Ok(receipt) => (*since, *in_flight) = (None, Some((receipt, calls.len()))),
                        Err(error) => sleep = Some(retry_after(error, Duration::MAX)?),
                    }
                }
            }
            if let Some((receipt, _)) = in_flight {
                sleep = wake_after(gate, handle, receipt.sequence() + 1).or(sleep);
            }
        }
        Ok(sleep)
    }
}

/// Makes the collector wake the supervisor once it reaches `end`. Returns a zero sleep if it has already.
pub(crate) fn wake_after<R>(gate: &Gate<R>, handle: &RunHandle, end: Sequence) -> Option<Duration> {
    let wake_at = &handle.ports.wake_at_sequence;
    wake_at.set(wake_at.get().min(end));
    (gate.processed() >= end).then_some(Duration::ZERO)
}

/// Returns when to try a rejected write again. A full disk recovers by itself, but a smaller limit doesn't.
pub(crate) fn retry_after(error: CallError, max_sleep: Duration) -> Result<Duration, Failure> {
    match error {
        CallError::Busy => Ok(RETRY_INTERVAL),
        CallError::Publish(error @ PublishError::TooLarge { .. }) => {
            Err(Failure::storage(format!("the service can't log a call of its own: {error}")))
        }
        _ => Ok(max_sleep),
    }
}
