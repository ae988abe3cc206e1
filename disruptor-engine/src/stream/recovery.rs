//! Brings a stream back after its journal has failed.
//!
//! The journal is first opened without a writer, which needs no free space. That shows which events were
//! stored, so publishers get their answers at once. While the disk is full, the journal stays in this state:
//! it is locked, consumers read it, and retention removes what they have finished.
//!
//! Each failure ends an epoch. The next one begins after these steps, which are repeated until all succeed:
//!
//! 1. `reopen_and_record_loss` reads the journal's end. It commits the events that turn out to be stored, and
//!    forgets the ids and the timers of the lost ones. It refuses a journal that lacks synced events.
//! 2. `free_disk_space` applies retention.
//! 3. `resume_writing` opens the writer and a new queue, whose events get the lost sequences.
//!
//! The order matters: no sequence is used again before its loss is recorded. While the journal can't even be
//! read, nobody knows which events are stored. They are then in doubt, and aren't reported as lost.

use std::ops::ControlFlow;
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
    Unopened,
    /// The journal is open without a writer, and the publishers know which events it has stored.
    Open(Suspended),
    /// Like `Open`, but the disk has no room for more events.
    DiskFull(Suspended),
}

impl StreamCore {
    /// Runs the journal's writer, and starts a new one after each failure, until the stream is closed or goes
    /// idle.
    ///
    /// - `writer` is the first writer, or the reason why it couldn't start.
    /// - `epoch` counts the failures so far.
    /// - `activity` is given if the stream can go idle.
    /// - `suspended_journal` is given if the disk was full when the stream opened. It has no writer.
    pub(super) fn supervise_writer(
        self: &Arc<Self>,
        mut writer: Result<Writer, String>,
        mut epoch: usize,
        mut activity: Option<Activity>,
        mut suspended_journal: Option<Suspended>,
    ) {
        loop {
            let stopped = writer.and_then(|writer| writer.run(activity.as_mut()));
            let reason = match stopped {
                Ok(Stopped::Idle) => return,
                Ok(Stopped::Closed) => break,
                Err(reason) => reason,
            };
            // Only a limited number of streams may wake from idle at a time. Stop counting this stream as
            // waking, or it would block the others for as long as it keeps failing.
            if let Some(activity) = &mut activity {
                activity.finish_waking();
            }
            epoch += 1;
            let Some(new_writer) = self.recover(epoch, reason, suspended_journal.take()) else { break };
            writer = Ok(new_writer);
        }
        self.announce_end();
    }

    /// After a failure, keeps trying to start a new writer. Returns `None` if the stream is closed first.
    ///
    /// `epoch` counts the failures, including this one, and `reason` describes this one. `journal` is given
    /// only if the stream's very first writer couldn't start, which leaves the journal open.
    fn recover(self: &Arc<Self>, epoch: usize, reason: String, journal: Option<Suspended>) -> Option<Writer> {
        assert!(journal.is_none() || epoch == 1, "a writer that fails leaves no journal open");
        self.set_unavailable(&reason);
        let mut recovery = match journal {
            Some(journal) => {
                // No event was published, so none is lost. But `record_loss` must be called for every
                // failure, so give it the sequence after the last event.
                self.signal.record_loss(epoch - 1, self.synced());
                Recovery::Open(journal)
            }
            // Read the journal before the first pause, so that the waiting publishers learn at once whether
            // their events are stored.
            None => self.reopen_if_possible(epoch),
        };
        let mut backoff = REOPEN_BACKOFF;
        loop {
            let mut pause = backoff.next_delay();
            if matches!(recovery, Recovery::DiskFull(_)) {
                pause = pause.min(MAX_PAUSE_FOR_ROOM);
            }
            if self.signal.wait_until(Some(Instant::now() + pause), || self.is_closed()) {
                return None;
            }
            match self.try_recover(recovery, epoch) {
                ControlFlow::Break(writer) => return Some(writer),
                ControlFlow::Continue(progress) => recovery = progress,
            }
        }
    }

    /// Makes one attempt to start the writer. Returns the writer, or else the state from which to try again.
    fn try_recover(self: &Arc<Self>, recovery: Recovery, epoch: usize) -> ControlFlow<Writer, Recovery> {
        let journal = match recovery {
            Recovery::Open(journal) | Recovery::DiskFull(journal) => journal,
            Recovery::Unopened => match self.reopen_and_record_loss(epoch) {
                Ok(journal) => journal,
                Err(error) => {
                    self.signal.mark_in_doubt();
                    self.set_unavailable(&error.to_string());
                    return ControlFlow::Continue(Recovery::Unopened);
                }
            },
        };
        let journal = match self.free_disk_space(journal) {
            Ok(journal) => journal,
            Err(error) => return ControlFlow::Continue(self.restart_recovery(epoch, &error)),
        };
        // A replica counts as having room while its journal is open. If it opened only to fail again, the
        // leader would accept more events each time, until they left no room for the entry that frees some.
        let waiting_bytes = self.unwritten.as_ref().map_or(0, Unwritten::bytes);
        if journal.needs_room_for(waiting_bytes as u64) {
            return ControlFlow::Continue(Recovery::DiskFull(journal));
        }
        match self.resume_writing(journal, epoch) {
            Ok(writer) => ControlFlow::Break(writer),
            Err(error) => ControlFlow::Continue(self.restart_recovery(epoch, &error)),
        }
    }

