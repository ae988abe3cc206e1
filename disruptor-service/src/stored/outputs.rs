//! Writes each output exactly once.
//!
//! An output is identified by the sequence of its entry in the log, and by its index among that entry's
//! outputs. The output's `causation` stores both numbers. A replay can therefore find the last output in the
//! stream, and skip writing all outputs up to and including it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use disruptor_engine::fields::{Fields, put_bytes};
use disruptor_engine::{Event, HOLD_PREFIX, Message, Position, Publisher, Receipt, Stream};
use disruptor_journal::Sequence;

use super::cause::Cause;
use super::hashes;
use super::source::find_retained;
use crate::base::failure::Failure;
use crate::base::session::Session;
use crate::base::sync::lock;

const CAUSATION_PREFIX: &str = "input:";

/// How long outputs may wait for their sync while nobody reads them. A recovery rewrites those that are lost.
pub(crate) const LINGER: Duration = Duration::from_millis(200);

/// An upper bound for the size of an output's envelope, without its key.
pub(crate) const ENVELOPE_BYTES: usize = 64;

/// A buffer for the outputs of a batch shrinks to this size after a burst.
pub(crate) const MAX_KEPT_BYTES: usize = 1 << 20;

/// How many of the most recent stored outputs a recovery compares with the replayed outputs. Earlier entries
/// are checked against the hashes in the log.
const COMPARED_OUTPUTS: Sequence = 16_384;

/// The length that stands for "no key" in an encoded output.
const NO_KEY: u32 = u32::MAX;
/// In place of the key's length, marks a private message to a session. The session takes the place of the
/// key.
const PRIVATE: u32 = u32::MAX - 1;
/// In place of the key's length, marks a message to a service. The target's name, with its length, takes the
/// place of the key.
const TO_SERVICE: u32 = u32::MAX - 2;
/// In place of the key's length, marks a change of the scheduled calls.
const SCHEDULE: u32 = u32::MAX - 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient<'a> {
    /// The output stream, with the event's key.
    Stream(Option<&'a str>),
    Session(Session),
    Service(&'a str),
    /// The payload describes a call that was scheduled or cancelled. It is only
    /// [hashed](crate::stored::entry::HashRecord::schedule_hash).
    Schedule,
}

/// What a stage passes to the collector, apart from the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Output<'a> {
    pub(crate) sequence: Sequence,
    pub(crate) recipient: Recipient<'a>,
    pub(crate) payload: &'a [u8],
}

impl<'a> Output<'a> {
    /// Appends the sequence, the key's length or a tag, the payload's length, the recipient, and the payload.
    #[inline]
    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend(self.sequence.to_le_bytes());
        // A recipient without a key is marked by a tag in place of the key's length. The tags are the highest
        // values of a `u32`, so they can't be mistaken for a length.
        let key_length_or_tag = match self.recipient {
            Recipient::Stream(Some(key)) => key.len() as u32,
            Recipient::Stream(None) => NO_KEY,
            Recipient::Session(_) => PRIVATE,
            Recipient::Service(_) => TO_SERVICE,
            Recipient::Schedule => SCHEDULE,
        };
        into.extend(key_length_or_tag.to_le_bytes());
        into.extend((self.payload.len() as u32).to_le_bytes());
        match self.recipient {
            Recipient::Stream(Some(key)) => into.extend_from_slice(key.as_bytes()),
            Recipient::Session(session) => into.extend(session.0.to_le_bytes()),
            Recipient::Service(target) => put_bytes(into, target.as_bytes()),
            Recipient::Stream(None) | Recipient::Schedule => {}
        }
        into.extend_from_slice(self.payload);
    }

    /// Returns the first output in `bytes`, and its encoded length.
    #[inline]
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<(Self, usize)> {
        let mut fields = Fields(bytes);
        let sequence = fields.i64()?;
        let key_length_or_tag = fields.u32()?;
        let payload_length = fields.u32()?;
        let recipient = match key_length_or_tag {
            NO_KEY => Recipient::Stream(None),
            PRIVATE => Recipient::Session(Session(fields.u64()?)),
            TO_SERVICE => Recipient::Service(str::from_utf8(fields.bytes()?).ok()?),
            SCHEDULE => Recipient::Schedule,
            length => Recipient::Stream(Some(str::from_utf8(fields.take(length as usize)?).ok()?)),
        };
        let payload = fields.take(payload_length as usize)?;
        Some((Self { sequence, recipient, payload }, bytes.len() - fields.0.len()))
    }

    /// Returns true for an event of the output stream.
    pub(crate) fn is_event(&self) -> bool {
        matches!(self.recipient, Recipient::Stream(_))
    }

    /// Returns the recipient of a private message.
    pub(crate) fn session(&self) -> Option<Session> {
        if let Recipient::Session(session) = self.recipient { Some(session) } else { None }
    }
}

