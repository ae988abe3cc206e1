//! Measures elapsed time, CPU time, and the load from other processes.

use std::fs;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::Outcome;

/// The result of a measure.
#[derive(Clone, Copy)]
pub struct Figure {
    /// The value in M events/s, unless the measurement's name gives another unit.
    pub value: f64,
    /// The CPU time of each event or step, in nanoseconds. It includes all threads of this process, and the
    /// OS's work for them.
    pub processor: f64,
}

/// A running clock.
pub struct Meter {
    begun: Instant,
    processor: Duration,
}

/// Returns the CPU time that this process has used.
fn processor() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

impl Meter {
    /// Starts a clock.
    pub fn start() -> Self {
        Self { begun: Instant::now(), processor: processor() }
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Returns the rate of `events` events, in M events/s.
    pub fn rate(&self, events: u64) -> Figure {
        self.figure(events, events as f64 / self.elapsed().as_secs_f64() / 1e6)
    }

    /// Returns the time of one of `steps` steps, in microseconds.
    pub fn microseconds(&self, steps: u64) -> Figure {
        self.figure(steps, self.elapsed().as_secs_f64() * 1e6 / steps as f64)
    }

    /// Returns the time of a single step, in milliseconds.
    pub fn milliseconds(&self) -> Figure {
        self.figure(1, self.elapsed().as_secs_f64() * 1e3)
    }

    fn figure(&self, steps: u64, value: f64) -> Figure {
        Figure { value, processor: (processor() - self.processor).as_nanos() as f64 / steps as f64 }
    }
}

/// The CPU time that was used up to a moment.
pub struct Processors {
    at: Instant,
    /// The time of all processes, in ticks.
    busy: u64,
    own: Duration,
}

impl Processors {
    /// Reads the times up to now.
    pub fn now() -> Outcome<Self> {
        let all = fs::read_to_string("/proc/stat")?;
        let all: Vec<u64> = all
            .lines()
            .next()
            .unwrap_or_default()
            .split(' ')
            .filter_map(|ticks| ticks.parse().ok())
            .collect();
        // The fields are user, nice, system, idle, iowait, irq and softirq.
        let busy = all.iter().take(3).chain(all.iter().skip(5).take(2)).sum();
        Ok(Self { at: Instant::now(), busy, own: processor() })
    }

    /// Returns the share of total CPU time that other processes have used since this reading, from 0 to 1.
    pub fn others(&self) -> Outcome<f64> {
        let now = Self::now()?;
        let busy = (now.busy - self.busy) as f64 / 100.0;
        let others = (busy - (now.own - self.own).as_secs_f64()).max(0.0);
        let processors = std::thread::available_parallelism()?.get() as f64;
        Ok(others / (now.at - self.at).as_secs_f64() / processors)
    }
}
