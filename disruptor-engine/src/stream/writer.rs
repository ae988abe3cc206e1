//! The two threads of a stream. The first runs the ring's only stage, which writes the journal. The second
//! reopens the journal after a failure, and suspends the journal when the stream goes idle.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_journal::{Encoder, Journal, Retention, Suspended, Tail};
use disruptor_runtime::__private::background;
use disruptor_runtime::dynamic::{Builder, DynamicProducer, Handlers, Many, Stage};
use disruptor_runtime::{Fatal, Handler, HandlerResult, JoinError, Monitor, Running, Sequence};

use super::idle::{Activity, Idle, Idleness};
use super::lookup::UpdateTrigger;
use super::slot::Unpacker;
use super::window::{Batch, Window};
use super::{Ids, Signal, Slot, StreamCore, lock};
use super::{Notes, Timers, timer};
use crate::envelope::Event;
use crate::memory::{Reservation, Use};
use crate::registry::Consumers;
use crate::{Error, Options};

/// Whether the stream takes events.
pub(crate) enum State {
    Open(Ring),
    /// The ring takes no more events, because the stream is going idle.
    Suspending(Ring),
    Idle(Box<Idle>),
    /// The stream's threads are starting.
    Waking,
    /// The journal has failed, with this error.
    Unavailable(String),
    Closed,
}

/// The ring whose stage writes the journal. A new ring is created each time the journal is opened.
pub(crate) struct Ring {
    /// The number of times that the journal has been reopened.
    pub(crate) epoch: usize,
    /// The stream sequence of the ring's first event.
    pub(crate) base: Sequence,
    pub(crate) producer: DynamicProducer<Slot, Many>,
    pub(super) monitor: Monitor,
    pub(super) journal: Weak<Mutex<Parked>>,
}

/// Holds the journal between batches. During that time, the stream's own thread may use it.
pub(super) struct Parked {
    pub(super) journal: Option<Box<Journal>>,
    /// Whether retention became due during a batch.
    is_due: bool,
}

impl Parked {
    fn apply_retention(&mut self) {
        // An error can be ignored here. The next write then fails too, which stops the ring and reopens the
        // journal.
        self.is_due = self.journal.as_mut().map(|journal| journal.apply_retention()).is_none();
    }
}

impl Ring {
    /// Returns the sequence that the next event gets.
    pub(crate) fn next_sequence(&self) -> Sequence {
        self.base + self.monitor.published()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.monitor.is_open()
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(ring) => f.debug_tuple("Open").field(&ring.base).finish(),
            Self::Suspending(_) => f.write_str("Suspending"),
            Self::Idle(_) => f.write_str("Idle"),
            Self::Waking => f.write_str("Waking"),
            Self::Unavailable(reason) => f.debug_tuple("Unavailable").field(reason).finish(),
            Self::Closed => f.write_str("Closed"),
        }
    }
}

/// A stream stops writing while this much of its disk is still free. Retention can free space only if
/// consumers can go on storing their positions, states and dead letters.
const LEAVE_FREE_BYTES: u64 = 16 << 20;

/// How often a size limit is checked while no segment fills up, because consumers may have advanced.
const SIZE_RETENTION_PERIOD: Duration = Duration::from_secs(1);

const MIN_RETENTION_PERIOD: Duration = Duration::from_millis(20);
const MAX_RETENTION_PERIOD: Duration = Duration::from_secs(60);

/// The stack size of a stream's threads. The threads run no recursive code, and the default of 2 MiB would
/// count against limits such as `ulimit -d`.
pub(super) const STACK_BYTES: usize = 512 << 10;

/// Why a ring has stopped without a failure.
pub(super) enum Stopped {
    Closed,
    Idle,
}

