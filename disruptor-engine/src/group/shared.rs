//! The part of a group that all its handles share: locking, saving and waking.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;
use futures_timer::Delay;

use super::dispatcher::{Phase, Report};
use super::state::GroupState;
use super::state::pull::Offer;
use super::state::reports::MAX_UNSAVED_EVENTS;
use super::{GroupError, GroupInfo, lease, read_limit, wait_for_replicas};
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
    save_ended: Condvar,
}

#[derive(Debug, Default)]
struct Summary {
    /// `lag` and `waiting` cover only the events below `frontier`.
    info: GroupInfo,
    frontier: Sequence,
    /// Whether a pull may get one of the open events now.
    has_ready: bool,
    /// Whether `max_pending` and the memory budget let the group read another event.
    has_room: bool,
    /// When the next lease or delay ends.
    next_due: Option<Instant>,
    /// The state's version, and when it last changed. The time is `None` after the buffers were freed.
    version: u64,
    changed_at: Option<Instant>,
    /// Whether the group was removed, or replaced by a replicated state.
    is_removed: bool,
}

impl Summary {
    /// Whether the waiting workers must wake up. Compares the old summary, `self`, with the new state.
    fn must_wake_for(&self, state: &GroupState, figures: &Figures) -> bool {
        let has_become_ready = figures.has_ready && !self.has_ready;
        let has_gained_room = figures.has_room && !self.has_room;
        let is_rewound = state.dispatcher.frontier < self.frontier;
        // A worker sleeps until `next_due`, so it must learn of an earlier deadline.
        has_become_ready
            || has_gained_room
            || is_rewound
            || is_earlier(figures.next_due, self.next_due)
            || state.options != self.info.options
    }

    /// Brings the summary up to date with the state. A new version of the state clears the group's problem.
    fn update(&mut self, state: &GroupState, figures: &Figures) {
        if self.info.options != state.options {
            self.info.options = state.options.clone();
        }
        if self.version != state.version {
            self.version = state.version;
            self.changed_at = Some(Instant::now());
            self.info.problem = None;
        }
        self.frontier = state.dispatcher.frontier;
        self.has_ready = figures.has_ready;
        self.has_room = figures.has_room;
        self.next_due = figures.next_due;
        self.info.position = state.position();
        self.info.counts = state.dispatcher.counts;
        self.info.lag = figures.lag;
        self.info.pending = figures.pending;
        self.info.waiting = figures.waiting;
    }

    fn has_expired(&self) -> bool {
        self.next_due.is_some_and(|due| due <= Instant::now())
    }
}

/// Whether the deadline `new` comes before `old`. `None` stands for never.
fn is_earlier(new: Option<Instant>, old: Option<Instant>) -> bool {
    new.is_some_and(|new| old.is_none_or(|old| new < old))
}

/// The figures of a summary that are computed before it is locked.
struct Figures {
    has_ready: bool,
    has_room: bool,
    next_due: Option<Instant>,
    // These count the open events, as the fields of `GroupInfo` do.
    lag: u64,
    pending: u64,
    waiting: u64,
}

impl Figures {
    fn of(state: &GroupState) -> Self {
        // A pull may also get an event from the group's files that isn't in the dispatcher yet.
        let has_ready = state.dispatcher.first_ready().is_some() || !state.not_in_dispatcher.is_empty();
        let tally = state.dispatcher.tally();
        let open = (state.dispatcher.open_events() + state.not_in_dispatcher.len()) as u64;
        // An event that was acknowledged after a second worker got it is still open, but no longer lag.
        let lag = open - tally.acked_late;
        let phases = state.not_in_dispatcher.iter().map(|(_, event)| event.phase);
        let pending = tally.leased
            + phases.filter(|phase| matches!(phase, Phase::Leased { is_acked_late: false, .. })).count()
                as u64;
        // If no event can be pulled now, all may be queued behind a delayed event with the same key. They
        // then don't count as waiting for a worker.
        let waiting = if tally.delayed > 0 && !has_ready { 0 } else { lag - tally.delayed - pending };
        Self { has_ready, has_room: state.has_room(), next_due: state.next_due(), lag, pending, waiting }
    }
}

