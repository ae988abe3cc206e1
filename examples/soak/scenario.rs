//! A scenario is derived from a seed. It defines a topology, wait strategies, producers, failures, and how
//! the pipeline stops.

use std::fmt;

use crate::random::Random;

#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    /// The declared pipeline to use. If `None`, the pipeline is built at run time.
    pub(crate) shape: Option<Shape>,
    pub(crate) ring: usize,
    pub(crate) producers: usize,
    /// The number of events that each producer publishes.
    pub(crate) events: u64,
    pub(crate) stages: Vec<Stage>,
    pub(crate) producer_wait: Waiting,
    pub(crate) end: End,
    /// The number of stages that are added and removed while events flow.
    pub(crate) changes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Stage {
    /// The upstream stages that it waits on, by number.
    pub(crate) after: Vec<usize>,
    pub(crate) workers: usize,
    pub(crate) poller: bool,
    /// The number of events after which a poller is dropped.
    pub(crate) leaves: Option<usize>,
    pub(crate) wait: Waiting,
    pub(crate) batch: Option<usize>,
    /// The percentage of events after which the handler releases its batch early.
    pub(crate) releases: usize,
    /// The percentage of events at which the handler pauses.
    pub(crate) slow: usize,
    pub(crate) trouble: Option<Trouble>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waiting {
    BusySpin,
    SpinHint,
    Yielding,
    Sleeping,
    Blocking,
    LiteBlocking,
    TimeoutBlocking,
    PhasedBackoff,
}

/// What goes wrong in a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// An error that stops the pipeline, after this many events.
    Fails(usize),
    /// A panic, after this many events.
    Panics(usize),
    /// One in this many events fails and is skipped.
    Skips(usize),
    /// One in this many events fails, and succeeds on retry.
    Retries(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The producers are dropped, and everything is handled.
    Join,
    /// The pipeline is drained after the first producer has published this many events. The counts in `Halt`
    /// and `Drop` have the same meaning.
    Drain(u64),
    Halt(u64),
    /// The pipeline's handle is dropped.
    Drop(u64),
}

/// The declarations in `declared.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// `< s0 -> (s1, s2) -> s3 >`, where `s2` is polled.
    Diamond,
    /// `< s0 -> [s1; 2] -> s2 > < s3 -> s2 >`, where `s3` is polled.
    Shard,
    /// `< s0 + s1 -> s2 > < s0 -> s3 -> s4 >`, where `s3` and `s4` are polled.
    Fused,
    /// `< (s0 -> s1, s2) -> s3 >`, where `s0`, `s1` and `s2` are polled.
    Pollers,
}

const SHAPES: [Shape; 4] = [Shape::Diamond, Shape::Shard, Shape::Fused, Shape::Pollers];

/// The size of the ring in all declarations.
pub(crate) const RING: usize = 32;

impl Shape {
    fn has_one_producer(self) -> bool {
        matches!(self, Self::Diamond | Self::Fused)
    }

    /// Returns, for each stage, the stages that it waits on, the number of its workers, and whether it is
    /// polled.
    fn stages(self) -> &'static [(&'static [usize], usize, bool)] {
        match self {
            Self::Diamond => &[(&[], 1, false), (&[0], 1, false), (&[0], 1, true), (&[1, 2], 1, false)],
            Self::Shard => &[(&[], 1, false), (&[0], 2, false), (&[1, 3], 1, false), (&[], 1, true)],
            Self::Fused => {
                &[(&[], 1, false), (&[0], 1, false), (&[1], 1, false), (&[0], 1, true), (&[3], 1, true)]
            }
            Self::Pollers => &[(&[], 1, true), (&[0], 1, true), (&[], 1, true), (&[1, 2], 1, false)],
        }
    }
}

const WAITS: [Waiting; 8] = [
    Waiting::BusySpin,
    Waiting::SpinHint,
    Waiting::Yielding,
    Waiting::Sleeping,
    Waiting::Blocking,
    Waiting::LiteBlocking,
    Waiting::TimeoutBlocking,
    Waiting::PhasedBackoff,
];

