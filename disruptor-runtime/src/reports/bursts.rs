//! Rate-limits the reports about a stage's errors. The longer a burst of errors lasts, the less often its
//! errors are reported.

use std::time::{Duration, Instant};

use super::has_doubled;
use crate::sync::PoisonError;
use crate::sync::process::Mutex;

/// After this time without errors, the next error of a stage is reported again.
const QUIET_PERIOD: Duration = Duration::from_secs(60);

/// The current bursts of errors, for each stage and kind.
#[derive(Debug, Default)]
pub(super) struct Bursts(Mutex<Vec<Burst>>);

#[derive(Debug)]
struct Burst {
    stage: &'static str,
    kind: Kind,
    errors: u64,
    /// How many events or batches were counted since the last report.
    unreported: u64,
    last: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Skipped,
    Withheld,
    Rewound,
}

impl Bursts {
    /// Counts an error that concerns `amount` events or batches. If the error must be reported, returns their
    /// number since the last report.
    pub(super) fn count(&self, stage: &'static str, kind: Kind, amount: u64, now: Instant) -> Option<u64> {
        let mut bursts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        bursts.retain(|burst| now.saturating_duration_since(burst.last) < QUIET_PERIOD);
        let known = bursts.iter().position(|burst| (burst.stage, burst.kind) == (stage, kind));
        let at = known.unwrap_or_else(|| {
            bursts.push(Burst { stage, kind, errors: 0, unreported: 0, last: now });
            bursts.len() - 1
        });
        let burst = &mut bursts[at];
        burst.errors += 1;
        burst.unreported += amount;
        burst.last = now;
        has_doubled(burst.errors - 1, burst.errors).then(|| std::mem::take(&mut burst.unreported))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_of_errors_is_reported_less_and_less_often() {
        let (bursts, now) = (Bursts::default(), Instant::now());
        let reported: Vec<_> =
            (0..1_000).filter_map(|_| bursts.count("work", Kind::Skipped, 3, now)).collect();
        assert_eq!(reported, [3, 3, 6, 12, 24, 48, 96, 192, 384, 768]);
        assert_eq!(bursts.count("other", Kind::Skipped, 1, now), Some(1), "each stage has its own");
        assert_eq!(bursts.count("work", Kind::Rewound, 1, now), Some(1), "and so has each kind");
    }

    #[test]
    fn first_error_after_a_quiet_time_is_reported() {
        let (bursts, now) = (Bursts::default(), Instant::now());
        let at = |seconds| bursts.count("work", Kind::Skipped, 1, now + Duration::from_secs(seconds));
        assert_eq!([at(0), at(1), at(2), at(61), at(122)], [Some(1), Some(1), None, Some(2), Some(1)]);
    }
}
