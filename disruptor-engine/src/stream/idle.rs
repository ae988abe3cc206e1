//! Lets a stream go idle, and wakes it.
//!
//! ```text
//! Open -> Suspending -> Idle -> Waking -> Open
//! ```
//!
//! Each transition locks the stream's state, and the stream's own thread does the I/O between transitions.
//! Going idle loses no events: the queue closes only while it is empty. A publisher that finds the queue
//! closed asks the stream for a new one, which wakes the stream.
//!
//! An idle stream has no threads. The idle policy's alarm wakes it when a timer or retention is due.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

use disruptor_journal::{Journal, Suspended};
use disruptor_runtime::Sequence;

use super::state::{Idle, State};
use super::{Stream, StreamCore};
use crate::idle::{CROWDED_TIMEOUT, Permit};
use crate::lock::{lock, try_lock};
use crate::{IdlePolicy, PublishError, system};

/// After a publisher wakes a stream, the stream waits at least this long for that publisher's event.
const FIRST_EVENT_TIMEOUT: Duration = Duration::from_secs(1);

/// A stream stops counting as waking once it has been active for this long.
const WAKING_TIME: Duration = Duration::from_millis(100);

/// Why a writer has stopped without a failure.
pub(super) enum Stopped {
    Closed,
    Idle,
}

/// The bounds of the interval at which an active stream checks whether it can go idle.
const MIN_CHECK_INTERVAL: Duration = Duration::from_micros(100);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a blocked publisher checks whether the stream may wake.
const PUBLISHER_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The delay before an alarm tries again to wake a stream.
const ALARM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The system clock may be adjusted, so an alarm rereads the clock at least once per this interval.
const MAX_ALARM_DELAY: Duration = Duration::from_secs(3600);

/// The fields for going idle that a stream needs in every state.
#[derive(Default)]
pub(super) struct Idleness {
    /// Whether the state is [`State::Idle`]. Consumers read this copy without a lock.
    is_idle: AtomicBool,
    /// Each clone of this value keeps the stream active.
    holds: Arc<()>,
    hook: Mutex<Option<Box<dyn Fn() + Send>>>,
}

impl fmt::Debug for Idleness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Idleness").field("is_idle", &self.is_idle).finish_non_exhaustive()
    }
}

#[derive(PartialEq)]
pub(super) enum WokenFor {
    Publisher,
    Upkeep,
}

/// Tracks how long an active stream has been without an event.
pub(super) struct Activity {
    /// Counts the stream as active in the idle policy, and as waking until `waking_ends`.
    permit: Permit,
    woken_for: WokenFor,
    /// The stream's next sequence at the time when the stream woke.
    next_at_waking: Sequence,
    next_at_last_check: Sequence,
    /// When a check first saw `next_at_last_check`.
    quiet_since: Instant,
    /// The time at which the stream stops counting as waking. `None` once that has happened.
    waking_ends: Option<Instant>,
}

impl Activity {
    pub(super) fn finish_waking(&mut self) {
        self.waking_ends = None;
        self.permit.finish_waking();
    }

    /// Returns how long the stream must be without an event before it goes idle.
    fn timeout(&self) -> Duration {
        let usual = self.permit.timeout();
        if self.next_at_last_check != self.next_at_waking {
            return usual;
        }
        if self.woken_for == WokenFor::Publisher {
            // A publisher has woken the stream, and is about to publish. Wait for that event even if `usual`
            // is short.
            return usual.max(FIRST_EVENT_TIMEOUT);
        }
        // The stream has woken for a timer or for retention, and expects no event, so it can soon go idle
        // again.
        usual.min(CROWDED_TIMEOUT)
    }

    /// Returns when to check again whether the stream can go idle.
    pub(super) fn next_check(&self) -> Instant {
        // A stream that has just woken changes to the timeout of its permit with its first event, which may
        // arrive before the next check.
        let check = Instant::now()
            + (self.timeout().min(self.permit.timeout()) / 4).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
        // This stream counts against the limit on waking streams until a check finds that `waking_ends`
        // has passed. So don't check later than that.
        self.waking_ends.map_or(check, |waking_ends| check.min(waking_ends))
    }

    /// Returns how long the stream has been without a new event. `next` is the stream's next sequence.
    fn update_quiet_time(&mut self, next: Sequence) -> Duration {
        let now = Instant::now();
        if self.waking_ends.is_some_and(|waking_ends| waking_ends <= now) {
            self.finish_waking();
        }
        if next != self.next_at_last_check {
            self.next_at_last_check = next;
            self.quiet_since = now;
        }
        now - self.quiet_since
    }
}

