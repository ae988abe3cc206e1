//! The pending timers of a worker. A *plain* timer calls `on_timer`. A *scheduled call* carries an input,
//! which the leader writes to the log when the timer is due.
//!
//! A plain timer fires at the first entry of the log whose time has reached its due time, but it waits for
//! the worker's earlier scheduled calls. A scheduled call *arrives* when its entry reaches the worker. A
//! *tick* is an entry that the leader writes only to advance the time.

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
    pub(crate) fn first(self) -> u64 {
        self.plain.min(self.call)
    }

    pub(crate) fn earliest(self, other: Self) -> Self {
        Self { plain: self.plain.min(other.plain), call: self.call.min(other.call) }
    }

    /// Returns what the leader must log to fire the first timer: a tick for a plain timer, or else the
    /// scheduled calls. Returns `None` if no timer is due at `now`.
    pub(crate) fn firing(self, now: u64) -> Option<Firing> {
        if self.first() > now || self.first() == NEVER {
            None
        } else if self.plain < self.call {
            // A tick fires every plain timer that is due by its time. Keep that time below the first
            // scheduled call's, so that no later timer fires ahead of the call.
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

/// The pending timers of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timers {
    due_by_id: BTreeMap<u64, u64>,
    plain: BTreeSet<Timer>,
    /// The input of each scheduled call.
    calls: BTreeMap<Timer, Vec<u8>>,
    /// The latest due time among the calls that have arrived, or 0.
    pub(crate) arrived: u64,
    /// The first due times, which are checked for every entry of the log.
    due: Due,
    /// The lower bound of the time that the worker's handlers see, which must never go back. While a
    /// scheduled call is overdue and hasn't arrived, the worker's time stays at this value.
    pub(crate) clock: u64,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            due_by_id: BTreeMap::new(),
            plain: BTreeSet::new(),
            calls: BTreeMap::new(),
            arrived: 0,
            due: Due::NEVER,
            clock: 0,
        }
    }
}

impl Timers {
    /// Returns when the first plain timer and the first scheduled call are due.
    #[inline(always)]
    pub(crate) fn first(&self) -> Due {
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

    /// Sets a plain timer or, with an input, a scheduled call. It replaces any timer with this id.
    pub(crate) fn set(&mut self, id: u64, mut due: u64, input: Option<Vec<u8>>) {
        self.cancel(id);
        if let Some(input) = input {
            // Until the call arrives, time may advance only to `due - 1`. That subtraction must not
            // underflow, so `due` is at least 1.
            due = due.max(1);
            self.calls.insert(Timer { due, id }, input);
        } else {
            self.plain.insert(Timer { due, id });
        }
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
    pub(crate) fn pop(&mut self, now: u64) -> Option<Timer> {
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
    pub(crate) fn arrive(&mut self, id: u64) -> Option<u64> {
        let due = self.due(id)?;
        if !self.calls.contains_key(&Timer { due, id }) {
            return None;
        }
        self.cancel(id);
        // `Context::due_of_scheduled` reads `arrived`. It postpones a call that another scheduled call's
        // handler schedules for `arrived` or earlier. Otherwise a chain of overdue calls could keep the
        // clients waiting forever.
        self.arrived = self.arrived.max(due);
        Some(due)
    }

    /// Copies the timer with this id to another worker, during a reshard. If both have such a timer, `other`
    /// ends up with the earlier one.
    pub(crate) fn copy_to(&self, id: u64, other: &mut Self) {
        let Some(due) = self.due(id) else { return };
        if other.due(id).is_none_or(|other_due| due < other_due) {
            // A plain timer has no input.
            let input = self.calls.get(&Timer { due, id }).cloned();
            other.set(id, due, input);
            // Carry the clock over too, so that the other worker's time isn't behind this one's.
            other.clock = other.clock.max(self.clock);
        }
    }

    fn update_due(&mut self) {
        let plain = self.plain.first().map_or(NEVER, |timer| timer.due);
        let call = self.calls.first_key_value().map_or(NEVER, |(timer, _)| timer.due);
        self.due = Due { plain, call };
    }

    /// Writes the number of plain timers, and these timers. If a scheduled call is pending or has ever
    /// arrived, that number has the bit `HAS_CALLS`, and `clock`, `arrived` and the calls follow.
    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        let has_call_arrived = self.arrived != 0;
        let has_call_state = !self.calls.is_empty() || has_call_arrived;
        let flag = if has_call_state { HAS_CALLS } else { 0 };
        into.extend((self.plain.len() as u64 | flag).to_le_bytes());
        for timer in &self.plain {
            timer.encode(into);
        }
        if !has_call_state {
            return;
        }
        let head = [self.clock, self.arrived, self.calls.len() as u64];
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
            timers.set(id, due, None);
        }
        if count_and_flag & HAS_CALLS != 0 {
            timers.clock = fields.u64()?;
            timers.arrived = fields.u64()?;
            for _ in 0..fields.u64()? {
                let Timer { due, id } = Timer::decode(fields)?;
                timers.set(id, due, Some(fields.bytes()?.to_vec()));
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

/// Turns the earliest of these due calls into entries for the log, at most `max_calls`.
///
/// `other_due` is the earliest due time among all other timers, which aren't in `calls`. Timers fire in
/// order, so a call that is due after `other_due` gets no entry yet.
pub(crate) fn entries(mut calls: Vec<DueCall>, other_due: u64, now: u64, max_calls: usize) -> Vec<OwnCall> {
    calls.sort_by_key(|call| call.due);
    calls.retain(|call| call.due <= other_due);
    let mut calls = calls.into_iter().peekable();
    let mut entries = Vec::new();
    while entries.len() < max_calls
        && let Some(call) = calls.next()
    {
        let next_timer_due = calls.peek().map_or(other_due, |next| next.due);
        let time = entry_time(call.due, next_timer_due, now);
        // The handler of an earlier call in `entries` might cancel this call, or set a timer that is due
        // before it. So every call but the first is tentative: it runs only if its timer is still the first
        // when its entry is reached.
        let origin = Origin::Timer { timer: call.timer, is_tentative: !entries.is_empty() };
        entries.push(OwnCall { origin, time, input: call.input });
    }
    entries
}

/// Returns the time for the entry of a call: `now`, or just before the next timer if that is earlier, but
/// never before the call is `due`.
fn entry_time(due: u64, next_timer_due: u64, now: u64) -> u64 {
    // An entry's time fires the timers that are due by then, and the next timer shouldn't fire ahead of this
    // call.
    let just_before_next = next_timer_due.saturating_sub(1);
    now.min(just_before_next).max(due)
}
