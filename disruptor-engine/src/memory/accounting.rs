//! Counts the reservations of a budget, and decides which ones to grant.

use std::collections::{BTreeMap, HashMap};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The purpose of a reservation. Each purpose may use only a share of the budget. The shares add up to more
/// than the budget, so the total is limited as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Use {
    /// The fixed cost of each open connection.
    Connections,
    /// Enlarged network buffers. A connection also works without them.
    Buffers,
    /// Small request bodies. They have their own share, so that small requests never queue behind large
    /// requests.
    SmallRequests,
    /// All other request bodies, with their decoded events.
    Requests,
    /// The buffers of inputs, including decompression.
    Inputs,
    /// The fixed cost of each running pipeline.
    Pipelines,
    /// Large events that wait in a queue for the journal.
    Rings,
    /// Recent events that are cached for live consumers.
    Windows,
    /// The ids and idempotency keys of recent events.
    Ids,
    /// The filters that tell a new id from those that are only on disk.
    OldIds,
    /// The buffers of clients that read events.
    Readers,
    /// The batches of stages.
    Stages,
    /// The working memory of filters.
    Filters,
    /// The reasons for rejected and dead-lettered events, and the index of dead letters.
    Outcomes,
    /// The records that a leader hasn't replicated yet, and the records that a standby caches.
    Replication,
    /// Large inputs and replies in the slots of a service's ring.
    Slots,
    /// What a service keeps until its clients or other services have it: replies for retries, private
    /// messages, and the messages of channels.
    Replies,
    /// The events that consumer groups have read, and haven't finished.
    Leases,
}

struct Share {
    purpose: Use,
    name: &'static str,
    sixteenths: usize,
}

/// Every purpose in the order of its declaration, with its share of the budget.
const USES: [Share; 18] = [
    Share { purpose: Use::Connections, name: "connections", sixteenths: 13 },
    Share { purpose: Use::Buffers, name: "buffers", sixteenths: 1 },
    Share { purpose: Use::SmallRequests, name: "small_requests", sixteenths: 2 },
    Share { purpose: Use::Requests, name: "requests", sixteenths: 8 },
    Share { purpose: Use::Inputs, name: "inputs", sixteenths: 4 },
    Share { purpose: Use::Pipelines, name: "pipelines", sixteenths: 8 },
    Share { purpose: Use::Rings, name: "rings", sixteenths: 4 },
    Share { purpose: Use::Windows, name: "windows", sixteenths: 2 },
    Share { purpose: Use::Ids, name: "ids", sixteenths: 8 },
    Share { purpose: Use::OldIds, name: "old_ids", sixteenths: 4 },
    Share { purpose: Use::Readers, name: "readers", sixteenths: 2 },
    Share { purpose: Use::Stages, name: "stages", sixteenths: 4 },
    Share { purpose: Use::Filters, name: "filters", sixteenths: 4 },
    Share { purpose: Use::Outcomes, name: "outcomes", sixteenths: 4 },
    Share { purpose: Use::Replication, name: "replication", sixteenths: 2 },
    Share { purpose: Use::Slots, name: "slots", sixteenths: 2 },
    Share { purpose: Use::Replies, name: "replies", sixteenths: 4 },
    Share { purpose: Use::Leases, name: "leases", sixteenths: 4 },
];

/// Each purpose is guaranteed `limit / GUARANTEE_DIVISOR` bytes, even if other purposes have reserved the
/// whole budget. Otherwise, requests could fill the budget while they wait for a stage, and that stage could
/// be waiting for memory.
const GUARANTEE_DIVISOR: usize = 32;

/// When memory is released, the search through a purpose's waiters stops after skipping this many waiters
/// that don't fit. Otherwise, serving thousands of waiting readers would take quadratic time.
const MAX_SKIPPED_WAITERS: usize = 64;

/// A shortage counts as contention for this long. Whoever was refused will probably try again, and the
/// holders of the memory look for contention only every few seconds.
const CONTENTION_TIME: Duration = Duration::from_secs(5);

/// A shortage is reported for this long.
const SHORTAGE_TIME: Duration = Duration::from_secs(15);

impl Use {
    /// Returns the name that metrics use.
    #[must_use]
    pub fn name(self) -> &'static str {
        USES[self as usize].name
    }
}

