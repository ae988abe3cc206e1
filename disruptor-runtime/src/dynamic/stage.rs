//! The description of a stage in a pipeline that is built at run time.

use std::fmt;
use std::hash::Hash;

use super::erased::{AnyPolicy, AnyWait, Boxed};
use super::pool::Share;
use crate::poller::OnDrop;
use crate::stage::{ByMut, ByRef, HandleMut, Handler, OnError, given, made, pointed};
use crate::sync::Arc;
use crate::wait::Wait;

/// Describes a stage: its name, its handler and its options.
///
/// The handler can only read events, so stages may run concurrently. A stage that is created with
/// [`writing`](Self::writing) may also modify events. [`Builder::build`](super::Builder::build) checks that
/// no other stage can run concurrently with a writing stage.
///
/// ```
/// use disruptor_runtime::dynamic::Stage;
/// use disruptor_runtime::wait::Yielding;
/// use disruptor_runtime::{Retry, Sequence};
///
/// let journal = Stage::new("journal", |order: &u64, _: Sequence, end_of_batch: bool| { /* append, sync */ })
///     .wait(Yielding::default())
///     .batch(512)
///     .on_error(Retry::times(3));
/// # let _ = journal;
/// ```
#[must_use = "a stage does nothing before you add it to a builder"]
pub struct Stage<E> {
    pub(super) name: String,
    pub(super) writes: bool,
    pub(super) role: Role<E>,
    pub(super) wait: Option<AnyWait>,
    pub(super) on_error: Option<AnyPolicy>,
    pub(super) batch: Option<usize>,
    pub(super) cores: Vec<usize>,
    pub(super) thread: Option<String>,
}

/// What handles the events of a stage.
pub(super) enum Role<E> {
    /// One handler.
    One(Boxed<E>),
    /// Several workers that share the events.
    Pool(Vec<Boxed<E>>, Share<E>),
    /// One of the user's threads.
    Poller(OnDrop),
}

impl<E: 'static> Stage<E> {
    /// Creates a stage whose handler reads the events. The handler is a function or closure with the
    /// arguments `(&event, sequence, end_of_batch)`, or a value whose type implements [`Handler`].
    pub fn new<H: Handler<E> + Send + 'static>(name: impl Into<String>, handler: H) -> Self {
        Self::of(name, false, Role::One(Boxed::new(ByRef::new(given(handler)))))
    }

    /// Creates a stage from a boxed handler. The pipeline also returns the handler in its box. A boxed
    /// handler costs one indirect call per event, whereas other handlers cost one indirect call per batch.
    pub fn boxed(name: impl Into<String>, handler: Box<dyn Handler<E> + Send>) -> Self {
        Self::of(name, false, Role::One(Boxed::new(ByRef::new(pointed(handler)))))
    }

    /// Creates a stage whose handler is constructed on the stage's own thread and stays there, so it doesn't
    /// have to be `Send`. The pipeline returns `()` instead of the handler.
    pub fn made<H: Handler<E> + 'static>(
        name: impl Into<String>,
        factory: impl FnOnce() -> H + Send + 'static,
    ) -> Self {
        Self::of(name, false, Role::One(Boxed::new(ByRef::new(made(factory)))))
    }

    /// Creates a stage whose handler may change the events. The handler is a function or closure with the
    /// argument `(&mut event)`, or a value whose type implements [`HandlerMut`](crate::HandlerMut). The
    /// topology must not let any other stage run in parallel with this one.
    pub fn writing<H, Kind: 'static>(name: impl Into<String>, handler: H) -> Self
    where
        H: HandleMut<E, Kind> + Send + 'static,
    {
        Self::of(name, true, Role::One(Boxed::new(ByMut::new(given(handler)))))
    }

    /// Creates a stage with several workers, each on its own thread. Each event goes to one worker. Events
    /// are distributed round-robin, unless [`by_key`](Self::by_key) is set. Downstream stages wait for all
    /// workers.
    pub fn pool<H>(name: impl Into<String>, workers: impl IntoIterator<Item = H>) -> Self
    where
        H: Handler<E> + Send + 'static,
    {
        let workers = workers.into_iter().map(|worker| Boxed::new(ByRef::new(given(worker)))).collect();
        Self::of(name, false, Role::Pool(workers, Share::Turns))
    }

    /// Creates a pool whose workers may modify their events. The events are distributed round-robin. The
    /// topology must not let any other stage run in parallel with the pool.
    pub fn writing_pool<H, Kind: 'static>(
        name: impl Into<String>,
        workers: impl IntoIterator<Item = H>,
    ) -> Self
    where
        H: HandleMut<E, Kind> + Send + 'static,
    {
        let workers = workers.into_iter().map(|worker| Boxed::new(ByMut::new(given(worker)))).collect();
        Self::of(name, true, Role::Pool(workers, Share::Turns))
    }

    /// Creates a stage that your own thread drives with a [`Poller`](super::Poller).
    pub fn poller(name: impl Into<String>, on_drop: OnDrop) -> Self {
        Self::of(name, false, Role::Poller(on_drop))
    }

    fn of(name: impl Into<String>, writes: bool, role: Role<E>) -> Self {
        Self {
            name: name.into(),
            writes,
            role,
            wait: None,
            on_error: None,
            batch: None,
            cores: Vec::new(),
            thread: None,
        }
    }

    /// Sends events with equal keys to the same worker of a pool. Each worker calls `key` for each event, so
    /// keep it cheap. The workers must only read the events.
    pub fn by_key<K: Hash>(mut self, key: impl Fn(&E) -> K + Send + Sync + 'static) -> Self {
        if let Role::Pool(_, share) = &mut self.role {
            *share = Share::Key(Arc::new(move |event| crate::stage::hash(&key(event))));
        }
        self
    }

    /// Sets how the stage waits for events, overriding the builder's setting. For a poller, this sets how
    /// [`poll_within`](super::Poller::poll_within) waits.
    pub fn wait<W: Wait + Clone>(self, wait: W) -> Self {
        Self { wait: Some(AnyWait::new(wait)), ..self }
    }

    /// Sets what happens when the handler returns an error. The default stops the pipeline. A poller returns
    /// its errors to the caller instead.
    pub fn on_error(self, policy: impl OnError + Clone + Send + 'static) -> Self {
        Self { on_error: Some(AnyPolicy::new(policy)), ..self }
    }

    /// Limits the number of events in a batch.
    pub fn batch(self, events: usize) -> Self {
        Self { batch: Some(events), ..self }
    }

    /// Pins the stage's thread to a core.
    pub fn core(self, core: usize) -> Self {
        self.cores([core])
    }

    /// Pins the threads of a pool's workers to these cores, in order.
    pub fn cores(self, cores: impl IntoIterator<Item = usize>) -> Self {
        Self { cores: cores.into_iter().collect(), ..self }
    }

    /// Names the stage's thread. In a pool, the worker's number follows the name. The default is the name of
    /// the stage.
    pub fn thread_name(self, name: impl Into<String>) -> Self {
        Self { thread: Some(name.into()), ..self }
    }

    /// The number of progress words that the stage needs: one for each thread.
    pub(super) fn workers(&self) -> usize {
        match &self.role {
            Role::One(_) | Role::Poller(_) => 1,
            Role::Pool(workers, _) => workers.len(),
        }
    }
}

impl<E> fmt::Debug for Stage<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stage")
            .field("name", &self.name)
            .field("writes", &self.writes)
            .finish_non_exhaustive()
    }
}
