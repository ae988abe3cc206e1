//! A node that leads: it writes the events of its stream to the log.
//!
//! Records are sent without waiting for responses. Each names its predecessor, so after a lost record none of
//! the later ones counts. The leader then reads back what the log has, and begins a new epoch.
//!
//! | module | purpose |
//! |---|---|
//! | `commit` | when events are committed, and when the leader must stop accepting them |
//! | `recovery` | reads the log back after a lost record |
//! | `requests` | responds to standbys |
//! | `handover` | steps down |

mod commit;
mod handover;
mod recovery;
mod requests;

use std::collections::VecDeque;
use std::time::Duration;

use async_nats::Subscriber;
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
use super::record::{Encoder, Record, split_events};
use super::rpc::{Ack, Heartbeat};
use super::snapshot::Downloads;
use super::stamp::{Commit, Mark, Stamp};
use super::voters::Voters;
use crate::Error;
use crate::replication::Command;
use crate::replication::backlog::Backlog;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::Term;
use crate::replication::consumers::Update;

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

/// How many events may wait for the log under [`Quorum`](crate::replication::Consistency::Quorum) before
/// publishers block.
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

impl Content {
    /// Returns what the backlog must send again if this record is lost.
    fn into_update(self) -> Option<Update> {
        if let Self::Consumers(record) = self { record.into_update() } else { None }
    }
}

/// A periodic sample of the log's end. A replica that has reached it counts as caught up.
struct Sample {
    at: Instant,
    /// The sequence after the log's last event.
    next: Sequence,
}

#[derive(Clone, Copy)]
struct LoggedNotes {
    count: u64,
    /// The number of a record that follows those notes.
    record: u64,
}

/// A request for the number of the log's last record, with which an idle leader checks the log.
struct Probe<'a> {
    last: LocalBoxFuture<'a, Result<u64, Error>>,
    /// The lowest number that an intact log can return.
    known: u64,
}

/// When the leader last ticked, and its last record and commit at that time.
struct Tick {
    at: Instant,
    log: u64,
    committed: Sequence,
}

