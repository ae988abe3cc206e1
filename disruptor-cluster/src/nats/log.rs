//! The log of a replicated stream: a JetStream stream that only one node at a time can write to.
//!
//! Each record carries the number of the previous record (`Nats-Expected-Last-Sequence`). JetStream rejects
//! the record if another node has written in between. This fences off a former leader, however long it was
//! disconnected.
//!
//! This check alone isn't enough, because a former leader may have several records in flight. The new
//! leader's first record takes the number of the first of them, which is rejected. The former leader's second
//! record then has the expected number, and JetStream accepts it. Each record therefore also carries its
//! leader's epoch, and `NatsCheckpoint::is_valid_record` tells readers which records to skip.
//! For the same reason, a leader never sends two records with the same number in one epoch.
//!
//! A *record* is a message of that JetStream stream, and its *stamp* is its NATS headers. The *epoch*
//! increases with each record that names a leader. JetStream replicates the log among the NATS servers, and
//! the *log's leader* is one of those servers. It isn't the pipeline's leader, which writes the records.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::context::{PublishError, PublishErrorKind, RequestError, RequestErrorKind};
use async_nats::jetstream::message::{PublishMessage, StreamMessage};
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::stream::{self, DirectGetErrorKind, PeerInfo, RawMessageErrorKind, Stream};
use async_nats::{HeaderMap, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::connection::Nats;
use super::connection::provision::log_subject;
use super::record::Record;
use super::stamp::Stamp;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::majority;

/// The timeout for JetStream requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout after which a request is retried, in case the server that received it is down.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a server may be silent before it is suspected. Servers send a heartbeat every second.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// The delay before a server is asked again for a record that it should have.
const REFETCH_DELAY: Duration = Duration::from_millis(5);

/// How many times a record is requested from any server before falling back to the log's leader, which is
/// more expensive.
const MAX_MISSES: u32 = 10;

/// JetStream's pending response to a record.
pub(crate) type PendingAck = Pin<Box<dyn Future<Output = Result<PublishAck, PublishError>> + Send>>;

/// The log of one replicated stream.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    cluster: Arc<Nats>,
    pipeline: String,
    id: u64,
    stream: Stream,
    subject: String,
}

/// A record that isn't decoded yet, which keeps the read-ahead buffer small.
#[derive(Debug)]
pub(crate) struct Stored {
    message: Bytes,
    pub(crate) stamp: Stamp,
}

impl Stored {
    pub(crate) fn new(message: Bytes, headers: &HeaderMap) -> Self {
        Self { message, stamp: Stamp::read(headers) }
    }

    pub(crate) fn len(&self) -> usize {
        self.message.len()
    }

    /// Decodes the record. Fails with `Error::Log` if NATS has corrupted it, as the checksum in `stamp`
    /// shows. That error makes the servers treat the log as lost, and rebuild it from their replicas.
    pub(crate) fn decode(&self) -> Result<Record, Error> {
        if self.stamp.fits(&self.message) { Record::decode(&self.message) } else { Err(Error::Log) }
    }
}

/// The result of reading a record by its number.
#[derive(Debug)]
pub(crate) enum Entry {
    Record(Stored),
    Unwritten,
    /// Retention has removed it, or NATS has lost it.
    Removed,
}

/// The end of the log, as seen from a replica's checkpoint.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogEnd {
    /// The number of the last record.
    pub(crate) last: u64,
    /// Whether the log still contains the records that the replica has read.
    pub(crate) is_intact: bool,
}

impl Log {
    /// Opens the log of a pipeline, or creates it.
    pub(crate) async fn open(cluster: &Arc<Nats>, pipeline: &str, id: u64) -> Result<Self, Error> {
        let stream = cluster.provision_log(pipeline, id).await?;
        let subject = log_subject(cluster.settings(), pipeline, id);
        Ok(Self { cluster: Arc::clone(cluster), pipeline: pipeline.to_owned(), id, stream, subject })
    }

    /// Subscribes to the records that leaders send from now on, whether or not JetStream accepts them.
    pub(crate) async fn overhear(&self) -> Result<Subscriber, Error> {
        let sent = self.cluster.client().subscribe(self.subject.clone()).await;
        sent.map_err(|error| Error::nats("listen to the leader", error))
    }

    /// Sends a record, and returns a future for JetStream's response. JetStream accepts the record only if
    /// the log's last record has the number `after`.
    pub(crate) async fn append(&self, record: Bytes, stamp: &Stamp, after: u64) -> Result<PendingAck, Error> {
        let message =
            PublishMessage::build().payload(record).headers(stamp.headers()).expected_last_sequence(after);
        // After a disconnect, no response comes, so the returned future must fail at once. Listen before
        // sending, so that no disconnect is missed.
        let disconnect = self.cluster.disconnects().next();
        let sent = self.cluster.context().send_publish(self.subject.clone(), message).await;
        let answer = sent.map_err(|error| Error::nats("write to the log", error))?.into_future();
        Ok(Box::pin(async {
            tokio::select! {
                answer = answer => answer,
                () = disconnect => Err(PublishError::new(PublishErrorKind::BrokenPipe)),
            }
        }))
    }

