//! Backoff that reduces contention between producers that claim at the same time.
//!
//! If all producers claim continuously, the cache lines of the counter, the stamps and the slots move from
//! core to core for each event. When one producer backs off, another producer keeps those lines and claims
//! many sequences in a row. The lines then move only once for that whole run of claims.
//!
//! If producers do other work between two events, the cache lines aren't a bottleneck, and a backoff only
//! wastes time. To tell the two cases apart, a producer counts the sequences that other producers claim
//! during its backoff. The backoff has paid off if they claimed more than twice as fast as contended claims
//! allow. A producer keeps backing off as long as it pays off. Otherwise it backs off only during periodic
//! trials, to measure again. All producers run their trials at the same sequences. A trial by just one of
//! three producers would show no gain, because the other two would still contend.

use std::time::Duration;

use super::DIVERTED;
use crate::Sequence;
use crate::sync::{Stopwatch, of_thread, spin_for};

/// After claiming a sequence that is a multiple of this value, a producer backs off before its next claim. It
/// does so only if other producers have claimed slots since its previous claim. Values from 4 to 64 were
/// measured, and 8 was the best or nearly so (docs/internals/hot-path.md).
pub(super) const BACK_OFF_EVERY: Sequence = 8;
/// The length of a backoff, as a multiple of the time that a contended claim takes.
const BACK_OFF: u32 = 100;
/// Length of a trial, in sequences. All producers try to back off during a trial.
const TRIAL: Sequence = 1 << 12;
/// The number of sequences from the start of one trial to the start of the next.
const TRIAL_DISTANCE: Sequence = 1 << 20;
/// The distance between trials at the start of the stream. It is shorter, because more producers may still be
/// starting.
const EARLY_TRIAL_DISTANCE: Sequence = 1 << 16;
/// The maximum of `Contention::score`. It ensures that a producer stops backing off after at most this many
/// consecutive backoffs that didn't pay off.
const MAX_SCORE: u8 = 16;
/// Measured claim times are capped at this value. A longer time means that the thread was preempted, and says
/// nothing about contention.
const MAX_CLAIM: Duration = Duration::from_nanos(400);

/// A thread's measurements of the contention with other producers.
#[derive(Clone, Copy, Debug)]
struct Contention {
    /// The stream's position when this thread last considered a backoff. `watch` measures the time since
    /// then.
    at: Sequence,
    watch: Stopwatch,
    /// How long a claim takes if its cache line comes from another core; zero if not known yet.
    cost: Duration,
    /// Score: recent backoffs that paid off, minus those that didn't.
    score: u8,
}

// In models, all threads share this value. That is harmless, because no time passes in a model, so no
// producer ever backs off.
of_thread!(CONTENTION: Contention = Contention::NONE);

/// Makes a claim, and backs off first if that seems worthwhile. `at` is the stream position that this
/// producer last saw.
#[cold]
#[inline(never)]
pub(super) fn claim_with_back_off(at: Sequence, claim: impl FnOnce() -> Sequence) -> Sequence {
    if at == DIVERTED {
        return DIVERTED;
    }
    let mut contention = CONTENTION.get();
    if !contention.may_back_off(at) {
        return claim();
    }
    let back_off = contention.watch.turn().and_then(|time| contention.back_off_time(at, time));
    if let Some(back_off) = back_off {
        spin_for(back_off);
        contention.watch.turn();
    }
    let claimed = claim();
    if let Some(took) = contention.watch.turn() {
        contention.claimed(took);
    }
    if let Some(back_off) = back_off {
        contention.backed_off(back_off, claimed - at);
    }
    CONTENTION.set(contention);
    claimed
}

impl Contention {
    const NONE: Self = Self { at: 0, watch: Stopwatch::NONE, cost: Duration::ZERO, score: 0 };

    /// Whether to consider a back-off at this sequence.
    fn may_back_off(&self, at: Sequence) -> bool {
        let distance = if at < TRIAL_DISTANCE { EARLY_TRIAL_DISTANCE } else { TRIAL_DISTANCE };
        self.score > 0 || at % distance < TRIAL
    }

    /// Returns how long to back off at this sequence. `time` is the time since the previous call. Returns
    /// `None` if claims were too infrequent during that time for contention to be the bottleneck.
    fn back_off_time(&mut self, at: Sequence, time: Duration) -> Option<Duration> {
        let events = u32::try_from(at - std::mem::replace(&mut self.at, at)).ok()?;
        (time < self.cost.saturating_mul(events) * 3 / 2).then(|| self.cost * BACK_OFF)
    }

