//! The stream: the public handle, and its shared state.
//!
//! | job | modules |
//! |---|---|
//! | publishing | `publisher`, `ids`, `old_ids`, `condition`, `in_flight`, `inlet`, `receipt`, `waits`, `clock` |
//! | the commit path | `commit`, `batch`, `queue`, `writer`, `write_ahead`, `batch_cache`, `signal` |
//! | opening, failing and going idle | `state`, `journal`, `open`, `recovery`, `idle` |
//! | what is stored beside the events | `notes`, `kept_ids`, `position`, `timer`, `lookup`, `retention` |
//! | reports | `findings`, `latency` |

pub(crate) mod batch;
mod batch_cache;
mod clock;
mod commit;
mod condition;
mod findings;
mod idle;
mod ids;
mod in_flight;
mod inlet;
mod journal;
mod kept_ids;
mod latency;
mod leftovers;
mod lookup;
pub(crate) mod notes;
mod old_ids;
mod open;
mod position;
mod publisher;
pub(crate) mod queue;
mod receipt;
mod recovery;
pub(crate) mod retention;
mod signal;
mod state;
pub(crate) mod timer;
mod times;
mod waits;
pub(crate) mod write_ahead;
mod writer;

use std::any::Any;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use disruptor_journal::Tail;
use disruptor_runtime::Sequence;

use batch_cache::BatchCache;
pub use clock::SteadyClock;
pub use condition::Condition;
pub(crate) use ids::Ids;
pub(crate) use journal::{append_event, time_of};
use notes::Notes;
pub use position::Position;
pub use publisher::Publisher;
pub use queue::{Cork, corked};
pub use receipt::Receipt;
pub(crate) use signal::{Signal, wait, wait_until};
pub(crate) use state::State;
use timer::Timers;
use write_ahead::Unwritten;

use crate::id_index::IdIndex;
use crate::lock::lock;
use crate::registry::{ConsumerInfo, Consumers, Named};
use crate::{Error, Options, system};

/// The subdirectory of a stream that holds its dead letters.
pub(crate) const DEAD_LETTERS: &str = "dead";

/// The stack size of a stream's threads. The threads run no recursive code, and the default of 2 MiB would
/// count against limits such as `ulimit -d`.
const STACK_BYTES: usize = 512 << 10;

/// A durable, ordered stream of events in a directory.
///
/// A clone is another handle to the same stream. Dropping the last handle closes the stream, after all
/// published events are committed.
///
/// ```
/// use disruptor_engine::{Message, Start, Stream};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let directory = scratch.path().join("orders");
/// let stream = Stream::open(&directory)?;
/// let mut publisher = stream.publisher();
/// let receipt = publisher.publish(Message::new("sell 5").key("account-7"))?;
/// receipt.wait()?;                                            // on the disk
///
/// let mut orders = stream.consumer(Start::First);
/// let order = orders.next()?.expect("it is committed");
/// assert_eq!((order.sequence, order.payload()), (0, &b"sell 5"[..]));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Stream {
    core: Arc<StreamCore>,
    // This is separate from `core`, which consumers and publishers also hold. Dropping the last handle
    // therefore closes the stream, while consumers can still read the remaining events.
    _owner: Arc<Owner>,
}

pub(crate) type LoadedGroups = BTreeMap<String, Arc<dyn Any + Send + Sync>>;

