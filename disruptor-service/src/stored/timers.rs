//! The pending timers of a worker.
//!
//! A plain timer fires at the first entry of the log whose time has reached its due time, but it waits for
//! the worker's earlier scheduled calls.

use std::collections::{BTreeMap, BTreeSet};

use disruptor_engine::fields::{Fields, put_bytes};
use serde::{Deserialize, Serialize};

use super::entry::{Origin, OwnCall};

/// The due time of a stage that has no timer.
pub(crate) const NEVER: u64 = u64::MAX;

/// Set in the stored number of plain timers if scheduled calls follow them.
const HAS_CALLS: u64 = 1 << 63;

/// When the first timers of one or more workers are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Due {
    pub(crate) plain: u64,
    pub(crate) call: u64,
}

/// What the leader must write to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Firing {
    /// A tick with this time.
    Tick(u64),
    /// The first scheduled calls.
    Calls,
}

impl Due {
    pub(crate) const NEVER: Self = Self { plain: NEVER, call: NEVER };

    /// Returns when the first timer of either kind is due, or `NEVER`.
    #[inline]
    pub(crate) fn of_any_kind(self) -> u64 {
        self.plain.min(self.call)
    }

    pub(crate) fn earliest(self, other: Self) -> Self {
        Self { plain: self.plain.min(other.plain), call: self.call.min(other.call) }
    }

    /// Returns what the leader must log to fire the first timer: a tick for a plain timer, or else the
    /// scheduled calls. Returns `None` if no timer is due at `now`.
    pub(crate) fn firing(self, now: u64) -> Option<Firing> {
        let first_due = self.of_any_kind();
        if first_due > now || first_due == NEVER {
            None
        } else if self.plain < self.call {
            // Stop just before the first call, so that no later timer fires ahead of that call.
            let just_before_call = self.call - 1;
            Some(Firing::Tick(now.min(just_before_call)))
        } else {
            Some(Firing::Calls)
        }
    }
}

/// Timers fire in the order of their due times, and timers with the same due time in the order of their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timer {
    pub(crate) due: u64,
    pub(crate) id: u64,
}

impl Timer {
    fn encode(self, into: &mut Vec<u8>) {
        into.extend(self.due.to_le_bytes());
        into.extend(self.id.to_le_bytes());
    }

    fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { due: fields.u64()?, id: fields.u64()? })
    }
}

/// The pending timers of one worker. A plain timer calls `on_timer`. A scheduled call carries an input, which
/// the leader writes to the log when it is due. The call has arrived once its entry reaches the worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timers {
    due_by_id: BTreeMap<u64, u64>,
    plain: BTreeSet<Timer>,
    /// The input of each scheduled call.
    calls: BTreeMap<Timer, Vec<u8>>,
    /// The latest due time among the calls that have arrived, or 0. `Context::due_of_scheduled` needs it to
    /// break an endless chain of overdue calls, in which each call schedules the next.
    pub(crate) latest_arrived_due: u64,
    /// The first due times, which are checked for every entry of the log.
    due: Due,
    /// The lower bound of the time that the worker's handlers see, which must never go back. While a
    /// scheduled call is overdue and hasn't arrived, the worker's time stays at this value.
    pub(crate) time_floor: u64,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            due_by_id: BTreeMap::new(),
            plain: BTreeSet::new(),
            calls: BTreeMap::new(),
            latest_arrived_due: 0,
            due: Due::NEVER,
            time_floor: 0,
        }
    }
}

impl Timers {
    #[inline(always)]
    pub(crate) fn first_due(&self) -> Due {
        self.due
    }

    pub(crate) fn len(&self) -> usize {
        self.plain.len() + self.calls.len()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.due_by_id.keys().copied().collect()
    }

