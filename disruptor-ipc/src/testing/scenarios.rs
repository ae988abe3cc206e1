//! Schedules for common multi-process failures, one failure at a time.

use super::FaultTest;
use super::schedule::{Condition, PRODUCER, Schedule, Step};
use crate::Status;

/// A class of failures. Its schedule first checks that the failure occurs, and then checks the expected
/// consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scenario {
    /// The producer publishes before any stage has a process.
    ProducerFirst,
    /// A stage attaches when the others have handled everything.
    LateAttach,
    /// Rings are repeatedly created and run to the end, with aborted attempts to attach.
    Churn,
    /// The producer's process is killed between events, and while it is writing an event.
    ProducerCrash,
    /// The process of a stage is killed in the middle of a batch.
    StageCrash,
    /// Events are written long before they are published.
    DelayedVisibility,
    /// The producer fills the ring although the stages aren't ready.
    PublishBeforeReady,
}

impl Scenario {
    /// All scenarios.
    pub const ALL: [Self; 7] = [
        Self::ProducerFirst,
        Self::LateAttach,
        Self::Churn,
        Self::ProducerCrash,
        Self::StageCrash,
        Self::DelayedVisibility,
        Self::PublishBeforeReady,
    ];

    /// Returns the scenario's steps for a test's pipeline. The pipeline must have a reporting stage.
    ///
    /// # Panics
    /// If the test has no stage that was added with `FaultTest::reporting`.
    #[must_use]
    pub fn schedule(self, test: &FaultTest) -> Schedule {
        let stages = test.stages();
        let last = *test.reporting_stages().last().expect("a stage must report: `FaultTest::reporting`");
        let join = |process| [Step::start(process), Step::attach(process)];
        let all = test.processes().into_iter().flat_map(join);
        let join_stages = stages.iter().copied().flat_map(join);
        let is = Condition::process;
        let published = |events| Condition::Published { events };
        // Lets the last stage handle up to `events`, and expects its total afterwards.
        let handle =
            |events, total| [Step::handle(last, events), Step::after(Condition::handled(last, total))];
        let mut steps = Vec::new();
        match self {
            Self::ProducerFirst => {
                steps.extend(join(PRODUCER));
                steps.extend(stages.iter().map(|stage| Step::before(is(stage, Status::Absent))));
                steps.extend([Step::Publish { events: 3 }, Step::before(published(3))]);
                steps.extend(join_stages);
                steps.extend(handle(3, 3));
            }
            Self::LateAttach => {
                steps.extend(test.processes().into_iter().filter(|process| *process != last).flat_map(join));
                steps.extend([Step::start(last), Step::Publish { events: 2 }, Step::Publish { events: 1 }]);
                steps.extend([Step::before(is(last, Status::Absent)), Step::before(published(3))]);
                steps.push(Step::attach(last));
                steps.extend(handle(3, 3));
            }
            Self::Churn => {
                for round in 1..=3 {
                    steps.push(Step::before(Condition::NoRing));
                    for point in ["ring.allocated", "ring.named"] {
                        steps.extend([Step::start_until(PRODUCER, point), Step::attach(PRODUCER)]);
                    }
                    steps.extend(join(PRODUCER));
                    steps.extend([Step::start_until(last, "seat.locked"), Step::attach(last)]);
                    steps.push(Step::before(is(last, Status::Absent)));
                    steps.extend(join_stages.clone());
                    steps.push(Step::Publish { events: round });
                    steps.extend(handle(round, round as i64));
                    steps.extend([Step::Finish, Step::after(Condition::NoRing)]);
                }
                return Schedule::ordered(steps);
            }
            Self::ProducerCrash => {
                steps.extend(all);
                steps.extend([Step::Publish { events: 3 }, Step::Write { events: 2 }, Step::kill(PRODUCER)]);
                steps.extend([Step::before(is(PRODUCER, Status::Dead)), Step::before(published(3))]);
                steps.extend(join(PRODUCER));
                // Events that were written but not published are gone.
                steps.extend([Step::after(published(3)), Step::Publish { events: 1 }]);
                steps.extend(handle(5, 4));
            }
            Self::StageCrash => {
                steps.extend(all);
                steps.extend([Step::Publish { events: 4 }, Step::handle(last, 2), Step::kill(last)]);
                steps.push(Step::before(is(last, Status::Dead)));
                steps.push(Step::before(Condition::handled(last, 2)));
                steps.extend(join(last));
                steps.extend(handle(4, 4));
            }
            Self::DelayedVisibility => {
                steps.extend(all);
                steps.extend([Step::Write { events: 2 }, Step::before(published(0))]);
                steps.extend(handle(2, 0));
                steps.extend([Step::Show, Step::after(published(2))]);
                steps.extend(handle(2, 2));
            }
            Self::PublishBeforeReady => {
                steps.extend(join(PRODUCER));
                steps.extend([Step::before(Condition::Ready { ready: false }), Step::Fill]);
                steps.extend(join_stages);
                steps.push(Step::after(Condition::Ready { ready: true }));
            }
        }
        steps.extend([Step::Finish, Step::after(Condition::NoRing)]);
        Schedule::ordered(steps)
    }
}