/// How many outputs a service has produced up to some point of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Produced {
    pub(crate) count: u64,
    pub(crate) last: Cause,
}

impl Produced {
    pub(crate) const NONE: Self = Self { count: 0, last: Cause { sequence: -1, index: 0 } };
}

/// Which outputs a stream already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Written {
    /// The stream has all outputs up to and including this one.
    UpTo(Cause),
    /// The stream is empty, and this many outputs precede its first sequence.
    Count(u64),
}

impl Written {
    /// Finds out which outputs the stream already has, once all its events are on the disk.
    pub(crate) fn of_stream(stream: &Stream) -> Result<Self, Failure> {
        // The previous run in this process may have published outputs that aren't on the disk yet.
        wait_until_committed(stream)?;
        let first_sequence = stream.first_sequence().map_err(unavailable)?;
        match last_output_since(stream, first_sequence)? {
            Some((_, last)) => Ok(Self::UpTo(last)),
            // The stream holds no output now. Sequences start at 0, so `first_sequence` is the number of
            // outputs that it no longer holds.
            None => Ok(Self::Count(first_sequence.unsigned_abs())),
        }
    }

    /// Returns true if every output that `produced` counts has already been written to the stream.
    pub(crate) fn includes(self, produced: Produced) -> bool {
        match self {
            Self::UpTo(last) => produced.last <= last,
            Self::Count(count) => produced.count <= count,
        }
    }
}

/// The position that keeps retention from removing the last output, from which a recovery continues.
#[derive(Clone)]
pub(crate) struct Hold {
    stream: Stream,
    position: Position,
    /// The supervisor and the snapshot thread both move the position.
    moving: Arc<Mutex<()>>,
}

impl Hold {
    pub(crate) fn open(stream: &Stream) -> Result<Self, Failure> {
        let first = stream.first_sequence().map_err(unavailable)?;
        let position = stream.position(&format!("{HOLD_PREFIX}service"), first).map_err(unavailable)?;
        Ok(Self { stream: stream.clone(), position, moving: Arc::default() })
    }

    /// Lets retention remove the events below `sequence`.
    pub(crate) fn release_below(&self, sequence: Sequence) -> Result<(), Failure> {
        let _one_at_a_time = lock(&self.moving);
        self.position.advance(sequence);
        self.position.store().map_err(unavailable)
    }

    pub(crate) fn get(&self) -> Sequence {
        self.position.get()
    }

    /// Moves on to the last stored output if a retention by size needs that, or a full disk. It needs no
    /// snapshot, because a replay writes only the later outputs. After an error the hold stays, and a later
    /// call tries again.
    pub(crate) fn yield_to_retention(&self) {
        let waits_for_expiry =
            || self.stream.retention_age().is_some() && self.stream.unavailable().is_some();
        if (self.get() < self.stream.near_size_limit() || waits_for_expiry())
            && let Ok(Some((last, _))) = last_output_since(&self.stream, self.get() + 1)
        {
            drop(self.release_below(last));
        }
    }
}

/// Blocks until all events of the stream are committed. Fails if the stream is then unavailable.
fn wait_until_committed(stream: &Stream) -> Result<(), Failure> {
    // Outputs may wait up to `LINGER` for their sync. Calling `flush` starts the sync at once, even if its
    // future is dropped.
    drop(stream.flush());
    // The loop also ends if the stream fails or closes, because `next_sequence` then equals `committed`.
    while stream.committed() < stream.next_sequence() {
        thread::sleep(Duration::from_millis(1));
    }
    stream.unavailable().map(unavailable).map_or(Ok(()), Err)
}

