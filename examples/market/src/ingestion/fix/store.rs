//! The journal of one FIX session.
//!
//! Each event is an outbound message together with the session's position after that message. The last event
//! therefore restores the session, and the message with a given MsgSeqNum is at a known distance from the
//! end.

use std::fmt::Write as _;
use std::io::Write;
use std::ops::RangeInclusive;
use std::path::Path;

use disruptor_engine::{BoxError, Sequence};
use disruptor_journal::{Check, Journal, Options, with_unchecked_postcard};

use super::session::{Position, Record};

const SEGMENT_BYTES: u64 = 16 << 20;

pub(super) struct Store {
    journal: Journal,
    client: String,
    /// The position in the last event.
    pub(super) position: Option<Position>,
}

impl Store {
    /// Opens or creates a client's store. Returns `None` if another connection has the store open.
    pub(super) fn open(directory: &Path, client: &str) -> Result<Option<Self>, BoxError> {
        let mut name = String::new();
        for byte in client.bytes() {
            match byte {
                b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => name.push(byte.into()),
                _ => write!(name, "%{byte:02X}")?,
            }
        }
        let options = Options::new().segment_size(SEGMENT_BYTES).check(Check::Tail);
        let journal = match options.open(directory.join(name)) {
            Err(disruptor_journal::Error::Locked { .. }) => return Ok(None),
            journal => journal?,
        };
        let mut position = None;
        if let Some(event) = journal.tail().follow((journal.next_sequence() - 1).max(0))?.next_event()? {
            position = Some(postcard::from_bytes::<Record>(event.bytes)?.position);
        }
        Ok(Some(Self { journal, client: client.to_owned(), position }))
    }

    /// Stores messages with one sync, and then writes them to the client.
    pub(super) fn send(&mut self, records: &[Record], client: &mut impl Write) -> Result<(), BoxError> {
        for (index, record) in records.iter().enumerate() {
            self.journal
                .append_with(index + 1 == records.len(), |into| with_unchecked_postcard(record, into))?;
            self.position = Some(record.position);
        }
        Ok(records.iter().try_for_each(|record| client.write_all(&record.encode(&self.client, None)))?)
    }

    /// Writes stored messages to the client again. One gap fill replaces each run of session-level messages.
    pub(super) fn resend(
        &self,
        numbers: RangeInclusive<u64>,
        now: impl Fn() -> u64,
        client: &mut impl Write,
    ) -> Result<(), BoxError> {
        let last = self.position.map_or(0, |position| position.last_outbound);
        let first = self.journal.next_sequence() - 1 - (last - numbers.start()) as Sequence;
        let mut events = self.journal.tail().follow(first)?;
        let mut write = |record: Record| client.write_all(&record.encode(&self.client, Some(now())));
        let mut gap = None;
        for number in numbers.clone() {
            let event = events.next_event()?.ok_or("the session's journal ends too early")?;
            let record: Record = postcard::from_bytes(event.bytes)?;
            if record.is_resendable() {
                gap.take().map_or(Ok(()), |gap: Record| write(gap.gap_fill(number)))?;
                write(record)?;
            } else {
                gap.get_or_insert(record);
            }
        }
        Ok(gap.map_or(Ok(()), |gap| write(gap.gap_fill(numbers.end() + 1)))?)
    }
}
