//! Measures what the threads of this process and of its child processes have done so far.

use std::fs;
use std::path::Path;
use std::time::Duration;

/// The minimum rate at which a timeout's clock advances, so that a hung test still times out on a busy
/// machine.
const MIN_SPEED: f64 = 0.05;

/// Sums over all living threads.
#[derive(Clone, Copy, Default)]
pub(crate) struct Activity {
    /// The time on a processor.
    ran: Duration,
    /// The time spent in the run queue.
    queued: Duration,
    /// Whether a thread waits for a disk.
    waits_for_disk: bool,
    /// True if the OS doesn't provide these statistics.
    unknown: bool,
}

impl Activity {
    pub(crate) fn now() -> Self {
        let mut sum = Self::default();
        // Only Linux has these files: `proc_pid_schedstat(5)`, `proc_pid_stat(5)`.
        sum.unknown = !sum.add_process(Path::new("/proc/self"));
        sum
    }

    /// Adds the threads of a process and of its children. Returns false if the OS has no statistics for them.
    fn add_process(&mut self, process: &Path) -> bool {
        let Ok(threads) = fs::read_dir(process.join("task")) else { return false };
        let mut known = false;
        for thread in threads.filter_map(Result::ok) {
            let read = |file: &str| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
            let schedstat = read("schedstat");
            let mut times = schedstat.split_whitespace().map_while(|nanos| nanos.parse().ok());
            if let (Some(ran), Some(queued)) = (times.next(), times.next()) {
                self.ran += Duration::from_nanos(ran);
                self.queued += Duration::from_nanos(queued);
                known = true;
            }
            // The state follows the name, which is in parentheses and may itself contain parentheses.
            self.waits_for_disk |= read("stat").rsplit(')').next().is_some_and(|rest| rest.starts_with(" D"));
            for child in read("children").split_whitespace() {
                self.add_process(&Path::new("/proc").join(child));
            }
        }
        known
    }

    /// Returns the fraction of the time since `before` in which the threads could make progress.
    pub(crate) fn share_of(&self, passed: Duration, before: &Self) -> Duration {
        if self.waits_for_disk || self.unknown {
            return passed.mul_f64(MIN_SPEED);
        }
        // The sums can decrease, because they no longer include threads that have exited.
        let ran = self.ran.saturating_sub(before.ran).as_secs_f64();
        let queued = self.queued.saturating_sub(before.queued).as_secs_f64();
        // Divide by at least 10% of the elapsed time. If all threads are asleep, a short wait in the run
        // queue would otherwise look like an overloaded machine.
        let asleep = 0.1 * passed.as_secs_f64();
        passed.mul_f64((1.0 - queued / (ran + queued).max(asleep)).max(MIN_SPEED))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn share(ran: u64, queued: u64) -> u128 {
        let now = Activity {
            ran: Duration::from_millis(ran),
            queued: Duration::from_millis(queued),
            ..Activity::default()
        };
        now.share_of(SECOND, &Activity::default()).as_millis()
    }

    #[test]
    fn time_spent_running_or_asleep_counts() {
        assert_eq!([share(0, 0), share(2_000, 0), share(1, 1)], [1_000, 1_000, 990]);
    }

    #[test]
    fn time_in_the_processor_queue_hardly_counts() {
        assert_eq!([share(500, 500), share(200, 1_800), share(0, 2_000)], [500, 100, 50]);
    }

    #[test]
    fn time_spent_waiting_for_a_disk_hardly_counts() {
        let now = Activity { waits_for_disk: true, ..Activity::default() };
        assert_eq!(now.share_of(SECOND, &Activity::default()).as_millis(), 50);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_processor_time_of_this_process_is_measured() {
        let before = Activity::now();
        assert!((0..1_000).any(|_| Activity::now().ran > before.ran), "the kernel counts a thread's time");
    }
}
