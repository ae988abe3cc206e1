//! The options of a stream.

use std::sync::Arc;
use std::time::Duration;

use disruptor_journal::Retention;
use disruptor_runtime::Sequence;

use crate::damage::Findings;
use crate::memory::Account;
use crate::{Error, IdlePolicy, WaitStrategy};

/// The largest value of [`Options::ring`].
const MAX_RING_SLOTS: usize = 1 << 40;

/// The largest value of [`Options::id_time`], a century. A longer time could overflow an `Instant`.
const MAX_ID_TIME: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The options of a stream: `Options::new().keep(Retention::Size(1 << 30)).open("orders")`.
#[derive(Clone, Debug)]
#[must_use = "options do nothing before `open`"]
pub struct Options {
    pub(crate) ring: usize,
    pub(crate) max_event: usize,
    pub(crate) window: usize,
    pub(crate) memory: Account,
    pub(crate) id_window: Sequence,
    pub(crate) id_time: Duration,
    pub(crate) kept_id_prefix: Option<&'static str>,
    pub(crate) segment_size: u64,
    pub(crate) first_sequence: Sequence,
    pub(crate) retention: Retention,
    pub(crate) shares_retention: bool,
    pub(crate) keep_at_most: u64,
    pub(crate) order: Option<String>,
    pub(crate) commit_after: Option<String>,
    pub(crate) is_standby: bool,
    pub(crate) has_write_ahead: bool,
    pub(crate) fallocates: bool,
    pub(crate) released: Sequence,
    pub(crate) leave_free: u64,
    pub(crate) uses_half_of_reserve: bool,
    pub(crate) position_interval: Duration,
    pub(crate) wait: WaitStrategy,
    pub(crate) idle: Option<IdlePolicy>,
    /// Whether another stream's lock protects the directory, so that this stream needs no lock while idle.
    pub(crate) is_nested: bool,
    /// Where a nested stream reports its damage.
    pub(crate) findings: Option<Arc<Findings>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ring: 1 << 13,
            max_event: 1 << 20,
            window: 16 << 20,
            memory: Account::default(),
            id_window: 100_000,
            id_time: Duration::from_secs(3600),
            kept_id_prefix: None,
            segment_size: 256 << 20,
            first_sequence: 0,
            retention: Retention::All,
            shares_retention: false,
            keep_at_most: u64::MAX,
            order: None,
            commit_after: None,
            is_standby: false,
            has_write_ahead: false,
            fallocates: false,
            released: 0,
            leave_free: Self::LEAVE_FREE_BYTES,
            uses_half_of_reserve: false,
            position_interval: Duration::from_secs(1),
            wait: WaitStrategy::default(),
            idle: None,
            is_nested: false,
            findings: None,
        }
    }
}

impl Options {
    pub(crate) fn retention_age(&self) -> Option<Duration> {
        if let Retention::Age(age) = self.retention { Some(age) } else { None }
    }

    /// The default of [`leave_free`](Self::leave_free).
    pub const LEAVE_FREE_BYTES: u64 = 16 << 20;

    /// Returns the defaults: a queue of 8,192 slots, events of at most 1 MiB, and all events kept.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the number of slots in the queue, a power of two. Publishers block once that many events are
    /// waiting to be written to disk.
    pub fn ring(self, slots: usize) -> Self {
        Self { ring: slots, ..self }
    }

    /// Sets how many bytes of the disk the stream's events must leave free. On a small disk, at most a 32nd
    /// of the disk is left free.
    ///
    /// Consumers need that space to store their progress, without which retention can't remove events.
    pub fn leave_free(self, bytes: u64) -> Self {
        Self { leave_free: bytes, ..self }
    }

    /// Tells a [standby](Self::standby) that its leader has removed the events below this sequence.
    ///
    /// The standby's retention may then remove those events too. It doesn't wait for consumer groups, or for
    /// consumers that have no saved state. Use this if the standby's disk is too full to store the new
    /// positions of those consumers.
    pub fn release_before(self, sequence: Sequence) -> Self {
        Self { released: sequence, ..self }
    }

    /// Lets the replica that [leads](crate::Stream::lead) decide which events to remove, so that all replicas
    /// keep the same events. The leader saves each decision as a [note](crate::Stream::save_note). A decision
    /// takes effect once the note's replication is [confirmed](crate::replica::NoteWatch::confirm).
    pub fn share_retention(self) -> Self {
        Self { shares_retention: true, ..self }
    }