    /// Shows the id and the due time of each timer, and the input of each scheduled call.
    pub(crate) fn show(&self) -> String {
        let plain = self.plain.iter().map(|timer| (timer.id, timer.due, None));
        let calls = self.calls().map(|(timer, input)| (timer.id, timer.due, Some(input)));
        format!("{:?}", plain.chain(calls).collect::<Vec<_>>())
    }

    pub(crate) fn due(&self, id: u64) -> Option<u64> {
        self.due_by_id.get(&id).copied()
    }

    pub(crate) fn is_call(&self, id: u64) -> bool {
        !self.calls.is_empty() && self.due(id).is_some_and(|due| self.calls.contains_key(&Timer { due, id }))
    }

    /// Sets a plain timer, which replaces any timer with this id.
    pub(crate) fn set_plain(&mut self, id: u64, due: u64) {
        self.cancel(id);
        self.plain.insert(Timer { due, id });
        self.due_by_id.insert(id, due);
        self.update_due();
    }

    /// Sets a scheduled call, which replaces any timer with this id.
    pub(crate) fn set_call(&mut self, id: u64, due: u64, input: Vec<u8>) {
        self.cancel(id);
        // While the call is pending, the worker holds its clock at or below `due - 1`. Keep that subtraction
        // from underflowing.
        let due = due.max(1);
        self.calls.insert(Timer { due, id }, input);
        self.due_by_id.insert(id, due);
        self.update_due();
    }

    /// Removes the plain timer or the scheduled call with this id. Returns false if there is none.
    pub(crate) fn cancel(&mut self, id: u64) -> bool {
        let Some(due) = self.due_by_id.remove(&id) else { return false };
        if !self.plain.remove(&Timer { due, id }) {
            self.calls.remove(&Timer { due, id });
        }
        self.update_due();
        true
    }

    /// Removes the first plain timer, if it is due at `now`.
    pub(crate) fn pop_due_plain(&mut self, now: u64) -> Option<Timer> {
        let timer = *self.plain.first()?;
        if timer.due > now || timer.due == NEVER {
            return None;
        }
        self.cancel(timer.id);
        Some(timer)
    }

    /// Returns each scheduled call with its input, in order.
    pub(crate) fn calls(&self) -> impl Iterator<Item = (Timer, &[u8])> {
        self.calls.iter().map(|(timer, input)| (*timer, &input[..]))
    }

    /// Removes the scheduled call with this id, because its entry has reached the worker. Returns the call's
    /// due time, or `None` if no scheduled call has this id.
    pub(crate) fn remove_arrived_call(&mut self, id: u64) -> Option<u64> {
        let due = self.due(id)?;
        if !self.calls.contains_key(&Timer { due, id }) {
            return None;
        }
        self.cancel(id);
        self.latest_arrived_due = self.latest_arrived_due.max(due);
        Some(due)
    }

    /// Copies the timer with this id to the timers of another worker, during a reshard. If `other` already
    /// has a timer with this id, the timer that is due earlier wins.
    pub(crate) fn copy_to(&self, id: u64, other: &mut Self) {
        let Some(due) = self.due(id) else { return };
        let other_timer_wins = other.due(id).is_some_and(|other_due| other_due <= due);
        if other_timer_wins {
            return;
        }
        match self.calls.get(&Timer { due, id }) {
            Some(input) => other.set_call(id, due, input.clone()),
            None => other.set_plain(id, due),
        }
        // The time that handlers see must never go back. `other` takes over this worker's timer, so it takes
        // over its `time_floor` too.
        other.time_floor = other.time_floor.max(self.time_floor);
    }

    fn update_due(&mut self) {
        let plain = self.plain.first().map_or(NEVER, |timer| timer.due);
        let call = self.calls.first_key_value().map_or(NEVER, |(timer, _)| timer.due);
        self.due = Due { plain, call };
    }

