//! The committed sequence, and a way to sleep until something changes.
//!
//! Whoever changes something stores the change first, and then notifies. Whoever waits registers first, and
//! then checks once more. So either the check sees the change, or the notification finds the waiter. A
//! notification says nothing about what has changed, and each waiter checks its own condition again.
//!
//! The committed sequence alone doesn't tell a publisher that its event is stored, because a later event may
//! have got the sequence of a lost one. The signal therefore also keeps the losses. A loss is recorded before
//! any of its sequences is used again, so a waiter that reads the committed sequence first and the losses
//! last never takes another event's commit for its own.
//!
//! There are two kinds of waiters. Async tasks that wait for the commit of one event are in
//! `commit_waiters`. All other threads and tasks listen on `changed`.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Poll, Waker};
use std::time::Instant;

use disruptor_runtime::Sequence;
use event_listener::{Event, EventListener, Listener};

use crate::lock::lock;

/// The committed sequence, which never decreases. Threads and tasks can wait for it to advance, or for any
/// other change that is announced with [`wake`](Self::wake).
#[derive(Debug, Default)]
pub(crate) struct Signal {
    committed: AtomicI64,
    /// Whether nothing more will be committed.
    ended: AtomicBool,
    /// For each failure of the journal, the first sequence that it lost. The index is the epoch of the
    /// journal that failed.
    losses: Mutex<Vec<Sequence>>,
    /// Whether `losses` has any entry, so that a healthy stream needs no lock.
    has_losses: AtomicBool,
    /// Whether the journal has failed, and can't be read to find out which events it has lost.
    is_in_doubt: AtomicBool,
    changed: Event,
    commit_waiters: Mutex<CommitWaiters>,
}

/// Tasks that wait until their own event is committed. There may be thousands, so a commit wakes only the
/// tasks whose events it includes.
#[derive(Debug, Default)]
struct CommitWaiters {
    tasks: Vec<(Sequence, Waker)>,
    /// The number of times that all tasks were woken. When it changes, tasks that are still waiting must
    /// register again.
    times_emptied: u64,
}

/// What a task remembers of its entry in `CommitWaiters::tasks`.
struct Registration {
    times_emptied: u64,
    waker: Waker,
}

impl CommitWaiters {
    /// Adds a task to `tasks`, so that the commit of `sequence` wakes it. The task passes the same
    /// `registration` on every poll, starting with `None`.
    #[inline]
    fn register(&mut self, sequence: Sequence, waker: &Waker, registration: &mut Option<Registration>) {
        // Don't add the task twice. Its earlier entry still serves, unless `tasks` has been emptied since, or
        // the waker has changed.
        if let Some(entry) = registration
            && entry.times_emptied == self.times_emptied
            && entry.waker.will_wake(waker)
        {
            return;
        }
        self.tasks.push((sequence, waker.clone()));
        *registration = Some(Registration { times_emptied: self.times_emptied, waker: waker.clone() });
    }
}

impl Signal {
    pub(crate) fn new(committed: Sequence) -> Self {
        Self { committed: committed.into(), ..Self::default() }
    }

    /// Returns the sequence below which every event is committed.
    #[inline]
    pub(crate) fn committed(&self) -> Sequence {
        // Acquire: pairs with the Release in `commit`, so this thread sees what was stored before the commit,
        // such as the events' batch in the readers' cache.
        self.committed.load(Ordering::Acquire)
    }

    /// Raises the committed sequence to `next`, and wakes the waiting threads and tasks. A task that waits
    /// for the commit of a specific event is woken only if that event is below `next`.
    pub(crate) fn commit(&self, next: Sequence) {
        // Release: pairs with the Acquire in `committed`.
        self.committed.fetch_max(next, Ordering::Release);
        let woken: Vec<_> =
            lock(&self.commit_waiters).tasks.extract_if(.., |(sequence, _)| *sequence < next).collect();
        for (_, waker) in woken {
            waker.wake();
        }
        self.changed.notify(usize::MAX);
    }

    /// Records that the journal has failed and lost the events from `first_lost` on, and wakes their
    /// publishers. `epoch` is the number of failures before this one.
    pub(crate) fn record_loss(&self, epoch: usize, first_lost: Sequence) {
        let mut losses = lock(&self.losses);
        // `losses` is indexed by epoch. Each attempt to reopen the journal may record the same failure again,
        // so drop any earlier entry for `epoch`.
        losses.truncate(epoch);
        assert_eq!(losses.len(), epoch, "an epoch begins only once the loss of the one before is recorded");
        losses.push(first_lost);
        // Relaxed: whatever must follow the loss, such as accepting or committing new events, is ordered
        // after this store.
        self.has_losses.store(true, Ordering::Relaxed);
        drop(losses);
        // It is now known which events are lost, so none is in doubt any more.
        //
        // Relaxed: the flag guards no other data, and `wake` orders it before a waiter's next check.
        self.is_in_doubt.store(false, Ordering::Relaxed);
        self.wake();
    }

    /// Records that the failed journal can't be read, so nobody knows which uncommitted events it has stored.
    /// `record_loss` ends that state.
    pub(crate) fn mark_in_doubt(&self) {
        // Relaxed: the flag guards no other data, and `wake` orders it before a waiter's next check.
        self.is_in_doubt.store(true, Ordering::Relaxed);
        self.wake();
    }

