//! What a running filter has decided about its latest events, so that later stages needn't apply it again.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use disruptor_engine::Sequence;

/// The lower half of a word has two bits for each of these events, and the upper half says which they are.
const EVENTS_PER_WORD: u64 = 16;

/// 128 KiB, for 262,144 events.
const WORDS: u64 = 1 << 14;

const KNOWN: u64 = 0b01;
const PASSED: u64 = 0b10;

/// A cache: whoever misses an event applies the filter itself. It must not outlive its pipeline's open
/// stream, within which a committed sequence names one event.
#[derive(Debug, Default)]
pub(crate) struct Verdicts(OnceLock<Box<[AtomicU64]>>);

struct Place {
    word: usize,
    tag: u64,
    shift: u64,
}

impl Place {
    /// Returns `None` beyond the 2⁵⁰ sequences that a tag can tell apart.
    #[inline]
    fn of(sequence: Sequence) -> Option<Self> {
        let sequence = u64::try_from(sequence).ok()?;
        let group = sequence / EVENTS_PER_WORD;
        let tag = u32::try_from(group / WORDS).ok()?.into();
        Some(Self { word: (group % WORDS) as usize, tag, shift: 2 * (sequence % EVENTS_PER_WORD) })
    }
}

/// The events of one word that have passed several filters.
#[derive(Debug, Default)]
pub(super) struct PassedAll {
    group: Option<(usize, u64)>,
    bits: u64,
}

impl PassedAll {
    /// Whether the event is known to have passed all filters. It looks at them once for each word, so that a
    /// long chain costs little more than a short one. A stage without verdicts is `None`.
    #[inline]
    pub(super) fn has<'a>(
        &mut self,
        sequence: Sequence,
        filters: impl Iterator<Item = Option<&'a Verdicts>>,
    ) -> bool {
        let Some(place) = Place::of(sequence) else { return false };
        if self.group.replace((place.word, place.tag)) != self.group {
            self.bits = filters.fold(u64::MAX, |bits, it| bits & it.map_or(0, |it| it.bits(&place)));
        }
        (self.bits >> place.shift) & PASSED != 0
    }
}

// Relaxed: a word says all about its events, and guards no other data. Racing writers can only lose verdicts.
impl Verdicts {
    #[inline]
    pub(crate) fn record(&self, sequence: Sequence, has_passed: bool) {
        let Some(Place { word, tag, shift }) = Place::of(sequence) else { return };
        let word = &self.0.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect())[word];
        let old = Some(word.load(Ordering::Relaxed)).filter(|old| old >> 32 == tag).unwrap_or(tag << 32);
        word.store(old | (if has_passed { KNOWN | PASSED } else { KNOWN }) << shift, Ordering::Relaxed);
    }

    /// Returns whether the event has passed, if that is known.
    #[inline]
    pub(crate) fn get(&self, sequence: Sequence) -> Option<bool> {
        let place = Place::of(sequence)?;
        let bits = self.bits(&place) >> place.shift;
        (bits & KNOWN != 0).then_some(bits & PASSED != 0)
    }

    /// Returns the word of this place, or 0 if other events have it.
    #[inline]
    fn bits(&self, place: &Place) -> u64 {
        let word = self.0.get().map_or(0, |words| words[place.word].load(Ordering::Relaxed));
        if word >> 32 == place.tag { word } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_is_right_or_unknown() {
        let verdicts = Verdicts::default();
        let lap = (WORDS * EVENTS_PER_WORD) as Sequence;
        assert_eq!(verdicts.get(0), None);
        (0..40).filter(|it| *it != 7).for_each(|sequence| verdicts.record(sequence, sequence % 3 == 0));
        verdicts.record(lap + 17, true);
        verdicts.record(1 << 50, false);
        for sequence in 0..41 {
            let is_known = !matches!(sequence, 7 | 16..32 | 40);
            assert_eq!(verdicts.get(sequence), is_known.then_some(sequence % 3 == 0), "{sequence}");
        }
        assert_eq!(
            [lap, lap + 16, lap + 17, 1 << 50].map(|it| verdicts.get(it)),
            [None, None, Some(true), None]
        );
    }

    #[test]
    fn an_event_has_passed_a_chain_only_if_each_filter_says_so() {
        let lap = (WORDS * EVENTS_PER_WORD) as Sequence;
        let filters = [2, 3].map(|divisor| {
            let verdicts = Verdicts::default();
            (0..40).for_each(|sequence| verdicts.record(sequence, sequence % divisor == 0));
            verdicts
        });
        let mut passed = PassedAll::default();
        let events = (0..50).chain([0, lap, 6]).filter(|it| passed.has(*it, filters.iter().map(Some)));
        assert_eq!(Vec::from_iter(events), [0, 6, 12, 18, 24, 30, 36, 0, 6]);
        assert!(!PassedAll::default().has(0, [Some(&filters[0]), None].into_iter()));
    }
}