/// The state that all parts of an open stream share.
#[derive(Debug)]
pub(crate) struct StreamCore {
    pub(crate) directory: PathBuf,
    pub(crate) options: Options,
    pub(crate) signal: Signal,
    pub(crate) batch_cache: BatchCache,
    /// The number of consumers that read new events from memory. While there are none, batches aren't kept
    /// in the cache.
    pub(crate) live_consumers: AtomicUsize,
    pub(crate) ids: Mutex<Ids>,
    id_index: IdIndex,
    id_upkeep: old_ids::UpkeepThread,
    /// `kept_ids` has saved its ids of the events before this one.
    first_unsaved_id: AtomicI64,
    pub(crate) consumers: Consumers,
    pub(crate) timers: Timers,
    pub(crate) notes: Notes,
    retention: retention::SharedRetention,
    /// The consumer groups that are loaded, by the names of their consumers. The module `group` knows the
    /// type.
    pub(crate) groups: Mutex<LoadedGroups>,
    /// The stream of dead letters, once it is opened.
    pub(crate) dead: Mutex<Option<Stream>>,
    /// Why replication makes publishers reject all events, and whether there is such a reason.
    pub(crate) refusal: Mutex<Option<String>>,
    pub(crate) has_refusal: AtomicBool,
    /// The consumer that must have handled an event before it is committed.
    confirmer: Option<Arc<Named>>,
    /// Set if the stream has a [write-ahead log](Options::write_ahead).
    pub(crate) unwritten: Option<Unwritten>,
    /// Every event below this sequence is on the disk.
    synced: AtomicI64,
    /// Whether the journal's thread has exited, so that no more events will be written to disk.
    has_stopped_writing: AtomicBool,
    /// Whether this stream is a standby, to which only a `Replica` writes.
    is_standby: AtomicBool,
    state: Mutex<State>,
    tail: Mutex<Tail>,
    /// The stream's threads. An idle stream has none.
    threads: Mutex<Vec<JoinHandle<()>>>,
    idleness: idle::Idleness,
    cut_files: leftovers::CutFiles,
    indexer: lookup::Indexer,
    in_flight: in_flight::InFlight,
    has_lingered: waits::HasLingered,
    clock: std::sync::OnceLock<Arc<SteadyClock>>,
    latencies: latency::Latencies,
    recent_times: Mutex<times::RecentTimes>,
    /// A weak reference to `self`, so that any method can spawn threads that share ownership of the stream's
    /// state.
    this: Weak<Self>,
}

impl StreamCore {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns a handle for reading the journal that is being written.
    pub(crate) fn tail(&self) -> Tail {
        lock(&self.tail).clone()
    }

    pub(crate) fn is_standby(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.is_standby.load(Ordering::Relaxed)
    }

    /// Returns the sequence that the next event gets.
    pub(crate) fn next_sequence(&self) -> Sequence {
        match &*self.state() {
            State::Open(queue) | State::Suspending(queue) => queue.next_sequence(),
            // These states have no queue to ask, so use the committed sequence. For a closed or failed
            // stream, that can be too low, because some events may still await their commit.
            State::Idle(_) | State::Waking | State::Unavailable(_) | State::Closed => self.signal.committed(),
        }
    }

    /// Whether the journal can't be written now.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(*self.state(), State::Unavailable(_))
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(*self.state(), State::Closed)
    }

    /// Blocks the journal's writer while a consumer is too far behind `next`, the next event to write. A
    /// consumer sets its allowed lag with [`hold`](crate::Consumer::hold). Closing the stream ends the wait.
    /// Returns false if the deadline passes first.
    fn wait_for_lagging_consumers(&self, next: Sequence, deadline: Option<Instant>) -> bool {
        self.signal.wait_until(deadline, || !self.consumers.any_exceeds_max_lag(next) || self.is_closed())
    }

    /// Whether any consumer reads new batches from memory.
    pub(crate) fn has_live_consumers(&self) -> bool {
        // Relaxed: if this misses a consumer that has just gone live, that consumer reads the batch from the
        // files instead.
        self.live_consumers.load(Ordering::Relaxed) > 0
    }
}

/// Closes the stream when the last handle is dropped.
#[derive(Debug)]
struct Owner {
    core: Arc<StreamCore>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.core.close();
        // `core` holds the loaded consumer groups, and each of them holds `core`. Break that cycle.
        drop(std::mem::take(&mut *lock(&self.core.groups)));
        // Drop the stream of dead letters too. A consumer can keep `core` alive, and would otherwise keep
        // that stream's files locked.
        drop(lock(&self.core.dead).take());
        // Wait for the stream's threads. This drop may run on one of them, and a thread can't join itself.
        let own = thread::current().id();
        let threads = std::mem::take(&mut *lock(&self.core.threads));
        for thread in threads {
            if thread.thread().id() != own {
                // A thread that panicked has already printed its message.
                let _ = thread.join();
            }
        }
        self.core.join_indexer();
        self.core.join_id_upkeep();
    }
}

impl Options {
    /// Opens the stream in this directory, or creates it.
    ///
    /// # Errors
    /// Returns an [`Error`] if the stream is damaged or another process is writing to it. In that case,
    /// nothing is changed.
    pub fn open(self, directory: impl AsRef<Path>) -> Result<Stream, Error> {
        let core = open::start(self, directory.as_ref())?;
        let owner = Owner { core: Arc::clone(&core) };
        Ok(Stream { core, _owner: Arc::new(owner) })
    }
}