    /// Returns the record with this number, which is known to be written. It first asks any NATS server,
    /// which is cheaper. If that fails, or the record is missing `MAX_MISSES` times, it asks the log's
    /// leader.
    pub(crate) async fn get(&self, number: u64) -> Result<Entry, Error> {
        for _ in 0..MAX_MISSES {
            match self.ask("read the log", ATTEMPT_TIMEOUT, self.stream.direct_get(number)).await {
                Ok(Ok(message)) => return Ok(into_entry(message)),
                // The record exists, so the NATS server that responded must be lagging. Retry after a short
                // delay.
                Ok(Err(error)) if matches!(error.kind(), DirectGetErrorKind::NotFound) => {
                    tokio::time::sleep(REFETCH_DELAY).await;
                }
                _ => break,
            }
        }
        self.get_from_log_leader(number).await
    }

    /// Returns the record `number` from the NATS server that leads the log, which never lags.
    ///
    /// Call this only if the record `number - 1` is known to be written. Fails with `Error::Log` if the log
    /// ends before that record, because NATS has then lost records.
    pub(crate) async fn get_from_log_leader(&self, number: u64) -> Result<Entry, Error> {
        let state = self.state().await?.ok_or_else(leaderless)?;
        let has_lost_previous_record = state.last_sequence + 1 < number;
        if has_lost_previous_record {
            return Err(Error::Log);
        }
        if number < state.first_sequence {
            return Ok(Entry::Removed);
        }
        if number > state.last_sequence {
            return Ok(Entry::Unwritten);
        }
        let message = self.ask("read the log", REQUEST_TIMEOUT, self.stream.get_raw_message(number)).await?;
        match message {
            Ok(message) => Ok(into_entry(message)),
            Err(error) if matches!(error.kind(), RawMessageErrorKind::NoMessageFound) => Ok(Entry::Removed),
            Err(error) => Err(Error::nats("read the log", error)),
        }
    }

    /// Returns the number of the log's last record, and whether the log still has the records that a replica
    /// has read. `checkpoint` is that replica's.
    ///
    /// Returns `None` if the responding NATS server knows no leader of the log.
    pub(crate) async fn check(&self, checkpoint: &NatsCheckpoint) -> Result<Option<LogEnd>, Error> {
        let Some(state) = self.state().await? else { return Ok(None) };
        let last = state.last_sequence;
        let is_intact = if knows_checksum_of(checkpoint, last) {
            // The checkpoint is at the log's last record. Each checksum covers the one before, so comparing
            // the last record compares them all.
            let entry = self.get_from_log_leader(last).await?;
            matches!(entry, Entry::Record(record) if record.stamp.checksum() == checkpoint.checksum)
        } else {
            // The checkpoint has no checksum for the last record, so check only that the log reaches the last
            // record that the replica has read. Any other mismatch is detected when the replica reads the
            // next valid record.
            last >= checkpoint.last_record
        };
        Ok(Some(LogEnd { last, is_intact }))
    }

