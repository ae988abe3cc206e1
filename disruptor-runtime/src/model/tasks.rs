//! Checks that a task is woken when the progress word that it waits for advances.
//!
//! Bounds: a ring of two slots, three events, one task that publishes, and one stage. The executor is a
//! thread that parks until the task's waker is called. It never polls the task again without a wake-up.

use std::pin::pin;
use std::task::{Context, Poll, Wake, Waker};

use super::{Model, check, join, parks};
use crate::barrier::{After, Head};
use crate::sync::{Arc, Condvar, Mutex, PoisonError, lock};
use crate::wait::Blocking;

/// Whether the task was woken.
#[derive(Default)]
struct Woken(Mutex<bool>, Condvar);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        *lock(&self.0) = true;
        self.1.notify_all();
    }
}

fn block_on<F: Future>(future: F) -> F::Output {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        let mut is_woken = lock(&woken.0);
        while !*is_woken {
            is_woken = woken.1.wait(is_woken).unwrap_or_else(PoisonError::into_inner);
        }
        *is_woken = false;
    }
}

#[test]
fn a_publishing_task_is_woken_when_a_slot_is_free() {
    check(2, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.reads::<Head, Blocking>(0, parks());
        for value in 1..=3 {
            block_on(producer.publish_async(|event| event.set(value))).expect("it is open");
        }
        drop(producer);
        assert_eq!(join(stage), [1, 2, 3]);
        model.ends_well();
    });
}

/// The thread that closes the pipeline must wake the task.
#[test]
fn a_publishing_task_is_woken_when_the_pipeline_ends() {
    check(2, || {
        let model = Model::<_, 1>::single();
        let mut producer = model.producer::<After<0>, Blocking, _>(parks());
        let stage = model.handles::<Head, Blocking, _>(0, parks(), |_| Err::<(), _>("always"));
        let refused =
            (1..).find_map(|value| block_on(producer.publish_async(|event| event.set(value))).err());
        assert!(refused.expect("the pipeline closes").failure().is_some());
        assert_eq!(join(stage).len(), 1);
    });
}
