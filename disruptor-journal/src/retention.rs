//! Which segments are kept.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::Sequence;

use crate::clock::Now;
use crate::storage::BLOCK;

/// How much of a journal is kept. Retention removes whole segments, oldest first, but never the current
/// segment. The file of a removed segment is recycled, unless it has expired by age, or has another name or
/// a reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// Everything.
    #[default]
    All,
    /// Keeps the events that the oldest retained snapshot does not cover. If there is no snapshot, keeps all
    /// events.
    Snapshot,
    /// Keeps at most this many bytes of segments, unless the current and the previous segment alone exceed
    /// the limit while the disk has room. A segment has an eighth of the limit, and at least 1 MiB. This may
    /// remove events that no snapshot covers.
    Size(u64),
    /// Keeps the events that are younger than this age. This may remove events that no snapshot covers.
    /// A [closure stage](crate::Journal::stage) applies it by itself, and a handler after its batches and when
    /// its wait times out. Otherwise call [`Journal::apply_retention`](crate::Journal::apply_retention).
    Age(Duration),
}

/// Retention by size doesn't make segments smaller than this, so that several frames fit into each.
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// How often a busy stage applies the retention by age. A turn may begin a segment, which takes syncs.
const TURNS_PER_AGE: u32 = 10;
const MIN_TURN_INTERVAL: Duration = Duration::from_millis(10);

/// A full segment, to which no more frames are written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SealedSegment {
    pub(crate) id: u64,
    pub(crate) size: u64,
    /// The sequence after its last event.
    pub(crate) end: Sequence,
    /// The time of its newest event, or a little later.
    pub(crate) ended: SystemTime,
    /// When this process first saw it sealed. It is at least that old, whatever the clock says.
    pub(crate) seen: Instant,
}

impl SealedSegment {
    /// Returns how long the segment is still kept, or `None` if it has expired.
    fn time_left(&self, age: Duration, now: SystemTime) -> Option<Duration> {
        age.checked_sub(now.duration_since(self.ended).unwrap_or_default().max(self.seen.elapsed()))
    }
}

/// Decides when the current segment is sealed early, so that its events can expire.
#[derive(Debug)]
pub(crate) struct Expiry {
    age: Duration,
    /// The segment's events at the last check.
    events: Range<Sequence>,
    /// When the first and the last of these events were first seen.
    noticed: (SystemTime, SystemTime),
    /// When a stage last applied the retention after a batch.
    last_turn: Option<Instant>,
    /// The latest time of an event, if events are [dated](crate::Journal::date_next).
    pub(crate) newest: Option<SystemTime>,
    /// Dated events from this time on belong in another segment.
    period_end: Option<SystemTime>,
    /// While the clock is set back, the events that it has dated count as at least this new.
    earliest_date: SystemTime,
}

impl Expiry {
    /// Returns `None` unless events expire. The journal was opened with the `current` segment, whose first
    /// event is `first`.
    pub(crate) fn new(retention: Retention, current: &SealedSegment, first: Sequence) -> Option<Self> {
        let Retention::Age(age) = retention else { return None };
        // We don't know when the segment's first event was written. Assume the earliest possible time, so
        // that restarts don't delay the segment's expiry.
        let noticed = (SystemTime::UNIX_EPOCH, current.ended);
        Some(Self {
            age,
            events: first..current.end,
            noticed,
            last_turn: None,
            newest: None,
            period_end: None,
            earliest_date: SystemTime::UNIX_EPOCH,
        })
    }

    pub(crate) fn turn_interval(&self) -> Duration {
        (self.age / TURNS_PER_AGE).max(MIN_TURN_INTERVAL)
    }

    /// Whether a stage should apply the retention now.
    pub(crate) fn take_turn(&mut self) -> bool {
        let is_due = self.last_turn.is_none_or(|last| last.elapsed() >= self.turn_interval());
        if is_due {
            self.last_turn = Some(Instant::now());
        }
        is_due
    }

