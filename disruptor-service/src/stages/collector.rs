//! The last stage of a service. It runs after every stage that isn't an effect, so it only sees entries that
//! all those stages have handled. It answers callers, writes outputs, and compares hashes.
//!
//! It sees only committed entries, so whatever it passes on survives a failover. The end of a batch has a
//! fixed order: the outputs are published, the gate learns of the progress, the callers get their replies,
//! and only then may the messages to sessions follow. So whoever has a reply finds its outputs, and a query
//! sees its call.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{CommitError, Receipt};
use disruptor_journal::{EncodeBuffer, Sequence};
use disruptor_pipeline::HandlerResult;

use super::memory::Memory;
use super::stop;
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::Header;
use crate::base::stamp::Stamp;
use crate::base::status::Warning;
use crate::base::sync::{catch_panic, lock};
use crate::calls::callers::{Callers, Connect, Waiting};
use crate::calls::clients::Clients;
use crate::calls::gate::Gate;
use crate::calls::pending::{Answer, Outcome};
use crate::ring::large_slots::LargeSlots;
use crate::ring::parts::{CollectorPart, Part};
use crate::ring::ports::Ports;
use crate::stored::answered::{Answered, AnsweredFile};
use crate::stored::codec::{encode_and_check_reply, encode_reply};
use crate::stored::entry::{Entry, HashRecord};
use crate::stored::hashes::{self, Hashes, MAX_RECORD_ENTRIES};
use crate::stored::outputs::{MAX_KEPT_BYTES, Output, OutputWriter, Recipient};
use crate::stored::replies::Replies;

/// How often a collector that waits for a commit checks whether its run is ending, and how long it then
/// waits.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LAST_COMMIT_TIMEOUT: Duration = Duration::from_millis(100);

/// What a collector starts with.
pub(crate) struct Setup<R> {
    pub(crate) gate: Arc<Gate<R>>,
    /// The first sequence that the run reads.
    pub(crate) first: Sequence,
    /// The log's time there.
    pub(crate) time: u64,
    pub(crate) replies: Replies,
    pub(crate) clients: Clients<R>,
    /// A reply is stored until this many later entries have been processed.
    pub(crate) reply_window: Sequence,
    pub(crate) writer: OutputWriter,
    /// The calls that the service skips, because a stage has failed on them.
    pub(crate) skipped: Vec<Sequence>,
    /// An operator has accepted a divergence, so the records that were logged below this sequence may differ
    /// from this replica's hashes.
    pub(crate) accepted_below: Sequence,
    /// The maximum size of an entry of the log.
    pub(crate) max_entry_bytes: usize,
    /// See [`Manifest::replays_from`](crate::stored::manifest::Manifest::replays_from).
    pub(crate) replays_from: Sequence,
    /// The limit at which the outbox of a channel counts as full.
    pub(crate) max_backlog: usize,
    /// What an earlier run has answered last, until this run has compared it.
    pub(crate) answered: Option<Answered>,
    pub(crate) answered_file: AnsweredFile,
    pub(crate) large_slots: Arc<LargeSlots>,
    pub(crate) memory: Memory,
}

/// The encoded outputs of a worker.
#[derive(Clone, Default)]
struct WorkerOutputs {
    bytes: Vec<u8>,
    /// The offset of the first output that hasn't been collected.
    offset: usize,
}

impl WorkerOutputs {
    #[inline]
    fn uncollected(&self) -> &[u8] {
        &self.bytes[self.offset..]
    }

    #[inline]
    fn remove_collected(&mut self) {
        self.bytes.drain(..self.offset);
        self.offset = 0;
        self.bytes.shrink_to(MAX_KEPT_BYTES.max(2 * self.bytes.len()));
    }

    #[inline]
    fn append(&mut self, outputs: &mut Vec<u8>) {
        if self.bytes.is_empty() {
            // Swapping the buffers saves a copy.
            std::mem::swap(&mut self.bytes, outputs);
        } else {
            self.bytes.append(outputs);
        }
    }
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
        Self { hash: hashes::of(reply), bytes: reply.len() }
    }
}

