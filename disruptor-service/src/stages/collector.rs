//! The last stage of a service. It runs after every stage that isn't an effect, so it only sees entries that
//! all those stages have handled. It answers callers, writes outputs, and compares hashes.
//!
//! It sees only committed entries, so whatever it passes on survives a failover. The end of a batch has a
//! fixed order: the outputs are published, the gate learns of the progress, the callers get their replies,
//! and only then may the private messages follow. So whoever has a reply finds its outputs, and a query sees
//! its call.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use disruptor_journal::{EncodeBuffer, Sequence};
use disruptor_pipeline::HandlerResult;

use super::stop;
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::Header;
use crate::base::stamp::Stamp;
use crate::base::status::Warning;
use crate::base::sync::{catch, lock};
use crate::calls::callers::{Callers, Connect, Waiting};
use crate::calls::clients::Clients;
use crate::calls::gate::Gate;
use crate::calls::pending::{Answer, Outcome};
use crate::ring::parts::Part;
use crate::ring::ports::Ports;
use crate::stored::codec::encode_reply;
use crate::stored::entry::{Entry, Record};
use crate::stored::hashes::{self, Hashes, MAX_RECORD_ENTRIES};
use crate::stored::outputs::{Output, OutputWriter, Recipient};
use crate::stored::replies::Replies;

/// What a collector starts with.
pub(crate) struct Setup<R> {
    pub(crate) gate: Arc<Gate<R>>,
    /// The first sequence that the run reads.
    pub(crate) first: Sequence,
    pub(crate) replies: Replies,
    pub(crate) clients: Clients<R>,
    /// A reply is stored until this many later entries have been processed.
    pub(crate) reply_window: Sequence,
    pub(crate) writer: OutputWriter,
    pub(crate) skipped: Vec<Sequence>,
    pub(crate) accepted_below: Sequence,
    /// The maximum size of an entry of the log.
    pub(crate) max_entry_bytes: usize,
    /// See [`Manifest::replays_from`](crate::stored::manifest::Manifest::replays_from).
    pub(crate) replays_from: Sequence,
    pub(crate) max_backlog: usize,
}

/// The encoded outputs of a worker.
#[derive(Clone, Default)]
struct Inbox {
    bytes: Vec<u8>,
    /// The offset of the first output that hasn't been collected.
    offset: usize,
}

/// Describes an encoded reply.
#[derive(Clone, Copy)]
struct Encoded {
    hash: u64,
    bytes: usize,
}

impl Encoded {
    /// For an entry without a reply.
    const NONE: Self = Self { hash: 0, bytes: 0 };

    #[inline(always)]
    fn of(reply: &[u8]) -> Self {
        Self { hash: hashes::add(0, reply), bytes: reply.len() }
    }
}

/// Answers callers, writes outputs, and compares hashes.
pub struct Collector<D: Declaration> {
    setup: Setup<D::Reply>,
    ports: Arc<Ports>,
    callers: Callers<D::Reply>,
    /// The replies of this batch that callers may wait for, and their sequences.
    answers: Vec<D::Reply>,
    answered: Vec<Range<Sequence>>,
    /// No caller waits for a call below this sequence.
    first_wanted: Sequence,
    hashes: Hashes,
    /// For each worker.
    inboxes: Vec<Inbox>,
    /// The lowest sequence among the outputs in `inboxes`.
    next_output: Sequence,
    is_in_batch: bool,
    /// True in a [side run](crate::ring::side_run), which answers no calls and writes no outputs.
    is_aside: bool,
    /// True if this batch has sent a message or changed a session.
    has_touched_sessions: bool,
    /// True if this batch has sent a message to a service.
    has_sent: bool,
    work: i64,
    buffer: EncodeBuffer,
}

