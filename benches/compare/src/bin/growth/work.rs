//! The measured work: every stage adds up numbers, and the sum is checked at the end.

use std::time::{Duration, Instant};

/// The result of a run: how long it took, or what was wrong.
pub(crate) type Outcome = Result<Duration, String>;

/// The work of every stage: it adds up numbers, and reads the clock at its last event.
#[derive(Clone, Copy)]
pub(crate) struct Adder {
    pub(crate) sum: i64,
    pub(crate) left: i64,
    ended: Option<Instant>,
}

impl Adder {
    pub(crate) fn new(events: i64) -> Self {
        Self { sum: 0, left: events, ended: None }
    }

    #[inline(always)]
    pub(crate) fn add(&mut self, value: i64) {
        self.sum = self.sum.wrapping_add(value);
        self.left -= 1;
        if self.left == 0 {
            self.ended = Some(Instant::now());
        }
    }
}

/// Checks the sum of every stage. Returns the time until the last stage handled its last event.
pub(crate) fn checked(stages: &[Adder], expected: i64, begun: Instant) -> Outcome {
    for stage in stages {
        if stage.sum != expected || stage.left != 0 {
            return Err(format!("a stage has {} with {} events left, not {expected}", stage.sum, stage.left));
        }
    }
    let ended = stages.iter().map(|stage| stage.ended).max().flatten();
    ended.map(|ended| ended - begun).ok_or_else(|| "there were no events".to_owned())
}
