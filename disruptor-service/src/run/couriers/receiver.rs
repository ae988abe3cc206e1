//! The receiver's leader logs what couriers bring. A backup can make it wait.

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

/// A loss of entries, or the end of a backup's hold, wakes nobody.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a backup that has died holds the channels.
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
    // Without this wait, each attempt of the sender would log the batch again while the stages are stuck.
    writer.wait_for_earlier_entries(request.sender).map_err(unavailable)?;
    let entries = writer.entries_for(request)?;
    if !entries.is_empty() {
        writer.log_and_wait(request.sender, &entries).map_err(unavailable)?;
    }
    Ok(writer.ports.channels.inbox(request.sender))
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
    pub(super) fn new(shared: &'a Shared<D>) -> Result<Self, CallError> {
        let current = lock(&shared.current);
        let live = current.run.as_ref().filter(|run| run.ports.is_live.get());
        let (Some(run), Some(streams)) = (live, &current.streams) else {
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

    /// Fails unless this replica still leads, and so has all of its service's history. The proof is the
    /// commit of an entry that changes nothing.
    pub(super) fn confirm_lead(&self) -> Result<(), CallError> {
        self.wait_for(&self.append(&[Entry::Channel(ChannelEntry::NOTHING)])?)
    }

    /// Waits until the stages have handled the last entry that was logged for this sender. Returns at once if
    /// there is none, or if it was lost.
    fn wait_for_earlier_entries(&self, sender: &str) -> Result<(), CallError> {
        let last = lock(&self.ports.channels.received).get(sender).cloned();
        match last {
            Some(receipt) if !receipt.is_lost() => self.wait_for(&receipt),
            _ => Ok(()),
        }
    }

    /// Returns the entries to log for a request, but no more than the log's queue holds.
    fn entries_for<'r>(&self, request: &Request<'r>) -> Result<Vec<Entry<'r>>, String> {
        let sender = request.sender;
        let mut entries = match request.action {
            Action::Deliver(ref batch) => {
                batch.entries::<D>(sender, self.ports.channels.inbox(sender), self.max_input_bytes)?
            }
            // The commit of an entry that changes nothing proves that this replica still leads.
            Action::Confirm => vec![Entry::Channel(ChannelEntry::NOTHING)],
            Action::Resume { from, to } => vec![Entry::Channel(ChannelEntry::Resume { sender, from, to })],
        };
        entries.truncate(self.max_entries);
        Ok(entries)
    }

    /// Logs a sender's entries, and waits until the stages have handled them.
    fn log_and_wait(&self, sender: &str, entries: &[Entry<'_>]) -> Result<(), CallError> {
        let receipt = self.append(entries)?;
        // The sender's next request waits for this receipt too.
        lock(&self.ports.channels.received).insert(sender.to_owned(), receipt.clone());
        self.wait_for(&receipt)
    }

    fn append(&self, entries: &[Entry<'_>]) -> Result<Receipt, CallError> {
        self.poll(|| match self.shared.gate.append_for_channel(entries, self.arrived) {
            Err(CallError::Busy) => None,
            appended => Some(appended),
        })
    }

    /// Waits until the receipt's entry has passed the collector, the last stage. Fails if the entry is lost.
    fn wait_for(&self, receipt: &Receipt) -> Result<(), CallError> {
        self.poll(|| {
            // Read the progress before the two checks below. Otherwise another entry could take this sequence
            // after the checks, and be mistaken for this one.
            let is_processed = self.shared.gate.processed() > receipt.sequence();
            // After a disk failure, another entry may have this sequence.
            if receipt.is_lost() {
                return Some(Err(CallError::lost()));
            }
            // After a restart of the service, the progress may be that of another run.
            let is_done = is_processed && !self.ports.has_ended.get();
            is_done.then_some(Ok(()))
        })
    }

    /// Repeats `attempt` until it returns a result, the request times out, or the run ends. `attempt` runs
    /// under no lock of the service.
    fn poll<T>(&self, mut attempt: impl FnMut() -> Option<Result<T, CallError>>) -> Result<T, CallError> {
        while !self.ports.is_stopping.get() {
            if let Some(result) = self.shared.wait(Some(Instant::now() + POLL_INTERVAL), &mut attempt) {
                return result.map_err(|error| self.shared.explain(error));
            }
            if self.arrived.elapsed() >= TIMEOUT {
                return Err(CallError::Busy);
            }
        }
        Err(self.shared.refusal())
    }
}

/// Keeps the messages and the other entries of channels out of the service's log for up to `MAX_HOLD`. Waits
/// for at most half of that time until the entries that are already in the log are processed.
///
/// A backup must not have a message or a delivery without its cause in the other service's log. So it holds
/// all services, and only then reads where each log ends. If the holds last, every copied message or
/// delivery was committed before the first end was read, and so was its cause.
pub(crate) fn hold<D: Declaration>(shared: &Shared<D>, log: &Stream) {
    shared.gate.hold_channels(Some(Instant::now() + MAX_HOLD));
    let end = log.next_sequence();
    shared.wait_until(Instant::now() + MAX_HOLD / 2, || shared.gate.processed() >= end);
}

/// Returns true if the log has no entry of a channel in this range.
pub(crate) fn is_quiet(log: &impl Source, range: Range<Sequence>) -> Result<bool, Failure> {
    // The search stops at the first entry of a channel, or else at the end of the range.
    let is_past_range = |sequence: Sequence| sequence >= range.end;
    let stopped_at =
        log.find(range.start, |sequence, entry| is_past_range(sequence) || entry.concerns_channel())?;
    Ok(stopped_at.is_none_or(is_past_range))
}
