//! Brings a stream back after its journal has failed.
//!
//! The journal is first opened without a writer, which needs no free space. That shows which events were
//! stored, so publishers get their answers at once. While the disk is full, the journal stays in this state:
//! it is locked, consumers read it, and retention removes what they have finished.
//!
//! Each failure ends an *epoch*. The next one begins after these steps, which are repeated until all succeed:
//!
//! 1. `settle` reads the journal's end. It commits the events that turn out to be stored, forgets the ids and
//!    the timers of the others, and records their loss. It refuses a journal that lacks synced events.
//! 2. `make_room` applies retention, which is how a full disk gets free space.
//! 3. `resume` opens the writer and a new queue, whose events get the lost sequences.
//!
//! The order matters: no sequence is used again before its loss is recorded. While the journal can't even be
//! read, nobody knows which events are stored. They are then *in doubt*, and aren't reported as lost.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::Suspended;
use disruptor_runtime::Sequence;

use super::idle::{Activity, Stopped};
use super::journal::open_suspended;
use super::write_ahead::Unwritten;
use super::writer::Writer;
use super::{State, StreamCore};
use crate::backoff::Backoff;
use crate::lock::lock;
use crate::{Error, system};

/// The backoff for reopening the journal.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The longest pause while the disk is full. Checking for room is much cheaper than opening the journal.
const MAX_PAUSE_FOR_ROOM: Duration = Duration::from_millis(500);

/// How far a recovery has got, between two attempts to start the writer.
enum Recovery {
    /// The journal isn't open, so the next attempt begins by reading it.
    Unread,
    /// The journal is open without a writer, and the publishers know which events it has stored.
    Open(Suspended),
    /// Like `Open`, but the disk has no room for more events.
    DiskFull(Suspended),
}

impl Recovery {
    /// Returns how long to pause before the next attempt.
    fn next_pause(&self, backoff: &mut Backoff) -> Duration {
        match self {
            Self::Unread | Self::Open(_) => backoff.next_delay(),
            Self::DiskFull(_) => backoff.next_delay().min(MAX_PAUSE_FOR_ROOM),
        }
    }
}

impl StreamCore {
    /// Runs the journal's writer, and starts a new one after each failure, until the stream is closed or goes
    /// idle.
    ///
    /// `writer` is the first writer, or the reason why it couldn't start. If the disk was full when the
    /// stream was opened, `open_journal` has the journal, opened without a writer. `activity` is given if the
    /// stream can go idle.
    pub(super) fn supervise(
        self: &Arc<Self>,
        mut writer: Result<Writer, String>,
        mut epoch: usize,
        mut activity: Option<Activity>,
        mut open_journal: Option<Suspended>,
    ) {
        loop {
            let stopped = writer.and_then(|writer| writer.run(activity.as_mut()));
            let reason = match stopped {
                Ok(Stopped::Idle) => return,
                Ok(Stopped::Closed) => break,
                Err(reason) => reason,
            };
            // The stream may have been waking up from idle, which only a limited number of streams may do at
            // a time. Give up its place, or a stream that keeps failing would block the others.
            if let Some(activity) = &mut activity {
                activity.settle();
            }
            // Each failure ends an epoch.
            epoch += 1;
            let Some(new_writer) = self.recover(epoch, reason, open_journal.take()) else { break };
            writer = Ok(new_writer);
        }
        // The stream is closed. Announce that nothing more will be written or committed.
        self.end();
    }

