//! A running pipeline, and the calls that end it: join, drain and halt, each with or without a deadline.

use std::fmt;
use std::io::{self, Write as _};
use std::time::Duration;

use crate::control::{Control, EndCause};
use crate::failure::Failure;
#[cfg(feature = "async")]
use crate::memory::Ended;
use crate::memory::{AnyMemory, shared_failure};
use crate::monitor::Monitor;
use crate::reports::Report;
use crate::run_plan::RunPlan;
use crate::self_publish::is_writing;
use crate::stage::launch::Collect;
use crate::sync::{Arc, Mutex, PoisonError, thread};

/// How long a join waits for idle producers before it reports a warning.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// While the destructor of `Running` waits for stages in other processes, it checks at this interval that
/// those processes are still alive.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A running pipeline: the handle that [`spawn`](crate::Pipeline::spawn) returns.
///
/// Keep it while you publish, and end the pipeline with one of these methods. Each waits for the stages'
/// threads and returns the handlers.
///
/// | method | new events | published events |
/// |---|---|---|
/// | [`join`](Self::join) | accepted until every producer is dropped | all are handled |
/// | [`drain`](Self::drain) | rejected from now on | all are handled |
/// | [`halt`](Self::halt) | rejected from now on | each stage finishes its batch and leaves the rest |
///
/// [`join_within`](Self::join_within), [`drain_within`](Self::drain_within) and
/// [`halt_within`](Self::halt_within) are the variants with a deadline.
///
/// Dropping a `Running` drains the pipeline and waits for its threads, unless another process created the
/// pipeline. Producers then get [`Closed`](crate::Closed). If an earlier call has missed its deadline, the
/// drop doesn't wait: the threads exit on their own when their handlers return.
#[must_use = "dropping it drains and ends the pipeline: keep it while you publish, then call `join`"]
pub struct Running<H> {
    memory: Arc<dyn AnyMemory>,
    threads: Vec<thread::JoinHandle<()>>,
    /// The closure that collects the handlers, or `None` once a join has taken it. The mutex is never locked.
    /// It only makes `Running` `Sync` even if the handlers aren't.
    collect: Mutex<Option<Collect<'static, H>>>,
    /// True after a missed deadline, in which case the drop must not wait.
    overdue: bool,
    /// True if the pipeline belongs to another process, in which case the drop must not end it.
    attached: bool,
    /// True if producers may stay idle indefinitely, in which case a join doesn't warn about them.
    may_be_idle: bool,
}

impl<H> Running<H> {
    pub(crate) fn new(
        memory: Arc<dyn AnyMemory>,
        threads: Vec<thread::JoinHandle<()>>,
        collect: Collect<'static, H>,
    ) -> Self {
        Self {
            memory,
            threads,
            collect: Mutex::new(Some(collect)),
            overdue: false,
            attached: false,
            may_be_idle: false,
        }
    }

    /// Makes this a handle that doesn't end the pipeline when it is dropped. A join on this handle doesn't
    /// warn about idle producers, because the producer is in another process.
    pub(crate) fn attached(mut self) -> Self {
        self.attached = true;
        self.may_be_idle()
    }

    /// Makes a join wait without a warning while the producers are idle, as a server's producers often are.
    #[doc(hidden)]
    pub fn may_be_idle(mut self) -> Self {
        self.may_be_idle = true;
        self
    }

    /// Waits until all producers are dropped and every published event is handled. Returns the handlers, in a
    /// struct with a field for each stage.
    ///
    /// Drop this thread's producers first, or call [`drain`](Self::drain) instead. Otherwise the join waits
    /// forever. If nothing is published for three seconds, the join prints a warning on stderr. With the
    /// `tracing` feature, it logs the warning instead.
    ///
    /// Handlers aren't dropped when their stage ends, because the join returns them. If a handler owns the
    /// sender of a channel, the channel stays open until then, and a loop that reads from it before the join
    /// never ends. To have such a handler dropped as soon as its stage ends, create it on the stage's thread:
    /// `work = move || move |event| …`.
    ///
    /// The join waits only for stages with threads, not for pollers. If all stages are pollers, it returns at
    /// once, and the pipeline keeps running.
    ///
    /// # Errors
    /// The first failure of a stage. All threads have ended when the error is returned.
    ///
    /// # Panics
    /// If called from a stage of this pipeline, because the stage would wait for itself. A stage may drop the
    /// `Running` instead, because the drop doesn't wait when it runs on a stage's thread.
    pub fn join(self) -> Result<H, Failure> {
        let (handlers, ended) = self.finish();
        ended.map(|()| handlers)
    }

