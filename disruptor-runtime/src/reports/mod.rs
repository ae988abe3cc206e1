//! What a pipeline reports to `tracing`. Without the feature `tracing`, all of this compiles to nothing.
//!
//! Stages and producers never call the `tracing` subscriber themselves, because that could deadlock if the
//! logger is itself a pipeline. A thread that logs could hold the subscriber's lock while it waits for a
//! stage, and that stage could be waiting for the same lock. Instead, stages and producers only queue a
//! message. A separate thread delivers it, and they never wait for that thread.

#[cfg(feature = "tracing")]
mod bursts;
#[cfg(feature = "tracing")]
mod message;
#[cfg(feature = "tracing")]
mod reporter;

use std::time::Duration;

use crate::failure::{Failure, Fault};
use crate::run_plan::RunPlan;

#[cfg(feature = "tracing")]
use bursts::{Bursts, Kind};

/// An event worth reporting. All of them happen on cold paths.
#[cfg_attr(not(feature = "tracing"), allow(dead_code))]
pub(crate) enum Report<'a> {
    /// All threads have started.
    Started(&'a RunPlan),
    /// A stage has failed.
    Failed(&'a Failure),
    /// A stage skips this number of events because its handler failed on them.
    Skipped(&'a Fault<'a>, usize),
    /// A stage withholds this number of events from downstream stages because its handler failed on them.
    Withheld(&'a Fault<'a>, usize),
    /// A stage retries its batch after this delay.
    Rewound(&'a Fault<'a>, Duration),
    /// The total number of offered events that were dropped.
    Dropped(u64),
    /// The pipeline accepts no more events.
    Draining,
    /// The pipeline is halted.
    Halting,
    /// `join` has waited this long for producers that publish nothing.
    Waiting(Duration),
    /// The last stage has ended.
    Ended,
}

/// True if a count has reached another power of two. If reports are sent only at powers of two, the first
/// occurrence is always reported, and later occurrences are reported less and less often.
///
/// This also breaks a feedback loop in pipelines that handle log lines. If such a pipeline fails on a log
/// line, reporting the failure produces another log line, which may fail too. The loop ends because most
/// failures aren't reported.
pub(crate) fn has_doubled(before: u64, after: u64) -> bool {
    before.checked_ilog2() != after.checked_ilog2()
}

/// Sends a pipeline's reports to its subscriber.
#[cfg(feature = "tracing")]
#[derive(Debug)]
pub(crate) struct Reports {
    pipeline: &'static str,
    /// The `tracing` subscriber of the thread that started the pipeline. The reference is weak to avoid a
    /// cycle, because the subscriber may own a producer of this pipeline.
    subscriber: Option<tracing::dispatcher::WeakDispatch>,
    bursts: Bursts,
}

#[cfg(feature = "tracing")]
impl Reports {
    /// Creates the reports of a pipeline that the calling thread is about to start.
    pub(crate) fn new(pipeline: &'static str) -> Self {
        let subscriber = tracing::dispatcher::get_default(|now| {
            (!now.is::<tracing::subscriber::NoSubscriber>()).then(|| now.downgrade())
        });
        Self { pipeline, subscriber, bursts: Bursts::default() }
    }

    /// Queues a report, and doesn't wait for its delivery.
    #[cold]
    pub(crate) fn send(&self, report: Report<'_>) {
        use message::{Content, StageError};

        let count = |fault: &Fault<'_>, kind, amount: usize| {
            self.bursts.count(fault.stage, kind, amount as u64, std::time::Instant::now())
        };

        let content = match report {
            Report::Started(plan) => Content::Started {
                threads: plan.threads.len(),
                ring: plan.ring,
                warnings: plan.warnings.iter().map(ToString::to_string).collect(),
            },
            Report::Failed(failure) => Content::failed(failure),
            Report::Skipped(fault, events) => match count(fault, Kind::Skipped, events) {
                Some(events) => Content::Skipped { error: StageError::of(fault), events },
                None => return,
            },
            Report::Withheld(fault, events) => match count(fault, Kind::Withheld, events) {
                Some(events) => Content::Withheld { error: StageError::of(fault), events },
                None => return,
            },
            Report::Rewound(fault, pause) => match count(fault, Kind::Rewound, 1) {
                Some(times) => {
                    Content::Rewound { error: StageError::of(fault), times, tries: fault.tries, pause }
                }
                None => return,
            },
            Report::Dropped(dropped) => Content::Dropped { dropped },
            Report::Draining => Content::Draining,
            Report::Halting => Content::Halting,
            Report::Waiting(waited) => Content::Waiting { waited },
            Report::Ended => Content::Ended,
        };
        reporter::send(message::Message {
            pipeline: self.pipeline,
            subscriber: self.subscriber.clone(),
            content,
        });
    }

    /// Waits until all queued reports are delivered, or until the subscriber stops making progress. Waiting
    /// longer could deadlock, because the caller may be holding the subscriber's lock.
    pub(crate) fn flush(&self) {
        reporter::flush();
    }
}

/// Without the feature `tracing`, there is nothing to send.
#[cfg(not(feature = "tracing"))]
#[derive(Debug)]
pub(crate) struct Reports;

#[cfg(not(feature = "tracing"))]
impl Reports {
    pub(crate) fn new(_: &'static str) -> Self {
        Self
    }

    #[inline(always)]
    pub(crate) fn send(&self, _: Report<'_>) {}

    #[inline(always)]
    pub(crate) fn flush(&self) {}
}
