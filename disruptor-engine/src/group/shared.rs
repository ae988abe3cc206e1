//! The part of a group that all its handles share: locking, saving and waking.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;
use futures_timer::Delay;

use super::dispatcher::{Phase, Report};
use super::state::{GroupState, MAX_UNRECORDED_EVENTS, Offer};
use super::{GroupError, GroupInfo, lease, limit, wait_for_replicas};
use crate::lock::lock;
use crate::registry::Named;
use crate::stream::StreamCore;
use crate::{Error, files};

/// How often the position, which only retention reads, is stored while workers are busy.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// A group frees its buffers after no worker has made progress for this long.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) core: Arc<StreamCore>,
    pub(super) named: Arc<Named>,
    /// Held while events are read and dead letters are written, but not while the state is saved.
    state: Mutex<GroupState>,
    /// A copy of the state's figures, for callers that must not wait for the disk.
    summary: Mutex<Summary>,
    saving: Mutex<Saving>,
    saved: Condvar,
}

#[derive(Debug, Default)]
struct Summary {
    /// `lag` and `waiting` cover only the events below `frontier`.
    info: GroupInfo,
    frontier: Sequence,
    has_ready: bool,
    has_room: bool,
    next_due: Option<Instant>,
    /// The state's version, and when it last changed. The time is `None` after the buffers were freed.
    version: u64,
    changed: Option<Instant>,
    /// Whether the group was removed, or replaced by a replicated state.
    is_removed: bool,
}

#[derive(Debug, Default)]
struct Saving {
    is_busy: bool,
    /// The version of the state on disk.
    version: u64,
    /// The state that this process last saved, or `None` if the group follows a consumer.
    saved: Option<SavedFrontier>,
    /// The same for the last state that the replicas have confirmed.
    confirmed: Option<SavedFrontier>,
    /// The stored position, and when it was stored.
    position: Option<(Sequence, Instant)>,
}

/// How far a saved state has read, and in which run.
#[derive(Clone, Copy, Debug)]
struct SavedFrontier {
    run: u64,
    frontier: Sequence,
}

/// A group's open events, counted as in the fields of `GroupInfo` with the same names.
struct OpenCounts {
    lag: u64,
    pending: u64,
    waiting: u64,
}

/// Counts the open events, including the stored ones that aren't in the dispatcher yet. `has_ready` says
/// whether a pull may get one of them now.
fn count_open(state: &GroupState, has_ready: bool) -> OpenCounts {
    let tally = state.dispatcher.tally();
    let lag = (state.dispatcher.open_events() + state.unresolved.len()) as u64 - tally.acked;
    let is_pending = |phase| matches!(phase, Phase::Leased { is_acked: false, .. });
    let unresolved_pending = state.unresolved.iter().filter(|(_, event)| is_pending(event.phase)).count();
    let pending = tally.leased + unresolved_pending as u64;
    // Events may be queued behind a delayed event, so no open event counts as waiting until the delay ends.
    let is_paused = tally.delayed > 0 && !has_ready;
    let waiting = if is_paused { 0 } else { lag - tally.delayed - pending };
    OpenCounts { lag, pending, waiting }
}

/// An event that a pull has leased, but that no worker has received.
pub(super) struct Returned {
    pub(super) sequence: Sequence,
    /// Whether the pull's filter has skipped the event, which finishes it.
    pub(super) is_filtered: bool,
}

/// Counts a worker as waiting.
struct Waiting<'a>(&'a Shared);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.0.summary).info.waiting_workers -= 1;
    }
}

impl Shared {
    pub(super) fn new(core: &Arc<StreamCore>, named: Arc<Named>, name: &str, state: GroupState) -> Self {
        let info = GroupInfo { name: name.to_owned(), ..GroupInfo::default() };
        let shared = Self {
            core: Arc::clone(core),
            named,
            state: Mutex::new(state),
            summary: Mutex::new(Summary { info, ..Summary::default() }),
            saving: Mutex::default(),
            saved: Condvar::new(),
        };
        shared.summarize(&lock(&shared.state), None);
        shared
    }

    /// Fails if the group was removed, or if the stream is closed or is a standby.
    fn check(&self) -> Result<(), GroupError> {
        let summary = lock(&self.summary);
        if summary.is_removed {
            return Err(GroupError::Unknown { name: summary.info.name.clone() });
        }
        drop(summary);
        super::check_writable(&self.core)
    }

