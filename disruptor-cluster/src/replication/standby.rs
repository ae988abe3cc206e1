//! A node that follows: it copies the log into its stream, and takes over when the leader is gone.

use std::time::Duration;

use disruptor_engine::replica::{Replica, Source};
use disruptor_engine::{Sequence, Stream};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::Instant;

use super::Command;
use super::copy::StreamCopy;
use super::log::{Entry, Log, is_overtaken};
use super::node::{Next, Node};
use super::place::Place;
use super::record::{Encoder, Leader, Record};
use super::talk::{self, Ask, Beat};
use crate::Error;

/// The interval at which the place is stored.
const INTERVAL: Duration = Duration::from_secs(1);

/// The records for which a standby asks at once. One at a time would be slower than the leader writes.
const READ_AHEAD: usize = 8;

/// The records after which a standby looks for commands and signs again.
const ROUND: u64 = 64;

/// How long to wait for the answer to the record with which this node takes over.
const ANSWER: Duration = Duration::from_millis(500);

/// The pause after this node was refused as leader.
const REFUSED: Duration = Duration::from_millis(50);

/// What a standby knows while it follows.
struct Standby<'a> {
    node: &'a mut Node,
    log: &'a Log,
    stream: &'a Stream,
    source: &'a mut Source,
    copy: StreamCopy<'a>,
    /// Whether to ask where the log ends, as no leader may have told.
    must_look: bool,
    /// How many records to ask for at once. After a problem it begins with one, as the link may be slow.
    read_ahead: usize,
    /// The epoch for which this node has last stood.
    bid: Option<u64>,
    has_won: bool,
    /// Whether nobody else can lead: the leader has handed over to this node, or was this node itself before
    /// a restart.
    is_due: bool,
    /// When the leader has last given a sign. Its records don't count: they may be read late.
    heard: Instant,
    /// The number of the last record that is known to be written.
    announced: u64,
    /// When this node can stand at the earliest.
    not_before: Instant,
    /// Whether it has let others stand first since the last sign.
    has_given_way: bool,
    /// The sequence after the last event of which the leader has told.
    end: Sequence,
    stored: Instant,
    /// Whether records came since the place was stored.
    is_unsaved: bool,
}

impl Node {
    /// Follows the log until this node leads, or until the stream's files must be changed.
    pub(super) async fn follow(
        &mut self,
        log: &Log,
        stream: &Stream,
        source: &mut Source,
        place: &mut Place,
    ) -> Result<Next, Error> {
        let mut standby = Standby {
            node: self,
            log,
            stream,
            source,
            copy: StreamCopy::new(Replica::new(stream)?, place),
            must_look: true,
            read_ahead: READ_AHEAD,
            bid: None,
            has_won: false,
            is_due: false,
            heard: Instant::now(),
            announced: 0,
            not_before: Instant::now(),
            has_given_way: false,
            end: 0,
            stored: Instant::now(),
            is_unsaved: false,
        };
        let result = standby.run().await;
        standby.store()?;
        result
    }
}

