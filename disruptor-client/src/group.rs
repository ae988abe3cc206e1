//! Consumer groups: workers that share a pipeline's events.

use std::time::Duration;

use disruptor_api::{
    Accepted, Ack, Extension, GroupList, GroupSettings, GroupStart, GroupStatus, Nack, Pulled, Rejection,
    Rewind, TimeSpan, build,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::http::Call;
use crate::pipeline::Pipeline;

/// A handle to a consumer group on a server. Every method is safe to repeat, so the client retries it.
///
/// The methods that report about events take the `lease` of the pull that delivered them.
#[derive(Clone, Debug)]
pub struct Group {
    pipeline: Pipeline,
    name: String,
}

impl Pipeline {
    /// Returns a handle to the consumer group with this name, without checking that it exists.
    #[must_use]
    pub fn group(&self, name: impl Into<String>) -> Group {
        Group { pipeline: self.clone(), name: name.into() }
    }

    /// Returns the pipeline's consumer groups.
    pub fn groups(&self) -> Result<Vec<GroupStatus>> {
        Ok(self.ask::<GroupList>("GET /api/v1/disruptor/{pipeline}/groups")?.groups)
    }
}

impl Group {
    /// Creates the group, or changes its settings. An existing group keeps its progress.
    pub fn create(&self, settings: &GroupSettings) -> Result<GroupStatus> {
        self.send("PUT /api/v1/disruptor/{pipeline}/groups/{group}", settings)
    }

    /// Returns the group's settings and state.
    pub fn status(&self) -> Result<GroupStatus> {
        self.pipeline.client.http.json(&self.call("GET /api/v1/disruptor/{pipeline}/groups/{group}"))
    }

    /// Deletes the group. Its dead letters stay.
    pub fn delete(&self) -> Result {
        self.pipeline.client.http.delete(&self.call("DELETE /api/v1/disruptor/{pipeline}/groups/{group}"))
    }

    /// Moves the group to an earlier or a later event. Every event from `start` on is delivered again.
    pub fn rewind(&self, start: GroupStart) -> Result<GroupStatus> {
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/rewind", &build!(Rewind { start }))
    }

    /// Takes up to `max` events, and waits up to `wait` for the first one.
    ///
    /// # Errors
    /// If an event's data isn't a `T`, the whole pull fails, and its events are delivered again after the
    /// group's `ack_wait`. To reject such events one by one, pull [`serde_json::Value`]s.
    pub fn pull<T: DeserializeOwned>(&self, max: usize, wait: Duration) -> Result<Pulled<T>> {
        let call = self
            .call("POST /api/v1/disruptor/{pipeline}/groups/{group}/pull")
            .query("max", Some(max))
            .query("wait", Some(wait.as_secs_f64()));
        self.pipeline.client.http.json(&call.extra_time(wait))
    }

    /// Finishes events. When this returns, the group never delivers them again.
    pub fn ack(&self, sequences: &[i64], lease: u64) -> Result<Accepted> {
        let body = build!(Ack { sequences: sequences.to_vec(), lease });
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/ack", &body)
    }

    /// Gives the worker more time: `ack_wait` from now on, or else the group's `ack_wait`.
    pub fn extend(&self, sequences: &[i64], lease: u64, ack_wait: Option<Duration>) -> Result<Accepted> {
        let body =
            build!(Extension { sequences: sequences.to_vec(), lease, ack_wait: ack_wait.map(TimeSpan) });
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/extend", &body)
    }

    /// Returns events, so that they are delivered again after `delay`. This counts as a failed attempt. If it
    /// was the last attempt, the dead letter shows `reason`.
    pub fn nack(&self, sequences: &[i64], lease: u64, delay: Duration, reason: &str) -> Result<Accepted> {
        let (delay, reason) = (Some(TimeSpan(delay)), Some(reason.to_owned()));
        let body = build!(Nack { sequences: sequences.to_vec(), lease, delay, reason });
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/nack", &body)
    }

    /// Like [`nack`](Self::nack), but each event waits for 1 s after its first failure, and four times as
    /// long after each further failure, up to 5 minutes. A short outage then doesn't use up its attempts.
    pub fn nack_with_backoff(&self, sequences: &[i64], lease: u64, reason: &str) -> Result<Accepted> {
        let body = build!(Nack { sequences: sequences.to_vec(), lease, reason: Some(reason.to_owned()) });
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/nack", &body)
    }

    /// Turns events into dead letters at once.
    pub fn reject(&self, sequences: &[i64], lease: u64, reason: &str) -> Result<Accepted> {
        let body =
            build!(Rejection { sequences: sequences.to_vec(), lease, reason: Some(reason.to_owned()) });
        self.send("POST /api/v1/disruptor/{pipeline}/groups/{group}/reject", &body)
    }

    fn call<'a>(&self, route: &'static str) -> Call<'a> {
        Call::new(route, &[&self.pipeline.name, &self.name]).idempotent()
    }

    fn send<T: DeserializeOwned>(&self, route: &'static str, body: &impl Serialize) -> Result<T> {
        let body = serde_json::to_vec(body).map_err(Error::data)?;
        self.pipeline.client.http.json(&self.call(route).body("application/json", &body))
    }
}
