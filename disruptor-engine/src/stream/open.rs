//! Opens and closes a stream, and starts its threads.
//!
//! The journal is the truth, and everything else is brought into line with it before the stream takes an
//! event:
//!
//! 1. The journal is opened first, because its lock makes this process the only owner of the directory. It
//!    keeps all events for now, because the positions that limit retention aren't known yet.
//! 2. The event ids, by which duplicates are detected, are rebuilt from the recent events, and from those
//!    that the index of ids lacks. So are the timers that the timer file lacks.
//! 3. The consumers are loaded. The confirmer's position shows which events are committed. With a write-ahead
//!    log, such as Raft's, all events in the journal are committed, because the journal gets no others.
//! 4. Positions, timers and groups that are ahead of the events are rolled back, as `history` explains.
//! 5. Only then does retention learn which events it may remove.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::thread;

use disruptor_journal::Tail;
use disruptor_runtime::__private::background;
use disruptor_runtime::Sequence;

use super::batch_cache::BatchCache;
use super::idle::Idleness;
use super::journal::{journal_options, open_journal, open_suspended};
use super::leftovers::CutFiles;
use super::state::State;
use super::write_ahead::Unwritten;
use super::{Ids, Notes, STACK_BYTES, Signal, StreamCore, Timers, timer};
use crate::envelope::Event;
use crate::id_index::IdIndex;
use crate::lock::lock;
use crate::registry::Consumers;
use crate::{Error, Options};

/// The epoch of a stream whose journal hasn't failed since the stream was opened.
const FIRST_EPOCH: usize = 0;

/// Opens a stream. Unless the stream starts idle, this also starts its threads.
pub(super) fn start(options: Options, directory: &Path) -> Result<Arc<StreamCore>, Error> {
    options.check_ring()?;
    // Cap the stream's event size at the journal's limit. A larger event would make the journal fail, and
    // lose the events of other publishers.
    let max_event_bytes = journal_options(&options).max_event_bytes();
    let options = options.max_event_at_most(max_event_bytes);
    let directory = std::path::absolute(directory).map_err(Error::io("find", directory))?;
    if options.idle_policy().is_some() {
        let journal = open_suspended(&options, &directory)?;
        let core = load(options, directory, journal.tail())?;
        core.start_idle(journal);
        return Ok(core);
    }

    let (core, writer, suspended_journal) = match open_journal(&options, &directory) {
        Ok(journal) => {
            let core = load(options, directory, journal.tail())?;
            let writer = core.open_queue(journal, FIRST_EPOCH);
            (core, Ok(writer), None)
        }
        // The stream opens anyway, so that consumers and retention can make room. Given an error in place of
        // a writer, `supervise_writer` recovers as it does after a failed write.
        Err(Error::Journal(error)) if error.is_disk_full() => {
            let journal = open_suspended(&options, &directory)?;
            let core = load(options, directory, journal.tail())?;
            let reason = error.to_string();
            core.set_unavailable(&reason);
            (core, Err(reason), Some(journal))
        }
        Err(error) => return Err(error),
    };
    // Only a stream that can go idle has an activity.
    let activity = None;
    core.spawn_threads(move |core| core.supervise_writer(writer, FIRST_EPOCH, activity, suspended_journal))
        .inspect_err(|_| core.close())?;
    Ok(core)
}