/// Opens a stream. Unless the stream starts idle, this also starts its threads.
pub(super) fn start(options: Options, directory: &Path) -> Result<Arc<StreamCore>, Error> {
    options.check_ring()?;
    // A larger event would make the journal fail, and lose the events of other publishers.
    let max_event_bytes = journal_options(&options).max_event_bytes();
    let options = options.max_event_at_most(max_event_bytes);
    let directory = std::path::absolute(directory).map_err(Error::io("find", directory))?;
    if options.idle_policy().is_some() {
        let journal = open_suspended(&options, &directory)?;
        let core = load(options, directory, journal.tail())?;
        core.start_idle(journal);
        return Ok(core);
    }
    let journal = match open_journal(&options, &directory) {
        Err(Error::Journal(error)) if error.is_disk_full() => {
            // The stream opens anyway, so that consumers and retention can make room.
            let journal = open_suspended(&options, &directory)?;
            let (core, reason) = (load(options, directory, journal.tail())?, error.to_string());
            core.set_unavailable(&reason);
            let recover = |core: &Arc<StreamCore>| core.supervise(Err(reason), 0, None, Some(journal));
            core.spawn_threads(recover).inspect_err(|_| core.close())?;
            return Ok(core);
        }
        opened => opened?,
    };
    let core = load(options, directory, journal.tail())?;
    let running = core.run(journal, 0)?;
    core.spawn_threads(|core| core.supervise(Ok(running), 0, None, None)).inspect_err(|_| core.close())?;
    Ok(core)
}

/// Restores the state of a stream whose journal has just been opened.
fn load(options: Options, directory: PathBuf, tail: Tail) -> Result<Arc<StreamCore>, Error> {
    let next = tail.durable();
    let mut ids = Ids::new(options.id_window).charged_to(&options.memory);
    let timers = Timers::open(&directory)?;
    restore(&tail, &mut ids, &timers)?;
    let consumers = Consumers::open(&directory, options.order.as_deref(), options.memory.clone())?;
    let confirmer = options.commit_after.as_deref().map(|name| consumers.get_or_add(name)).transpose()?;
    let committed = confirmer.as_ref().map_or(next, |it| it.position().unwrap_or(0).min(next));
    let core = Arc::new_cyclic(|this| StreamCore {
        signal: Signal::new(committed),
        window: Window::new(options.window, &options.memory),
        live_consumers: AtomicUsize::new(0),
        ids: Mutex::new(ids),
        consumers,
        timers,
        notes: Notes::default(),
        groups: Mutex::default(),
        dead: Mutex::default(),
        max_event_bytes: options.max_event.into(),
        confirmer,
        synced: next.into(),
        has_written: AtomicBool::new(false),
        is_standby: AtomicBool::new(options.is_standby),
        state: Mutex::new(State::Waking),
        tail: Mutex::new(tail),
        threads: Mutex::default(),
        idleness: Idleness::default(),
        indexer: Default::default(),
        in_flight: Default::default(),
        this: this.clone(),
        directory,
        options,
    });
    core.open_history()?;
    core.update_retention();
    Ok(core)
}

pub(crate) fn open_journal(options: &Options, directory: &Path) -> Result<Journal, Error> {
    Ok(journal_options(options).open(directory.join("journal"))?)
}

pub(super) fn open_suspended(options: &Options, directory: &Path) -> Result<Suspended, Error> {
    Ok(journal_options(options).open_suspended(directory.join("journal"))?)
}

fn journal_options(options: &Options) -> disruptor_journal::Options {
    disruptor_journal::Options::new()
        .start_small(options.idle_policy().is_some())
        .segment_size(options.segment_size)
        .first_sequence(options.first_sequence)
        .retention(options.retention)
        .keep_at_most(options.keep_at_most)
        .leave_free(if options.is_nested { 0 } else { LEAVE_FREE_BYTES })
        // Keep all events for now. The consumers' positions, which limit retention, are loaded only after the
        // journal is open.
        .keep_from(0)
        .check(disruptor_journal::Check::Tail)
}

/// Reads recent events, to restore their ids and the timers that haven't fired.
fn restore(tail: &Tail, ids: &mut Ids, timers: &Timers) -> Result<(), Error> {
    let next = tail.durable();
    let ids_from = next - ids.window();
    let from = ids_from.min(timers.saved()).max(tail.first_sequence()?);
    let mut events = tail.follow(from)?;
    while let Some(stored) = events.next_event()? {
        let sequence = stored.sequence;
        let Some(event) = Event::decode(sequence, stored.bytes) else { continue };
        if sequence >= timers.saved() {
            timers.replay(&event, stored.bytes);
        }
        if event.has_fields() && sequence >= ids_from {
            ids.add_stored(&event);
        }
    }
    Ok(())
}

