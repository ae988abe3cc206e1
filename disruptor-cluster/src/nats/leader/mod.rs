//! A node that leads: it writes the events of its stream to the log.
//!
//! Records are sent without waiting for responses. Each names its predecessor, so after a lost record none of
//! the later ones counts. The leader then reads back what the log has, and begins a new epoch.
//!
//! The *log* is the stream's copy in JetStream, and a *record* is one of its messages. A *term* is one node's
//! time as the leader, and has one or more *epochs*. The *backlog* has the unsent updates of the consumers:
//! their positions, states and notes. The *checkpoint* is the replication state that survives a restart.
//!
//! | module | purpose |
//! |---|---|
//! | `steps` | the loop: what the leader may do next, and what it waits for |
//! | `events` | sends the stream's events |
//! | `consumers` | sends the consumers' progress, states and notes |
//! | `flights` | sends a record, and follows it until JetStream responds |
//! | `tick` | the periodic work |
//! | `storing` | stores the checkpoint |
//! | `commit` | when events are committed, and when the leader must stop accepting them |
//! | `recovery` | reads the log back after a lost record |
//! | `requests` | responds to standbys |
//! | `handover` | steps down |

mod commit;
mod consumers;
mod events;
mod flights;
mod handover;
mod recovery;
mod requests;
mod steps;
mod storing;
mod tick;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::replica::{Batch, NoteWatch, Source};
use disruptor_engine::supervise::Backoff;
use disruptor_engine::{Sequence, Stream};
use futures_util::future::LocalBoxFuture;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::lease::Lease;
use super::log::{Log, PendingAck};
use super::node::{Next, Node};
use super::record::{Encoder, Record};
use super::snapshot::Downloads;
use super::stamp::{Mark, Stamp};
use super::voters::Voters;
use crate::Error;
use crate::replication::backlog::Backlog;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::Term;
use crate::replication::consumers::{ID_NOTE_PREFIX, Update, is_group_or_awaited_note};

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
const LOG_LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A record that was sent but not yet acknowledged by JetStream.
struct Flight {
    response: PendingAck,
    sent_at: Instant,
    number: u64,
    bytes: usize,
    stamp: Stamp,
    content: Content,
}

enum Content {
    /// Events below this sequence.
    Events(Sequence),
    /// A chunk of a large record of events.
    EventChunk,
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
    request: LocalBoxFuture<'a, Result<u64, Error>>,
    /// The lowest number that an intact log can return.
    last_known_record: u64,
}

/// When the leader last ticked, and its last record and commit at that time.
struct Tick {
    at: Instant,
    last_record: u64,
    committed: Sequence,
}

type Storing = JoinHandle<Result<u64, Error>>;

/// A step-down in progress.
struct StepDown {
    /// The next leader, if one was named.
    successor: Option<String>,
    /// When the leader stops waiting for the remaining events to be committed.
    deadline: Instant,
    then: Next,
}

