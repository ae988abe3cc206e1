//! The last stage of a service. It runs after every stage that isn't an effect, so it only sees entries that
//! all those stages have handled. It answers callers, writes outputs, and compares hashes.

use std::sync::Arc;
use std::time::SystemTime;

use disruptor_journal::{Decode, EncodeBuffer, Sequence};
use disruptor_pipeline::HandlerResult;

use crate::declaration::Declaration;
use crate::entry::Entry;
use crate::error::CallError;
use crate::failure::{Failure, FailureKind};
use crate::gate::{Caller, Callers, Gate};
use crate::hashes::{self, Hashes, MAX_RECORD_ENTRIES};
use crate::outputs::{Output, OutputWriter};
use crate::ports::{Part, Ports};
use crate::replies::Replies;
use crate::slot::Header;
use crate::stages::stop;
use crate::sync::{catch, lock};

/// What a collector starts with.
pub(crate) struct Setup<R> {
    pub(crate) gate: Arc<Gate<R>>,
    /// The first sequence that the run reads.
    pub(crate) first: Sequence,
    pub(crate) replies: Replies,
    /// A reply is stored until this many later entries have been processed.
    pub(crate) reply_window: Sequence,
    pub(crate) writer: OutputWriter,
    pub(crate) skipped: Vec<Sequence>,
    pub(crate) accepted_below: Sequence,
    /// The maximum size of an entry of the log.
    pub(crate) max_entry_bytes: usize,
}

/// Answers callers, writes outputs, and compares hashes.
pub struct Collector<D: Declaration> {
    setup: Setup<D::Reply>,
    ports: Arc<Ports>,
    callers: Callers<D::Reply>,
    hashes: Hashes,
    /// For each worker, its encoded outputs, and the offset of the first output that hasn't been collected.
    inboxes: Vec<(Vec<u8>, usize)>,
    /// The lowest sequence among the outputs in `inboxes`.
    next_output: Sequence,
    is_in_batch: bool,
    work: i64,
    buffer: EncodeBuffer,
}

impl<D: Declaration> Collector<D> {
    pub(crate) fn new(setup: Setup<D::Reply>, ports: Arc<Ports>) -> Self {
        Self {
            callers: Callers::new(),
            hashes: Hashes::new(setup.first),
            inboxes: vec![(Vec::new(), 0); ports.workers.len()],
            next_output: Sequence::MAX,
            is_in_batch: false,
            work: 0,
            buffer: EncodeBuffer::new(),
            setup,
            ports,
        }
    }

    /// Handles a slot. `reply` is read only if the slot holds a call.
    #[inline(always)]
    pub fn handle(&mut self, header: &Header, reply: &D::Reply, end_of_batch: bool) -> HandlerResult {
        if !self.is_in_batch {
            self.begin_batch();
        }
        let handled = if header.is_call() { self.call(header, reply) } else { self.other(header) };
        let handled = if end_of_batch && handled.is_ok() { self.end_batch(header) } else { handled };
        handled.map_err(|failure| stop(&self.ports, failure))
    }

    /// Takes the pending callers and outputs. The callers and outputs of every slot in the batch were added
    /// before the batch began.
    #[inline(never)]
    fn begin_batch(&mut self) {
        self.is_in_batch = true;
        self.ports.receive();
        self.setup.gate.take_callers(&mut self.callers);
        self.next_output = Sequence::MAX;
        for ((bytes, offset), port) in self.inboxes.iter_mut().zip(&self.ports.workers) {
            bytes.drain(..std::mem::take(offset));
            let mut new = lock(&port.outputs);
            if bytes.is_empty() {
                std::mem::swap(bytes, &mut new)
            } else {
                bytes.append(&mut new)
            }
            if let Some((output, _)) = Output::decode(bytes) {
                self.next_output = self.next_output.min(output.sequence);
            }
        }
    }

    #[inline(always)]
    fn call(&mut self, header: &Header, reply: &D::Reply) -> Result<(), Failure> {
        let sequence = header.sequence;
        let bytes = match catch(|| self.buffer.encode(reply)) {
            Ok(Ok(bytes)) => bytes,
            Ok(Err(error)) => return Err(unencodable(sequence, &error)),
            Err(panic) => return Err(unencodable(sequence, &panic)),
        };
        if header.has(Header::HAS_ID) {
            self.setup.replies.push(sequence, bytes);
        }
        let hash = hashes::add(0, bytes);
        self.finish_entry(header, hash);
        self.work += 1;
        while let Some(caller) = self.callers.new.front_mut().filter(|caller| caller.next <= sequence) {
            if caller.next == sequence && caller.receipt.sequence() > sequence {
                caller.push(reply.clone());
                break;
            }
            let caller = self.callers.new.pop_front().expect("the queue isn't empty");
            if caller.next == sequence {
                caller.complete(reply.clone())
            } else {
                caller.fail(CallError::lost())
            }
        }
        Ok(())
    }

    /// Collects an entry's outputs, and stores the entry's hash.
    #[inline(always)]
    fn finish_entry(&mut self, &Header { sequence, time, .. }: &Header, hash: u64) {
        let hash =
            if self.next_output <= sequence { self.collect_outputs(sequence, time, hash) } else { hash };
        self.hashes.push(sequence, hash);
    }