    /// Tries to start the writer of this epoch until that succeeds. Returns `None` if the stream is closed
    /// first. `journal` is given if the stream has never had a writer.
    fn recover(self: &Arc<Self>, epoch: usize, reason: String, journal: Option<Suspended>) -> Option<Writer> {
        assert!(journal.is_none() || epoch == 1, "a writer that fails leaves no journal open");
        self.set_unavailable(&reason);
        let mut recovery = match journal {
            Some(journal) => {
                // No event was published, so none is lost. But `signal` needs the first lost sequence of
                // every epoch that has ended, so give it the sequence after the last event.
                self.signal.record_loss(epoch - 1, self.synced());
                Recovery::Open(journal)
            }
            // Read the journal before the first pause, so that the waiting publishers learn at once whether
            // their events are stored.
            None => self.settle_if_possible(epoch),
        };
        let mut backoff = REOPEN_BACKOFF;
        loop {
            let pause = recovery.next_pause(&mut backoff);
            let is_closed = self.signal.wait_until(Some(Instant::now() + pause), || self.is_closed());
            if is_closed {
                return None;
            }
            match self.try_recover(recovery, epoch) {
                ControlFlow::Break(writer) => return Some(writer),
                ControlFlow::Continue(reached) => recovery = reached,
            }
        }
    }

    /// Makes one attempt to start the writer. Returns the writer, or else where the next attempt begins.
    fn try_recover(self: &Arc<Self>, recovery: Recovery, epoch: usize) -> ControlFlow<Writer, Recovery> {
        // A journal that isn't open yet goes through `settle`, which opens it, and tells the publishers which
        // of their events it has stored.
        let journal = match recovery {
            Recovery::Open(journal) | Recovery::DiskFull(journal) => journal,
            Recovery::Unread => match self.settle(epoch) {
                Ok(journal) => journal,
                Err(error) => {
                    // Tell the publishers that nobody knows yet whether their events are stored.
                    self.signal.doubt();
                    self.set_unavailable(&error.to_string());
                    return ControlFlow::Continue(Recovery::Unread);
                }
            },
        };
        let journal = match self.make_room(journal) {
            Ok(journal) => journal,
            Err(error) => return ControlFlow::Continue(self.restart_recovery(epoch, &error)),
        };
        if journal.needs_room() {
            return ControlFlow::Continue(Recovery::DiskFull(journal));
        }
        match self.resume(journal, epoch) {
            Ok(writer) => ControlFlow::Break(writer),
            Err(error) => ControlFlow::Continue(self.restart_recovery(epoch, &error)),
        }
    }

    /// Reports an error that has closed the journal, and returns where the next attempt begins.
    fn restart_recovery(&self, epoch: usize, error: &Error) -> Recovery {
        // Open the journal again at once. That takes its file lock, so that no other writer gets in during
        // the pause before the next attempt.
        let recovery = self.settle_if_possible(epoch);
        self.set_unavailable(&error.to_string());
        recovery
    }

    /// Tries to open the journal without a writer, and to tell the publishers which events it has stored. An
    /// error is ignored, because the next attempt runs `settle` again, and reports the error.
    fn settle_if_possible(&self, epoch: usize) -> Recovery {
        self.settle(epoch).map_or(Recovery::Unread, Recovery::Open)
    }

    /// Makes publishing fail with this reason, unless the stream is closed. Wakes all waiters, so that they
    /// see the new state.
    pub(super) fn set_unavailable(&self, reason: &str) {
        match &mut *self.state() {
            State::Closed => {}
            // `explain` adds advice if the reason is a limit of the OS.
            state => *state = State::Unavailable(system::explain(&reason)),
        }
        self.signal.wake();
    }

    /// Finds out which events of the epoch before `epoch` are stored, and tells their publishers. Returns the
    /// journal, which is locked but has no writer.
    fn settle(&self, epoch: usize) -> Result<Suspended, Error> {
        let failed_epoch = epoch - 1;
        let path = self.directory.join("journal");
        let journal = self.open_unless_missing(&path)?;
        // A write-ahead log, such as Raft's, keeps its events when the journal fails, so only the events
        // after its end are lost. This is `None` for a stream without such a log.
        let write_ahead_end = self.unwritten.as_ref().map(Unwritten::end);
        // The journal had synced all events below `written` before it failed, so it must still have them.
        let is_complete = |journal: &Suspended| journal.next_sequence() >= self.written();
        let Some(journal) = journal.filter(is_complete) else {
            // The journal was removed, or replaced with an older backup. Refuse to continue, because new
            // events would reuse the sequences of acknowledged events. Record the loss anyway, so that the
            // waiting publishers get their answers.
            self.signal.record_loss(failed_epoch, write_ahead_end.unwrap_or(self.synced()));
            return Err(removed_or_replaced(&path));
        };
        let first_lost = write_ahead_end.unwrap_or(journal.next_sequence());
        self.forget_lost_events(first_lost);
        // Commit first, so that a publisher that learns of the loss can count its stored events.
        self.commit_stored_events(&journal);
        // The loss is recorded before the next queue exists, whose events reuse the lost sequences.
        self.signal.record_loss(failed_epoch, first_lost);
        Ok(journal)
    }

