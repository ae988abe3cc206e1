//! Recovery after a handler fails on an event: consults the stage's policy, and returns where the batch
//! continues.
//!
//! This module isn't generic over a stage's types, so it is compiled only once.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::stopped::Stopped;
use super::{At, Decision, Failed, Fault, OnError};
use crate::Sequence;
use crate::control::State;
use crate::fatal::{is_fatal, unwrap_fatal};
use crate::memory::AnyMemory;
use crate::reports::Report;
use crate::sync::{Ordering, thread};

/// Where a batch continues after an error.
pub(super) enum Resume {
    /// After these events. If `withheld` is true, downstream stages don't see them.
    After { events: Range<Sequence>, withheld: bool },
    /// At the beginning of the batch, or after the part that the handler has released.
    Restart,
}

/// A batch whose handler has failed at least once.
pub(super) struct Recovery {
    tries: u32,
    furthest: Sequence,
    /// The events that the policy has skipped or withheld, each with whether it is withheld.
    decided: Vec<(Sequence, bool)>,
}

impl Recovery {
    pub(super) fn new() -> Self {
        Self { tries: 0, furthest: Sequence::MIN, decided: Vec::new() }
    }

    /// Consults the stage's policy about an error, and applies its decision, including the delay before a
    /// retry.
    pub(super) fn decide(
        &mut self,
        memory: &dyn AnyMemory,
        at: At,
        policy: &mut dyn OnError,
        failed: Failed,
    ) -> Result<Resume, Stopped> {
        let (control, words) = (memory.control(), memory.words(at.word));
        if is_fatal(&failed.error) {
            words.counters.fault();
            return Err(Stopped::Failed(Failed { error: unwrap_fatal(failed.error), ..failed }));
        }
        let events = failed.sequence..failed.sequence + failed.count as i64;
        if let Some((_, withheld)) = self.decided.iter().find(|(event, _)| *event == failed.sequence) {
            // The policy already skipped or withheld this event before a retry rewound the batch. Repeat that
            // decision without asking again.
            return Ok(Resume::After { events, withheld: *withheld });
        }
        // Restart the attempt count at 1 if the batch got further than in any previous attempt.
        self.tries = if failed.sequence > self.furthest { 1 } else { self.tries.saturating_add(1) };
        self.furthest = self.furthest.max(failed.sequence);
        words.counters.fault();
        let (sequence, error, tries) = (failed.sequence, failed.error.as_ref(), self.tries);
        let fault = Fault { stage: at.name, sequence, error, tries };
        // Relaxed: the count of skipped events orders no other data.
        match policy.decide(&fault) {
            Decision::Stop => Err(Stopped::Failed(failed)),
            Decision::Skip => {
                words.cold.skipped.fetch_add(failed.count as u64, Ordering::Relaxed);
                control.reports.send(Report::Skipped(&fault, failed.count));
                self.decided.push((failed.sequence, false));
                Ok(Resume::After { events, withheld: false })
            }
            Decision::Withhold => {
                control.reports.send(Report::Withheld(&fault, failed.count));
                self.decided.push((failed.sequence, true));
                Ok(Resume::After { events, withheld: true })
            }
            Decision::Retry(pause) => {
                words.counters.retry();
                control.reports.send(Report::Rewound(&fault, pause));
                sleep(pause, memory, at)?;
                Ok(Resume::Restart)
            }
        }
    }
}

/// Sleeps for `pause`, but stops early if the stage has to end.
fn sleep(pause: Duration, memory: &dyn AnyMemory, at: At) -> Result<(), Stopped> {
    const STEP: Duration = Duration::from_millis(10);
    let begun = Instant::now();
    loop {
        if memory.control().state() == State::Halted {
            return Err(Stopped::Halted);
        }
        if memory.leaves(at.word) {
            // The stage is being removed, so it ends at its current position.
            return Err(Stopped::Drained);
        }
        match pause.saturating_sub(begun.elapsed()) {
            Duration::ZERO => return Ok(()),
            left => thread::sleep(left.min(STEP)),
        }
    }
}