/// The state of a [`Budget`](super::Budget) at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The size of the budget.
    pub limit_bytes: usize,
    /// The reserved bytes for each purpose.
    pub used_bytes: Vec<(Use, usize)>,
    /// The number of reservations that are waiting for memory.
    pub waiting: usize,
    /// The purposes that have had a [shortage](super::Budget::note_shortage) in the last 15 seconds.
    pub shortages: Vec<Use>,
}

impl Usage {
    /// Returns the total number of reserved bytes, across all purposes.
    #[must_use]
    pub fn total_bytes(&self) -> usize {
        self.used_bytes.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// The pipeline and the client that a reservation counts against, in full against each.
pub(super) type Owners = [Option<u64>; 2];

/// The change of a reservation from one size to another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resize {
    pub(super) owners: Owners,
    pub(super) purpose: Use,
    pub(super) from: usize,
    pub(super) to: usize,
}

#[derive(Debug, Default)]
pub(super) struct Accounting {
    limit: usize,
    total: usize,
    peak: usize,
    used: [usize; USES.len()],
    /// The number of bytes that each owner has reserved for each purpose. Owners without reserved bytes have
    /// no entry.
    held: HashMap<(u64, Use), usize>,
    /// The waiters for each purpose, keyed by a ticket that rises with each waiter, so that the oldest comes
    /// first.
    waiters: [BTreeMap<u64, (Resize, Waker)>; USES.len()],
    last_ticket: u64,
    last_shortages: [Option<Instant>; USES.len()],
    /// The waiters that must be woken once the lock is released.
    granted: Vec<Waker>,
}

impl Accounting {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(super) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
        self.grant_waiters();
    }

    pub(super) fn usage(&self) -> Usage {
        let purposes = USES.iter().map(|share| share.purpose);
        Usage {
            limit_bytes: self.limit,
            used_bytes: purposes.clone().zip(self.used).collect(),
            waiting: self.waiters.iter().map(BTreeMap::len).sum(),
            shortages: purposes.filter(|purpose| self.was_short_within(*purpose, SHORTAGE_TIME)).collect(),
        }
    }

    pub(super) fn note_shortage(&mut self, purpose: Use) {
        self.last_shortages[purpose as usize] = Some(Instant::now());
    }

    fn was_short_within(&self, purpose: Use, time: Duration) -> bool {
        self.last_shortages[purpose as usize].is_some_and(|last| last.elapsed() < time)
    }

    /// Returns the highest total since the last call, and begins a new measurement at the current total.
    pub(super) fn take_peak(&mut self) -> usize {
        std::mem::replace(&mut self.peak, self.total)
    }

