//! Short pauses that let events accumulate, which can raise throughput at high event rates.
//!
//! If a stage polls after every few events, each poll takes the cache lines of the polled word and of the
//! slots away from the writing thread. Both threads then run in lockstep, and each event costs a cache line
//! transfer between cores. If the stage pauses briefly, the writer keeps those cache lines during the pause,
//! and they are transferred only once for hundreds of events.
//!
//! When cache line transfers are not the bottleneck, a pause only adds latency. A stage can't see what limits
//! the other threads, so it runs a trial. In a trial, the stage handles a few batches without pauses and a
//! few with pauses, and compares the throughput. The stage keeps pausing as long as the pauses make the
//! stream at least 1.5 times as fast.
//!
//! When threads share a core, events accumulate while the stage isn't running. The stage then finds one large
//! batch, followed by smaller and smaller batches. Those extra polls slow the writer down for few events, and
//! the stage would soon run out of events and yield anyway. It therefore yields right after the first small
//! batch.

use std::time::{Duration, Instant};

use crate::Sequence;
use crate::counters::Counters;
use crate::prefetch::LINE;
use crate::sync::{Stopwatch, spin_for, thread};
use crate::wait::Wait;

/// The thresholds for pausing. They depend on what the stage polls: a progress word or the producers' stamps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    /// The smallest batch that is followed by a pause. Smaller batches mean that the events aren't arriving
    /// as a continuous stream.
    least: i64,
    /// If true, the stage pauses only after a batch that it found on its first poll.
    at_once: bool,
    /// The minimum rate of a dense stream, at which the stage tries pausing, in events per second. At lower
    /// rates, cache line transfers aren't a bottleneck.
    dense: f64,
    /// The minimum speed-up that pauses must achieve.
    gain: f64,
}

impl Source {
    /// For a stage that polls a cursor or a progress word. The writer keeps publishing while the word's cache
    /// line is being transferred, so even in lockstep each poll finds several events.
    const WORD: Self = Self { least: 4, at_once: true, dense: 20e6, gain: 1.5 };
    /// Like `WORD`, for events of half a cache line or more. Nearly every event causes a cache line transfer,
    /// so threads that run in lockstep on distant cores reach only about 10 M events/s.
    const WORD_WITH_LARGE_EVENTS: Self = Self { dense: 5e6, ..Self::WORD };
    /// For a stage that polls the stamps of several producers. A producer's next claim waits until its
    /// previous event is visible to all cores, which means fetching cache lines back from the stage for every
    /// event. Publishing events one by one then reaches only 2 to 10 M events/s, even if only one producer is
    /// active.
    const STAMPS: Self = Self { least: 1, at_once: false, dense: 1e6, gain: 1.5 };

    /// Returns the `Source` for a stage with events of this type. The stage polls either stamps or a progress
    /// word.
    #[inline(always)]
    pub(crate) const fn of<E>(polls_stamps: bool) -> Self {
        match (polls_stamps, size_of::<E>() >= LINE / 2) {
            (true, _) => Self::STAMPS,
            (false, true) => Self::WORD_WITH_LARGE_EVENTS,
            (false, false) => Self::WORD,
        }
    }
}

/// With batches of this size or larger, the stage and the writer don't run in lockstep.
const LARGE_BATCH: i64 = 512;
/// The length of a pause. This was the best of the measured values from 0.4 to 12 µs
/// (docs/internals/hot-path.md).
const REST: Duration = Duration::from_micros(2);
/// The number of small batches in one measurement period, called a turn. The stage reads the clock at the end
/// of each turn.
const TURN: u32 = 32;

/// What a stage does after a small batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Then {
    Poll,
    Yield,
    Rest,
}

/// Decides whether a stage pauses after a small batch.
#[derive(Debug)]
pub(crate) struct AdaptivePause {
    enabled: bool,
    gives_way: bool,
    /// True if there has been no small batch since the last large batch.
    after_large_batch: bool,
    trials: Trials,
    rests: bool,
    small: u32,
    /// The stage's position when the turn began.
    from: Sequence,
    lap: Stopwatch,
}

impl Source {
    /// Returns the same source with a different minimum speed-up for pauses.
    pub(crate) const fn with_gain(self, gain: f64) -> Self {
        Self { gain, ..self }
    }
}

