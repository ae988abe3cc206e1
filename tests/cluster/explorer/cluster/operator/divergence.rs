//! Lets replicas diverge, and repairs them: `docs/operating/replicated-services.md`.
//!
//! A diverged server is [apart](Server::is_apart) until its repair, because its outputs are wrong.

use std::fs;
use std::time::Duration;

use crate::cluster::finding::check;
use crate::cluster::http::{API, items};
use crate::cluster::server::{DATA, Server};
use crate::cluster::service::Service;
use crate::cluster::{Cluster, Skipped};
use crate::tracer::tasks::sleep;

/// The leader logs its hashes about once a second.
const HASH_TIME: Duration = Duration::from_secs(2);

impl Cluster {
    fn service_with_other_build(&self) -> Result<&Service, Skipped> {
        let service = self.intact_service()?;
        service.other_build.as_ref().ok_or("the service's description has no `other_build`")?;
        if self.replicas().is_some() || !self.remote_standbys().is_empty() {
            return Err("not every server votes for the service");
        }
        Ok(service)
    }

    /// Logs a call and its hash, from which another build diverges.
    async fn log_result(&'static self, service: &Service, server: &'static Server) {
        let earlier_snapshot = self.leaders_snapshot().await;
        self.call_and_await_hash(service, server).await;
        // The first call after a long idle time makes a snapshot due, and no start replays that call.
        if self.leaders_snapshot().await != earlier_snapshot {
            self.call_and_await_hash(service, server).await;
        }
    }

    /// Returns the sequence of the leader's newest snapshot.
    async fn leaders_snapshot(&self) -> Option<u64> {
        self.leaders_service_status().await["snapshot"]["sequence"].as_u64()
    }

    async fn call_and_await_hash(&'static self, service: &Service, server: &'static Server) {
        self.await_that(async || {
            let result = self.call(service, Some(server)).await;
            check!(result.is_ok(), Unavailable, "{server} takes no call: {}", result.unwrap_err())
        })
        .await;
        sleep(HASH_TIME).await;
    }

    /// Returns the sequence that the alert names.
    async fn await_divergence(&'static self, server: &Server) -> u64 {
        let mut sequence = None;
        self.await_that(async || {
            sequence = self.alerted_failure(server, "diverged").await;
            let status = self.service_status(server).await;
            check!(sequence.is_some(), Unavailable, "{server} has another build, but no alert: {status}")
        })
        .await;
        sequence.expect("the alert names it")
    }

    pub(super) async fn let_one_diverge(&'static self, server: &'static Server) -> Result<(), Skipped> {
        let service = self.service_with_other_build()?;
        if self.members().len() < 3 {
            return Err("the others wouldn't be a majority");
        }
        let other = self.members().into_iter().find(|other| *other != server).expect("there are others");
        server.is_apart.set(true);
        self.restart(server, || server.has_other_build.update(|it| !it)).await;
        self.log_result(service, other).await;
        self.await_divergence(server).await;
        if let Some(query) = service.queries.first() {
            let name = query.name.as_ref().map(|name| format!("/{name}")).unwrap_or_default();
            let response = self
                .ask(server, format!("POST {API}/{}/query{name}?stale=true", service.name), &query.body)
                .await;
            self.note(check!(!response.is_ok(), WrongReply, "{server} has diverged, but answers a query"));
        }
        Ok(())
    }

    /// The other build is the right one from now on.
    pub(super) async fn let_all_diverge(&'static self, chosen: &'static Server) -> Result<(), Skipped> {
        let service = self.service_with_other_build()?;
        self.log_result(service, chosen).await;
        self.begin_era();
        self.model_mut().is_suspended = true;
        self.is_whole.set(false);
        // The new build would diverge from it.
        self.backup.take();
        for server in self.members() {
            // After SIGTERM, it would start from a snapshot, and have nothing to replay.
            server.kill();
            server.has_other_build.update(|it| !it);
            server.is_apart.set(server != chosen);
        }
        self.members().into_iter().for_each(|server| self.start(server));
        for server in self.members() {
            self.await_divergence(server).await;
        }
        Ok(())
    }

