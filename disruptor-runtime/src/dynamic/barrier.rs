//! The barriers of stages in a pipeline that is built at run time: lists of progress words. A list changes
//! when a poller in it is released.

use super::memory::Dynamic;
use crate::Sequence;
use crate::barrier::{Barrier, Head, Visit, has_progress};
use crate::memory::{AnyMemory, Memory};
use crate::progress::{self, END, HOLES};
use crate::publication::Publication;
use crate::sync::{Ordering, lock};

/// The barrier of the stage whose progress word is `own`.
#[derive(Clone, Debug)]
pub struct Upstreams {
    own: usize,
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    /// The producers.
    Head(Head, GapFlag),
    /// Other stages, at least one.
    Words(Vec<Seen>),
}

/// A stage's word, and the value last seen there.
#[derive(Clone, Debug)]
struct Seen {
    word: usize,
    value: i64,
}

/// Tells downstream stages to check for gaps (aborted claims). It keeps the `HOLES` flag set for one lap of
/// the ring after the last gap. Declared stages use `Place::note_gaps` instead, but that method works only
/// for stages that always wait directly for the producers.
#[derive(Clone, Debug, Default)]
struct GapFlag {
    flag: i64,
    until: Sequence,
}

impl Upstreams {
    /// Creates the barrier of the stage with the word `own`. It waits for the stages with these words, or for
    /// the producers if there are none.
    pub(super) fn new(own: usize, words: &[usize]) -> Self {
        Self { own, source: Source::of(words, GapFlag::default()) }
    }

    /// True if the stage must end because it is being removed.
    #[inline(always)]
    fn is_leaving<E: Send + Sync, P: Publication>(&self, memory: &Dynamic<E, P>) -> bool {
        memory.is_leaving(self.own)
    }

    /// Replaces each released poller with its upstreams. Returns false if no poller was released.
    #[cold]
    fn skip_released<E: Send + Sync, P: Publication>(
        &mut self,
        memory: &Dynamic<E, P>,
        next: Sequence,
    ) -> bool {
        let Source::Words(seen) = &self.source else { return false };
        let mut words = Vec::new();
        let mut forwarded = false;
        for Seen { word, value } in seen {
            let released = if value & END == 0 { None } else { lock(&memory.removal(*word).forward).clone() };
            match released {
                Some(forward) => {
                    words.extend(forward.words);
                    forwarded = true;
                }
                None => words.push(*word),
            }
        }
        if forwarded {
            words.sort_unstable();
            words.dedup();
            // If this stage now waits directly for the producers, it must check for gaps itself. The released
            // poller may have passed gaps that downstream stages haven't reached yet, and this stage doesn't
            // know where they are. It therefore sets the `HOLES` flag for one full lap of the ring.
            let gaps = GapFlag { flag: HOLES, until: next + memory.ring() as i64 };
            self.source = Source::of(&words, gaps);
        }
        forwarded
    }
}

impl Source {
    fn of(words: &[usize], gaps: GapFlag) -> Self {
        if words.is_empty() {
            return Self::Head(Head::default(), gaps);
        }
        Self::Words(words.iter().map(|&word| Seen { word, value: 0 }).collect())
    }
}

impl GapFlag {
    /// Returns the producers' word, with [`HOLES`] if downstream stages must check for gaps.
    #[inline(always)]
    fn add_to(&mut self, word: i64, next: Sequence, ring: usize) -> i64 {
        if word & HOLES != 0 {
            self.flag = HOLES;
            self.until = progress::count(word) + ring as i64;
        } else if self.flag != 0 && next >= self.until {
            self.flag = 0;
        }
        word | self.flag
    }
}

impl<E: Send + Sync, P: Publication> Barrier<Dynamic<E, P>> for Upstreams {
    fn poll(&mut self, memory: &Dynamic<E, P>, next: Sequence, most: usize) -> i64 {
        if self.is_leaving(memory) {
            return next | END;
        }
        loop {
            let mut ended = false;
            let word = match &mut self.source {
                Source::Head(head, gaps) => gaps.add_to(head.poll(memory, next, most), next, memory.ring()),
                Source::Words(seen) => {
                    let mut joined = None;
                    for Seen { word, value } in seen {
                        if !progress::plainly_beyond(*value, next) {
                            // Acquire: pairs with the Release of the stage's loop: a reader that sees the
                            // count sees what the stage did.
                            *value = memory.stage(*word).word.load(Ordering::Acquire);
                            ended |= *value & END != 0;
                        }
                        joined = Some(joined.map_or(*value, |joined| progress::join(joined, *value)));
                    }
                    joined.unwrap_or_default()
                }
            };
            if !ended || !self.skip_released(memory, next) {
                return word;
            }
        }
    }

    fn poll_slow(&mut self, memory: &Dynamic<E, P>, next: Sequence, most: usize, closing: bool) -> i64 {
        if let Source::Head(head, gaps) = &mut self.source {
            let word = head.poll_slow(memory, next, most, closing);
            let word = gaps.add_to(word, next, memory.ring());
            if !self.is_leaving(memory) {
                return word;
            }
        }
        self.poll(memory, next, most)
    }

    fn signals(&self, memory: &Dynamic<E, P>, next: Sequence, visit: &mut Visit<'_>) {
        // Relaxed: the fences in `Signal::park` and `notify` order the load, and the barrier then loads the
        // word again with Acquire.
        match &self.source {
            Source::Head(head, _) => head.signals(memory, next, &mut |published, has_progress| {
                visit(published, &|| self.is_leaving(memory) || has_progress());
            }),
            Source::Words(seen) => {
                for Seen { word, .. } in seen {
                    let words = memory.stage(*word);
                    visit(memory.advanced(*word), &|| {
                        self.is_leaving(memory) || has_progress(words.word.load(Ordering::Relaxed), next)
                    });
                }
            }
        }
    }
}
