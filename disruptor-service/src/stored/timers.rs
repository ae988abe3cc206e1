//! The pending timers of a worker. A *plain* timer calls `on_timer`. A *scheduled call* carries an input,
//! which the leader writes to the log when the timer is due.

use std::collections::{BTreeMap, BTreeSet};

use disruptor_engine::fields::{Fields, put_bytes};
use serde::{Deserialize, Serialize};

use super::entry::Origin;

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

    #[inline]
    pub(crate) fn first(self) -> u64 {
        self.plain.min(self.call)
    }

    pub(crate) fn earliest(self, other: Self) -> Self {
        Self { plain: self.plain.min(other.plain), call: self.call.min(other.call) }
    }

    /// Returns what fires the first timer, if that timer is due.
    pub(crate) fn firing(self, now: u64) -> Option<Firing> {
        // A tick stops short of the first scheduled call, so that later timers wait for that call.
        let firing =
            if self.plain < self.call { Firing::Tick(now.min(self.call - 1)) } else { Firing::Calls };
        (self.first() <= now && self.first() != NEVER).then_some(firing)
    }
}

/// Timers fire in the order of their due times, and timers with the same due time in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timers {
    due_by_id: BTreeMap<u64, u64>,
    plain: BTreeSet<(u64, u64)>,
    /// The input of each scheduled call, by due time and id.
    calls: BTreeMap<(u64, u64), Vec<u8>>,
    /// The latest due time among the calls that have arrived, or 0.
    pub(crate) arrived: u64,
    /// The first due times, which are checked for every entry of the log.
    due: Due,
    /// A time that the worker has seen. The worker's time stays here while an earlier scheduled call is due.
    pub(crate) clock: u64,
}

impl Default for Timers {
    fn default() -> Self {
        let (due_by_id, plain, calls) = Default::default();
        Self { due_by_id, plain, calls, arrived: 0, due: Due::NEVER, clock: 0 }
    }
}

impl Timers {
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

    /// Returns the id and the due time of each timer, and the input of each scheduled call.
    pub(crate) fn list(&self) -> Vec<(u64, u64, Option<&[u8]>)> {
        let calls = self.calls.iter().map(|(&(due, id), input)| (id, due, Some(&input[..])));
        self.plain.iter().map(|&(due, id)| (id, due, None)).chain(calls).collect()
    }

    pub(crate) fn due(&self, id: u64) -> Option<u64> {
        self.due_by_id.get(&id).copied()
    }

    pub(crate) fn is_call(&self, id: u64) -> bool {
        !self.calls.is_empty() && self.due(id).is_some_and(|due| self.calls.contains_key(&(due, id)))
    }

    /// Sets a timer, which replaces any timer with this id.
    pub(crate) fn set(&mut self, id: u64, mut due: u64, input: Option<Vec<u8>>) {
        self.cancel(id);
        if let Some(input) = input {
            // The time 0 is left free, so that there is a time before every call.
            due = due.max(1);
            self.calls.insert((due, id), input);
        } else {
            self.plain.insert((due, id));
        }
        self.due_by_id.insert(id, due);
        self.update();
    }

    pub(crate) fn cancel(&mut self, id: u64) -> bool {
        let Some(due) = self.due_by_id.remove(&id) else { return false };
        if !self.plain.remove(&(due, id)) {
            self.calls.remove(&(due, id));
        }
        self.update();
        true
    }

    /// Removes the first plain timer that is due at `now`, and returns its due time and its id.
    pub(crate) fn pop(&mut self, now: u64) -> Option<(u64, u64)> {
        let &(due, id) = self.plain.first().filter(|(due, _)| *due <= now && *due != NEVER)?;
        self.cancel(id);
        Some((due, id))
    }

    /// Returns the due time, the id and the input of each scheduled call, in order.
    pub(crate) fn calls(&self) -> impl Iterator<Item = (u64, u64, &[u8])> {
        self.calls.iter().map(|(&(due, id), input)| (due, id, &input[..]))
    }

    /// Removes the scheduled call with this id, because it has arrived. Returns its due time.
    pub(crate) fn arrive(&mut self, id: u64) -> Option<u64> {
        let due = self.due(id).filter(|due| self.calls.contains_key(&(*due, id)))?;
        self.cancel(id);
        self.arrived = self.arrived.max(due);
        Some(due)
    }

    /// Gives another worker a copy of the timer with this id, unless it has an earlier one.
    pub(crate) fn copy_to(&self, id: u64, other: &mut Self) {
        if let Some(due) = self.due(id).filter(|due| other.due(id).is_none_or(|known| *due < known)) {
            other.set(id, due, self.calls.get(&(due, id)).cloned());
            other.clock = other.clock.max(self.clock);
        }
    }

    fn update(&mut self) {
        let plain = self.plain.first().map_or(NEVER, |(due, _)| *due);
        self.due = Due { plain, call: self.calls.first_key_value().map_or(NEVER, |((due, _), _)| *due) };
    }

    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        let has_calls = if self.calls.is_empty() && self.arrived == 0 { 0 } else { HAS_CALLS };
        into.extend((self.plain.len() as u64 | has_calls).to_le_bytes());
        for (due, id) in &self.plain {
            into.extend([due, id].into_iter().flat_map(|it| it.to_le_bytes()));
        }
        if has_calls == 0 {
            return;
        }
        let head = [self.clock, self.arrived, self.calls.len() as u64];
        into.extend(head.into_iter().flat_map(u64::to_le_bytes));
        for ((due, id), input) in &self.calls {
            into.extend([due, id].into_iter().flat_map(|it| it.to_le_bytes()));
            put_bytes(into, input);
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let (mut timers, count) = (Self::default(), fields.u64()?);
        for _ in 0..count & !HAS_CALLS {
            let (due, id) = (fields.u64()?, fields.u64()?);
            timers.set(id, due, None);
        }
        if count & HAS_CALLS != 0 {
            (timers.clock, timers.arrived) = (fields.u64()?, fields.u64()?);
            for _ in 0..fields.u64()? {
                let (due, id) = (fields.u64()?, fields.u64()?);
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

/// Returns the origin, the time and the input of the entries for the first `max_calls` of these calls.
/// `others` is the due time of the first timer that isn't among them.
pub(crate) fn entries(
    mut calls: Vec<DueCall>,
    others: u64,
    (now, max_calls): (u64, usize),
) -> Vec<(Origin, u64, Vec<u8>)> {
    calls.sort_by_key(|call| call.due);
    let nexts: Vec<_> = calls.iter().skip(1).map(|call| call.due).chain([NEVER]).collect();
    let entry = |(index, (DueCall { due, timer, input }, next)): (usize, (DueCall, u64))| {
        // An entry's time stops short of the next timer, which must fire after it.
        let time = now.min(next.min(others).saturating_sub(1)).max(due);
        (Origin::Timer { timer, is_tentative: index > 0 }, time, input)
    };
    calls
        .into_iter()
        .take_while(|call| call.due <= others)
        .zip(nexts)
        .enumerate()
        .take(max_calls)
        .map(entry)
        .collect()
}
