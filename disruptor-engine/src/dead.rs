//! Dead letters: events that consumers failed to handle. They are stored in a separate stream.
//!
//! The payload of a dead letter is the sequence (8 bytes), the consumer's name and the reason (each with a
//! length of 2 bytes), and the event as it was stored.

use std::sync::Arc;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

use crate::consumer::{LastEvent, Start};
use crate::envelope::Event;
use crate::fields::Fields;
use crate::lock::lock;
use crate::memory::Use;
use crate::registry::Outcome;
use crate::registry::outcome::{MAX_REASON_BYTES, cut_reason};
use crate::stream::batch::Batch;
use crate::stream::{DEAD_LETTERS, StreamCore};
use crate::{
    ConsumeError, Consumer, Error, Message, Options, PublishError, Publisher, Receipt, Stream, files,
};

/// The maximum size of a dead letter, not counting its event.
const MAX_HEAD_BYTES: usize = MAX_REASON_BYTES + 1_024;

/// The events that a stream's consumers failed to handle. You can read them, change them and send them again.
#[derive(Clone, Debug)]
pub struct DeadLetters {
    pub(crate) stream: Stream,
}

/// An event that a consumer gave up on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadLetter<'a> {
    /// The dead letter's sequence in the dead-letter stream.
    pub number: Sequence,
    /// The name of the consumer.
    pub consumer: &'a str,
    /// Why the consumer gave up.
    pub reason: &'a str,
    /// When the consumer gave up.
    pub time: SystemTime,
    /// The event, with its sequence in the original stream.
    pub event: Event<'a>,
}

/// An event that a consumer gave up on, in its stored format.
#[derive(Clone, Copy)]
pub(crate) struct Failed<'a> {
    pub(crate) sequence: Sequence,
    pub(crate) reason: &'a str,
    pub(crate) stored: &'a [u8],
}

impl DeadLetter<'_> {
    /// Publishes a message for this event, usually `letter.event.message()`. If the event itself caused the
    /// failure, change the message first. The message gets an id, so repeated calls publish the event only
    /// once.
    ///
    /// # Errors
    /// Fails like [`Publisher::publish`].
    pub fn send_again(&self, message: Message<'_>, to: &mut Publisher) -> Result<Receipt, PublishError> {
        // Build the id from the event rather than the dead letter's number, because the number differs
        // between replicas. A later event may get the same sequence, so the id includes the time.
        let id =
            format!("dead/{}/event-{}@{:x}", self.consumer, self.event.sequence, self.event.time_nanos());
        to.publish(message.id(&id))
    }
}

impl Stream {
    /// Returns what a consumer did with an event, or `None` if it hasn't handled it yet.
    #[must_use]
    pub fn outcome(&self, consumer: &str, sequence: Sequence) -> Option<Outcome> {
        self.core().consumers.outcome(consumer, sequence)
    }

    /// Returns the dead letters: the events that consumers failed to handle.
    ///
    /// # Errors
    /// Fails like [`Stream::open`]. Dead letters have a stream of their own, in the directory `dead`.
    pub fn dead_letters(&self) -> Result<DeadLetters, Error> {
        DeadLetters::of(self.core())
    }
}

impl Consumer {
    /// Marks the last event as failed, and adds it to the [dead letters](crate::Stream::dead_letters).
    ///
    /// # Errors
    /// Returns an [`Error`] if the event can't be stored as a dead letter.
    ///
    /// # Panics
    /// Panics in the same cases as [`reject`](Self::reject).
    pub fn give_up(&mut self, reason: impl Into<String>) -> Result<(), Error> {
        let reason = reason.into();
        let LastEvent { named, sequence, stored } = self.last_event();
        let outcome = Outcome::Dead(cut_reason(&reason).to_owned());
        // Reserve the outcome's memory first. If the budget is full, nothing has been stored yet.
        self.reserve_outcome_memory(named, &outcome)?;
        let letters = DeadLetters::of(&self.core)?;
        // Fail if this stream has closed, and another owner may have opened its directory. A single check is
        // enough, because the dead-letter stream has its own lock. Holding `fence.guard` during `add` would
        // keep this stream from closing while `add` blocks on a full disk.
        self.core.consumers.fence.check_still_owner()?;
        letters.add(&named.name, [Failed { sequence, reason: &reason, stored }])?;
        files::crash_point("dead.added");
        named.add_exception(sequence, outcome)
    }
}

