//! A model of a ring with one stage, as simple as possible.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex};

use disruptor_pipeline::{Monitor, Sequence, TooLarge};

use super::op::{Fate, Op, Outcome, WhenFull};
use crate::common::until;

/// Limits how many events the stage may handle.
#[derive(Clone, Default)]
pub(crate) struct Permits(Arc<(Mutex<usize>, Condvar)>);

impl Permits {
    fn give(&self, count: usize) {
        *self.0.0.lock().expect("not poisoned") += count;
        self.0.1.notify_all();
    }

    pub(crate) fn take(&self) {
        *testkit::wait("a permit", &self.0.0, &self.0.1, |permits| *permits > 0) -= 1;
    }
}

/// The state of a claimed slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Event(i64),
    /// Aborted. The stage passes it without a permit.
    Gap,
    /// Part of a claim that this producer has leaked.
    Leaked(usize),
}

pub(crate) struct Model {
    ring: usize,
    multi: bool,
    permits: Permits,
    /// The slots that are claimed and not handled.
    waiting: VecDeque<Slot>,
    /// The first sequence of `waiting`.
    cursor: Sequence,
    /// A stable ID for each producer.
    producers: Vec<usize>,
    born: usize,
    pub(crate) value: i64,
    pub(crate) dropped: u64,
    pub(crate) seen: Vec<(Sequence, i64)>,
}

impl Model {
    pub(crate) fn new(ring: usize, multi: bool, permits: &Permits) -> Self {
        Self {
            ring,
            multi,
            permits: permits.clone(),
            waiting: VecDeque::new(),
            cursor: 0,
            producers: vec![0],
            born: 1,
            value: 0,
            dropped: 0,
            seen: Vec::new(),
        }
    }

    pub(crate) fn free(&self) -> usize {
        self.ring - self.waiting.len()
    }

    /// Adds producers until there are `count`.
    pub(crate) fn clones(&mut self, count: usize) {
        while self.producers.len() < count {
            self.producers.push(self.born);
            self.born += 1;
        }
    }

    pub(crate) fn drops(&mut self, by: usize) {
        self.abort(by);
        self.producers.remove(by);
    }

    /// Returns whether this producer has a leaked claim.
    pub(crate) fn leaks(&self, by: usize) -> bool {
        self.waiting.contains(&Slot::Leaked(self.producers[by]))
    }

    /// Aborts the leaked claim of this producer.
    pub(crate) fn abort(&mut self, by: usize) {
        let leaked = Slot::Leaked(self.producers[by]);
        self.waiting.iter_mut().filter(|slot| **slot == leaked).for_each(|slot| *slot = Slot::Gap);
        self.skip_gaps();
    }

    /// Lets the stage handle up to `events` events.
    pub(crate) fn consume(&mut self, events: usize) {
        for _ in 0..events {
            let Some(Slot::Event(value)) = self.waiting.front().copied() else { return };
            self.waiting.pop_front();
            self.seen.push((self.cursor, value));
            self.permits.give(1);
            self.cursor += 1;
            self.skip_gaps();
        }
    }

    fn skip_gaps(&mut self) {
        while let Some(Slot::Gap) = self.waiting.front() {
            self.waiting.pop_front();
            self.cursor += 1;
        }
    }

    /// Drops every producer and handles everything.
    pub(crate) fn end(&mut self) {
        for by in 0..self.producers.len() {
            self.abort(by);
        }
        self.consume(self.ring);
        assert!(self.waiting.is_empty());
    }

    /// Returns the expected result of an operation, or `None` if it would wait forever for another operation
    /// of this thread.
    pub(crate) fn expect(&mut self, by: usize, op: &Op) -> Option<Outcome> {
        let (count, how, becomes, panics) = match *op {
            Op::One { how, panics } => (1, how, Fate::Published, panics),
            Op::Many { count, how, panics } => (count, how, Fate::Published, panics),
            // `publish_with` has no `offer` variant, and is never called with a timeout that expires.
            Op::With { how, panics } => (1, plain(how), Fate::Published, panics),
            Op::ManyWith { count, how, panics } => (count, plain(how), Fate::Published, panics && count > 0),
            Op::Claim { count, how, fate } => {
                let how = if how == WhenFull::Offer { WhenFull::Try } else { how };
                (count, how, fate, fate == Fate::Panicked)
            }
            Op::Consume(_) | Op::Clone | Op::Drop => unreachable!("no publication"),
        };
        if count > self.ring {
            return Some(Outcome::TooLarge(TooLarge { requested: count, ring: self.ring }));
        }
        let one = matches!(op, Op::One { .. } | Op::With { .. });
        // Check this before changing the model, because an operation that can't succeed isn't performed.
        if matches!(how, WhenFull::Wait | WhenFull::Within) && !self.can_become_free(by, count) {
            return None;
        }
        self.abort(by);
        while matches!(how, WhenFull::Wait | WhenFull::Within) && self.free() < count {
            self.consume(1);
        }
        if self.free() < count {
            return Some(match how {
                WhenFull::Try => Outcome::Full,
                WhenFull::Once => Outcome::Timeout,
                WhenFull::Offer => {
                    self.dropped += count as u64;
                    Outcome::Dropped
                }
                WhenFull::Wait | WhenFull::Within => unreachable!("it has room by now"),
            });
        }
        let first = self.cursor + self.waiting.len() as Sequence;
        self.claimed(by, count, if panics { Fate::Panicked } else { becomes });
        let sequences = first..first + count as Sequence;
        Some(match () {
            () if panics => Outcome::Panicked,
            () if one => Outcome::One(sequences.start),
            () => Outcome::Many(sequences),
        })
    }

    /// Returns whether the stage can free `count` slots without passing claims that other producers have
    /// leaked.
    fn can_become_free(&self, by: usize, count: usize) -> bool {
        let own = Slot::Leaked(self.producers[by]);
        let others = |slot: &Slot| matches!(slot, Slot::Leaked(_)) && *slot != own;
        let passable = self.waiting.iter().position(others).unwrap_or(self.waiting.len());
        self.free() + passable >= count
    }

    /// Records a granted claim.
    fn claimed(&mut self, by: usize, count: usize, fate: Fate) {
        let slots: Range<usize> = 0..count;
        match fate {
            Fate::Published => {
                self.waiting.extend(slots.map(|at| Slot::Event(self.value + at as i64)));
            }
            // A single producer reuses the sequences.
            _ if !self.multi => {}
            Fate::Aborted | Fate::Panicked => self.waiting.extend(slots.map(|_| Slot::Gap)),
            Fate::Leaked => {
                let leaked = Slot::Leaked(self.producers[by]);
                self.waiting.extend(slots.map(|_| leaked));
            }
        }
        self.skip_gaps();
    }

    /// Waits until the stage has reached the model's cursor, and compares everything that the monitor reports
    /// with the model.
    pub(crate) fn settle(&self, monitor: &Monitor) {
        let stage = || monitor.stage("work").expect("there is one");
        until("the stage reaches the model's cursor", || stage().cursor == self.cursor);
        assert_eq!(monitor.published(), self.cursor + self.waiting.len() as Sequence);
        assert_eq!((stage().backlog, monitor.free_slots()), (self.waiting.len(), self.free()));
    }
}

fn plain(how: WhenFull) -> WhenFull {
    match how {
        WhenFull::Offer => WhenFull::Try,
        WhenFull::Within => WhenFull::Wait,
        how => how,
    }
}
