//! Opens and closes a stream, and starts its threads.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::thread;

use disruptor_journal::{Journal, Suspended, Tail};
use disruptor_runtime::__private::background;

use super::idle::{Activity, Idle, Idleness, Stopped};
use super::queue::Queue;
use super::window::Window;
use super::write_ahead::Unwritten;
use super::writer::Writer;
use super::{Ids, Notes, STACK_BYTES, Signal, StreamCore, Timers, lock, timer};
use crate::envelope::Event;
use crate::registry::Consumers;
use crate::{Error, Options};

/// Whether the stream takes events.
pub(crate) enum State {
    Open(Arc<Queue>),
    /// The queue takes no more events, because the stream is going idle.
    Suspending(Arc<Queue>),
    Idle(Box<Idle>),
    /// The stream's threads are starting.
    Waking,
    /// The journal has failed, with this error.
    Unavailable(String),
    Closed,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open(queue) => f.debug_tuple("Open").field(&queue.base).finish(),
            Self::Suspending(_) => f.write_str("Suspending"),
            Self::Idle(_) => f.write_str("Idle"),
            Self::Waking => f.write_str("Waking"),
            Self::Unavailable(reason) => f.debug_tuple("Unavailable").field(reason).finish(),
            Self::Closed => f.write_str("Closed"),
        }
    }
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
    let writer = core.open_queue(journal, 0);
    core.spawn_threads(|core| core.supervise(Ok(writer), 0, None, None)).inspect_err(|_| core.close())?;
    Ok(core)
}

/// Restores the state of a stream whose journal has just been opened.
fn load(options: Options, directory: PathBuf, tail: Tail) -> Result<Arc<StreamCore>, Error> {
    let next = tail.durable();
    let mut ids = Ids::new(options.id_window).charged_to(&options.memory);
    let findings = options.findings.clone().unwrap_or_default();
    let timers = Timers::open_or_rebuild(&directory, tail.first_sequence()?, &findings)?;
    restore(&tail, &mut ids, &timers)?;
    let consumers = Consumers::open(&directory, options.order.as_deref(), options.memory.clone(), findings)?;
    let confirmer = options.commit_after.as_deref().map(|name| consumers.get_or_add(name)).transpose()?;
    if let Some(confirmer) = confirmer.as_ref().filter(|_| options.has_write_ahead) {
        confirmer.move_to(next);
    }
    let committed = confirmer.as_ref().map_or(next, |it| it.position().unwrap_or(0).min(next));
    let core = Arc::new_cyclic(|this| StreamCore {
        signal: Signal::new(committed),
        window: Window::new(options.window, &options.memory),
        live_consumers: AtomicUsize::new(0),
        ids: Mutex::new(ids),
        consumers,
        timers,
        notes: Notes::default(),
        retention: Default::default(),
        groups: Mutex::default(),
        dead: Mutex::default(),
        max_event_bytes: options.max_event.into(),
        refusal: Mutex::default(),
        has_refusal: AtomicBool::new(false),
        confirmer,
        unwritten: options.has_write_ahead.then(|| Unwritten::new(next)),
        synced: next.into(),
        has_written: AtomicBool::new(false),
        is_standby: AtomicBool::new(options.is_standby),
        state: Mutex::new(State::Waking),
        tail: Mutex::new(tail),
        threads: Mutex::default(),
        idleness: Idleness::default(),
        indexer: Default::default(),
        in_flight: Default::default(),
        may_linger: Default::default(),
        latencies: Default::default(),
        this: this.clone(),
        directory,
        options,
    });
    core.open_history()?;
    core.load_retention(false);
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
        .defer_retention(options.shares_retention)
        .keep_at_most(options.keep_at_most)
        .leave_free(if options.is_nested { 0 } else { options.leave_free })
        // A replica may need the space that it leaves free, which is less than 4 MiB on a small disk.
        .fill_disk_closely(options.is_standby)
        .fallocate_in_bulk(options.fallocates)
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

    /// Reopens the journal after each failure, until the stream is closed or goes idle. `started` is the
    /// writer, or the error that prevented it from starting. In that case, `journal` may hold the journal.
    pub(super) fn supervise(
        self: &Arc<Self>,
        mut started: Result<Writer, String>,
        epoch: usize,
        mut activity: Option<Activity>,
        mut journal: Option<Suspended>,
    ) {
        for epoch in epoch + 1.. {
            let reason = match started.and_then(|writer| writer.run(activity.as_mut())) {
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

    /// Stops accepting events. Events that are already published are still committed.
    pub(super) fn close(&self) {
        self.consumers.fence.close();
        let before = std::mem::replace(&mut *self.state(), State::Closed);
        match before {
            State::Open(queue) => queue.close(),
            State::Idle(idle) => self.close_idle(*idle),
            _ => {}
        }
        self.signal.wake();
        self.timers.wake();
        self.notes.wake();
        self.unwritten.iter().for_each(Unwritten::wake);
    }
}