    pub(super) async fn accept_divergence(&'static self) {
        // The step's `leader` may mean another server by now.
        let server = self.members().into_iter().find(|it| !it.is_apart.get()).expect("one was chosen");
        let name = self.main_pipeline();
        let before = self.disturbances();
        let earlier = self.reflected_acceptance(server);
        self.await_that(async || {
            let status = self.service_status(server).await;
            if let Some(sequence) = status["failure"]["sequence"].as_u64() {
                self.command(server, &format!("service accept-divergence {name} {sequence} --yes")).await;
            }
            // After a fault, the acceptance may stand although another server leads.
            let has_handed_over = status["phase"] == "standby"
                && self.disturbances() != before
                && self.leaders_service_status().await["phase"] == "live";
            let works = status["phase"] == "live" || has_handed_over;
            check!(works, Unavailable, "{server} doesn't take over: {status}")
        })
        .await;
        // The calls stay, but any server may have written other outputs for them.
        self.model_mut().log(&format!("{name}-outputs")).rewind(0);
        self.repair_diverged().await;
        // Outputs differ only if a replica lacked some when the build changed, which few seeds bring about.
        self.await_that(async || {
            let all: Vec<_> = self.members().into_iter().map(|it| self.reflected_acceptance(it)).collect();
            let is_reflected = all.iter().all(|it| *it == all[0] && *it != earlier);
            let is_alone = !self.is_replicated.get();
            check!(is_reflected || is_alone, Stuck, "the outputs don't all come from one server: {all:?}")
        })
        .await;
    }

    /// Returns the last acceptance that a server's outputs reflect.
    fn reflected_acceptance(&self, server: &Server) -> String {
        let file = format!("{}-outputs/stream/accepted", self.main_pipeline());
        fs::read_to_string(server.host.path(DATA).join(file)).unwrap_or_default()
    }

    pub(super) async fn repair_diverged(&'static self) {
        let (diverged, right): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|it| it.is_apart.get());
        let line = format!("service snapshot {}", self.main_pipeline());
        self.insist_on_command(right[0], &line).await;
        for server in &diverged {
            self.restart(server, || server.has_other_build.set(right[0].has_other_build.get())).await;
        }
        for server in &diverged {
            self.await_that(async || {
                let status = self.service_status(server).await;
                let works = status["phase"] == "standby" || status["phase"] == "live";
                check!(works, Unavailable, "{server} doesn't work after its repair: {status}")
            })
            .await;
            server.is_apart.set(false);
        }
        self.settle().await;
        for server in diverged {
            self.remove_outputs_aside(server).await;
        }
    }

    /// The server must raise an alert for as long as it has such a directory.
    async fn remove_outputs_aside(&'static self, server: &Server) {
        let pipeline = format!("{}-outputs", self.main_pipeline());
        let outputs = server.host.path(DATA).join(&pipeline);
        let entries = fs::read_dir(outputs).expect("it has outputs").map(|it| it.expect("it is readable"));
        let aside: Vec<_> =
            entries.filter(|it| it.file_name().to_string_lossy().contains(".aside-")).collect();
        for entry in aside {
            // The service's log may have been moved aside in the same second.
            let name = format!("{pipeline}/{}", entry.file_name().to_string_lossy());
            // The leader may have a directory of the same name.
            let is_own = |text: &str| text.contains(&name) && !text.starts_with("On the leader");
            let has_alert = async || {
                let alerts = self.get(server, "/api/v1/alerts").await.json();
                items(&alerts).any(|alert| alert["text"].as_str().is_some_and(is_own))
            };
            self.await_that(async || check!(has_alert().await, Stuck, "no alert of {server} names {name}"))
                .await;
            self.tell(&format!("  the operator removes {name} from {server}"));
            fs::remove_dir_all(entry.path()).expect("it can be removed");
            server.flush();
            self.await_that(async || check!(!has_alert().await, Stuck, "{server} still warns of {name}"))
                .await;
        }
    }
}