impl<D: Declaration> Collector<D> {
    pub(crate) fn new(setup: Setup<D::Reply>, ports: Arc<Ports>) -> Self {
        Self {
            callers: Callers::new(),
            answers: Vec::new(),
            answered: Vec::new(),
            first_wanted: Sequence::MAX,
            hashes: Hashes::new(setup.first, setup.replays_from),
            inboxes: vec![Inbox::default(); ports.workers.len()],
            next_output: Sequence::MAX,
            is_in_batch: false,
            is_aside: false,
            has_touched_sessions: false,
            has_sent: false,
            work: 0,
            buffer: EncodeBuffer::new(),
            setup,
            ports,
        }
    }

    /// Handles a slot. `reply` is read only if the slot holds a call.
    #[inline(always)]
    pub fn handle(&mut self, header: &Header, reply: Option<&D::Reply>, end_of_batch: bool) -> HandlerResult {
        if !self.is_in_batch {
            self.begin_batch();
        }
        if header.is_call() {
            self.handle_call(header, reply);
        } else {
            self.handle_other(header).map_err(|failure| stop(&self.ports, failure))?;
        }
        if end_of_batch {
            self.end_batch(header).map_err(|failure| stop(&self.ports, failure))?;
        }
        Ok(())
    }

    /// Takes the waiting callers from the gate, and the new outputs from the workers. Once per batch is
    /// enough, because the callers and outputs of every slot in the batch were added before the batch began.
    /// A side run takes no callers, and stops writing outputs.
    #[inline(never)]
    fn begin_batch(&mut self) {
        self.is_in_batch = true;
        self.ports.receive();
        self.is_aside = !self.ports.is_live.get() && self.ports.side_run.begin_batch();
        if self.is_aside {
            self.setup.writer.retire();
        } else {
            self.setup.gate.take_callers(&mut self.callers, self.ports.due().call);
        }
        self.callers.fail_lost();
        self.first_wanted = self.callers.next();
        self.fill_inboxes();
    }

