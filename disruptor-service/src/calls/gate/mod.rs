//! Admits calls to the log, and records which caller is waiting for each reply.
//!
//! A call passes the gate, the log, the feeder, the stages and the collector. A reply finds its caller only
//! by the call's sequence, so the gate keeps these rules:
//!
//! - Publishing a call and registering its caller happen under the same lock. So when the collector takes
//!   that lock, the callers of all calls in its batch are already registered, in sequence order.
//! - After a disk failure, the log gives the lost sequences to other calls. So a sequence is always kept with
//!   its receipt, which tells whether the entry was lost.
//! - Nothing blocks under the lock. Whatever can't be written now gets [`CallError::Busy`], and its sender
//!   waits for a [change](Gate::changed).
//! - A call doesn't overtake a scheduled call that was due when it arrived.
//!
//! The supervisor opens the gate in two steps once its run is live: [`Gate::connect`] for the service's own
//! entries, and [`Gate::start_accepting_calls`] for clients. It closes the gate in the opposite order.
//!
//! | module | contents |
//! |---|---|
//! | `admit` | the calls and connections of clients. `Inner::check_may_publish` checks every call |
//! | `append` | the service's own entries and calls, and the entries of channels |
//! | `readers` | whether every voter can read an input |
//! | `refusals` | whether such a call was just refused |

mod admit;
mod append;
mod readers;
mod refusals;

pub(crate) use admit::{Admission, NumberedCalls, Opening};
pub(crate) use readers::Readers;
pub(crate) use refusals::Refusals;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use disruptor_engine::{Message, PublishError, Publisher, Receipt, SteadyClock, Stream};
use disruptor_journal::Sequence;
use event_listener::{Event, EventListener};
use futures_timer::Delay;

use super::callers::Callers;
use super::clients::Mailbox;
use super::retry::Reader;
use crate::base::error::CallError;
use crate::base::relaxed::Flag;
use crate::base::status::Warning;
use crate::base::sync::{duration_nanos, lock, nanos};
use crate::stored::entry::Entry;
use crate::stored::timers::NEVER;

/// How long a caller waits if the log itself has refused it. The log then waits for memory or is waking up,
/// and the service hears of neither.
const FULL_LOG_RETRY_INTERVAL: Duration = Duration::from_millis(1);

const MAX_CLOCK_GAP: Duration = Duration::from_secs(10);

/// Admits entries to the service's log, and registers the callers that wait for replies. It is unrelated to a
/// ring's gates.
pub(crate) struct Gate<R> {
    inner: Mutex<Inner<R>>,
    /// Every entry below this sequence has passed the collector.
    processed: AtomicI64,
    /// Notified when `processed` or the service's phase changes.
    pub(crate) changed: Event,
    pub(crate) reader: Arc<Reader>,
    /// Whether `Inner::readers` is present, so that most connections needn't lock for each call.
    has_readers: Flag,
}

struct Inner<R> {
    /// Present while this replica is the leader, and has replayed its log.
    log: Option<Publisher>,
    clock: Arc<SteadyClock>,
    accepts_calls: bool,
    readers: Option<Arc<Readers>>,
    /// The receipt of the last call that was published.
    last_call_receipt: Option<Receipt>,
    /// The receipt of the entry for which the last new connection has waited.
    last_connect: Option<Receipt>,
    /// True if the log has refused the last attempt to publish a call.
    is_log_full: bool,
    /// The time of the last call that was published with the hash of its body.
    last_hashed_call_time: SystemTime,
    /// The receipt of the last entry that can change a state, such as the service's own call, a tick, or that
    /// of a session. Clients' calls are in `last_call_receipt` instead.
    last_change: Option<Receipt>,
    /// Where the surviving calls end after a disk failure. It stands in for a lost `last_call_receipt` that
    /// was removed, and holds that receipt's [`kept_end`].
    surviving_calls_end: Sequence,
    /// When the first scheduled call is due, as far as the collector has seen.
    first_scheduled_due: u64,
    /// The last scheduled calls that were published. Until they are processed or lost, they hold back the
    /// calls that arrived after they were due.
    scheduled_in_flight: Option<Scheduled>,
    max_in_flight: usize,
    /// What clients get while a channel is full.
    full_channel_error: Option<CallError>,
    /// Until then, a backup lets no entry of a channel into the log.
    channels_held_until: Option<Instant>,
    callers: Callers<R>,
    /// The callers that a collector took from `callers`, and never answered.
    abandoned: Callers<R>,
    /// Each client's only connection that may publish.
    connections: HashMap<u128, Arc<Mailbox<R>>>,
}