/// Wakes a stream when its timers or its retention are due.
struct WakeWhenDue(Weak<StreamCore>);

impl Wake for WakeWhenDue {
    /// Runs when an idle stream's alarm rings. Wakes the stream if a timer or retention is due, and otherwise
    /// sets the alarm again.
    fn wake(self: Arc<Self>) {
        let Some(core) = self.0.upgrade() else { return };
        let mut state = core.state();
        let State::Idle(idle) = &*state else { return };
        // An alarm can ring early, for example so that a change of the system clock is noticed.
        if core.time_until_work_is_due(idle) != Some(Duration::ZERO) {
            core.set_alarm(&mut state, Duration::ZERO);
        } else if core.wake_if_idle(&mut state, WokenFor::Upkeep).is_err() {
            // Too many streams are active or waking, or no thread could be spawned. Try again soon.
            core.set_alarm(&mut state, ALARM_RETRY_DELAY);
        }
    }
}

impl StreamCore {
    pub(crate) fn is_idle(&self) -> bool {
        // Relaxed: the flag guards no other data, and `Signal::wake` orders it before a waiter's next check.
        self.idleness.is_idle.load(Ordering::Relaxed)
    }

    fn set_idle(&self, is_idle: bool) {
        // Relaxed: the flag guards no other data, and `Signal::wake` orders it before a waiter's next check.
        self.idleness.is_idle.store(is_idle, Ordering::Relaxed);
    }

    fn policy(&self) -> &IdlePolicy {
        self.options.idle_policy().expect("only a stream with a policy goes idle")
    }

    /// Keeps the stream from going idle, and so keeps its current queue open, until the result is dropped.
    /// The result is a clone of `holds`, and the stream stays active while any such clone exists.
    pub(super) fn hold_active(&self) -> Arc<()> {
        // Take the state lock so that this can't race with going idle. Either the stream sees the clone and
        // stays active, or it has already closed its queue.
        let _state = self.state();
        Arc::clone(&self.idleness.holds)
    }

