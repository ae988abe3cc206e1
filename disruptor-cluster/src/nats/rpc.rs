//! Messages between nodes outside the log. Any of them can be lost, and is then resent.
//!
//! Messages are encoded with `postcard`. Earlier versions ignore trailing bytes, so newer fields are appended
//! as a second value.
//!
//! The *log* is the pipeline's replicated log in JetStream, which consists of *records*. A *term* is one
//! leader's time in office, and its *ballot* orders it among the terms. "Earlier versions" are earlier
//! releases of this program, which can run in the same cluster.

use std::time::Duration;

use async_nats::{HeaderMap, Message, Subscriber};
use bytes::Bytes;
use disruptor_engine::Sequence;
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::error::Elapsed;

use super::connection::Nats;
use crate::Error;
use crate::replication::checkpoint::term::{Ballot, Divergence};

/// The delay before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The header with the id of the log. It keeps two pipelines with the same name apart on shared subjects.
const LOG_ID: &str = "Disruptor-Log";

/// The leader's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Beat {
    pub(super) epoch: u64,
    /// The number of its last record.
    #[serde(rename = "log")]
    pub(super) last_record: u64,
    /// The sequence after the last event in the log.
    pub(super) next: Sequence,
}

/// The fields that newer versions append to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TermBeat {
    pub(super) ballot: Ballot,
    pub(super) term: u64,
    /// The checksum of the leader's last record.
    pub(super) checksum: Option<u32>,
    /// Whether a majority has accepted the term.
    pub(super) is_established: bool,
    /// Whether the leader accepts events.
    pub(super) is_serving: bool,
    /// The sequence after the last acknowledged event.
    pub(super) committed: Sequence,
}

/// All that a leader's heartbeat says.
pub(super) struct Heartbeat {
    pub(super) beat: Beat,
    /// Earlier versions don't send this.
    pub(super) term: Option<TermBeat>,
    pub(super) divergence: Option<Divergence>,
}

/// What a standby has synced to disk. The standby sends this after every heartbeat that changes its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ack {
    pub(super) node: String,
    /// The last term that it has accepted, and that term's id.
    pub(super) ballot: Ballot,
    pub(super) term: u64,
    /// The number of its last record.
    #[serde(rename = "log")]
    pub(super) last_record: u64,
    /// The sequence after the standby's last event. Set once the standby has all the events that the leader
    /// had when elected.
    pub(super) next: Option<Sequence>,
    pub(super) can_lead: bool,
    pub(super) is_leaving: bool,
    /// The first acknowledged event that differs from the leader's.
    pub(super) diverges_at: Option<Sequence>,
    /// This and the following fields are encoded as a second value, which earlier versions don't send.
    #[serde(skip)]
    pub(super) instance: Option<u64>,
    /// Whether its host isn't [complete](crate::replication::Host::is_complete).
    #[serde(skip)]
    pub(super) is_incomplete: bool,
    #[serde(skip)]
    pub(super) divergence: Option<Divergence>,
    /// Whether its disk is full, apart from the [reserve](super::room).
    #[serde(skip)]
    pub(super) uses_reserve: bool,
}

impl Ack {
    /// Whether the standby follows the log, and has all the events that its term's leader had when elected.
    pub(super) fn has_caught_up(&self) -> bool {
        self.next.is_some()
    }

    /// Decodes an ack, and the fields that newer versions append. Those get their defaults if they are
    /// missing.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (ack, rest) = decode_both(bytes)?;
        let (instance, is_incomplete, divergence, uses_reserve) = rest.unwrap_or_default();
        Some(Self { instance, is_incomplete, divergence, uses_reserve, ..ack })
    }
}

/// A standby's request to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ask {
    /// The predecessor of [`Stored`](Self::Stored), sent by earlier versions. The response is a record of
    /// events.
    Events { from: Sequence },
    /// The predecessor of `Snapshot`, sent by earlier versions. It gets no response. The variant is kept so
    /// that the other variants keep their discriminants.
    Progress,
    /// Hand over to this node. The only response is the handover itself.
    Handover { to: String },
    /// The first part of a new snapshot.
    Snapshot,
    /// A later part of a snapshot, or of stored events.
    Part { id: u64, offset: usize },
    /// Asks this term's leader for the events in this range. The response is the first chunk of a record that
    /// contains them.
    Stored { term: u64, from: Sequence, to: Sequence },
    /// Asks this term's leader for the page of dead letters that starts with this number.
    DeadLetters { term: u64, from: Sequence },
}

