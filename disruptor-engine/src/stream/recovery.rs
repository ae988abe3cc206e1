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

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::Suspended;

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

impl StreamCore {
    /// Runs the journal's writer, and reopens the journal after each failure, until the stream is closed or
    /// goes idle. `started` is the first writer, or the reason why that writer couldn't start. With such a
    /// reason, `journal` may be the journal, opened without a writer. `activity` is given if the stream can
    /// go idle.
    pub(super) fn supervise(
        self: &Arc<Self>,
        mut started: Result<Writer, String>,
        epoch: usize,
        mut activity: Option<Activity>,
        mut journal: Option<Suspended>,
    ) {
        for next_epoch in epoch + 1.. {
            let reason = match started.and_then(|writer| writer.run(activity.as_mut())) {
                Ok(Stopped::Idle) => return,
                Ok(Stopped::Closed) => break,
                Err(reason) => reason,
            };
            // Stop counting this stream as waking. Only a limited number of streams may be waking at a time,
            // so a stream that keeps failing would otherwise block the others.
            if let Some(activity) = &mut activity {
                activity.settle();
            }
            match self.recover(next_epoch, reason, journal.take()) {
                Some(writer) => started = Ok(writer),
                None => break,
            }
        }
        self.end();
    }

    /// Tries to start the writer of this epoch until that succeeds. Returns `None` if the stream is closed
    /// first. `journal` is given if the stream has never had a writer.
    fn recover(self: &Arc<Self>, epoch: usize, reason: String, journal: Option<Suspended>) -> Option<Writer> {
        assert!(journal.is_none() || epoch == 1, "a writer that fails leaves no journal open");
        self.set_unavailable(&reason);
        if journal.is_some() {
            // No event was published, but each epoch must end with a recorded loss.
            self.signal.record_loss(epoch - 1, self.synced());
        }
        // Find out which events are stored before the first pause, so that publishers get their answers at
        // once. If that fails, the loop tries again and reports the error.
        let mut journal = journal.or_else(|| self.settle(epoch).ok());
        let mut backoff = REOPEN_BACKOFF;
        let mut needs_room = false;
        loop {
            let pause = backoff.next_delay();
            let pause = if needs_room { pause.min(MAX_PAUSE_FOR_ROOM) } else { pause };
            if self.signal.wait_until(Some(Instant::now() + pause), || self.is_closed()) {
                return None;
            }
            needs_room = false;
            let settled = match journal.take().map_or_else(|| self.settle(epoch), Ok) {
                Ok(settled) => settled,
                Err(error) => {
                    self.signal.doubt();
                    self.set_unavailable(&error.to_string());
                    continue;
                }
            };
            let resumed = match self.make_room(settled) {
                Ok(still_full) if still_full.needs_room() => {
                    needs_room = true;
                    journal = Some(still_full);
                    continue;
                }
                Ok(with_room) => self.resume(with_room, epoch),
                Err(error) => Err(error),
            };
            match resumed {
                Ok(writer) => return Some(writer),
                Err(error) => {
                    // Take the lock again at once, so that no other writer gets in during the pause.
                    journal = self.settle(epoch).ok();
                    self.set_unavailable(&error.to_string());
                }
            }
        }
    }

    /// Rejects events with this reason, unless the stream is closed.
    pub(super) fn set_unavailable(&self, reason: &str) {
        match &mut *self.state() {
            State::Closed => {}
            state => *state = State::Unavailable(system::explain(&reason)),
        }
        self.signal.wake();
    }

    /// Finds out which events of the epoch before `epoch` are stored, and tells their publishers. Returns the
    /// journal, which is locked but has no writer.
    fn settle(&self, epoch: usize) -> Result<Suspended, Error> {
        let path = self.directory.join("journal");
        let exists = path.try_exists().unwrap_or(true);
        let journal = if exists {
            Some(open_suspended(&self.options, &self.directory).map_err(|error| self.noticed(error))?)
        } else {
            None
        };
        // A write-ahead log keeps all events that it has taken.
        let log_end = self.unwritten.as_ref().map(Unwritten::end);
        // Refuse to continue if the journal was removed or replaced with an older backup. New events would
        // otherwise reuse the sequences of acknowledged events.
        let Some(journal) = journal.filter(|journal| journal.next_sequence() >= self.written()) else {
            self.signal.record_loss(epoch - 1, log_end.unwrap_or(self.synced()));
            let reason =
                "its files were removed or replaced while the stream was open; restore them, and restart";
            return Err(Error::io("reopen", &path)(std::io::Error::other(reason)));
        };
        let next = log_end.unwrap_or(journal.next_sequence());
        // A standby's write-ahead log goes on adding events while the journal is down.
        let is_still_growing = log_end.is_some() && self.is_standby();
        if !is_still_growing {
            // Events from `next` on never reached the disk, and new events will reuse their sequences.
            lock(&self.ids).forget_from(next);
            self.timers.forget_from(next);
        }
        self.window.clear();
        *lock(&self.tail) = journal.tail();
        // Commit first, so that a publisher that learns of the loss can count its stored events. The loss is
        // recorded before the next queue exists, whose events reuse the lost sequences.
        match &self.unwritten {
            Some(unwritten) => unwritten.set_written(journal.next_sequence()),
            None => self.sync_to(next),
        }
        self.signal.record_loss(epoch - 1, next);
        Ok(journal)
    }

    /// Applies retention to a journal that has no writer.
    fn make_room(&self, mut journal: Suspended) -> Result<Suspended, Error> {
        self.timers.save_if_useful();
        let round = self.retention_round();
        self.update_retention();
        journal.apply_retention()?;
        self.propose_retention(journal.tail().expirable(), round);
        self.remove_expired_runs();
        Ok(journal)
    }

    /// Opens the journal's writer, and the queue of this epoch.
    fn resume(self: &Arc<Self>, journal: Suspended, epoch: usize) -> Result<Writer, Error> {
        let mut journal = journal.reopen()?;
        // Only a writer can remove the current segment, and the next event may need its space.
        journal.apply_retention()?;
        Ok(self.open_queue(journal, epoch))
    }
}