    pub(super) fn take_granted(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.granted)
    }

    pub(super) fn share(&self, purpose: Use) -> usize {
        self.limit / 16 * USES[purpose as usize].sixteenths
    }

    pub(super) fn used(&self, purpose: Use) -> usize {
        self.used[purpose as usize]
    }

    pub(super) fn is_contended(&self, purpose: Use) -> bool {
        !self.waiters[purpose as usize].is_empty() || self.was_short_within(purpose, CONTENTION_TIME)
    }

    /// Whether a reservation may grow now.
    pub(super) fn has_room(&self, resize: Resize) -> bool {
        let Resize { purpose, from, to, .. } = resize;
        // Both sums cover only the other reservations with this purpose. `held_by_owners` adds what this
        // reservation's pipeline holds to what its client holds.
        let used_by_others = self.used(purpose) - from;
        let held_by_owners = self.held_by_owners(resize);
        let is_always_granted = match purpose {
            // `Rings` is for large events in a stream's queue. Always grant a stream's only such reservation,
            // or the stream might be unable to write at all. The publisher has already allocated these bytes
            // anyway.
            Use::Rings => held_by_owners == 0,
            // Some work can't be split, so a reservation may have any size if no other one has this purpose.
            Use::Inputs | Use::Readers | Use::Stages | Use::Filters => used_by_others == 0,
            _ => false,
        };
        if is_always_granted {
            return true;
        }
        // For fairness, as much must stay free as the pipeline and the client hold on average. So one client
        // on one pipeline gets at most about half of the memory for this purpose.
        let must_stay_free = held_by_owners / 2;
        let needed = self.needed_room(purpose, to).saturating_add(used_by_others + must_stay_free);
        needed <= self.allowance(purpose)
    }

    /// Returns the bytes that the reservation's pipeline holds, plus the bytes that its client holds. Only
    /// their other reservations with the same purpose count.
    fn held_by_owners(&self, Resize { owners, purpose, from, .. }: Resize) -> usize {
        // `held` includes this reservation at its current size, `from`.
        let held_by = |owner: &u64| self.held.get(&(*owner, purpose)).map_or(0, |bytes| bytes - from);
        owners.iter().flatten().map(held_by).sum()
    }

    /// Returns how many bytes must be free to grant a reservation of this size.
    fn needed_room(&self, purpose: Use, bytes: usize) -> usize {
        match purpose {
            // Some work can't be split, so one reservation may exceed its purpose's `share` of the budget. It
            // needs just over half of the share to be free, so two large ones never fit together.
            Use::Requests | Use::Inputs | Use::Readers | Use::Stages | Use::Filters => {
                let over_half_of_share = self.share(purpose) / 2 + 1;
                bytes.min(over_half_of_share)
            }
            // The reasons for rejections and dead letters are held for a long time. So an extra 50% must stay
            // free for other pipelines.
            Use::Outcomes => bytes.saturating_add(bytes / 2),
            _ => bytes,
        }
    }

    /// Returns how many bytes all reservations of a purpose may hold together now. That is what the other
    /// purposes leave of the budget, up to this purpose's share. A small minimum is always guaranteed.
    fn allowance(&self, purpose: Use) -> usize {
        // New connections compete only with long-lived reservations. Otherwise a burst of requests or readers
        // could use up the budget and lock out new connections, such as health checks.
        let taken_by_other_purposes = match purpose {
            Use::Connections => self.used(Use::Pipelines) + self.used(Use::Ids),
            _ => self.total - self.used(purpose),
        };
        let left_by_other_purposes = self.limit.saturating_sub(taken_by_other_purposes);
        left_by_other_purposes.min(self.share(purpose)).max(self.limit / GUARANTEE_DIVISOR)
    }

    /// Counts a resize, whether or not it fits. If it frees memory, this grants the waiters that then fit.
    pub(super) fn apply(&mut self, resize: Resize) {
        self.update_counts(resize);
        if resize.to < resize.from && self.waiters.iter().any(|waiters| !waiters.is_empty()) {
            self.grant_waiters();
        }
    }

    fn update_counts(&mut self, Resize { owners, purpose, from, to }: Resize) {
        self.total = self.total - from + to;
        self.peak = self.peak.max(self.total);
        self.used[purpose as usize] = self.used(purpose) - from + to;
        for owner in owners.into_iter().flatten() {
            let held = self.held.entry((owner, purpose)).or_default();
            *held = *held - from + to;
            if *held == 0 {
                self.held.remove(&(owner, purpose));
            }
        }
    }

    fn grant_waiters(&mut self) {
        for share in &USES {
            self.grant_waiters_for(share.purpose);
        }
    }

    /// Grants the waiting reservations of a purpose that fit, the oldest first.
    fn grant_waiters_for(&mut self, purpose: Use) {
        let mut min_ticket = 0;
        let mut skipped = 0;
        while skipped < MAX_SKIPPED_WAITERS {
            let Some((&ticket, &(resize, _))) = self.waiters[purpose as usize].range(min_ticket..).next()
            else {
                return;
            };
            min_ticket = ticket + 1;
            if self.has_room(resize) {
                self.update_counts(resize);
                if let Some((_, waker)) = self.waiters[resize.purpose as usize].remove(&ticket) {
                    self.granted.push(waker);
                }
            } else {
                // Later waiters may fit, because this one may be blocked only by what its own pipeline holds.
                skipped += 1;
            }
        }
    }

    /// If there is room, grants the resize, even ahead of older waiters, and returns `None`. Otherwise queues
    /// the resize, and returns its ticket.
    pub(super) fn grant_or_queue(&mut self, resize: Resize, waker: &Waker) -> Option<u64> {
        if self.has_room(resize) {
            self.update_counts(resize);
            return None;
        }
        self.last_ticket += 1;
        self.waiters[resize.purpose as usize].insert(self.last_ticket, (resize, waker.clone()));
        Some(self.last_ticket)
    }

    /// Replaces a queued ticket's waker. Returns false if its resize has already been granted.
    pub(super) fn update_waker(&mut self, purpose: Use, ticket: u64, waker: &Waker) -> bool {
        let Some((_, old_waker)) = self.waiters[purpose as usize].get_mut(&ticket) else { return false };
        old_waker.clone_from(waker);
        true
    }

    /// Removes a ticket from the queue. Returns false if its resize has already been granted.
    pub(super) fn cancel(&mut self, purpose: Use, ticket: u64) -> bool {
        self.waiters[purpose as usize].remove(&ticket).is_some()
    }
}
