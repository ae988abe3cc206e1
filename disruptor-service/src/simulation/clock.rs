//! Finds a stage that compares the log's time with the real clock.
//!
//! Such a stage looks deterministic while all of its deadlines are far in the future, or far in the past. So
//! the log is replayed with its times shifted to both sides of the real clock: far into the past, and far
//! into the future. If an entry's result differs between the sides, a bisection finds the log's date at which
//! the result flips from one to the other.
//!
//! A log with a date just after that gives another result as real time passes, which proves the fault. A
//! stage that compares with a fixed date flips too, but not with real time.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::Fault;
use super::replica::{Checks, Disk, Found};
use crate::base::declaration::Declaration;
use crate::base::stamp::Stamp;
use crate::base::sync::nanos;
use crate::stages::machine::Results;

/// The extremes are this far from the real clock: 7,000 days, which keeps the time of day and the weekday.
const EXTREME_NANOS: i64 = 7_000 * DAY_NANOS;
const DAY_NANOS: i64 = 86_400_000_000_000;

/// The precision of the bisection.
const PRECISION_NANOS: i64 = 10_000_000;

/// How long a result may take to flip after its date. A clock that is read in whole seconds needs two.
const MAX_FLIP_DELAY: Duration = Duration::from_millis(2_200);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How many ever larger margins before a flip are tried.
const MAX_MARGINS: u32 = 12;

/// How many results that depend on the side are examined. Each can take `MAX_FLIP_DELAY`.
const MAX_SUSPECTS: usize = 2;

/// Reduces an entry's results to a number, for comparing them. The first of `MEASURES` hashes their bytes.
/// The second combines only their sizes, for results that contain times and so differ at every date.
type Measure = fn(&Results) -> u64;
const MEASURES: [Measure; 2] = [Results::hash, |results| {
    results
        .outputs()
        .map(|(_, encoded)| encoded.len())
        .chain(results.reply.as_ref().map(Vec::len))
        .fold(0, |sizes, size| sizes.rotate_left(16) ^ size as u64)
}];

fn now() -> i64 {
    nanos(SystemTime::now()).cast_signed()
}

/// Replays the first `entries` entries as if the log had begun at `start`, in nanoseconds since 1970. Returns
/// the results of each entry, up to the first failure.
fn replay<D: Declaration>(checks: &Checks<D>, disk: &Disk, entries: usize, start: i64) -> Vec<Results> {
    let shift = start.saturating_sub_unsigned(disk.log[0].time);
    let no_snapshot = None;
    let Ok(mut replica) = checks.start_shifted(disk, no_snapshot, shift) else { return Vec::new() };
    let mut all_results = Vec::new();
    for (sequence, logged) in (0..).zip(&disk.log[..entries]) {
        let stamp = Stamp::new(sequence, logged.time.saturating_add_signed(shift));
        let Ok(results) = replica.machine.apply(stamp, logged.written.entry()) else { break };
        all_results.push(results);
    }
    all_results
}

/// Returns the results of one entry, as if the log had begun at `start`. They are empty if the replay fails.
fn replay_entry<D: Declaration>(checks: &Checks<D>, disk: &Disk, entry: usize, start: i64) -> Results {
    replay(checks, disk, entry + 1, start).into_iter().nth(entry).unwrap_or_default()
}

/// The results of the whole log, replayed at two dates far in the past and at two far in the future. Two
/// dates on each side show which results don't simply contain the date.
struct Extremes {
    past: [Vec<Results>; 2],
    future: [Vec<Results>; 2],
}

impl Extremes {
    fn of<D: Declaration>(checks: &Checks<D>, disk: &Disk) -> Self {
        let replay_at_offset = |offset: i64| replay(checks, disk, disk.log.len(), now() + offset);
        // The dates of each pair are a week apart, so that they have the same weekday and time of day.
        let week = 7 * DAY_NANOS;
        let past = [-EXTREME_NANOS, -EXTREME_NANOS - week].map(replay_at_offset);
        let future = [EXTREME_NANOS, EXTREME_NANOS + week].map(replay_at_offset);
        Self { past, future }
    }
}

/// An entry whose result depends on the side of the real clock on which the log lies.
struct Suspect {
    entry: usize,
    measure: Measure,
    stable: Stable,
}

/// The side of the real clock on which a measure doesn't depend on the date, with its value there.
enum Stable {
    InPast(u64),
    InFuture(u64),
}