    /// Sets the maximum size of an event with its envelope, in bytes. It is capped to what fits into a
    /// segment.
    pub fn max_event(self, bytes: usize) -> Self {
        Self { max_event: bytes, ..self }
    }

    /// Returns the value of [`max_event`](Self::max_event).
    #[must_use]
    pub fn max_event_bytes(&self) -> usize {
        self.max_event
    }

    /// Caps the maximum size of an event at this number of bytes.
    pub fn max_event_at_most(self, bytes: usize) -> Self {
        Self { max_event: self.max_event.min(bytes), ..self }
    }

    /// Sets how many bytes of recent events stay in memory for live consumers. The default is 16 MiB.
    /// Consumers that are further behind read the files.
    pub fn window(self, bytes: usize) -> Self {
        Self { window: bytes, ..self }
    }

    /// Counts the stream's queue, its [window](Self::window) of recent events, and the ids that it remembers
    /// against a [memory budget](crate::memory). While the budget is exhausted, the window shrinks, and
    /// publishers wait as if the queue were full.
    pub fn memory(self, account: Account) -> Self {
        Self { memory: account, ..self }
    }

    /// Sets how long the stream at least remembers an [id](crate::Message::id) or an
    /// [idempotency key](crate::IdempotencyKey), however many others follow. The default is an hour. If
    /// [retention](Self::keep) removes the event earlier, its id may be forgotten then.
    ///
    /// Each id takes about 20 bytes on disk and 3 bytes of memory. With zero, the stream remembers only the
    /// ids of its [id window](Self::id_window).
    pub fn id_time(self, time: Duration) -> Self {
        Self { id_time: time.min(MAX_ID_TIME), ..self }
    }

    /// Sets the number of recent events whose [ids](crate::Message::id) the stream keeps in memory, and
    /// remembers even after [`id_time`](Self::id_time). The default is 100,000. Opening the stream reads this
    /// many events. With 0, the stream remembers no ids at all.
    pub fn id_window(self, events: u32) -> Self {
        Self { id_window: events.into(), ..self }
    }

    /// Saves the message ids that begin with this prefix, so that the stream still knows them after retention
    /// has removed their events.
    ///
    /// This is for publishers that send their last events again after a crash, however late. The limits are:
    ///
    /// - The id of a removed event is known only while it is in the [id window](Self::id_window).
    /// - Ids can be lost if the disk is nearly full, or the [memory budget](Self::memory) is full.
    /// - Unless retention is [shared](Self::share_retention), an id may be saved up to a minute after its
    ///   event is removed. To cover that gap, the publisher must also call
    ///   [`hold_retention`](crate::Publisher::hold_retention).
    pub fn keep_ids(self, prefix: &'static str) -> Self {
        Self { kept_id_prefix: Some(prefix), ..self }
    }

    /// Sets the maximum size of a segment file: a multiple of 4,096 bytes, up to 1 GiB.
    pub fn segment_size(self, bytes: u64) -> Self {
        Self { segment_size: bytes, ..self }
    }

    /// Sets the sequence of a new stream's first event. The default is 0. For a new replica, use the sequence
    /// of the oldest event that its leader retains.
    pub fn first_sequence(self, sequence: Sequence) -> Self {
        Self { first_sequence: sequence, ..self }
    }

    /// Sets which events are kept. Events that a named consumer hasn't handled are also kept, up to
    /// [`keep_at_most`](Self::keep_at_most).
    pub fn keep(self, retention: Retention) -> Self {
        Self { retention, ..self }
    }

    /// Sets the maximum number of bytes retained for slow consumers. A consumer that falls further behind
    /// gets [`Gone`](crate::ConsumeError::Gone).
    pub fn keep_at_most(self, bytes: u64) -> Self {
        Self { keep_at_most: bytes, ..self }
    }

    /// Sets the order of named consumers, in the notation of `disruptor!`: `"< risk -> (book, audit) >"`. In
    /// this example, `book` receives an event only after `risk` has handled it. Events that `risk` rejects
    /// never reach `book`.
    pub fn order(self, chains: impl Into<String>) -> Self {
        Self { order: Some(chains.into()), ..self }
    }