/// The subjects of one pipeline.
#[derive(Clone, Debug)]
pub(super) struct Rpc {
    client: async_nats::Client,
    prefix: String,
    id: String,
    /// The node that gets the requests in place of the leader.
    node: Option<String>,
}

impl Rpc {
    pub(super) fn new(cluster: &Nats, pipeline: &str, id: u64) -> Self {
        let prefix = format!("disruptor.{}.{pipeline}", cluster.settings().cluster);
        Self { client: cluster.client().clone(), prefix, id: id.to_string(), node: None }
    }

    /// Returns an `Rpc` whose requests go to the named node, whatever its role, instead of the leader.
    /// Earlier versions don't listen for such requests.
    pub(super) fn to_node(&self, node: &str) -> Self {
        Self { node: Some(node.to_owned()), ..self.clone() }
    }

    /// Returns the subject for requests. They go to the node chosen with `to_node`, or else to the leader.
    fn request_subject(&self) -> String {
        match &self.node {
            // A damaged replica asks a particular node in order to salvage intact events from it.
            Some(node) => format!("{}.{node}", self.own_subject("salvage")),
            None => self.shared_subject("ask"),
        }
    }

    /// Returns a subject in the format of earlier versions, which lacks the log's id. Pipelines with the same
    /// name share such a subject, so the receiver must check each message with `is_own`.
    fn shared_subject(&self, kind: &str) -> String {
        format!("{}.{kind}", self.prefix)
    }

    /// Returns a subject that includes the log's id, so that no other pipeline with the same name uses it.
    fn own_subject(&self, kind: &str) -> String {
        format!("{}.{kind}.{}", self.prefix, self.id)
    }

