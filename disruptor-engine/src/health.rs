//! The rules that decide whether an agent or a stage is stuck, behind or failing. An engine's alert hook and
//! the server's alerts share them, so they agree.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::supervise::{AgentState, Status};

/// A backlog is too large if the consumer needs longer than this to clear it.
const MAX_BACKLOG_TIME: Duration = Duration::from_secs(10);

/// How long a backlog must stay too large before it is reported. A backlog that clears sooner may be just a
/// burst.
const BACKLOG_WINDOW: Duration = Duration::from_secs(30);

/// The time within which restarts and errors are counted.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);

/// By default, a consumer is reported if it is stuck on one event for this long.
const LONG_STALL: Duration = Duration::from_secs(10);

/// The interval at which readings are kept for the backlog and failure windows.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The limits beyond which an agent or a stage is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "limits take effect with `EngineBuilder::on_alert`"]
pub struct AlertLimits {
    busy_for: Duration,
    critical_after: Duration,
    lag: Option<u64>,
    latency: Duration,
    restarts: usize,
    errors: usize,
}

impl Default for AlertLimits {
    /// Returns the default limits. Latency has no limit. An agent is reported if it:
    ///
    /// - spends 10 seconds on one message,
    /// - has a backlog of more than 10 seconds of work for half a minute, or
    /// - has three restarts or 60 failures within a minute.
    fn default() -> Self {
        Self {
            busy_for: LONG_STALL,
            critical_after: Duration::from_secs(60),
            lag: None,
            latency: Duration::MAX,
            restarts: 3,
            errors: 60,
        }
    }
}

impl AlertLimits {
    /// Sets how long an agent may spend on one message, whether in one call or across retries.
    pub fn busy_for(self, busy_for: Duration) -> Self {
        Self { busy_for, ..self }
    }

    /// Sets how long an agent may spend on one message before a server's alert becomes critical. The default
    /// is a minute.
    ///
    /// This also lowers the limit `busy_for` to `critical_after`, if that limit is longer.
    pub fn critical_after(self, critical_after: Duration) -> Self {
        Self { critical_after, busy_for: self.busy_for.min(critical_after), ..self }
    }

    /// Sets how many messages an agent may be behind. This replaces the default rule, which is based on the
    /// time needed to catch up.
    pub fn lag(self, lag: u64) -> Self {
        Self { lag: Some(lag), ..self }
    }

    /// Sets the limit on an agent's p99 delivery latency over the last few seconds.
    pub fn latency(self, latency: Duration) -> Self {
        Self { latency, ..self }
    }

    /// Sets the number of failures within a minute at which an agent is reported.
    pub fn errors(self, errors: usize) -> Self {
        Self { errors, ..self }
    }

    /// Sets the number of restarts within a minute at which an agent is reported.
    pub fn restarts(self, restarts: usize) -> Self {
        Self { restarts, ..self }
    }
}

/// Why an agent is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AlertReason {
    /// The agent has been handling one message for too long.
    Stuck,
    /// The agent is too far behind.
    Behind,
    /// The agent was restarted too often.
    Failing,
    /// Messages take too long to reach the agent.
    Slow,
    /// The agent fails too often.
    Errors,
    /// The agent isn't busy, but doesn't get past a message, because it is retrying or backing off.
    Stalled,
    /// The agent has stopped at a message or a snapshot that it can't decode, and needs an operator.
    Halted,
}

/// What the rules need to know about an agent or a stage at one moment.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Reading {
    /// Every event below this sequence has been handled.
    pub position: u64,
    /// The event that is being handled. Within a batch, this advances while the position stays the same.
    pub current: Option<u64>,
    /// The number of published events that aren't handled yet.
    pub lag: u64,
    /// The backlog: the number of lagging events that upstream consumers have already handled. The agent or
    /// stage is responsible only for these events.
    pub waiting: u64,
    /// How long the current call has been running.
    pub busy_for: Option<Duration>,
    /// The latency of its last events.
    pub latency: Option<Duration>,
    /// The number of failures since the agent or stage started.
    pub errors: u64,
    /// The number of restarts since the agent or stage started.
    pub restarts: u64,
    /// Whether the agent or stage was paused.
    pub is_paused: bool,
    /// Whether the agent or stage has halted, and needs an operator.
    pub is_halted: bool,
}