/// The messages from the other replicas.
struct Inboxes {
    asks: Subscriber,
    beats: Subscriber,
    acks: Subscriber,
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

/// What a leader may send at the moment.
enum Phase {
    /// The backlog and new events.
    Open,
    /// Only the remaining chunks of a large record of events. No other record may come between them.
    Chunks,
    /// Nothing, because a job waits until no record is in flight or lost.
    Draining,
    /// Nothing is in flight or lost, so the waiting job can run.
    Drained,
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
    /// The last record that was sent.
    sent: Mark,
    /// The term as recorded in the log.
    term: Term,
    voters: Voters,
    /// The number of the record that names the current voters, until a majority has stored it.
    voters_record: Option<u64>,
    /// The voters planned for the next epoch.
    next_voters: Option<Roster>,
    /// Whether a majority has caught up with this term.
    has_majority: bool,
    recent: Sample,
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
    /// Set once the first `sent_notes` notes are in the log, until they are confirmed.
    logged_notes: Option<LoggedNotes>,
    /// When JetStream last responded, and any error since then.
    contact: Instant,
    last_error: Option<String>,
    probe: Option<Probe<'a>>,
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
    stored_at: Instant,
    unstored_bytes: u64,
    /// Whether the checkpoint must be stored before the next commit.
    must_store: bool,
    /// The task that stores the checkpoint, and returns its last record.
    storing: Option<Storing>,
    /// The last record in the stored checkpoint.
    stored_log: u64,
    ticked: Tick,
    /// When to check next which NATS server leads the log.
    next_leader_check: Instant,
    /// The events of the last record.
    batch: Batch,
}

impl Node {
    /// Runs as the leader until another node takes over, or this node hands over or stops. Then stores the
    /// checkpoint, and returns whether to reopen the stream or to stop.
    pub(super) async fn lead(
        &mut self,
        log: &Log,
        stream: &Stream,
        source: &mut Source,
        checkpoint: &mut NatsCheckpoint,
        notes: NoteWatch,
    ) -> Result<Next, Error> {
        let mut leading = Leading::new(self, log, stream, source, checkpoint, notes);
        let result = leading.run().await;
        let stored = leading.store().await;
        // When stopping, ignore errors, such as a failure to store the checkpoint. Otherwise a full disk
        // would prevent the node from stopping.
        if leading.after_end() == Next::Stop || matches!(result, Ok(Next::Stop)) {
            return Ok(Next::Stop);
        }
        let next = result?;
        stored?;
        Ok(next)
    }
}

impl<'a> Leading<'a> {
    /// Creates the leader's state, and makes `source` continue with the first event that the log lacks.
    fn new(
        node: &'a mut Node,
        log: &'a Log,
        stream: &'a Stream,
        source: &'a mut Source,
        checkpoint: &'a mut NatsCheckpoint,
        notes: NoteWatch,
    ) -> Self {
        let term = checkpoint.term.clone().expect("the log names this node");
        let now = Instant::now();
        source.seek(checkpoint.next);
        source.resume_progress(checkpoint.positions.clone());
        // Don't resend the large states that were already replicated. This is also safe after the log was
        // rebuilt, because the standbys then get all states in a snapshot.
        for (consumer, next) in &checkpoint.large_states {
            source.skip_state(consumer, *next);
        }
        if node.is_quorum() {
            source.hold(MAX_PENDING_EVENTS);
        }
        notes.save_whole_groups(term.voters.has_earlier_version());
        // Delay the first check after a failover, because the NATS servers may not have detected yet which of
        // their peers are down.
        let is_first_epoch = term.ballot.epoch == 1;
        let leader_check_delay = if is_first_epoch { Duration::ZERO } else { LEADER_CHECK_INTERVAL / 2 };
        Self {
            sent: checkpoint.mark(),
            is_lost: checkpoint.is_interrupted,
            voters: Voters::new(node.own_name().to_owned(), checkpoint.instance, term.id, now),
            voters_record: Some(checkpoint.log),
            has_majority: false,
            next_voters: None,
            recent: Sample { at: now, next: checkpoint.next },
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
            backoff: Backoff::new(MIN_TICK_INTERVAL, node.lease() / 10),
            end: None,
            has_all: false,
            stored_at: now,
            unstored_bytes: 0,
            must_store: false,
            storing: None,
            stored_log: 0,
            ticked: Tick { at: now, log: 0, committed: 0 },
            next_leader_check: now + leader_check_delay,
            batch: Batch::default(),
            term,
            node,
            log,
            stream,
            source,
            checkpoint,
        }
    }

    /// Sends records and commits events until the leadership ends. Returns whether the node then reopens the
    /// stream or stops.
    async fn run(&mut self) -> Result<Next, Error> {
        let mut inboxes = Inboxes {
            asks: self.node.rpc.subscribe_asks().await?,
            beats: self.node.rpc.subscribe_beats().await?,
            acks: self.node.rpc.subscribe_acks().await?,
        };
        self.beat().await;
        loop {
            // Each event must fit into one NATS message. Set the limit in every iteration, because NATS may
            // restart with a different maximum message size.
            self.source.limit_event_size(self.max_message_bytes().saturating_sub(OVERHEAD_BYTES));
            self.refuse_events_without_room();
            if self.is_lost {
                let still_leads = self.recover().await?;
                if !still_leads {
                    return Ok(self.after_end());
                }
            }
            self.commit().await?;
            let must_step_down_now = self.hand_over().await;
            if must_step_down_now {
                return Ok(self.after_end());
            }
            if let Some(next) = self.take_step(&mut inboxes).await? {
                return Ok(next);
            }
        }
    }

    /// Does the next piece of work that the current phase allows. If that ends the leadership, returns what
    /// this node does next.
    async fn take_step(&mut self, inboxes: &mut Inboxes) -> Result<Option<Next>, Error> {
        let may_send_events = match self.phase() {
            Phase::Open => {
                // Send only one record per step, so that events keep flowing while a large state is sent.
                self.send_backlog_record().await?;
                self.commit_gathered_notes().await?;
                self.may_send_events()
            }
            Phase::Chunks | Phase::Draining => false,
            Phase::Drained => {
                self.run_waiting_job().await;
                return Ok(None);
            }
        };
        self.handle_next(inboxes, may_send_events).await
    }