impl AdaptivePause {
    /// Creates the state for a stage, taking into account whether its wait strategy allows pauses.
    pub(crate) fn new(wait: &impl Wait, source: Source) -> Self {
        let (enabled, gives_way) = (wait.gathers(), wait.gathers() && wait.gives_way());
        let (trials, lap) = (Trials::new(source), Stopwatch::NONE);
        Self { enabled, gives_way, after_large_batch: false, trials, rests: false, small: 0, from: 0, lap }
    }

    /// Call this after a batch that left no events waiting. `at_once` is true if the stage's first poll found
    /// the batch. Pauses after a small batch, if pauses have proved useful.
    // `source` is passed as an argument instead of being stored in `self`, so that the compiler can treat its
    // thresholds as constants.
    #[inline(always)]
    pub(crate) fn after_batch(
        &mut self,
        source: Source,
        (next, end): (Sequence, Sequence),
        at_once: bool,
        counters: &Counters,
    ) {
        let size = end - next;
        if size >= LARGE_BATCH {
            self.after_large_batch = true;
        } else if size >= source.least && (at_once || !source.at_once) {
            self.after_small_batch(end, counters);
        }
    }

    #[cold]
    #[inline(never)]
    fn after_small_batch(&mut self, end: Sequence, counters: &Counters) {
        match self.counted(end, Stopwatch::turn) {
            Then::Poll => {}
            Then::Yield => thread::yield_now(),
            Then::Rest => {
                counters.rest();
                let begun = Instant::now();
                if self.gives_way {
                    thread::yield_now();
                }
                spin_for(REST.saturating_sub(begun.elapsed()));
            }
        }
    }

    /// Counts a small batch that ends at `end`, and returns what the stage should do next. `time` returns how
    /// long the turn took, if that is known.
    fn counted(&mut self, end: Sequence, time: impl FnOnce(&mut Stopwatch) -> Option<Duration>) -> Then {
        self.small += u32::from(self.enabled);
        if self.small == TURN {
            self.small = 0;
            if let Some(time) = time(&mut self.lap) {
                self.rests = self.trials.turn((end - self.from) as f64, time);
            }
            self.from = end;
        }
        let after_large_batch = std::mem::take(&mut self.after_large_batch);
        if self.rests {
            Then::Rest
        } else if self.gives_way && after_large_batch && self.trials.turns.is_none() {
            Then::Yield
        } else {
            // Don't yield during a trial either, because a yield would distort the measurement.
            Then::Poll
        }
    }
}

/// Compares the throughput of measurement periods ("turns") with and without pauses.
#[derive(Debug)]
struct Trials {
    /// Trials run only if the stream has more than this many events per second.
    dense: f64,
    gain: f64,
    /// The result of the last trial.
    worth_it: bool,
    /// The time since the last trial, and the interval between that trial and the next.
    elapsed: Duration,
    interval: Duration,
    /// The number of finished turns in the current trial, and the number of pairs of turns in which pausing
    /// was faster.
    turns: Option<u32>,
    faster: u32,
    /// Events per second in the last turn without pauses.
    without: f64,
}

impl Trials {
    /// A trial has three pairs of turns. Each pair has one turn without pauses and one turn with pauses. The
    /// majority of the three pairs decides the result, because the thread may be preempted during one pair.
    const TURNS: u32 = 6;
    const PAIRS_TO_WIN: u32 = 2;
    /// The intervals between trials. The first constant applies while pauses pay off. The other two are the
    /// initial and the maximum interval while pauses don't pay off.
    const INTERVAL_WHILE_RESTING: Duration = Duration::from_millis(10);
    const MIN_INTERVAL: Duration = Duration::from_millis(1);
    const MAX_INTERVAL: Duration = Duration::from_secs(1);

    /// Begins the first trial at once.
    fn new(source: Source) -> Self {
        let (elapsed, interval) = (Duration::ZERO, Duration::ZERO);
        Self {
            dense: source.dense,
            gain: source.gain,
            worth_it: false,
            elapsed,
            interval,
            turns: None,
            faster: 0,
            without: 0.0,
        }
    }

    /// Records a turn of `events` events that took `time`. Returns true if the stage should pause during the
    /// next turn.
    fn turn(&mut self, events: f64, time: Duration) -> bool {
        let rate = events / time.as_secs_f64();
        if rate <= self.dense {
            return self.thin(time);
        }
        match self.turns {
            None => {
                self.elapsed += time;
                if self.elapsed >= self.interval {
                    (self.turns, self.faster) = (Some(0), 0);
                    return false;
                }
                return self.worth_it;
            }
            Some(turn) if turn % 2 == 0 => self.without = rate,
            Some(_) => self.faster += u32::from(rate > self.gain * self.without),
        }
        self.turns = self.turns.map(|turn| turn + 1).filter(|turn| *turn < Self::TURNS);
        match self.turns {
            Some(turn) => turn % 2 == 1,
            None => self.decide(),
        }
    }

