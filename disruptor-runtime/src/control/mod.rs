//! The state that a pipeline's threads share off the hot path: whether it is open, its first failure, and
//! which stages are still running.

mod end;
mod replays;
mod turns;

use std::time::{Duration, Instant};

pub(crate) use end::End;
use replays::Replays;
pub(crate) use turns::{Turn, Turns};

use crate::error::{Closed, Why};
use crate::failure::Failure;
use crate::latency::Samples;
use crate::panics::drop_quietly;
use crate::reports::{Report, Reports, has_doubled};
use crate::run_plan::RunPlan;
use crate::stage_list::StageList;
use crate::sync::{
    Arc, AtomicU32, Condvar, Mutex, MutexGuard, OnceLock, Ordering, PoisonError, Tally, lock, thread,
};

/// The states of a pipeline. A pipeline only ever moves forward through them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub(crate) enum State {
    /// The pipeline accepts and handles events.
    Open = 0,
    /// No more events are accepted; published events are still handled.
    Closing = 1,
    /// No more events are accepted or handled.
    Halted = 2,
}

/// Why a pipeline ended by itself.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EndCause {
    /// The poller with this name was dropped.
    Poller(&'static str),
    /// There are no sequences left.
    NoSequence,
    /// `Running` was dropped.
    Handle,
}

/// The pipeline's cold state, which the hot path doesn't read.
#[derive(Debug)]
pub struct Control {
    /// The pipeline's name.
    pub(crate) pipeline: &'static str,
    pub(crate) stage_list: Arc<dyn StageList>,
    state: AtomicU32,
    failure: Mutex<Option<Failure>>,
    plan: Mutex<Arc<RunPlan>>,
    running: Mutex<Starts>,
    /// The number of running stages. It is decremented before `running` is updated, so that the last stage
    /// can send the "ended" report before any join returns.
    alive: Tally,
    ended: Condvar,
    /// The threads of stages that were added while the pipeline runs, each with the id of its stage.
    added: Mutex<Vec<(u64, thread::JoinHandle<()>)>>,
    /// Why the pipeline ended, unless the cause was a stage failure or an explicit call.
    end_cause: Mutex<Option<EndCause>>,
    /// Number of events that were offered and dropped because the ring was full.
    dropped: Tally,
    pub(crate) reports: Reports,
    pub(crate) end: End,
    pub(crate) turns: Turns,
    pub(crate) replays: Replays,
    /// Set before anything starts, if the pipeline measures its latency.
    pub(crate) samples: OnceLock<Arc<Samples>>,
    /// Set once this process has joined a multi-process pipeline.
    joined: OnceLock<()>,
}

/// Records which stage currently uses each progress word. Every start of a stage's thread (a launch) gets a
/// unique number. The word alone doesn't identify a stage, because words are reused after a stage is removed.
#[derive(Debug)]
struct Starts {
    /// The number of launches so far.
    count: u64,
    /// For each word, the number of the launch that uses the word, counting from 1. The entry is 0 if the
    /// word is unused.
    on: Vec<u64>,
}

impl Control {
    pub(crate) fn new(stage_list: Arc<dyn StageList>) -> Self {
        Self {
            running: Mutex::new(Starts { count: 0, on: vec![0; stage_list.capacity()] }),
            pipeline: stage_list.pipeline(),
            reports: Reports::new(stage_list.pipeline()),
            stage_list,
            state: AtomicU32::new(State::Open as u32),
            failure: Mutex::new(None),
            plan: Mutex::new(Arc::default()),
            alive: Tally::new(0),
            ended: Condvar::new(),
            added: Mutex::new(Vec::new()),
            end_cause: Mutex::new(None),
            dropped: Tally::new(0),
            end: End::default(),
            turns: Turns::default(),
            replays: Replays::default(),
            samples: OnceLock::new(),
            joined: OnceLock::new(),
        }
    }

    /// Records that this process has joined a multi-process pipeline.
    pub(crate) fn join(&self) {
        self.joined.get_or_init(|| ());
    }

    /// Turns the measurement of latencies on. Call this before there is a producer or a stage.
    pub(crate) fn measure_latency(&self) {
        self.samples.get_or_init(Arc::default);
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.joined.get().is_some()
    }