    /// Delays the commit of each event until this named consumer has handled it. The consumer must be a
    /// [`Source`](crate::replica::Source), which reads events as soon as they are on disk. All other
    /// consumers see an event only once it is committed.
    pub fn commit_after(self, consumer: impl Into<String>) -> Self {
        Self { commit_after: Some(consumer.into()), ..self }
    }

    /// Opens the stream as a standby. Until [`Stream::lead`](crate::Stream::lead) is called, only a
    /// [`Replica`](crate::replica::Replica) can write to it, and timers don't fire.
    pub fn standby(self) -> Self {
        Self { is_standby: true, ..self }
    }

    /// Opens the stream as a [standby](Self::standby) that relies on an external log, such as Raft's.
    ///
    /// The external log makes the events durable, and commits them through a
    /// [`WriteAhead`](crate::replica::WriteAhead). The position of the named `consumer` shows how far the
    /// events are committed.
    ///
    /// Events reach the external log first and the journal later, so a [`Reader`](crate::Reader) sees them
    /// with a delay.
    pub fn write_ahead(self, consumer: impl Into<String>) -> Self {
        // Publishers wait for the external log, and not for the journal's syncs, so `fallocate_in_bulk` suits
        // this stream.
        Self { has_write_ahead: true, ..self.standby().commit_after(consumer).fallocate_in_bulk() }
    }

    /// Lets the stream use half of the space that [`leave_free`](Self::leave_free) reserves. A service's
    /// outputs need that: on a full disk, only a snapshot frees the log, and it waits for the last outputs.
    #[doc(hidden)]
    pub fn use_half_of_reserve(self) -> Self {
        Self { uses_half_of_reserve: true, ..self }
    }

    /// Turns on the journal's [`fallocate_in_bulk`](disruptor_journal::Options::fallocate_in_bulk), for a
    /// stream whose syncs no caller waits for.
    pub fn fallocate_in_bulk(self) -> Self {
        Self { fallocates: true, ..self }
    }

    /// Sets how often the positions of named consumers are stored. The default is every second. After a
    /// crash, the events since a consumer's last stored position are redelivered.
    pub fn position_interval(self, interval: Duration) -> Self {
        Self { position_interval: interval, ..self }
    }

    /// Sets how the journal's writer thread waits for events, and how publishers wait for a free slot. The
    /// default is [`WaitStrategy::Blocking`].
    pub fn wait(self, wait: WaitStrategy) -> Self {
        Self { wait, ..self }
    }

    /// While nothing is published, lets the stream release its threads and its queue, and close all but one
    /// of its files. The stream starts idle. It wakes when an event is published or a timer is due, but not
    /// when it is read.
    ///
    /// Waking takes a few milliseconds, during which [`try_publish`](crate::Publisher::try_publish) returns
    /// [`Full`](crate::PublishError::Full). This option has no effect with a [wait strategy](Self::wait)
    /// that doesn't block. A replica goes idle only if it has a [write-ahead log](Self::write_ahead).
    pub fn idle(self, policy: IdlePolicy) -> Self {
        Self { idle: Some(policy), ..self }
    }

    /// Checks the option `ring`, which is the number of slots in the queue. An idle stream creates its queue
    /// only for the first event, so without this check a wrong size would go unnoticed until then.
    pub(crate) fn check_ring(&self) -> Result<(), Error> {
        let slots = self.ring;
        if slots.is_power_of_two() && slots <= MAX_RING_SLOTS {
            return Ok(());
        }
        let text = format!("a ring cannot have {slots} slots: choose a power of two up to {MAX_RING_SLOTS}");
        Err(disruptor_journal::Error::Options(text).into())
    }

    /// Returns the idle policy, or `None` if this stream never goes idle. Going idle needs a policy and a
    /// blocking wait strategy. A replicated stream also needs a write-ahead log.
    pub(crate) fn idle_policy(&self) -> Option<&IdlePolicy> {
        let blocks = matches!(self.wait, WaitStrategy::Blocking | WaitStrategy::LiteBlocking);
        let is_replicated = self.is_standby || self.commit_after.is_some();
        self.idle.as_ref().filter(|_| blocks && (!is_replicated || self.has_write_ahead))
    }
}
