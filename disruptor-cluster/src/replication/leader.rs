//! A node that leads: it writes the events of its stream to the log, and confirms those that have arrived.

use std::collections::VecDeque;
use std::time::Duration;

use async_nats::Subscriber;
use async_nats::jetstream::context::PublishError;
use async_nats::jetstream::publish::PublishAck;
use bytes::Bytes;
use disruptor_engine::replica::{Batch, Source};
use disruptor_engine::{Sequence, Stream};
use futures_util::StreamExt;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::backlog::Backlog;
use super::log::{Answer, Entry, Log};
use super::node::{Next, Node, PAUSE};
use super::place::Place;
use super::record::{Encoder, Leader, Record};
use super::snapshot::{Downloads, Snapshot};
use super::talk::{self, Ask, Beat};
use super::{Command, Role};
use crate::Error;

/// The bytes of events in a record: half of the largest message that nats-server takes by default.
const RECORD: usize = 512 << 10;

/// The bytes that can be on their way to the log. With the next two limits, this bounds the memory.
const ON_THEIR_WAY: usize = 16 << 20;

/// The records that can be on their way.
const FLIGHTS: usize = 64;

/// The number of unanswered records of events after which the leader sends only full ones.
/// NATS servers and standbys take nearly as long for a small record as for a large one.
const EAGER: usize = 2;

/// The events that can wait for the log under [`Quorum`](super::Consistency::Quorum). Then publishers wait,
/// too.
const HELD: u32 = 1 << 17;

/// The shortest time between two signs, which standbys get as soon as there is something to copy.
const SHORTEST: Duration = Duration::from_millis(10);

/// The interval at which to see which server leads the log.
const LOOKS: Duration = Duration::from_secs(10);

/// The interval at which the place is stored.
const INTERVAL: Duration = Duration::from_secs(1);

/// A record that was sent and not yet answered.
struct Flight {
    answer: Answer,
    number: u64,
    bytes: usize,
    content: Content,
}

enum Content {
    /// Events up to before this one.
    Events(Sequence),
    /// A record of the backlog.
    Consumers(Record),
    /// The first record of a new epoch.
    Epoch(Record),
    Handover,
}

/// What a leader knows while it leads.
struct Leading<'a> {
    node: &'a mut Node,
    log: &'a Log,
    source: &'a mut Source,
    place: &'a mut Place,
    flights: VecDeque<Flight>,
    bytes: usize,
    /// The number of the last record that was sent.
    sent: u64,
    backlog: Backlog,
    downloads: Downloads,
    encoder: Encoder,
    /// The pause before the next epoch. It grows while no events arrive.
    pause: Duration,
    /// Whether a record was refused or not answered, so that the log must be read.
    is_lost: bool,
    /// Set when this node hands over: the next leader, if one was named, and the deadline for the last
    /// events.
    end: Option<(Option<String>, Instant)>,
    /// Whether the stream is closed and was read to its end.
    has_all: bool,
    /// When the place was stored, and the bytes that were sent since.
    stored: (Instant, u64),
    /// The task that stores it.
    storing: Option<JoinHandle<Result<(), Error>>>,
    /// When standbys got the last sign, and the number of the record that it named.
    beaten: (Instant, u64),
    /// When to see next which server leads the log.
    looks: Instant,
    /// The events of the last record.
    batch: Batch,
}

impl Node {
    /// Leads until another node does, or until this one has handed over.
    pub(super) async fn lead(
        &mut self,
        log: &Log,
        stream: &Stream,
        source: &mut Source,
        place: &mut Place,
    ) -> Result<Next, Error> {
        let leader = place.leader.clone().expect("the log names this node");
        place.write(self.directory())?;
        source.seek(leader.next);
        source.skip_progress();
        if self.is_quorum() {
            source.hold(HELD);
        }
        self.tell(|status| {
            status.role = Role::Leader;
            (status.epoch, status.lag, status.problem) = (leader.epoch, 0, None);
            (status.leader, status.url) = (Some(leader.node.clone()), Some(leader.url.clone()));
        });
        let mut leading = Leading {
            sent: place.log,
            is_lost: place.is_interrupted,
            node: self,
            log,
            source,
            place,
            flights: VecDeque::new(),
            bytes: 0,
            backlog: Backlog::default(),
            downloads: Downloads::default(),
            encoder: Encoder::default(),
            pause: SHORTEST,
            end: None,
            has_all: false,
            stored: (Instant::now(), 0),
            storing: None,
            beaten: (Instant::now(), 0),
            // Right after a failover, the servers may not yet know which of them are lost.
            looks: Instant::now() + if leader.epoch == 1 { Duration::ZERO } else { LOOKS / 2 },
            batch: Batch::default(),
        };
        let result = leading.run(stream).await;
        leading.finish_storing().await?;
        leading.place.write(leading.node.directory())?;
        result
    }
}