/// Attributes the whole lag to this agent or stage, as if it had no upstream consumers.
impl From<&Status> for Reading {
    fn from(status: &Status) -> Self {
        Self {
            position: status.position,
            current: status.message.map(i64::unsigned_abs),
            lag: status.lag,
            waiting: status.lag,
            busy_for: status.busy_for,
            latency: status.last_latency,
            errors: status.errors,
            restarts: status.restarts,
            is_paused: matches!(status.state, AgentState::Paused | AgentState::Stopped),
            is_halted: status.halted.is_some(),
        }
    }
}

/// A limit that is exceeded.
#[derive(Clone, Copy, Debug, PartialEq)]
#[doc(hidden)]
pub struct Violation {
    /// Which limit is exceeded.
    pub reason: AlertReason,
    /// Whether the consumer is considered completely down.
    pub is_critical: bool,
    /// How long the limit has been exceeded, if the rule tracks that.
    pub duration: Option<Duration>,
}

/// How a backlog has changed over the last half minute, in events per second.
#[derive(Clone, Copy, Debug, PartialEq)]
#[doc(hidden)]
pub struct Trend {
    /// How fast the consumer has worked.
    pub speed: f64,
    /// How fast the backlog has grown. It is negative while the consumer catches up.
    pub growth: f64,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    time: Instant,
    reading: Reading,
}

impl Sample {
    /// Returns how far the consumer has come: its position, or its current event if that is further.
    fn reached(&self) -> u64 {
        self.reading.current.unwrap_or(0).max(self.reading.position)
    }

    /// Returns how fast the consumer has worked and its backlog has grown since an earlier sample.
    fn trend_since(&self, earlier: &Self) -> Trend {
        let seconds = (self.time - earlier.time).as_secs_f64();
        let handled = self.reached().saturating_sub(earlier.reached());
        let added_backlog = self.reading.waiting as f64 - earlier.reading.waiting as f64;
        Trend { speed: handled as f64 / seconds, growth: added_backlog / seconds }
    }
}

/// Keeps the last minute of readings for an agent or a stage. The readings don't depend on limits, so callers
/// with different limits can share a tracker.
#[derive(Clone, Debug)]
pub struct Tracker {
    last: Sample,
    /// Earlier readings, the oldest first. There is at least one.
    samples: VecDeque<Sample>,
    /// The time since which events have been waiting while the position hasn't moved.
    stalled_since: Option<Instant>,
    /// The highest event that the consumer has started to handle while at this position.
    highest_begun_event: Option<u64>,
    /// The consumer's number of failures before it reached this position.
    errors_before_position: u64,
}

impl Tracker {
    /// Starts with a first reading. Failures before it don't count.
    #[must_use]
    pub fn new(reading: Reading, now: Instant) -> Self {
        let last = Sample { time: now, reading };
        // Waiting events count as a stall from the start, until a later reading shows progress.
        let stalled_since = (reading.waiting > 0 && !reading.is_paused).then_some(now);
        Self {
            last,
            samples: [last].into(),
            stalled_since,
            highest_begun_event: reading.current,
            errors_before_position: reading.errors,
        }
    }

    /// Adds a reading. Call this every few seconds, or more often.
    pub fn record(&mut self, reading: Reading, now: Instant) {
        let before = self.last.reading;
        // Start over during and right after a pause, because time spent paused doesn't count. Also start over
        // if a counter has decreased, which means that the consumer was replaced by a new one.
        let is_replaced = reading.errors < before.errors || reading.restarts < before.restarts;
        if reading.is_paused || before.is_paused || is_replaced {
            *self = Self::new(reading, now);
            return;
        }
        self.track_stall(&reading, now);
        self.last = Sample { time: now, reading };
        if self.samples.back().is_none_or(|newest| now - newest.time >= SAMPLE_INTERVAL) {
            self.samples.push_back(self.last);
        }
        // Drop the samples that are older than `FAILURE_WINDOW`, except the newest of them. With that one,
        // the samples still cover the whole window.
        while let Some(second_oldest) = self.samples.get(1)
            && now - second_oldest.time >= FAILURE_WINDOW
        {
            self.samples.pop_front();
        }
    }

