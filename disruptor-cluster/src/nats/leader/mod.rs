//! A node that leads: it writes the events of its stream to the log.

mod commit;
mod handover;
mod recovery;
mod requests;

use std::collections::VecDeque;
use std::time::Duration;

use async_nats::jetstream::context::PublishError;
use async_nats::jetstream::publish::PublishAck;
use bytes::Bytes;
use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::replica::{Batch, NoteWatch, Source};
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Sequence, Stream};
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::log::{Log, PendingAck};
use super::node::{Next, Node};
use super::record::{Encoder, Record};
use super::rpc::Ack;
use super::snapshot::Downloads;
use super::stamp::{Commit, Stamp};
use super::voters::Voters;
use crate::Error;
use crate::replication::Command;
use crate::replication::backlog::{Backlog, split_events};
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::Term;

/// A message's overhead beyond its events: the record's header and the NATS headers.
const OVERHEAD_BYTES: usize = 1024;

/// The maximum bytes of events in a record: half of nats-server's default maximum message size.
const MAX_RECORD_BYTES: usize = 512 << 10;

/// The maximum bytes in flight to the log. Together with the limits below, this bounds memory use.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;

/// The maximum number of records in flight.
const MAX_IN_FLIGHT_RECORDS: usize = 64;

/// Once this many event records are in flight, the leader sends only full records. NATS servers and standbys
/// need nearly as long to process a small record as a large record.
const MAX_PARTIAL_RECORDS: usize = 2;

/// How many events may wait for the log under [`Quorum`](super::Consistency::Quorum) before publishers block.
const MAX_PENDING_EVENTS: u32 = 1 << 17;

/// The minimum interval between ticks. The leader ticks at this rate while it has something to announce.
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// How often to check which NATS server leads the log.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How often the checkpoint is stored.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// A record that was sent but not yet acknowledged by JetStream.
struct Flight {
    response: PendingAck,
    number: u64,
    bytes: usize,
    stamp: Stamp,
    content: Content,
}

enum Content {
    /// Events below this sequence.
    Events(Sequence),
    /// A chunk of a large record of events.
    EventPart,
    /// A record of the backlog.
    Consumers(Record),
    /// The first record of a new epoch.
    Epoch(Record),
    Handover,
}

type Storing = JoinHandle<Result<u64, Error>>;

/// A step-down in progress.
struct End {
    /// The next leader, if one was named.
    to: Option<String>,
    /// The deadline for writing the remaining events to the log.
    until: Instant,
    then: Next,
}

/// A leader's state.
struct Leading<'a> {
    node: &'a mut Node,
    log: &'a Log,
    stream: &'a Stream,
    source: &'a mut Source,
    checkpoint: &'a mut NatsCheckpoint,
    flights: VecDeque<Flight>,
    bytes: usize,
    /// The memory of the flights, the backlog and the downloads at the last tick.
    memory: Reservation,
    /// Whether replication exceeds its share of the memory budget. If so, only one record is in flight.
    is_over_budget: bool,
    /// The number and the checksum of the last record that was sent.
    sent: (u64, Option<u32>),
    /// The term as recorded in the log.
    term: Term,
    voters: Voters,
    /// The number of the record that names the current voters, until a majority has stored it.
    voters_record: Option<u64>,
    /// The voters planned for the next epoch.
    next_voters: Option<Roster>,
    /// Whether a majority has caught up with this term.
    has_majority: bool,
    /// A periodic sample of the sequence after the log's last event, with the time of the sample. A replica
    /// that has reached this sequence counts as caught up.
    recent: (Instant, Sequence),
    /// Whether the host was told to lead, and whether events are being accepted.
    has_begun: bool,
    is_serving: bool,
    has_handed_over: bool,
    /// The voters whose full disks make the leader refuse events.
    full_voters: Vec<String>,
    /// When the host was last seen to be ready.
    was_ready: Instant,
    notes: NoteWatch,
    /// How many saved notes have been added to the backlog, and how many have been sent from it.
    gathered_notes: u64,
    sent_notes: u64,
    /// `None` until the first `sent_notes` notes are in the log. After that, it holds that count and the
    /// number of a log record that follows those notes.
    logged_notes: Option<(u64, u64)>,
    /// When JetStream last responded, and any error since then.
    contact: Instant,
    last_error: Option<String>,
    /// A pending request for the number of the log's last record, which an idle leader sends to check the
    /// log. The second value is the lowest number that an intact log can return.
    probe: Option<(LocalBoxFuture<'a, Result<u64, Error>>, u64)>,
    backlog: Backlog,
    /// The unsent records that carry a large record of events. No other record is sent until they are.
    event_parts: VecDeque<Record>,
    downloads: Downloads,
    encoder: Encoder,
    /// The delay before the next epoch. It grows while no events reach the log.
    backoff: Backoff,
    /// Whether a record was rejected or got no response. If so, the leader must read the log to see what was
    /// written.
    is_lost: bool,
    end: Option<End>,
    /// Whether the stream is closed and was read to its end.
    has_all: bool,
    /// When the checkpoint was stored, and the bytes sent since.
    stored: (Instant, u64),
    /// Whether the checkpoint must be stored before the next commit.
    must_store: bool,
    /// The task that stores the checkpoint, and returns its last record.
    storing: Option<Storing>,
    /// The last record in the stored checkpoint.
    stored_log: u64,
    /// The time of the last tick, and the last record and commit at that time.
    ticked: (Instant, u64, Sequence),
    /// When to check next which NATS server leads the log.
    next_leader_check: Instant,
    /// The events of the last record.
    batch: Batch,
}

