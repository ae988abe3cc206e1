//! The journal's background thread. It creates segments in advance, performs the syncs that the stage doesn't
//! perform itself, and applies retention.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use disruptor_runtime::__private::background;
use disruptor_runtime::Sequence;

use super::removal::{Removal, total_bytes};
use super::segment::zeroes::PIECE;
use super::segment::{Segment, SegmentFactory};
use super::supply::{Ready, Supply};
use crate::error::Error;
use crate::options::{Options, SyncPolicy};
use crate::recover::{Index, index_file};
use crate::shared::Shared;

use crate::retention::{Retention, SealedSegment};
use crate::storage;

/// The helper runs no recursive code, and a program may have thousands of journals.
const STACK_BYTES: usize = 512 << 10;

/// Longer intervals are shortened to this, so that a deadline can't overflow.
const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(365 * 24 * 3600);

type Reply<T> = SyncSender<Result<T, Error>>;

/// A request to the helper.
enum Task {
    /// Create the next segment immediately, with at least this many bytes.
    Make(u64, Reply<Segment>),
    /// Create the next segment with the smallest size, because `Make` has failed on a full disk.
    MakeSmallest(Reply<Segment>),
    /// Zero the current segment at least up to this offset, and reply with the offset that was reached.
    Fill(u64, Reply<u64>),
    /// A segment was sealed with `used` bytes after `syncs` syncs, and the writer has rolled to `current`.
    Full { full: SealedSegment, used: u64, syncs: u64, index: Index, current: Segment },
    /// Sync everything that is written, and reply.
    Sync(Reply<()>),
    /// Apply retention. The segment with this number is known to have a durable frame.
    Retain(Option<u64>),
    /// Reply whether a segment is being prepared.
    IsBusy(Reply<bool>),
    /// Reply with the state that the next helper thread needs in order to continue.
    Report(Reply<Report>),
    /// End the thread.
    End,
}

/// What a helper knows about the segments.
pub(super) struct Report {
    pub(super) full: Vec<SealedSegment>,
    /// How far the current segment is filled.
    pub(super) filled: u64,
}

/// A handle for sending requests to the helper from other threads.
#[derive(Clone, Debug)]
pub(crate) struct HelperHandle(Sender<Task>);

impl HelperHandle {
    /// Syncs everything that is written.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.ask(Task::Sync)
    }

    fn ask<T>(&self, task: impl FnOnce(Reply<T>) -> Task) -> Result<T, Error> {
        let (answer, answered) = mpsc::sync_channel(1);
        self.0.send(task(answer)).map_err(|_| gone())?;
        answered.recv().map_err(|_| gone())?
    }

    /// Applies retention. `begun` is the number of the current segment, and is given only if that segment is
    /// known to have a durable frame.
    pub(crate) fn retain(&self, begun: Option<u64>) {
        // If the helper has exited, nothing is removed.
        let _ = self.0.send(Task::Retain(begun));
    }
}

/// The helper thread. Dropping this value stops and joins the thread.
#[derive(Debug)]
pub(crate) struct Helper {
    line: Option<HelperHandle>,
    pub(super) ready: Ready,
    /// The reply to the last request for zeroes that the writer hasn't waited for.
    fill_ahead: Option<Receiver<Result<u64, Error>>>,
    thread: Option<JoinHandle<()>>,
}

fn gone() -> Error {
    Error::Helper("it has panicked, or the journal is closed".to_owned())
}

impl Helper {
    /// Starts the thread. `current` is the segment being written, `full` are the segments before it, and
    /// `prepared` is the next segment if it already exists.
    pub(crate) fn start(
        options: &Options,
        mut factory: SegmentFactory,
        shared: &Arc<Shared>,
        current: &Segment,
        full: Vec<SealedSegment>,
        prepared: Option<Segment>,
    ) -> Result<Self, Error> {
        let (line, tasks) = mpsc::channel();
        let ready = Ready::new(prepared);
        factory.plan_for(total_bytes(&full));
        let work = Work {
            options: options.clone(),
            shared: Arc::clone(shared),
            supply: Supply::new(factory, current, ready.clone()),
            current: current.clone(),
            full,
            failed: false,
            ended: false,
        };
        let thread = thread::Builder::new().name("journal-helper".to_owned()).stack_size(STACK_BYTES);
        let thread = background::spawn(thread, move || work.run(&tasks));
        let thread = thread.map_err(|error| Error::Helper(error.to_string()))?;
        Ok(Self { line: Some(HelperHandle(line)), ready, fill_ahead: None, thread: Some(thread) })
    }