    /// Changes the state in memory.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut GroupState) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let mut state = lock(&self.state);
        self.check()?;
        let result = change(&mut state);
        state.events.close_files();
        self.summarize(&state, result.as_ref().err());
        result
    }

    /// Changes the state, and waits until the state is on disk and replicated. It also waits if nothing has
    /// changed, because the caller may be repeating a change that isn't durable yet.
    pub(super) fn change_durably<T>(
        &self,
        change: impl FnOnce(&mut GroupState) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let result = self.change(change)?;
        self.commit()?;
        Ok(result)
    }

    /// Takes back events that no worker has received.
    pub(super) fn take_back(&self, lease: u64, events: &[Returned]) {
        if !events.is_empty() {
            let mut state = lock(&self.state);
            for event in events {
                state.dispatcher.take_back(event.sequence, lease, event.is_filtered);
            }
            state.version += 1;
            self.summarize(&state, None);
        }
    }

    /// Turns leased events into dead letters, each with its reason.
    pub(super) fn fail(&self, lease: Option<u64>, events: &[(Sequence, String)]) -> Result<(), GroupError> {
        if events.is_empty() {
            return Ok(());
        }
        self.change(|state| {
            for (sequence, reason) in events {
                state.dispatcher.report(*sequence, lease, Report::Reject { reason });
            }
            state.refresh()
        })
    }

    /// Updates the summary, and wakes the waiting workers if they have something to do. An `error` of the
    /// stream becomes the group's problem, and a change without such an error clears the problem.
    fn summarize(&self, state: &GroupState, error: Option<&GroupError>) {
        let dispatcher = &state.dispatcher;
        let has_ready = dispatcher.first_ready().is_some() || !state.unresolved.is_empty();
        let open = count_open(state, has_ready);
        let has_room = state.has_room();
        let next_due = state.next_due();

        let mut summary = lock(&self.summary);
        let is_unblocked = (has_ready && !summary.has_ready) || (has_room && !summary.has_room);
        let is_due_earlier = next_due.is_some_and(|new| summary.next_due.is_none_or(|old| new < old));
        let is_rewound = dispatcher.frontier < summary.frontier;
        let has_new_options = state.options != summary.info.options;
        let must_wake = is_unblocked || is_due_earlier || is_rewound || has_new_options;

        if has_new_options {
            summary.info.options = state.options.clone();
        }
        if summary.version != state.version {
            summary.version = state.version;
            summary.changed = Some(Instant::now());
            summary.info.problem = None;
        }
        if let Some(error @ GroupError::Stream(_)) = error {
            summary.info.problem = Some(error.to_string());
        }
        summary.frontier = dispatcher.frontier;
        summary.has_ready = has_ready;
        summary.has_room = has_room;
        summary.next_due = next_due;
        let info = &mut summary.info;
        info.position = state.position();
        info.counts = dispatcher.counts;
        info.lag = open.lag;
        info.pending = open.pending;
        info.waiting = open.waiting;
        let has_workers = info.waiting_workers > 0;
        drop(summary);
        if must_wake && has_workers {
            self.core.signal.wake_readers();
        }
    }

    /// Returns the sequence below which the group may read, or `None` if its upstream consumer is missing.
    fn limit(&self, summary: &Summary) -> Option<Sequence> {
        let upstream = match &summary.info.options.after {
            Some(after) => Some(self.core.consumers.get(after)?),
            None => None,
        };
        Some(limit(&self.core, upstream.as_deref()))
    }

    pub(super) fn info(&self) -> GroupInfo {
        let summary = lock(&self.summary);
        let unread = |end: Sequence| (end - summary.frontier).max(0).unsigned_abs();
        let mut info = summary.info.clone();
        info.lag += unread(self.core.signal.committed());
        match self.limit(&summary) {
            Some(limit) => {
                info.waiting += unread(limit);
                info.is_blocked = unread(limit) > 0 && !summary.has_room && !summary.has_ready;
            }
            None => {
                let after = info.options.after.clone().unwrap_or_default();
                info.problem = Some(GroupError::NoUpstream { after }.to_string());
            }
        }
        info
    }

    /// Whether a pull may return an event or an error now. A missing upstream consumer is such an error.
    pub(super) fn is_ready(&self) -> bool {
        let summary = lock(&self.summary);
        summary.has_ready
            || summary.is_removed
            || self.limit(&summary).is_none_or(|limit| summary.has_room && summary.frontier < limit)
            || summary.next_due.is_some_and(|due| due <= Instant::now())
            || self.core.signal.has_ended()
    }

    /// Registers a waiting worker. Also returns when the next lease or delay ends.
    fn begin_waiting(&self) -> (Waiting<'_>, Option<Instant>) {
        let mut summary = lock(&self.summary);
        summary.info.waiting_workers += 1;
        (Waiting(self), summary.next_due)
    }

    /// Whether a waiting worker must wake up, because a pull may return something now, or because a lease or
    /// a delay now ends before `due`. `due` is the earliest such end that the worker knew when it began to
    /// wait.
    fn has_news(&self, due: Option<Instant>) -> bool {
        let next_due = lock(&self.summary).next_due;
        self.is_ready() || next_due.is_some_and(|new| due.is_none_or(|old| new < old))
    }

    /// Blocks until the group may be ready, or until the deadline.
    pub(super) fn wait(&self, deadline: Option<Instant>) {
        let (_waiting, due) = self.begin_waiting();
        self.core.signal.wait_until(deadline.into_iter().chain(due).min(), || self.has_news(due));
    }

    pub(super) async fn wait_async(&self) {
        let (_waiting, due) = self.begin_waiting();
        let mut timer = due.map(|due| Delay::new(due.saturating_duration_since(Instant::now())));
        let mut news = pin!(self.core.signal.wait_until_async(|| self.has_news(due)));
        poll_fn(|context| match news.as_mut().poll(context) {
            Poll::Pending => timer.as_mut().map_or(Poll::Pending, |timer| Pin::new(timer).poll(context)),
            ready => ready,
        })
        .await;
    }

    /// Replaces a pull's lease, `counted`, with a [range lease](lease), and returns the new lease. A range
    /// lease names its events, so they can be delivered before the group's state is saved.
    ///
    /// Returns `None` unless the offers are a short range of consecutive first deliveries without keys, near
    /// the frontier that the replicas have confirmed. The caller must then save the state first.
    pub(super) fn lease_range(&self, counted: u64, offers: &[Offer]) -> Option<u64> {
        let SavedFrontier { run, frontier } = lock(&self.saving).confirmed?;
        let first = offers.first()?.sequence;
        let events = first..first + offers.len() as Sequence;
        let is_plain_range = offers
            .iter()
            .zip(events.clone())
            .all(|(offer, sequence)| offer.is_plain && offer.sequence == sequence);
        let is_near = lease::run_of(counted) == run && events.end <= frontier + MAX_UNRECORDED_EVENTS;
        if !is_plain_range || !is_near {
            return None;
        }
        let range_lease = lease::of_range(run, events.clone())?;
        let mut state = lock(&self.state);
        state.dispatcher.replace_lease(events, counted, range_lease);
        state.version += 1;
        self.summarize(&state, None);
        Some(range_lease)
    }

    /// Waits until all earlier changes are on disk and replicated.
    pub(super) fn commit(&self) -> Result<(), GroupError> {
        self.save()?;
        let saved = lock(&self.saving).saved;
        wait_for_replicas(&self.core)?;
        lock(&self.saving).confirmed = saved;
        Ok(())
    }

    /// Waits until all earlier changes are on disk. One thread saves at a time, and its sync covers the
    /// changes of all threads that were waiting. That thread also updates the group's problem, and stores the
    /// position from time to time.
    fn save(&self) -> Result<(), GroupError> {
        if !self.begin_save() {
            return Ok(());
        }
        let written = self.write();
        if written.is_err() {
            // The disk may have the old or the new state, so the next save must write the whole state.
            lock(&self.state).dispatcher.changes = None;
        }
        let is_position_due = self.end_save(written.as_ref().ok().copied());
        match &written {
            Ok(_) => lock(&self.summary).info.problem = None,
            Err(error @ GroupError::Stream(_)) => lock(&self.summary).info.problem = Some(error.to_string()),
            Err(_) => {}
        }
        written?;
        if is_position_due {
            self.store_position()?;
        }
        Ok(())
    }

    /// Waits for this thread's turn to save, which `end_save` ends. Returns false instead if all earlier
    /// changes are on disk by then.
    fn begin_save(&self) -> bool {
        let wanted = lock(&self.summary).version;
        let must_wait = |saving: &mut Saving| saving.is_busy && saving.version < wanted;
        let saving = self.saved.wait_while(lock(&self.saving), must_wait);
        let mut saving = saving.unwrap_or_else(PoisonError::into_inner);
        if saving.version >= wanted {
            return false;
        }
        saving.is_busy = true;
        true
    }

    /// Ends this thread's turn to save, and wakes the others. `written_version` is `None` after a failure.
    /// Returns whether it is time to store the position.
    fn end_save(&self, written_version: Option<u64>) -> bool {
        let mut saving = lock(&self.saving);
        saving.is_busy = false;
        if let Some(version) = written_version {
            saving.version = version;
        }
        let is_position_due =
            saving.position.is_none_or(|(_, stored_at)| stored_at.elapsed() >= POSITION_INTERVAL);
        drop(saving);
        self.saved.notify_all();
        is_position_due
    }

    /// Writes the state, moves the group's consumer to the state's position, and returns the state's version.
    fn write(&self) -> Result<u64, GroupError> {
        let mut state = lock(&self.state);
        self.check()?;
        let version = state.version;
        let position = state.position();
        let frontier = state.dispatcher.frontier;
        let encoded = state.encode();
        let follows_consumer = state.options.after.is_some();
        let saved_frontier =
            if follows_consumer { None } else { Some(SavedFrontier { run: state.run.id, frontier }) };
        drop(state);
        if self.named.position().is_none_or(|old| position < old) {
            // After a rewind, retention must keep the earlier events before the state refers to them.
            self.named.move_to(position);
            self.store_position()?;
        }
        files::point("group.save");
        // A replica applies the state only once it has all events below this sequence.
        let next = frontier.max(self.core.signal.committed());
        encoded.write(&self.core.consumers, &self.named, next)?;
        files::point("group.saved");
        self.named.move_to(position);
        self.core.notes.announce();
        lock(&self.saving).saved = saved_frontier;
        Ok(version)
    }

    /// Stores the group's position if it has changed, so that retention can remove the events before it.
    pub(super) fn store_position(&self) -> Result<(), Error> {
        let Some(position) = self.named.position() else { return Ok(()) };
        let before = lock(&self.saving).position.replace((position, Instant::now()));
        if before.is_some_and(|(stored, _)| stored == position) {
            return Ok(());
        }
        if let Err(error) = self.named.store() {
            // Forget the position, so that the next call stores it again.
            lock(&self.saving).position = None;
            return Err(error);
        }
        self.core.update_retention();
        Ok(())
    }

    /// Does the work that can't wait for the next worker: ends expired leases, saves the state and the
    /// position, and frees the buffers of a group that is no longer used.
    pub(super) fn maintain(&self) -> Result<(), GroupError> {
        let summary = lock(&self.summary);
        // The leases of a group that was just loaded have no deadlines until it is refreshed.
        let has_unresolved_leases = summary.info.pending > 0 && summary.next_due.is_none();
        let has_expired = summary.next_due.is_some_and(|due| due <= Instant::now());
        let must_refresh = has_expired || has_unresolved_leases || summary.info.problem.is_some();
        let last_change = summary.changed;
        drop(summary);
        let is_unused = last_change.is_none();
        if is_unused && !must_refresh {
            return Ok(());
        }
        if must_refresh {
            self.change(GroupState::refresh)?;
        }
        self.save()?;
        self.store_position()?;
        if last_change.is_none_or(|time| time.elapsed() >= RELEASE_TIMEOUT) {
            self.release_if_unchanged(last_change);
        }
        Ok(())
    }

    /// Frees the group's buffers, unless the group has changed again since `last_change`.
    fn release_if_unchanged(&self, last_change: Option<Instant>) {
        let mut state = lock(&self.state);
        if lock(&self.summary).changed == last_change {
            state.release();
            self.summarize(&state, None);
            lock(&self.summary).changed = None;
        }
    }

    /// Makes all handles fail from now on, and waits for a save that is in progress.
    pub(super) fn retire(&self) {
        lock(&self.summary).is_removed = true;
        drop(self.saved.wait_while(lock(&self.saving), |saving| saving.is_busy));
        self.core.signal.wake_readers();
    }
}