    /// Records a turn in which the event rate was too low for pauses to help. The stage stops pausing, and a
    /// trial in progress counts as lost.
    fn thin(&mut self, time: Duration) -> bool {
        self.elapsed += time;
        let before = self.worth_it;
        if self.turns.take().is_some() || before {
            self.faster = 0;
            self.decide();
        }
        if before {
            // Pauses were paying off until now, and the slow turn may only mean that the thread was
            // preempted. Start the next trial as soon as the rate is high again.
            self.interval = Duration::ZERO;
        }
        false
    }

    fn decide(&mut self) -> bool {
        let before = std::mem::replace(&mut self.worth_it, self.faster >= Self::PAIRS_TO_WIN);
        self.elapsed = Duration::ZERO;
        self.interval = match (before, self.worth_it) {
            (_, true) => Self::INTERVAL_WHILE_RESTING,
            (true, false) => Self::MIN_INTERVAL,
            (false, false) => (self.interval * 2).clamp(Self::MIN_INTERVAL, Self::MAX_INTERVAL),
        };
        self.worth_it
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::restless::Restless;
    use crate::wait::{BusySpin, PhasedBackoff, Yielding};

    const EVENTS: f64 = 320.0;

    /// Simulates turns for the duration `long`. The two rates apply to turns without and with pauses, in
    /// millions of events per second. Returns the fraction of the time that was spent in turns with pauses.
    fn part_with_rests(trials: &mut Trials, without: f64, with: f64, long: Duration) -> f64 {
        let (mut rests, mut time, mut rested) = (false, Duration::ZERO, Duration::ZERO);
        while time < long {
            let turn = Duration::from_secs_f64(EVENTS / (1e6 * if rests { with } else { without }));
            time += turn;
            rested += if rests { turn } else { Duration::ZERO };
            rests = trials.turn(EVENTS, turn);
        }
        rested.as_secs_f64() / time.as_secs_f64()
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_choose_rests_if_they_are_faster() {
        let mut trials = Trials::new(Source::WORD);
        assert!(part_with_rests(&mut trials, 40.0, 200.0, Duration::from_millis(50)) > 0.98);
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_reject_rests_that_are_no_or_hardly_faster() {
        for with in [40.0, 100.0, 140.0] {
            let mut trials = Trials::new(Source::WORD);
            assert!(part_with_rests(&mut trials, 100.0, with, Duration::from_secs(1)) < 0.001, "{with}");
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_do_not_run_in_a_thin_stream() {
        let mut trials = Trials::new(Source::WORD);
        assert_eq!(part_with_rests(&mut trials, 19.0, 200.0, Duration::from_millis(50)), 0.0);
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_run_in_a_thinner_stream_if_events_are_large() {
        let rests =
            |source, rate| part_with_rests(&mut Trials::new(source), rate, 30.0, Duration::from_millis(50));
        assert!(rests(Source::of::<[u8; 32]>(false), 12.0) > 0.9);
        assert_eq!(
            (rests(Source::of::<[u8; 32]>(false), 4.0), rests(Source::of::<[u8; 31]>(false), 12.0)),
            (0.0, 0.0)
        );
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_repeat_after_the_stream_has_changed() {
        let mut trials = Trials::new(Source::WORD);
        assert!(part_with_rests(&mut trials, 40.0, 200.0, Duration::from_millis(50)) > 0.98);
        assert!(part_with_rests(&mut trials, 200.0, 200.0, Duration::from_secs(1)) < 0.02);
        assert!(part_with_rests(&mut trials, 40.0, 200.0, Duration::from_secs(10)) > 0.85);
        // The stream suddenly becomes sparse.
        let turn = Duration::from_micros(100);
        assert!(trials.turn(turn.as_secs_f64() * 200e6, turn));
        assert!(!trials.turn(turn.as_secs_f64() * 10e6, turn));
        // The stream becomes dense again, and pauses help.
        assert!(part_with_rests(&mut trials, 40.0, 200.0, Duration::from_millis(1)) > 0.8);
    }

    /// Runs the turns of one trial at these rates.
    fn trial(rates: [f64; 6]) -> Trials {
        let mut trials = Trials::new(Source::WORD);
        for rate in [100.0].into_iter().chain(rates) {
            trials.turn(EVENTS, Duration::from_secs_f64(EVENTS / (1e6 * rate)));
        }
        trials
    }

    #[test]
    fn trial_is_decided_by_two_pairs_of_three() {
        assert!(trial([40.0, 200.0, 40.0, 200.0, 40.0, 40.0]).worth_it);
        assert!(trial([40.0, 200.0, 200.0, 40.0, 40.0, 200.0]).worth_it);
        assert!(!trial([40.0, 200.0, 40.0, 40.0, 40.0, 40.0]).worth_it);
    }

    #[test]
    fn trial_has_no_result_after_a_lull() {
        for lull in 0..6 {
            let mut rates = [40.0, 200.0, 40.0, 200.0, 40.0, 200.0];
            rates[lull] = 1.0;
            let trials = trial(rates);
            assert!(!trials.worth_it, "turn {lull}");
            assert_eq!(trials.interval, Trials::MIN_INTERVAL, "turn {lull}");
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "millions of turns, and nothing unsafe")]
    fn trials_reject_rests_for_a_source_in_bursts() {
        let mut trials = Trials::new(Source::WORD);
        let mut rested = 0;
        // In every third turn the stream is briefly idle, whether or not the stage pauses.
        for turn in 0..30_000 {
            let time = Duration::from_secs_f64(EVENTS / 200e6);
            let lull = Duration::from_micros(if turn % 3 == 0 { 400 } else { 0 });
            rested += u32::from(trials.turn(EVENTS, time + lull));
        }
        assert!(rested < 60, "{rested}");
    }

    #[test]
    fn pause_follows_the_trials() {
        let mut pause = AdaptivePause::new(&BusySpin, Source::WORD);
        let (mut end, mut rests) = (0, 0);
        for _ in 0..1_000 * TURN {
            end += 100;
            let took = Duration::from_micros(if pause.rests { 16 } else { 80 });
            rests += u32::from(pause.counted(end, |_| Some(took)) == Then::Rest);
        }
        assert!(rests > 900 * TURN, "{rests}");
        // The next turn is measured from the last event.
        assert_eq!((pause.small, pause.from), (0, end));
    }

    #[test]
    fn pause_counts_only_small_batches_that_were_there_at_once() {
        let mut pause = AdaptivePause::new(&BusySpin, Source::WORD);
        for (size, at_once, small) in
            [(3, true, 0), (512, true, 0), (100, false, 0), (4, true, 1), (511, true, 2)]
        {
            pause.after_batch(Source::WORD, (0, size), at_once, &Counters::default());
            assert_eq!(pause.small, small, "{size}");
        }
    }

    #[test]
    fn pause_is_off_if_the_wait_forbids_it() {
        let mut pause = AdaptivePause::new(&Restless, Source::WORD);
        (0..100).for_each(|batch| {
            pause.after_batch(Source::WORD, (batch * 8, batch * 8 + 8), true, &Counters::default())
        });
        assert_eq!(pause.small, 0);
    }

    /// Returns what the stage does after a small batch that follows batches of these sizes.
    fn next_step(wait: &impl Wait, sizes: &[i64]) -> Then {
        let mut pause = AdaptivePause::new(wait, Source::WORD);
        for &size in sizes {
            pause.after_batch(Source::WORD, (0, size), true, &Counters::default());
        }
        pause.counted(0, |_| None)
    }

    #[test]
    fn pause_yields_after_the_first_small_batch_if_the_wait_does() {
        assert_eq!(next_step(&Yielding::default(), &[2048, 600]), Then::Yield);
        assert_eq!(next_step(&PhasedBackoff::default(), &[512]), Then::Yield);
        assert_eq!(next_step(&PhasedBackoff::default().phases(100, 0), &[512]), Then::Poll);
        assert_eq!(next_step(&Yielding::default(), &[2048, 100]), Then::Poll);
        assert_eq!(next_step(&Yielding::default(), &[]), Then::Poll);
        assert_eq!(next_step(&BusySpin, &[2048]), Then::Poll);
    }

    #[test]
    fn pause_does_not_yield_during_a_trial() {
        let mut pause = AdaptivePause::new(&Yielding::default(), Source::WORD);
        (pause.after_large_batch, pause.trials.turns) = (true, Some(0));
        assert_eq!(pause.counted(0, |_| None), Then::Poll);
    }
}