/// Returns the last committed output at or after `first`, as its sequence in the output stream and its cause.
fn last_output_since(stream: &Stream, first: Sequence) -> Result<Option<(Sequence, Cause)>, Failure> {
    // The stream may end with other events, such as the control messages of agents. So search backwards, in
    // ever larger steps.
    let mut end = stream.committed();
    let mut step = 16;
    while end > first {
        let start = first.max(end - step);
        let mut last = None;
        find_retained(stream, start, |event| {
            if event.sequence < end
                && let Some(cause) = parse_causation(event)
            {
                last = Some((event.sequence, cause));
            }
            event.sequence >= end
        })
        .map_err(unavailable)?;
        if last.is_some() {
            return Ok(last);
        }
        end = start;
        step *= 4;
    }
    Ok(None)
}

/// Returns the cause of an output, or `None` for any other event.
pub(crate) fn parse_causation(event: &Event<'_>) -> Option<Cause> {
    let causation = event.causation()?;
    // An event that has an id is a resent dead letter, which carries the `causation` of an old output.
    if event.id().is_some() {
        return None;
    }
    Cause::parse(causation.strip_prefix(CAUSATION_PREFIX)?)
}

pub(crate) fn unavailable(error: impl std::fmt::Display) -> Failure {
    Failure::storage(format!("the output stream is unavailable: {error}"))
}

/// The newest stored outputs, which a replay compares with the outputs that it produces.
pub(crate) type Tail = VecDeque<StoredOutput>;

#[derive(Debug)]
pub(crate) struct StoredOutput {
    cause: Cause,
    payload_hash: u64,
}

/// Reads the tail. `from` is a sequence of the log: the outputs of earlier entries are left out.
pub(crate) fn read_tail(stream: &Stream, from: Sequence) -> Result<Tail, Failure> {
    let mut tail = Tail::new();
    find_retained(stream, stream.committed() - COMPARED_OUTPUTS, |event| {
        if let Some(cause) = parse_causation(event)
            && cause.sequence >= from
        {
            tail.push_back(StoredOutput { cause, payload_hash: hashes::of(event.payload()) });
        }
        false
    })
    .map_err(unavailable)?;
    Ok(tail)
}

/// Collects the new outputs of a batch, and publishes them together.
#[derive(Debug)]
pub(crate) struct OutputWriter {
    publisher: Publisher,
    written: Written,
    /// The stored outputs that the replay hasn't reached yet. The hashes of the last entries before a crash
    /// weren't logged, so only these outputs can reveal a divergence in those entries.
    remaining_tail: Tail,
    /// True once the replay has reached the first output of the tail.
    has_reached_tail: bool,
    /// The entries whose outputs differ from the stored outputs.
    mismatches: BTreeSet<Sequence>,
    pub(crate) produced: Produced,
    /// The receipt of the last output that this writer has published.
    pub(crate) receipt: Option<Receipt>,
    /// The keys and causations of the buffered outputs.
    texts: String,
    payloads: Vec<u8>,
    buffered: Vec<Buffered>,
}

#[derive(Debug)]
struct Buffered {
    time: u64,
    key: Option<Range<usize>>,
    causation: Range<usize>,
    payload: Range<usize>,
}

impl OutputWriter {
    pub(crate) fn new(publisher: Publisher, written: Written, tail: Tail, produced: Produced) -> Self {
        Self {
            publisher,
            written,
            remaining_tail: tail,
            has_reached_tail: false,
            mismatches: BTreeSet::new(),
            produced,
            receipt: None,
            texts: String::new(),
            payloads: Vec::new(),
            buffered: Vec::new(),
        }
    }

    /// Counts an output. If the stream already has the output, as it may in a replay, this compares it with
    /// the stored output. Otherwise it buffers the output for the next `flush`.
    ///
    /// `time` comes from the log entry that has produced the output, so it is the same on every replica.
    #[inline]
    pub(crate) fn add(&mut self, output: Output<'_>, key: Option<&str>, time: u64) {
        let Produced { count, last } = self.produced;
        let index = if last.sequence == output.sequence { last.index + 1 } else { 0 };
        self.produced = Produced { count: count + 1, last: Cause { sequence: output.sequence, index } };
        if self.written.includes(self.produced) {
            self.compare(output.payload);
        } else {
            self.buffer(output.payload, key, time);
        }
    }

