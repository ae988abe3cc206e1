//! Starts a pipeline in one of its processes.

use disruptor_runtime::__private::{Producer, RingMemory, StageSet, Wait};
use disruptor_runtime::processes::Publication;
use disruptor_runtime::{Pipeline, Running};

use crate::error::Error;
use crate::event::Shareable;
use crate::options::Options;

/// Starts a declared pipeline whose stages run in several processes.
///
/// It is implemented for the pipelines of `disruptor!`. Their events must be [`Shareable`]. Waits, shards,
/// fused stages, error policies and `Running` work as in one process.
pub trait Processes: Sized {
    /// The type of the events.
    // The methods require `Shareable`, not the trait: only then does rustc show that trait's advice.
    type Event;
    /// The producer. That of a named pipeline `Orders` is also called `OrdersProducer`.
    type Producer;
    /// The handlers, which a join returns.
    type Handlers;
    /// The pollers. Those of a named pipeline `Orders` are also called `OrdersPollers`.
    type Pollers;

    /// Creates the ring, starts the stages of this process, and returns the producer.
    ///
    /// If processes have died and left the ring, this goes on behind the last published event, and the stages
    /// get what they haven't handled. A ring whose stream has ended is replaced by a new one.
    ///
    /// When the producer is dropped, the stream ends for all processes. When a process dies or calls
    /// `std::process::exit`, it doesn't. A join waits for the stages of all processes.
    ///
    /// # Errors
    /// [`Error::Owned`] if a living process has the producer or one of the stages, and others.
    fn create(self, ring: impl Into<Options>) -> Result<(Self::Producer, Running<Self::Handlers>), Error>
    where
        Self::Event: Shareable;

    /// Starts the stages of this process on a ring that another process has created. A stage whose process
    /// has died goes on where it was, and gets up to a batch of events a second time.
    ///
    /// Dropping the `Running` ends nothing: the stages run until the stream ends, or the process does.
    ///
    /// # Errors
    /// [`Error::NoRing`] if there is no such ring, [`Error::Owned`] if a living process has one of the
    /// stages, [`Error::Differs`] if the processes don't share a declaration, and others.
    fn attach(self, ring: impl Into<Options>) -> Result<Running<Self::Handlers>, Error>
    where
        Self::Event: Shareable;

    /// Does the same as [`create`](Self::create), and takes the pollers for this process. With the other
    /// methods, they are left to other processes.
    ///
    /// If [`Options::stages`] chooses stages, the others' pollers return errors.
    ///
    /// # Errors
    /// Like [`create`](Self::create).
    fn create_with_pollers(self, ring: impl Into<Options>) -> Result<WithPollers<Self>, Error>
    where
        Self::Event: Shareable;

    /// Does the same as [`attach`](Self::attach), and takes the pollers for this process.
    ///
    /// With a ring for each of several producer processes, one thread can read them all with
    /// [`Poller::poll_all_within`](disruptor_runtime::Poller::poll_all_within). Each producer's events come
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
