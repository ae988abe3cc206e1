//! Reads events from any replica.

use std::collections::BTreeMap;

use serde_json::Value;

use super::name_of;
use crate::cluster::Cluster;
use crate::cluster::finding::{Check, Checked, Finding, check, ensure};
use crate::cluster::http::API;
use crate::cluster::model::Kind;
use crate::cluster::server::Server;

/// A reader gets so many of the last events.
const TAIL_EVENTS: u64 = 20;

impl Cluster {
    pub(super) async fn read_some(&self) {
        let pipelines: Vec<_> = self.model().logs.keys().cloned().collect();
        let pipeline = fastrand::choice(pipelines).expect("there is a pipeline");
        let (server, is_stale) = (self.any_member(), fastrand::bool());
        let era = self.model().era;
        let seen = self.model().logs[&pipeline].events.keys().next_back().copied();
        let counted = self.counts_read(server, &pipeline, era);
        // Reads fail during faults. Whether they work afterwards is checked when the cluster settles.
        let Ok(events) =
            self.read(server, &pipeline, &format!("?from=-{TAIL_EVENTS}&stale={is_stale}")).await
        else {
            return;
        };
        // Retention may have left no event.
        if let (Some(seen), Some(&last)) = (seen, events.keys().next_back())
            && !is_stale
            && self.is_replicated.get()
            && counted
            && self.counts_read(server, &pipeline, era)
        {
            self.note(check!(
                last >= seen,
                StaleRead,
                "on {server}, {pipeline} ends at {last}, after a client saw {seen}"
            ));
        }
    }

    /// Whether a read that began in this era says something about the pipeline that the model knows.
    fn counts_read(&self, server: &Server, pipeline: &str, era: u64) -> bool {
        let model = self.model();
        model.trusts(pipeline, era) && model.logs[pipeline].trusts_reads && !server.is_apart.get()
    }

    /// Returns the data of the events by their sequences, or the server's error.
    pub(in crate::cluster) async fn read(
        &self,
        server: &Server,
        pipeline: &str,
        query: &str,
    ) -> Result<BTreeMap<u64, Value>, String> {
        let era = self.model().era;
        let counts = || self.counts_read(server, pipeline, era);
        let counted = counts();
        let response = self.get(server, &format!("{API}/{pipeline}/events{query}")).await;
        if !response.is_ok() {
            return Err(response.to_string());
        }
        let mut events = BTreeMap::new();
        for event in serde_json::Deserializer::from_slice(&response.body).into_iter::<Value>() {
            let mut event = event.map_err(|error| format!("a line isn't JSON: {error}"))?;
            // An error can be the last line.
            let Some(sequence) = event["sequence"].as_u64().filter(|_| event["code"].is_null()) else {
                return Err(event.to_string());
            };
            if let Some((_, build)) = self.new_build().filter(|(service, _)| service.name == pipeline) {
                build.remove_defaults(&mut event["data"]);
            }
            if counted && counts() {
                let previous = events.last_key_value().map(|(previous, _)| *previous);
                self.note(self.note_read(server, pipeline, previous, &event));
            }
            events.insert(sequence, event["data"].take());
        }
        Ok(events)
    }

    /// Reads a whole pipeline, which must be available.
    pub(in crate::cluster) async fn read_all(
        &self,
        server: &Server,
        pipeline: &str,
    ) -> Result<BTreeMap<u64, Value>, Finding> {
        let unavailable = |error| Finding {
            check: Check::Unavailable,
            text: format!("{server} can't read {pipeline}: {error}"),
        };
        self.read(server, pipeline, "").await.map_err(unavailable)
    }

    fn note_read(&self, server: &Server, pipeline: &str, previous: Option<u64>, event: &Value) -> Checked {
        let mut model = self.model_mut();
        let sequence = event["sequence"].as_u64().unwrap_or(0);
        let kind = model.logs[pipeline].kind;
        if let Some(previous) = previous {
            let follows = sequence == previous + 1 || kind == Kind::Calls && sequence > previous;
            ensure!(follows, Lost, "on {server}, {pipeline}/{sequence} follows {previous}");
        }
        let data = name_of(&event["data"]);
        let name = match (kind, event["id"].as_str()) {
            (Kind::Stream, _) => data,
            (Kind::Calls, Some(key)) => key.to_owned(),
            (Kind::Calls, None) if model.sent.contains_key(&data) => data,
            (Kind::Outputs, _) if self.service.as_ref().is_some_and(|it| it.unique_outputs) => data,
            // What a service writes by itself needn't be unique.
            (Kind::Calls | Kind::Outputs, _) => format!("{data}@{sequence}"),
        };
        model.observe(pipeline, sequence, &name, &format!("a read from {server}"))?;
        drop(model);
        self.check_logged_call(&name, Some(&event["data"]))
    }
}
