//! Runs futures on one thread, in virtual time, and in an order that the seed chooses.
//!
//! There are no wakers. A future says what should wake its task, calls [`suspend`], and then looks again. So
//! every wait tolerates early wake-ups, and futures can be combined freely.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::os::fd::BorrowedFd;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskId(u64);

type Job = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    /// Absent while it is being polled.
    job: Option<Job>,
    deadline: Option<Duration>,
    is_ready: bool,
}

#[derive(Default)]
struct Tasks {
    all: BTreeMap<TaskId, Task>,
    ready: Vec<TaskId>,
    deadlines: BTreeSet<(Duration, TaskId)>,
    /// The tasks that [`announce`] wakes.
    listeners: BTreeSet<TaskId>,
    current: TaskId,
    spawned: u64,
}

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static TASKS: RefCell<Tasks> = RefCell::default();
    static EPOLL: Epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("an epoll instance");
}

impl Tasks {
    fn wake(&mut self, id: TaskId) {
        let Some(task) = self.all.get_mut(&id).filter(|task| !task.is_ready) else { return };
        task.is_ready = true;
        self.ready.push(id);
    }

    fn wake_due(&mut self) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now()
        {
            self.deadlines.pop_first();
            self.wake(id);
        }
    }

    /// Chooses a task that can continue. If there is none, time jumps to the next deadline.
    fn take_next(&mut self) -> Job {
        self.wake_due();
        while self.ready.is_empty() {
            let (deadline, _) = self.deadlines.first().expect("all tasks wait for ever");
            advance_to(*deadline);
            self.wake_due();
        }
        self.current = self.ready.swap_remove(fastrand::usize(..self.ready.len()));
        let task = self.all.get_mut(&self.current).expect("a cancelled task isn't ready");
        task.is_ready = false;
        if let Some(deadline) = task.deadline.take() {
            self.deadlines.remove(&(deadline, self.current));
        }
        task.job.take().expect("only one task runs")
    }
}

/// Runs all tasks until `main` ends. The thread's generator, `fastrand`, chooses their order.
pub(crate) fn run<T: 'static>(main: impl Future<Output = T> + 'static) -> T {
    let result = Rc::new(Cell::new(None));
    let sender = Rc::clone(&result);
    spawn(async move { sender.set(Some(main.await)) });
    let mut events = [EpollEvent::empty(); 256];
    loop {
        if let Some(result) = result.take() {
            return result;
        }
        let count = EPOLL.with(|epoll| epoll.wait(&mut events, PollTimeout::ZERO)).expect("polled");
        for event in &events[..count] {
            wake(TaskId(event.data()));
        }
        let mut job = TASKS.with_borrow_mut(Tasks::take_next);
        if job.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            cancel(current());
        } else if TASKS.with_borrow(|tasks| tasks.all.contains_key(&tasks.current)) {
            with_current(|task| task.job = Some(job));
        }
    }
}

fn with_current<T>(change: impl FnOnce(&mut Task) -> T) -> Option<T> {
    TASKS.with_borrow_mut(|tasks| tasks.all.get_mut(&tasks.current).map(change))
}

pub(crate) fn spawn(job: impl Future<Output = ()> + 'static) -> TaskId {
    TASKS.with_borrow_mut(|tasks| {
        tasks.spawned += 1;
        let id = TaskId(tasks.spawned);
        tasks.all.insert(id, Task { job: Some(Box::pin(job)), deadline: None, is_ready: false });
        tasks.wake(id);
        id
    })
}

/// Drops a task's future. The current task still runs until its next wait.
pub(crate) fn cancel(id: TaskId) {
    let task = TASKS.with_borrow_mut(|tasks| {
        tasks.ready.retain(|other| *other != id);
        tasks.all.remove(&id)
    });
    // Its destructors may use this module, so the borrow must have ended.
    drop(task);
}

pub(crate) fn current() -> TaskId {
    TASKS.with_borrow(|tasks| tasks.current)
}

/// Returns the virtual time since the start of the run.
pub(crate) fn now() -> Duration {
    NOW.get()
}

pub(super) fn advance_to(time: Duration) {
    NOW.set(time.max(now()));
}

pub(super) fn wake(id: TaskId) {
    TASKS.with_borrow_mut(|tasks| tasks.wake(id));
}

/// Ends the next [`suspend`] at this time at the latest.
pub(super) fn wake_at(time: Duration) {
    TASKS.with_borrow_mut(|tasks| {
        let Some(task) = tasks.all.get_mut(&tasks.current) else { return };
        if task.deadline.is_some_and(|deadline| deadline <= time) {
            return;
        }
        if let Some(later) = task.deadline.replace(time) {
            tasks.deadlines.remove(&(later, tasks.current));
        }
        tasks.deadlines.insert((time, tasks.current));
    });
}

/// Waits until something wakes this task.
pub(super) async fn suspend() {
    let mut is_woken = false;
    poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

pub(super) async fn yield_now() {
    wake(current());
    suspend().await;
}

pub(crate) async fn sleep(time: Duration) {
    let end = now() + time;
    while now() < end {
        wake_at(end);
        suspend().await;
    }
}

/// Returns `None` if the future takes longer than `limit`.
pub(crate) async fn timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let end = now() + limit;
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending if now() >= end => Poll::Ready(None),
        Poll::Pending => {
            wake_at(end);
            Poll::Pending
        }
    })
    .await
}

/// Waits for a condition. Whatever makes it true must call [`announce`].
pub(crate) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        TASKS.with_borrow_mut(|tasks| tasks.listeners.insert(tasks.current));
        suspend().await;
    }
}

pub(crate) fn announce() {
    TASKS.with_borrow_mut(|tasks| {
        for id in std::mem::take(&mut tasks.listeners) {
            tasks.wake(id);
        }
    });
}

/// Returns a random time below `limit`.
pub(crate) fn up_to(limit: Duration) -> Duration {
    limit.mul_f64(fastrand::f64())
}

pub(super) fn is_ready(fd: BorrowedFd<'_>, events: PollFlags) -> bool {
    match poll(&mut [PollFd::new(fd, events)], PollTimeout::ZERO) {
        // The kernel reports the watchdog's signal only if nothing is ready.
        Err(Errno::EINTR) => false,
        ready => ready.expect("polled") > 0,
    }
}

/// While this exists, the current task is woken whenever a descriptor is ready.
pub(super) struct Watch<'a>(BorrowedFd<'a>);

impl<'a> Watch<'a> {
    pub(super) fn new(fd: BorrowedFd<'a>, events: PollFlags) -> Self {
        let event = EpollEvent::new(EpollFlags::from_bits_truncate(events.bits().into()), current().0);
        EPOLL.with(|epoll| epoll.add(fd, event)).expect("only one wait watches each descriptor");
        Self(fd)
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        // When the thread ends, the epoll instance may be gone before the tasks.
        let _ = EPOLL.try_with(|epoll| epoll.delete(self.0));
    }
}
