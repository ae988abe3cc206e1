//! Compares this server's clock with those of the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use super::Raft;
use super::requests::Request;
use crate::util::lock;

/// Clocks that are closer than this agree.
const MAX_GAP: Duration = Duration::from_secs(10);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const READING_INTERVAL: Duration = Duration::from_secs(5);

/// An absent server still counts for this long, so that two others can tell which of them is wrong.
const READING_LIFETIME: Duration = Duration::from_secs(600);

pub(super) struct Clocks {
    raft: Weak<Raft>,
    /// The last reading of each other server's clock. They age by the monotonic clock, so that a jump of this
    /// server's clock shows at once.
    readings: Mutex<BTreeMap<String, (SystemTime, Instant)>>,
}

/// How this server's clock compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Right,
    /// A majority agrees on another time. Or none agrees, and this clock is ahead of all others, so that its
    /// retention would do the most harm.
    Wrong,
    /// No majority agrees, and another clock is later.
    Disputed,
}

impl Clocks {
    pub(super) fn new(raft: &Arc<Raft>) -> Self {
        Self { raft: Arc::downgrade(raft), readings: Mutex::default() }
    }

    fn verdict(&self) -> Verdict {
        let readings = lock(&self.readings);
        let others = readings.values().filter_map(|(time, at)| time.checked_add(at.elapsed()));
        judge(SystemTime::now(), &others.collect::<Vec<_>>())
    }

    /// Returns why this server must not lead.
    pub(super) fn problem(&self) -> Option<String> {
        (self.verdict() == Verdict::Wrong)
            .then(|| "its clock is far from those of the other servers".to_owned())
    }

    pub(super) fn warning(&self) -> Option<String> {
        Some(match self.verdict() {
            Verdict::Right => return None,
            Verdict::Wrong => format!(
                "this server's clock is more than {MAX_GAP:?} from those of the others, so it leads nothing; set \
                 the clock"
            ),
            Verdict::Disputed => format!("the servers' clocks are more than {MAX_GAP:?} apart; set them"),
        })
    }

    /// Reads the clocks of the servers that have only just connected.
    pub(super) fn read_missing(&self) {
        self.read_older_than(READING_LIFETIME);
    }

    /// Reads the clocks whose readings are old.
    pub(super) fn read(&self) {
        self.read_older_than(READING_INTERVAL);
    }

    fn read_older_than(&self, age: Duration) {
        let Some(raft) = self.raft.upgrade() else { return };
        lock(&self.readings).retain(|_, (_, at)| at.elapsed() < READING_LIFETIME);
        for server in raft.connected_nodes() {
            if server == raft.name()
                || lock(&self.readings).get(&server).is_some_and(|(_, at)| at.elapsed() < age)
            {
                continue;
            }
            let asked_at = Instant::now();
            if let Ok(time) = Request::Clock.ask(&raft, &server, REQUEST_TIMEOUT)
                // This process may have been stopped meanwhile.
                && asked_at.elapsed() < REQUEST_TIMEOUT
            {
                lock(&self.readings).insert(server, (time, asked_at));
            }
        }
    }
}

fn judge(own: SystemTime, others: &[SystemTime]) -> Verdict {
    let has_majority = |time: &SystemTime| {
        let agrees =
            |other: &&SystemTime| time.duration_since(**other).unwrap_or_else(|it| it.duration()) < MAX_GAP;
        2 * others.iter().chain([&own]).filter(agrees).count() > others.len() + 1
    };
    if has_majority(&own) {
        Verdict::Right
    } else if others.iter().any(has_majority) || others.iter().all(|other| *other < own) {
        Verdict::Wrong
    } else {
        Verdict::Disputed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_wrong_against_a_majority_or_else_if_it_is_the_latest() {
        let at = |seconds: &u64| SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds);
        for (others, verdict) in [
            (&[][..], Verdict::Right),
            (&[105, 900], Verdict::Right),
            (&[900, 905], Verdict::Wrong),
            (&[100, 0, 1, 2], Verdict::Wrong),
            (&[0], Verdict::Wrong),
            (&[900], Verdict::Disputed),
            (&[0, 900], Verdict::Disputed),
        ] {
            assert_eq!(judge(at(&100), &others.iter().map(at).collect::<Vec<_>>()), verdict, "{others:?}");
        }
    }
}
