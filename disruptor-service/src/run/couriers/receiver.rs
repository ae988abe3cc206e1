//! The receiving end of a channel: logs the messages that couriers bring, and pauses that for a backup.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Receipt, Stream};
use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::base::sync::lock;
use crate::channels::request::{Action, Answer, Request, encode};
use crate::ring::ports::Ports;
use crate::run::shared::Shared;
use crate::stored::entry::{ChannelEntry, Entry, MESSAGE_ENVELOPE_BYTES};
use crate::stored::source::Source;

/// How long a request may wait for the log and the stages. It is shorter than a server's timeout for its
/// peers.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How often a wait checks again. It must poll, because nothing wakes it when entries are lost, or when a
/// backup's hold expires.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest time for which a backup holds the channels. The hold then ends even if the backup has died.
const MAX_HOLD: Duration = Duration::from_secs(2);

/// Answers an encoded [`Request`].
pub(crate) fn receive<D: Declaration>(shared: &Shared<D>, request: &[u8]) -> Vec<u8> {
    let answer = match postcard::from_bytes(request) {
        Ok(request) => answer(shared, &request),
        Err(_) => Err("the receiver can't read the request; run the same build on all servers".to_owned()),
    };
    encode(&answer)
}

/// Logs the entries for a request, and waits until the stages have handled them. Returns this receiver's
/// position in the sender's channel, which tells the sender how many messages have arrived.
fn answer<D: Declaration>(shared: &Shared<D>, request: &Request<'_>) -> Answer {
    let unavailable = |error: CallError| format!("the receiver takes no messages: {error}");
    let writer = Writer::new(shared).map_err(unavailable)?;
    // A sender repeats a request that has timed out. The first attempt's entries may then be logged, but not
    // handled yet, so the position doesn't include them. Wait until they are handled, or each repeat would
    // log the same messages again.
    writer.wait_for_earlier_entries(request.sender).map_err(unavailable)?;
    let entries = writer.entries_for(request)?;
    if !entries.is_empty() {
        let receipt = writer.append(&entries).map_err(unavailable)?;
        // If the wait fails, the sender's next request waits for these entries first.
        lock(&writer.ports.channels.last_receipts).insert(request.sender.to_owned(), receipt.clone());
        writer.wait_until_processed(&receipt).map_err(unavailable)?;
    }
    Ok(writer.ports.channels.accepted_until(request.sender))
}

/// Writes the entries of channels to the log of a live run.
pub(super) struct Writer<'a, D: Declaration> {
    shared: &'a Shared<D>,
    pub(super) ports: Arc<Ports>,
    arrived: Instant,
    max_entries: usize,
    max_input_bytes: usize,
}

impl<'a, D: Declaration> Writer<'a, D> {
    /// Creates a writer for one request, whose `TIMEOUT` begins now. Fails unless this replica leads and has
    /// replayed its log.
    pub(super) fn new(shared: &'a Shared<D>) -> Result<Self, CallError> {
        let current = lock(&shared.current);
        let live = current.run.as_ref().filter(|run| run.ports.is_live.get());
        let (Some(run), Some(streams)) = (live, &current.streams) else {
            // `refusal` takes this lock too.
            drop(current);
            return Err(shared.refusal());
        };
        Ok(Self {
            shared,
            ports: Arc::clone(&run.ports),
            arrived: Instant::now(),
            max_entries: streams.log.ring_size(),
            max_input_bytes: streams.log.max_event_bytes().saturating_sub(MESSAGE_ENVELOPE_BYTES),
        })
    }

    /// Fails unless this replica still leads, and so has all of its service's history. To find out, this
    /// appends an entry that changes nothing, which only a leader can commit.
    pub(super) fn confirm_lead(&self) -> Result<(), CallError> {
        self.wait_until_processed(&self.append(&[Entry::Channel(ChannelEntry::NOTHING)])?)
    }

    /// Waits until the stages have handled the last entry that was logged for this sender. Returns at once if
    /// there is none, or if it was lost.
    fn wait_for_earlier_entries(&self, sender: &str) -> Result<(), CallError> {
        let last = lock(&self.ports.channels.last_receipts).get(sender).cloned();
        match last {
            Some(receipt) if !receipt.is_lost() => self.wait_until_processed(&receipt),
            _ => Ok(()),
        }
    }

