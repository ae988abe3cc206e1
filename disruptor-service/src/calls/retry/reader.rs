//! A thread that reads the log for async callers. It exists only while it has work.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::thread;

use disruptor_pipeline::__private::background;

use crate::base::sync::{catch_panic, lock};

type Job = Box<dyn FnOnce() + Send>;

/// The jobs that are waiting, or `None` while there is no thread.
#[derive(Default)]
pub(crate) struct Reader(Mutex<Option<VecDeque<Job>>>);

impl Reader {
    /// Runs the job after all earlier jobs. If no thread can start, the waiting jobs are dropped.
    pub(crate) fn run(self: &Arc<Self>, job: impl FnOnce() + Send + 'static) {
        let mut jobs = lock(&self.0);
        // The queue exists only while a thread works on it, so whoever creates it must start the thread.
        let needs_thread = jobs.is_none();
        jobs.get_or_insert_default().push_back(Box::new(job));
        drop(jobs);
        if needs_thread {
            self.start_thread();
        }
    }

    /// Starts the thread that runs the jobs. If that fails, it drops the queue with the waiting jobs.
    fn start_thread(self: &Arc<Self>) {
        let thread = thread::Builder::new().name("service/retries".to_owned());
        let reader = Arc::clone(self);
        if background::spawn(thread, move || reader.work()).is_err() {
            // Dropping a job can wake its caller, so that happens outside the lock.
            let jobs = lock(&self.0).take();
            drop(jobs);
        }
    }

    fn work(&self) {
        while let Some(job) = self.next() {
            // Catch a panic, so that the other jobs still run. The job's caller gets an error, because the
            // panic drops the promise through which the job would have sent its result.
            drop(catch_panic(job));
        }
    }

    /// Takes the next job for the reader's thread, which ends when it gets `None`.
    fn next(&self) -> Option<Job> {
        let mut jobs = lock(&self.0);
        let job = jobs.as_mut()?.pop_front();
        if job.is_none() {
            // Remove the queue before releasing the lock. The next `run` then finds no queue, and starts a
            // new thread.
            *jobs = None;
        }
        job
    }
}