/// Fails if a result of the log changes as real time passes.
pub(super) fn check<D: Declaration>(checks: &Checks<D>, disk: &Disk) -> Result<(), Found> {
    if disk.log.is_empty() {
        return Ok(());
    }
    let extremes = Extremes::of(checks, disk);
    let entries = extremes.past.iter().chain(&extremes.future).map(Vec::len).min().unwrap_or(0);
    let suspects = (0..entries).filter_map(|entry| Suspect::find(entry, &extremes));
    for suspect in suspects.take(MAX_SUSPECTS) {
        suspect.examine(|start| replay_entry(checks, disk, suspect.entry, start))?;
    }
    Ok(())
}

impl Suspect {
    /// Returns a suspect if the result of the log's `entry` depends on whether the log is dated in the past
    /// or in the future. That suggests that a stage reads the real clock.
    fn find(entry: usize, extremes: &Extremes) -> Option<Self> {
        for measure in MEASURES {
            let [past, other_past] = extremes.past.each_ref().map(|results| measure(&results[entry]));
            let [future, other_future] = extremes.future.each_ref().map(|results| measure(&results[entry]));
            if past == future {
                continue;
            }
            // A result that merely contains the date differs at every date. So suspect the entry only if the
            // two past dates agree, or the two future dates do.
            if past == other_past {
                return Some(Self { entry, measure, stable: Stable::InPast(past) });
            }
            if future == other_future {
                return Some(Self { entry, measure, stable: Stable::InFuture(future) });
            }
        }
        None
    }

    /// Whether `results` are what the entry gives in a log that is dated in the past, rather than in the
    /// future.
    fn is_like_past(&self, results: &Results) -> bool {
        let measured = (self.measure)(results);
        match self.stable {
            Stable::InPast(past) => measured == past,
            // Only the future's value is known, so any other value counts as the past.
            Stable::InFuture(future) => measured != future,
        }
    }

    /// Fails if the entry's result changes as real time passes. `replay_at` returns that result for a log
    /// that begins at the given time.
    ///
    /// The entry's result flips when the log's start passes a certain time. If a stage reads the real clock,
    /// the flip moves forward with that clock. So this picks a `start` just after the flip, and watches
    /// whether the flip overtakes `start`.
    fn examine(&self, replay_at: impl Fn(i64) -> Results) -> Result<(), Found> {
        let flip_offset = self.find_flip_offset(&replay_at);
        for doublings in 0..MAX_MARGINS {
            // A moving flip reaches `start` once `margin` has elapsed.
            let margin = PRECISION_NANOS << doublings;
            let start = now() + flip_offset + margin;
            let before = replay_at(start);
            if self.is_like_past(&before) {
                // The result has flipped already: on a slow machine, the replay may take longer than
                // `margin`. Try a larger margin. If none is large enough, nothing is proven, and the check
                // passes.
                continue;
            }
            let deadline = Instant::now() + MAX_FLIP_DELAY + Duration::from_nanos(margin.unsigned_abs());
            return self.wait_for_flip(&before, deadline, || replay_at(start));
        }
        Ok(())
    }

    /// Finds the start time of the log at which the entry's result flips from its past value to its future
    /// value. Returns a time just after the flip, as an offset from the real clock. `replay_at` returns the
    /// result for one start time.
    fn find_flip_offset(&self, replay_at: &impl Fn(i64) -> Results) -> i64 {
        let mut early = -EXTREME_NANOS;
        let mut late = EXTREME_NANOS;
        while late - early > PRECISION_NANOS {
            let middle = early.midpoint(late);
            if self.is_like_past(&replay_at(now() + middle)) {
                early = middle;
            } else {
                late = middle;
            }
        }
        late
    }

    /// Computes the result again until the deadline, and fails once it differs from `before`.
    fn wait_for_flip(
        &self,
        before: &Results,
        deadline: Instant,
        compute_result: impl Fn() -> Results,
    ) -> Result<(), Found> {
        loop {
            // Read the clock first, so that the last result is computed after the deadline.
            let is_last = Instant::now() >= deadline;
            let after = compute_result();
            if after != *before {
                let text = format!(
                    "The reply or the outputs at sequence {} change as real time passes.\n  \
                     at first: {}\n  a moment later: {}\n\
                     A stage compares a time with the real clock. Use `context.time()` instead.",
                    self.entry,
                    before.show(),
                    after.show()
                );
                return Err(Found(Fault::Nondeterminism, text));
            }
            if is_last {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