impl Standby<'_> {
    async fn run(&mut self) -> Result<Next, Error> {
        let mut beats = self.node.talk.hear_beats().await?;
        self.is_due = self.copy.place.is_leader();
        loop {
            if self.is_behind() {
                match self.read_on().await {
                    Ok(None) => {}
                    Ok(Some(next)) => return Ok(next),
                    Err(error @ (Error::Nats { .. } | Error::Gap { .. } | Error::Log)) => {
                        if self.pause(&error).await {
                            return Ok(Next::Stop);
                        }
                        continue;
                    }
                    Err(error) => return Err(error),
                }
                // Readers of this copy can have the last events at once.
                if self.copy.replica.wait(self.copy.replica.next_sequence()).is_ok() {
                    self.source.confirm(self.copy.place.next.min(self.copy.replica.next_sequence()))?;
                }
                if self.stored.elapsed() >= INTERVAL {
                    self.store()?;
                }
            }
            self.tell(None);
            let due = self.due();
            tokio::select! {
                // Commands first: a busy leader always has a new sign. That counts even if it is only read
                // after this node was due.
                biased;
                command = self.node.commands.recv() => match command {
                    Some(Command::Promote(limit)) => {
                        self.node.want_to_lead(limit);
                        self.ask_to_lead().await;
                    }
                    Some(Command::Stop(_)) | None => return Ok(Next::Stop),
                },
                beat = beats.next() => match beat {
                    Some(beat) => {
                        self.hear(&beat).await;
                        // All that are there, or this copy would fall behind while it reads.
                        while let Some(Some(beat)) = beats.next().now_or_never() {
                            self.hear(&beat).await;
                        }
                    }
                    None => beats = self.node.talk.hear_beats().await?,
                },
                () = tokio::time::sleep_until(due), if !self.is_behind() => {
                    if self.gives_way().await {
                        continue;
                    }
                    self.is_due = false;
                    match self.stand().await {
                        Ok(true) => return Ok(Next::Lead),
                        Ok(false) => {}
                        Err(error) => {
                            if self.pause(&error).await {
                                return Ok(Next::Stop);
                            }
                        }
                    }
                }
                () = std::future::ready(()), if self.is_behind() => {}
                () = tokio::time::sleep_until(self.stored + INTERVAL), if self.is_unsaved => self.store()?,
            }
        }
    }

    /// Takes a sign of the leader.
    async fn hear(&mut self, beat: &async_nats::Message) {
        let beat: Option<Beat> = talk::decode(beat);
        if let Some(beat) = beat.filter(|beat| beat.epoch >= self.copy.place.epoch()) {
            (self.heard, self.has_given_way) = (Instant::now(), false);
            self.announced = self.announced.max(beat.log);
            self.tell(Some(beat));
            self.ask_to_lead().await;
        }
    }

    /// Returns when this node stands for leader if it hears of none until then.
    fn due(&self) -> Instant {
        let is_first = self.copy.place.log == 0;
        let lease = self.node.cluster.settings().lease;
        let due = if self.is_due || is_first { self.heard } else { self.heard + lease };
        due.max(self.not_before)
    }

    /// Whether this node lets another one stand first, because the server that leads the log is on its
    /// machine: if that was lost, nothing could be written for seconds.
    async fn gives_way(&mut self) -> bool {
        if self.is_due || self.has_given_way || self.copy.place.leader.is_none() {
            return false;
        }
        let lease = self.node.cluster.settings().lease;
        let nearest = self.node.cluster.nearest_server();
        let leader = tokio::time::timeout(lease / 5, self.log.leader()).await;
        self.has_given_way = nearest.is_some() && leader.is_ok_and(|leader| leader.ok().flatten() == nearest);
        if self.has_given_way {
            self.not_before = Instant::now() + lease / 4;
        }
        self.has_given_way
    }

    fn is_behind(&self) -> bool {
        self.must_look || self.copy.place.needs_snapshot || self.announced > self.copy.place.log
    }

    /// Copies the next records, or the next part of a snapshot.
    async fn read_on(&mut self) -> Result<Option<Next>, Error> {
        if self.must_look {
            self.announced = self.log.last().await?;
            if self.announced < self.copy.place.log {
                return Err(Error::Log);
            }
            self.must_look = false;
        }
        self.is_unsaved = true;
        if self.copy.place.needs_snapshot {
            return self.catch_up().await;
        }
        let (log, last) = (self.log, self.copy.place.log);
        let numbers = stream::iter(last + 1..=self.announced.min(last + ROUND));
        let mut entries = numbers.map(|number| log.get(number)).buffered(self.read_ahead);
        self.read_ahead = READ_AHEAD.min(self.read_ahead + 1);
        while let Some(entry) = entries.next().await {
            match entry?.decode()? {
                Entry::Record(record, epoch) if self.copy.place.counts(&record, epoch) => {
                    if let Some(next) = self.copy.take(&record)? {
                        return Ok(Some(next));
                    }
                    self.note_leader(&record);
                }
                Entry::Record(..) => self.copy.place.skip(),
                Entry::Next => {
                    self.must_look = true;
                    break;
                }
                Entry::Removed => return self.catch_up().await,
            }
        }
        Ok((self.has_won && !self.is_behind()).then_some(Next::Lead))
    }

    async fn catch_up(&mut self) -> Result<Option<Next>, Error> {
        (self.is_due, self.has_won, self.heard) = (false, false, Instant::now());
        self.copy.catch_up(&self.node.talk).await
    }

    /// Notes what a record that was copied says about who leads.
    fn note_leader(&mut self, record: &Record) {
        match record {
            Record::Leader(leader) => {
                let is_own = self.copy.place.is_leader();
                if !is_own {
                    (self.heard, self.has_given_way) = (Instant::now(), false);
                }
                self.has_won = is_own && self.bid == Some(leader.epoch);
                self.is_due = is_own;
            }
            Record::Handover { to } => self.is_due = to.as_ref().is_none_or(|to| *to == self.own_name()),
            Record::Events { .. } | Record::Progress(_) | Record::State(_) => {}
        }
    }

    /// Asks the leader to hand over to this node, if somebody wants that. It is asked again with each sign of
    /// it, since a message can be lost.
    async fn ask_to_lead(&mut self) {
        if self.node.wants_to_lead() {
            self.node.talk.tell(&Ask::Handover { to: self.own_name() }).await;
        }
    }

    /// Waits a little after a problem. Returns whether the node should stop.
    async fn pause(&mut self, problem: &Error) -> bool {
        (self.must_look, self.read_ahead) = (true, 1);
        self.node.pause(problem).await
    }

    /// Stands for leader, which succeeds only if this node has read the whole log. Returns whether it leads.
    async fn stand(&mut self) -> Result<bool, Error> {
        let settings = self.node.cluster.settings();
        let leader = Leader {
            epoch: self.copy.place.epoch() + 1,
            node: settings.node.clone(),
            instance: self.copy.place.instance,
            url: settings.url.clone(),
            // Retention may have removed events that were never in the log.
            next: self.copy.place.next.max(self.stream.first_sequence()?),
        };
        self.bid = Some(leader.epoch);
        // Whatever the answer is, the log then says who leads.
        self.must_look = true;
        let record = Record::Leader(leader.clone());
        let answer =
            self.log.append(Encoder::default().record(&record), leader.epoch, self.copy.place.log).await?;
        // Without an answer, the log shows whether this node leads.
        let answer = tokio::time::timeout(ANSWER, answer).await;
        match answer.map_err(|late| Error::nats("take over", late))? {
            Ok(_) => {
                self.copy.place.pass(&record);
                Ok(true)
            }
            Err(error) if is_overtaken(&error) => {
                // What this node hasn't read may be of the former leader or of another one.
                self.not_before = Instant::now() + REFUSED;
                Ok(false)
            }
            Err(error) => Err(Error::nats("take over", error)),
        }
    }

    fn store(&mut self) -> Result<(), Error> {
        // Otherwise, a crash could lose events that the place says are there.
        if self.copy.replica.wait(self.copy.replica.next_sequence()).is_ok() {
            self.source.confirm(self.copy.place.next.min(self.copy.replica.next_sequence()))?;
            self.copy.replica.store()?;
            self.copy.place.write(self.node.directory())?;
        }
        (self.stored, self.is_unsaved) = (Instant::now(), false);
        Ok(())
    }

    fn tell(&mut self, beat: Option<Beat>) {
        let next = self.copy.place.next;
        self.end = beat.map_or(self.end, |beat| beat.next);
        let lag = (self.end - next).max(0) as u64;
        self.node.tell(|status| {
            if let Some(leader) = &self.copy.place.leader {
                status.leader = Some(leader.node.clone());
                status.url = Some(leader.url.clone());
                status.epoch = leader.epoch;
            }
            (status.next, status.lag) = (next, lag);
            status.problem = None;
        });
    }

    fn own_name(&self) -> String {
        self.node.cluster.settings().node.clone()
    }
}