impl Leading<'_> {
    async fn run(&mut self, stream: &Stream) -> Result<Next, Error> {
        let mut asks = self.node.talk.hear_asks().await?;
        let mut beats = self.node.talk.hear_beats().await?;
        let interval = self.node.cluster.settings().lease / 5;
        loop {
            if self.is_lost {
                match self.read_back().await {
                    Ok(false) => self.begin_epoch().await,
                    Ok(true) if self.end.is_some() => return Ok(self.after_end()),
                    Ok(true) => return Ok(Next::Open),
                    Err(error @ (Error::Nats { .. } | Error::Log)) => {
                        self.node.tell(|status| status.problem = Some(error.to_string()));
                        tokio::time::sleep(PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
            if let Some((to, until)) = &self.end {
                let has_arrived =
                    self.has_all && self.flights.is_empty() && self.backlog.is_empty() && !self.is_lost;
                if has_arrived {
                    // The next leader may begin before this node has closed its files.
                    self.node.tell(|status| status.role = Role::Standby);
                    let message = self.encoder.record(&Record::Handover { to: to.clone() });
                    self.send(message, Content::Handover).await;
                } else if Instant::now() >= *until {
                    return Ok(self.after_end());
                }
            }
            // While the log's leader changes, nothing may be on its way.
            let looks = Instant::now() >= self.looks;
            if looks && self.flights.is_empty() && !self.is_lost {
                self.looks = Instant::now() + LOOKS;
                let keep_away = async {
                    if let Some(server) = self.node.cluster.nearest_server() {
                        self.log.keep_away_from(&server).await?;
                    }
                    Ok::<_, Error>(())
                };
                // The server on this machine shouldn't lead: both would be lost together. If this fails, the
                // next attempt may not.
                let _ = tokio::time::timeout(interval, keep_away).await;
                continue;
            }
            // One in each turn, so that events go on beside a large state.
            if !looks
                && self.has_room()
                && let Some(record) = self.backlog.take(self.source.next_sequence())
            {
                let message = self.encoder.record(&record);
                self.send(message, Content::Consumers(record)).await;
            }
            let may_send = !looks
                && self.has_room()
                && !self.has_all
                && (self.event_flights() < EAGER || self.has_full_record());
            let pause = if self.beaten.1 == self.place.log { interval } else { SHORTEST };
            let hands_over = self.end.is_some() && self.has_all;
            tokio::select! {
                answer = first_answer(&mut self.flights), if !self.is_lost => {
                    if self.arrive(answer)? {
                        // The next leader reads the log at once.
                        self.beat(self.sent).await;
                        return Ok(self.after_end());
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
                () = tokio::time::sleep_until(self.beaten.0 + pause) => self.tick().await?,
                beat = beats.next() => {
                    // Without events to write, nothing else would show that another node leads.
                    let beat: Option<Beat> = beat.as_ref().and_then(talk::decode);
                    self.is_lost |= beat.is_some_and(|beat| beat.epoch > self.place.epoch());
                }
                ask = asks.next() => self.answer(ask, &mut asks, stream).await?,
                // Commands that come at the end of a handover are left for the standby.
                command = self.node.commands.recv(), if !hands_over => match command {
                    Some(Command::Promote(_)) => {}
                    Some(Command::Stop(limit)) => self.begin_end(None, limit, stream),
                    None => return Ok(Next::Stop),
                },
            }
        }
    }

    /// Takes no more events, and lets those that are there arrive.
    fn begin_end(&mut self, to: Option<String>, limit: Duration, stream: &Stream) {
        if self.end.is_none() {
            self.end = Some((to, Instant::now() + limit));
            stream.clone().close();
        }
    }

    /// Returns what comes after this node has led: it follows the node to which it has handed over, or ends.
    fn after_end(&self) -> Next {
        match &self.end {
            Some((Some(_), _)) => Next::Open,
            _ => Next::Stop,
        }
    }

    /// Whether another record may be sent now. None may before its epoch has begun, or after a handover.
    fn has_room(&self) -> bool {
        let last = self.flights.back().map(|flight| &flight.content);
        !self.is_lost
            && self.bytes < ON_THEIR_WAY
            && self.flights.len() < FLIGHTS
            && !matches!(last, Some(Content::Epoch(_) | Content::Handover))
    }

    /// Returns the bytes that a record should have at most.
    fn record_size(&self) -> usize {
        RECORD.min(self.node.cluster.client().max_payload() / 2)
    }

    async fn send_events(&mut self) -> Result<(), Error> {
        let size = self.record_size();
        self.source.read(&mut self.batch, size)?;
        if self.batch.ends().is_empty() {
            return Ok(());
        }
        let message = self.encoder.events(&self.batch);
        self.send(message, Content::Events(self.batch.end())).await;
        Ok(())
    }

    fn event_flights(&self) -> usize {
        self.flights.iter().filter(|flight| matches!(flight.content, Content::Events(_))).count()
    }

    /// Whether the next record is full, if its events are as large as those of the last one.
    fn has_full_record(&self) -> bool {
        let waiting = (self.source.limit() - self.source.next_sequence()).max(0) as usize;
        let (size, events) = (self.batch.size(), self.batch.ends().len().max(1));
        waiting.saturating_mul(size / events) >= self.record_size()
    }

    async fn send(&mut self, message: Bytes, content: Content) {
        let bytes = message.len();
        let epoch = self.place.epoch() + u64::from(matches!(content, Content::Epoch(_)));
        match self.log.append(message, epoch, self.sent).await {
            Ok(answer) => {
                self.sent += 1;
                self.bytes += bytes;
                self.stored.1 += bytes as u64;
                self.flights.push_back(Flight { answer, number: self.sent, bytes, content });
            }
            Err(error) => {
                if let Content::Consumers(record) = content {
                    self.backlog.put_back(record);
                }
                self.lose(&error);
            }
        }
    }

    fn lose(&mut self, error: &Error) {
        self.is_lost = true;
        self.node.tell(|status| status.problem = Some(error.to_string()));
    }

    /// Takes the answer to the first record on its way. Returns whether this node has handed over.
    fn arrive(&mut self, answer: Result<PublishAck, PublishError>) -> Result<bool, Error> {
        match answer {
            Ok(accepted) => self.is_lost = accepted.sequence != self.place.log + 1,
            Err(error) => self.lose(&Error::nats("write to the log", error)),
        }
        if self.is_lost {
            return Ok(false);
        }
        let flight = self.flights.pop_front().expect("it was answered");
        self.bytes -= flight.bytes;
        match flight.content {
            Content::Events(end) => {
                (self.place.log, self.place.next, self.pause) = (flight.number, end, SHORTEST);
                self.source.confirm(end)?;
            }
            Content::Consumers(record) | Content::Epoch(record) => self.place.pass(&record),
            // This node reads that record again, and then knows that it isn't to lead.
            Content::Handover => return Ok(true),
        }
        Ok(false)
    }

    /// Reads what the log has of the records on their way, and prepares to send the others again. Returns
    /// whether this node no longer leads.
    async fn read_back(&mut self) -> Result<bool, Error> {
        loop {
            match self.log.get_surely(self.place.log + 1).await?.decode()? {
                Entry::Next => break,
                Entry::Record(record, epoch) if !self.place.counts(&record, epoch) => self.place.skip(),
                Entry::Record(Record::Leader(leader), _) if leader.instance != self.place.instance => {
                    return Ok(true);
                }
                // If the record is removed, so much was written since that another node must lead.
                Entry::Record(Record::Handover { .. }, _) | Entry::Removed => return Ok(true),
                Entry::Record(record, _) => {
                    self.place.pass(&record);
                    self.source.confirm(self.place.next)?;
                    self.flights.retain(|flight| flight.number != self.place.log);
                }
            }
        }
        for flight in self.flights.drain(..).rev() {
            if let Content::Consumers(record) = flight.content {
                self.backlog.put_back(record);
            }
        }
        (self.bytes, self.sent, self.is_lost, self.has_all) = (0, self.place.log, false, false);
        self.source.seek(self.place.next);
        Ok(false)
    }

    /// Begins a new epoch, so that lost records don't count if they still arrive.
    async fn begin_epoch(&mut self) {
        // Until the servers have elected one to lead the log, they refuse everything at once.
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(self.node.cluster.settings().lease / 10);
        let last = self.place.leader.clone().expect("the log names this node");
        let record = Record::Leader(Leader { epoch: last.epoch + 1, next: self.place.next, ..last });
        let message = self.encoder.record(&record);
        self.send(message, Content::Epoch(record)).await;
    }

    /// Adds what consumers have done and saved to the backlog.
    fn gather(&mut self) -> Result<(), Error> {
        let size = self.record_size();
        self.backlog.gather(self.source, size, self.node.cluster.settings().keep)
    }

    async fn beat(&mut self, log: u64) {
        self.beaten = (Instant::now(), log);
        self.node.talk.beat(Beat { epoch: self.place.epoch(), log, next: self.place.next }).await;
    }

    /// Gives a sign, and gathers what consumers have done.
    async fn tick(&mut self) -> Result<(), Error> {
        self.beat(self.place.log).await;
        // While records wait, later states and positions replace each other, which bounds the memory.
        if self.backlog.is_empty() && !self.has_all {
            self.gather()?;
        }
        self.downloads.forget_old();
        self.node.tell(|status| {
            (status.next, status.epoch) = (self.place.next, self.place.epoch());
            if self.has_room() {
                status.problem = self.backlog.problem().map(|problem| problem.to_string());
            }
        });
        self.store_if_due().await
    }

    /// Stores the place on another thread: on a busy disk, its syncs would hold up all commits.
    async fn store_if_due(&mut self) -> Result<(), Error> {
        // After a crash, the log must still have the records since the stored place.
        let (time, bytes) = self.stored;
        let is_due = time.elapsed() >= INTERVAL && bytes > 0 || bytes > self.node.cluster.settings().keep / 4;
        if is_due && self.storing.as_ref().is_none_or(JoinHandle::is_finished) {
            self.finish_storing().await?;
            self.stored = (Instant::now(), self.bytes as u64);
            let (place, directory) = (self.place.clone(), self.node.directory().to_owned());
            self.storing = Some(tokio::task::spawn_blocking(move || place.write(&directory)));
        }
        Ok(())
    }

    async fn finish_storing(&mut self) -> Result<(), Error> {
        let Some(storing) = self.storing.take() else { return Ok(()) };
        storing.await.map_err(|error| Error::Thread(error.into()))?
    }

    /// Answers a standby.
    async fn answer(
        &mut self,
        ask: Option<async_nats::Message>,
        asks: &mut Subscriber,
        stream: &Stream,
    ) -> Result<(), Error> {
        let Some(message) = ask else {
            *asks = self.node.talk.hear_asks().await?;
            return Ok(());
        };
        let size = self.record_size();
        let answer = match talk::decode(&message) {
            Some(Ask::Events { from }) => {
                let mut batch = Batch::default();
                // Only events that are in the log: another node may lead already.
                self.source.read_from(from..self.place.next, &mut batch, size)?;
                Some(self.encoder.events(&batch))
            }
            Some(Ask::Snapshot) => {
                let id = self.downloads.add(&Snapshot::take(self.source, self.place)?);
                self.downloads.part(id, 0, size).map(Bytes::from)
            }
            Some(Ask::SnapshotPart { id, offset }) => self.downloads.part(id, offset, size).map(Bytes::from),
            Some(Ask::Handover { to }) => {
                if to != self.node.cluster.settings().node {
                    let limit = self.node.cluster.settings().lease * 4;
                    self.begin_end(Some(to), limit, stream);
                }
                None
            }
            Some(Ask::Progress) | None => None,
        };
        if let Some((to, answer)) = message.reply.zip(answer) {
            self.node.talk.answer(to, answer).await;
        }
        Ok(())
    }
}

/// Waits for the answer to the first record on its way.
async fn first_answer(flights: &mut VecDeque<Flight>) -> Result<PublishAck, PublishError> {
    match flights.front_mut() {
        Some(flight) => flight.answer.as_mut().await,
        None => std::future::pending().await,
    }
}