    /// Keeps the output that was just counted for the next `flush`.
    #[inline]
    fn buffer(&mut self, payload: &[u8], key: Option<&str>, time: u64) {
        let Cause { sequence, index } = self.produced.last;
        let texts = &mut self.texts;
        let key = key.map(|key| {
            let key_start = texts.len();
            texts.push_str(key);
            key_start..texts.len()
        });

        // The causation is `input:SEQUENCE/INDEX`.
        let causation_start = texts.len();
        let mut digits = itoa::Buffer::new();
        texts.push_str(CAUSATION_PREFIX);
        texts.push_str(digits.format(sequence));
        texts.push('/');
        texts.push_str(digits.format(index));
        let causation = causation_start..texts.len();

        let payload_start = self.payloads.len();
        self.payloads.extend_from_slice(payload);
        self.buffered.push(Buffered { time, key, causation, payload: payload_start..self.payloads.len() });
    }

    /// Compares the output that a replay has just produced with its stored copy. If the copy differs or is
    /// missing, this adds the log entry that has caused the output to `mismatches`.
    #[inline]
    fn compare(&mut self, payload: &[u8]) {
        let cause = self.produced.last;
        self.note_unproduced_as_mismatches(cause);
        let is_mismatch = match self.remaining_tail.pop_front_if(|stored| stored.cause == cause) {
            Some(stored) => {
                self.has_reached_tail = true;
                stored.payload_hash != hashes::of(payload)
            }
            // Only the newest stored outputs, the tail, were loaded for comparison. So a missing copy is
            // normal until the replay reaches the tail, and is a mismatch from then on.
            None => self.has_reached_tail,
        };
        if is_mismatch {
            self.mismatches.insert(cause.sequence);
        }
    }

    /// Removes the stored outputs that the replay has passed without producing them, and counts them as
    /// mismatches.
    fn note_unproduced_as_mismatches(&mut self, replay_reached: Cause) {
        while let Some(stored) = self.remaining_tail.pop_front_if(|stored| stored.cause < replay_reached) {
            self.mismatches.insert(stored.cause.sequence);
        }
    }

    /// Returns the first entry whose replayed outputs differ from the stored outputs.
    ///
    /// The replay must have handled all entries below `next`. If one of these entries has a stored output
    /// that the replay hasn't produced, the entry counts as a mismatch too.
    pub(crate) fn first_mismatch(&mut self, next: Sequence) -> Option<Sequence> {
        self.note_unproduced_as_mismatches(Cause::first_of(next));
        self.mismatches.first().copied()
    }

    /// Removes the entries below this sequence from the mismatches, and returns them.
    pub(crate) fn take_mismatches_before(&mut self, sequence: Sequence) -> BTreeSet<Sequence> {
        self.note_unproduced_as_mismatches(Cause::first_of(sequence));
        let later_mismatches = self.mismatches.split_off(&sequence);
        std::mem::replace(&mut self.mismatches, later_mismatches)
    }

    /// Ignores all further outputs. This is for a side run, because the main run writes them.
    pub(crate) fn ignore_further_outputs(&mut self) {
        // Pretend that the stream has every possible output, so that `add` keeps none for publishing.
        self.written = Written::UpTo(Cause { sequence: Sequence::MAX, index: u32::MAX });
        // `add` then compares each output with the stored outputs. Forget those, so that nothing mismatches.
        self.remaining_tail.clear();
        self.mismatches.clear();
        self.has_reached_tail = false;
    }

    /// Publishes the buffered outputs. Returns true if there were any.
    pub(crate) fn flush(&mut self) -> Result<bool, Failure> {
        if self.buffered.is_empty() {
            return Ok(false);
        }
        let messages = self.buffered.iter().map(|Buffered { time, key, causation, payload }| {
            let message = Message::new(&self.payloads[payload.clone()])
                .causation(&self.texts[causation.clone()])
                .time_nanos(*time);
            match key {
                Some(key) => message.key(&self.texts[key.clone()]),
                None => message,
            }
        });
        // The stream must have no gap, because a replay assumes that every output before the last stored one
        // has been written. So pass the previous batch's `receipt`: if the stream has lost that batch, this
        // call fails and publishes nothing.
        let published = self.publisher.publish_batch_after(self.receipt.as_ref(), messages);
        self.receipt = Some(published.map_err(unavailable)?);
        self.texts.clear();
        self.payloads.clear();
        self.payloads.shrink_to(MAX_KEPT_BYTES);
        self.buffered.clear();
        Ok(true)
    }
}