    /// Notes the time of the next event. Returns true if that event belongs in another segment than the
    /// previous one, because the older events would otherwise have to wait for its expiry.
    #[inline]
    pub(crate) fn date(&mut self, time: SystemTime, begins_batch: bool, is_joined: bool) -> bool {
        if begins_batch {
            let now = Now::read();
            self.earliest_date =
                if now.system < now.latest() { now.latest() } else { SystemTime::UNIX_EPOCH };
        }
        let time = time.max(self.earliest_date);
        // The events that the journal was opened with have the time of their file.
        let undated = || if self.events.is_empty() { time } else { self.noticed.1 };
        self.newest = Some(self.newest.unwrap_or_else(undated).max(time));
        if is_joined || self.period_end.is_some_and(|end| time < end) {
            return false;
        }
        // Expired events share a segment, and so do those from the future. That bounds the segments' number.
        let (now, quarter) = (Now::read().latest(), self.age / 4);
        let expired = now.checked_sub(self.age).unwrap_or(SystemTime::UNIX_EPOCH);
        let end = time.min(now).checked_add(quarter).map(|end| end.max(expired));
        std::mem::replace(&mut self.period_end, end).is_some() && time <= now
    }

    /// Returns when the current segment must be sealed, if it has events.
    fn seal_due(&self) -> Option<SystemTime> {
        let by_arrival = self.noticed.0.checked_add(self.age / 4);
        by_arrival.into_iter().chain(self.period_end).min().filter(|_| !self.events.is_empty())
    }

    /// Checks the events of the current segment. If it is time to seal the segment, returns when the last
    /// event was written, or a slightly later time.
    pub(crate) fn is_due(&mut self, events: Range<Sequence>, now: SystemTime) -> Option<SystemTime> {
        if events.start != self.events.start || self.events.is_empty() {
            self.noticed = (now, now);
        } else if events.end != self.events.end {
            self.noticed.1 = now;
        }
        self.events = events;
        let was_clock_ahead = now < self.noticed.0;
        self.seal_due().filter(|due| *due <= now || was_clock_ahead).map(|_| self.noticed.1)
    }

    /// Returns when the last event of the current segment was written, if these are still its events.
    pub(crate) fn last_written(&self, events: &Range<Sequence>) -> Option<SystemTime> {
        (self.events == *events && !events.is_empty()).then_some(self.noticed.1)
    }

    /// Whether the current segment has these events, and all of them have expired.
    pub(crate) fn has_expired(&self, events: &Range<Sequence>, now: SystemTime) -> bool {
        self.last_written(events).is_some_and(|last| now.duration_since(last).is_ok_and(|age| age > self.age))
    }

    /// Returns the next time at which retention must run, assuming that nothing more is written. That is
    /// either when the current segment must be sealed, or when the `oldest` segment expires.
    pub(crate) fn next_due(&self, oldest: Option<&SealedSegment>) -> Option<SystemTime> {
        let now = Now::read();
        let until_sealed = self.seal_due().map(|due| due.duration_since(now.latest()).unwrap_or_default());
        let until_expired = oldest.map(|it| it.time_left(self.age, now.earliest()).unwrap_or_default());
        now.system.checked_add(until_sealed.into_iter().chain(until_expired).min()?.min(self.age))
    }
}

impl Retention {
    /// Whether a segment alone exceeds a size limit. That happens after a large batch, or a lowered limit.
    pub(crate) fn is_exceeded_by(self, segment_bytes: u64) -> bool {
        matches!(self, Self::Size(most) if segment_bytes > most.max(MIN_SEGMENT_BYTES))
    }

    /// Returns how large a new segment may be, in a journal that has `total` bytes. Retention removes whole
    /// segments, so they must be small compared to a size limit. While readers hold retention back, segments
    /// grow with the journal, so that their number stays low.
    pub(crate) fn segment_bytes(self, total: u64) -> u64 {
        let Self::Size(most) = self else { return u64::MAX };
        (most / 8).max(total / 16).max(MIN_SEGMENT_BYTES) / BLOCK as u64 * BLOCK as u64
    }