    /// Returns what this leader may send now.
    fn phase(&self) -> Phase {
        if !self.event_parts.is_empty() {
            return Phase::Chunks;
        }
        // Two jobs are safe only while no record is in flight: moving the log's leadership to another NATS
        // server, and changing the voters.
        let is_job_waiting = self.is_leader_check_due() || self.next_voters.is_some();
        if !is_job_waiting {
            return Phase::Open;
        }
        if self.flights.is_empty() && !self.is_lost { Phase::Drained } else { Phase::Draining }
    }

    /// Whether it is time to check which NATS server leads the log.
    fn is_leader_check_due(&self) -> bool {
        Instant::now() >= self.next_leader_check
    }

    /// Whether a record of events may be sent now. Once `MAX_PARTIAL_RECORDS` are in flight, it must be full.
    fn may_send_events(&self) -> bool {
        let is_stream_exhausted = self.has_all;
        self.has_room()
            && !is_stream_exhausted
            && (self.event_flights() < MAX_PARTIAL_RECORDS || self.has_full_record())
    }

    fn beat_interval(&self) -> Duration {
        self.node.lease() / 5
    }

    /// Waits for one thing to do, and does it. If that ends the leadership, returns what this node does next.
    /// `may_send` says whether new events may be sent to the log now.
    async fn handle_next(&mut self, inboxes: &mut Inboxes, may_send: bool) -> Result<Option<Next>, Error> {
        let next_tick = self.next_tick();
        let may_send_chunk = !self.event_parts.is_empty() && self.has_room();
        // Commands that arrive at the end of a handover stay queued until this node is a standby.
        let is_handover_ending = self.end.is_some() && self.has_all;
        tokio::select! {
            response = first_response(&mut self.flights), if !self.is_lost => {
                return Ok(self.handle_publish_ack(response).await);
            }
            has_events = self.source.wait(), if may_send => {
                if has_events? {
                    self.send_events().await?;
                } else {
                    // The stream is closed, and was read to its end.
                    self.has_all = true;
                    self.gather()?;
                }
            }
            () = std::future::ready(()), if may_send_chunk => self.send_event_part().await,
            Some(ack) = inboxes.acks.next() => return Ok(self.handle_standby_ack(&ack)),
            () = tokio::time::sleep_until(next_tick) => self.tick().await?,
            () = self.notes.wait(self.gathered_notes), if self.may_gather() => self.gather()?,
            stored = finished(&mut self.storing) => self.stored_log = stored?,
            is_intact = recovery::probed(&mut self.probe) => self.take_probe(is_intact),
            Some(beat) = inboxes.beats.next() => return Ok(self.handle_beat(&beat)),
            Some(ask) = inboxes.asks.next() => self.respond(ask).await?,
            command = self.node.commands.recv(), if !is_handover_ending => {
                return Ok(self.handle_command(command));
            }
        }
        Ok(None)
    }

    /// Returns when the next tick is due. That is sooner if there is a new record or commit to announce.
    fn next_tick(&self) -> Instant {
        let has_news =
            self.ticked.log != self.checkpoint.log || self.ticked.committed != self.stream.committed();
        let interval = if has_news { MIN_TICK_INTERVAL } else { self.beat_interval() };
        self.ticked.at + interval
    }

    /// Handles a standby's ack. If it reveals a later term, this node must step down, and the result says
    /// what it does next.
    fn handle_standby_ack(&mut self, message: &async_nats::Message) -> Option<Next> {
        let reveals_later_term = Ack::decode(&message.payload).is_some_and(|ack| !self.handle_ack(ack));
        if reveals_later_term { Some(self.after_end()) } else { None }
    }

    /// Handles a leader's heartbeat. If it comes from a later term, this node must step down, and the result
    /// says what it does next. An idle leader has no other way to notice that another node has taken over.
    fn handle_beat(&mut self, message: &async_nats::Message) -> Option<Next> {
        let Heartbeat { beat, term, .. } = self.node.rpc.read_beat(message)?;
        match term {
            Some(term) if term.ballot > self.term.ballot => return Some(self.after_end()),
            Some(_) => {}
            // A leader of an earlier version sends no term, so only the log can show who leads.
            None => self.is_lost |= beat.epoch > self.checkpoint.epoch(),
        }
        None
    }

