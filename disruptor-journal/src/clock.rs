//! The time for retention, which a jump of the system's clock must not make erase events early.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

/// The system's clock and the monotonic one can't be read at the same moment.
const MAX_READING_GAP: Duration = Duration::from_secs(1);

static START: LazyLock<(SystemTime, Instant)> = LazyLock::new(|| (SystemTime::now(), Instant::now()));

/// The present by the system's clock, and by that clock if it had never jumped. Either may be the right one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) system: SystemTime,
    steady: SystemTime,
}

impl Now {
    pub(crate) fn read() -> Self {
        let (system, steady) = (SystemTime::now(), START.0 + START.1.elapsed());
        let gap = system.duration_since(steady).unwrap_or_else(|error| error.duration());
        Self { system, steady: if gap < MAX_READING_GAP { system } else { steady } }
    }

    /// For the end of an age.
    pub(crate) fn earliest(self) -> SystemTime {
        self.system.min(self.steady)
    }

    /// For the beginning of an age.
    pub(crate) fn latest(self) -> SystemTime {
        self.system.max(self.steady)
    }
}

/// Returns how long it takes until `expiry` has come by the clock of retention, or `None` if it has.
#[doc(hidden)]
#[must_use]
pub fn time_until(expiry: SystemTime) -> Option<Duration> {
    expiry.duration_since(Now::read().earliest()).ok()
}