/// Restores the state of a stream whose journal has just been opened.
fn load(options: Options, directory: PathBuf, tail: Tail) -> Result<Arc<StreamCore>, Error> {
    let next = tail.durable();
    let id_index = IdIndex::open(&directory, &options, &tail)?;
    id_index.remove_expired(&tail);
    let mut ids = Ids::new(options.id_window).charged_to(&options.memory).indexed_by(&id_index);
    let findings = options.findings.clone().unwrap_or_default();
    let timers = Timers::open_or_rebuild(&directory, tail.first_sequence()?, &findings)?;
    restore(&tail, &mut ids, &id_index, &timers)?;
    let consumers = Consumers::open(&directory, options.order.as_deref(), options.memory.clone(), findings)?;
    // Without a confirmer, every stored event is committed.
    let confirmer = options.commit_after.as_deref().map(|name| consumers.get_or_add(name)).transpose()?;
    let mut committed = next;
    if let Some(confirmer) = &confirmer {
        if options.has_write_ahead {
            // A write-ahead log passes only committed events on to the journal, so every event below `next`
            // is committed.
            confirmer.move_to(next);
        }
        // The events below the confirmer's position are committed. That position may lie beyond the journal's
        // last event, hence the `min`.
        committed = confirmer.position().unwrap_or(0).min(next);
    }

    let core = Arc::new_cyclic(|this| StreamCore {
        signal: Signal::new(committed),
        batch_cache: BatchCache::new(options.window, &options.memory),
        live_consumers: AtomicUsize::new(0),
        ids: Mutex::new(ids),
        id_index,
        id_upkeep: Mutex::default(),
        first_unsaved_id: 0.into(),
        consumers,
        timers,
        notes: Notes::default(),
        retention: Default::default(),
        groups: Mutex::default(),
        dead: Mutex::default(),
        refusal: Mutex::default(),
        has_refusal: AtomicBool::new(false),
        confirmer,
        unwritten: options.has_write_ahead.then(|| Unwritten::new(next)),
        synced: next.into(),
        has_stopped_writing: AtomicBool::new(false),
        is_standby: AtomicBool::new(options.is_standby),
        state: Mutex::new(State::Waking),
        tail: Mutex::new(tail),
        threads: Mutex::default(),
        idleness: Idleness::default(),
        cut_files: CutFiles::find(&directory, options.retention_age()),
        indexer: Default::default(),
        in_flight: Default::default(),
        has_lingered: Default::default(),
        clock: Default::default(),
        latencies: Default::default(),
        recent_times: Mutex::default(),
        this: this.clone(),
        directory,
        options,
    });
    // Timers and consumers may be ahead of the journal's last event.
    core.roll_back_after_opening()?;
    if !may_be_truncated(&core, committed, next) {
        // While there are timers, retention removes only the events that `core.timers` knows to be committed.
        // Normally the next commit tells it, but on a full disk that commit may never come. So tell it now.
        core.timers.commit(committed);
    }
    // Load and save the kept ids before retention runs.
    core.open_kept_ids();
    core.load_undecided_proposal();
    core.update_retention();
    Ok(core)
}

/// Whether a stream that was just opened may still lose some of its last events. The stream has the events
/// below `next`, and those below `committed` are committed.
fn may_be_truncated(core: &StreamCore, committed: Sequence, next: Sequence) -> bool {
    // A stream can tie its commits to replication in two ways: by a consumer that replicates the events (a
    // confirmer), or by a write-ahead log. A standby with neither may lose even the events below `committed`.
    let is_unconfirmed_standby = core.is_standby() && !core.has_confirmer() && !core.has_write_ahead_log();
    is_unconfirmed_standby || committed != next
}

/// Reads recent events, to restore the timers that haven't fired, and the ids by which the stream detects
/// duplicates.
fn restore(tail: &Tail, ids: &mut Ids, id_index: &IdIndex, timers: &Timers) -> Result<(), Error> {
    let next = tail.durable();
    // The table has the ids of the last `window` events, and all that the index lacks.
    let unindexed_from = id_index.end();
    let ids_from = unindexed_from.min(next - ids.window());
    let (mut appender, mut can_save) = (id_index.appender(next), true);
    // The timers of the events before `covered_end` were saved in a file. Later events must be replayed.
    let first_wanted = ids_from.min(timers.covered_end());
    let first_retained = tail.first_sequence()?;
    let mut events = tail.follow(first_wanted.max(first_retained))?;
    while let Some(stored) = events.next_event()? {
        let sequence = stored.sequence;
        if sequence >= unindexed_from {
            // The stream must open on a full disk too. The writer tries again.
            can_save = can_save && appender.save_if_due(sequence).is_ok();
            appender.add(sequence, stored.bytes);
        }
        let Some(event) = Event::decode(sequence, stored.bytes) else { continue };
        if sequence >= timers.covered_end() {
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
        let timer_thread = background::spawn(thread("stream-timers"), move || timer::run(&core, generation));
        let timer_thread = timer_thread.map_err(Error::Thread)?;
        let core = Arc::clone(self);
        // After a failure, don't leave the timer thread running alone.
        let own_thread = background::spawn(thread("stream"), move || work(&core));
        let own_thread = own_thread.inspect_err(|_| self.timers.retire_thread()).map_err(Error::Thread)?;
        *lock(&self.threads) = vec![own_thread, timer_thread];
        Ok(())
    }

    /// Stops accepting events. Events that are already published are still committed.
    pub(super) fn close(&self) {
        self.consumers.fence.close();
        let before = std::mem::replace(&mut *self.state(), State::Closed);
        match before {
            State::Open(queue) => queue.close(),
            State::Idle(idle) => self.close_idle(*idle),
            // No other state has an open queue. If the stream's thread opens one later, `open_queue` sees
            // `Closed`, and closes it.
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