impl DeadLetters {
    /// Returns the dead letters of a stream, opening them on the first call.
    pub(crate) fn of(core: &StreamCore) -> Result<Self, Error> {
        let mut cached = lock(&core.dead);
        if let Some(stream) = cached.clone() {
            return Ok(Self { stream });
        }
        let options = stream_options(core);
        // If `core` has been closed, and another owner has opened its directory since, `guard` fails instead
        // of opening the dead letters.
        let opened = core.consumers.fence.guard(|| options.open(core.directory.join(DEAD_LETTERS)));
        let stream = opened.map_err(|error| core.record_if_damage(error))?;
        *cached = Some(stream.clone());
        Ok(Self { stream })
    }

    /// Returns the dead letters of a stream, or `None` if it has never had one. In that case, this avoids
    /// opening a dead-letter stream, which would start threads.
    pub(crate) fn existing(core: &StreamCore) -> Result<Option<Self>, Error> {
        if core.directory.join(DEAD_LETTERS).is_dir() { Self::of(core).map(Some) } else { Ok(None) }
    }

    /// Adds a dead letter for each event that `consumer` has failed to handle, and waits until all are
    /// durable. A letter that is added again, as can happen after a crash, is stored only once.
    pub(crate) fn add<'a>(
        &self,
        consumer: &str,
        letters: impl IntoIterator<Item = Failed<'a>>,
    ) -> Result<(), Error> {
        // Only test whether one byte is left. It is the server's index of dead letters that uses the memory.
        drop(self.stream.memory().try_reserve(Use::Outcomes, 1).ok_or(Error::TooManyOutcomes)?);
        let mut publisher = self.stream.publisher();
        let mut receipts = Vec::new();
        // Publish all letters before waiting for any, so that they share their syncs.
        for letter in letters {
            let payload = encode(consumer, letter);
            // The stream drops a message whose id it already has. A lost event's sequence is reused for
            // another event, so the id also includes a checksum that tells the two apart.
            let id = format!("{consumer}/{}/{:08x}", letter.sequence, crc32c::crc32c(&payload));
            let message = Message::new(&payload).id(&id);
            receipts.push(publisher.publish(message).map_err(|error| self.write_error(&error))?);
        }
        for receipt in &receipts {
            self.wait_for_commit(receipt)?;
        }
        Ok(())
    }

    /// Adds a dead letter from another replica, in its stored format, unless it is already present. Returns
    /// its number on this replica.
    pub(crate) fn add_stored(&self, stored: &[u8]) -> Result<Sequence, Error> {
        let damaged = || Error::Damaged {
            path: self.stream.directory().to_owned(),
            reason: "a replicated dead letter can't be read",
        };
        let unused_sequence = 0;
        let letter = Event::decode(unused_sequence, stored).ok_or_else(damaged)?;
        // The message keeps the letter's id, by which the stream recognises a duplicate.
        let published = self.stream.publisher().publish(letter.message());
        self.wait_for_commit(&published.map_err(|error| self.write_error(&error))?)
    }

    /// Returns the dead letters starting at number `from`, in their stored format, up to about `max_bytes`.
    pub(crate) fn stored(&self, from: Sequence, max_bytes: usize) -> Result<Vec<Vec<u8>>, ConsumeError> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        let mut consumer = self.stream.consumer(Start::At(from));
        while bytes < max_bytes && consumer.try_next()?.is_some() {
            // `try_next` returns the decoded event. Take the same event's stored bytes from the batch.
            let stored = consumer.batch.get(consumer.next - 1).expect("it was just read");
            bytes += stored.len();
            letters.push(stored.to_vec());
        }
        Ok(letters)
    }

    /// Returns a batch that holds only the failed event of the dead letter with this number. The event has
    /// its original sequence.
    pub(crate) fn event(&self, number: Sequence) -> Result<Batch, ConsumeError> {
        let mut letters = self.stream.consumer(Start::At(number));
        let letter = letters.try_next()?.ok_or(ConsumeError::Closed { sequence: number })?;
        let (_, failed) = split(&letter).ok_or(ConsumeError::Envelope { sequence: number })?;
        let mut batch = Batch::default();
        batch.begin(failed.sequence);
        batch.push(failed.stored);
        Ok(batch)
    }

    /// Waits until a dead letter is committed, and returns its number.
    fn wait_for_commit(&self, receipt: &Receipt) -> Result<Sequence, Error> {
        // If the journal of the dead letters is broken, fail at once. Its repair needs the consumer's stream
        // to close, and a waiting consumer keeps that stream open. So waiting would deadlock.
        receipt.wait_unless_broken().map_err(|error| match self.stream.unavailable() {
            Some(reason) => self.write_error(&std::io::Error::other(reason)),
            None => self.write_error(&error),
        })
    }

    fn write_error(&self, error: &dyn std::error::Error) -> Error {
        Error::io("add a dead letter to", self.stream.directory())(std::io::Error::other(error.to_string()))
    }

    /// Returns the number of dead letters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.stream.committed() as usize
    }

    /// Whether there are no dead letters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `each` for every dead letter, starting with the number `from`.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`] if a dead letter can't be read.
    pub fn read(&self, from: Sequence, mut each: impl FnMut(&DeadLetter<'_>)) -> Result<(), ConsumeError> {
        self.read_while(from, |letter| {
            each(letter);
            true
        })
    }

    /// Like [`read`](Self::read), but stops as soon as `each` returns false.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`] if a dead letter can't be read.
    pub fn read_while(
        &self,
        from: Sequence,
        mut each: impl FnMut(&DeadLetter<'_>) -> bool,
    ) -> Result<(), ConsumeError> {
        let mut letters: Consumer = self.stream.consumer(Start::At(from));
        while let Some(stored) = letters.try_next()? {
            let letter = decode(&stored).ok_or(ConsumeError::Envelope { sequence: stored.sequence })?;
            if !each(&letter) {
                break;
            }
        }
        Ok(())
    }

    /// Calls `take` for the dead letter with this number. Returns `None` if there is none.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`] if the dead letter can't be read.
    pub fn get<T>(
        &self,
        number: Sequence,
        take: impl FnOnce(&DeadLetter<'_>) -> T,
    ) -> Result<Option<T>, ConsumeError> {
        if number < 0 || number >= self.stream.committed() {
            return Ok(None);
        }
        let mut letters = self.stream.consumer(Start::At(number));
        let Some(stored) = letters.try_next()? else { return Ok(None) };
        let letter = decode(&stored).ok_or(ConsumeError::Envelope { sequence: number })?;
        Ok(Some(take(&letter)))
    }
}

/// Returns the options for the stream that holds the dead letters of `core`.
fn stream_options(core: &StreamCore) -> Options {
    const MIN_SIZE_LIMIT: usize = 4 << 20;
    // A dead letter consists of a head, with the consumer's name and the reason, and the whole event.
    let max_letter_bytes = core.options.max_event.saturating_add(MAX_HEAD_BYTES).max(MIN_SIZE_LIMIT);
    // Dead letters are few and rarely read. So use a small queue (`ring`), and keep few recent events in
    // memory (`window`).
    let options = Options::new()
        .ring(64)
        .window(1 << 20)
        .max_event(max_letter_bytes)
        .memory(core.options.memory.clone())
        .segment_size(segment_bytes(max_letter_bytes));
    // The dead-letter stream is nested in the directory of `core`, so the lock on that directory protects
    // both streams. Both also report damaged files to the same `findings`.
    let findings = Some(Arc::clone(core.findings()));
    Options { idle: core.options.idle.clone(), is_nested: true, findings, ..options }
}

/// Returns a segment size that holds the largest dead letter with 1 MiB to spare, within 16 MiB to 1 GiB.
fn segment_bytes(max_letter_bytes: usize) -> u64 {
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    // Capping first keeps the rounding from overflowing.
    let letter_bytes = (max_letter_bytes as u64).min(GIB);
    (letter_bytes.next_multiple_of(MIB) + MIB).clamp(16 * MIB, GIB)
}

/// Returns the payload of a dead letter, which `split` takes apart.
fn encode(consumer: &str, failed: Failed<'_>) -> Vec<u8> {
    let mut payload = failed.sequence.to_le_bytes().to_vec();
    for text in [consumer, cut_reason(failed.reason)] {
        payload.extend((text.len() as u16).to_le_bytes());
        payload.extend(text.as_bytes());
    }
    payload.extend(failed.stored);
    payload
}

/// Splits a stored dead letter into the name of the consumer that failed, and the event with the reason.
/// Returns `None` if the payload is malformed.
fn split<'a>(letter: &Event<'a>) -> Option<(&'a str, Failed<'a>)> {
    let mut fields = Fields(letter.payload());
    let sequence = fields.i64()?;
    let consumer = fields.text()?;
    let reason = fields.text()?;
    Some((consumer, Failed { sequence, reason, stored: fields.0 }))
}

/// Converts an event of the dead-letter stream into a `DeadLetter`. Returns `None` if it is malformed.
fn decode<'a>(letter: &Event<'a>) -> Option<DeadLetter<'a>> {
    let (consumer, Failed { sequence, reason, stored }) = split(letter)?;
    let event = Event::decode(sequence, stored)?;
    Some(DeadLetter { number: letter.sequence, consumer, reason, time: letter.time(), event })
}