impl StreamCore {
    /// Starts the timer thread, and the stream's own thread, which runs `work`.
    pub(super) fn spawn_threads(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) -> Result<(), Error> {
        let named = |name: &str| {
            (thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES), Arc::clone(self))
        };
        let ((thread, core), generation) = (named("stream-timers"), self.timers.generation());
        let timers =
            background::spawn(thread, move || timer::run(&core, generation)).map_err(Error::Thread)?;
        let (thread, core) = named("stream");
        let own = background::spawn(thread, move || work(&core)).inspect_err(|_| self.timers.retire_thread());
        *lock(&self.threads) = vec![own.map_err(Error::Thread)?, timers];
        Ok(())
    }

    /// Starts a ring that writes to this journal.
    pub(super) fn run(self: &Arc<Self>, journal: Journal, epoch: usize) -> Result<Running<Handlers>, Error> {
        let base = journal.next_sequence();
        *lock(&self.tail) = journal.tail();
        self.update_retention();
        let parked = Arc::new(Mutex::new(Parked { journal: Some(Box::new(journal)), is_due: false }));
        let journal = Arc::downgrade(&parked);
        let write = Write {
            journal: None,
            parked,
            core: Arc::clone(self),
            next: base,
            batch: Batch::default(),
            copies: false,
            unpacker: Unpacker::default(),
            index_trigger: UpdateTrigger::default(),
            _memory: self.options.memory.charge(Use::Pipelines, self.options.running_bytes()),
        };
        let mut builder = Builder::multi(self.options.ring, Slot::new);
        builder.name("stream").stack_size(STACK_BYTES);
        self.options.wait.apply(&mut builder);
        builder.handle_events_with([Stage::new("journal", write)]);
        let failed = |error: &dyn fmt::Display| Error::Thread(std::io::Error::other(error.to_string()));
        let pipeline = builder.build().map_err(|error| failed(&error))?;
        let (producer, running) = pipeline.spawn().map_err(|error| failed(&error))?;
        match &mut *self.state() {
            State::Closed => running.monitor().drain(),
            state => {
                *state = State::Open(Ring { epoch, base, producer, monitor: running.monitor(), journal })
            }
        }
        Ok(running)
    }

    /// Reopens the journal after each failure, until the stream is closed or goes idle. `started` is the
    /// running ring, or the error that prevented the ring from starting. In that case, `journal` may hold the
    /// journal.
    pub(super) fn supervise(
        self: &Arc<Self>,
        mut started: Result<Running<Handlers>, String>,
        epoch: usize,
        mut activity: Option<Activity>,
        mut journal: Option<Suspended>,
    ) {
        for epoch in epoch + 1.. {
            let reason = match started.and_then(|running| self.join(running.may_be_idle(), activity.as_mut()))
            {
                Ok(Stopped::Idle) => return,
                Ok(Stopped::Closed) => break,
                Err(reason) => reason,
            };
            // Stop counting this stream as waking. Only a limited number of streams may be waking at a time,
            // so a stream that keeps failing would otherwise block the others.
            activity.iter_mut().for_each(Activity::settle);
            match self.recover(epoch, reason, journal.take()) {
                Some(again) => started = Ok(again),
                None => break,
            }
        }
        self.end();
    }

    /// Returns how often retention is applied, if it removes anything.
    pub(super) fn retention_period(&self) -> Option<Duration> {
        match self.options.retention {
            Retention::Age(age) => Some((age / 10).clamp(MIN_RETENTION_PERIOD, MAX_RETENTION_PERIOD)),
            Retention::Size(_) => Some(SIZE_RETENTION_PERIOD),
            Retention::All | Retention::Snapshot => None,
        }
    }

    /// Waits for the ring to stop, or stops the ring when the stream goes idle. Meanwhile this applies
    /// retention, because the ring's stage only runs when events arrive.
    fn join(
        &self,
        mut running: Running<Handlers>,
        mut activity: Option<&mut Activity>,
    ) -> Result<Stopped, String> {
        let parked = if let State::Open(ring) = &*self.state() { ring.journal.clone() } else { Weak::new() };
        let period = self.retention_period();
        // Retention runs at once, because that may be why the stream was woken, or the disk may be full.
        let mut retention_at = period.map(|_| Instant::now());
        loop {
            let check_at = activity.as_deref().map(Activity::next_check);
            let Some(deadline) = retention_at.into_iter().chain(check_at).min() else {
                return running.join().map(|_| Stopped::Closed).map_err(|failure| failure.to_string());
            };
            running = match running.join_within(deadline.saturating_duration_since(Instant::now())) {
                Err(JoinError::Overdue(overdue)) => overdue.running,
                Err(JoinError::Failed(failure)) => return Err(failure.to_string()),
                Ok(_) => return Ok(Stopped::Closed),
            };
            if retention_at.is_some_and(|at| at <= Instant::now()) {
                self.update_retention();
                if let Some(parked) = parked.upgrade() {
                    lock(&parked).apply_retention();
                }
                self.remove_expired_runs();
                retention_at = period.map(|period| Instant::now() + period);
            }
            if let Some(suspension) = activity.as_deref_mut().and_then(|it| self.begin_suspension(it)) {
                return self.suspend(suspension, running);
            }
        }
    }

    /// Stops accepting events. Events that are already published are still committed.
    pub(super) fn close(&self) {
        self.consumers.fence.close();
        let before = std::mem::replace(&mut *self.state(), State::Closed);
        match before {
            State::Open(ring) => ring.monitor.drain(),
            State::Idle(idle) => self.close_idle(*idle),
            _ => {}
        }
        self.signal.wake();
        self.timers.wake();
        self.notes.wake();
    }
}