    /// Returns the header with the log's id, which the receiver checks with `is_own`.
    fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(LOG_ID, self.id.as_str());
        headers
    }

    /// Whether a message belongs to this pipeline, rather than to another with the same name. A message
    /// without the header that names its log counts as this pipeline's.
    pub(super) fn is_own(&self, message: &Message) -> bool {
        let id = message.headers.as_ref().and_then(|headers| headers.get(LOG_ID));
        id.is_none_or(|id| id.as_str() == self.id)
    }

    async fn subscribe(&self, subject: String) -> Result<Subscriber, Error> {
        self.client.subscribe(subject).await.map_err(|error| Error::nats("listen to other replicas", error))
    }

    pub(super) async fn subscribe_beats(&self) -> Result<Subscriber, Error> {
        self.subscribe(self.shared_subject("beat")).await
    }

    /// Subscribes to the requests for the leader or, after `to_node`, to those for that node.
    pub(super) async fn subscribe_asks(&self) -> Result<Subscriber, Error> {
        self.subscribe(self.request_subject()).await
    }

    pub(super) async fn subscribe_acks(&self) -> Result<Subscriber, Error> {
        self.subscribe(self.own_subject("ack")).await
    }

    pub(super) async fn subscribe_polls(&self) -> Result<Subscriber, Error> {
        self.subscribe(self.own_subject("poll")).await
    }

    /// Sends a message, unless NATS is down. While disconnected, the client would queue the message, and
    /// block once its queue is full.
    async fn send(&self, subject: String, message: &impl Serialize) {
        if self.client.connection_state() == async_nats::connection::State::Connected {
            // A lost message is resent later.
            let _ = self.client.publish_with_headers(subject, self.headers(), encode(message).into()).await;
        }
    }

    /// Sends the leader's heartbeat to all replicas. Earlier versions read only the first values of the
    /// tuple.
    pub(super) async fn beat(&self, beat: Beat, term: TermBeat, divergence: Option<&Divergence>) {
        self.send(self.shared_subject("beat"), &(beat, term, divergence)).await;
    }

    /// Decodes a heartbeat. Returns `None` if it is malformed, or belongs to another pipeline with this name.
    pub(super) fn read_beat(&self, message: &Message) -> Option<Heartbeat> {
        if !self.is_own(message) {
            return None;
        }
        let (beat, rest) = postcard::take_from_bytes(&message.payload).ok()?;
        // Earlier versions send nothing after `beat`, or only the term.
        let Some((term, appended)) = decode_both::<TermBeat, Option<Divergence>>(rest) else {
            return Some(Heartbeat { beat, term: None, divergence: None });
        };
        // An omitted divergence is treated like one that was sent as `None`.
        let divergence = appended.flatten();
        Some(Heartbeat { beat, term: Some(term), divergence })
    }

    /// Waits up to half of `lease` for the heartbeat of a leader that accepts events. Returns:
    ///
    /// - `Ok(Some(_))` with that leader's term, if the heartbeat comes.
    /// - `Err` if no such heartbeat comes in time.
    /// - `Ok(None)` if NATS fails, so that it is unknown whether such a leader exists.
    pub(super) async fn serving_term(&self, lease: Duration) -> Result<Option<TermBeat>, Elapsed> {
        tokio::time::timeout(lease / 2, self.next_serving_term()).await
    }

    /// Listens to heartbeats until one comes from a leader that accepts events. Returns `None` if NATS fails.
    async fn next_serving_term(&self) -> Option<TermBeat> {
        let mut beats = self.subscribe_beats().await.ok()?;
        while let Some(message) = beats.next().await {
            if let Some(heartbeat) = self.read_beat(&message)
                && let Some(term) = heartbeat.term
                && term.is_serving
            {
                return Some(term);
            }
        }
        None
    }

    /// Sends an ack to the leader. Serializing `Ack` skips the fields that earlier versions don't know, so
    /// those are appended after it.
    pub(super) async fn ack(&self, ack: &Ack) {
        self.send(
            self.own_subject("ack"),
            &(ack, ack.instance, ack.is_incomplete, &ack.divergence, ack.uses_reserve),
        )
        .await;
    }

    /// Polls all replicas for their histories, for an election. Returns the inbox for their responses.
    pub(super) async fn poll(&self) -> Option<Subscriber> {
        self.ask_all("poll").await
    }

    /// Asks every node that has a replica for its name, even if its replica isn't open. Returns the inbox for
    /// the responses.
    ///
    /// A damaged replica calls this to find the nodes from which it can salvage intact events.
    pub(super) async fn call_roll(&self) -> Option<Subscriber> {
        self.ask_all("salvage").await
    }

    /// Subscribes to the requests of `call_roll`.
    pub(super) async fn subscribe_roll_calls(&self) -> Result<Subscriber, Error> {
        self.subscribe(self.own_subject("salvage")).await
    }

    /// Sends an empty request to all nodes that listen on the subject `kind`. Returns the inbox for their
    /// responses, or `None` if NATS fails.
    async fn ask_all(&self, kind: &str) -> Option<Subscriber> {
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(inbox.clone()).await.ok()?;
        self.client.publish_with_reply(self.own_subject(kind), inbox, Bytes::new()).await.ok()?;
        Some(responses)
    }

    /// Sends a request to the leader, or to the node chosen with `to_node`, and returns the response. Returns
    /// `None` if NATS fails, or no response comes in time.
    pub(super) async fn ask(&self, ask: &(impl Serialize + Sync)) -> Option<Bytes> {
        let subject = self.request_subject();
        let response = self.client.request_with_headers(subject, self.headers(), encode(ask).into());
        Some(response.await.ok()?.payload)
    }

    /// Sends the leader a request that has no response.
    pub(super) async fn notify(&self, ask: &Ask) {
        self.send(self.shared_subject("ask"), ask).await;
    }

    pub(super) async fn respond(&self, to: async_nats::Subject, response: Bytes) {
        // If the response is lost, the other node retries.
        let _ = self.client.publish(to, response).await;
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(message).expect("memory is the only limit")
}

/// Decodes a value, and the optional second value that only newer versions append.
pub(super) fn decode_both<A: DeserializeOwned, B: DeserializeOwned>(bytes: &[u8]) -> Option<(A, Option<B>)> {
    let (first, rest) = postcard::take_from_bytes(bytes).ok()?;
    Some((first, postcard::from_bytes(rest).ok()))
}