impl Scenario {
    pub(crate) fn of(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let random = &mut random;
        let shape = random.chance(40).then(|| SHAPES[random.below(SHAPES.len())]);
        let ring = shape.map_or(1 << random.below(9), |_| RING);
        let alone = shape.map_or_else(|| random.chance(50), |shape| shape.has_one_producer());
        let producers = if alone { 1 } else { 1 + random.below(3) };
        let events = 1 + random.below(600) as u64;
        let count = shape.map_or_else(|| 1 + random.below(6), |shape| shape.stages().len());
        let mut stages: Vec<Stage> = (0..count).map(|at| Stage::of(random, at, ring)).collect();
        for (stage, declared) in stages.iter_mut().zip(shape.iter().flat_map(|shape| shape.stages())) {
            stage.set_declared(*declared);
        }
        let plain = |stage: &Stage| shape.is_none() || !stage.poller && stage.workers == 1;
        if random.chance(35)
            && let Some(at) =
                (0..count).cycle().skip(random.below(count)).take(count).find(|at| plain(&stages[*at]))
        {
            // Only one stage misbehaves, so that it is clear which failure must be reported.
            let when = 1 + random.below(events as usize);
            stages[at].trouble = Some(match random.below(4) {
                0 => Trouble::Fails(when),
                1 => Trouble::Panics(when),
                2 => Trouble::Skips(2 + random.below(20)),
                _ => Trouble::Retries(2 + random.below(20)),
            });
            stages[at].poller = false;
            stages[at].workers = 1;
        }
        let when = random.below(events as usize) as u64;
        let end = match random.below(10) {
            0 => End::Drain(when),
            1 => End::Halt(when),
            2 => End::Drop(when),
            _ => End::Join,
        };
        let changes = if shape.is_none() && random.chance(20) { 1 + random.below(4) } else { 0 };
        let producer_wait = WAITS[random.below(WAITS.len())];
        Self { seed, shape, ring, producers, events, stages, producer_wait, end, changes }
    }

    /// Returns all stages that must run before this one.
    pub(crate) fn before(&self, stage: usize) -> Vec<usize> {
        let mut before = vec![];
        let mut open = self.stages[stage].after.clone();
        while let Some(next) = open.pop() {
            if !before.contains(&next) {
                before.push(next);
                open.extend(&self.stages[next].after);
            }
        }
        before
    }

    /// Returns the upstream stages whose progress this stage can check. A shard has no single position, and a
    /// dropped poller no longer holds back its downstream stages.
    pub(crate) fn watched_before(&self, stage: usize) -> impl Iterator<Item = usize> {
        let before = self.before(stage).into_iter();
        before.filter(|at| self.stages[*at].workers == 1 && !self.stages[*at].may_leave())
    }

    /// Returns the number of events after which the named poller is dropped.
    pub(crate) fn leaves(&self, name: &str) -> Option<usize> {
        let at: usize = name.trim_start_matches('s').parse().ok()?;
        self.stages[at].leaves
    }

    /// Returns the stage whose failure stops the pipeline.
    pub(crate) fn stops(&self) -> Option<usize> {
        let stops = |stage: &Stage| matches!(stage.trouble, Some(Trouble::Fails(_) | Trouble::Panics(_)));
        self.stages.iter().position(stops)
    }
}

impl Stage {
    /// Whether it is a poller that may be dropped before the end.
    pub(crate) fn may_leave(&self) -> bool {
        self.poller && self.leaves.is_some()
    }

    /// Sets what the declaration determines.
    fn set_declared(&mut self, (after, workers, poller): (&[usize], usize, bool)) {
        (self.after, self.workers, self.poller) = (after.to_vec(), workers, poller);
    }

    fn of(random: &mut Random, at: usize, ring: usize) -> Self {
        let after = (0..at).filter(|_| random.chance(40)).collect();
        Self {
            after,
            workers: if random.chance(15) { 2 + random.below(2) } else { 1 },
            poller: random.chance(10),
            leaves: random.chance(30).then(|| random.below(300)),
            wait: WAITS[random.below(WAITS.len())],
            batch: random.chance(30).then(|| 1 + random.below(ring)),
            releases: if random.chance(20) { random.below(60) } else { 0 },
            slow: if random.chance(15) { 1 + random.below(5) } else { 0 },
            trouble: None,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {}: {:?}, ring {}, {} producers of {} events, {:?}",
            self.seed, self.shape, self.ring, self.producers, self.events, self.end
        )?;
        writeln!(
            f,
            "  producers wait by {:?}; {} changes while events flow",
            self.producer_wait, self.changes
        )?;
        for (at, stage) in self.stages.iter().enumerate() {
            writeln!(f, "  s{at}: {stage:?}")?;
        }
        Ok(())
    }
}
