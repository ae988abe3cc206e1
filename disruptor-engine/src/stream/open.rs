//! Opens and closes a stream, and starts its threads.
//!
//! The journal is the truth, and everything else is brought into line with it before the stream takes an
//! event:
//!
//! 1. The journal is opened first, because its lock makes this process the only owner of the directory. It
//!    keeps all events for now, because the positions that limit retention aren't known yet.
//! 2. The ids, and the timers that their file lacks, are rebuilt from the recent events.
//! 3. The consumers are loaded. With a confirmer, its position shows which events are committed. With a
//!    write-ahead log, all of them are, because the journal gets no others.
//! 4. Whatever is ahead of the events is rolled back, as `history` explains.
//! 5. Only then does retention learn which events it may remove.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::thread;

use disruptor_journal::Tail;
use disruptor_runtime::__private::background;

use super::idle::Idleness;
use super::journal::{journal_options, open_journal, open_suspended};
use super::state::State;
use super::window::Window;
use super::write_ahead::Unwritten;
use super::{Ids, Notes, STACK_BYTES, Signal, StreamCore, Timers, timer};
use crate::envelope::Event;
use crate::lock::lock;
use crate::registry::Consumers;
use crate::{Error, Options};

/// The epoch of a stream whose journal hasn't failed since the stream was opened.
const FIRST_EPOCH: usize = 0;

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
            let core = load(options, directory, journal.tail())?;
            let reason = error.to_string();
            core.set_unavailable(&reason);
            let recover =
                |core: &Arc<StreamCore>| core.supervise(Err(reason), FIRST_EPOCH, None, Some(journal));
            core.spawn_threads(recover).inspect_err(|_| core.close())?;
            return Ok(core);
        }
        opened => opened?,
    };
    let core = load(options, directory, journal.tail())?;
    let writer = core.open_queue(journal, FIRST_EPOCH);
    core.spawn_threads(|core| core.supervise(Ok(writer), FIRST_EPOCH, None, None))
        .inspect_err(|_| core.close())?;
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
    if let Some(confirmer) = &confirmer
        && options.has_write_ahead
    {
        confirmer.move_to(next);
    }
    let committed = match &confirmer {
        Some(confirmer) => confirmer.position().unwrap_or(0).min(next),
        None => next,
    };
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
        unwritten: if options.has_write_ahead { Some(Unwritten::new(next)) } else { None },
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
    // Tell the timers which events are committed. Retention waits until the file of timers covers an event,
    // and on a full disk no later commit would report these events. Skip this while events may still be
    // truncated: uncommitted events wait for their confirmer, and a standby with neither a confirmer nor a
    // write-ahead log may lose any of its last events.
    let may_be_cut = core.is_standby() && !core.has_confirmer() && core.unwritten.is_none();
    if committed == next && !may_be_cut {
        core.timers.commit(committed);
    }
    let is_decided = false;
    core.load_retention(is_decided);
    core.update_retention();
    Ok(core)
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
        let thread = |name: &str| thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        let core = Arc::clone(self);
        let generation = self.timers.generation();
        let timers = background::spawn(thread("stream-timers"), move || timer::run(&core, generation));
        let timers = timers.map_err(Error::Thread)?;
        let core = Arc::clone(self);
        let own = background::spawn(thread("stream"), move || work(&core));
        if own.is_err() {
            self.timers.retire_thread();
        }
        *lock(&self.threads) = vec![own.map_err(Error::Thread)?, timers];
        Ok(())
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
        if let Some(unwritten) = &self.unwritten {
            unwritten.wake();
        }
    }
}