    /// Updates `stalled_since` for a new reading. Progress or an empty backlog ends a stall.
    fn track_stall(&mut self, reading: &Reading, now: Instant) {
        if reading.position != self.last.reading.position {
            // A long stall was already reported, so its failed retries must not be reported again as too many
            // errors.
            if self.stalled_since.is_some_and(|since| now - since >= LONG_STALL) {
                // Recent errors are the current total minus the oldest sample's total. Raising every sample
                // to the current total makes that difference zero.
                for sample in &mut self.samples {
                    sample.reading.errors = reading.errors;
                }
            }
            self.stalled_since = None;
            self.highest_begun_event = None;
            self.errors_before_position = reading.errors;
        }
        // A long batch or a replay makes progress although the position stands still. But if the consumer has
        // failed at this position, a change of `current` may be just a retry.
        if reading.current > self.highest_begun_event && reading.errors == self.errors_before_position {
            self.stalled_since = None;
            self.highest_begun_event = reading.current;
        }
        if reading.waiting == 0 {
            self.stalled_since = None;
        } else if self.stalled_since.is_none() {
            // Events are waiting, so a new stall may begin here, even right after progress.
            self.stalled_since = Some(now);
        }
    }

    /// Returns the limits that the last reading exceeds, the worst first.
    #[must_use]
    pub fn violations(&self, limits: &AlertLimits) -> Vec<Violation> {
        let reading = self.last.reading;
        // Restarts and errors are counted since the oldest sample, which is up to about a minute old.
        let oldest = self.samples[0].reading;
        if reading.is_halted {
            return vec![Violation { reason: AlertReason::Halted, is_critical: true, duration: None }];
        }
        let mut violations = Vec::new();
        if let Some((reason, duration)) = self.standstill(limits.busy_for) {
            let is_critical = duration >= limits.critical_after;
            violations.push(Violation { reason, is_critical, duration: Some(duration) });
        }
        let warnings = [
            (
                AlertReason::Behind,
                limits.lag.map_or_else(|| self.trend().is_some(), |max_lag| reading.lag > max_lag),
            ),
            (AlertReason::Failing, reading.restarts - oldest.restarts >= limits.restarts as u64),
            (AlertReason::Errors, reading.errors - oldest.errors >= limits.errors as u64),
            (AlertReason::Slow, reading.latency.is_some_and(|latency| latency > limits.latency)),
        ];
        for (reason, is_exceeded) in warnings {
            if is_exceeded {
                violations.push(Violation { reason, is_critical: false, duration: None });
            }
        }
        violations
    }

    /// Returns why and for how long the consumer has stood still, if that has lasted at least for `limit`.
    fn standstill(&self, limit: Duration) -> Option<(AlertReason, Duration)> {
        let stalled_for = self.stalled_since.map(|since| self.last.time - since);
        match (self.last.reading.busy_for, stalled_for) {
            (Some(busy_for), _) if busy_for >= limit => {
                // If every retry hangs until a timeout, the stall is longer than any one call. Use the longer
                // time, so that the alert can become critical.
                let longer = busy_for.max(stalled_for.unwrap_or_default());
                Some((AlertReason::Stuck, longer))
            }
            (_, Some(stalled_for)) if stalled_for >= limit => Some((AlertReason::Stalled, stalled_for)),
            _ => None,
        }
    }

    /// Returns the consumer's speed and the growth of its backlog, but only if the consumer is behind: it
    /// makes progress, yet its backlog has been too large throughout the last 30 seconds.
    #[must_use]
    pub fn trend(&self) -> Option<Trend> {
        // The window begins with the newest sample that is old enough.
        let start = self.samples.iter().rposition(|sample| self.last.time - sample.time >= BACKLOG_WINDOW)?;
        let trend = self.last.trend_since(&self.samples[start]);
        // A consumer that makes no progress at all is reported as `Stalled` instead of `Behind`.
        let makes_progress = trend.speed > 0.0;
        let backlog_limit = trend.speed * MAX_BACKLOG_TIME.as_secs_f64();
        let backlogs = self.samples.range(start..).map(|sample| sample.reading.waiting);
        let is_behind =
            makes_progress && backlogs.fold(self.last.reading.waiting, u64::min) as f64 >= backlog_limit;
        is_behind.then_some(trend)
    }
}

#[cfg(test)]
mod tests {
    use super::AlertReason::{Behind, Errors, Failing, Halted, Stalled, Stuck};
    use super::*;

