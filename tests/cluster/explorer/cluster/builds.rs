//! Deploys a service's new build one server at a time, and checks which calls the cluster takes meanwhile.

use serde_json::Value;

use super::finding::{Checked, check, ensure};
use super::server::Server;
use super::service::{NewBuild, Service};
use super::{Cluster, Skipped};
use crate::scenario::Action;

/// A call that only the new build knows.
pub(super) struct NewCall {
    input: Value,
    /// Whether its only attempt was refused.
    is_refused: bool,
}

impl NewCall {
    pub(super) fn new(input: &str) -> Self {
        Self { input: input.parse().expect("it is JSON"), is_refused: false }
    }

    /// `old` is a member that has the old build.
    pub(super) fn check_logged(&self, logged: Option<&Value>, old: Option<&str>) -> Checked {
        let input = &self.input;
        ensure!(!self.is_refused, Deploy, "a refused call is in the log: {input}");
        if let Some(old) = old {
            return check!(false, Deploy, "a new call is accepted while {old} has the old build: {input}");
        }
        let logged = logged.unwrap_or(input);
        check!(logged == input, Deploy, "the log has another call, {logged}, instead of {input}")
    }
}

impl Cluster {
    pub(super) fn new_build(&self) -> Option<(&Service, &NewBuild)> {
        self.service.as_ref().and_then(|service| Some((service, service.new_build.as_ref()?)))
    }

    fn old_member(&self) -> Option<&'static Server> {
        self.members().into_iter().find(|server| !server.has_new_build.get())
    }

    pub(super) async fn deploy(&self, named: &'static Server, kills: bool) -> Result<(), Skipped> {
        self.new_build().ok_or("the service's description has no `new_build`")?;
        // The letters change whenever the cluster settles, so a seed can't name each server once.
        let server = Some(named).filter(|it| !it.has_new_build.get()).or_else(|| self.old_member());
        let server = server.ok_or("all servers have the new build")?;
        self.tell(&format!("  that is {server}"));
        // The restart would hide a failure.
        self.note(self.check_service_works(server).await);
        self.note_peers();
        if kills {
            server.kill();
        }
        self.restart(server, || server.has_new_build.set(true)).await;
        Ok(())
    }

    pub(super) async fn finish_deploying(&'static self) {
        if self.new_build().is_none() {
            return;
        }
        if self.must_settle_before_deploying() {
            self.settle().await;
        }
        while let Some(server) = self.old_member() {
            self.tell("  the next server gets the new build");
            self.deploy(server, false).await.expect("it has the old build");
        }
    }

    /// A leader that has lost its files may have taken the only record of its last results. The service then
    /// waits for an operator, unless a server with the old build takes over.
    pub(super) fn must_settle_before_deploying(&self) -> bool {
        self.unsettled.get().members || self.has_impaired()
    }

    /// An old build needn't open a new one's directory or backup. And a server that the cluster has dropped
    /// holds up no new call, although it may return.
    pub(super) fn check_builds_allow(&self, action: &Action) -> Result<(), Skipped> {
        let needs_one_build = matches!(
            action,
            Action::Copy { .. }
                | Action::Restore { .. }
                | Action::RestoreCluster { .. }
                | Action::RestoreServer { .. }
                | Action::CopySlowly
                | Action::Add { .. }
                | Action::Remove { .. }
                | Action::Leave { .. }
                | Action::Replace { dead: false, .. }
                | Action::Resolve { .. }
                | Action::Recover { .. }
                | Action::LoseSite { .. }
        );
        let has_begun = self.servers.borrow().iter().any(|server| server.has_new_build.get());
        let is_deploying = has_begun && self.old_member().is_some();
        if needs_one_build && is_deploying { Err("the servers have different builds") } else { Ok(()) }
    }

    /// Checks a call that a reply or a read shows in the log. No member returns to the old build, so one that
    /// has it now had it when the call was logged.
    pub(super) fn check_logged_call(&self, name: &str, logged: Option<&Value>) -> Checked {
        let model = self.model();
        let Some(call) = model.new_calls.get(name) else { return Ok(()) };
        call.check_logged(logged, self.old_member().map(Server::to_string).as_deref())
    }

    /// Checks a call that has got an error with this code. An earlier attempt may still be on its way.
    pub(super) fn note_refusal(&self, name: &str, code: &Value, is_first_attempt: bool) -> Checked {
        let Some((service, _)) = self.new_build() else { return Ok(()) };
        let mut model = self.model_mut();
        ensure!(code != "idempotency_key_reused", Deploy, "the retry of {name} is taken for another call");
        if code != "invalid_input" {
            return Ok(());
        }
        let is_logged = model.logs[&service.name].has(name);
        let Some(call) = model.new_calls.get_mut(name) else {
            return check!(false, Deploy, "an old call is refused: {name}");
        };
        call.is_refused = is_first_attempt;
        check!(!is_logged, Deploy, "a refused call is in the log: {}", call.input)
    }

    pub(super) async fn check_service_works(&self, server: &Server) -> Checked {
        if !server.is_up() {
            return Ok(());
        }
        let status = self.service_status(server).await;
        let failure = &status["failure"];
        let has_cause = match failure["kind"].as_str() {
            None | Some("storage") => true,
            Some("input" | "diverged") => false,
            Some(_) => !self.are_disks_intact.get(),
        };
        check!(has_cause, Deploy, "the service has failed on {server}: {failure}")
    }

    /// Once all members have the new build, each must take each new call. Its answers to the queries are then
    /// left for the ledger's model, which judges those that precede a call.
    pub(super) async fn check_new_calls_work(&self) -> Checked {
        let Some((service, build)) = self.new_build().filter(|_| self.old_member().is_none()) else {
            return Ok(());
        };
        for server in self.members() {
            for template in &build.calls {
                if let Err(response) = self.call_new(service, template, Some(server)).await {
                    return check!(false, Unavailable, "{server} takes no new call: {response}");
                }
            }
            for query in &service.queries {
                self.note(self.query_one(service, query, server).await);
            }
        }
        let result = self.call(service, None).await;
        check!(result.is_ok(), Unavailable, "the service takes no call: {}", result.unwrap_err())
    }
}