#[derive(Debug, Default)]
struct Saving {
    is_busy: bool,
    version_on_disk: u64,
    /// How far the state that this process last saved has read. `None` before the first save, and if the
    /// group follows a consumer.
    last_saved: Option<SavedFrontier>,
    /// The same for the last state that the replicas have confirmed.
    last_confirmed: Option<SavedFrontier>,
    stored_position: Option<StoredPosition>,
}

/// The group's position on disk.
#[derive(Clone, Copy, Debug)]
struct StoredPosition {
    position: Sequence,
    /// When the position was last stored, or found to be unchanged.
    checked_at: Instant,
}

/// How far a saved state has read, and in which term.
#[derive(Clone, Copy, Debug)]
struct SavedFrontier {
    term: u64,
    frontier: Sequence,
}

impl SavedFrontier {
    /// Returns how far `state` has read. `try_range_lease` needs the result to let a pull skip its save.
    fn of(state: &GroupState) -> Option<Self> {
        // The group follows an upstream consumer. Its pulls must always save, and `None` makes them do so.
        state
            .options
            .after
            .is_none()
            .then_some(Self { term: state.term.id, frontier: state.dispatcher.frontier })
    }
}

/// Returns the range of the offered events, if they are consecutive first deliveries without keys.
fn range_if_new_without_keys(offers: &[Offer]) -> Option<Range<Sequence>> {
    let first = offers.first()?.sequence;
    for (expected, offer) in (first..).zip(offers) {
        if !offer.is_new_without_key || offer.sequence != expected {
            return None;
        }
    }
    Some(first..first + offers.len() as Sequence)
}

