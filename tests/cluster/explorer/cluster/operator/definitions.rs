//! Creates, changes and deletes pipelines.

use std::time::Duration;

use futures_util::future::join;
use serde_json::json;

use crate::cluster::effects::epochs_led;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::http::{API, Response};
use crate::cluster::model::{Existence, Kind, Log, ORDERS, TARGETS};
use crate::cluster::server::Server;
use crate::cluster::settle::Mended;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::tasks::{sleep, up_to};

/// By this time, a change has reached all servers.
const SPREAD_TIME: Duration = Duration::from_secs(2);

/// The most by which two operators' edits are apart.
const MAX_EDIT_GAP: Duration = Duration::from_millis(10);

impl Cluster {
    pub(super) fn check_changeable(&self, pipeline: &str) -> Result<(), Skipped> {
        match self.model().logs.get(pipeline) {
            _ if self.setup.configured => Err("the configuration defines the pipelines"),
            Some(log) if log.existence == Existence::Live => Ok(()),
            _ => Err("there is no such pipeline"),
        }
    }

    async fn send_change(&self, server: &Server, line: String, body: &str) -> Response {
        let response = self.ask(server, line, body).await;
        self.tell(&format!(
            "  {server} responds with {}",
            if response.is_ok() { "success".into() } else { response.to_string() }
        ));
        let is_unclear = response.status == 0 || response.status >= 500;
        self.update_unsettled(|it| {
            it.definitions = true;
            it.request |= is_unclear;
        });
        response
    }

    pub(super) async fn change(
        &self,
        server: &Server,
        pipeline: &str,
        retention: &str,
    ) -> Result<(), Skipped> {
        self.check_changeable(pipeline)?;
        let is_steady = self.is_whole.get() && self.setup.no_balance && self.is_replicated.get();
        let faults = self.disturbances();
        let before = self.leader_of(pipeline).await;
        let elections = self.count_elections_of_others(pipeline, before);
        self.model_mut().log(pipeline).set_retention(retention);
        self.model_mut().forgets_keys = true;
        self.send_change(
            server,
            format!("PUT {API}/{pipeline}?force=true"),
            &self.definition(pipeline).to_string(),
        )
        .await;
        if is_steady {
            sleep(SPREAD_TIME).await;
            let after = self.leader_of(pipeline).await;
            let is_interrupted = self.disturbances() != faults;
            self.note(check!(
                before == after || is_interrupted,
                LeaderMoved,
                "a change has moved the lead of {pipeline}"
            ));
            self.note(check!(
                self.count_elections_of_others(pipeline, before) == elections || is_interrupted,
                LeaderMoved,
                "another server has led {pipeline} during a change"
            ));
        }
        Ok(())
    }

    /// Counts how often the members other than `leader` have begun to lead the pipeline.
    fn count_elections_of_others(&self, pipeline: &str, leader: Option<&Server>) -> usize {
        let others = self.members().into_iter().filter(|member| Some(*member) != leader);
        others.map(|member| epochs_led(&member.output(0), pipeline).len()).sum()
    }

    pub(super) async fn edit(&self, one: &Server, other: &Server) -> Result<(), Skipped> {
        self.check_changeable(ORDERS)?;
        let pipeline = self.get_pipeline(other, ORDERS).await.json();
        let revision = pipeline["revision"].as_str().ok_or("the server doesn't respond")?;
        let edit = async |server, delay| {
            sleep(delay).await;
            let mut definition = self.definition(ORDERS);
            definition["max_event"] = format!("{} KiB", 1_024 + self.next_number()).into();
            self.send_change(
                server,
                format!("PUT {API}/{ORDERS}?revision={revision}"),
                &definition.to_string(),
            )
            .await
        };
        let (first, second) = join(edit(one, Duration::ZERO), edit(other, up_to(MAX_EDIT_GAP))).await;
        self.note(check!(
            !first.is_ok() || !second.is_ok(),
            LostEdit,
            "{one} and {other} have both accepted one"
        ));
        Ok(())
    }

    pub(super) async fn resend(&'static self, server: &Server) -> Result<(), Skipped> {
        self.check_changeable(ORDERS)?;
        if !self.model().logs[ORDERS].keeps_all() {
            return Err("events could expire while there is no route");
        }
        let mut without_route = self.definition(ORDERS);
        let stages = without_route["stages"].as_object_mut().ok_or("there is no route")?;
        stages.remove("spread").ok_or("there is no route")?;
        // At most one stage is left, which needs no flow.
        without_route.as_object_mut().expect("it is a definition").remove("flow");

        for definition in [without_route.to_string(), self.definition(ORDERS).to_string()] {
            let change = async || {
                let response =
                    self.send_change(server, format!("PUT {API}/{ORDERS}?force=true"), &definition).await;
                check!(response.is_ok(), Unavailable, "{server} responds to a change with {response}")
            };
            self.require(change).await.map_err(|_| "the cluster needed a repair")?;
            sleep(SPREAD_TIME).await;
        }
        Ok(())
    }

    pub(super) async fn stop_stages(&self, server: &Server) {
        self.update_unsettled(|it| it.stopped_stages = true);
        self.send_change(server, format!("POST {API}/{ORDERS}/stop"), "").await;
    }