    /// Handles a command. If that ends the leadership at once, returns what this node does next. `command` is
    /// `None` if the channel is closed.
    fn handle_command(&mut self, command: Option<Command>) -> Option<Next> {
        let Some(command) = command else { return Some(Next::Stop) };
        // No command names the leader that takes over.
        let successor = None;
        match command {
            Command::Promote(_) | Command::Scrub => {}
            Command::Stop(limit) | Command::Restart(limit) => self.begin_end(successor, limit, Next::Stop),
            Command::Leave(limit) => {
                // The node remembers the request, while this leader begins to step down.
                self.node.handle_command(Some(command));
                self.begin_end(successor, limit, Next::Open);
            }
            Command::Resolve(_) => {
                // The node remembers the request, and this leader steps down at once.
                self.node.handle_command(Some(command));
                return Some(self.after_end());
            }
        }
        None
    }

    /// Runs the job that has waited until no record is in flight: the check of which NATS server leads the
    /// log if that is due, and otherwise the change of the voters.
    async fn run_waiting_job(&mut self) {
        if self.is_leader_check_due() {
            self.keep_log_leader_away().await;
        } else {
            // A change of the voters takes a new epoch.
            self.begin_epoch().await;
        }
    }

    /// Moves the log's leadership away from the local NATS server. Otherwise, one machine failure would take
    /// down both the pipeline's leader and the log's leader.
    async fn keep_log_leader_away(&mut self) {
        let timeout = self.beat_interval();
        self.next_leader_check = Instant::now() + LEADER_CHECK_INTERVAL;
        if let Some(server) = self.node.cluster.nearest_server() {
            // If this fails, the next check retries.
            let _ = tokio::time::timeout(timeout, self.log.keep_away_from(&server)).await;
        }
    }

    /// Sends the backlog's next record, if it has one and a record may be sent now.
    async fn send_backlog_record(&mut self) -> Result<(), Error> {
        self.backlog.refill(self.source, self.record_size())?;
        if self.has_room()
            && let Some(update) = self.backlog.take(self.source.next_sequence())
        {
            let record = Record::from(update);
            let message = self.encoder.record(&record);
            self.send(message, Content::Consumers(record), None).await;
        }
        Ok(())
    }

    /// Once the notes that were added to the backlog have all reached the log, tries to commit them.
    async fn commit_gathered_notes(&mut self) -> Result<(), Error> {
        if self.logged_notes.is_some() {
            // Earlier notes still wait for their commit. Adding to them would postpone it for as long as new
            // notes arrive.
            return Ok(());
        }
        let count = self.gathered_notes;
        let has_new_notes = count > self.sent_notes;
        if has_new_notes && self.is_backlog_in_log() {
            self.sent_notes = count;
            self.logged_notes = Some(LoggedNotes { count, record: self.checkpoint.log });
            self.commit().await?;
        }
        Ok(())
    }

    /// Whether all records of the backlog have been sent, and none of them is still in flight.
    fn is_backlog_in_log(&self) -> bool {
        self.backlog.is_empty()
            && !self.flights.iter().any(|flight| matches!(flight.content, Content::Consumers(_)))
    }

    fn max_message_bytes(&self) -> usize {
        self.node.cluster.client().max_payload()
    }

    /// Whether another record may be sent now. Apart from the limits on what is in flight, nothing is sent
    /// after a lost record, or while the first record of an epoch or a handover record is in flight.
    fn has_room(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        let max_records = if self.is_over_budget { 1 } else { MAX_IN_FLIGHT_RECORDS };
        !self.is_lost
            && self.bytes < MAX_IN_FLIGHT_BYTES
            && self.flights.len() < max_records
            && !matches!(last, Some(Content::Epoch(_) | Content::Handover))
    }

    /// Returns the maximum size of a record, in bytes.
    fn record_size(&self) -> usize {
        MAX_RECORD_BYTES.min(self.max_message_bytes() / 2)
    }

    /// Sends the next events as one record. If they are too large for that, this only queues their chunks.
    async fn send_events(&mut self) -> Result<(), Error> {
        let record_size = self.record_size();
        self.source.read_whole(&mut self.batch, record_size)?;
        if self.batch.ends().is_empty() {
            return Ok(());
        }
        let message = self.encoder.events(&self.batch);
        let end = self.batch.end();
        if self.must_split_batch(message.len(), record_size) {
            self.event_parts = split_events(message.into(), end, record_size);
        } else {
            self.send(message, Content::Events(end), None).await;
        }
        if self.batch.size() > MAX_IN_FLIGHT_BYTES {
            // Free the buffers, which would otherwise keep this size.
            self.batch = Batch::default();
            self.encoder = Encoder::default();
        }
        Ok(())
    }

