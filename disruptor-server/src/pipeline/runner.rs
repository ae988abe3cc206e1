//! Runs a stage on a thread of its own, and ends that thread while the pipeline is idle.

use std::sync::{Arc, Mutex};
use std::task::{Poll, Wake, Waker};
use std::time::{Duration, Instant};
use std::{io, thread};

use disruptor_engine::supervise::Progress;
use disruptor_engine::{Alarm, IdlePolicy, system};

use crate::util::lock;

/// The retry delay if the OS can't create a thread.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The work of a stage. The job returns [`Poll::Pending`] when it doesn't need its thread until the waker is
/// woken.
type Job = Box<dyn FnMut(&Waker) -> Poll<()> + Send>;

/// Runs a job. Each time the runner is woken, it spawns a thread for the job, until the job is done.
pub(super) struct Runner {
    name: String,
    progress: Arc<Progress>,
    /// Present if the pipeline can become idle. The runner uses only its timer, for retries.
    policy: Option<IdlePolicy>,
    /// Wakers take this lock, so it must not be held during a call to the stream.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` while a thread runs the job, and once the job is done.
    job: Option<Job>,
    has_thread: bool,
    /// Whether the runner was woken while its thread was running the job.
    is_woken: bool,
    /// The timer for the next attempt to create a thread. Dropping it cancels the attempt.
    retry: Option<Alarm>,
}

impl Runner {
    /// Starts the job on a new thread. `policy` is `Some` only if the pipeline can become idle.
    ///
    /// If the OS can't create a thread:
    /// - With a `policy`, this reports the error to `progress`, and retries later on the policy's timer.
    /// - Without one, this returns the error.
    pub(super) fn start(
        name: &str,
        progress: Arc<Progress>,
        policy: Option<IdlePolicy>,
        job: Job,
    ) -> io::Result<()> {
        let state = Mutex::new(State { job: Some(job), ..State::default() });
        Arc::new(Self { name: name.to_owned(), progress, policy, state }).ensure_thread()
    }

    /// Makes the job run once more, on its current thread or on a new one, unless the job is done.
    fn ensure_thread(self: Arc<Self>) -> io::Result<()> {
        let mut state = lock(&self.state);
        // `run` calls the job only while this flag is set, so a new thread needs it too.
        state.is_woken = true;
        if state.has_thread || state.job.is_none() {
            return Ok(());
        }
        let runner = Arc::clone(&self);
        match thread::Builder::new().name(self.name.clone()).spawn(move || runner.run()) {
            Ok(_) => {
                state.has_thread = true;
                state.retry = None;
            }
            Err(error) => {
                // A retry needs a timer, and only `policy` has one.
                let Some(policy) = &self.policy else { return Err(error) };
                self.progress.set_error(system::explain(&format_args!("cannot start a thread: {error}")));
                // The timer wakes this runner, which calls this function again.
                state.retry = Some(policy.wake_at(Instant::now() + RETRY_DELAY, Arc::clone(&self).into()));
            }
        }
        Ok(())
    }

    /// Runs the job for as long as wake-ups keep arriving, and then lets the thread end.
    fn run(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        let mut state = lock(&self.state);
        while state.is_woken {
            state.is_woken = false;
            let mut job = state.job.take().expect("only this thread takes the job");
            // Unlock while the job runs, so that a wake-up can set `is_woken` again.
            drop(state);
            if job(&waker).is_ready() {
                // The job isn't put back, so later wake-ups start no thread.
                return;
            }
            state = lock(&self.state);
            state.job = Some(job);
        }
        state.has_thread = false;
    }
}

impl Wake for Runner {
    fn wake(self: Arc<Self>) {
        // There is no error to handle. `ensure_thread` can fail only if `self.policy` is `None`. In that case
        // the pipeline never goes idle, so the job keeps its first thread and is never woken.
        let _ = self.ensure_thread();
    }
}
