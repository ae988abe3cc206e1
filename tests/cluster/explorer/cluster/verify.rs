//! Compares all that a whole cluster has with the model: replicas, routes, the archive and the outputs.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use serde_json::Value;

use super::Cluster;
use super::finding::{Checked, check, ensure};
use super::http::{API, items};
use super::load::name_of;
use super::model::{ORDERS, Replica};
use super::server::Server;
use super::service::{Service, check_ledger};
use super::settle::Mended;
use crate::tracer::tasks::now;

impl Cluster {
    pub(super) async fn verify(&'static self) -> Result<(), Mended> {
        self.expect_input();
        self.require(async || self.check_stages_are_done().await).await?;
        let pipelines: Vec<_> = self.model().logs.keys().cloned().collect();
        for pipeline in &pipelines {
            for server in self.members() {
                self.verify_replica(server, pipeline).await?;
            }
            self.require(async || self.check_expected(pipeline).await).await?;
            self.require(async || self.check_same_first(pipeline).await).await?;
        }
        for server in self.members() {
            self.require(async || self.check_no_damage(server).await).await?;
            // All services here are deterministic, so a replay for a snapshot must have the live stages'
            // results.
            if self.service.is_some() {
                let warnings = self.service_status(server).await["warnings"].to_string();
                self.note(check!(
                    !warnings.contains("other results the second time"),
                    WrongReply,
                    "{server} warns: {warnings}"
                ));
            }
        }
        self.require(async || self.check_group_is_done().await).await?;
        if self.setup.archive && self.load.has_exact_archive.get() {
            self.require(async || self.check_archive()).await?;
        }
        self.require(async || self.check_new_calls_work().await).await?;
        // These two need the service's whole log.
        if self.setup.log_retention.is_some() {
            return Ok(());
        }
        if ["ledger", "bank"].contains(&self.main_pipeline()) {
            self.require(async || self.check_ledger().await).await?;
        }
        if self.service.as_ref().is_some_and(Service::has_channels) {
            self.require(async || self.check_channels().await).await?;
        }
        Ok(())
    }

    async fn check_same_first(&self, pipeline: &str) -> Checked {
        let mut firsts = BTreeMap::new();
        for server in self.members() {
            let first = self.get_pipeline(server, pipeline).await.json()["first"].as_u64();
            firsts.insert(server.to_string(), first);
        }
        let is_same = firsts.values().min() == firsts.values().max();
        check!(is_same, Behind, "the replicas of {pipeline} begin at {firsts:?}")
    }

    async fn check_no_damage(&self, server: &Server) -> Checked {
        let alerts = self.get(server, "/api/v1/alerts").await.json();
        for alert in items(&alerts) {
            ensure!(alert["kind"] != "replicas_differ", Changed, "{server} reports {}", alert["text"]);
            ensure!(alert["kind"] != "damaged", Unavailable, "{server} reports {}", alert["text"]);
        }
        Ok(())
    }

    async fn check_stages_are_done(&self) -> Checked {
        let leader = self.leader_of(ORDERS).await;
        ensure!(leader.is_some(), Unavailable, "{ORDERS} has no leader");
        let leader = leader.expect("it has one");
        let response = self.get_pipeline(leader, ORDERS).await.json();
        for stage in items(&response["status"]["stages"]) {
            ensure!(stage["lag"] == 0, Stuck, "on {leader}, a stage doesn't finish: {stage}");
        }
        let Some(service) = self.service.as_ref().filter(|service| service.timers_end) else { return Ok(()) };
        for server in self.members() {
            let status = self.get(server, &format!("{API}/{}/service", service.name)).await;
            ensure!(status.json()["timers"] == 0, Stuck, "on {server}, timers don't fire: {status}");
        }
        Ok(())
    }

    async fn verify_replica(&'static self, server: &'static Server, pipeline: &str) -> Result<(), Mended> {
        let end = self.model().logs[pipeline].end();

        self.require(async || {
            let next = self.get_pipeline(server, pipeline).await.json()["next"].as_u64();
            ensure!(next >= Some(end), Behind, "{pipeline} had {end} events, and {server} has {next:?}");
            let events = self.read_all(server, pipeline).await?;
            // Retention may have continued during the read.
            let first = self.get_pipeline(server, pipeline).await.json()["first"].as_u64();
            ensure!(first.is_some(), Unavailable, "{server} has lost {pipeline} during a read");
            let first = first.unwrap_or_default();
            let replica =
                Replica { server: &server.to_string(), first, end, sequences: events.into_keys().collect() };
            // With a wrong clock, retention may take any event for old.
            let time = if self.load.has_true_clocks.get() { now() } else { Duration::MAX };
            let needed = self.model().first_undelivered().filter(|_| pipeline == ORDERS).unwrap_or(u64::MAX);
            let checked = self.model().check_replica(pipeline, &replica, time);
            self.note(checked.and(check!(
                first <= needed,
                RemovedEarly,
                "{server} begins at {first}, but the group still needs {needed}"
            )));
            Ok(())
        })
        .await
    }

    /// Checks for the events whose sequences no response has named: of batches, routes and the input.
    async fn check_expected(&self, pipeline: &str) -> Checked {
        if !self.model().logs[pipeline].keeps_all() {
            // Retention may have removed them before any reader came by.
            self.model_mut().log(pipeline).expected.clear();
        }
        let missing = || self.model().logs[pipeline].expected.first().cloned();
        if missing().is_none() {
            return Ok(());
        }
        let error = self.read(self.any_member(), pipeline, "").await.err().unwrap_or_default();
        check!(
            missing().is_none(),
            Lost,
            "{} never arrives in {pipeline} {error}",
            missing().unwrap_or_default()
        )
    }

    fn check_archive(&self) -> Checked {
        let mut names = BTreeMap::new();
        for entry in fs::read_dir(self.machines.shared.root.join("archive")).expect("it exists") {
            let path = entry.expect("it is readable").path();
            if path.extension().is_none_or(|extension| extension != "ndjson") {
                continue;
            }
            for line in fs::read_to_string(&path).expect("it is text").lines() {
                let event: Value = line.parse().unwrap_or_default();
                let sequence = event["sequence"].as_u64();
                ensure!(sequence.is_some(), Changed, "the archive has a line that is no event");
                let name = name_of(&event["data"]);
                let earlier = names.insert(sequence.unwrap_or_default(), name.clone());
                ensure!(earlier.is_none(), Doubled, "the archive has two lines for {}", event["sequence"]);
            }
        }
        for (sequence, name) in &self.model().logs[ORDERS].events {
            ensure!(names.contains_key(sequence), Lost, "the archive lacks {name} at {sequence}");
            ensure!(names[sequence] == *name, Changed, "at {sequence}, the archive has {}", names[sequence]);
        }
        Ok(())
    }

    async fn check_ledger(&self) -> Checked {
        let server = self.any_member();
        let name = self.main_pipeline();
        let inputs = self.read(server, name, "").await;
        let outputs = self.read(server, &format!("{name}-outputs"), "").await;
        let (Ok(inputs), Ok(outputs)) = (inputs, outputs) else {
            return check!(false, Unavailable, "{server} can't read the ledger's log or its outputs");
        };
        let outputs: Vec<_> = outputs.into_values().collect();
        let checked = check_ledger(&inputs, &self.model().logs[name], &outputs);
        if checked.as_ref().is_err_and(|finding| finding.check.ends_run()) {
            return checked;
        }
        self.note(checked);
        Ok(())
    }
}