struct Scheduled {
    /// When the first of the calls was due.
    due: u64,
    receipt: Receipt,
}

/// Builds the event that stores an entry in the log. The caller, if there is one, becomes the event's key.
#[inline]
fn message<'a>(payload: &'a [u8], caller: Option<&'a str>) -> Message<'a> {
    match caller {
        Some(caller) => Message::new(payload).key(caller),
        None => Message::new(payload),
    }
}

/// Returns the sequence after the receipt's entry. If a disk failure has lost that entry, returns the first
/// lost sequence instead, which is where the surviving entries end.
fn kept_end(receipt: &Receipt) -> Sequence {
    let end = receipt.sequence() + 1;
    receipt.lost_from().map_or(end, |first_lost| first_lost.min(end))
}

/// Converts a call's arrival to the service's time, which due times use. `None` means now.
#[inline]
fn arrival_nanos(clock: &SteadyClock, arrived: Option<Instant>) -> u64 {
    let now = clock.now();
    let waited = arrived.map_or(0, |arrived| duration_nanos(arrived.elapsed()));
    now.saturating_sub(waited)
}

impl<R> Inner<R> {
    /// Publishes entries that open or close sessions.
    fn publish_sessions(&mut self, entries: &[Entry<'_>]) -> Result<Receipt, CallError> {
        let encoded: Vec<_> = entries.iter().map(Entry::encode).collect();
        let messages = entries
            .iter()
            .zip(&encoded)
            .map(|(entry, (kind, payload))| message(payload, entry.caller()).kind(kind.unwrap_or_default()));
        let published = self.log.as_mut().ok_or(CallError::Closed)?.try_publish_batch(messages);
        let receipt = self.note_if_full(published)?;
        // A stage that handles these entries may cancel a scheduled call. `last_change` makes
        // `append_scheduled` hold back the scheduled calls until the stages have handled these entries.
        self.last_change = Some(receipt.clone());
        Ok(receipt)
    }

    /// Whether a new call must wait for a scheduled call: one that was due when the new call arrived, and
    /// that the stages haven't processed yet.
    ///
    /// `arrived` is `None` for "just now". The stages have processed the entries below `processed`.
    #[inline]
    fn must_wait_for_scheduled(&mut self, arrived: Option<Instant>, processed: Sequence) -> bool {
        self.scheduled_in_flight
            .take_if(|calls| calls.receipt.sequence() < processed || calls.receipt.is_lost());
        let due = match &self.scheduled_in_flight {
            Some(in_flight) => self.first_scheduled_due.min(in_flight.due),
            None => self.first_scheduled_due,
        };
        due != NEVER && due <= arrival_nanos(&self.clock, arrived)
    }

    /// Returns true if a disk failure has lost the entry of `last_call_receipt` or of `last_connect`. Removes
    /// that receipt, so that each loss is reported only once.
    fn take_lost_receipt(&mut self) -> bool {
        if let Some(receipt) = self.last_call_receipt.take_if(|receipt| receipt.is_lost()) {
            self.surviving_calls_end = kept_end(&receipt);
            return true;
        }
        self.last_connect.take_if(|receipt| receipt.is_lost()).is_some()
    }

    /// Converts the result of publishing, and notes in `is_log_full` whether the log was full.
    ///
    /// Nothing signals when a full log has room again, so `retry_interval` then makes refused callers poll.
    #[inline]
    fn note_if_full<T>(&mut self, published: Result<T, PublishError>) -> Result<T, CallError> {
        self.is_log_full = matches!(published, Err(PublishError::Full));
        Ok(published?)
    }
}

impl<R> Gate<R> {
    pub(crate) fn new() -> Self {
        let inner = Inner {
            log: None,
            clock: Arc::default(),
            accepts_calls: false,
            readers: None,
            last_call_receipt: None,
            last_connect: None,
            is_log_full: false,
            last_hashed_call_time: SystemTime::UNIX_EPOCH,
            last_change: None,
            surviving_calls_end: 0,
            first_scheduled_due: NEVER,
            scheduled_in_flight: None,
            max_in_flight: 0,
            full_channel_error: None,
            channels_held_until: None,
            callers: Callers::new(),
            abandoned: Callers::new(),
            connections: HashMap::new(),
        };
        Self {
            inner: Mutex::new(inner),
            processed: AtomicI64::new(0),
            changed: Event::new(),
            reader: Arc::default(),
            has_readers: Flag::default(),
        }
    }

