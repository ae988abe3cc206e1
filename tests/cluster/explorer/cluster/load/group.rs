//! The consumer group of `orders`, and its worker.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use super::name_of;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::http::API;
use crate::cluster::model::{Group, ORDERS};
use crate::cluster::server::Server;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::tasks::{sleep, up_to};

/// With so many attempts, no event becomes a dead letter.
const ATTEMPTS: u64 = 1000;

fn group_path(name: &str) -> String {
    format!("{API}/{ORDERS}/groups/{name}")
}

impl Cluster {
    pub(in crate::cluster) async fn replace_group(
        &self,
        server: &Server,
        is_idle: bool,
    ) -> Result<(), Skipped> {
        self.load.has_had_group.set(true);
        let old = self.model_mut().group.take();
        if let Some(old) = old {
            self.ask(server, format!("DELETE {}", group_path(&old.name)), "").await;
        }
        let name = format!("group-{}", self.next_number());
        let era = self.model().era;
        let settings = json!({"ack_wait": "2 s", "attempts": ATTEMPTS}).to_string();
        let response = self.ask(server, format!("PUT {}", group_path(&name)), &settings).await;
        self.tell(&format!("  {server} responds with {response}"));
        let text = response.to_string();
        if response.status == 502 || text.ends_with("timed out") || text.contains("Input/output error") {
            // The request has reached a server whose disk hangs or fails, so the step has taken place.
            return Ok(());
        }
        let mut model = self.model_mut();
        let start = response.json()["position"].as_u64().filter(|_| model.trusts(ORDERS, era));
        let start = start.ok_or("the group wasn't created")?;
        model.group =
            Some(Group { name, is_idle, start, delivered: BTreeSet::new(), acknowledged: BTreeSet::new() });
        Ok(())
    }

    /// Returns the group's name, if its worker is at work.
    fn working_group(&self) -> Option<String> {
        let model = self.model();
        model
            .group
            .as_ref()
            .filter(|group| !group.is_idle && !model.is_suspended)
            .map(|group| group.name.clone())
    }

    /// The worker continues while the cluster settles.
    pub(super) async fn work_for_group(&self, pace: Duration) {
        loop {
            sleep(up_to(pace * 2)).await;
            while let Some(name) = self.working_group()
                && self.work_once(&name).await
            {}
        }
    }

    /// Returns whether more events may be waiting.
    async fn work_once(&self, name: &str) -> bool {
        const PULLED_EVENTS: usize = 50;
        let server = self.any_member();
        let path = group_path(name);
        let is_current = || self.working_group().is_some_and(|it| it == name) && !server.is_apart.get();
        let pulled =
            self.ask(server, format!("POST {path}/pull?max={PULLED_EVENTS}&wait=0"), "").await.json();
        let Some(events) = pulled["events"].as_array().filter(|all| !all.is_empty() && is_current()) else {
            return false;
        };
        events.iter().for_each(|event| self.note(self.note_delivery(server, event)));
        let sequences: Vec<_> = events.iter().filter_map(|event| event["sequence"].as_u64()).collect();
        let body = json!({"sequences": sequences, "lease": pulled["lease"]}).to_string();
        let response = self.ask(server, format!("POST {path}/ack"), &body).await;
        if response.is_ok() && response.json()["accepted"] == sequences.len() && is_current() {
            self.model_mut().group.as_mut().expect("it is current").acknowledged.extend(sequences);
        }
        events.len() == PULLED_EVENTS
    }

    fn note_delivery(&self, server: &Server, event: &Value) -> Checked {
        let mut model = self.model_mut();
        let sequence = event["sequence"].as_u64().unwrap_or_default();
        let group = model.group.as_mut().expect("it is current");
        group.delivered.insert(sequence);
        ensure!(!group.acknowledged.contains(&sequence), Group, "{server} delivers {sequence} after its ack");
        model.observe(ORDERS, sequence, &name_of(&event["data"]), &format!("a pull from {server}"))
    }

    /// Checks that the worker has got every event, and that the group still has its settings.
    pub(in crate::cluster) async fn check_group_is_done(&self) -> Checked {
        let Some(name) = self.working_group() else { return Ok(()) };
        let missing = self.model().first_undelivered();
        let response = self.get(self.any_member(), &group_path(&name)).await;
        let status = response.json();
        ensure!(status["lag"] == 0, Stuck, "the group doesn't finish: {response}");
        // A group whose saved state is lost continues from its position, with the default settings.
        self.note(check!(status["attempts"] == ATTEMPTS, Group, "it has lost its settings: {response}"));
        let is_skipped = missing.is_some() && missing == self.model().first_undelivered();
        self.note(check!(
            !is_skipped && status["expired"] == 0,
            Group,
            "it never got {missing:?}: {response}"
        ));
        Ok(())
    }
}