    /// Opens the stream's journal, which is at `path`, without a writer. Returns `None` if it is missing.
    fn open_unless_missing(&self, path: &Path) -> Result<Option<Suspended>, Error> {
        // Check first, because opening a missing journal would create an empty one. If the check itself
        // fails, try to open the journal anyway.
        let exists = path.try_exists().unwrap_or(true);
        if !exists {
            return Ok(None);
        }
        // `noticed` records an error that shows damage, for `Stream::damage`.
        open_suspended(&self.options, &self.directory).map(Some).map_err(|error| self.noticed(error))
    }

    /// Forgets the ids and timers of the events from `first_lost` on. These events never reached the disk,
    /// and new events will reuse their sequences.
    fn forget_lost_events(&self, first_lost: Sequence) {
        let has_write_ahead_log = self.unwritten.is_some();
        if has_write_ahead_log && self.is_standby() {
            // A standby's write-ahead log goes on adding events while the journal is down. Any events from
            // `first_lost` on are such new events, and aren't lost.
            return;
        }
        lock(&self.ids).forget_from(first_lost);
        self.timers.forget_from(first_lost);
    }

    /// Makes readers use this reopened journal, and announces that its events are on the disk.
    fn commit_stored_events(&self, journal: &Suspended) {
        // `window` caches recent batches in memory, and `tail` is the readers' handle of the journal's files.
        self.window.clear();
        *lock(&self.tail) = journal.tail();
        match &self.unwritten {
            // A write-ahead log has made the events durable already. Readers now find them in the journal.
            Some(unwritten) => unwritten.set_written(journal.next_sequence()),
            None => self.sync_to(journal.next_sequence()),
        }
    }

    /// Applies retention to a journal that has no writer.
    fn make_room(&self, mut journal: Suspended) -> Result<Suspended, Error> {
        // While there are timers, retention keeps the events that the timer file doesn't cover yet. Rewrite
        // the file first, so that retention can remove those events too.
        self.timers.save_if_useful();
        // The round is a counter that rises when a pause of retention ends or this replica's role changes.
        // Read it before `update_retention` works out which events are still needed, so that
        // `propose_retention` can tell if that result is outdated.
        let round = self.retention_round();
        self.update_retention();
        journal.apply_retention()?;
        // If the replicas share their retention, the leader proposes that they all remove the expired events.
        self.propose_retention(journal.tail().expirable(), round);
        // Remove the key index's files for the events that are gone.
        self.remove_expired_runs();
        Ok(journal)
    }

    /// Opens the journal's writer, and the queue of this epoch.
    fn resume(self: &Arc<Self>, journal: Suspended, epoch: usize) -> Result<Writer, Error> {
        let mut journal = journal.reopen()?;
        // Apply retention again, although `make_room` just did. Only a writer can remove the current segment,
        // and the next event may need its space.
        journal.apply_retention()?;
        Ok(self.open_queue(journal, epoch))
    }
}

/// Returns the error for a journal that is missing, or that lacks events which it had.
fn removed_or_replaced(journal: &Path) -> Error {
    let reason = "its files were removed or replaced while the stream was open; restore them, and restart";
    Error::io("reopen", journal)(std::io::Error::other(reason))
}
