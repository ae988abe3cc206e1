//! Skips a call, and upgrades a service: "When a service fails" in `docs/server/services.md`.

use serde_json::Value;

use super::members::START_TIME;
use crate::cluster::finding::{Checked, check};
use crate::cluster::http::{API, Request};
use crate::cluster::server::{Ran, Server};
use crate::cluster::service::Service;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::Exit;
use crate::tracer::tasks::sleep;

impl Cluster {
    /// An operator who mends a server in between would end the failure that these steps wait for.
    pub(super) fn intact_service(&self) -> Result<&Service, Skipped> {
        if self.members().iter().any(|server| server.defect.borrow().is_some()) {
            return Err("a server has a defect");
        }
        self.service.as_ref().ok_or("there is no service")
    }

    pub(in crate::cluster) async fn service_status(&self, server: &Server) -> Value {
        self.get(server, &format!("{API}/{}/service", self.main_pipeline())).await.json()
    }

    /// Returns `null` if no server leads. A former leader may show a decision that it hasn't replicated.
    pub(super) async fn leaders_service_status(&self) -> Value {
        let Some(leader) = self.leader_of(self.main_pipeline()).await else { return Value::Null };
        self.service_status(leader).await
    }

    /// Like [`require`](Self::require), for a cluster with an [intact service](Self::intact_service).
    pub(super) async fn await_that(&'static self, mut attempt: impl AsyncFnMut() -> Checked) {
        // The operator may still have to mend JetStream or a channel.
        while self.require(async || attempt().await).await.is_err() {}
    }

    /// Returns the sequence at which the service has stopped, once a critical alert of this kind names it.
    pub(super) async fn alerted_failure(&self, server: &Server, kind: &str) -> Option<u64> {
        let sequence = self.service_status(server).await["failure"]["sequence"].as_u64()?;
        let alerts = self.get(server, "/api/v1/alerts").await.json();
        let alert = alerts.as_array()?.iter().find(|it| it["kind"] == kind && it["level"] == "critical")?;
        let mut numbers = alert["text"].as_str()?.split(|it: char| !it.is_ascii_digit());
        numbers.any(|number| number == sequence.to_string()).then_some(sequence)
    }

    pub(super) async fn fail_and_skip(&'static self, server: &Server, restarts: bool) -> Result<(), Skipped> {
        let service = self.intact_service()?;
        let body = service.failing_call.as_ref().ok_or("the service's description has no `failing_call`")?;
        let key = format!("failing-{}", self.next_number());
        let call = Request { line: format!("POST {API}/{}/call", service.name), key: Some(&key), body };
        self.is_whole.set(false);
        let before = self.disturbances();
        let sequence = self.await_failure(server, &call).await;
        if restarts {
            let line = format!("service restart {}", service.name);
            let ran = self.command(server, &line).await;
            // The command waits only briefly for the recovery, which a fault may hold up.
            let is_live = ran.output.split_whitespace().any(|word| word == "live");
            let is_held_up = !is_live && self.disturbances() != before;
            let is_true = !ran.is_ok() || is_held_up;
            self.note(check!(is_true, FalseExit, "the call isn't skipped yet, but `{line}` has {ran}"));
            let again = self.await_failure(server, &call).await;
            self.note(check!(again == sequence, WrongReply, "it fails at {sequence}, and then at {again}"));
        }
        let line = format!("service skip {} {sequence} --yes", service.name);
        self.insist(&line, async || {
            // An attempt that was interrupted may have had its effect, and the command then refuses.
            let ran = self.command(server, &line).await;
            let status = self.leaders_service_status().await;
            let is_skipped = status["skips"].as_array().is_some_and(|skips| skips.contains(&sequence.into()));
            if is_skipped { Ran { exit: Exit::Code(0), ..ran } } else { ran }
        })
        .await;
        self.settle().await;
        for member in self.members() {
            self.await_that(async || {
                let response = self.request(member, &call).await;
                let is_skipped = response.json()["code"] == "call_skipped";
                check!(is_skipped, Unavailable, "{member} answers a retry of a skipped call with {response}")
            })
            .await;
        }
        Ok(())
    }

    /// Repeats a call until the service has failed on this server. Returns the call's sequence.
    async fn await_failure(&'static self, server: &Server, call: &Request<'_>) -> u64 {
        let mut sequence = None;
        self.await_that(async || {
            let response = self.request(server, call).await;
            sequence = self.alerted_failure(server, "service_failed").await;
            check!(sequence.is_some(), Unavailable, "no alert of {server} names the failing call: {response}")
        })
        .await;
        sequence.expect("the alert names it")
    }

    pub(super) async fn upgrade_service(&'static self, server: &Server) -> Result<(), Skipped> {
        let service = self.intact_service()?;
        let version =
            service.next_version.as_ref().ok_or("the service's description has no `next_version`")?;
        self.has_next_version.set(true);
        for member in self.members() {
            self.restart(member, || ()).await;
            sleep(START_TIME).await;
        }
        let line = format!("service upgrade {} {}", service.name, version.number);
        self.insist_on_command(server, &line).await;
        self.settle().await;
        for member in self.members() {
            self.await_that(async || {
                let shown = &self.service_status(member).await["version"];
                check!(
                    *shown == version.number,
                    Behind,
                    "after the upgrade, {member} has the version {shown}"
                )
            })
            .await;
        }
        Ok(())
    }
}