    /// Makes the model expect nothing more of a pipeline.
    pub(super) fn give_up(&self, pipeline: &str) {
        if pipeline == ORDERS {
            self.begin_era();
        }
        let mut model = self.model_mut();
        model.era += 1;
        model.log(pipeline).existence = Existence::Unknown;
        for (name, log) in &mut model.logs {
            if pipeline == ORDERS && TARGETS.contains(&name.as_str()) {
                log.expected.clear();
            }
        }
    }

    pub(super) async fn delete(&self, server: &Server, pipeline: &str) -> Result<(), Skipped> {
        self.check_changeable(pipeline)?;
        self.give_up(pipeline);
        for member in self.members() {
            // Another pipeline may get the name.
            member.forgotten.borrow_mut().as_mut().map(|ends| ends.remove(pipeline));
        }
        let is_deleted = self.send_change(server, format!("DELETE {API}/{pipeline}"), "").await.is_ok();
        if is_deleted && !self.unsettled.get().request {
            self.model_mut().log(pipeline).existence = Existence::Deleted;
        }
        Ok(())
    }

    fn streams_that_are(&self, existence: Existence) -> Vec<String> {
        let model = self.model();
        model.streams().into_iter().filter(|name| model.logs[name].existence == existence).collect()
    }

    fn note_created(&self, pipeline: &str, trusts_reads: bool) {
        let mut model = self.model_mut();
        model.era += 1;
        let log = model.log(pipeline);
        *log = Log::new(Kind::Stream, Existence::Live, &log.retention);
        log.trusts_reads = trusts_reads;
    }

    pub(super) async fn create(&self, server: &Server) -> Result<(), Skipped> {
        let deleted = self.streams_that_are(Existence::Deleted);
        for pipeline in &deleted {
            let response =
                self.send_change(server, format!("POST {API}"), &self.definition(pipeline).to_string()).await;
            if response.status == 201 {
                self.note_created(pipeline, false);
            } else {
                self.model_mut().log(pipeline).existence = Existence::Unknown;
            }
            if self.is_replicated.get() {
                let replica = self.replica(server, pipeline).await;
                let voters = replica["voters"].as_array().map_or(0, Vec::len);
                self.update_unsettled(|it| it.voters |= voters < 3);
            }
        }
        if deleted.is_empty() { Err("no pipeline is deleted") } else { Ok(()) }
    }

    /// Deletes the pipelines whose existence is unknown, and waits until no server has a deleted one.
    pub(super) async fn finish_deletions(&'static self) -> Result<(), Mended> {
        for pipeline in self.streams_that_are(Existence::Unknown) {
            self.require(async || {
                for server in self.members() {
                    let response = self.ask(server, format!("DELETE {API}/{pipeline}"), "").await;
                    let is_gone = response.is_ok() || response.status == 404;
                    ensure!(is_gone, Unavailable, "{server} doesn't delete {pipeline}: {response}");
                }
                Ok(())
            })
            .await?;
            self.model_mut().log(&pipeline).existence = Existence::Deleted;
        }
        for pipeline in self.streams_that_are(Existence::Deleted) {
            self.require(async || {
                for server in self.members() {
                    let response = self.get_pipeline(server, &pipeline).await;
                    ensure!(
                        response.status == 404,
                        Unavailable,
                        "{pipeline} doesn't exist, but {server} has {response}"
                    );
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Makes all pipelines exist, with their stages running.
    pub(in crate::cluster) async fn finish_definitions(&'static self) -> Result<(), Mended> {
        self.finish_deletions().await?;
        for pipeline in self.streams_that_are(Existence::Deleted) {
            let definition = self.definition(&pipeline).to_string();
            // A creation that fails may still take effect, and a mend ends the attempts before one succeeds.
            self.model_mut().log(&pipeline).existence = Existence::Unknown;
            self.require(async || self.check_accepts(format!("POST {API}"), &definition).await).await?;
            self.note_created(&pipeline, true);
        }
        if self.unsettled.get().stopped_stages {
            self.require(async || self.check_accepts(format!("POST {API}/{ORDERS}/start"), "").await).await?;
        }
        Ok(())
    }

    /// Requires that a new pipeline works on every server. The old ones work even without the cluster's list.
    pub(in crate::cluster) async fn try_new_pipeline(&'static self) -> Result<(), Mended> {
        let name = format!("new-{}", self.next_number());
        let consistency = self.definition(ORDERS)["consistency"].take();
        let mut definition = json!({"name": name, "consistency": consistency});
        if let Some(replicas) = self.replicas() {
            definition["replicas"] = replicas.into();
        }
        let definition = definition.to_string();
        self.require(async || self.check_accepts(format!("POST {API}"), &definition).await).await?;
        for server in self.members() {
            self.require(async || {
                let response = self.ask(server, format!("POST {API}/{name}/events"), "1").await;
                check!(
                    response.is_ok(),
                    Unavailable,
                    "{server} takes no event for a new pipeline: {response}"
                )
            })
            .await?;
        }
        Ok(())
    }

    async fn check_accepts(&self, line: String, body: &str) -> Checked {
        let server = self.any_member();
        let response = self.ask(server, line.clone(), body).await;
        check!(response.is_ok(), Unavailable, "{server} responds to `{line}` with {response}")
    }
}