    /// Returns how many of these segments to remove, starting with the oldest. `rest` is the size in bytes of
    /// the segments that follow them.
    pub(crate) fn surplus(
        self,
        full: &[SealedSegment],
        rest: u64,
        oldest_snapshot: Option<Sequence>,
        now: SystemTime,
    ) -> usize {
        match self {
            Self::All => 0,
            Self::Snapshot => {
                let covered = oldest_snapshot.unwrap_or(0);
                full.iter().take_while(|segment| segment.end <= covered).count()
            }
            Self::Size(most) => {
                let mut total = rest + full.iter().map(|segment| segment.size).sum::<u64>();
                let mut surplus = 0;
                for segment in full {
                    if total <= most {
                        break;
                    }
                    total -= segment.size;
                    surplus += 1;
                }
                surplus
            }
            Self::Age(most) => {
                full.iter().take_while(|segment| segment.time_left(most, now).is_none()).count()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn full() -> Vec<SealedSegment> {
        let begun = SystemTime::UNIX_EPOCH;
        (1..=4)
            .map(|id| SealedSegment {
                id,
                size: 100,
                end: id as Sequence * 10,
                ended: begun + SECOND * id as u32,
                seen: Instant::now(),
            })
            .collect()
    }

    fn surplus(retention: Retention, snapshot: Option<Sequence>) -> usize {
        retention.surplus(&full(), 150, snapshot, SystemTime::UNIX_EPOCH + SECOND * 5)
    }

    #[test]
    fn a_segment_is_sealed_a_quarter_of_the_age_after_its_first_event() {
        let at = |seconds| SystemTime::UNIX_EPOCH + SECOND * seconds;
        let opened = |end| SealedSegment { id: 1, size: 100, end, ended: at(50), seen: Instant::now() };
        let mut expiry = Expiry::new(Retention::Age(SECOND * 40), &opened(5), 5).expect("events expire");
        assert_eq!(expiry.is_due(5..5, at(900)), None, "it has no event");
        assert_eq!(expiry.is_due(5..6, at(1_000)), None);
        assert_eq!(expiry.is_due(5..9, at(1_004)), None);
        assert_eq!(expiry.is_due(5..9, at(1_010)), Some(at(1_004)));
        assert_eq!(expiry.is_due(9..10, at(1_019)), None, "it is another segment");

        let mut restarted = Expiry::new(Retention::Age(SECOND * 40), &opened(7), 5).expect("events expire");
        assert_eq!(restarted.is_due(5..7, at(51)), Some(at(50)));
    }

    #[test]
    fn a_segment_from_a_clock_that_was_ahead_ages_at_the_normal_pace() {
        let ahead = SealedSegment { ended: SystemTime::now() + SECOND * 86_400, ..full()[0] };
        let surplus = |age| Retention::Age(age).surplus(&[ahead], 0, None, SystemTime::now());
        std::thread::sleep(SECOND / 100);
        assert_eq!((surplus(SECOND / 200), surplus(SECOND * 3_600)), (1, 0));
    }

    #[test]
    fn events_of_any_times_begin_few_segments() {
        let (now, hour) = (SystemTime::now(), SECOND * 3_600);
        let opened = SealedSegment { end: 0, ..full()[0] };
        let mut expiry = Expiry::new(Retention::Age(hour * 40), &opened, 0).expect("events expire");
        let times = (0..2_000).map(|hours| now - hour * 1_000 + hour * hours);
        assert_eq!(times.filter(|time| expiry.date(*time, false, false)).count(), 4);
    }

    #[test]
    fn whole_segments_go_from_the_start() {
        assert_eq!(surplus(Retention::All, Some(40)), 0);
        assert_eq!(surplus(Retention::Snapshot, None), 0);
        assert_eq!(surplus(Retention::Snapshot, Some(29)), 2);
        assert_eq!(surplus(Retention::Snapshot, Some(30)), 3);
        assert_eq!(surplus(Retention::Size(550), None), 0);
        assert_eq!(surplus(Retention::Size(449), None), 2);
        assert_eq!(surplus(Retention::Size(0), None), 4);
        assert_eq!(surplus(Retention::Age(SECOND * 3), None), 1);
        assert_eq!(surplus(Retention::Age(SECOND * 9), None), 0);
    }
}
