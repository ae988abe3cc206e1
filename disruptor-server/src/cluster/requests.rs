//! What servers ask each other, beside Raft. Requests and responses are encoded with `postcard`, so any
//! change needs a new version in `wire.rs` of `disruptor-cluster`.

use std::collections::BTreeMap;
use std::ops::Range;
use std::thread;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use disruptor_engine::Sequence;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Cluster, Raft};
use crate::pipeline::Delivery;
use crate::pipelines::Refusal;

/// [`Cluster::respond`] shows the response to each.
#[derive(Serialize, Deserialize)]
pub(super) enum Request<'a> {
    /// Events for a pipeline that the receiver leads.
    Publish(&'a str, Vec<Delivery>),
    /// Messages for a service that the receiver leads.
    Messages(&'a str, Bytes),
    /// A standby's build of a service.
    Build {
        service: &'a str,
        server: &'a str,
        build: Bytes,
    },
    /// Which of a service's outputs can be copied.
    OutputsRange(&'a str),
    /// A page of the outputs that were computed from the log with this id.
    Outputs {
        service: &'a str,
        log: u64,
        from: Sequence,
    },
    Checksum(Events<'a>),
    /// What the receiver stores under a pipeline's name.
    Holding(&'a str),
    /// Why the receiver can't run a definition.
    Objection(&'a str),
    /// The list's entry for this name has changed.
    Obey(&'a str),
    /// Whether the log of a pipeline that the receiver leads has the listed definition.
    Confirm(&'a str),
    /// The receiver's alerts under these thresholds. Both are JSON, because they omit empty fields.
    Alerts(&'a str),
    /// The replicas whose leadership may move.
    Movable,
    Clock,
    /// A report of each of the receiver's replicas.
    Replicas,
    /// The status of those of these pipelines that are open, as JSON.
    Statuses(Vec<String>),
    /// The receiver should take over this pipeline, within this time.
    Lead(&'a str, Duration),
    /// What a recovery without these servers would do to the receiver's pipelines.
    PlanRecovery(Vec<String>),
    Recover(Vec<String>),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Events<'a> {
    pub(super) pipeline: &'a str,
    pub(super) id: u64,
    /// Only replicas that follow the same leader must agree.
    pub(super) epoch: u64,
    pub(super) events: Range<Sequence>,
}

impl Request<'_> {
    /// Returns a server's response, or what has gone wrong, as the words after the server's name.
    pub(super) fn ask<R: DeserializeOwned>(
        &self,
        raft: &Raft,
        server: &str,
        limit: Duration,
    ) -> Result<R, String> {
        match raft.request(server, encode(self), limit) {
            Ok(Some(response)) => {
                postcard::from_bytes(&response).map_err(|_| "is starting or stopping".to_owned())
            }
            Ok(None) => Err("is down".to_owned()),
            Err(error) => Err(format!("doesn't answer: {error}")),
        }
    }

    /// Asks all connected servers at once, and returns the responses that arrive in time.
    pub(super) fn ask_all<R: DeserializeOwned + Send>(
        &self,
        raft: &Raft,
        limit: Duration,
    ) -> BTreeMap<String, R> {
        thread::scope(|scope| {
            let mut askers = Vec::new();
            for server in raft.connected_nodes() {
                let ask = move || self.ask(raft, &server, limit).ok().map(|response| (server, response));
                // If the thread can't be started, the server counts as silent.
                askers.extend(thread::Builder::new().name("ask".to_owned()).spawn_scoped(scope, ask));
            }
            askers.into_iter().filter_map(|asker| asker.join().expect("a request doesn't panic")).collect()
        })
    }
}

impl Cluster {
    /// Returns the encoded response, or `None` if there is none to give.
    pub(super) fn respond(&self, request: &[u8]) -> Option<Vec<u8>> {
        let outcome = |result: Result<(), Refusal>| encode(&result.map_err(|it| it.line()));
        let services = self.pipelines.services();
        Some(match postcard::from_bytes(request).ok()? {
            Request::Publish(pipeline, events) => encode(&self.publish_relayed(pipeline, &events)),
            Request::Messages(service, messages) => {
                encode(&Bytes::from(services.get(service)?.backend.receive(&messages)))
            }
            Request::Build { service, server, build } => {
                services.get(service)?.backend.note_build(server, &build);
                Vec::new()
            }
            Request::OutputsRange(service) => encode(&self.outputs.own_range(service)?),
            Request::Outputs { service, log, from } => encode(&self.outputs.own_page(service, log, from)?),
            Request::Checksum(events) => encode(&events.checksum(self)),
            Request::Holding(name) => encode(&self.list.holding(name)),
            Request::Objection(text) => encode(&self.list.objection(text)),
            Request::Obey(name) => outcome(self.list.apply_announced(name)),
            Request::Confirm(name) => outcome(self.list.confirm_change(name)),
            Request::Alerts(thresholds) => {
                let alerts = self.own_alerts.get()?(&serde_json::from_str(thresholds).ok()?)?;
                encode(&serde_json::to_string(&alerts).ok()?)
            }
            Request::Movable => encode(&self.leaders.offer()),
            Request::Replicas => encode(&self.own_reports()),
            Request::Statuses(names) => {
                let open = names.iter().filter_map(|name| Some(self.pipelines.get(name)?.pipeline.report()));
                encode(&serde_json::to_string(&Vec::from_iter(open)).ok()?)
            }
            Request::Lead(name, limit) => encode(&self.leaders.take(name, limit)),
            Request::PlanRecovery(lost) => {
                encode(&self.raft.plan_recovery(Some(&lost)).map_err(|it| it.to_string()))
            }
            Request::Recover(lost) => encode(&self.recover_own(&lost).map_err(|it| it.line())),
            Request::Clock => encode(&SystemTime::now()),
        })
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Vec::new()).expect("memory is the only limit")
}
