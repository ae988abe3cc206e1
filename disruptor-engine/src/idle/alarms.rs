//! One thread that wakes idle streams and parked supervisors at their deadlines.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Waker;
use std::time::Instant;
use std::{io, thread};

use disruptor_runtime::__private::background;

use crate::lock::lock;

/// A deadline, and a number that distinguishes equal deadlines.
type Key = (Instant, u64);

/// The alarm thread. Dropping this value ends the thread.
#[derive(Debug)]
pub(super) struct Alarms(Arc<Queue>);

#[derive(Debug, Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    wakers: BTreeMap<Key, Waker>,
    last_number: u64,
    is_closed: bool,
}

/// A wake-up that [`IdlePolicy::wake_at`](super::IdlePolicy::wake_at) has scheduled. Dropping the alarm
/// cancels the wake-up.
#[derive(Debug)]
#[must_use = "dropping the alarm cancels it"]
pub struct Alarm {
    queue: Arc<Queue>,
    key: Key,
}

impl Alarms {
    pub(super) fn start() -> io::Result<Self> {
        let queue = Arc::<Queue>::default();
        let own = Arc::clone(&queue);
        background::spawn(thread::Builder::new().name("idle-alarms".to_owned()), move || own.run())?;
        Ok(Self(queue))
    }

    pub(super) fn set(&self, deadline: Instant, waker: Waker) -> Alarm {
        let mut state = lock(&self.0.state);
        state.last_number += 1;
        let key = (deadline, state.last_number);
        state.wakers.insert(key, waker);
        if state.wakers.first_key_value().is_some_and(|(first, _)| *first == key) {
            // The alarm thread may be sleeping until a later deadline.
            self.0.changed.notify_one();
        }
        Alarm { queue: Arc::clone(&self.0), key }
    }
}

impl Queue {
    /// The alarm thread's loop: wakes each waker at its deadline, until the queue is closed.
    fn run(&self) {
        let mut state = lock(&self.state);
        while !state.is_closed {
            let now = Instant::now();
            let Some(earliest) = state.wakers.first_entry() else {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let (deadline, _) = *earliest.key();
            if deadline <= now {
                let waker = earliest.remove();
                // Release the lock before waking, because the waker may set another alarm.
                drop(state);
                waker.wake();
                state = lock(&self.state);
            } else {
                let woken = self.changed.wait_timeout(state, deadline - now);
                (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

impl Drop for Alarms {
    fn drop(&mut self) {
        lock(&self.0.state).is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // The waker is dropped after the lock is released, because it may own other alarms.
        let _waker = lock(&self.queue.state).wakers.remove(&self.key);
    }
}