    #[inline]
    pub(crate) fn state(&self) -> State {
        // Acquire: pairs with `advance`. A thread that sees a state also sees the events that were published
        // before the state was set.
        match self.state.load(Ordering::Acquire) {
            0 => State::Open,
            1 => State::Closing,
            _ => State::Halted,
        }
    }

    /// Moves to `state`, unless the pipeline is already in that state or a later one. Returns true if the
    /// state changed and stages are still running.
    pub(crate) fn advance(&self, state: State) -> bool {
        // Release: pairs with `state`. Acquire: a thread that closes the pipeline again also sees the writes
        // that preceded the first close.
        let before = self.state.fetch_max(state as u32, Ordering::AcqRel);
        before < state as u32 && self.alive.load(Ordering::Relaxed) != 0
    }

    /// Keeps the failure if it is the first one.
    pub(crate) fn record(&self, failure: Failure) {
        let mut kept = lock(&self.failure);
        let surplus = if kept.is_none() { kept.replace(failure) } else { Some(failure) };
        drop(kept);
        // Drop a later failure only after unlocking. It holds the user's error value, whose destructor may
        // panic, or may query the first failure and so take this lock.
        drop_quietly(surplus);
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        lock(&self.failure).clone()
    }

    /// Records the plan of the threads that were started, either for the whole pipeline or for added stages.
    pub(crate) fn set_plan(&self, plan: RunPlan) {
        let mut known = lock(&self.plan);
        if known.threads.is_empty() {
            *known = Arc::new(plan);
        } else {
            Arc::make_mut(&mut known).threads.extend(plan.threads);
            Arc::make_mut(&mut known).warnings.extend(plan.warnings);
        }
    }

    /// Removes the thread of this stage or worker from the plan.
    pub(crate) fn leave_plan(&self, label: &str) {
        Arc::make_mut(&mut lock(&self.plan))
            .threads
            .retain(|thread| !thread.stages.iter().any(|stage| stage == label));
    }

    pub(crate) fn plan(&self) -> Arc<RunPlan> {
        Arc::clone(&lock(&self.plan))
    }

    /// The error that producers get once the pipeline accepts no more events.
    pub(crate) fn closed(&self) -> Closed {
        Closed::new(match (self.failure(), self.state(), *lock(&self.end_cause)) {
            (Some(failure), ..) => Why::Failed(failure),
            (None, State::Halted, _) => Why::Halted,
            (None, _, Some(EndCause::Poller(poller))) => Why::PollerDropped(poller),
            (None, _, Some(EndCause::NoSequence)) => Why::NoSequence,
            (None, _, Some(EndCause::Handle)) => Why::HandleDropped,
            (None, _, None) => Why::Drained,
        })
    }

    /// If the pipeline is still open, records why it ends.
    pub(crate) fn end_by(&self, cause: EndCause) {
        if self.state() == State::Open {
            lock(&self.end_cause).get_or_insert(cause);
        }
    }

    /// Keeps the thread of an added stage, to be joined later.
    pub(crate) fn keep_thread(&self, id: u64, thread: thread::JoinHandle<()>) {
        lock(&self.added).push((id, thread));
    }

    /// Takes the threads of the added stage with this id.
    pub(crate) fn threads_of(&self, id: u64) -> Vec<thread::JoinHandle<()>> {
        lock(&self.added).extract_if(.., |(of, _)| *of == id).map(|(_, thread)| thread).collect()
    }

    /// Takes the threads of all added stages.
    pub(crate) fn added_threads(&self) -> Vec<thread::JoinHandle<()>> {
        lock(&self.added).drain(..).map(|(_, thread)| thread).collect()
    }

    /// True if the calling thread runs an added stage.
    pub(crate) fn is_added_thread(&self) -> bool {
        let own = thread::current().id();
        lock(&self.added).iter().any(|(_, thread)| thread.thread().id() == own)
    }