/// Answers callers, writes outputs, and compares hashes.
pub struct Collector<D: Declaration> {
    setup: Setup<D::Reply>,
    ports: Arc<Ports>,
    callers: Callers<D::Reply>,
    /// The replies of this batch that callers may wait for, and their sequences.
    unsent_replies: Vec<D::Reply>,
    unsent_ranges: Vec<Range<Sequence>>,
    /// No caller waits for a call below this sequence.
    first_awaited: Sequence,
    hashes: Hashes,
    /// For each worker.
    worker_outputs: Vec<WorkerOutputs>,
    /// The lowest sequence among the outputs in `worker_outputs`.
    next_entry_with_outputs: Sequence,
    is_in_batch: bool,
    /// True in a [side run](crate::ring::side_run), which answers no calls and writes no outputs.
    is_side_run: bool,
    /// True if this batch has sent a message or changed a session.
    has_touched_sessions: bool,
    /// True if this batch has sent a message to a service.
    has_sent_to_service: bool,
    /// The number of calls and ticks in this run. The supervisor decides by it when a snapshot is due.
    calls_and_ticks: i64,
    /// How many of them are known to have their hashes committed.
    hashed_calls_and_ticks: i64,
    /// The receipt of the last record of hashes that this run has written.
    last_record: Option<Receipt>,
    /// The log's time at the last entry.
    time: u64,
    buffer: EncodeBuffer,
    handled_slots: usize,
    /// The number of this batch's replies, and their total size.
    reply_count: usize,
    reply_bytes: usize,
}