    /// Returns the entries to log for a request, but no more than the log's queue holds. The sender learns
    /// from the answer how many messages were taken, and sends the rest again.
    fn entries_for<'r>(&self, request: &Request<'r>) -> Result<Vec<Entry<'r>>, String> {
        let sender = request.sender;
        let mut entries = match request.action {
            Action::Deliver(ref batch) => {
                // A batch that doesn't begin at this receiver's position gives no entries.
                let position = self.ports.channels.accepted_until(sender);
                // The channel's position covers a message's bytes, so those are logged as they are.
                let readers = self.shared.gate.readers();
                let is_readable =
                    |input: &[u8]| readers.as_ref().map_or(Ok(()), |it| it.admit_message(input));
                batch.entries::<D>(sender, position, self.max_input_bytes, is_readable)?
            }
            Action::Confirm => vec![Entry::Channel(ChannelEntry::NOTHING)],
            Action::Resume { from, to } => vec![Entry::Channel(ChannelEntry::Resume { sender, from, to })],
        };
        entries.truncate(self.max_entries);
        Ok(entries)
    }

    /// Appends entries to the log, and returns the receipt of the last one. Retries after `Busy`, which
    /// occurs, for example, while a backup keeps the entries of channels out of the log.
    fn append(&self, entries: &[Entry<'_>]) -> Result<Receipt, CallError> {
        self.poll(|| match self.shared.gate.append_for_channel(entries, self.arrived) {
            Err(CallError::Busy) => None,
            appended => Some(appended),
        })
    }

    /// Waits until the receipt's entry has passed all stages. Fails if a disk failure has lost the entry.
    fn wait_until_processed(&self, receipt: &Receipt) -> Result<(), CallError> {
        self.poll(|| {
            // The processed entry with this sequence could be another one. Sequences are used again after a
            // disk failure (`is_lost`), and after the service restarts (`has_ended`). Read `processed` first,
            // so that the two checks below cover everything that happened up to this read.
            let is_sequence_processed = self.shared.gate.processed() > receipt.sequence();
            if receipt.is_lost() {
                return Some(Err(CallError::lost()));
            }
            let is_done = is_sequence_processed && !self.ports.has_ended.get();
            is_done.then_some(Ok(()))
        })
    }

    /// Repeats `attempt` until it returns a result, the request times out, or the run ends. No lock of the
    /// service is held while `attempt` runs.
    fn poll<T>(&self, mut attempt: impl FnMut() -> Option<Result<T, CallError>>) -> Result<T, CallError> {
        while !self.ports.is_stopping.get() {
            let next_check = Instant::now() + POLL_INTERVAL;
            if let Some(result) = self.shared.wait(Some(next_check), &mut attempt) {
                return result.map_err(|error| self.shared.explain_closed(error));
            }
            if self.arrived.elapsed() >= TIMEOUT {
                return Err(CallError::Busy);
            }
        }
        Err(self.shared.refusal())
    }
}

/// Keeps the entries of channels out of the service's log for up to `MAX_HOLD`, so that a backup's copies of
/// several services fit together.
///
/// A channel's entries depend on another service's log:
/// - A message in the receiver's log depends on the call that sent it, in the sender's log.
/// - A confirmation of delivery in the sender's log depends on the messages in the receiver's log.
///
/// So the backup first calls this for all services, and only then reads where each log ends. Unless a hold
/// expires meanwhile, all copied entries of channels were committed before the first end is read. What they
/// depend on is older still, and so is copied too.
pub(crate) fn hold_channels<D: Declaration>(shared: &Shared<D>, log: &Stream) {
    shared.gate.hold_channels(Instant::now() + MAX_HOLD);
    let end = log.next_sequence();
    shared.wait_until(Instant::now() + MAX_HOLD / 2, || shared.gate.processed() >= end);
}

/// Returns true if no log entry in `range` concerns a channel. A hold can expire early, so a backup checks
/// the log afterwards.
pub(crate) fn has_no_channel_entry(log: &impl Source, range: Range<Sequence>) -> Result<bool, Failure> {
    let is_past_range = |sequence: Sequence| sequence >= range.end;
    let stopped_at =
        log.find(range.start, |sequence, entry| is_past_range(sequence) || entry.concerns_channel())?;
    Ok(stopped_at.is_none_or(is_past_range))
}
