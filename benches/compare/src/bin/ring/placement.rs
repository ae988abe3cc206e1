//! Repeats runs during which the hypervisor has moved the machine's cores.
//!
//! Two virtual cores may share a cache at one moment, and be on different dies the next, where moving a cache
//! line takes six times as long. The hypervisor moves only cores that idle, so this module sleeps between its
//! measurements.

use std::thread;
use std::time::{Duration, Instant};

use crate::line;

/// Latencies that differ by less than this factor belong to the same placement.
const SAME_PLACEMENT_FACTOR: f64 = 1.5;
/// The samples span half a minute, because the cores may keep one placement for ten seconds.
const SAMPLES: usize = 60;
/// A placement with fewer samples is too rare to wait for.
const MIN_SAMPLES: usize = SAMPLES / 10;
const IDLE_TIME: Duration = Duration::from_millis(450);
const MAX_WAIT_TIME: Duration = Duration::from_secs(20);
const MAX_ATTEMPTS: u32 = 4;

/// The closest placement that occurs often.
pub(crate) struct Placement {
    /// From core to core.
    pub(crate) nanos: f64,
}

impl Placement {
    /// Returns `None` if there is only one core, or no placement is frequent.
    pub(crate) fn find() -> Option<Self> {
        let sample = |_| line::latency().inspect(|_| thread::sleep(IDLE_TIME));
        let mut samples = (0..SAMPLES).map(sample).collect::<Option<Vec<_>>>()?;
        samples.sort_by(f64::total_cmp);
        (0..SAMPLES).find_map(|first| {
            let count = samples[first..].partition_point(|it| *it < samples[first] * SAME_PLACEMENT_FACTOR);
            (count >= MIN_SAMPLES).then(|| Self { nanos: samples[first + count / 2] })
        })
    }

    fn holds(&self) -> bool {
        line::latency().is_some_and(|it| (it / self.nanos).max(self.nanos / it) < SAME_PLACEMENT_FACTOR)
    }

    /// Calls `run` with the cores in this placement, if possible. A run without a result isn't repeated.
    pub(crate) fn run<T, E>(&self, mut run: impl FnMut() -> Result<Option<T>, E>) -> Result<Option<T>, E> {
        for _ in 1..MAX_ATTEMPTS {
            let begun = Instant::now();
            while !self.holds() && begun.elapsed() < MAX_WAIT_TIME {
                thread::sleep(IDLE_TIME);
            }
            let result = run()?;
            if result.is_none() || self.holds() {
                return Ok(result);
            }
        }
        run()
    }
}