    /// A handle to the thread.
    pub(crate) fn handle(&self) -> Result<HelperHandle, Error> {
        self.line.clone().ok_or_else(gone)
    }

    /// Returns the next segment, which has at least `least` bytes.
    pub(crate) fn take(&self, least: u64) -> Result<Segment, Error> {
        self.ready.take(least).map_or_else(|| self.ask(|answer| Task::Make(least, answer)), Ok)
    }

    /// Returns the next segment, for a mark. Retention needs marks to free space, so on a full disk this
    /// makes the smallest segment, even from the space that should stay free.
    pub(crate) fn take_for_mark(&self) -> Result<Segment, Error> {
        match self.take(0) {
            Err(error) if error.is_disk_full() => self.ask(Task::MakeSmallest),
            taken => taken,
        }
    }

    /// Waits until the current segment is zeroed up to `to`, and keeps a piece of zeroes ahead of that.
    pub(crate) fn fill(&mut self, segment: &mut Segment, to: u64) -> Result<(), Error> {
        if segment.filled >= (to + PIECE).min(segment.size) {
            return Ok(());
        }
        // After a failure, the reply is left in place, so the next attempt is the one that the writer needs.
        if let Some(Ok(Ok(filled))) = self.fill_ahead.as_ref().map(Receiver::try_recv) {
            segment.filled = filled;
            self.fill_ahead = None;
        }
        if segment.filled < to {
            self.fill_ahead = None;
            segment.filled = self.ask(|answer| Task::Fill(to, answer))?;
        }
        if self.fill_ahead.is_none() && segment.filled < (to + PIECE).min(segment.size) {
            let (answer, answered) = mpsc::sync_channel(1);
            self.handle()?.0.send(Task::Fill(segment.filled + 1, answer)).map_err(|_| gone())?;
            self.fill_ahead = Some(answered);
        }
        Ok(())
    }

    /// Whether the thread is preparing a segment.
    pub(crate) fn is_busy(&self) -> bool {
        self.ask(Task::IsBusy).unwrap_or(false)
    }

    /// Waits until the helper has done the tasks that it has so far.
    pub(crate) fn wait(&self) -> Result<(), Error> {
        self.ask(Task::IsBusy).map(drop)
    }

    pub(super) fn report(&self) -> Result<Report, Error> {
        self.ask(Task::Report)
    }

    fn ask<T>(&self, task: impl FnOnce(Reply<T>) -> Task) -> Result<T, Error> {
        self.handle()?.ask(task)
    }

    /// Tells the helper that a segment is full and that the writer has rolled to `current`.
    pub(crate) fn full(
        &mut self,
        full: SealedSegment,
        (used, syncs): (u64, u64),
        index: Index,
        current: &Segment,
    ) -> Result<(), Error> {
        self.fill_ahead = None;
        self.handle()?
            .0
            .send(Task::Full { full, used, syncs, index, current: current.clone() })
            .map_err(|_| gone())
    }