    /// Counts dropped events.
    pub(crate) fn drop_events(&self, count: usize) {
        // Relaxed: a count that orders no other data.
        let before = self.dropped.fetch_add(count as u64, Ordering::Relaxed);
        let after = before + count as u64;
        // Reports the first drop, and then each time the count doubles. Reporting every drop could flood the
        // log.
        if has_doubled(before, after) {
            self.reports.send(Report::Dropped(after));
        }
    }

    /// The number of dropped events.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Call this when the thread of the stage with this word is about to start.
    pub(crate) fn started(&self, word: usize) {
        self.end.enter();
        self.alive.fetch_add(1, Ordering::Relaxed);
        let mut running = lock(&self.running);
        running.count += 1;
        running.on[word] = running.count;
    }

    /// Records that a stage's thread has finished. Only [`stage_ended`](crate::memory::end::stage_ended)
    /// calls this.
    pub(crate) fn ended(&self, word: usize) {
        // Relaxed: this counter only identifies the last stage to end, and orders no data. A pipeline that
        // never started doesn't report an end.
        if self.alive.fetch_sub(1, Ordering::Relaxed) == 1 && !self.plan().threads.is_empty() {
            self.reports.send(Report::Ended);
        }
        lock(&self.running).on[word] = 0;
        self.ended.notify_all();
    }

    /// Waits until no stage is running, or until the timeout expires. Returns the stages that are still
    /// running.
    pub(crate) fn wait_for_end(&self, limit: Option<Duration>) -> Vec<&'static str> {
        let running = self.wait_while(limit, |running| running.on.iter().any(|start| *start != 0));
        let words: Vec<_> = (0..running.on.len()).filter(|word| running.on[*word] != 0).collect();
        // Unlock first, because `name_of` may take the lock of the stage list.
        drop(running);
        let mut stages: Vec<_> = words.into_iter().map(|word| self.stage_list.name_of(word)).collect();
        stages.dedup();
        stages
    }

    /// Returns the launches that currently use these progress words. Pass the result to
    /// [`wait_for`](Self::wait_for).
    pub(crate) fn starts(&self, words: &[usize]) -> Vec<(usize, u64)> {
        let running = lock(&self.running);
        words.iter().map(|word| (*word, running.on[*word])).filter(|(_, start)| *start != 0).collect()
    }

    /// Waits until none of these launches is running. Returns false on timeout.
    pub(crate) fn wait_for(&self, starts: &[(usize, u64)], limit: Option<Duration>) -> bool {
        let any = |running: &Starts| starts.iter().any(|(word, start)| running.on[*word] == *start);
        !any(&self.wait_while(limit, any))
    }

    fn wait_while(
        &self,
        limit: Option<Duration>,
        is_running: impl Fn(&Starts) -> bool,
    ) -> MutexGuard<'_, Starts> {
        let begun = Instant::now();
        let mut running = lock(&self.running);
        while is_running(&running) {
            running = match limit.map(|limit| limit.saturating_sub(begun.elapsed())) {
                Some(Duration::ZERO) => break,
                None => self.ended.wait(running).unwrap_or_else(PoisonError::into_inner),
                Some(left) => {
                    self.ended.wait_timeout(running, left).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        running
    }
}

#[cfg(test)]
mod tests {
    use disruptor_topology::{Producers, StageRow, Topology};

    use super::*;

    /// A thread that waits for a stage to end must not also wait for a later stage that reuses the same word.
    #[test]
    fn reused_word_counts_as_another_start() {
        const ROW: StageRow = StageRow { name: "work", after: &[], gates: true, access: &[], workers: 1 };
        static TOPOLOGY: Topology =
            Topology { name: "", ring: 8, producers: Producers::Single, stages: &[ROW] };
        let control = Control::new(Arc::new(&TOPOLOGY));
        assert_eq!(control.starts(&[0]), []);
        control.started(0);
        let first = control.starts(&[0]);
        assert!(!control.wait_for(&first, Some(Duration::ZERO)));
        control.ended(0);
        control.started(0);
        assert!(control.wait_for(&first, None));
        assert!(!control.wait_for(&control.starts(&[0]), Some(Duration::ZERO)));
        control.ended(0);
        assert!(control.wait_for_end(None).is_empty());
    }
}