    /// Appends the timers to `into`: first the plain ones, which carry no input, and then the scheduled
    /// calls.
    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        // The section for calls is written only if a call is pending, or has ever reached this worker. The
        // bit `HAS_CALLS`, in the count of plain timers, tells `decode` that the section follows.
        let has_call_arrived = self.latest_arrived_due != 0;
        let has_call_state = !self.calls.is_empty() || has_call_arrived;
        let flag = if has_call_state { HAS_CALLS } else { 0 };
        into.extend((self.plain.len() as u64 | flag).to_le_bytes());
        for timer in &self.plain {
            timer.encode(into);
        }
        if !has_call_state {
            return;
        }
        let head = [self.time_floor, self.latest_arrived_due, self.calls.len() as u64];
        into.extend(head.into_iter().flat_map(u64::to_le_bytes));
        for (timer, input) in &self.calls {
            timer.encode(into);
            put_bytes(into, input);
        }
    }

    /// Reverses `encode`. Returns `None` if the bytes end too early.
    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let mut timers = Self::default();
        let count_and_flag = fields.u64()?;
        let plain_count = count_and_flag & !HAS_CALLS;
        for _ in 0..plain_count {
            let Timer { due, id } = Timer::decode(fields)?;
            timers.set_plain(id, due);
        }
        if count_and_flag & HAS_CALLS != 0 {
            timers.time_floor = fields.u64()?;
            timers.latest_arrived_due = fields.u64()?;
            for _ in 0..fields.u64()? {
                let Timer { due, id } = Timer::decode(fields)?;
                timers.set_call(id, due, fields.bytes()?.to_vec());
            }
        }
        Some(timers)
    }
}

/// A scheduled call that isn't in the log yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DueCall {
    pub(crate) due: u64,
    /// The timer, as [`Origin::Timer`] names it.
    pub(crate) timer: u64,
    pub(crate) input: Vec<u8>,
}

/// A worker's answer to the question which of its scheduled calls are due.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// The time that the question named.
    pub(crate) until: u64,
    /// The worker had handled every entry below this sequence.
    pub(crate) next: i64,
    pub(crate) calls: Vec<DueCall>,
    /// When the first call that isn't listed is due.
    pub(crate) later: u64,
}

/// Turns at most `max_calls` of the scheduled `calls` into entries for the log, the earliest first.
///
/// `others` has the first due times of the timers that aren't in `calls`.
pub(crate) fn to_entries(mut calls: Vec<DueCall>, others: Due, now: u64, max_calls: usize) -> Vec<OwnCall> {
    calls.sort_by_key(|call| call.due);
    // Timers fire in order, so a call that is due after another one must wait. So must a first call that
    // follows a plain timer, because nothing can void it.
    let follows_plain = calls.first().is_some_and(|first| first.due > others.plain);
    calls.retain(|call| call.due <= others.call && !follows_plain);
    let mut calls = calls.into_iter().peekable();
    let mut entries = Vec::new();
    while entries.len() < max_calls
        && let Some(call) = calls.next()
    {
        // Beyond the first plain timer, another may be due at any time.
        let next_timer_due = calls.peek().map_or(others.call, |next| next.due).min(others.plain);
        let time = entry_time(call.due, next_timer_due, now);
        let tick_before = (call.due > others.plain).then(|| call.due - 1);
        // An earlier call in `entries` might cancel this call, or set a timer that is due sooner. So every
        // call but the first is tentative: the worker runs it only if it is then still its earliest timer.
        let origin = Origin::Timer { timer: call.timer, is_tentative: !entries.is_empty() };
        entries.push(OwnCall { origin, time, input: call.input, tick_before });
    }
    entries
}

/// Returns the time for the log entry of a scheduled call. This is usually `now`, and is never before the
/// call is `due`.
fn entry_time(due: u64, next_timer_due: u64, now: u64) -> u64 {
    // An entry fires all timers that are due by the entry's time. The next timer shouldn't fire ahead of this
    // call, so stay below `next_timer_due` if possible.
    let just_before_next = next_timer_due.saturating_sub(1);
    now.min(just_before_next).max(due)
}