    /// Records how long a claim took.
    fn claimed(&mut self, took: Duration) {
        // A moving average that starts with the first value.
        let before = if self.cost.is_zero() { took } else { self.cost };
        self.cost = (before.min(MAX_CLAIM) * 3 + took.min(MAX_CLAIM)) / 4;
    }

    /// Records how many sequences other producers claimed during a backoff. If they claimed none, no other
    /// producer was running, and the score stays the same.
    fn backed_off(&mut self, back_off: Duration, events: Sequence) {
        let events = u32::try_from(events).unwrap_or(0);
        if back_off < self.cost.saturating_mul(events) / 2 {
            self.score = (self.score + 1).min(MAX_SCORE);
        } else if events > 0 {
            self.score = self.score.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLAIM: Duration = Duration::from_nanos(60);

    /// Returns the state of a thread at sequence 0, with this duration for a contended claim.
    fn after(claim: Duration) -> Contention {
        let mut contention = Contention::NONE;
        contention.claimed(claim);
        contention
    }

    #[test]
    fn back_off_lasts_a_hundred_contended_claims() {
        assert_eq!(after(CLAIM).back_off_time(8, CLAIM * 8), Some(CLAIM * 100));
        assert_eq!(after(CLAIM * 3).back_off_time(8, CLAIM * 8), Some(CLAIM * 300));
    }

    #[test]
    fn back_off_is_skipped_in_a_slow_stream() {
        assert_eq!(after(CLAIM).back_off_time(8, CLAIM * 12), None);
        assert!(after(CLAIM).back_off_time(8, CLAIM * 12 - Duration::from_nanos(1)).is_some());
        // The same stream on a machine where cache lines move more slowly.
        assert!(after(CLAIM * 2).back_off_time(8, CLAIM * 12).is_some());
    }

    #[test]
    fn back_off_is_skipped_before_a_claim_is_measured() {
        let mut contention = Contention::NONE;
        assert_eq!(contention.back_off_time(1 << 20, Duration::from_nanos(1)), None);
    }

    #[test]
    fn back_off_is_skipped_after_claims_on_another_ring() {
        for at in [0, -64, i64::MIN + 64, 1 << 40] {
            assert_eq!(after(CLAIM).back_off_time(at, Duration::from_nanos(1)), None, "{at}");
        }
    }

    #[test]
    fn back_off_hardly_grows_after_a_claim_that_lost_its_core() {
        let mut contention = after(CLAIM);
        contention.claimed(Duration::from_millis(4));
        assert!(contention.cost < CLAIM * 3, "{contention:?}");
        (0..20).for_each(|_| contention.claimed(CLAIM));
        assert!(contention.cost < CLAIM * 11 / 10, "{contention:?}");
    }

    /// Halfway between two trials.
    const BETWEEN: Sequence = 5 * TRIAL_DISTANCE + TRIAL_DISTANCE / 2;

    #[test]
    fn trials_have_fixed_sequences_and_are_denser_at_first() {
        let trials = |from: Sequence| {
            (from..from + TRIAL_DISTANCE).filter(|at| Contention::NONE.may_back_off(*at)).count()
        };
        assert_eq!(trials(0), 16 * TRIAL as usize);
        assert_eq!([1, 2, 1 << 30].map(|distance| trials(distance * TRIAL_DISTANCE)), [TRIAL as usize; 3]);
        assert!(!Contention::NONE.may_back_off(BETWEEN));
    }

    #[test]
    fn back_offs_go_on_while_they_pay() {
        let mut contention = after(CLAIM);
        // 30 ns per event: half the time of a claim.
        contention.backed_off(CLAIM * 100, 200);
        assert!(!contention.may_back_off(BETWEEN));
        contention.backed_off(CLAIM * 100, 201);
        assert!(contention.may_back_off(BETWEEN));
        contention.backed_off(CLAIM * 100, 200);
        assert!(!contention.may_back_off(BETWEEN));
    }

    #[test]
    fn back_offs_that_stop_paying_end_after_the_highest_score() {
        let mut contention = after(CLAIM);
        (0..1_000).for_each(|_| contention.backed_off(CLAIM * 100, 500));
        // No other producer was running.
        (0..1_000).for_each(|_| contention.backed_off(CLAIM * 100, 0));
        let mut vain = 0;
        while contention.may_back_off(BETWEEN) {
            contention.backed_off(CLAIM * 100, 50);
            vain += 1;
        }
        assert_eq!(vain, MAX_SCORE);
    }

    #[test]
    fn claim_with_back_off_claims_once_and_returns_that_claim() {
        for at in [7, BETWEEN] {
            let mut claims = 0;
            let claimed = claim_with_back_off(at, || {
                claims += 1;
                at + 5
            });
            assert_eq!((claims, claimed), (1, at + 5));
        }
    }
}