/// The ring's only stage, which writes the journal.
struct Write {
    /// The journal, during a batch.
    journal: Option<Box<Journal>>,
    parked: Arc<Mutex<Parked>>,
    core: Arc<StreamCore>,
    /// The stream sequence of the next event.
    next: Sequence,
    /// A copy of the current batch, if any consumer is live.
    batch: Batch,
    copies: bool,
    unpacker: Unpacker,
    index_trigger: UpdateTrigger,
    _memory: Reservation,
}

impl Handler<Slot> for Write {
    fn on_start(&mut self) {
        background::leave_stage();
    }

    fn on_batch_start(&mut self, _: usize, _: usize) {
        if self.journal.is_none() {
            self.copies = self.core.has_live_consumers();
            self.batch.begin(self.next);
        }
    }

    fn on_event(&mut self, slot: &Slot, _: Sequence, end_of_batch: bool) -> HandlerResult {
        let (event, is_joined) = self.unpacker.get(slot);
        // The journal's batch never ends within an atomic append, even if the ring's batch does.
        let end_of_batch = end_of_batch && !is_joined;
        let is_standby = self.core.is_standby();
        // The timer is added first, because the event may turn out to be stored although its write failed.
        if !is_standby && Event::is_timer(event) {
            self.core.timers.add(self.next, event);
        }
        let journal =
            self.journal.get_or_insert_with(|| lock(&self.parked).journal.take().expect("it was parked"));
        let encode = |into: &mut Encoder<'_>| {
            into.put(event);
            Ok(())
        };
        let written = if is_joined {
            journal.append_joined_with(encode)
        } else {
            journal.append_with(end_of_batch, encode)
        };
        written.map_err(Fatal::from)?;
        if self.copies {
            self.copies = self.core.window.copy(event, &mut self.batch);
        }
        if is_standby {
            self.core.timers.copy(self.next, event);
        }
        self.index_trigger.add(event);
        self.next += 1;
        if end_of_batch {
            self.commit();
        }
        Ok(())
    }
}

impl Write {
    /// Announces that the batch is on the disk.
    fn commit(&mut self) {
        self.unpacker.end_batch();
        if self.copies {
            self.core.window.push(std::mem::take(&mut self.batch));
        }
        self.core.sync_to(self.next);
        let mut parked = lock(&self.parked);
        parked.journal = self.journal.take();
        if parked.is_due {
            parked.apply_retention();
        }
        drop(parked);
        self.index_trigger.end_batch(&self.core);
        self.core.wait_for_consumers(self.next);
    }
}
