//! What nodes tell each other beside the log. All of it can be lost without harm.

use async_nats::Subscriber;
use bytes::Bytes;
use disruptor_engine::Sequence;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Cluster, Error};

/// A sign that the leader lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Beat {
    pub(super) epoch: u64,
    /// The number of its last record.
    pub(super) log: u64,
    /// The sequence after the last event that has a copy.
    pub(super) next: Sequence,
}

/// What a standby asks the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ask {
    /// The events from here on. The answer is a record of events that are in the log.
    Events { from: Sequence },
    /// What earlier versions ask instead of a snapshot. It gets no answer, and keeps the numbers of the others.
    Progress,
    /// To hand over to this node. There is no answer but the handover itself.
    Handover { to: String },
    /// The first part of a new snapshot.
    Snapshot,
    /// A later part of it.
    SnapshotPart { id: u64, offset: usize },
}

/// The subjects of one pipeline.
#[derive(Clone, Debug)]
pub(super) struct Talk {
    client: async_nats::Client,
    beats: String,
    asks: String,
}

impl Talk {
    pub(super) fn new(cluster: &Cluster, pipeline: &str) -> Self {
        let subject = |kind| format!("disruptor.{}.{pipeline}.{kind}", cluster.settings().cluster);
        Self { client: cluster.client().clone(), beats: subject("beat"), asks: subject("ask") }
    }

    pub(super) async fn hear_beats(&self) -> Result<Subscriber, Error> {
        let beats = self.client.subscribe(self.beats.clone()).await;
        beats.map_err(|error| Error::nats("listen to the leader", error))
    }

    pub(super) async fn hear_asks(&self) -> Result<Subscriber, Error> {
        let asks = self.client.subscribe(self.asks.clone()).await;
        asks.map_err(|error| Error::nats("listen to standbys", error))
    }

    pub(super) async fn beat(&self, beat: Beat) {
        // The next one comes soon.
        let _ = self.client.publish(self.beats.clone(), encode(&beat).into()).await;
    }

    /// Asks the leader, and returns its answer if one comes.
    pub(super) async fn ask(&self, ask: &Ask) -> Option<Bytes> {
        Some(self.client.request(self.asks.clone(), encode(ask).into()).await.ok()?.payload)
    }

    /// Asks for something that has no answer.
    pub(super) async fn tell(&self, ask: &Ask) {
        // If this is lost, nothing happens, and the node asks again.
        let _ = self.client.publish(self.asks.clone(), encode(ask).into()).await;
    }

    pub(super) async fn answer(&self, to: async_nats::Subject, answer: Bytes) {
        // The standby asks again.
        let _ = self.client.publish(to, answer).await;
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(message).expect("memory is the only limit")
}

/// Reads a message, or returns `None` if another version wrote it.
pub(super) fn decode<T: DeserializeOwned>(message: &async_nats::Message) -> Option<T> {
    postcard::from_bytes(&message.payload).ok()
}