impl Node {
    /// Runs as the leader until another node takes over, or this node hands over.
    pub(super) async fn lead(
        &mut self,
        log: &Log,
        stream: &Stream,
        source: &mut Source,
        checkpoint: &mut NatsCheckpoint,
        notes: NoteWatch,
    ) -> Result<Next, Error> {
        let (term, now) = (checkpoint.term.clone().expect("the log names this node"), Instant::now());
        source.seek(checkpoint.next);
        source.resume_progress(checkpoint.positions.clone());
        // Don't resend the large states that were already replicated. This is also safe after the log was
        // rebuilt, because the standbys then get all states in a snapshot.
        checkpoint.large_states.iter().for_each(|(consumer, next)| source.skip_state(consumer, *next));
        if self.is_quorum() {
            source.hold(MAX_PENDING_EVENTS);
        }
        notes.save_whole_groups(term.voters.has_earlier_version());
        let mut leading = Leading {
            sent: (checkpoint.log, checkpoint.checksum),
            is_lost: checkpoint.is_interrupted,
            voters: Voters::new(self.own_name().to_owned(), checkpoint.instance, term.id, now),
            voters_record: Some(checkpoint.log),
            has_majority: false,
            next_voters: None,
            recent: (now, checkpoint.next),
            has_begun: false,
            is_serving: false,
            has_handed_over: false,
            full_voters: Vec::new(),
            was_ready: now,
            notes,
            gathered_notes: 0,
            sent_notes: 0,
            logged_notes: None,
            contact: now,
            last_error: None,
            probe: None,
            flights: VecDeque::new(),
            bytes: 0,
            memory: stream.memory().empty(Use::Replication),
            is_over_budget: false,
            backlog: Backlog::new(checkpoint.dead_letters),
            event_parts: VecDeque::new(),
            downloads: Downloads::default(),
            encoder: Encoder::default(),
            backoff: Backoff::new(MIN_TICK_INTERVAL, self.lease() / 10),
            end: None,
            has_all: false,
            stored: (now, 0),
            must_store: false,
            storing: None,
            stored_log: 0,
            ticked: (now, 0, 0),
            // Delay the first check after a failover, because the NATS servers may not have detected yet
            // which of their peers are down.
            next_leader_check: now
                + if term.ballot.epoch == 1 { Duration::ZERO } else { LEADER_CHECK_INTERVAL / 2 },
            batch: Batch::default(),
            term,
            node: self,
            log,
            stream,
            source,
            checkpoint,
        };
        let result = leading.run().await;
        let stored = leading.store().await;
        // When stopping, ignore a failure to store the checkpoint. Otherwise a full disk would prevent the
        // node from stopping.
        match leading.end {
            Some(End { then: Next::Stop, .. }) => Ok(Next::Stop),
            _ => result.and_then(|next| if next == Next::Stop { Ok(next) } else { stored.map(|()| next) }),
        }
    }
}