    /// Whether the batch, which is encoded in `message_bytes`, must be sent in chunks.
    fn must_split_batch(&self, message_bytes: usize, record_size: usize) -> bool {
        let has_several_events = self.batch.ends().len() > 1;
        // A batch that is too large may still fit once it is compressed.
        let exceeds_record_size = self.batch.size() > record_size && message_bytes > record_size;
        // Several events exceed the size only in a conditional append, which is always read whole.
        if has_several_events && exceeds_record_size {
            return true;
        }
        // A single event is split only if it doesn't fit into a NATS message. That happens if NATS has
        // lowered its limit since the event was accepted.
        let room_for_nats_headers = OVERHEAD_BYTES / 2;
        message_bytes + room_for_nats_headers > self.max_message_bytes()
    }

    /// Sends the next queued record of a batch of events that was too large for one record.
    async fn send_event_part(&mut self) {
        let Some(record) = self.event_parts.pop_front() else { return };
        let content = match record {
            // The last record has no events of its own, and its `first` is the sequence after the batch.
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
        let waiting_events = (self.source.limit() - self.source.next_sequence()).max(0) as usize;
        let bytes_per_event = self.batch.size() / self.batch.ends().len().max(1);
        waiting_events.saturating_mul(bytes_per_event) >= self.record_size()
    }

    /// Sends a record. If a term is given, the record starts the next epoch.
    async fn send(&mut self, message: Bytes, content: Content, term: Option<&Term>) {
        let bytes = message.len();
        let epoch = self.checkpoint.epoch() + u64::from(term.is_some());
        let commit = Commit { next: self.stream.committed(), has_majority: self.has_majority };
        let stamp = Stamp::new(&message, epoch, self.sent.checksum, term)
            .of_generation(self.term.ballot.generation)
            .with_commit(self.node.is_quorum().then_some(commit));
        match self.log.append(message, &stamp, self.sent.number).await {
            Ok(response) => {
                self.sent = Mark { number: self.sent.number + 1, checksum: stamp.checksum() };
                self.bytes += bytes;
                self.unstored_bytes += bytes as u64;
                self.flights.push_back(Flight { response, number: self.sent.number, bytes, stamp, content });
            }
            Err(error) => {
                if let Some(update) = content.into_update() {
                    let size = self.record_size();
                    self.backlog.put_back(update, size);
                }
                self.mark_lost(&error);
            }
        }
    }

    /// Records that a record may not have reached the log. The leader sends no more until it has read the log
    /// back.
    fn mark_lost(&mut self, error: &Error) {
        self.is_lost = true;
        self.last_error = Some(error.to_string());
    }

    /// Handles JetStream's response to the oldest record in flight. The record counts as lost unless it was
    /// stored under the expected number. A stored handover record ends the leadership, and the result then
    /// says what this node does next.
    async fn handle_publish_ack(&mut self, response: Result<PublishAck, PublishError>) -> Option<Next> {
        let is_handover = matches!(self.flights.front(), Some(Flight { content: Content::Handover, .. }));
        match response {
            Ok(accepted) if accepted.sequence == self.checkpoint.log + 1 => self.finish_oldest_flight(),
            Ok(_) => self.is_lost = true,
            Err(error) => self.mark_lost(&Error::nats("write to the log", error)),
        }
        if is_handover && !self.is_lost {
            // Announce the record with a last heartbeat, so that the next leader reads it immediately.
            self.beat_at(self.sent).await;
            return Some(self.after_end());
        }
        // The commit depends on the standbys' acks, so notify them now instead of at the next tick.
        if self.node.is_quorum() && self.term.voters.len() > 1 {
            self.beat().await;
        }
        None
    }

    /// Removes the oldest record in flight, which JetStream has stored, and advances the checkpoint past it
    /// unless it is the handover record.
    fn finish_oldest_flight(&mut self) {
        self.contact = Instant::now();
        self.last_error = None;
        let Flight { number, bytes, stamp, content, .. } = self.flights.pop_front().expect("it was answered");
        self.bytes -= bytes;
        match content {
            Content::Events(end) => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
                self.checkpoint.next = end;
                self.backoff.reset();
            }
            Content::EventPart => {
                self.checkpoint.log = number;
                self.checkpoint.checksum = stamp.checksum();
            }
            Content::Consumers(record) | Content::Epoch(record) => self.advance_past(&record, &stamp),
            // After becoming a standby, this node rereads the handover record, which tells it not to take the
            // lead again.
            Content::Handover => {}
        }
    }