    /// Like [`join`](Self::join), but returns the handlers even if a stage has failed. The handlers keep the
    /// state that they had at the time of the failure.
    ///
    /// # Panics
    /// Like [`join`](Self::join).
    pub fn finish(mut self) -> (H, Result<(), Failure>) {
        self.join_threads();
        let collect = self.collect.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let collect = collect.expect("only this function takes it, and consumes `self`");
        (
            collect(),
            self.memory.control().failure().or_else(|| shared_failure(&*self.memory)).map_or(Ok(()), Err),
        )
    }

    /// Like [`join`](Self::join), but waits no longer than `limit`.
    ///
    /// # Errors
    /// [`JoinError::Failed`] if a stage failed. [`JoinError::Overdue`] on timeout; it contains the pipeline,
    /// which is still running.
    pub fn join_within(mut self, limit: Duration) -> Result<H, JoinError<H>> {
        let stages = self.memory.control().wait_for_end(Some(limit));
        if stages.is_empty() {
            // All stages have ended, but their threads may still be running destructors. Detach the threads
            // instead of joining them, because a destructor could take longer than `limit`.
            self.threads.clear();
            drop(self.memory.control().added_threads());
            self.join().map_err(JoinError::Failed)
        } else {
            self.overdue = true;
            Err(JoinError::Overdue(Overdue { running: self, waited: limit, stages }))
        }
    }

    /// Closes the pipeline to all producers, handles every published event, and joins.
    ///
    /// If a producer is publishing at the same time, either its event is handled, or its call returns
    /// [`Closed`](crate::Closed).
    ///
    /// # Errors
    /// Like [`join`](Self::join).
    ///
    /// # Panics
    /// Like [`join`](Self::join).
    pub fn drain(self) -> Result<H, Failure> {
        self.memory.close();
        self.join()
    }

    /// Like [`drain`](Self::drain), but waits no longer than `limit`.
    ///
    /// # Errors
    /// Like [`join_within`](Self::join_within).
    pub fn drain_within(self, limit: Duration) -> Result<H, JoinError<H>> {
        self.memory.close();
        self.join_within(limit)
    }

    /// Closes the pipeline to all producers, stops each stage after its current batch, and joins. Events
    /// after that batch aren't handled. The option `batch` limits the size of a batch.
    ///
    /// If a single producer is publishing at the same time, the stages may start one more batch. They may
    /// start up to 32 more batches during [`publish_each`](crate::Producer::publish_each), and up to 16 more
    /// during [`publish_batches`](crate::Producer::publish_batches).
    ///
    /// # Errors
    /// Like [`join`](Self::join).
    ///
    /// # Panics
    /// Like [`join`](Self::join).
    pub fn halt(self) -> Result<H, Failure> {
        self.memory.halt();
        self.join()
    }

    /// Like [`halt`](Self::halt), but waits no longer than `limit`. Use it if a handler may hang: nothing can
    /// stop a handler that doesn't return.
    ///
    /// # Errors
    /// Like [`join_within`](Self::join_within).
    pub fn halt_within(self, limit: Duration) -> Result<H, JoinError<H>> {
        self.memory.halt();
        self.join_within(limit)
    }

    /// Returns the pipeline's run plan: its threads, their stages and cores, and warnings about settings that
    /// the OS refused. Print it with `{}`.
    #[must_use]
    pub fn plan(&self) -> Arc<RunPlan> {
        self.memory.control().plan()
    }

