//! Starts a pipeline in one of its processes.

use disruptor_runtime::__private::{Producer, RingMemory, StageSet, Wait};
use disruptor_runtime::processes::Publication;
use disruptor_runtime::{Pipeline, Running};

use crate::error::Error;
use crate::event::Shareable;
use crate::options::Options;

/// Starts a declared pipeline whose stages run in several processes.
///
/// This trait is implemented for pipelines declared with `disruptor!`. Their events must be [`Shareable`].
/// Wait strategies, shards, fused stages, error policies and `Running` work as in a single process.
pub trait Processes: Sized {
    /// The type of the events.
    // The `Shareable` bound is on the methods rather than on this trait. Otherwise rustc wouldn't show the
    // custom error message of `Shareable` for an unsuitable event type.
    type Event;
    /// The producer. For a named pipeline `Orders`, this is also called `OrdersProducer`.
    type Producer;
    /// The handlers, which a join returns.
    type Handlers;
    /// The pollers. For a named pipeline `Orders`, this is also called `OrdersPollers`.
    type Pollers;

    /// Creates the ring, starts the stages of this process, and returns the producer.
    ///
    /// The ring may still exist because its previous processes died. In that case, publishing resumes after
    /// the last published event, and the stages receive the events that they haven't handled yet. If the
    /// ring's stream has ended, the ring is replaced.
    ///
    /// Dropping the producer ends the stream for all processes. The stream doesn't end if the process dies or
    /// calls `std::process::exit`. Joining the pipeline waits for the stages of all processes.
    ///
    /// # Errors
    /// [`Error::Owned`] if a live process owns the producer or one of the stages, among other errors.
    fn create(self, ring: impl Into<Options>) -> Result<(Self::Producer, Running<Self::Handlers>), Error>
    where
        Self::Event: Shareable;

    /// Starts the stages of this process on a ring that another process has created. A stage whose process
    /// has died resumes at its last position, and up to one batch of events is redelivered.
    ///
    /// Dropping the `Running` stops nothing: the stages run until the stream ends or the process exits.
    ///
    /// # Errors
    /// [`Error::NoRing`] if there is no such ring, [`Error::Owned`] if a live process owns one of the stages,
    /// and [`Error::Differs`] if the processes have different declarations, among other errors.
    fn attach(self, ring: impl Into<Options>) -> Result<Running<Self::Handlers>, Error>
    where
        Self::Event: Shareable;

    /// Like [`create`](Self::create), but also takes the pollers for this process. `create` and `attach`
    /// leave the pollers to other processes.
    ///
    /// If [`Options::stages`] selects stages, the pollers of all other stages return errors.
    ///
    /// # Errors
    /// Like [`create`](Self::create).
    fn create_with_pollers(self, ring: impl Into<Options>) -> Result<WithPollers<Self>, Error>
    where
        Self::Event: Shareable;

    /// Like [`attach`](Self::attach), but also takes the pollers for this process.
    ///
    /// If each of several producer processes has its own ring, one thread can read them all with
    /// [`Poller::poll_all_within`](disruptor_runtime::Poller::poll_all_within). Each producer's events arrive
    /// in order.
    ///
    /// # Errors
    /// Like [`attach`](Self::attach).
    fn attach_with_pollers(
        self,
        ring: impl Into<Options>,
    ) -> Result<(Running<Self::Handlers>, Self::Pollers), Error>
    where
        Self::Event: Shareable;
}

/// What [`Processes::create_with_pollers`] returns: the producer, the running pipeline and the pollers.
pub type WithPollers<T> =
    (<T as Processes>::Producer, Running<<T as Processes>::Handlers>, <T as Processes>::Pollers);

/// The memory of a pipeline.
type MemoryOf<E, P, const N: usize, const COUNT: usize> = RingMemory<E, P, N, COUNT>;

impl<S, I, E, P, W, const N: usize, const COUNT: usize> Processes for Pipeline<S, I, E, P, W, N, COUNT>
where
    S: StageSet<MemoryOf<E, P, N, COUNT>, W> + 'static,
    I: FnMut() -> E,
    E: 'static,
    P: Publication + 'static,
    W: Wait,
{
    type Event = E;
    type Producer = Producer<(MemoryOf<E, P, N, COUNT>, S::Gates, W, S::First)>;
    type Handlers = S::Handlers;
    type Pollers = S::Pollers;

    fn create(self, ring: impl Into<Options>) -> Result<(Self::Producer, Running<Self::Handlers>), Error>
    where
        E: Shareable,
    {
        start::create(self, &ring.into(), false).map(|(producer, running, _)| (producer, running))
    }

    fn attach(self, ring: impl Into<Options>) -> Result<Running<Self::Handlers>, Error>
    where
        E: Shareable,
    {
        start::attach(self, &ring.into(), false).map(|(running, _)| running)
    }

    fn create_with_pollers(self, ring: impl Into<Options>) -> Result<WithPollers<Self>, Error>
    where
        E: Shareable,
    {
        start::create(self, &ring.into(), true)
    }

    fn attach_with_pollers(
        self,
        ring: impl Into<Options>,
    ) -> Result<(Running<Self::Handlers>, Self::Pollers), Error>
    where
        E: Shareable,
    {
        start::attach(self, &ring.into(), true)
    }
}

#[cfg(target_os = "linux")]
mod start;

#[cfg(not(target_os = "linux"))]
mod start {
    use super::*;

    pub(super) fn create<T: Processes>(_: T, options: &Options, _: bool) -> Result<WithPollers<T>, Error> {
        Err(refused(options))
    }

    pub(super) fn attach<T: Processes>(
        _: T,
        options: &Options,
        _: bool,
    ) -> Result<(Running<T::Handlers>, T::Pollers), Error> {
        Err(refused(options))
    }

    fn refused(options: &Options) -> Error {
        let source = std::io::Error::new(std::io::ErrorKind::Unsupported, "only Linux can share a ring");
        Error::System { ring: options.name.clone(), action: "share it", source }
    }
}