    /// Reports an error that has closed the journal. Returns the state from which to try recovering again.
    fn restart_recovery(&self, epoch: usize, error: &Error) -> Recovery {
        // Open the journal again at once. That takes its file lock, so that no other writer gets in during
        // the pause before the next attempt.
        let recovery = self.reopen_if_possible(epoch);
        self.set_unavailable(&error.to_string());
        recovery
    }

    /// Tries to reopen the failed journal without a writer. An error is dropped, because the next attempt
    /// then opens the journal again, and reports its own error.
    fn reopen_if_possible(&self, next_epoch: usize) -> Recovery {
        self.reopen_and_record_loss(next_epoch).map_or(Recovery::Unopened, Recovery::Open)
    }

    /// Makes publishing fail with this reason, unless the stream is closed. Wakes all waiters, so that they
    /// see the new state.
    pub(super) fn set_unavailable(&self, reason: &str) {
        match &mut *self.state() {
            State::Closed => {}
            state => *state = State::Unavailable(system::explain(&reason)),
        }
        self.signal.wake();
    }

    /// Reopens the journal after a failure, finds out which events it has stored, and tells their publishers.
    /// Returns the journal, which is locked but has no writer.
    fn reopen_and_record_loss(&self, next_epoch: usize) -> Result<Suspended, Error> {
        let failed_epoch = next_epoch - 1;
        let path = self.directory.join("journal");
        // Check first, because opening a missing journal would create an empty one. If the check itself
        // fails, try to open the journal anyway.
        let journal =
            path.try_exists().unwrap_or(true).then(|| open_suspended(&self.options, &self.directory));
        let journal = journal.transpose().map_err(|error| self.record_if_damage(error))?;
        // If the stream has a write-ahead log, such as Raft's, that log keeps its events when the journal
        // fails. Only the events from `write_ahead_end` on are then lost.
        let write_ahead_end = self.unwritten.as_ref().map(Unwritten::end);
        // The journal had synced all events below `written` before it failed, so it must still have them.
        let is_complete = |journal: &Suspended| journal.next_sequence() >= self.written();
        let Some(journal) = journal.filter(is_complete) else {
            // The journal was removed, or replaced with an older backup. Refuse to continue, because new
            // events would reuse the sequences of acknowledged events. Record the loss anyway, so that the
            // waiting publishers get their answers.
            let first_lost = write_ahead_end.unwrap_or(self.synced());
            self.signal.record_loss(failed_epoch, first_lost);
            let reason =
                "its files were removed or replaced while the stream was open; restore them, and restart";
            return Err(Error::io("reopen", &path)(std::io::Error::other(reason)));
        };
        let first_lost = write_ahead_end.unwrap_or(journal.next_sequence());
        self.forget_lost_events(first_lost);
        // Commit before recording the loss. A publisher that sees the loss may ask at once how many of its
        // events are committed.
        self.commit_stored_events(&journal);
        // The next queue will reuse the lost sequences, so the loss must be recorded before that queue opens.
        self.signal.record_loss(failed_epoch, first_lost);
        Ok(journal)
    }

    /// Forgets the ids and timers of the events from `first_lost` on. These events never reached the disk,
    /// and new events will reuse their sequences.
    fn forget_lost_events(&self, first_lost: Sequence) {
        if self.has_write_ahead_log() && self.is_standby() {
            // While the journal is down, a standby goes on receiving events into its write-ahead log. Any
            // events from `first_lost` on have arrived that way, and aren't lost.
            return;
        }
        lock(&self.ids).forget_from(first_lost);
        self.timers.forget_from(first_lost);
    }

    /// Makes readers use this reopened journal, and announces that its events are on the disk.
    fn commit_stored_events(&self, journal: &Suspended) {
        self.batch_cache.clear();
        *lock(&self.tail) = journal.tail();
        match &self.unwritten {
            // A write-ahead log has made the events durable already. Readers now find them in the journal.
            Some(unwritten) => unwritten.set_written(journal.next_sequence()),
            None => self.announce_synced(journal.next_sequence()),
        }
    }

    /// Applies retention to a journal that has no writer.
    fn free_disk_space(&self, mut journal: Suspended) -> Result<Suspended, Error> {
        // While there are timers, retention keeps the events that the timer file doesn't cover yet. Rewrite
        // the file first, so that retention can remove those events too.
        self.timers.save_if_useful();
        // Read this first. With it, `propose_retention` notices if the replica's role has changed meanwhile,
        // or a pause of retention has ended. Either can change which events are needed.
        let round_at_start = self.retention_round();
        self.update_retention();
        journal.apply_retention()?;
        self.propose_retention(self.expirable_end(&journal.tail()), round_at_start);
        self.remove_expired_index_files();
        self.erase_leftovers();
        Ok(journal)
    }

    /// Opens the journal's writer, and the queue of this epoch.
    fn resume_writing(self: &Arc<Self>, journal: Suspended, epoch: usize) -> Result<Writer, Error> {
        let mut journal = journal.reopen()?;
        // Apply retention again: only a writer can remove the current segment, and the next event may need
        // its space.
        journal.apply_retention()?;
        Ok(self.open_queue(journal, epoch))
    }
}
