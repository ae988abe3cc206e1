//! The clock that gives events their times. All times are nanoseconds since 1970.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use super::{Stream, StreamCore};
use crate::envelope::nanos;
use crate::lock::lock;

/// A smaller step of the system's clock isn't a jump.
const MAX_STEP_NANOS: u64 = 250_000_000;

/// A jump ahead is believed once it has lasted this long. A cluster replaces its leader sooner.
const PROBATION: Duration = Duration::from_secs(60);

/// While it is ahead of the system's clock, the time loses one part in this many.
const SLEW_DIVISOR: u64 = 12;

/// Follows the system's clock, but keeps its pace when that one jumps.
#[derive(Debug)]
pub struct SteadyClock {
    /// When the clocks last agreed, or 0 if they don't.
    agreed_at: AtomicU64,
    reading: Mutex<Reading>,
}

#[derive(Debug)]
struct Reading {
    time: u64,
    at: Instant,
    behind_since: Option<Instant>,
}

impl Reading {
    fn advance(&mut self, at: Instant, system: u64) -> u64 {
        let elapsed = at.duration_since(std::mem::replace(&mut self.at, at)).as_nanos() as u64;
        self.time = self.time.saturating_add(elapsed);
        let behind_since = self.behind_since.take().unwrap_or(at);
        if self.time > system.saturating_add(MAX_STEP_NANOS) {
            self.time = (self.time - elapsed / SLEW_DIVISOR).max(system);
        } else if system > self.time.saturating_add(MAX_STEP_NANOS) && at - behind_since < PROBATION {
            self.behind_since = Some(behind_since);
        } else {
            self.time = system;
        }
        self.time
    }
}

impl Default for SteadyClock {
    fn default() -> Self {
        let reading = Reading { time: nanos(SystemTime::now()), at: Instant::now(), behind_since: None };
        Self { agreed_at: AtomicU64::new(0), reading: Mutex::new(reading) }
    }
}

impl SteadyClock {
    /// Returns the time.
    #[inline]
    pub fn now(&self) -> u64 {
        let system = nanos(SystemTime::now());
        // Relaxed: it guards no data.
        let is_trusted = system.wrapping_sub(self.agreed_at.load(Ordering::Relaxed)) < MAX_STEP_NANOS / 2;
        if is_trusted { system } else { self.compare(&mut lock(&self.reading)) }
    }

    /// Continues from the system's clock, or from `earliest` if that is later.
    pub fn restart(&self, earliest: u64) {
        let reading = &mut *lock(&self.reading);
        let time = nanos(SystemTime::now()).max(earliest);
        *reading = Reading { time, at: Instant::now(), behind_since: None };
        self.compare(reading);
    }

    #[cold]
    fn compare(&self, reading: &mut Reading) -> u64 {
        let (at, system) = (Instant::now(), nanos(SystemTime::now()));
        let time = reading.advance(at, system);
        // Relaxed: as in `now`.
        self.agreed_at.store(if time == system { system } else { 0 }, Ordering::Relaxed);
        time
    }
}

impl StreamCore {
    #[inline]
    pub(super) fn now(&self) -> u64 {
        self.clock.get().map_or_else(|| nanos(SystemTime::now()), |clock| clock.now())
    }
}

impl Stream {
    /// Returns a clock that from now on gives this stream's events their times.
    #[doc(hidden)]
    #[must_use]
    pub fn steady_clock(&self) -> &Arc<SteadyClock> {
        self.core.clock.get_or_init(Arc::default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const START: u64 = 1_000_000;

    /// Returns the seconds that the clock has advanced at each reading, which is the seconds since the start,
    /// and how far the system's clock is off.
    fn seconds<const N: usize>(readings: [(u64, i64); N]) -> [u64; N] {
        let at = Instant::now();
        let mut reading = Reading { time: START * SECOND, at, behind_since: None };
        readings.map(|(second, error)| {
            let system = (START + second).strict_add_signed(error) * SECOND;
            reading.advance(at + Duration::from_secs(second), system) / SECOND - START
        })
    }

    #[test]
    fn a_jump_ahead_counts_only_if_it_lasts() {
        assert_eq!(
            seconds([(1, 900), (59, 900), (60, 0), (70, 900), (129, 900), (130, 900)]),
            [1, 59, 60, 70, 129, 1_030]
        );
    }

    #[test]
    fn after_a_jump_back_the_time_goes_on_until_the_clocks_meet() {
        assert_eq!(seconds([(12, -100), (600, -100), (1_200, -100), (1_212, -100)]), [11, 550, 1_100, 1_112]);
    }
}
