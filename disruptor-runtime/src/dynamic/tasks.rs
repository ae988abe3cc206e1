//! Producers for asynchronous tasks, in a pipeline that is built at run time.

use std::fmt;

use super::erased::{AnyWait, WakingWait};
use super::memory::{Dynamic, Gates};
use super::{DynamicProducer, One};
use crate::memory::Memory;
use crate::producer::Producer;
use crate::publication::Publication;

/// A producer for asynchronous tasks: it also has `publish_async` and `publish_batch_async`. Create it with
/// [`for_tasks`](crate::Producer::for_tasks).
pub type TaskProducer<E, P = One> = Producer<(Dynamic<E, P>, Gates, WakingWait, AnyWait)>;

impl<E: Send + Sync + 'static, P: Publication + 'static> DynamicProducer<E, P> {
    /// Turns this producer into one for asynchronous tasks, which also has `publish_async` and
    /// `publish_batch_async` (feature `async`).
    ///
    /// The pipeline must send wake-ups. It sends them if one of its stages or the producer was built with a
    /// blocking wait strategy, or if you have called [`Builder::wake_ups`](super::Builder::wake_ups).
    ///
    /// ```
    /// use disruptor_runtime::dynamic::{Builder, Stage};
    ///
    /// let mut builder = Builder::single(64, u64::default);
    /// builder.wake_ups().handle_events_with([Stage::new("work", |_: &u64, _: i64, _: bool| {})]);
    /// let (producer, running) = builder.build()?.spawn()?;
    /// let mut producer = producer.for_tasks()?;
    /// producer.publish(|event| *event = 7)?; // in a task: `producer.publish_async(…).await?`
    /// # drop(producer);
    /// # running.join()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`NoWakeUps`], which contains the unchanged producer.
    pub fn for_tasks(self) -> Result<TaskProducer<E, P>, NoWakeUps<E, P>> {
        if self.memory().wakes() { Ok(self.with_wait(WakingWait)) } else { Err(NoWakeUps { producer: self }) }
    }
}

/// The pipeline sends no wake-ups, so a task that waits for a free slot would sleep forever.
#[derive(thiserror::Error)]
#[error(
    "the pipeline sends no wake-ups, so a task that waits for a free slot would sleep forever: \
     call `wake_ups` on the builder, or `producer_wait(Blocking::default())`"
)]
pub struct NoWakeUps<E: Send + Sync + 'static, P: Publication + 'static = One> {
    /// The unchanged producer.
    pub producer: DynamicProducer<E, P>,
}

impl<E: Send + Sync + 'static, P: Publication + 'static> fmt::Debug for NoWakeUps<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NoWakeUps").field("producer", &self.producer).finish()
    }
}