    /// Ends the thread after its last task.
    pub(crate) fn end(&mut self) -> Result<(), Error> {
        if let Some(HelperHandle(line)) = self.line.take() {
            let _ = line.send(Task::End);
        }
        match self.thread.take().map(JoinHandle::join) {
            Some(Err(_)) => Err(gone()),
            _ => Ok(()),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.end();
    }
}

/// The state of the thread.
struct Work {
    options: Options,
    shared: Arc<Shared>,
    supply: Supply,
    current: Segment,
    /// Full segments, oldest first.
    full: Vec<SealedSegment>,
    /// True if a sync has failed. Data written since the last successful sync is never reported as durable.
    failed: bool,
    ended: bool,
}

impl Work {
    fn run(mut self, tasks: &Receiver<Task>) {
        let every = match self.options.sync {
            SyncPolicy::Interval(every) => Some(every.min(MAX_SYNC_INTERVAL)),
            SyncPolicy::Batch | SyncPolicy::None => None,
        };
        let mut due = Instant::now();
        while !self.ended {
            let mut left = None;
            if let Some(every) = every {
                if due <= Instant::now() {
                    self.sync_and_tell(tasks);
                    due = Instant::now() + every;
                }
                left = Some(due.saturating_duration_since(Instant::now()).max(Duration::from_micros(50)));
            }
            let task = match left {
                _ if self.supply.is_due => tasks.try_recv().map_err(|error| match error {
                    TryRecvError::Empty => RecvTimeoutError::Timeout,
                    TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
                }),
                None => tasks.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(left) => tasks.recv_timeout(left),
            };
            match task {
                Err(RecvTimeoutError::Disconnected) => return,
                Ok(task) => self.act(task, tasks),
                Err(RecvTimeoutError::Timeout) if self.supply.is_due => self.supply.work(&self.current),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    fn act(&mut self, task: Task, tasks: &Receiver<Task>) {
        match task {
            Task::Make(least, answer) => _ = answer.send(self.supply.take(least)),
            Task::MakeSmallest(answer) => {
                _ = answer.send(self.supply.factory.complete(self.supply.id, Options::SMALLEST_SEGMENT))
            }
            Task::Fill(to, answer) => _ = answer.send(self.supply.fill(&self.current, to)),
            Task::Full { full, used, syncs, index, current } => {
                self.supply.factory.plan_fill(used, syncs);
                self.supply.factory.plan_for(total_bytes(&self.full));
                self.supply.advance(&current, (used < full.size).then_some(used));
                let before = std::mem::replace(&mut self.current, current);
                let SegmentFactory { directory, journal, .. } = &self.supply.factory;
                // Ignore errors, because a missing index only makes replays slower.
                let _ = index_file::write(directory, *journal, full.id, &index);
                if matches!(self.options.retention, Retention::Age(_)) {
                    // The next writer takes the segment's age from this. Without it, the segment stays longer.
                    let _ = before.file.set_modified(full.ended);
                }
                self.full.push(full);
                if self.options.sync != SyncPolicy::Batch {
                    self.sync_to(&before, full.end);
                }
                self.retain(None);
            }
            Task::Sync(answer) => {
                // With `SyncPolicy::Batch`, leave all syncs to the stage. A sync on this thread could consume
                // a write error that the stage must see.
                if self.options.sync != SyncPolicy::Batch {
                    self.sync_and_tell(tasks);
                }

                let _ = answer.send(if self.failed {
                    Err(Error::Failed("a sync has failed".to_owned()))
                } else {
                    Ok(())
                });
            }
            Task::Retain(begun) => self.retain(begun),
            Task::IsBusy(answer) => _ = answer.send(Ok(self.supply.is_due)),
            Task::Report(answer) => {
                let _ = answer
                    .send(Ok(Report { full: self.full.clone(), filled: self.supply.filled(&self.current) }));
            }
            Task::End => self.ended = true,
        }
    }

    /// Syncs everything that is written so far. Earlier tasks are handled first, because they may refer to
    /// full segments that are not synced yet.
    fn sync_and_tell(&mut self, tasks: &Receiver<Task>) {
        let written = self.shared.written();
        while let Ok(task) = tasks.try_recv() {
            self.act(task, tasks);
        }
        if written > self.shared.durable() {
            self.sync_to(&self.current.clone(), written);
        }
    }

    /// Syncs a segment, and never retries if that fails. On success, everything below `durable` is on disk.
    fn sync_to(&mut self, segment: &Segment, durable: Sequence) {
        if self.failed {
            return;
        }
        match sync(segment) {
            Ok(()) => self.shared.sync(durable),
            Err(error) => {
                self.failed = true;
                self.shared.fail(error);
            }
        }
    }

    /// Removes the segments and snapshots that are not retained.
    fn retain(&mut self, begun: Option<u64>) {
        let Self { options, shared, supply: Supply { factory, .. }, current, full, .. } = self;
        let is_marked = begun == Some(current.id);
        // On a disk that is nearly full, other files need the space more than this journal needs spares.
        let is_disk_full = factory.is_disk_full();
        let removal = Removal { options, shared, current_bytes: current.size, is_marked, is_disk_full };
        removal.apply(full, factory, !is_disk_full);
    }
}

/// Syncs a segment's frames. Fails if the file has been deleted, because its events are then lost.
pub(super) fn sync(Segment { file, path, .. }: &Segment) -> Result<(), Error> {
    storage::sync(file, path, "frame")?;
    storage::is_linked(file, path)
}