    /// Begins to go idle, by closing the queue. Returns a guard that keeps the timer thread from publishing
    /// and from writing its file. Returns `None`, and leaves the queue open, if the stream must stay active.
    pub(super) fn begin_suspension(
        &self,
        activity: &mut Activity,
        journal: &Journal,
    ) -> Option<MutexGuard<'_, ()>> {
        let next = self.next_sequence();
        let quiet_time = activity.update_quiet_time(next);
        if quiet_time < activity.timeout() || self.has_work_ahead(next, activity) {
            return None;
        }
        let paused_timers = self.timers.try_pause()?;
        // Going idle would discard the segment that the journal is preparing.
        if journal.is_preparing() {
            return None;
        }
        self.try_enter_suspending(next).then_some(paused_timers)
    }

    /// Whether the stream has a reason to stay active even without new events. `next` is its next sequence.
    fn has_work_ahead(&self, next: Sequence, activity: &Activity) -> bool {
        // Only the writer notices that the disk has room again.
        let lacks_room = self.unwritten.as_ref().is_some_and(|unwritten| unwritten.lacks_room());
        if self.written() != next || lacks_room || self.consumers.any_exceeds_max_lag(next) {
            return true;
        }
        // A publisher can ask retention to hold recent events for some time. Nothing would wake an idle
        // stream when that time is up, so stay active until then.
        if self.first_held().is_some() {
            return true;
        }
        // A timer would soon wake the stream again.
        self.timers.next_due().is_some_and(|due| time_until(due) <= activity.timeout())
    }

    /// Closes the queue, and sets the state to suspending. Returns false instead if the stream isn't open,
    /// if `hold_active` keeps it active, or if its next sequence is no longer `next`.
    fn try_enter_suspending(&self, next: Sequence) -> bool {
        let mut state = self.state();
        let State::Open(queue) = &*state else { return false };
        // The stream has one reference itself, and each `hold_active` adds another.
        if Arc::strong_count(&self.idleness.holds) > 1 || !queue.close_at(next) {
            return false;
        }
        *state = State::Suspending(Arc::clone(queue));
        true
    }

    /// Suspends the journal, and frees what the stream doesn't need while idle. Returns `Stopped::Closed` if
    /// the stream was closed meanwhile. Fails if the journal can't be suspended.
    pub(super) fn suspend(
        &self,
        _paused_timers: MutexGuard<'_, ()>,
        journal: Journal,
        epoch: usize,
    ) -> Result<Stopped, String> {
        let journal = journal.suspend().map_err(|error| error.to_string())?;
        *lock(&self.tail) = journal.tail();
        // Retention removes events in the background, and `journal.suspend()` has waited for it to finish.
        let has_unsaved_ids = !self.save_removed_ids();
        self.remove_expired_index_files();
        self.timers.save_if_useful();
        self.update_retention();
        self.batch_cache.clear();
        // A publisher may hold the ids while it waits for the stream to wake.
        if let Some(mut ids) = try_lock(&self.ids) {
            ids.release_indexed_keys();
        }
        std::mem::take(&mut *lock(&self.recent_times));
        self.in_flight.release_memory();
        self.consumers.close_files();
        if let Some(hook) = &*lock(&self.idleness.hook) {
            hook();
        }
        let state = self.state();
        if matches!(*state, State::Closed) {
            return Ok(Stopped::Closed);
        }
        assert!(matches!(*state, State::Suspending(_)), "only closing interrupts a stream that goes idle");
        self.timers.retire_thread();
        // Detach the threads by dropping their handles. Otherwise they would keep their stacks after exiting.
        lock(&self.threads).clear();
        let idle =
            Idle { journal, epoch, since: Instant::now(), was_active: true, has_unsaved_ids, alarm: None };
        self.enter_idle(state, idle);
        self.release_index();
        Ok(Stopped::Idle)
    }

    /// Makes a stream that was just opened begin in the idle state, without threads.
    pub(super) fn start_idle(&self, journal: Suspended) {
        let idle = Idle {
            journal,
            epoch: 0,
            since: Instant::now(),
            was_active: false,
            has_unsaved_ids: false,
            alarm: None,
        };
        self.enter_idle(self.state(), idle);
    }

    fn enter_idle(&self, mut state: MutexGuard<'_, State>, mut idle: Idle) {
        if self.options.is_nested {
            // This stream, such as one for dead letters, lies in another stream's directory. That stream's
            // lock protects it too, so it needn't keep its own lock file open.
            idle.journal.unlock();
        }
        *state = State::Idle(Box::new(idle));
        self.set_idle(true);
        self.set_alarm(&mut state, Duration::ZERO);
        drop(state);
        self.signal.wake();
    }

    /// Finishes closing a stream that was idle when it was closed. An idle stream has no thread that could do
    /// this.
    pub(super) fn close_idle(&self, idle: Idle) {
        // `idle` holds the journal's lock. Release that lock before anyone learns that the stream has ended.
        drop(idle);
        self.set_idle(false);
        self.announce_end();
    }

    /// Starts the threads of the stream, if it is idle. Fails if the idle policy lets no further stream wake
    /// now, or if a thread can't be spawned.
    pub(super) fn wake_if_idle(&self, state: &mut State, woken_for: WokenFor) -> Result<(), PublishError> {
        let State::Idle(idle) = state else { return Ok(()) };
        // The policy counts a stream as regularly used if it wakes soon after it went idle. `went_idle_at` is
        // `None` if the stream has been idle ever since it was opened.
        let went_idle_at = idle.was_active.then_some(idle.since);
        let permit = self.policy().admit(went_idle_at, &self.options.memory)?;
        // The new thread needs the journal, which is in `idle`. Send it through a channel once the thread
        // runs. If the thread can't be spawned, the stream then still has its journal, and stays idle.
        let (sender, receiver) = std::sync::mpsc::sync_channel::<Box<Idle>>(1);
        let this = self.this.upgrade().expect("the caller has a reference");
        let spawned = this.spawn_threads(move |core| {
            let Idle { journal, epoch, .. } = *receiver.recv().expect("it is sent right after the start");
            core.run_after_waking(journal, epoch, permit, woken_for);
        });
        spawned.map_err(|error| PublishError::Unavailable { reason: system::explain(&error) })?;
        self.set_idle(false);
        // The thread runs, so it can have the journal now. The old state is always `Idle` here.
        let old_state = std::mem::replace(state, State::Waking);
        if let State::Idle(mut idle) = old_state {
            // Dropping the alarm cancels it.
            idle.alarm = None;
            sender.send(idle).expect("the thread waits for it");
        }
        Ok(())
    }

    /// The thread of a stream that has woken. It reopens the journal, opens a new queue, and writes events
    /// until the stream is closed or goes idle again.
    fn run_after_waking(
        self: &Arc<Self>,
        journal: Suspended,
        epoch: usize,
        permit: Permit,
        woken_for: WokenFor,
    ) {
        let first = journal.next_sequence();
        let opened = journal.reopen().map(|journal| self.open_queue(journal, epoch));
        let now = Instant::now();
        let activity = Activity {
            permit,
            woken_for,
            next_at_waking: first,
            next_at_last_check: first,
            quiet_since: now,
            waking_ends: Some(now + WAKING_TIME),
        };
        // If `reopen` has failed, `supervise_writer` recovers as after any other failure of the writer.
        let writer = opened.map_err(|error| error.to_string());
        self.supervise_writer(writer, epoch, Some(activity), None);
    }

    /// Makes a blocked publisher wait while the stream is going idle, idle or waking, but for at most
    /// `PUBLISHER_RETRY_INTERVAL`. This doesn't wake the stream. The publisher tries to wake it again after
    /// the wait.
    pub(super) fn wait_for_queue(&self) {
        let must_wait = || matches!(*self.state(), State::Suspending(_) | State::Idle(_) | State::Waking);
        self.signal.wait_until(Some(Instant::now() + PUBLISHER_RETRY_INTERVAL), || !must_wait());
    }

    /// Returns the time until the next timer or retention is due, or `None` if neither is pending.
    fn time_until_work_is_due(&self, idle: &Idle) -> Option<Duration> {
        let until_retention = self.time_until_retention_is_due(idle);
        let until_timer = self.timers.next_due().map(time_until);
        [until_timer, until_retention].into_iter().flatten().min()
    }

    /// Returns the time until an idle stream must wake for retention, or `None` if it needn't.
    fn time_until_retention_is_due(&self, idle: &Idle) -> Option<Duration> {
        // A segment can be due for removal, and yet be impossible to remove. It would wake the stream over
        // and over. So stay idle for at least `period`, the interval at which an active stream applies
        // retention.
        let period = self.retention_period().unwrap_or_default();
        let min_wait = period.saturating_sub(idle.since.elapsed());
        let leftovers_due = self.leftovers_due(idle.journal.tail().retained_from());
        let until_due = idle.journal.retention_due().into_iter().chain(leftovers_due).min().map(time_until);
        // With `shares_retention`, replicas remove events only when the leader proposes it. So the leader
        // must wake if more events have expired since its last proposal.
        let is_proposal_due = self.options.shares_retention
            && self.may_propose_removal_below(self.expirable_end(&idle.journal.tail()));
        // `has_unsaved_ids` means that saving the ids of removed events has failed, and must be retried.
        if is_proposal_due || idle.has_unsaved_ids {
            return Some(min_wait);
        }
        until_due.map(|left| left.max(min_wait))
    }

    /// Sets an idle stream's alarm to the time when a timer or retention is next due, but no sooner than
    /// `min_delay`.
    fn set_alarm(&self, state: &mut State, min_delay: Duration) {
        let State::Idle(idle) = state else { return };
        let Some(until_due) = self.time_until_work_is_due(idle) else {
            idle.alarm = None;
            return;
        };
        let waker = Waker::from(Arc::new(WakeWhenDue(self.this.clone())));
        let delay = until_due.clamp(min_delay, MAX_ALARM_DELAY);
        idle.alarm = Some(self.policy().wake_at(Instant::now() + delay, waker));
    }

    /// Reschedules an idle stream's alarm after a consumer has advanced, because retention may now remove
    /// more events.
    pub(super) fn update_alarm(&self) {
        if self.retention_period().is_some() && self.options.idle_policy().is_some() {
            self.set_alarm(&mut self.state(), Duration::ZERO);
        }
    }
}

fn time_until(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::now()).unwrap_or_default()
}

impl Stream {
    /// Returns the time at which the stream went [idle](crate::Options::idle), or `None` if it isn't idle.
    #[must_use]
    pub fn idle_since(&self) -> Option<Instant> {
        if let State::Idle(idle) = &*self.core.state() { Some(idle.since) } else { None }
    }

    /// Returns the policy under which the stream goes [idle](crate::Options::idle), if it ever does.
    #[must_use]
    pub fn idle_policy(&self) -> Option<&IdlePolicy> {
        self.core.options.idle_policy()
    }

    /// Calls `hook` on the stream's thread whenever the stream goes [idle](crate::Options::idle). This
    /// replaces any earlier hook. Use the hook to drop or [detach](crate::Publisher::detach) publishers,
    /// which frees their buffers. The hook must not publish.
    pub fn on_idle(&self, hook: impl Fn() + Send + 'static) {
        *lock(&self.core.idleness.hook) = Some(Box::new(hook));
    }
}