/// An event that a pull has leased, but that no worker has received.
pub(super) struct Undelivered {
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
            save_ended: Condvar::new(),
        };
        shared.update_summary(&lock(&shared.state));
        shared
    }

    /// Fails if the group was removed, or if the stream is closed or is a standby.
    fn check_usable(&self) -> Result<(), GroupError> {
        let summary = lock(&self.summary);
        if summary.is_removed {
            return Err(GroupError::Unknown { name: summary.info.name.clone() });
        }
        drop(summary);
        super::check_writable(&self.core)
    }

    /// Changes the state in memory, and updates the summary, which may wake waiting workers.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut GroupState) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        let mut state = lock(&self.state);
        self.check_usable()?;
        let result = change(&mut state);
        // `change` may have opened the journal's files. Close them, because a stream may have a thousand
        // groups.
        state.events.close_files();
        self.update_summary_and_problem(&state, result.as_ref().err());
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

    /// Takes back events that a pull has leased, but that no worker has received. An event that the pull's
    /// filter has skipped counts as finished. The other events wait for the next pull.
    pub(super) fn take_back(&self, lease: u64, events: &[Undelivered]) {
        if !events.is_empty() {
            let mut state = lock(&self.state);
            for event in events {
                state.dispatcher.take_back(event.sequence, lease, event.is_filtered);
            }
            state.mark_unsaved();
            self.update_summary(&state);
        }
    }

    /// Turns leased events into dead letters, each with its reason. If `lease` is `None`, this doesn't check
    /// that the caller holds the events' lease.
    pub(super) fn reject(&self, lease: Option<u64>, events: &[(Sequence, String)]) -> Result<(), GroupError> {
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

    fn update_summary(&self, state: &GroupState) {
        self.update_summary_and_problem(state, None);
    }

    /// Updates the summary, and wakes the waiting workers if they have something to do. If `error` comes from
    /// the stream, it is recorded in `info.problem`.
    fn update_summary_and_problem(&self, state: &GroupState, error: Option<&GroupError>) {
        let figures = Figures::of(state);
        let mut summary = lock(&self.summary);
        let must_wake = summary.must_wake_for(state, &figures);
        summary.update(state, &figures);
        if let Some(error @ GroupError::Stream(_)) = error {
            summary.info.problem = Some(error.to_string());
        }
        let has_workers = summary.info.waiting_workers > 0;
        drop(summary);
        if must_wake && has_workers {
            self.core.signal.wake_readers();
        }
    }

    /// Returns the sequence below which the group may read, or `None` if its upstream consumer is missing.
    fn read_limit(&self, summary: &Summary) -> Option<Sequence> {
        let Some(upstream_name) = &summary.info.options.after else {
            return Some(read_limit(&self.core, None));
        };
        let upstream = self.core.consumers.get(upstream_name)?;
        Some(read_limit(&self.core, Some(&*upstream)))
    }

    /// Returns the group's `GroupInfo`. The summary counts only the events that the group has read, so this
    /// adds the unread ones.
    pub(super) fn info(&self) -> GroupInfo {
        let summary = lock(&self.summary);
        let unread_below = |end: Sequence| (end - summary.frontier).max(0).unsigned_abs();
        let mut info = summary.info.clone();
        info.lag += unread_below(self.core.signal.committed());
        match self.read_limit(&summary) {
            // A worker could get only the unread events below `limit`, so only those count as `waiting`.
            Some(limit) => {
                let readable = unread_below(limit);
                info.waiting += readable;
                // A blocked group has no room to read the new events, and nothing else to deliver.
                info.is_blocked = readable > 0 && !summary.has_room && !summary.has_ready;
            }
            None => {
                let after = info.options.after.clone().unwrap_or_default();
                info.problem = Some(GroupError::NoUpstream { after }.to_string());
            }
        }
        info
    }

    /// Whether a pull might return an event or an error now, so that a worker shouldn't wait.
    pub(super) fn is_ready(&self) -> bool {
        let summary = lock(&self.summary);
        if summary.has_ready || summary.is_removed {
            return true;
        }
        let Some(limit) = self.read_limit(&summary) else {
            // The upstream consumer is missing, which a pull reports as an error.
            return true;
        };
        let may_read_new_event = summary.has_room && summary.frontier < limit;
        may_read_new_event || summary.has_expired() || self.core.signal.has_ended()
    }

    /// Registers a waiting worker. Also returns when the next lease or delay ends.
    fn begin_waiting(&self) -> (Waiting<'_>, Option<Instant>) {
        let mut summary = lock(&self.summary);
        summary.info.waiting_workers += 1;
        (Waiting(self), summary.next_due)
    }

    /// Whether a waiting worker must wake up before `planned_wake_up`. It must if a pull may return something
    /// now, or if the next lease or delay ends before that time.
    fn has_news(&self, planned_wake_up: Option<Instant>) -> bool {
        let next_due = lock(&self.summary).next_due;
        self.is_ready() || is_earlier(next_due, planned_wake_up)
    }

    /// Blocks until the group may be ready, or until the deadline.
    pub(super) fn wait(&self, deadline: Option<Instant>) {
        let (_waiting, next_due) = self.begin_waiting();
        let wake_up = if is_earlier(next_due, deadline) { next_due } else { deadline };
        self.core.signal.wait_until(wake_up, || self.has_news(next_due));
    }

    /// Waits in a task until the group may be ready.
    pub(super) async fn wait_async(&self) {
        let (_waiting, next_due) = self.begin_waiting();
        let mut timer = next_due.map(|due| Delay::new(due.saturating_duration_since(Instant::now())));
        let mut news = pin!(self.core.signal.wait_until_async(|| self.has_news(next_due)));
        poll_fn(|context| {
            if news.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
            match &mut timer {
                Some(timer) => Pin::new(timer).poll(context),
                None => Poll::Pending,
            }
        })
        .await;
    }

    /// Tries to replace `old_lease` with a [range lease](lease), so that a pull needn't save the state.
    ///
    /// The number of a range lease encodes the offered events, so it proves their delivery even after a
    /// crash. Returns the new lease, or `None` if the caller must save the state.
    pub(super) fn try_range_lease(&self, old_lease: u64, offers: &[Offer]) -> Option<u64> {
        let confirmed = lock(&self.saving).last_confirmed?;
        let events = range_if_new_without_keys(offers)?;
        // A crash may set the group back to `confirmed`, which must then accept the new lease. It does so
        // only if the lease is from the same term, and the events are near its frontier.
        if lease::term_of(old_lease) != confirmed.term || events.end > confirmed.frontier + MAX_UNSAVED_EVENTS
        {
            return None;
        }
        // This fails if the range is too long for a lease.
        let range_lease = lease::of_range(confirmed.term, events.clone())?;
        let mut state = lock(&self.state);
        state.dispatcher.replace_lease(events, old_lease, range_lease);
        state.mark_unsaved();
        self.update_summary(&state);
        Some(range_lease)
    }

    /// Whether a save of this version of the state, or of a later one, has begun.
    pub(super) fn may_have_saved(&self, version: u64) -> bool {
        lock(&self.state).encoded_version >= version
    }

    /// Waits until all earlier changes are on disk and replicated.
    pub(super) fn commit(&self) -> Result<(), GroupError> {
        self.save()?;
        // During the wait, another thread may save a newer state, which the wait doesn't confirm. So read
        // `last_saved` first.
        let saved_before_wait = lock(&self.saving).last_saved;
        wait_for_replicas(&self.core)?;
        lock(&self.saving).last_confirmed = saved_before_wait;
        Ok(())
    }

    /// Waits until all earlier changes are on disk.
    fn save(&self) -> Result<(), GroupError> {
        // One thread saves at a time. Its write covers the changes of all threads that were waiting, so those
        // threads needn't write.
        if !self.begin_save() {
            return Ok(());
        }
        let version = self.write_state().inspect_err(|error| {
            // The disk may have the old or the new state. Drop the tracked changes, so that the next save
            // writes the whole state.
            lock(&self.state).dispatcher.changes = None;
            self.end_save(None);
            if matches!(error, GroupError::Stream(_)) {
                lock(&self.summary).info.problem = Some(error.to_string());
            }
        })?;
        let must_store_position = self.end_save(Some(version));
        lock(&self.summary).info.problem = None;
        // The stored position tells retention which events to keep. It is updated only now and then.
        if must_store_position {
            self.store_position()?;
        }
        Ok(())
    }

    /// Waits for this thread's turn to save. Returns true if the caller must now write the state, and then
    /// call `end_save`. Returns false if all changes so far are already on disk.
    fn begin_save(&self) -> bool {
        let current_version = lock(&self.summary).version;
        let must_wait = |saving: &mut Saving| saving.is_busy && saving.version_on_disk < current_version;
        let saving = self.save_ended.wait_while(lock(&self.saving), must_wait);
        let mut saving = saving.unwrap_or_else(PoisonError::into_inner);
        if saving.version_on_disk >= current_version {
            return false;
        }
        saving.is_busy = true;
        true
    }

    /// Ends this thread's turn to save, and wakes the others. `written_version` is `None` after a failure.
    /// Returns whether the caller should call `store_position`, which is due once per `POSITION_INTERVAL`.
    fn end_save(&self, written_version: Option<u64>) -> bool {
        let mut saving = lock(&self.saving);
        saving.is_busy = false;
        if let Some(version) = written_version {
            saving.version_on_disk = version;
        }
        let must_store_position =
            saving.stored_position.is_none_or(|stored| stored.checked_at.elapsed() >= POSITION_INTERVAL);
        drop(saving);
        self.save_ended.notify_all();
        must_store_position
    }

    /// Writes the state to disk, and returns the version that it has written.
    fn write_state(&self) -> Result<u64, GroupError> {
        let mut state = lock(&self.state);
        self.check_usable()?;
        let version = state.version;
        let position = state.position();
        let frontier = state.dispatcher.frontier;
        let encoded = state.encode();
        let saved_frontier = SavedFrontier::of(&state);
        drop(state);

        self.retain_events_from(position)?;
        files::crash_point("group.save");
        // A replica applies the state only once it has all events below this sequence.
        let required_end = frontier.max(self.core.signal.committed());
        encoded.write(&self.core.consumers, &self.named, required_end)?;
        files::crash_point("group.saved");

        // The position of `self.named` tells retention which events it may remove. So that position moves
        // forward only after the state is written.
        self.named.move_to(position);
        self.core.notes.announce_save();
        lock(&self.saving).last_saved = saved_frontier;
        Ok(version)
    }

    /// Makes retention keep the events from `position` on. Call this before saving a state that needs them.
    fn retain_events_from(&self, position: Sequence) -> Result<(), Error> {
        if self.named.position().is_some_and(|first_kept| first_kept <= position) {
            return Ok(());
        }
        // `self.named` has no position yet, or the group was rewound. Store the position at once, so that the
        // events are kept after a crash too.
        self.named.move_to(position);
        self.store_position()
    }

    /// Stores the group's position if it has changed, so that retention can remove the events before it.
    pub(super) fn store_position(&self) -> Result<(), Error> {
        let Some(position) = self.named.position() else { return Ok(()) };
        let mut saving = lock(&self.saving);
        let is_unchanged = saving.stored_position.is_some_and(|stored| stored.position == position);
        // Renew `checked_at` even if the position is unchanged. `save` then doesn't call this function again
        // for `POSITION_INTERVAL`.
        saving.stored_position = Some(StoredPosition { position, checked_at: Instant::now() });
        drop(saving);
        if is_unchanged {
            return Ok(());
        }
        // After a failure, forget the position, so that the next call stores it again.
        self.named.store().inspect_err(|_| lock(&self.saving).stored_position = None)?;
        self.core.update_retention();
        Ok(())
    }

    /// Does the upkeep that a group needs even if no worker pulls. It ends expired leases, saves the state
    /// and the position, and frees the buffers of an unused group.
    pub(super) fn maintain(&self) -> Result<(), GroupError> {
        let summary = lock(&self.summary);
        // A group that was just loaded may have `pending` (leased) events. Only a refresh puts the deadlines
        // of their leases into `next_due`.
        let lacks_deadlines = summary.info.pending > 0 && summary.next_due.is_none();
        // A `problem` may come from a failed refresh, which must be tried again.
        let must_refresh = summary.has_expired() || lacks_deadlines || summary.info.problem.is_some();
        let last_change = summary.changed_at;
        drop(summary);
        if must_refresh {
            self.change(GroupState::refresh)?;
        } else if last_change.is_none() {
            // Nothing has changed since the group was loaded, or since its buffers were freed.
            return Ok(());
        }
        self.save()?;
        self.store_position()?;
        if last_change.is_none_or(|time| time.elapsed() >= RELEASE_TIMEOUT) {
            // Since `last_change` was read, the refresh above or a worker may have changed the state. The
            // buffers then stay.
            let mut state = lock(&self.state);
            if lock(&self.summary).changed_at == last_change {
                state.release_memory();
                self.update_summary(&state);
                // `None` tells `maintain` that there is nothing left to save or to free.
                lock(&self.summary).changed_at = None;
            }
        }
        Ok(())
    }

    /// Makes all handles fail from now on, and waits for a save that is in progress.
    pub(super) fn disable_and_await_save(&self) {
        lock(&self.summary).is_removed = true;
        drop(self.save_ended.wait_while(lock(&self.saving), |saving| saving.is_busy));
        // Waiting workers must wake up to see that the group is gone.
        self.core.signal.wake_readers();
    }
}