    /// Returns the sequence below which every entry has passed the collector.
    #[inline]
    pub(crate) fn processed(&self) -> Sequence {
        // Acquire: pairs with the Release in `set_processed`, so that a later query sees those entries.
        self.processed.load(Ordering::Acquire)
    }

    /// Returns true while the receipt's entry may still reach the collector.
    pub(crate) fn is_in_flight(&self, receipt: &Receipt) -> bool {
        receipt.sequence() >= self.processed() && !receipt.is_lost()
    }

    /// Records that the entries below `next` have passed all stages, and wakes all who wait for `changed`.
    pub(crate) fn set_processed(&self, next: Sequence) {
        // Release: pairs with the Acquire in `processed`.
        self.processed.store(next, Ordering::Release);
        self.changed.notify(usize::MAX);
    }

    /// Connects the gate to the log, so that the service can write its own entries. Clients' calls are
    /// refused until `start_accepting_calls`. `first_scheduled_due` is when the first scheduled call is due.
    pub(crate) fn connect(&self, log: &Stream, first_scheduled_due: u64) {
        let mut inner = lock(&self.inner);
        inner.first_scheduled_due = first_scheduled_due;
        // The same gate is connected again after each recovery, so forget what it has published before.
        inner.scheduled_in_flight = None;
        inner.last_change = None;
        inner.surviving_calls_end = 0;
        inner.log = Some(log.publisher());
        inner.clock = Arc::clone(log.steady_clock());
        inner.max_in_flight = log.ring_size();
    }

    /// Warns while the leader's time is far from the system's clock.
    pub(crate) fn clock_warning(&self) -> Option<Warning> {
        let time = Some(lock(&self.inner)).filter(|inner| inner.log.is_some())?.clock.now();
        let reason = "the service's time is far from the system's clock, which has jumped; timers keep their \
                      pace, and the times will meet again, so only check that the clock is right now";
        let is_far = time.abs_diff(nanos(SystemTime::now())) > duration_nanos(MAX_CLOCK_GAP);
        is_far.then(|| Warning { stage: None, reason: reason.to_owned(), count: 1 })
    }

    pub(crate) fn set_readers(&self, readers: Option<Arc<Readers>>) {
        let mut inner = lock(&self.inner);
        self.has_readers.set(readers.is_some());
        inner.readers = readers;
    }

    /// Returns the check for inputs that must be refused one by one, before they reach the gate.
    #[inline]
    pub(crate) fn readers(&self) -> Option<Arc<Readers>> {
        if self.has_readers.get() { lock(&self.inner).readers.clone() } else { None }
    }

    pub(crate) fn start_accepting_calls(&self) {
        let mut inner = lock(&self.inner);
        assert!(inner.log.is_some(), "only a connected gate accepts calls");
        inner.accepts_calls = true;
    }

    pub(crate) fn stop_accepting_calls(&self) {
        lock(&self.inner).accepts_calls = false;
    }

    /// Sets the error that clients' calls get while a channel is full. `None` admits their calls again.
    pub(crate) fn set_full_channel_error(&self, error: Option<CallError>) {
        let mut inner = lock(&self.inner);
        if inner.full_channel_error != error {
            inner.full_channel_error = error;
            drop(inner);
            self.changed.notify(usize::MAX);
        }
    }