    /// If the NATS server `server` leads the log, hands that role to another NATS server that is up to date.
    /// This waits until the move is done, so the caller needs a timeout.
    ///
    /// The pipeline's leader passes its local NATS server, so that one machine's failure doesn't take down
    /// both leaders. Losing the log's leader stops all writes for 4 to 9 seconds, and no setting of
    /// nats-server shortens that.
    pub(crate) async fn keep_away_from(&self, server: &str) -> Result<(), Error> {
        let Some(cluster) = self.info().await?.cluster else { return Ok(()) };
        if cluster.leader.as_deref() != Some(server) {
            return Ok(());
        }
        let up_to_date = cluster.replicas.iter().find(|replica| replica.current && is_heard(replica));
        let Some(successor) = up_to_date else { return Ok(()) };
        let subject = format!("STREAM.LEADER.STEPDOWN.{}", self.stream.cached_info().config.name);
        let request = serde_json::json!({"placement": {"preferred": successor.name}});
        let answer: Result<serde_json::Value, _> = self.cluster.context().request(subject, &request).await;
        answer.map_err(|error| Error::nats("move the log's leader", error))?;
        // Wait for the new leader's election, because records sent before then would be lost.
        loop {
            let has_moved = matches!(self.leader().await, Ok(Some(leader)) if leader != server);
            if has_moved {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the name of the server that leads the log, in a cluster of servers.
    pub(crate) async fn leader(&self) -> Result<Option<String>, Error> {
        Ok(self.info().await?.cluster.and_then(|cluster| cluster.leader))
    }

    /// Returns the number of the last record.
    pub(crate) async fn last(&self) -> Result<u64, Error> {
        Ok(self.state().await?.ok_or_else(leaderless)?.last_sequence)
    }

    /// Returns the epoch of the last record, or `None` if there is no such record, or it names no epoch.
    pub(crate) async fn last_epoch(&self) -> Result<Option<u64>, Error> {
        let last = self.last().await?;
        // Records are numbered from 1, so 0 means that none was ever written.
        if last == 0 {
            return Ok(None);
        }
        match self.get_from_log_leader(last).await? {
            Entry::Record(stored) => Ok(stored.stamp.epoch),
            Entry::Unwritten | Entry::Removed => Ok(None),
        }
    }

    /// Checks that the log is writable, and returns the number of its last record.
    pub(crate) async fn probe(&self) -> Result<u64, Error> {
        let info = self.info().await?;
        // A response alone doesn't prove that a majority is up: the log's leader keeps responding for about
        // ten seconds after it has lost its peers.
        if live_servers(&info) < majority(info.config.num_replicas) {
            return Err(Error::nats("write to the log", "most of its NATS servers don't respond"));
        }
        Ok(info.state.last_sequence)
    }

    /// Returns the log's state, such as the numbers of its first and last records. Returns `None` if the
    /// responding NATS server knows no leader of the log.
    async fn state(&self) -> Result<Option<stream::State>, Error> {
        let info = self.info().await?;
        match info.cluster {
            // A server that knows no leader reports its own copy of the log, which may be far behind. Even if
            // the other servers have a leader, this server may respond first, and only that response arrives.
            Some(cluster) if cluster.leader.is_none() => Ok(None),
            // The log has a leader, or there is no cluster and a single server has the only copy.
            _ => Ok(Some(info.state)),
        }
    }

    /// Returns what JetStream reports about the log. If JetStream has lost the log, this creates it again.
    async fn info(&self) -> Result<stream::Info, Error> {
        let response = self.ask("inspect the log", REQUEST_TIMEOUT, self.request_info()).await?;
        match response {
            Ok(info) => Ok(info),
            // Every error response from JetStream has the kind `Other`, including "stream not found". So the
            // log may be lost. `provision_log` opens the log if it exists, and otherwise creates it again.
            Err(error) if error.kind() == RequestErrorKind::Other => {
                let stream = self.cluster.provision_log(&self.pipeline, self.id).await?;
                Ok(stream.cached_info().clone())
            }
            Err(error) => Err(Error::nats("inspect the log", error)),
        }
    }

    /// Asks JetStream about the log every `ATTEMPT_TIMEOUT`, and returns the first response to any of these
    /// requests. Requests get no response while the servers elect a new leader for the log.
    async fn request_info(&self) -> Result<stream::Info, RequestError> {
        let mut requests = FuturesUnordered::new();
        loop {
            requests.push(self.stream.get_info());
            if let Ok(Some(response)) = tokio::time::timeout(ATTEMPT_TIMEOUT, requests.next()).await {
                return response;
            }
        }
    }

    /// Waits for a response until the timeout, or until the connection is lost. `what` names the request in
    /// the error message.
    async fn ask<T>(
        &self,
        what: &'static str,
        timeout: Duration,
        response: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let disconnect = self.cluster.disconnects().next();
        tokio::select! {
            timed = tokio::time::timeout(timeout, response) => timed.map_err(|late| Error::nats(what, late)),
            () = disconnect => Err(Error::nats(what, "the connection was lost")),
        }
    }
}

/// The error for a log whose [state](Log::state) is unknown.
pub(crate) fn leaderless() -> Error {
    Error::nats("inspect the log", "a NATS server knows no leader of it")
}

/// Whether the checkpoint's checksum is that of the record with this number.
fn knows_checksum_of(checkpoint: &NatsCheckpoint, number: u64) -> bool {
    // While `is_interrupted` is set, the replica is skipping invalid records. A skip advances `last_record`
    // but not `checksum`, so `checksum` then belongs to an earlier record.
    checkpoint.last_record == number && checkpoint.checksum.is_some() && !checkpoint.is_interrupted
}

/// Counts the log's NATS servers that are known to be up: the one that has sent `info`, and those from which
/// it has heard lately.
fn live_servers(info: &stream::Info) -> usize {
    match &info.cluster {
        // While the log has no leader, any NATS server may respond. So trust `cluster.replicas`, which lists
        // the other servers, only if the response names a leader.
        Some(cluster) if cluster.leader.is_some() => {
            1 + cluster.replicas.iter().filter(|other| is_heard(other)).count()
        }
        _ => 1,
    }
}

/// Whether the NATS server that reports on this replica has heard from it lately.
fn is_heard(replica: &PeerInfo) -> bool {
    !replica.offline && replica.active < MAX_SILENCE
}

fn into_entry(message: StreamMessage) -> Entry {
    Entry::Record(Stored::new(message.payload, &message.headers))
}

/// Whether the write failed because another record was written first.
pub(crate) fn is_overtaken(error: &PublishError) -> bool {
    error.kind() == PublishErrorKind::WrongLastSequence
}
