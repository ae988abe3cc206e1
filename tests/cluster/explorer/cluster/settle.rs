//! Ends all faults, and requires the cluster to become whole by itself.
//!
//! An operator steps in only for a defect that its server has named.

use std::time::Duration;

use serde_json::json;

use super::finding::{Checked, check, ensure};
use super::http::items;
use super::model::{Existence, Kind};
use super::server::{Server, excerpt};
use super::{Cluster, Unsettled};
use crate::tracer::tasks::{announce, now, sleep, up_to};

/// The virtual time within which each stage of a recovery must end.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

/// The virtual time within which a good majority must take events.
const FAILOVER_TIME: Duration = Duration::from_secs(20);

/// How long a server may try to heal itself before an operator looks at it.
const HEALING_TIME: Duration = Duration::from_secs(10);

/// By this time after the faults, a request that was held up has been handled.
const DRAIN_TIME: Duration = Duration::from_secs(12);

const MAX_START_GAP: Duration = Duration::from_secs(3);
const MIN_POLL_TIME: Duration = Duration::from_millis(50);
const MAX_POLL_TIME: Duration = Duration::from_secs(2);

/// An operator has mended a server, so the checks begin again.
pub(super) struct Mended;

impl Cluster {
    /// Whether the cluster is founded, and has the members and the definitions with which it last settled.
    pub(super) fn is_unchanged(&self) -> bool {
        let unsettled = self.unsettled.get();
        self.is_founded.get() && !unsettled.members && !unsettled.definitions
    }

    pub(super) async fn settle(&'static self) {
        self.tell("  the faults end");
        self.upsets.update(|count| count + 1);
        self.end_faults_except_clocks();
        self.check_wrong_clock().await;
        self.end_faults();
        let (up, mut down): (Vec<_>, Vec<_>) = self.members().into_iter().partition(|server| server.is_up());
        let unsettled = self.unsettled.get();

        // Voters that have all restarted wait for a remote standby.
        let lacks_one_voter = down.len() == 1 && !self.is_remote(down[0]) && self.voters().len() >= 3;
        if lacks_one_voter && self.is_unchanged() && !up.iter().any(|server| server.is_impaired()) {
            self.check_majority_works("with one server down").await;
        }
        fastrand::shuffle(&mut down);
        for (index, server) in down.into_iter().enumerate() {
            if index > 0 && fastrand::bool() {
                sleep(up_to(MAX_START_GAP)).await;
            }
            self.start_after_stop(server).await;
        }
        self.load.is_resting.set(true);
        if unsettled.request {
            sleep(DRAIN_TIME).await;
        }
        while self.become_whole().await.is_err() {}

        for server in self.members() {
            server.forgotten.take();
            if self.setup.writeback {
                server.flush();
            }
        }
        self.rank_members().await;
        // Damage that no scrub has met yet takes effect only at a later start.

        let lost_votes = self.unsettled.get().lost_votes && self.has_impaired();
        self.unsettled.set(Unsettled { lost_votes, ..Unsettled::default() });
        self.is_whole.set(true);
        self.load.is_resting.set(false);
        announce();
        if !self.is_founded.replace(true) {
            self.start_load();
        }
    }

    async fn become_whole(&'static self) -> Result<(), Mended> {
        self.finish_definitions().await?;
        for server in self.members() {
            self.require(async || self.check_scrubbed(server).await).await?;
        }
        // No new event may be needed for this, because it would hide a commit that a standby has missed.
        self.require(async || self.check_converged().await).await?;
        self.require(async || self.check_placement().await).await?;
        self.model_mut().trust_all();
        for server in self.members() {
            self.require(async || {
                let result = self.probe(Some(server)).await;
                check!(result.is_ok(), Unavailable, "{server} takes no event: {}", result.unwrap_err())
            })
            .await?;
        }
        self.verify().await
    }