    /// Replaces the collected outputs in each inbox with its worker's new ones, and updates `next_output`.
    #[inline]
    fn fill_inboxes(&mut self) {
        self.next_output = Sequence::MAX;
        for (Inbox { bytes, offset }, port) in self.inboxes.iter_mut().zip(&self.ports.workers) {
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

    /// Hashes a call's results, and keeps its reply for whoever may need it: a retry, the client's next
    /// connection, and a caller that is waiting.
    #[inline(always)]
    fn handle_call(&mut self, header: &Header, reply: Option<&D::Reply>) {
        let encoded = match reply {
            Some(reply) => self.store_reply(header, reply),
            None => Encoded::NONE,
        };
        self.finish_entry(header, encoded.hash);
        self.work += 1;
        if header.has(Header::FROM_CONNECTION) {
            self.store_for_client(header, reply, encoded.bytes);
        }
        if let Some(reply) = reply
            && header.sequence >= self.first_wanted
        {
            self.store_for_caller(header.sequence, reply);
        }
    }

    /// Keeps a reply until `answer` passes it on. Consecutive calls share one range of `answered`.
    #[inline(always)]
    fn store_for_caller(&mut self, sequence: Sequence, reply: &D::Reply) {
        match self.answered.last_mut() {
            Some(last) if last.end == sequence => last.end += 1,
            _ => self.answered.push(sequence..sequence + 1),
        }
        self.answers.push(reply.clone());
    }

    /// Stores the reply to a call that came over a connection, so that the client can get it after it
    /// reconnects.
    #[inline(always)]
    fn store_for_client(&mut self, header: &Header, reply: Option<&D::Reply>, reply_bytes: usize) {
        let call =
            if header.has(Header::NAMES_CLIENT) { lock(&self.ports.client_calls).pop_front() } else { None };
        self.setup.clients.push(call, header.stamp(), reply.cloned(), reply_bytes);
    }

    /// Passes the collected replies to their callers.
    #[inline(never)]
    fn answer(&mut self) {
        let mut answers = self.answers.drain(..);
        for Range { start, end } in self.answered.drain(..) {
            let mut replies = answers.by_ref().take((end - start) as usize);
            self.callers.answer(start, &mut replies);
            replies.for_each(drop);
        }
    }

    /// Encodes the reply, and returns its hash and size. If the call has an id, the reply is also stored for
    /// retries. The call has changed the states already, so a reply that can't be stored only causes a
    /// warning, and makes the retries fail.
    #[inline(always)]
    fn store_reply(&mut self, header: &Header, reply: &D::Reply) -> Encoded {
        let has_id = header.has(Header::HAS_ID);
        match encode_reply(&mut self.buffer, reply, has_id) {
            Ok(bytes) => {
                if has_id {
                    self.setup.replies.push(header.sequence, bytes);
                }
                Encoded::of(bytes)
            }
            Err(error) => {
                let reason = format!("the reply at sequence {} can't be stored: {error}", header.sequence);
                self.ports.warn(Warning { stage: None, reason, count: 1 });
                // The entry's hash covers the reply even if that wouldn't read back.
                let is_checked = false;
                encode_reply(&mut self.buffer, reply, is_checked).map_or(Encoded::NONE, Encoded::of)
            }
        }
    }

    /// Collects an entry's outputs, and stores the entry's hash.
    #[inline(always)]
    fn finish_entry(&mut self, &Header { sequence, time, .. }: &Header, hash: u64) {
        let hash =
            if self.next_output <= sequence { self.collect_outputs(sequence, time, hash) } else { hash };
        self.hashes.push(sequence, hash);
    }

    /// Passes an entry's outputs to their recipients, and returns `hash` with these outputs added. It takes
    /// them in the order of the workers, so that every replay writes them in the same order.
    #[inline(never)]
    fn collect_outputs(&mut self, sequence: Sequence, time: u64, mut hash: u64) -> u64 {
        self.next_output = Sequence::MAX;
        for Inbox { bytes, offset } in &mut self.inboxes {
            while let Some((output, length)) = Output::decode(&bytes[*offset..]) {
                if output.sequence > sequence {
                    self.next_output = self.next_output.min(output.sequence);
                    break;
                }
                if output.recipient != Recipient::Schedule {
                    hash = hashes::add(hash, &bytes[*offset..*offset + length]);
                }
                match output.recipient {
                    Recipient::Stream(key) => self.setup.writer.add(output, key, time),
                    Recipient::Session(session) => {
                        lock(&self.ports.sessions).push(session, Stamp::new(sequence, time), output.payload);
                        self.has_touched_sessions = true;
                    }
                    Recipient::Service(target) => {
                        let max_backlog = self.setup.max_backlog;
                        let is_full = self.ports.channels.send(target, time, output.payload, max_backlog);
                        if is_full {
                            self.ports.signals.supervisor.wake();
                        }
                        self.has_sent = true;
                    }
                    Recipient::Schedule => self.hashes.push_schedule(sequence, output.payload),
                }
                *offset += length;
            }
        }
        hash
    }

    /// Handles a marker, or an entry that has no input for the stages.
    #[inline(never)]
    fn handle_other(&mut self, header: &Header) -> Result<(), Failure> {
        if header.has(Header::CHANGES_SESSIONS) {
            lock(&self.ports.sessions).apply(header.stamp());
            self.has_touched_sessions = true;
        }
        if header.has(Header::ENTRY) {
            self.finish_entry(header, Encoded::NONE.hash);
            self.work += i64::from(header.has(Header::TICK));
        }
        if header.has(Header::DELIVERY) {
            self.ports.channels.apply_delivery();
            // A full channel may now have room.
            self.ports.signals.supervisor.wake();
        }
        if header.has(Header::FROM_CONNECTION) {
            // The entry is a skipped call, which has no reply.
            self.store_for_client(header, None, Encoded::NONE.bytes);
        }
        if header.has(Header::HASHES) {
            self.verify_hashes(header.sequence)?;
        }
        if header.has(Header::SNAPSHOT) {
            self.contribute_to_snapshot(header)?;
        }
        Ok(())
    }

    /// Compares this replica's results with the leader's hashes, which the `Entry::Hashes` at this sequence
    /// holds. Fails if they differ, unless the operator has accepted the divergence.
    fn verify_hashes(&mut self, sequence: Sequence) -> Result<(), Failure> {
        let record = lock(&self.ports.hash_records).pop_front().unwrap_or_default();
        let verified =
            self.hashes.verify(sequence, Record { bytes: &record.bytes, scheduled: record.scheduled });
        // These entries have now been checked against the leader's hashes. Those hashes are authoritative, so
        // a mismatch with this replica's own stored outputs counts only if a skipped call may have caused it.
        let mismatches = self.setup.writer.forget_mismatches_before(self.hashes.first());
        if sequence >= self.setup.accepted_below {
            verified?;
        }
        self.check_skipped_calls(&mismatches)
    }

    /// Fails if one of these mismatches is at or after a skipped call. An earlier run of this replica may
    /// have handled that call and stored its outputs, and then heard of the skip before any hash could stop
    /// it. Skips from before this run's first entry, or before an accepted divergence, don't count.
    fn check_skipped_calls(&self, mismatches: &BTreeSet<Sequence>) -> Result<(), Failure> {
        let from = self.setup.first.max(self.setup.accepted_below);
        if let Some(first_skip) = self.setup.skipped.iter().copied().find(|skip| *skip >= from)
            && let Some(mismatch) = mismatches.range(first_skip..).next()
        {
            let reason =
                "this replica has stored outputs that result from a call that the leader has skipped";
            return Err(Failure::new(FailureKind::Diverged, reason).at(*mismatch));
        }
        Ok(())
    }

    /// Publishes the pending outputs, and sends the snapshots' thread the collector's part: copies of the
    /// stored replies, the clients, the sessions and the outboxes, and how far the outputs have got.
    fn contribute_to_snapshot(&mut self, header: &Header) -> Result<(), Failure> {
        self.flush_outputs()?;
        if header.has(Header::ENTRY) && self.ports.is_live.get() {
            // A replica that starts from the snapshot can fully check only the records that begin after it.
            self.ports.wants_hashes.set(true);
            self.record_hashes();
        }
        let outboxes = lock(&self.ports.channels.outboxes).clone();
        self.setup.clients.forget(header.time);
        let clients = self.setup.clients.clone();
        let replies = self.setup.replies.clone();
        let sessions = Box::new(lock(&self.ports.sessions).clone());
        self.ports.contribute(Part::Collector {
            replies,
            clients: Box::new(move || Ok(clients.encode())),
            sessions,
            outboxes,
            produced: self.setup.writer.produced,
            receipt: self.setup.writer.receipt.clone(),
            digest: self.hashes.digest,
        });
        Ok(())
    }

    #[inline(never)]
    fn end_batch(&mut self, last: &Header) -> Result<(), Failure> {
        let next = last.sequence + 1;
        self.is_in_batch = false;
        self.flush_outputs()?;
        self.answer_waiting(next);
        self.setup.replies.forget_before(next - self.setup.reply_window);
        if self.ports.is_live.get() {
            self.record_hashes();
        }
        self.publish_progress(next, last.version);
        // This comes last, so that a caller finds the status and the outputs of its call.
        self.answer();
        if std::mem::take(&mut self.has_touched_sessions) {
            self.release_messages(next);
        }
        if std::mem::take(&mut self.has_sent) {
            self.ports.channels.changed.notify(usize::MAX);
        }
        Ok(())
    }

    /// Answers the retries and the new connections that have waited for entries below `next`.
    #[inline]
    fn answer_waiting(&mut self, next: Sequence) {
        for Waiting { end, request, .. } in self.callers.retries.extract_if(.., |it| it.end <= next) {
            request.complete(stored_reply::<D>(&self.setup, end - 1));
        }
        for Waiting { request, .. } in self.callers.connects.extract_if(.., |it| it.end <= next) {
            let Connect { client, since, promise } = request;
            let resumed = self.setup.clients.resume(client, since, next);
            promise.complete(resumed.map(|resumed| Answer::new(next - 1, resumed)));
        }
    }

    /// Tells the other threads that every entry below `next` is processed.
    #[inline]
    fn publish_progress(&mut self, next: Sequence, version: u32) {
        let ports = &self.ports;
        ports.mismatch.set(self.setup.writer.first_mismatch(next).unwrap_or(Sequence::MAX));
        ports.work.set(self.work);
        ports.outputs.set(self.setup.writer.produced.count as i64);
        ports.version.set(version.into());
        // The gate shows only the progress of the run that answers calls. A side run keeps its progress in
        // `side_run`, and then wakes the gate's waiters, as `set_processed` would.
        if !self.is_aside {
            self.setup.gate.set_processed(next);
        }
        if !ports.is_live.get() {
            ports.side_run.end_batch(next);
        }
        if self.is_aside {
            self.setup.gate.changed.notify(usize::MAX);
        }
        if next >= ports.wake_at_sequence.get() || self.work >= ports.wake_at_work.get() {
            ports.signals.supervisor.wake();
        }
    }

    /// Lets the connections send the private messages of the entries below `next`. Call this after the
    /// replies of those entries were passed on, so that no message overtakes its reply.
    #[inline(never)]
    fn release_messages(&self, next: Sequence) {
        let mut sessions = lock(&self.ports.sessions);
        let woken = sessions.release(next);
        // The deadline 0 means that a session must close at once, which the supervisor logs.
        let must_close = sessions.next_deadline() == Some(0);
        drop(sessions);
        for waker in woken {
            waker.wake();
        }
        if must_close {
            self.ports.signals.supervisor.wake();
        }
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
        let gate = &self.setup.gate;
        let is_wanted = self.ports.wants_hashes.get();
        // A record needs two bytes per entry. Fill only half of the maximum entry size, to leave room for the
        // envelope.
        let max_entries = (self.setup.max_entry_bytes / 4).clamp(1, MAX_RECORD_ENTRIES);
        let min_entries = if is_wanted { 1 } else { max_entries };
        while self.hashes.unrecorded() >= min_entries {
            let append = |record: Record<'_>| gate.append(Entry::Hashes(record), SystemTime::now()).is_ok();
            let is_written = self.hashes.record(max_entries, append);
            if !is_written {
                return;
            }
        }
        if is_wanted {
            self.ports.wants_hashes.set(false);
        }
    }
}

/// Returns the answer to a retry of the call with this sequence: its stored reply, or why there is none.
fn stored_reply<D: Declaration>(setup: &Setup<D::Reply>, sequence: Sequence) -> Outcome<D::Reply> {
    let unavailable = |reason: String| CallError::ReplyUnavailable { sequence, reason };
    let Some(bytes) = setup.replies.get(sequence) else {
        if setup.skipped.contains(&sequence) {
            return Err(CallError::Skipped { sequence });
        }
        let reason =
            "it couldn't be stored, as the service's warnings say, or the call is older than the `id_window`";
        return Err(unavailable(reason.to_owned()));
    };
    match catch(|| D::decode_reply(&bytes)) {
        Ok(Ok(reply)) => Ok(Answer::new(sequence, reply)),
        Ok(Err(error)) => Err(unavailable(format!("this build can't decode it: {error}"))),
        Err(panic) => Err(unavailable(format!("its decoder {panic}"))),
    }
}

impl<D: Declaration> Drop for Collector<D> {
    fn drop(&mut self) {
        // Record the hashes of the calls that were answered before a failure, so that a fixed build can be
        // checked against them.
        if self.ports.is_live.get() && self.work > 0 && self.ports.error().is_some() {
            self.ports.wants_hashes.set(true);
            self.record_hashes();
        }
        self.answer();
        self.setup.gate.abandon(&mut self.callers);
    }
}
