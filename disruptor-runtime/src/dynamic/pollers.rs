//! The pollers of a pipeline that is built at run time.

use std::collections::BTreeMap;
use std::fmt;

use super::One;
use super::barrier::Upstreams;
use super::erased::AnyWait;
use super::memory::Dynamic;
use super::registry::Joined;
use crate::memory::Memory;
use crate::poller::{OnDrop, WholeEvent};
use crate::publication::Publication;
use crate::sync::Arc;
use crate::wait::Wake;

/// A stage that your own thread drives, in a pipeline that is built at run time. See
/// [`Poller`](crate::Poller).
///
/// ```
/// use disruptor_runtime::dynamic::{Builder, OnDrop, Poll, Stage};
///
/// let mut builder = Builder::single(64, u64::default);
/// builder.handle_events_with([Stage::poller("audit", OnDrop::Release)]);
/// let (mut producer, running, mut pollers) = builder.build()?.spawn_with_pollers()?;
/// let mut audit = pollers.take("audit").expect("it was added");
///
/// producer.publish(|event| *event = 7)?;
/// let mut seen = Vec::new();
/// let polled = audit.poll(|event, sequence, end_of_batch| seen.push((*event, sequence, end_of_batch)))?;
/// assert_eq!((polled, seen), (Poll::Handled(1), vec![(7, 0, true)]));
/// assert_eq!(audit.poll(|_, _, _| ())?, Poll::Idle);
/// # drop((producer, audit));
/// # running.join()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub type Poller<E, P = One> = crate::Poller<Dynamic<E, P>, Upstreams, AnyWait, WholeEvent>;

/// Limits the number of events that a [`Poller`] handles in each poll: see [`Take`](crate::Take).
pub type Take<'a, E, P = One> = crate::Take<'a, Dynamic<E, P>, Upstreams, AnyWait, WholeEvent>;

/// The future of a [`Poller`]: see [`Polling`](crate::Polling).
#[cfg(feature = "async")]
pub type Polling<'p, E, R, F, P = One> =
    crate::Polling<'p, Dynamic<E, P>, Upstreams, AnyWait, WholeEvent, R, F>;

/// Creates the poller of a new stage. The poller receives every event, starting at the sequence stored in its
/// progress word.
///
/// # Safety
/// No other stage uses the word, and `joined` contains the words that the stage waits for.
pub(super) unsafe fn poller<E: Send + Sync + 'static, P: Publication + 'static>(
    memory: Arc<Dynamic<E, P>>,
    joined: &Joined,
    wait: AnyWait,
    on_drop: OnDrop,
) -> Poller<E, P> {
    let word = joined.words[0];
    let upstreams = Upstreams::new(word, &joined.upstreams);
    let wake = if memory.wakes() { Wake::Fenced } else { Wake::Dozing };
    // SAFETY: the caller guarantees the same, and events are `Sync`.
    unsafe { Poller::new(memory, word, upstreams, (wait, wake), WholeEvent, on_drop) }
}

/// The pollers of a pipeline, by name. Pollers that you don't take are dropped with this value.
pub struct Pollers<E: Send + Sync + 'static, P: Publication + 'static = One>(
    pub(super) BTreeMap<String, Poller<E, P>>,
);

impl<E: Send + Sync + 'static, P: Publication + 'static> Pollers<E, P> {
    /// Takes the poller with this name. Returns `None` if there is none, or if it was taken before.
    pub fn take(&mut self, name: &str) -> Option<Poller<E, P>> {
        self.0.remove(name)
    }
}

impl<E: Send + Sync + 'static, P: Publication + 'static> fmt::Debug for Pollers<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pollers").field(&self.0.keys()).finish()
    }
}