    /// Whether the journal has failed, and can't be read to find out which events it has lost.
    pub(crate) fn is_in_doubt(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.is_in_doubt.load(Ordering::Relaxed)
    }

    /// Returns the first sequence that the journal lost when it failed, or `None` if that failure isn't
    /// recorded. `epoch` selects the failure: 0 is the first one.
    #[inline]
    pub(crate) fn lost_from(&self, epoch: usize) -> Option<Sequence> {
        // The flag lets a stream that has never failed skip the lock.
        // Relaxed: whatever must follow a loss, such as a later commit, is ordered after the flag is set.
        if !self.has_losses.load(Ordering::Relaxed) {
            return None;
        }
        lock(&self.losses).get(epoch).copied()
    }

    pub(crate) fn is_lost(&self, epoch: usize, sequence: Sequence) -> bool {
        self.lost_from(epoch).is_some_and(|next| next <= sequence)
    }

    /// Records that nothing more will be committed.
    pub(crate) fn end(&self) {
        // Release: pairs with the Acquire in `has_ended`, so a thread that sees the end also sees the last
        // commit.
        self.ended.store(true, Ordering::Release);
        self.wake();
    }

    /// Whether nothing more will be committed. Once this has returned true, [`committed`](Self::committed)
    /// returns its final value, so call this first.
    pub(crate) fn has_ended(&self) -> bool {
        // Acquire: pairs with the Release store in `end`.
        self.ended.load(Ordering::Acquire)
    }

    /// Wakes all waiting threads and tasks, so that they check again.
    pub(crate) fn wake(&self) {
        self.changed.notify(usize::MAX);
        let mut waiters = lock(&self.commit_waiters);
        if !waiters.tasks.is_empty() {
            // This tells `register` that the tasks' entries are gone, so that it adds them again.
            waiters.times_emptied += 1;
            let woken = std::mem::take(&mut waiters.tasks);
            drop(waiters);
            for (_, waker) in woken {
                waker.wake();
            }
        }
    }

    /// Wakes all waiting threads and tasks, except those that are waiting for the commit of a specific event.
    pub(crate) fn wake_readers(&self) {
        self.changed.notify(usize::MAX);
    }

    /// Waits in a task until `check` returns a value. The task is woken only when the event with this
    /// sequence is committed, or when [`wake`](Self::wake) is called. So `check` must not wait for any other
    /// kind of change.
    pub(crate) async fn wait_for_commit_async<T>(
        &self,
        sequence: Sequence,
        mut check: impl FnMut() -> Option<T>,
    ) -> T {
        let mut registration = None;
        std::future::poll_fn(|context| {
            if let Some(found) = check() {
                return Poll::Ready(found);
            }
            lock(&self.commit_waiters).register(sequence, context.waker(), &mut registration);
            // Check again after registering, so that a commit that happened just before the registration
            // isn't missed.
            check().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Waits until `check` returns a value, or until the deadline.
    pub(crate) fn wait<T>(&self, deadline: Option<Instant>, check: impl FnMut() -> Option<T>) -> Option<T> {
        wait(&self.changed, deadline, check)
    }

    /// Waits until `check` returns a value.
    pub(crate) fn wait_for<T>(&self, check: impl FnMut() -> Option<T>) -> T {
        self.wait(None, check).expect("without a deadline there is an answer")
    }

    /// Waits until a condition holds. Returns false if the deadline passes first.
    pub(crate) fn wait_until(&self, deadline: Option<Instant>, holds: impl FnMut() -> bool) -> bool {
        wait_until(&self.changed, deadline, holds)
    }

    /// Returns a future that completes at the next change.
    pub(crate) fn listen(&self) -> EventListener {
        self.changed.listen()
    }

    /// Waits in a task until a condition holds.
    pub(crate) async fn wait_until_async(&self, mut holds: impl FnMut() -> bool) {
        self.wait_async(|| holds().then_some(())).await;
    }

    /// Waits in a task until `check` returns a value.
    pub(crate) async fn wait_async<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            if let Some(found) = check() {
                return found;
            }
            let listener = self.changed.listen();
            if let Some(found) = check() {
                return found;
            }
            listener.await;
        }
    }
}

/// Like [`wait`], for a condition. Returns false if the deadline passes first.
pub(crate) fn wait_until(event: &Event, deadline: Option<Instant>, mut holds: impl FnMut() -> bool) -> bool {
    wait(event, deadline, || holds().then_some(())).is_some()
}

/// Waits until `check` returns a value, or until the deadline. `event` is notified when the checked condition
/// may have changed.
pub(crate) fn wait<T>(
    event: &Event,
    deadline: Option<Instant>,
    mut check: impl FnMut() -> Option<T>,
) -> Option<T> {
    loop {
        if let Some(found) = check() {
            return Some(found);
        }
        let listener = event.listen();
        // Check again after registering the listener, so that a change that happened just before isn't
        // missed.
        if let Some(found) = check() {
            return Some(found);
        }
        let Some(deadline) = deadline else {
            listener.wait();
            continue;
        };
        if listener.wait_deadline(deadline).is_none() {
            // The deadline has passed. Check a last time, in case the change came just before it.
            return check();
        }
    }
}
