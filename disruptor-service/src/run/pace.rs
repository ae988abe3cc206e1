//! Decides how many entries the feeder publishes at a time, and whether it polls for more.
//!
//! With few cores, the feeder runs the stages, and the replies of a batch leave together. So large batches
//! make the calls travel as one convoy, in which the connection, the disk and the stages take turns instead
//! of overlapping.

use std::time::{Duration, Instant};

use disruptor_journal::Sequence;

/// While the stages handle the next batch of this size, the callers of the last one already send new calls.
const LIVE_ENTRIES: usize = 256;

/// For a backlog, and for effects, which may write once for each batch.
const BULK_ENTRIES: usize = 1_024;

/// A standby hears of commits in bursts, and no caller waits for its stages. But callers do wait for the
/// threads that replicate, which the kernel may queue behind the feeder. So it yields after this many
/// entries.
const STANDBY_ENTRIES: usize = 64;

/// Yielding to busy threads can take long, so a standby stops doing that when it has been behind for this
/// time.
const MAX_YIELDING_TIME: Duration = Duration::from_millis(20);

/// With this many entries between two waits, the caller and the connection have work for more than one core.
/// The kernel takes a polling thread's core for busy, and would run them all on the others.
const HEAVY_ENTRIES: Sequence = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Live {
        has_effects: bool,
    },
    /// A leader that replays its log.
    Replaying,
    Standby,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Turn {
    pub(super) max_entries: usize,
    /// Whether the feeder yields after the batch, if more entries are waiting.
    pub(super) yields: bool,
}

#[derive(Default)]
pub(super) struct Pace {
    behind_since: Option<Instant>,
    /// How many slots the feeder had published when it last caught up, and how many of them were new then.
    caught_up_at: Sequence,
    last_burst: Sequence,
}

impl Pace {
    /// Decides how many entries the feeder's next batch may have, and whether the feeder yields after it.
    pub(super) fn next_turn(&mut self, role: Role, clock: impl FnOnce() -> Instant) -> Turn {
        let bulk = Turn { max_entries: BULK_ENTRIES, yields: false };
        match role {
            Role::Live { has_effects: false } => Turn { max_entries: LIVE_ENTRIES, yields: false },
            Role::Live { has_effects: true } | Role::Replaying => bulk,
            Role::Standby => {
                let now = clock();
                // A standby yields, so that it doesn't delay the threads that replicate. But a yield can take
                // long, so the standby stops yielding once it has been behind for `MAX_YIELDING_TIME`.
                let behind_since = *self.behind_since.get_or_insert(now);
                if now - behind_since < MAX_YIELDING_TIME {
                    Turn { max_entries: STANDBY_ENTRIES, yields: true }
                } else {
                    bulk
                }
            }
        }
    }

    /// Records that no entries are waiting for the feeder. A standby that had stopped yielding then yields
    /// again.
    pub(super) fn note_caught_up(&mut self, published_slots: Sequence) {
        self.behind_since = None;
        if published_slots > self.caught_up_at {
            self.last_burst = published_slots - std::mem::replace(&mut self.caught_up_at, published_slots);
        }
    }

    /// Whether so few entries arrive together that polling for the next ones is worth a core.
    pub(super) fn is_light(&self) -> bool {
        self.last_burst < HEAVY_ENTRIES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_stays_behind_stops_yielding_until_it_has_caught_up() {
        let mut pace = Pace::default();
        let start = Instant::now();
        let later = start + MAX_YIELDING_TIME;
        assert!(pace.next_turn(Role::Standby, || start).yields);
        assert_eq!(
            pace.next_turn(Role::Standby, || later),
            Turn { max_entries: BULK_ENTRIES, yields: false }
        );
        pace.note_caught_up(0);
        assert!(pace.next_turn(Role::Standby, || later).yields);
    }

    #[test]
    fn a_load_is_heavy_from_a_large_burst_until_a_small_one() {
        let mut pace = Pace::default();
        let is_light = [1, 2, 1_000, 1_000, 1_064, 1_065].map(|published_slots| {
            pace.note_caught_up(published_slots);
            pace.is_light()
        });
        assert_eq!(is_light, [true, true, false, false, false, true]);
    }
}
