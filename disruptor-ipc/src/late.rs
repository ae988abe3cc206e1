//! Timeout errors that identify the processes that caused the delay.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use disruptor_runtime::{JoinError, StateSnapshot, TimedBatchError, TimedPublishError};

use crate::declaration::{stages, upstreams};
use crate::error::{Owner, REMOVED, Status};
use crate::ring::Ring;
use crate::segment::PRODUCER;

/// The error of a call with a deadline, together with the processes that blocked the call: see
/// [`Ring::explain`].
#[derive(Clone, Debug)]
pub struct Late<E> {
    /// The ring's name.
    pub ring: String,
    /// The processes that the call was waiting for. Empty if it failed for another reason.
    pub waits_for: Vec<Owner>,
    /// The error that the call returned. The error of a join still contains the pipeline.
    pub error: E,
}

/// Errors of calls with a deadline, for [`Ring::explain`].
pub trait Timed: Error {
    /// True if the call waits for the producer, too, and not only for stages.
    const JOINS: bool;

    /// How long the call waited, if it timed out.
    fn waited(&self) -> Option<Duration>;
}

impl Timed for TimedPublishError {
    const JOINS: bool = false;

    fn waited(&self) -> Option<Duration> {
        if let Self::Timeout { waited } = self { Some(*waited) } else { None }
    }
}

impl Timed for TimedBatchError {
    const JOINS: bool = false;

    fn waited(&self) -> Option<Duration> {
        if let Self::Timeout { waited } = self { Some(*waited) } else { None }
    }
}

impl<H> Timed for JoinError<H> {
    const JOINS: bool = true;

    fn waited(&self) -> Option<Duration> {
        if let Self::Overdue(overdue) = self { Some(overdue.waited) } else { None }
    }
}

impl Ring {
    /// Takes the error of a call with a deadline, and adds the processes that blocked the call.
    ///
    /// ```no_run
    /// # use disruptor_ipc::{Elsewhere, Processes, Ring, Shareable};
    /// # use disruptor_pipeline::disruptor;
    /// # use std::time::Duration;
    /// # disruptor! { struct Numbers; event: u64; < sum > }
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let (mut producer, running) = Numbers { sum: Elsewhere }.pipeline().create("numbers")?;
    /// let ring = Ring::open("numbers")?;
    /// // "waited 1s for ring `numbers`: stage `sum` was in process 4711, which has died: start it again"
    /// producer.publish_within(Duration::from_secs(1), |number| *number = 7).map_err(|late| ring.explain(late))?;
    /// # drop(running);
    /// # Ok(())
    /// # }
    /// ```
    pub fn explain<E: Timed>(&self, error: E) -> Late<E> {
        let mut waits_for = if error.waited().is_some() { self.waits_for() } else { Vec::new() };
        waits_for.retain(|owner| E::JOINS || owner.stage.is_some());
        Late { ring: self.name().to_owned(), waits_for, error }
    }

    /// Returns the parts that the pipeline is waiting for. These are every stage that has a backlog but no
    /// running process, plus the slowest of the other stages. If no stage has a backlog, returns the
    /// producer. If the pipeline has ended, returns nothing.
    #[must_use]
    pub fn waits_for(&self) -> Vec<Owner> {
        // The snapshot reads the producer's position first and then the stages in order, so that no stage
        // falsely appears to lag.
        let snapshot = self.snapshot();
        let is_closed = snapshot.state != StateSnapshot::Running;
        let words =
            stages(self.declaration()).flat_map(|(stage, workers)| std::iter::repeat_n(stage, workers));
        let positions: Vec<_> = words.enumerate().map(|(word, stage)| (stage, self.position(word))).collect();
        let before = |stage: &str| {
            upstreams(self.declaration(), stage)
                .flat_map(|before| positions.iter().filter(move |(stage, _)| *stage == before))
                .map(|(_, position)| *position)
                .reduce(|one, other| (one.0.min(other.0), one.1 && other.1))
                .unwrap_or((snapshot.published, is_closed))
        };
        let owners = self.owners();
        let mut late: Vec<_> = (positions.iter().zip(&owners[PRODUCER + 1..]))
            .filter(|((stage, (next, has_ended)), _)| {
                let (passed, is_last) = before(stage);
                !has_ended && (*next < passed || is_last)
            })
            .map(|((_, (next, _)), owner)| (*next, owner.clone()))
            .collect();
        let slowest = late.iter().map(|(next, _)| *next).min();
        late.retain(|(next, owner)| Some(*next) == slowest || owner.status != Status::Alive);
        if late.is_empty() && positions.iter().any(|(_, (_, has_ended))| !has_ended) {
            return vec![owners[PRODUCER].clone()];
        }
        late.into_iter().map(|(_, owner)| owner).collect()
    }
}

impl<E: Timed> fmt::Display for Late<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(waited) = self.error.waited().filter(|_| !self.waits_for.is_empty()) else {
            return fmt::Display::fmt(&self.error, f);
        };
        write!(f, "waited {waited:?} for ring `{}`: ", self.ring)?;
        for (index, owner) in self.waits_for.iter().enumerate() {
            let hint = match (owner.status, &owner.stage) {
                _ if owner.is_cut_off => REMOVED,
                (Status::Absent, _) => "start it",
                (Status::Left | Status::Dead, _) => "start it again",
                (Status::Stopped, _) => "resume it (`kill -CONT`)",
                (Status::Alive | Status::Skipped, Some(_)) => "it is the slowest",
                (Status::Alive | Status::Skipped, None) => {
                    "drop the producer in that process to end the stream"
                }
            };
            write!(f, "{}{owner}: {hint}", if index > 0 { "; " } else { "" })?;
        }
        Ok(())
    }
}

impl<E: Timed> Error for Late<E> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        // The message already includes the inner error's message.
        self.error.source()
    }
}
