//! Reloads a changed configuration: `docs/operating/deployment.md`.
//!
//! The change is a new pipeline.

use std::time::Duration;

use serde_json::json;

use crate::cluster::Cluster;
use crate::cluster::finding::{Checked, check, ensure};
use crate::cluster::model::ORDERS;
use crate::cluster::server::{HANDLER_TIME, Server};
use crate::tracer::tasks::sleep;

/// By this time after SIGHUP, all servers have applied or refused their configuration.
const RELOAD_TIME: Duration = Duration::from_secs(3);

impl Cluster {
    pub(super) async fn reconfigure(&'static self, is_invalid: bool) {
        let name = format!("configured-{}", self.next_number());
        loop {
            let faults = self.disturbances();
            // A server that has just started doesn't handle the signal yet.
            sleep(HANDLER_TIME * 2).await;
            for server in self.members() {
                self.edit_and_validate(server, &name, is_invalid).await;
                server.reload();
            }
            sleep(RELOAD_TIME).await;
            let checked = self.check_reloaded(&name, is_invalid).await;
            if self.disturbances() == faults {
                // Damage may keep a server from opening a pipeline.
                let has_cause = self.members().iter().any(|server| server.defect.borrow().is_some());
                self.note(if has_cause { Ok(()) } else { checked });
                break;
            }
            // A server may have missed the signal, or have started with its former file.
            self.settle().await;
        }
        // Later steps know only the model's pipelines.
        for server in self.members() {
            self.write_configuration(server, &self.configuration(server, &self.members()));
        }
        if !is_invalid {
            self.routine_command(self.any_member(), &format!("pipeline delete {name} --yes")).await;
        }
    }

    async fn edit_and_validate(&self, server: &Server, pipeline: &str, is_invalid: bool) {
        let mut config = self.configuration(server, &self.members());
        let mut pipelines = config["pipelines"].as_array().cloned().unwrap_or_default();
        pipelines.push(json!({"name": pipeline, "consistency": self.definition(ORDERS)["consistency"]}));
        config["pipelines"] = pipelines.into();
        if is_invalid {
            config["server"]["limits"]["read_timeout"] = "soon".into();
        }
        let line = format!("config validate {}", self.write_configuration(server, &config));
        if is_invalid {
            let ran = self.command(server, &line).await;
            self.note(check!(!ran.is_ok(), FalseExit, "the file is invalid, but `{line}` has {ran}"));
        } else {
            self.routine_command(server, &line).await;
        }
    }

    async fn check_reloaded(&self, pipeline: &str, is_invalid: bool) -> Checked {
        let expected = if is_invalid { 404 } else { 200 };
        for server in self.members() {
            let response = self.get_pipeline(server, pipeline).await;
            ensure!(
                response.status == expected,
                Reload,
                "{server} has {response} instead of {expected} for {pipeline}"
            );
        }
        Ok(())
    }
}