    /// For a backup, keeps the entries of channels out of the log until this time.
    pub(crate) fn hold_channels(&self, until: Instant) {
        lock(&self.inner).channels_held_until = Some(until);
        self.changed.notify(usize::MAX);
    }

    pub(crate) fn release_channels(&self) {
        lock(&self.inner).channels_held_until = None;
        self.changed.notify(usize::MAX);
    }

    /// Rejects all further entries, and closes the clients' connections.
    pub(crate) fn disconnect(&self) {
        let mut inner = lock(&self.inner);
        inner.log = None;
        inner.last_call_receipt = None;
        inner.accepts_calls = false;
        for (_, mailbox) in inner.connections.drain() {
            mailbox.close();
        }
    }

    /// Takes over the callers that the collector will never answer, so that [`interrupt`](Self::interrupt)
    /// can fail them.
    pub(crate) fn abandon(&self, callers: &mut Callers<R>) {
        lock(&self.inner).abandoned.append(callers);
    }

    /// Fails all callers of a run that has ended.
    pub(crate) fn interrupt_callers(&self, reason: &dyn std::fmt::Display) {
        self.interrupt(reason, None);
    }

    /// Fails all waiting callers, after the service has stopped or failed. `refused` is the sequence of a
    /// call that the service has skipped, if any. Its caller may be told that the call had no effect.
    pub(crate) fn interrupt(&self, reason: &dyn std::fmt::Display, refused: Option<Sequence>) {
        let mut inner = lock(&self.inner);
        // `abandoned` has the callers of earlier calls. Put them first, to keep the sequence order.
        let mut callers = std::mem::replace(&mut inner.abandoned, Callers::new());
        callers.append(&mut inner.callers);
        drop(inner);
        callers.interrupt(reason, refused);
    }

    /// Returns how long a caller that was refused may wait for a [change](Self::changed) before it tries
    /// again, or `None` if it may wait without a limit.
    pub(crate) fn retry_interval(&self) -> Option<Duration> {
        lock(&self.inner).is_log_full.then_some(FULL_LOG_RETRY_INTERVAL)
    }

    /// Returns a future that completes when a refused request may succeed.
    pub(crate) fn changed(self: &Arc<Self>) -> Changed<R> {
        Changed { gate: Arc::clone(self), listener: self.changed.listen(), delay: None }
    }

    /// Starts the timeouts of the latest calls, and returns whether a disk failure has lost an entry for
    /// which a caller or a new connection may be waiting.
    ///
    /// After a loss, wake the collector, so that it fails those callers.
    pub(crate) fn start_timeouts_and_check_for_loss(&self) -> bool {
        let mut inner = lock(&self.inner);
        // The collector normally does this, but it may be stuck.
        inner.callers.close_block_and_start_timeouts();
        inner.take_lost_receipt()
    }

    /// Moves all registered callers to `into`, and stores when the first scheduled call is due.
    ///
    /// Handling a call may schedule another call, which later calls must not overtake once it is due. So the
    /// gate takes the due time here, under the same lock, before any of these callers gets its reply.
    pub(crate) fn take_callers(&self, into: &mut Callers<R>, first_scheduled_due: u64) {
        let mut inner = lock(&self.inner);
        inner.first_scheduled_due = first_scheduled_due;
        into.append(&mut inner.callers);
    }
}

/// The future of [`Gate::changed`].
pub(crate) struct Changed<R> {
    gate: Arc<Gate<R>>,
    listener: EventListener,
    delay: Option<Delay>,
}

impl<R> Future for Changed<R> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if Pin::new(&mut self.listener).poll(context).is_ready() {
            return Poll::Ready(());
        }
        // Nothing notifies `listener` when a full log has room again. So in that case, the wait also ends
        // after the retry interval.
        if self.delay.is_none() {
            self.delay = self.gate.retry_interval().map(Delay::new);
        }
        match &mut self.delay {
            Some(delay) => Pin::new(delay).poll(context),
            None => Poll::Pending,
        }
    }
}
