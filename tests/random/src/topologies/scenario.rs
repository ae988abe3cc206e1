//! The random scenarios.

use disruptor_pipeline::Sequence;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

/// The maximum number of stages in a topology.
pub(crate) const STAGES: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) ring: usize,
    pub(crate) first: Sequence,
    pub(crate) producer_wait: Waiting,
    pub(crate) stages: Vec<StageCase>,
    /// The acts of each producer.
    pub(crate) producers: Vec<Vec<Act>>,
}

#[derive(Clone, Debug)]
pub(crate) struct StageCase {
    /// The indices of the stages before this one.
    pub(crate) after: Vec<usize>,
    pub(crate) workers: usize,
    pub(crate) wait: Waiting,
    pub(crate) batch: Option<usize>,
    pub(crate) filter: Option<Filtering>,
}

/// Which events a stage withholds from downstream stages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filtering {
    every: Sequence,
    rest: Sequence,
    /// Whether the handler fails on these events and its policy withholds them.
    pub(crate) fails: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Waiting {
    Busy,
    Hint,
    Yielding,
    Sleeping,
    Blocking,
    Lite,
    Timeout,
    Backoff,
}

/// An action of a producer, and its number of events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Act {
    pub(crate) deed: Deed,
    pub(crate) count: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deed {
    /// Publishes the events one by one.
    Each,
    Batch,
    Claim,
    /// Panics in the middle of a write.
    Panic,
    PanicInBatch,
    Abort,
    Leak,
}

impl Filtering {
    pub(crate) fn withholds(self, sequence: Sequence) -> bool {
        sequence % self.every == self.rest % self.every
    }

    fn any() -> impl Strategy<Value = Self> {
        (1..=9_i64, 0..9_i64, any::<bool>()).prop_map(|(every, rest, fails)| Self { every, rest, fails })
    }
}

impl Scenario {
    /// Returns whether a stage sees an event, which is true if no upstream stage withholds it.
    pub(crate) fn sees(&self, stage: usize, sequence: Sequence) -> bool {
        !self.before(stage).into_iter().any(|before| self.withholds(before, sequence))
    }

    /// Returns whether a stage withholds this event, if it sees it.
    pub(crate) fn withholds(&self, stage: usize, sequence: Sequence) -> bool {
        self.stages[stage].filter.is_some_and(|filter| filter.withholds(sequence))
    }

    pub(crate) fn any() -> impl Strategy<Value = Self> {
        let ring = select(vec![2_usize, 2, 4, 8, 16, 64]);
        let filters = prop_oneof![Just(0.0), 0.0..0.5_f64];
        (ring, 0.05..0.95_f64, filters).prop_flat_map(|(ring, density, filters)| {
            let stages = vec(StageCase::any(ring, density, filters), 1..=STAGES);
            let producers = prop_oneof![vec(acts(ring), 1), vec(acts(ring), 2..=3)];
            (Just(ring), first(ring), Waiting::any(), stages, producers).prop_map(
                |(ring, first, producer_wait, mut stages, producers)| {
                    for (at, stage) in stages.iter_mut().enumerate() {
                        stage.after.retain(|after| *after < at);
                    }
                    Self { ring, first, producer_wait, stages, producers }
                },
            )
        })
    }

    /// Returns all stages that must handle an event before this one.
    pub(crate) fn before(&self, stage: usize) -> Vec<usize> {
        let mut before = Vec::new();
        let mut open = self.stages[stage].after.clone();
        while let Some(next) = open.pop() {
            if !before.contains(&next) {
                before.push(next);
                open.extend(&self.stages[next].after);
            }
        }
        before
    }
}

/// The first sequence of the stream: usually 0, but sometimes just before a counter wraps around or the
/// sequences run out.
fn first(ring: usize) -> impl Strategy<Value = Sequence> {
    let rounds = (1_i64 << 30) * ring as i64;
    let places = vec![1 << 31, 1 << 32, rounds, 3 * rounds, 1 << 53, 1 << 59];
    // The last case leaves at least 1,000 sequences, which is enough: no scenario uses more than 3 × 24 × 12
    // sequences, plus gaps.
    prop_oneof![
        3 => Just(0),
        2 => (select(places), 0..200_i64).prop_map(|(place, before)| place - before),
        1 => (0..100_i64).prop_map(|more| (1 << 60) - (1 << 50) - 1_000 - more),
    ]
}

fn acts(ring: usize) -> impl Strategy<Value = Vec<Act>> {
    let deed = select(vec![
        Deed::Each,
        Deed::Each,
        Deed::Each,
        Deed::Batch,
        Deed::Batch,
        Deed::Claim,
        Deed::Panic,
        Deed::PanicInBatch,
        Deed::Abort,
        Deed::Leak,
    ]);
    vec((deed, 1..=12.min(2 * ring)).prop_map(|(deed, count)| Act { deed, count }), 0..24)
}

impl StageCase {
    fn any(ring: usize, density: f64, filters: f64) -> impl Strategy<Value = Self> {
        let after = vec(prop::bool::weighted(density), STAGES)
            .prop_map(|drawn| (0..STAGES).zip(drawn).filter(|(_, drawn)| *drawn).map(|(at, _)| at).collect());
        let workers = prop_oneof![5 => Just(1_usize), 1 => 2..=3_usize];
        let batch = prop_oneof![2 => Just(None), 1 => (1..=ring).prop_map(Some)];
        let filter = (prop::bool::weighted(filters), Filtering::any());
        (after, workers, Waiting::any(), batch, filter).prop_map(
            |(after, workers, wait, batch, (filters, filter))| Self {
                after,
                workers,
                wait,
                batch,
                filter: filters.then_some(filter),
            },
        )
    }
}

impl Waiting {
    fn any() -> impl Strategy<Value = Self> {
        // Rarely choose strategies that never sleep. They are slow when there are more threads than cores, as
        // in this test.
        select(vec![
            Self::Busy,
            Self::Hint,
            Self::Yielding,
            Self::Yielding,
            Self::Sleeping,
            Self::Blocking,
            Self::Blocking,
            Self::Lite,
            Self::Lite,
            Self::Timeout,
            Self::Backoff,
            Self::Backoff,
        ])
    }
}