impl Stream {
    /// Opens the stream in this directory with default [`Options`], or creates it.
    ///
    /// # Errors
    /// Fails like [`Options::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, Error> {
        Options::new().open(directory)
    }

    pub(crate) fn core(&self) -> &Arc<StreamCore> {
        &self.core
    }

    /// Creates a publisher. Each thread needs its own.
    #[must_use]
    pub fn publisher(&self) -> Publisher {
        Publisher::new(Arc::clone(&self.core))
    }

    /// Returns the number of events that can be waiting to be written before publishers block.
    #[must_use]
    pub fn ring_size(&self) -> usize {
        self.core.options.ring
    }

    /// Returns the stream's [memory account](Options::memory).
    #[must_use]
    pub fn memory(&self) -> &crate::memory::Account {
        &self.core.options.memory
    }

    /// Returns all named consumers with their positions and lags.
    #[must_use]
    pub fn consumers(&self) -> Vec<ConsumerInfo> {
        self.core.consumers.list(self.committed())
    }

    /// Removes a named consumer, so that the stream no longer retains events for it.
    ///
    /// # Errors
    /// Returns [`Error::Taken`] if the consumer is still reading, and [`Error::Io`] if its files can't be
    /// removed.
    pub fn remove_consumer(&self, name: &str) -> Result<(), Error> {
        self.core.consumers.remove(name)?;
        // Tell the journal that it may remove the events that only this consumer needed.
        self.core.update_retention();
        Ok(())
    }

    /// Promotes a [standby](Options::standby) to leader. From now on, the stream accepts events from
    /// publishers and fires timers.
    pub fn lead(&self) {
        if self.core.is_standby() {
            // A failover can lose events, and new events then reuse their sequences. A consumer that has
            // passed the lost events would skip the new ones, so roll it back. Ignore an error: the rollback
            // still applies in memory, and the next save stores it.
            let _ = self.core.roll_back_consumers(self.next_sequence());
            // To recognize duplicates, load the ids that `Options::keep_ids` has saved for removed events.
            // The former leader has replicated these ids, even if this replica never had their events.
            self.core.load_kept_ids();
        }
        // Relaxed: the flag guards no other data, and `wake` orders it before the timers' next check.
        self.core.is_standby.store(false, Ordering::Relaxed);
        // With `Options::share_retention`, the leader decides which events all replicas keep.
        self.core.set_retention_leader(true);
        self.core.update_retention();
        self.core.timers.wake();
    }

    /// Whether events are committed only once other replicas have them. If so, another replica may have been
    /// the leader when earlier events were published.
    #[doc(hidden)]
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.core.has_confirmer()
    }

    /// Returns the stream's directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.core.directory
    }

    /// Returns the sequence below which every event is committed. These events are final, and consumers can
    /// read them.
    #[must_use]
    pub fn committed(&self) -> Sequence {
        self.core.signal.committed()
    }

    /// Returns the sequence below which every event is on the disk. With [`Options::commit_after`], an event
    /// can be on the disk before it is committed, so this can exceed [`committed`](Self::committed).
    #[must_use]
    pub fn synced(&self) -> Sequence {
        self.core.synced()
    }

    /// Returns the sequence that will be assigned to the next event. The events between
    /// [`committed`](Self::committed) and this sequence are waiting to be written to disk.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.core.next_sequence()
    }

    /// Returns the sequence of the oldest retained event.
    ///
    /// # Errors
    /// Returns [`Error::Journal`] if the journal's files can't be read.
    pub fn first_sequence(&self) -> Result<Sequence, Error> {
        self.core.first_sequence()
    }

    /// Returns a sequence from which all events are retained. Earlier ones may be too, but this reads no
    /// file.
    #[doc(hidden)]
    #[must_use]
    pub fn retained_from(&self) -> Sequence {
        self.core.tail().retained_from().max(self.core.first_visible())
    }

    /// Returns why the stream is temporarily rejecting events. Returns `None` if the stream is working
    /// normally or is closed.
    #[must_use]
    pub fn unavailable(&self) -> Option<String> {
        let lacks_room = self.core.unwritten.as_ref().is_some_and(Unwritten::lacks_room);
        match &*self.core.state() {
            State::Unavailable(reason) => Some(reason.clone()),
            State::Open(_) | State::Waking if lacks_room => Some(system::DISK_IS_FULL.to_owned()),
            _ => None,
        }
    }

    /// Closes the stream for all its handles. Published events are still committed. Consumers get the
    /// remaining events, and then `None`.
    pub fn close(self) {
        self.core.close();
    }
}