    /// Returns a handle that monitors the pipeline, and that can stop it from another thread.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        Monitor::new(Arc::clone(&self.memory))
    }

    /// Returns a future that completes when the pipeline has ended: no stage handles events any more, and the
    /// events left in the ring are dropped.
    ///
    /// Unlike [`join`](Self::join), it also waits for pollers. A poller has ended when a poll has reported
    /// the end, or when the poller is dropped.
    ///
    /// The future borrows nothing. Needs the feature `async`.
    #[cfg(feature = "async")]
    pub fn ended(&self) -> Ended {
        Ended::new(Arc::clone(&self.memory))
    }

    /// True on the threads of this pipeline's stages. A join there would wait for itself.
    fn is_own_thread(&self) -> bool {
        let own = thread::current().id();
        self.threads.iter().any(|thread| thread.thread().id() == own)
            || self.memory.control().is_added_thread()
    }

    /// Waits until all stage threads have exited. Warns once if the threads are only waiting for idle
    /// producers.
    fn wait_for_end(&self) {
        let (memory, control) = (&self.memory, self.memory.control());
        if !self.may_be_idle {
            let published = memory.claimed();
            let runs = !control.wait_for_end(Some(REPORT_AFTER)).is_empty();
            if runs && memory.takes_events() && memory.claimed() == published {
                report_wait(control);
            }
        }
        control.wait_for_end(None);
    }

    fn join_threads(&mut self) {
        assert!(
            !self.is_own_thread(),
            "a stage cannot join its own pipeline, as it would wait for itself: drop the `Running`, or join \
             it on another thread"
        );
        assert!(
            !is_writing(&*self.memory),
            "the closure that writes an event cannot join its pipeline, which waits for that event: join \
             after `publish` has returned"
        );
        self.wait_for_end();
        for thread in self.threads.drain(..).chain(self.memory.control().added_threads()) {
            // Ignore the result. The thread catches all panics of user code, so it can only fail if dropping
            // a panic's payload panics again.
            drop(thread.join());
        }
        self.memory.control().reports.flush();
    }
}

/// Warns that a join is waiting for idle producers. Without this, a user whose join never returns can't find
/// the reason.
fn report_wait(control: &Control) {
    control.reports.send(Report::Waiting(REPORT_AFTER));
    if cfg!(not(feature = "tracing")) {
        let name = if control.pipeline.is_empty() { "" } else { &format!(" `{}`", control.pipeline) };
        // Ignores errors: a closed stderr is no reason to panic.
        let _ = writeln!(
            io::stderr(),
            "disruptor-pipeline: `join` has waited {REPORT_AFTER:?} for the producers of the pipeline{name} \
             to be dropped, but they are idle: drop them before you call `join`, or call `drain`"
        );
    }
}

impl<H> Drop for Running<H> {
    fn drop(&mut self) {
        if self.attached {
            // The threads keep running until the pipeline ends.
            return;
        }
        // If `collect` is still present, the user never called a join. Record that the pipeline ends because
        // this handle was dropped.
        if self.collect.get_mut().unwrap_or_else(PoisonError::into_inner).is_some() {
            self.memory.control().end_by(EndCause::Handle);
        }
        self.memory.close();
        if !self.overdue && !self.is_own_thread() && !is_writing(&*self.memory) {
            while !self.memory.control().wait_for_end(Some(LIVENESS_CHECK_INTERVAL)).is_empty() {
                if self.memory.segment().is_some_and(|segment| segment.waits_for_nobody()) {
                    // The process of an unfinished stage is missing, dead or suspended. Don't wait, because
                    // the stage may never end.
                    return;
                }
            }
            self.join_threads();
        }
    }
}

impl<H> fmt::Debug for Running<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").field("monitor", &self.monitor()).finish_non_exhaustive()
    }
}

/// Why a join with a deadline returns no handlers.
#[derive(thiserror::Error)]
pub enum JoinError<H> {
    /// A stage failed. All threads have ended.
    #[error(transparent)]
    Failed(Failure),
    /// The deadline passed first. The value contains the pipeline, so that you can keep waiting or halt it.
    #[error("the pipeline has not ended after {:?}: stages still running: {}", .0.waited, .0.stages.join(", "))]
    Overdue(Overdue<H>),
}

/// A pipeline that hadn't ended at its deadline.
pub struct Overdue<H> {
    /// The pipeline, which is still running.
    pub running: Running<H>,
    /// How long the join waited.
    pub waited: Duration,
    /// The stages that hadn't ended.
    pub stages: Vec<&'static str>,
}

impl<H> fmt::Debug for JoinError<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failure) => f.debug_tuple("Failed").field(failure).finish(),
            Self::Overdue(overdue) => f
                .debug_struct("Overdue")
                .field("waited", &overdue.waited)
                .field("stages", &overdue.stages)
                .finish(),
        }
    }
}