impl Leading<'_> {
    async fn run(&mut self) -> Result<Next, Error> {
        let mut asks = self.node.rpc.subscribe_asks().await?;
        let mut beats = self.node.rpc.subscribe_beats().await?;
        let mut acks = self.node.rpc.subscribe_acks().await?;
        let interval = self.node.lease() / 5;
        self.beat().await;
        loop {
            // Each event must fit into one NATS message. Set the limit in every iteration, because NATS may
            // restart with a different maximum message size.
            self.source.limit_event_size(self.max_message_bytes().saturating_sub(OVERHEAD_BYTES));
            self.refuse_events_without_room();
            if self.is_lost && !self.recover().await? {
                return Ok(self.after_end());
            }
            self.commit().await?;
            if self.hand_over().await {
                return Ok(self.after_end());
            }
            // Let the records in flight drain before moving the log's leadership to another NATS server, or
            // starting a new epoch.
            let has_parts = !self.event_parts.is_empty();
            let drains =
                !has_parts && (Instant::now() >= self.next_leader_check || self.next_voters.is_some());
            if drains && self.flights.is_empty() && !self.is_lost {
                self.use_quiet_moment(interval).await;
                continue;
            }
            if !drains && !has_parts {
                self.send_backlog().await?;
            }
            let may_send = !drains
                && !has_parts
                && self.has_room()
                && !self.has_all
                && (self.event_flights() < MAX_PARTIAL_RECORDS || self.has_full_record());
            let has_news = (self.ticked.1, self.ticked.2) != (self.checkpoint.log, self.stream.committed());
            let tick = self.ticked.0 + if has_news { MIN_TICK_INTERVAL } else { interval };
            let hands_over = self.end.is_some() && self.has_all;
            tokio::select! {
                response = first_response(&mut self.flights), if !self.is_lost => {
                    if self.handle_publish_ack(response) {
                        // Announce the handover record with a last heartbeat, so that the next leader reads
                        // it immediately.
                        self.beat_at(self.sent.0, self.sent.1).await;
                        return Ok(self.after_end());
                    }
                    // The commit depends on the standbys' acks, so notify them now instead of at the next
                    // tick.
                    if self.node.is_quorum() && self.term.voters.len() > 1 {
                        self.beat().await;
                    }
                }
                more = self.source.wait(), if may_send => {
                    if more? {
                        self.send_events().await?;
                    } else {
                        self.has_all = true;
                        self.gather()?;
                    }
                }
                () = std::future::ready(()), if has_parts && self.has_room() => self.send_event_part().await,
                Some(ack) = acks.next() => {
                    if Ack::decode(&ack.payload).is_some_and(|ack| !self.handle_ack(ack)) {
                        return Ok(self.after_end());
                    }
                }
                () = tokio::time::sleep_until(tick) => self.tick().await?,
                () = self.notes.wait(self.gathered_notes), if self.backlog.is_empty() && !self.has_all => {
                    self.gather()?;
                }
                stored = finished(&mut self.storing) => self.stored_log = stored?,
                is_intact = recovery::probed(&mut self.probe) => self.take_probe(is_intact),
                // An idle leader has no other way to notice that another node has taken over.
                Some(beat) = beats.next() => match self.node.rpc.read_beat(&beat) {
                    Some((_, Some(term), _)) if term.ballot > self.term.ballot => return Ok(self.after_end()),
                    Some((beat, None, _)) => self.is_lost |= beat.epoch > self.checkpoint.epoch(),
                    _ => {}
                },
                Some(ask) = asks.next() => self.respond(ask).await?,
                // Commands that arrive at the end of a handover stay queued until this node is a standby.
                command = self.node.commands.recv(), if !hands_over => match command {
                    Some(Command::Promote(_) | Command::Scrub) => {}
                    Some(Command::Stop(limit) | Command::Restart(limit)) => {
                        self.begin_end(None, limit, Next::Stop);
                    }
                    Some(Command::Leave(limit)) => {
                        self.node.handle_command(command);
                        self.begin_end(None, limit, Next::Open);
                    }
                    Some(Command::Resolve) | None => {
                        let stops = self.node.handle_command(command);
                        return Ok(if stops { Next::Stop } else { self.after_end() });
                    }
                },
            }
        }
    }

    /// Does the work that is only safe while no record is in flight.
    async fn use_quiet_moment(&mut self, timeout: Duration) {
        if Instant::now() < self.next_leader_check {
            return self.begin_epoch().await;
        }
        self.next_leader_check = Instant::now() + LEADER_CHECK_INTERVAL;
        if let Some(server) = self.node.cluster.nearest_server() {
            // The local NATS server shouldn't lead the log, or one machine failure would take down both the
            // pipeline's leader and the log's leader. If moving the leadership fails, the next check retries.
            let _ = tokio::time::timeout(timeout, self.log.keep_away_from(&server)).await;
        }
    }

    /// Sends one backlog record per turn, so that events keep flowing while a large state is sent.
    async fn send_backlog(&mut self) -> Result<(), Error> {
        self.backlog.refill(self.source, self.record_size())?;
        if self.has_room()
            && let Some(record) = self.backlog.take(self.source.next_sequence())
        {
            let message = self.encoder.record(&record);
            self.send(message, Content::Consumers(record), None).await;
        }
        let is_on_its_way = |flight: &Flight| matches!(flight.content, Content::Consumers(_));
        // Replacing an unconfirmed count would postpone its confirmation for as long as new notes arrive.
        if self.sent_notes < self.gathered_notes
            && self.logged_notes.is_none()
            && self.backlog.is_empty()
            && !self.flights.iter().any(is_on_its_way)
        {
            self.sent_notes = self.gathered_notes;
            self.logged_notes = Some((self.sent_notes, self.checkpoint.log));
            self.commit().await?;
        }
        Ok(())
    }

    fn max_message_bytes(&self) -> usize {
        self.node.cluster.client().max_payload()
    }

    /// Whether another record may be sent now. Nothing is sent before the epoch has begun, or after a
    /// handover.
    fn has_room(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        !self.is_lost
            && self.bytes < MAX_IN_FLIGHT_BYTES
            && self.flights.len() < if self.is_over_budget { 1 } else { MAX_IN_FLIGHT_RECORDS }
            && !matches!(last, Some(Content::Epoch(_) | Content::Handover))
    }

    /// Returns the maximum size of a record, in bytes.
    fn record_size(&self) -> usize {
        MAX_RECORD_BYTES.min(self.max_message_bytes() / 2)
    }

    async fn send_events(&mut self) -> Result<(), Error> {
        let size = self.record_size();
        self.source.read_whole(&mut self.batch, size)?;
        if self.batch.ends().is_empty() {
            return Ok(());
        }
        let (message, end) = (self.encoder.events(&self.batch), self.batch.end());
        let is_large_append = self.batch.ends().len() > 1 && self.batch.size().min(message.len()) > size;
        // A single event may have been accepted before NATS lowered its message size limit.
        if is_large_append || message.len() + OVERHEAD_BYTES / 2 > self.max_message_bytes() {
            self.event_parts = split_events(message.into(), end, size);
        } else {
            self.send(message, Content::Events(end), None).await;
        }
        if self.batch.size() > MAX_IN_FLIGHT_BYTES {
            // Free the buffers, which would otherwise keep this size.
            (self.batch, self.encoder) = Default::default();
        }
        Ok(())
    }

    async fn send_event_part(&mut self) {
        let Some(record) = self.event_parts.pop_front() else { return };
        let content = match record {
            Record::Events { first, .. } => Content::Events(first),
            _ => Content::EventPart,
        };
        let message = self.encoder.record(&record);
        self.send(message, content, None).await;
    }

    fn event_flights(&self) -> usize {
        self.flights.iter().filter(|flight| matches!(flight.content, Content::Events(_))).count()
    }

    /// Whether the next record would be full, assuming the same event size as in the previous record.
    fn has_full_record(&self) -> bool {
        let waiting = (self.source.limit() - self.source.next_sequence()).max(0) as usize;
        let (size, events) = (self.batch.size(), self.batch.ends().len().max(1));
        waiting.saturating_mul(size / events) >= self.record_size()
    }

    /// Sends a record. If a term is given, the record starts the next epoch.
    async fn send(&mut self, message: Bytes, content: Content, term: Option<&Term>) {
        let (bytes, epoch) = (message.len(), self.checkpoint.epoch() + u64::from(term.is_some()));
        let commit = Commit { next: self.stream.committed(), has_majority: self.has_majority };
        let stamp = Stamp::new(&message, epoch, self.sent.1, term)
            .of_generation(self.term.ballot.generation)
            .with_commit(self.node.is_quorum().then_some(commit));
        match self.log.append(message, &stamp, self.sent.0).await {
            Ok(response) => {
                self.sent = (self.sent.0 + 1, stamp.checksum());
                self.bytes += bytes;
                self.stored.1 += bytes as u64;
                self.flights.push_back(Flight { response, number: self.sent.0, bytes, stamp, content });
            }
            Err(error) => {
                if let Content::Consumers(record) = content {
                    let size = self.record_size();
                    self.backlog.put_back(record, size);
                }
                self.mark_lost(&error);
            }
        }
    }

    fn mark_lost(&mut self, error: &Error) {
        (self.is_lost, self.last_error) = (true, Some(error.to_string()));
    }

    /// Handles JetStream's response to the oldest record in flight. Returns whether this node has handed
    /// over.
    fn handle_publish_ack(&mut self, response: Result<PublishAck, PublishError>) -> bool {
        match response {
            Ok(accepted) => self.is_lost = accepted.sequence != self.checkpoint.log + 1,
            Err(error) => self.mark_lost(&Error::nats("write to the log", error)),
        }
        if self.is_lost {
            return false;
        }
        (self.contact, self.last_error) = (Instant::now(), None);
        let Flight { number, bytes, stamp, content, .. } = self.flights.pop_front().expect("it was answered");
        self.bytes -= bytes;
        match content {
            Content::Events(end) => {
                (self.checkpoint.log, self.checkpoint.checksum, self.checkpoint.next) =
                    (number, stamp.checksum(), end);
                self.backoff.reset();
            }
            Content::EventPart => {
                (self.checkpoint.log, self.checkpoint.checksum) = (number, stamp.checksum())
            }
            Content::Consumers(record) | Content::Epoch(record) => self.advance_past(&record, &stamp),
            // After becoming a standby, this node rereads the handover record, which tells it not to take the
            // lead again.
            Content::Handover => return true,
        }
        false
    }

    /// Moves past a record of this term that is in the log.
    fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        self.checkpoint.advance_past(record, stamp);
        if let Some(term) = stamp.term().filter(|term| term.voters != self.term.voters) {
            assert!(term.voters.len().abs_diff(self.term.voters.len()) <= 1, "voters change one at a time");
            (self.term, self.voters_record, self.next_voters) = (term, Some(self.checkpoint.log), None);
            // Store the new voters before committing anything more. After a restart, the node must know which
            // voters acknowledged its events.
            self.must_store = true;
        }
    }

    /// Adds the consumers' progress and saved states to the backlog.
    fn gather(&mut self) -> Result<(), Error> {
        self.gathered_notes = self.notes.saved();
        let size = self.record_size();
        self.backlog.gather(self.source, size, self.node.cluster.settings().keep)
    }

    /// Sends a heartbeat, gathers the consumers' progress, and checks the other replicas.
    async fn tick(&mut self) -> Result<(), Error> {
        self.ticked = (Instant::now(), self.checkpoint.log, self.stream.committed());
        // Gather only when the backlog is empty. Until then, the source keeps just the latest state and
        // position of each consumer, which bounds memory use.
        if self.backlog.is_empty() && !self.has_all {
            self.gather()?;
        }
        if self.probe.is_none() && !self.is_lost && self.contact.elapsed() >= self.node.lease() / 2 {
            self.probe = Some((self.log.probe().boxed_local(), self.checkpoint.log));
        }
        self.downloads.forget_old();
        self.memory.resize(self.bytes + self.backlog.bytes() + self.downloads.bytes());
        let account = self.memory.account();
        self.is_over_budget = account.used(Use::Replication) > account.share(Use::Replication);
        self.node.check_room();
        self.check_fitness();
        self.check_voters();
        self.publish_status();
        self.beat().await;
        self.store_if_due();
        Ok(())
    }

    /// Stores the checkpoint now.
    async fn store(&mut self) -> Result<(), Error> {
        if self.storing.is_some() {
            finished(&mut self.storing).await?;
        }
        self.checkpoint.write(self.node.directory())?;
        (self.must_store, self.stored_log) = (false, self.checkpoint.log);
        Ok(())
    }

    fn store_if_due(&mut self) {
        // Also store the checkpoint once a quarter of the log's retention has been written. After a crash,
        // the log must still hold all records since the stored checkpoint.
        let (time, bytes) = self.stored;
        let is_due = time.elapsed() >= CHECKPOINT_INTERVAL && bytes > 0
            || bytes > self.node.cluster.settings().keep / 4;
        if is_due {
            self.begin_storing();
        }
    }

    /// Stores the checkpoint on another thread, because syncing it to a busy disk would delay all commits.
    fn begin_storing(&mut self) {
        if self.storing.is_none() {
            self.stored = (Instant::now(), self.bytes as u64);
            let (checkpoint, directory) = (self.checkpoint.clone(), self.node.directory().to_owned());
            self.storing = Some(tokio::task::spawn_blocking(move || {
                checkpoint.write(&directory).map(|()| checkpoint.log)
            }));
        }
    }
}

/// Waits until the checkpoint is stored, and returns its last record.
async fn finished(storing: &mut Option<Storing>) -> Result<u64, Error> {
    let Some(task) = storing else { return std::future::pending().await };
    let result = task.await;
    *storing = None;
    result.map_err(|error| Error::Thread(error.into()))?
}

/// Waits for JetStream's response to the oldest record in flight.
async fn first_response(flights: &mut VecDeque<Flight>) -> Result<PublishAck, PublishError> {
    match flights.front_mut() {
        Some(flight) => flight.response.as_mut().await,
        None => std::future::pending().await,
    }
}