    /// Repeats a check until it holds. If it doesn't in time, the run ends.
    pub(super) async fn require(
        &'static self,
        mut attempt: impl AsyncFnMut() -> Checked,
    ) -> Result<(), Mended> {
        let start = now();
        loop {
            let Err(finding) = attempt().await else { return Ok(()) };
            let waited = now() - start;
            if waited > HEALING_TIME {
                // A procedure may have been interrupted by a fault that has no end of its own.
                self.end_faults();
            }
            for server in self.members() {
                let is_hopeless = waited > HEALING_TIME || server.process().is_none();
                if is_hopeless && self.names_defect(server).await {
                    self.mend(server);
                    return Err(Mended);
                }
                if is_hopeless
                    && finding.text.starts_with(&format!("{server} "))
                    && server.has_named_defect(&finding.text)
                {
                    let is_ok = self.get(server, "/health").await.json()["status"] == "ok";
                    self.note(check!(!is_ok, FalseHealth, "the status is `ok`, but {}", finding.text));
                    self.mend(server);
                    return Err(Mended);
                }
                // A service manager would do this.
                self.start(server);
            }
            if waited > HEALING_TIME {
                self.vouch_for_site().await;
            }
            if waited > HEALING_TIME && self.resume_channels().await {
                return Err(Mended);
            }
            if waited > RECOVERY_TIME {
                if self.mend_votes().await {
                    return Err(Mended);
                }
                return self.fail(finding).await;
            }
            sleep((waited / 4).clamp(MIN_POLL_TIME, MAX_POLL_TIME)).await;
        }
    }

    /// Has no result if a fault begins meanwhile.
    pub(super) async fn check_majority_works(&self, when: &str) {
        let start = now();
        let faults = self.disturbances();
        while let Err(response) = self.probe(None).await {
            if self.disturbances() != faults {
                return;
            }
            if now() > start + FAILOVER_TIME {
                return self.note(check!(false, MajorityStalls, "{when}, no event is taken: {response}"));
            }
            sleep(MIN_POLL_TIME).await;
        }
    }

    /// Checks that all members are healthy, vote if they should, and have all events that are known.
    pub(super) async fn check_converged(&self) -> Checked {
        let members = self.members();
        for server in &members {
            let health = self.get(server, "/health").await;
            if !health.is_ok() {
                let alerts = self.get(server, "/api/v1/alerts").await.json();
                let alerts: Vec<_> = items(&alerts).map(|it| &it["text"]).collect();
                return check!(
                    false,
                    Unavailable,
                    "{server} has the health {}: {}",
                    health.status,
                    excerpt(&json!(alerts).to_string())
                );
            }
            self.check_knows_sites(server).await?;
        }
        let logs: Vec<_> =
            self.model().logs.iter().map(|(name, log)| (name.clone(), log.kind, log.end())).collect();
        for (pipeline, kind, end) in logs {
            assert!(self.model().logs[&pipeline].existence == Existence::Live);
            let mut ends = Vec::new();
            for server in &members {
                let response = self.get_pipeline(server, &pipeline).await;
                let next = response.json()["next"].as_u64();
                ensure!(next.is_some(), Unavailable, "{server} has no {pipeline}: {response}");
                ends.push(next.unwrap_or_default());
                if self.is_replicated.get() && kind != Kind::Outputs {
                    self.check_voters(server, &pipeline).await?;
                }
            }
            let names: Vec<_> = members.iter().map(|server| server.to_string()).collect();
            let text = format_args!("{pipeline} had {end} events, and {names:?} have {ends:?}");
            ensure!(ends.iter().any(|next| *next >= end), Lost, "{text}");
            ensure!(ends.iter().all(|next| *next >= end), Behind, "{text}");
        }
        Ok(())
    }

    async fn check_voters(&self, server: &Server, pipeline: &str) -> Checked {
        let replica = self.replica(server, pipeline).await;
        let has_leader = replica["leader"].is_string() && replica["problem"].is_null();
        ensure!(has_leader, Unavailable, "{server} has no working replica of {pipeline}: {replica}");
        let voters = replica["voters"].as_array().map_or(0, Vec::len);
        let members = self.voters();
        let all_vote = members.iter().all(|member| member.votes_in(&replica));
        // With `replicas`, the voters may need a rebalance first, so `check_placement` checks them.
        check!(
            all_vote && voters == members.len() || self.replicas().is_some(),
            Voters,
            "of {} members, {server} shows {replica}",
            members.len()
        )
    }

    /// Makes the leader the first member, and so the server `a`.
    async fn rank_members(&self) {
        let leader = self.leader_of(self.main_pipeline()).await;
        self.leader.set(leader);
        self.members.borrow_mut().sort_by_key(|server| {
            let is_elsewhere = self.is_elsewhere(server, self.main_pipeline());
            (Some(*server) != leader, self.is_remote(server), is_elsewhere, server.host.name.clone())
        });
        let names: Vec<_> = self
            .members()
            .iter()
            .zip('a'..)
            .map(|(server, letter)| format!("{letter} is {server}"))
            .collect();
        self.tell(&format!("  the cluster is whole, and {}", names.join(", ")));
    }
}