    /// Takes a reading each second, and returns the seconds at which the worst violation changes.
    fn changes(
        limits: AlertLimits,
        read: impl Fn(u64) -> Reading,
    ) -> Vec<(u64, Option<(AlertReason, bool)>)> {
        let start = Instant::now();
        let (mut tracker, mut last, mut changes) = (Tracker::new(read(0), start), None, Vec::new());
        for second in 1..200 {
            tracker.record(read(second), start + Duration::from_secs(second));
            let worst = tracker.violations(&limits).first().map(|it| (it.reason, it.is_critical));
            if std::mem::replace(&mut last, worst) != worst {
                changes.push((second, worst));
            }
        }
        changes
    }

    fn at(position: u64, waiting: u64) -> Reading {
        Reading { position, lag: waiting, waiting, ..Reading::default() }
    }

    #[test]
    fn a_stall_is_a_warning_then_critical_and_ends_with_progress() {
        let read = |second| if second < 100 { at(41, 3) } else { at(44, 0) };
        let expected = [(10, Some((Stalled, false))), (60, Some((Stalled, true))), (100, None)];
        assert_eq!(changes(AlertLimits::default(), read), expected);
        let strict = AlertLimits::default().critical_after(Duration::from_secs(3));
        assert_eq!(changes(strict, read), [(3, Some((Stalled, true))), (100, None)]);
    }

    #[test]
    fn the_retries_of_a_stall_are_not_reported_after_it_ends() {
        let read =
            |second: u64| Reading { errors: 9 * second.min(20), ..at(second / 20, 1 - second.min(20) / 20) };
        let changes = changes(AlertLimits::default(), read);
        assert_eq!(changes[1..], [(10, Some((Stalled, false))), (20, None)]);
    }

    #[test]
    fn neither_an_upstream_stall_nor_a_pause_is_held_against_a_consumer() {
        assert_eq!(changes(AlertLimits::default(), |_| Reading { lag: 500, ..at(41, 0) }), []);
        let resumed = |second| Reading { is_paused: second < 150, ..at(41, 3) };
        assert_eq!(changes(AlertLimits::default(), resumed), [(160, Some((Stalled, false)))]);
    }

    #[test]
    fn a_long_batch_and_a_replay_are_progress_and_a_retry_is_not() {
        let long = |second| Reading { current: Some(second), ..at(0, 5) };
        assert_eq!(changes(AlertLimits::default(), long), []);
        let replay = |second| Reading { current: Some(second), ..at(1_000, 5) };
        assert_eq!(changes(AlertLimits::default(), replay), []);
        let retried = |second| Reading { current: Some(second), errors: second.min(1), ..at(0, 5) };
        assert_eq!(changes(AlertLimits::default(), retried)[0], (10, Some((Stalled, false))));
    }

    #[test]
    fn retries_that_each_hang_stay_critical() {
        let read = |second| Reading { busy_for: Some(Duration::from_secs(second % 30)), ..at(41, 3) };
        let changes = changes(AlertLimits::default(), read);
        assert_eq!(changes[0], (10, Some((Stuck, false))));
        assert!(changes.iter().all(|(at, it)| it.is_some_and(|it| it.1 == (*at >= 60))), "{changes:?}");
    }

    #[test]
    fn a_lasting_backlog_is_reported_and_a_burst_is_not() {
        let slow = |second| at(100 * second, 50 * second);
        assert_eq!(changes(AlertLimits::default(), slow), [(50, Some((Behind, false)))]);
        let burst = |second: u64| {
            let handled = second.saturating_sub(100).min(25) * 40_000;
            at(handled, if second < 100 { 0 } else { 1_000_000 - handled })
        };
        assert_eq!(changes(AlertLimits::default(), burst), []);
        assert_eq!(changes(AlertLimits::default().lag(100), slow), [(3, Some((Behind, false)))]);
        assert_eq!(changes(AlertLimits::default().lag(1_000_000), slow), []);
    }

    #[test]
    fn failures_count_for_a_minute_and_a_halt_is_critical_at_once() {
        let restarts = |second: u64| Reading { restarts: 7 + second.min(3), ..at(second, 0) };
        assert_eq!(changes(AlertLimits::default(), restarts), [(3, Some((Failing, false))), (65, None)]);
        let errors = |second| Reading { errors: 2 * second, ..at(second, 0) };
        assert_eq!(changes(AlertLimits::default(), errors), [(30, Some((Errors, false)))]);
        let halted = |second| Reading { is_halted: second >= 5, ..at(0, 0) };
        assert_eq!(changes(AlertLimits::default(), halted), [(5, Some((Halted, true)))]);
    }
}