impl<D: Declaration> Collector<D> {
    pub(crate) fn new(setup: Setup<D::Reply>, ports: Arc<Ports>) -> Self {
        // A run may go live without a batch.
        ports.first_unhashed.set(setup.first);
        ports.time.set(setup.time.cast_signed());
        Self {
            callers: Callers::new(),
            unsent_replies: Vec::new(),
            unsent_ranges: Vec::new(),
            first_awaited: Sequence::MAX,
            hashes: Hashes::new(setup.first, setup.replays_from),
            worker_outputs: vec![WorkerOutputs::default(); ports.workers.len()],
            next_entry_with_outputs: Sequence::MAX,
            is_in_batch: false,
            is_side_run: false,
            has_touched_sessions: false,
            has_sent_to_service: false,
            calls_and_ticks: 0,
            hashed_calls_and_ticks: 0,
            last_record: None,
            time: setup.time,
            buffer: EncodeBuffer::new(),
            handled_slots: 0,
            reply_count: 0,
            reply_bytes: 0,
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
        if let Some(answered) = self.setup.answered.take_if(|it| it.to == header.sequence + 1)
            && answered.time == header.time
        {
            self.verify_answered(answered).map_err(|failure| stop(&self.ports, failure))?;
        }
        self.handled_slots += 1;
        if end_of_batch {
            self.end_batch(header).map_err(|failure| stop(&self.ports, failure))?;
        }
        Ok(())
    }

    /// Fetches the callers that wait for replies, and the workers' new outputs. Once per batch is enough,
    /// because the callers and outputs of every slot in the batch were added before the batch began.
    #[inline(never)]
    fn begin_batch(&mut self) {
        self.is_in_batch = true;
        self.ports.receive_from_stage_processes();

        // A live run never becomes a side run, so it needs no lock.
        self.is_side_run = !self.ports.is_live.get() && self.ports.side_run.begin_batch();
        if self.is_side_run {
            // The main run answers the callers and writes the outputs.
            self.setup.writer.ignore_further_outputs();
        } else {
            // A handler in this batch may have scheduled a call. `gate` holds back the calls that arrive
            // after a scheduled call is due. So tell `gate` the due time before any caller gets its reply.
            self.setup.gate.take_callers(&mut self.callers, self.ports.due().call);
        }
        // The log reuses the sequences of lost calls, so their callers would otherwise get the replies to
        // other calls.
        self.callers.fail_lost();
        self.first_awaited = self.callers.first_awaited();
        self.fetch_worker_outputs();
    }

    #[inline]
    fn fetch_worker_outputs(&mut self) {
        self.next_entry_with_outputs = Sequence::MAX;
        for (of_worker, worker) in self.worker_outputs.iter_mut().zip(&self.ports.workers) {
            of_worker.remove_collected();
            let mut new_outputs = lock(&worker.outputs);
            of_worker.append(&mut new_outputs);
            if let Some((first, _)) = Output::decode(of_worker.uncollected()) {
                self.next_entry_with_outputs = self.next_entry_with_outputs.min(first.sequence);
            }
        }
    }

    /// Hashes a call's results, and keeps its reply for whoever may need it: a retry, the client's next
    /// connection, and a caller that is waiting.
    #[inline(always)]
    fn handle_call(&mut self, header: &Header, reply: Option<&D::Reply>) {
        let encoded = match reply {
            Some(reply) => self.encode_and_store_reply(header, reply),
            None => Encoded::NONE,
        };
        self.reply_count += 1;
        self.reply_bytes += encoded.bytes;
        if encoded.bytes > self.setup.large_slots.kept_bytes {
            self.setup.large_slots.note_reply(self.handled_slots, encoded.bytes);
        }
        self.finish_entry(header, encoded.hash);
        self.calls_and_ticks += 1;
        if header.has(Header::FROM_CONNECTION) {
            self.store_for_client(header, reply, encoded.bytes);
        }
        if let Some(reply) = reply
            && header.sequence >= self.first_awaited
        {
            match self.unsent_ranges.last_mut() {
                Some(last) if last.end == header.sequence => last.end += 1,
                _ => self.unsent_ranges.push(header.sequence..header.sequence + 1),
            }
            self.unsent_replies.push(reply.clone());
        }
    }

    /// Stores the reply to a call that came over a connection, so that the client can get it after it
    /// reconnects.
    #[inline(always)]
    fn store_for_client(&mut self, header: &Header, reply: Option<&D::Reply>, reply_bytes: usize) {
        // When a client sends several calls together, only the first names the client.
        let client_call =
            if header.has(Header::NAMES_CLIENT) { lock(&self.ports.client_calls).pop_front() } else { None };
        self.setup.clients.push(client_call, header.stamp(), reply.cloned(), reply_bytes);
    }

    #[inline(never)]
    fn answer_callers(&mut self) {
        let mut all_replies = self.unsent_replies.drain(..);
        for Range { start, end } in self.unsent_ranges.drain(..) {
            let mut replies = all_replies.by_ref().take((end - start) as usize);
            self.callers.answer(start, &mut replies);
            // Skip the replies that no caller has taken, so that the next range begins with its own.
            replies.for_each(drop);
        }
    }

    /// Encodes the reply, and returns its hash and size. If the call has an id, the reply is also stored for
    /// retries.
    #[inline(always)]
    fn encode_and_store_reply(&mut self, header: &Header, reply: &D::Reply) -> Encoded {
        let must_store = header.has(Header::HAS_ID);
        // Only a stored reply is decoded again, so the others skip the check that they read back.
        let encoded = if must_store {
            encode_and_check_reply(&mut self.buffer, reply)
        } else {
            encode_reply(&mut self.buffer, reply)
        };
        match encoded {
            Ok(bytes) => {
                if must_store {
                    self.setup.replies.push(header.sequence, bytes);
                }
                Encoded::of(bytes)
            }
            Err(error) => self.give_up_storing(header.sequence, reply, &error),
        }
    }

    /// Warns that `reply` can't be stored for retries of its call, which will therefore fail.
    ///
    /// Returns the reply's hash and size, or `Encoded::NONE` if the reply can't be encoded at all.
    #[cold]
    fn give_up_storing(&mut self, sequence: Sequence, reply: &D::Reply, error: &str) -> Encoded {
        // The call has changed the states already, so this is only a warning.
        let reason = format!("the reply at sequence {sequence} can't be stored: {error}");
        self.ports.warn(Warning { stage: None, reason, count: 1 });
        // `error` may only mean that the encoded reply doesn't decode to the same value. The entry's hash
        // must cover such a reply too, so encode it again without that check.
        encode_reply(&mut self.buffer, reply).map_or(Encoded::NONE, Encoded::of)
    }

    /// Passes the entry's outputs to their recipients, and stores one hash over its reply and outputs.
    #[inline(always)]
    fn finish_entry(&mut self, &Header { sequence, time, .. }: &Header, reply_hash: u64) {
        let hash = if self.next_entry_with_outputs <= sequence {
            self.collect_outputs(sequence, time, reply_hash)
        } else {
            reply_hash
        };
        self.hashes.push(sequence, hash);
        self.time = time;
    }

    /// Passes the outputs of the entry at `sequence` to their recipients. Returns `hash` with those outputs
    /// mixed in.
    #[inline(never)]
    fn collect_outputs(&mut self, sequence: Sequence, time: u64, mut hash: u64) -> u64 {
        self.next_entry_with_outputs = Sequence::MAX;
        // Visit the workers in a fixed order, so that every replay writes the outputs in the same order.
        for of_worker in &mut self.worker_outputs {
            while let Some((output, length)) = Output::decode(of_worker.uncollected()) {
                if output.sequence > sequence {
                    // This worker's other outputs belong to later entries.
                    self.next_entry_with_outputs = self.next_entry_with_outputs.min(output.sequence);
                    break;
                }
                // A `Schedule` output schedules or cancels a call. `deliver` adds it to a separate hash.
                if output.recipient != Recipient::Schedule {
                    hash = hashes::add(hash, &of_worker.uncollected()[..length]);
                }
                match output.recipient {
                    Recipient::Stream(key) => self.setup.writer.add(output, key, time),
                    Recipient::Session(session) => {
                        lock(&self.ports.sessions).push(session, Stamp::new(sequence, time), output.payload);
                        self.has_touched_sessions = true;
                    }
                    Recipient::Service(target) => {
                        let is_full =
                            self.ports.channels.send(target, time, output.payload, self.setup.max_backlog);
                        // The supervisor makes the gate refuse clients' calls while a channel is full.
                        if is_full {
                            self.ports.signals.supervisor.wake();
                        }
                        self.has_sent_to_service = true;
                    }
                    // This output says that a handler has scheduled or cancelled a call. It is only hashed.
                    Recipient::Schedule => self.hashes.push_schedule(sequence, output.payload),
                }
                of_worker.offset += length;
            }
        }
        hash
    }

    /// Handles a slot that holds no call. It may have several of the flags below.
    #[inline(never)]
    fn handle_other(&mut self, header: &Header) -> Result<(), Failure> {
        if header.has(Header::CHANGES_SESSIONS) {
            // The change itself isn't in the slot. It is already queued in `sessions`.
            lock(&self.ports.sessions).apply(header.stamp());
            self.has_touched_sessions = true;
        }
        if header.has(Header::ENTRY) {
            self.finish_entry(header, Encoded::NONE.hash);
            self.calls_and_ticks += i64::from(header.has(Header::TICK));
        }
        if header.has(Header::DELIVERY) {
            self.ports.channels.apply_delivery();
            self.setup.memory.limit_channels(&self.ports.channels);
            // A full channel may now have room, in which case the supervisor admits clients' calls again.
            self.ports.signals.supervisor.wake();
        }
        if header.has(Header::FROM_CONNECTION) {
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

    /// Fails if this run has other results than an earlier one has answered.
    #[cold]
    fn verify_answered(&mut self, answered: Answered) -> Result<(), Failure> {
        // The stored outputs may show which call it is.
        let at = self.setup.writer.first_mismatch(answered.to).unwrap_or(answered.from);
        self.hashes.verify_answered(answered).map_err(|failure| failure.at(at))
    }

    /// Handles the `Entry::Hashes` at this sequence, which holds the leader's hashes of earlier entries.
    /// Fails if this replica has diverged in those entries, unless the operator has accepted that.
    fn verify_hashes(&mut self, sequence: Sequence) -> Result<(), Failure> {
        // The slot doesn't hold the hashes. They wait in `hash_records`, in the order of the log.
        let record = lock(&self.ports.hash_records).pop_front().unwrap_or_default();
        let comparison = self
            .hashes
            .verify(sequence, HashRecord { bytes: &record.bytes, schedule_hash: record.schedule_hash });
        // `first_uncovered` is now just after the compared entries, even if the comparison has failed.
        // `writer` lists the entries whose outputs in this run differ from those that an earlier run has
        // stored. Remove the compared entries from that list: `comparison` tells whether this run is right.
        let mismatches = self.setup.writer.take_mismatches_before(self.hashes.first_uncovered());
        let is_divergence_accepted = sequence < self.setup.accepted_below;
        if !is_divergence_accepted {
            comparison?;
        }
        // Even if this run is right, the stored outputs must not result from a skipped call.
        // Below `accepted_below`, an operator has accepted a divergence.
        let from = self.setup.first.max(self.setup.accepted_below);
        let Some(skip) = self.setup.skipped.iter().copied().find(|skip| *skip >= from) else { return Ok(()) };
        // An earlier run may have handled the call at `skip` before it learned that the call is skipped. So a
        // mismatch at or after `skip` may be a wrong output that the earlier run has stored.
        let Some(mismatch) = mismatches.range(skip..).next() else { return Ok(()) };
        let reason = "this replica has stored outputs that result from a call that the leader has skipped";
        Err(Failure::new(FailureKind::Diverged, reason).at(*mismatch))
    }

    /// Publishes the pending outputs. Then sends the collector's state to the thread that writes snapshots.
    fn contribute_to_snapshot(&mut self, header: &Header) -> Result<(), Failure> {
        self.flush_outputs()?;
        if header.has(Header::ENTRY) && self.ports.is_live.get() {
            // The request for this snapshot is in the log, so the standbys take the snapshot too. A replica
            // that starts from it has no hashes of earlier entries. That replica couldn't fully check a
            // record of hashes that spans the snapshot, so log the pending hashes now.
            self.record_all_hashes();
        }
        let outboxes = lock(&self.ports.channels.outboxes).clone();
        // Drop the clients that have expired, so that the snapshot doesn't store them.
        self.setup.clients.forget_silent_clients(header.time);
        let clients = self.setup.clients.clone();
        let replies = self.setup.replies.clone();
        let sessions = Box::new(lock(&self.ports.sessions).clone());
        self.ports.send_snapshot_part(Part::Collector(CollectorPart {
            replies,
            encode_clients: Box::new(move || Ok(clients.encode())),
            sessions,
            outboxes,
            produced: self.setup.writer.produced,
            receipt: self.setup.writer.receipt.clone(),
            digest: self.hashes.digest,
        }));
        Ok(())
    }

    /// Makes the results of the batch visible, in this order: the outputs, the progress, the replies, and
    /// the messages. `last` is the batch's last slot.
    #[inline(never)]
    fn end_batch(&mut self, last: &Header) -> Result<(), Failure> {
        let next = last.sequence + 1;
        self.is_in_batch = false;
        self.record_answers(false)?;
        self.flush_outputs()?;
        self.answer_retries_and_connects(next);
        self.setup.replies.forget_before(next - self.setup.reply_window);
        // The limits apply after the retries are answered, so that a retry in the batch of its call
        // gets the reply.
        let Setup { memory, replies, clients, .. } = &mut self.setup;
        memory.limit_replies(replies);
        memory.limit_clients(clients, self.time);
        let (count, bytes) = (std::mem::take(&mut self.reply_count), std::mem::take(&mut self.reply_bytes));
        self.ports.signals.note_replies(count, bytes);
        if self.ports.is_live.get() {
            self.record_hashes();
        }
        self.publish_progress(next, last.version);
        // The replies follow the outputs and the progress, so that a caller finds the status and the outputs
        // of its call.
        self.answer_callers();
        if self.has_touched_sessions {
            self.has_touched_sessions = false;
            self.release_messages(next);
        }
        if self.has_sent_to_service {
            self.has_sent_to_service = false;
            self.setup.memory.limit_channels(&self.ports.channels);
            self.ports.channels.changed.notify(usize::MAX);
        }
        Ok(())
    }

    /// Records the results that the leader is about to reveal, so that no other build can replace them or
    /// skip their calls. `is_final` says that this run will answer no further call.
    #[inline]
    fn record_answers(&mut self, is_final: bool) -> Result<(), Failure> {
        if !self.ports.is_live.get() {
            return Ok(());
        }
        if self.ports.commits_hashes_first.get() && self.hashed_calls_and_ticks < self.calls_and_ticks {
            self.commit_hashes().inspect_err(|_| {
                self.unsent_replies.clear();
                self.unsent_ranges.clear();
            })?;
        }
        if let Err(error) = self.setup.answered_file.write(self.hashes.uncovered(self.time), is_final) {
            // The log is durable, so a full disk mustn't keep its calls from being answered.
            let reason = format!("the results of the last calls can't be recorded: {error}");
            self.ports.warn(Warning { stage: None, reason, count: 1 });
        }
        Ok(())
    }

    /// Logs all pending hashes, and waits for their commit.
    #[cold]
    fn commit_hashes(&mut self) -> Result<(), Failure> {
        let mut give_up_at = None;
        while give_up_at.is_none_or(|at| Instant::now() < at) {
            if !self.write_hash_records(1) {
                std::thread::sleep(COMMIT_POLL_INTERVAL);
            } else {
                match self.last_record.as_ref().map(|record| record.wait_within(COMMIT_POLL_INTERVAL)) {
                    Some(Err(CommitError::Timeout)) => {}
                    Some(Err(_)) => break,
                    _ => {
                        self.hashed_calls_and_ticks = self.calls_and_ticks;
                        return Ok(());
                    }
                }
            }
            if self.ports.is_ending.get() {
                give_up_at.get_or_insert_with(|| Instant::now() + LAST_COMMIT_TIMEOUT);
            }
        }
        Err(Failure::log_closed())
    }

    /// Answers each waiting retry and connection request whose awaited entry, `for_sequence`, is processed.
    /// `next` is the first unprocessed entry.
    #[inline]
    fn answer_retries_and_connects(&mut self, next: Sequence) {
        let retries = self.callers.retries.extract_if(.., |retry| retry.for_sequence < next);
        for Waiting { for_sequence: original_call, request, .. } in retries {
            request.complete(stored_reply::<D>(&self.setup, original_call));
        }
        let connects = self.callers.connects.extract_if(.., |connect| connect.for_sequence < next);
        for Waiting { request, .. } in connects {
            let Connect { client, since, promise } = request;
            // A client that reconnects may send its unanswered calls again. `resumed` has the stored replies
            // to those calls.
            let resumed = self.setup.clients.resume(client, since, next);
            promise.complete(resumed.map(|resumed| Answer::new(next - 1, resumed)));
        }
    }

    /// Tells the other threads that every entry below `next` is processed.
    #[inline]
    fn publish_progress(&mut self, next: Sequence, version: u32) {
        let ports = &self.ports;
        // This is the first entry whose replayed outputs differ from the stored ones, among those that
        // `verify_hashes` hasn't checked. A new leader fails if there is such an entry after its replay.
        let first_mismatch = self.setup.writer.first_mismatch(next);
        ports.first_mismatch.set(first_mismatch.unwrap_or(Sequence::MAX));
        ports.first_unhashed.set(self.hashes.first_uncovered());
        ports.time.set(self.time.cast_signed());
        ports.calls_and_ticks.set(self.calls_and_ticks);
        ports.output_count.set(self.setup.writer.produced.count as i64);
        ports.version.set(version.into());
        if self.is_side_run {
            // `gate` holds the main run's position, so a side run must not call `set_processed`.
            self.note_end_of_batch(next);
            self.setup.gate.changed.notify(usize::MAX);
        } else {
            // Keep this order. Once the batch has ended, the supervisor may make this run a side run. It then
            // reads this run's position from `gate`.
            self.setup.gate.set_processed(next);
            self.note_end_of_batch(next);
        }
        if next >= ports.wake_at_sequence.get() || self.calls_and_ticks >= ports.wake_at_calls_and_ticks.get()
        {
            ports.signals.supervisor.wake();
        }
    }

    /// Notes that a batch has ended, and that every entry below `next` is processed.
    #[inline]
    fn note_end_of_batch(&self, next: Sequence) {
        // Until a run is live, the supervisor may make it a side run, but only between batches.
        if !self.ports.is_live.get() {
            self.ports.side_run.end_batch(next);
        }
    }

    /// Lets the connections send the sessions' messages from the entries below `next`. Call this after the
    /// replies of those entries were passed on, so that no message overtakes its reply.
    #[inline(never)]
    fn release_messages(&mut self, next: Sequence) {
        let mut sessions = lock(&self.ports.sessions);
        self.setup.memory.limit_sessions(&mut sessions);
        let woken = sessions.release(next);
        let must_close = sessions.must_close_one_now();
        drop(sessions);
        for waker in woken {
            waker.wake();
        }
        if must_close {
            // The supervisor writes the entry that closes the session.
            self.ports.signals.supervisor.wake();
        }
    }

    /// Publishes the collected outputs to the output stream, without waiting for the disk.
    fn flush_outputs(&mut self) -> Result<(), Failure> {
        if self.setup.writer.flush()? {
            // The supervisor watches this receipt, and fails the run if a disk failure loses the outputs.
            lock(&self.ports.last_output_receipt).clone_from(&self.setup.writer.receipt);
        }
        Ok(())
    }

    /// Writes all pending hashes to the log. If the log has no room, the request stays in force.
    fn record_all_hashes(&mut self) {
        self.ports.must_log_all_hashes.set(true);
        self.record_hashes();
    }

    /// Writes the entries' hashes to the log: all of them if that was asked for, and otherwise only as many
    /// as fill whole records. If the log has no room, this is retried after the next batch.
    fn record_hashes(&mut self) {
        if self.ports.must_log_all_hashes.get() {
            if self.write_hash_records(1) {
                self.ports.must_log_all_hashes.set(false);
            }
        } else {
            self.write_hash_records(self.max_record_entries());
        }
    }

    /// Writes records of hashes while at least `min_entries` entries need one. Returns false if the log
    /// refuses a record.
    fn write_hash_records(&mut self, min_entries: usize) -> bool {
        let gate = &self.setup.gate;
        let max_entries = self.max_record_entries();
        while self.hashes.unrecorded_count() >= min_entries {
            let append = |record: HashRecord<'_>| {
                let appended = gate.append(Entry::Hashes(record));
                appended.map(|receipt| self.last_record = Some(receipt)).is_ok()
            };
            if !self.hashes.write_next(max_entries, append) {
                return false;
            }
        }
        true
    }

    /// Returns the number of entries whose hashes fill a record.
    fn max_record_entries(&self) -> usize {
        // A record is itself an entry of the log. Fill only half of it, to leave room for the envelope.
        let bytes_for_hashes = self.setup.max_entry_bytes / 2;
        let bytes_per_hash = 2;
        (bytes_for_hashes / bytes_per_hash).clamp(1, MAX_RECORD_ENTRIES)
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
            "too many calls have followed it, or it couldn't be stored, as the service's warnings say";
        return Err(unavailable(reason.to_owned()));
    };
    match catch_panic(|| D::decode_reply(&bytes)) {
        Ok(Ok(reply)) => Ok(Answer::new(sequence, reply)),
        Ok(Err(error)) => Err(unavailable(format!("this build can't decode it: {error}"))),
        Err(panic) => Err(unavailable(format!("its decoder {panic}"))),
    }
}

impl<D: Declaration> Drop for Collector<D> {
    fn drop(&mut self) {
        // If a leader's run has failed, log the hashes of the entries that it has handled. A build with a bug
        // fix can then be checked against those hashes.
        let has_failed = self.ports.error().is_some();
        if self.ports.is_live.get() && self.calls_and_ticks > 0 && has_failed {
            self.record_all_hashes();
        }
        if has_failed || self.is_in_batch {
            // After an error, no reply is left to pass on.
            drop(self.record_answers(has_failed));
        }
        // If the run ends in the middle of a batch, pass on the replies that were collected so far.
        self.answer_callers();
        // The remaining callers get no reply. `gate` fails their calls once the run has ended.
        self.setup.gate.abandon(&mut self.callers);
    }
}