    /// Takes outputs in the order of the workers, so that every replay writes them in the same order.
    #[inline(never)]
    fn collect_outputs(&mut self, sequence: Sequence, time: u64, mut hash: u64) -> u64 {
        self.next_output = Sequence::MAX;
        for (bytes, offset) in &mut self.inboxes {
            while let Some((output, length)) = Output::decode(&bytes[*offset..]) {
                if output.sequence > sequence {
                    self.next_output = self.next_output.min(output.sequence);
                    break;
                }
                hash = hashes::add(hash, &bytes[*offset..*offset + length]);
                self.setup.writer.add(output, time);
                *offset += length;
            }
        }
        hash
    }

    #[inline(never)]
    fn other(&mut self, header: &Header) -> Result<(), Failure> {
        if header.has(Header::ENTRY) {
            self.finish_entry(header, 0);
            self.work += i64::from(header.has(Header::TICK));
        } else {
            self.callers.fail_lost();
        }
        if header.has(Header::HASHES) {
            let record = lock(&self.ports.hash_records).pop_front().unwrap_or_default();
            let verified = self.hashes.verify(&record);
            // These entries have now been checked against the leader's hashes. Those hashes are
            // authoritative, so ignore any mismatch with this replica's own stored outputs.
            self.setup.writer.forget_mismatches_before(self.hashes.first());
            if header.sequence >= self.setup.accepted_below {
                verified?;
            }
        }
        if header.has(Header::SNAPSHOT) {
            self.flush_outputs()?;
            let Setup { replies, writer, .. } = &self.setup;
            let (replies, produced, receipt) = (replies.clone(), writer.produced, writer.receipt.clone());
            self.ports.contribute(Part::Collector { replies, produced, receipt });
        }
        Ok(())
    }

    #[inline(never)]
    fn end_batch(&mut self, last: &Header) -> Result<(), Failure> {
        let next = last.sequence + 1;
        self.is_in_batch = false;
        self.flush_outputs()?;
        for caller in self.callers.retries.extract_if(.., |caller| caller.next < next) {
            answer_retry::<D>(&self.setup, caller);
        }
        self.setup.replies.forget_before(next - self.setup.reply_window);
        if self.ports.is_live.get() {
            self.record_hashes();
        }
        let ports = &self.ports;
        ports.mismatch.set(self.setup.writer.first_mismatch(next).unwrap_or(Sequence::MAX));
        ports.work.set(self.work);
        ports.outputs.set(self.setup.writer.produced.count as i64);
        ports.version.set(last.version.into());
        self.setup.gate.set_processed(next);
        if next >= ports.wake_at_sequence.get() || self.work >= ports.wake_at_work.get() {
            ports.signals.supervisor.wake();
        }
        Ok(())
    }

    fn flush_outputs(&mut self) -> Result<(), Failure> {
        if self.setup.writer.flush()? {
            lock(&self.ports.last_output).clone_from(&self.setup.writer.receipt);
        }
        Ok(())
    }

    /// Writes every full record of hashes to the log. Also writes a partial record if the supervisor has
    /// requested one. If the log has no room, this is retried after the next batch.
    fn record_hashes(&mut self) {
        let (gate, is_wanted) = (&self.setup.gate, self.ports.wants_hashes.get());
        // A record needs two bytes per entry. Fill only half of the maximum entry size, to leave room for the
        // envelope.
        let entries = (self.setup.max_entry_bytes / 4).clamp(1, MAX_RECORD_ENTRIES);
        while self.hashes.unrecorded() >= if is_wanted { 1 } else { entries } {
            if !self.hashes.record(entries, |it| gate.append(Entry::Hashes(it), SystemTime::now()).is_ok()) {
                return;
            }
        }
        if is_wanted {
            self.ports.wants_hashes.set(false);
        }
    }
}

fn answer_retry<D: Declaration>(setup: &Setup<D::Reply>, caller: Caller<D::Reply>) {
    let sequence = caller.next;
    let unavailable = |reason: String| CallError::ReplyUnavailable { sequence, reason };
    let Some(bytes) = setup.replies.get(sequence) else {
        let error = match setup.skipped.contains(&sequence) {
            _ if caller.receipt.is_lost() => CallError::lost(),
            true => CallError::Skipped { sequence },
            false => unavailable("the call is older than the `id_window` of the last snapshot".to_owned()),
        };
        return caller.fail(error);
    };
    let mut reply = D::Reply::default();
    match catch(|| reply.decode(&bytes)) {
        Ok(Ok(())) => caller.complete(reply),
        Ok(Err(error)) => caller.fail(unavailable(format!("this build can't decode it: {error}"))),
        Err(panic) => caller.fail(unavailable(format!("its decoder {panic}"))),
    }
}

#[cold]
fn unencodable(sequence: Sequence, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(FailureKind::Input, format!("the reply can't be encoded: {error}")).at(sequence)
}

impl<D: Declaration> Drop for Collector<D> {
    fn drop(&mut self) {
        // Record the hashes of the calls that were answered before a failure, so that a fixed build can be
        // checked against them.
        if self.ports.is_live.get() && self.work > 0 && self.ports.failure().is_some() {
            self.ports.wants_hashes.set(true);
            self.record_hashes();
        }
        self.setup.gate.abandon(&mut self.callers);
    }
}