    /// Advances the checkpoint past a record of this term that has reached the log. If the record names other
    /// voters, they take effect now.
    fn advance_past(&mut self, record: &Record, stamp: &Stamp) {
        self.checkpoint.advance_past(record, stamp);
        if let Some(term) = stamp.term().filter(|term| term.voters != self.term.voters) {
            assert!(term.voters.len().abs_diff(self.term.voters.len()) <= 1, "voters change one at a time");
            self.term = term;
            self.voters_record = Some(self.checkpoint.log);
            self.next_voters = None;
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

    /// Whether the consumers' progress may be added to the backlog now.
    fn may_gather(&self) -> bool {
        // The progress is gathered for the last time when the closed stream has been read to its end.
        let is_stream_exhausted = self.has_all;
        // Until the backlog is empty, the source keeps just the latest state and position of each consumer,
        // which bounds memory use.
        self.backlog.is_empty() && !is_stream_exhausted
    }

    /// Does the leader's periodic work, which includes its heartbeat.
    async fn tick(&mut self) -> Result<(), Error> {
        self.ticked =
            Tick { at: Instant::now(), log: self.checkpoint.log, committed: self.stream.committed() };
        if self.may_gather() {
            self.gather()?;
        }
        self.probe_silent_log();
        self.downloads.forget_old();
        self.account_for_memory();
        self.node.check_room();
        self.check_fitness();
        self.check_voters();
        self.publish_status();
        self.beat().await;
        self.store_if_due();
        Ok(())
    }

    /// Begins to check that the log is intact, if JetStream has sent no response for half a lease.
    fn probe_silent_log(&mut self) {
        if self.probe.is_none() && !self.is_lost && self.contact.elapsed() >= self.node.lease() / 2 {
            self.probe = Some(Probe { last: self.log.probe().boxed_local(), known: self.checkpoint.log });
        }
    }

    /// Counts this leader's buffers against the memory budget, and notes if replication exceeds its share.
    fn account_for_memory(&mut self) {
        self.memory.resize(self.bytes + self.backlog.bytes() + self.downloads.bytes());
        let account = self.memory.account();
        self.is_over_budget = account.used(Use::Replication) > account.share(Use::Replication);
    }

    /// Stores the checkpoint now.
    async fn store(&mut self) -> Result<(), Error> {
        if self.storing.is_some() {
            finished(&mut self.storing).await?;
        }
        self.checkpoint.write(self.node.directory())?;
        self.must_store = false;
        self.stored_log = self.checkpoint.log;
        Ok(())
    }

    fn store_if_due(&mut self) {
        let is_due_by_time = self.stored_at.elapsed() >= CHECKPOINT_INTERVAL && self.unstored_bytes > 0;
        // After a crash, the log must still hold all records since the stored checkpoint. So don't wait for
        // the interval once a quarter of the log's retention has been written.
        if is_due_by_time || self.unstored_bytes > self.node.cluster.settings().keep / 4 {
            self.begin_storing();
        }
    }

    /// Stores the checkpoint on another thread, because syncing it to a busy disk would delay all commits.
    fn begin_storing(&mut self) {
        if self.storing.is_none() {
            self.stored_at = Instant::now();
            // The checkpoint doesn't cover the records in flight, so they still count as unstored.
            let bytes_in_flight = self.bytes as u64;
            self.unstored_bytes = bytes_in_flight;
            let checkpoint = self.checkpoint.clone();
            let directory = self.node.directory().to_owned();
            self.storing = Some(tokio::task::spawn_blocking(move || {
                checkpoint.write(&directory).map(|()| checkpoint.log)
            }));
        }
    }
}

/// Waits for the task that stores the checkpoint, and returns the number of the last record that the stored
/// checkpoint covers. Never returns if there is no such task.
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