/// A leader's state.
struct Leading<'a> {
    node: &'a mut Node,
    log: &'a Log,
    stream: &'a Stream,
    source: &'a mut Source,
    checkpoint: &'a mut NatsCheckpoint,
    lease: Arc<Lease>,
    flights: VecDeque<Flight>,
    bytes_in_flight: usize,
    /// The memory of the flights, the backlog and the downloads at the last tick.
    memory: Reservation,
    /// Whether replication exceeds its share of the memory budget. If so, only one record is in flight.
    is_over_budget: bool,
    /// The last record that was sent.
    last_sent: Mark,
    /// The term as recorded in the log.
    term: Term,
    voters: Voters,
    /// The number of the record that names the current voters, until a majority has stored it.
    pending_voters_record: Option<u64>,
    /// The voters planned for the next epoch.
    planned_voters: Option<Roster>,
    /// Whether a majority has caught up with this term.
    has_majority: bool,
    log_end_sample: Sample,
    /// Whether the host was told to lead, and whether events are being accepted.
    has_begun_serving: bool,
    is_serving: bool,
    has_handed_over: bool,
    /// The voters whose full disks make the leader refuse events.
    full_voters: Vec<String>,
    /// When the host was last seen to be ready.
    last_ready_at: Instant,
    notes: NoteWatch,
    /// How many saved notes have been added to the backlog so far, and how many of them are in the log.
    gathered_note_count: u64,
    logged_note_count: u64,
    /// Set once the first `logged_note_count` notes are in the log, until they are confirmed.
    uncommitted_notes: Option<LoggedNotes>,
    /// When JetStream last responded, and any error since then.
    jetstream_responded_at: Instant,
    last_error: Option<String>,
    probe: Option<Probe<'a>>,
    backlog: Backlog,
    /// The unsent records that carry a large record of events. No other record is sent until they are.
    unsent_chunks: VecDeque<Record>,
    downloads: Downloads,
    encoder: Encoder,
    /// The delay before the next epoch. It grows while no events reach the log.
    backoff: Backoff,
    /// Whether the leader is unsure what the log has, usually because a record was rejected or got no
    /// response.
    must_read_log_back: bool,
    step_down: Option<StepDown>,
    /// Whether the stream is closed and was read to its end.
    is_stream_exhausted: bool,
    last_background_store_at: Instant,
    /// The bytes sent that the last background store of the checkpoint doesn't cover.
    unstored_bytes: u64,
    /// Whether the checkpoint must be stored before the next commit.
    must_store_checkpoint: bool,
    /// The task that stores the checkpoint, and returns its last record.
    storing: Option<Storing>,
    /// The last record in the stored checkpoint.
    stored_checkpoint_record: u64,
    last_tick: Tick,
    /// When to check next which NATS server leads the log.
    next_log_leader_check: Instant,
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
        leading.announce_consumers();
        let run_result = leading.run().await;
        leading.lease.give_up();
        let store_result = leading.store_checkpoint().await;
        let steps_down_to_stop = leading.next_after_step_down() == Next::Stop;
        if steps_down_to_stop || matches!(run_result, Ok(Next::Stop)) {
            // Ignore an error in either result. Otherwise a full disk, on which the checkpoint can't be
            // stored, would keep the node from stopping.
            return Ok(Next::Stop);
        }
        let next = run_result?;
        store_result?;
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
        // Send only the consumers' progress beyond the positions that the log already has.
        source.resume_progress(checkpoint.positions.clone());
        // Don't resend the consumers' large saved states that were already replicated. A log that was rebuilt
        // may lack them, but the standbys then get all states in a snapshot.
        for (consumer, next) in &checkpoint.large_states {
            // Resend groups and notes at any size. The former leader may have changed one without a commit,
            // and only this leader's state undoes that. Notes of ids are exempt, because they have only the
            // ids of committed events.
            let must_be_resent = is_group_or_awaited_note(consumer) && !consumer.starts_with(ID_NOTE_PREFIX);
            if !must_be_resent {
                source.skip_state(consumer, *next);
            }
        }
        if node.is_quorum() {
            // Block the publishers while too many events wait for their commit.
            source.hold(MAX_PENDING_EVENTS);
        }
        // A consumer group normally saves just the changes to its state. A voter on an earlier release
        // ignores such changes, so if there is one, make the groups save their whole states.
        notes.save_whole_groups(term.voters.has_earlier_version());
        // The leader regularly checks which NATS server leads the log. Any term but the first may follow a
        // server's failure, which the other NATS servers may not have noticed yet. So delay the first check
        // then.
        let is_first_term = term.ballot.epoch == 1;
        let first_check_delay = if is_first_term { Duration::ZERO } else { LOG_LEADER_CHECK_INTERVAL / 2 };
        let lease = Arc::new(Lease::new(checkpoint.last_record, node.lease()));
        node.cluster.leases.register(&node.name, node.id, &lease);
        Self {
            lease,
            last_sent: checkpoint.mark(),
            // If a late record from an old epoch has interrupted the log, replicas skip all further records
            // until a new epoch begins. The leader begins one when it reads the log back.
            must_read_log_back: checkpoint.is_interrupted,
            voters: Voters::new(node.own_name().to_owned(), checkpoint.instance, term.id, now),
            // Make the next change of the voters wait until a majority has stored the log up to this record.
            pending_voters_record: Some(checkpoint.last_record),
            has_majority: false,
            planned_voters: None,
            log_end_sample: Sample { at: now, next: checkpoint.next },
            has_begun_serving: false,
            is_serving: false,
            has_handed_over: false,
            full_voters: Vec::new(),
            last_ready_at: now,
            notes,
            gathered_note_count: 0,
            logged_note_count: 0,
            uncommitted_notes: None,
            jetstream_responded_at: now,
            last_error: None,
            probe: None,
            flights: VecDeque::new(),
            bytes_in_flight: 0,
            memory: stream.memory().empty(Use::Replication),
            is_over_budget: false,
            backlog: Backlog::new(checkpoint.dead_letters_in_log),
            unsent_chunks: VecDeque::new(),
            downloads: Downloads::default(),
            encoder: Encoder::default(),
            backoff: Backoff::new(MIN_TICK_INTERVAL, node.lease() / 10),
            step_down: None,
            is_stream_exhausted: false,
            last_background_store_at: now,
            unstored_bytes: 0,
            must_store_checkpoint: false,
            storing: None,
            stored_checkpoint_record: 0,
            last_tick: Tick { at: now, last_record: 0, committed: 0 },
            next_log_leader_check: now + first_check_delay,
            batch: Batch::default(),
            term,
            node,
            log,
            stream,
            source,
            checkpoint,
        }
    }
}
