//! Changes the cluster: `docs/operating/replication.md` and `membership.md`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;

use crate::cluster::finding::{Checked, check};
use crate::cluster::http::API;
use crate::cluster::model::{Existence, ORDERS};
use crate::cluster::server::{Ran, Server, excerpt};
use crate::cluster::{Cluster, Skipped};
use crate::scenario::{MissedChange, RecoverOptions};
use crate::tracer::tasks::sleep;
use crate::tracer::{DiskState, Exit};

const MAX_MEMBERS: usize = 7;

/// An exit code of the CLI.
const NOT_FOUND: i32 = 5;

/// How long an operator lets a server start before the next command.
pub(super) const START_TIME: Duration = Duration::from_secs(1);

/// After this time without a majority, the servers raise their alert.
pub(super) const ALERT_TIME: Duration = Duration::from_secs(4);

/// In this time, a healthy disk syncs all that a server has queued.
const SYNC_TIME: Duration = Duration::from_millis(200);

/// The sequence after the last event, by pipeline.
type Ends = BTreeMap<String, u64>;

impl Cluster {
    pub(super) fn check_replicated(&self) -> Result<(), Skipped> {
        if self.is_replicated.get() { Ok(()) } else { Err("it is a single server") }
    }

    /// Restarts a server, and makes a change while it is down.
    pub(in crate::cluster) async fn restart(&self, server: &Server, change: impl FnOnce()) {
        self.hold_and_stop(&[server]).await;
        change();
        self.release(server);
    }

    /// Starts a new cluster around the only server that has data, and replicates its pipelines.
    pub(super) async fn start_around(&'static self, first: &Server) {
        self.members().into_iter().for_each(|server| self.start(server));
        if self.is_replicated.get() {
            // Each pipeline gets its voters one by one, and survives the loss of a server only with the
            // third.
            self.update_unsettled(|it| it.definitions = true);
            sleep(START_TIME).await;
            let streams = self.model().streams();
            for pipeline in streams {
                let line = format!("cluster replicate {pipeline}");
                self.insist_on_command(first, &line).await;
            }
        }
        self.settle().await;
    }

    pub(super) async fn convert(&'static self) -> Result<(), Skipped> {
        let first = self.members()[0];
        if self.is_replicated.get() || first.defect.borrow().is_some() {
            return Err("it is no intact single server");
        }
        self.list_all_as_seeds();
        self.restart(first, || {
            self.is_replicated.set(true);
            self.add_member();
            self.add_member();
        })
        .await;
        self.start_around(first).await;
        Ok(())
    }

    pub(super) fn add(&self, peer: &Server, is_remote: bool) -> Result<(), Skipped> {
        self.check_replicated()?;
        if self.members().len() >= MAX_MEMBERS {
            return Err("the cluster is large enough");
        }
        let new = self.add_member();
        new.is_at_second_site.set(is_remote != self.has_changed_site.get());
        self.empty_disk(new);
        self.update_unsettled(|it| it.members = true);
        self.tell(&format!("  the new server is {new}"));
        self.start_among(new, &[new, peer]);
        Ok(())
    }

    fn retire(&self, server: &Server) {
        self.note(server.check_output());
        server.kill();
        self.members.borrow_mut().retain(|member| *member != server);
        self.update_unsettled(|it| it.members = true);
    }

    /// The command must refuse if the others can't continue, so it may be run at any time.
    pub(super) async fn leave(&self, servers: &[&'static Server]) -> Result<(), Skipped> {
        let (members, voters) = (self.members(), self.voters());
        let (leaving, others): (Vec<_>, Vec<_>) = voters.iter().copied().partition(|it| servers.contains(it));
        let is_too_small = voters.len() < 3 && !leaving.is_empty();
        if is_too_small || servers.is_empty() || !servers.iter().all(|server| members.contains(server)) {
            return Err("too few servers would remain, or these are no members");
        }
        if others.len() < 3 && others.iter().any(|other| other.has_latent_damage()) {
            return Err("the others wouldn't be a good majority");
        }
        if !self.empty_for_leave(&leaving).await? {
            return Ok(());
        }
        // A deletion that is under way may take effect after the probe.
        let has_orders = self.model().logs[ORDERS].existence == Existence::Live;
        let faults = self.disturbances();
        let did_work = has_orders && self.is_calm() && self.probe(None).await.is_ok();
        let results = match servers {
            [server] => vec![self.routine_command(server, "cluster leave").await.is_ok()],
            _ => join_all(servers.iter().map(|server| self.request_leave(server))).await,
        };
        let mut refused = Vec::new();
        for (server, has_left) in servers.iter().zip(results) {
            if has_left {
                self.hold_and_stop(&[server]).await;
                self.retire(server);
            } else {
                refused.push(server);
            }
        }
        if did_work && self.disturbances() == faults {
            self.check_majority_works("after `cluster leave`").await;
        }
        for server in refused {
            // It may have left all the same, which lasts until it restarts.
            self.update_unsettled(|it| it.members = true);
            self.restart(server, || ()).await;
        }
        Ok(())
    }

    /// The operator's machine runs only one command at a time.
    async fn request_leave(&self, server: &Server) -> bool {
        let response = self.ask(server, "POST /api/v1/cluster/leave".to_owned(), "").await;
        self.tell(&format!("  {server} responds with {}", excerpt(&response.to_string())));
        response.is_ok()
    }

    pub(super) async fn remove(&self, server: &'static Server) -> Result<(), Skipped> {
        self.check_impair(server)?;
        self.is_whole.set(false);
        self.retire(server);
        self.run_remove(server).await;
        Ok(())
    }

    async fn run_remove(&self, server: &Server) {
        let line = format!("cluster remove {server}");
        self.insist(&line, async || match self.command(self.any_member(), &line).await {
            // It has lost its vote already, and the others have forgotten it in a restart.
            ran @ Ran { exit: Exit::Code(NOT_FOUND), .. } => Ran { exit: Exit::Code(0), ..ran },
            ran => ran,
        })
        .await;
    }

    pub(super) async fn replace(
        &'static self,
        server: &'static Server,
        is_dead: bool,
    ) -> Result<(), Skipped> {
        if !self.may_impair(server) || self.members().len() >= MAX_MEMBERS {
            return Err("the others wouldn't be a good majority, or are too many");
        }
        if is_dead {
            self.retire(server);
        }
        self.add(self.any_member(), self.is_remote(server))?;
        if is_dead {
            self.run_remove(server).await;
        }
        self.settle().await;
        if is_dead { Ok(()) } else { self.leave(&[server]).await }
    }

    pub(super) async fn rename(&self, server: &Server) -> Result<(), Skipped> {
        self.check_replicated()?;
        self.update_unsettled(|it| it.members = true);
        let name = format!("{}-{}", server.host.name, self.next_number());
        server.former_names.borrow_mut().push(server.to_string());
        self.restart(server, || drop(server.name.replace(name))).await;
        Ok(())
    }

    pub(super) async fn move_to_new_address(&self, server: &Server) -> Result<(), Skipped> {
        self.check_replicated()?;
        self.update_unsettled(|it| it.members = true);
        self.restart(server, || {
            server.host.address.update(|old| Ipv4Addr::from_bits(old.to_bits() + 256));
            self.write_host_names();
        })
        .await;
        Ok(())
    }

    pub(super) async fn rotate_secret(&self) -> Result<(), Skipped> {
        self.check_replicated()?;
        let old = self.secrets.borrow()[0].clone();
        let new = format!("the secret with the number {}", self.next_number());
        for secrets in [vec![old.clone(), new.clone()], vec![new.clone(), old], vec![new]] {
            self.secrets.replace(secrets);
            for server in self.members() {
                self.restart(server, || ()).await;
                sleep(START_TIME).await;
            }
        }
        Ok(())
    }

    /// Only the events that no survivor has may be lost.
    pub(super) async fn recover(
        &'static self,
        mut survivors: Vec<&'static Server>,
        options: RecoverOptions,
    ) -> Result<(), Skipped> {
        let (members, voters) = (self.members(), self.voters());
        survivors.retain(|server| voters.contains(server));
        survivors.truncate(voters.len() / 2);
        if options.damaged {
            survivors.truncate(1);
        }
        if survivors.is_empty() || self.has_impaired() {
            return Err("no intact minority would survive");
        }
        survivors.extend(self.remote_standbys());
        let sources = if options.resolve { &survivors[..1] } else { &survivors[..] };
        if !self.replicated().iter().all(|name| sources.iter().any(|it| !self.is_elsewhere(it, name))) {
            return Err("a pipeline would lose all its replicas");
        }
        self.begin_recovery();
        let lost: Vec<_> = members.into_iter().filter(|server| !survivors.contains(server)).collect();
        // Only one comes back, because two could form a majority of their own.
        if options.comeback {
            // This ends before the next checkpoint is likely, so that only the Raft log has the events.
            self.cut_off(&survivors, &self.members());
            self.wait_for_write(lost[0]).await;
            // A standby applies the events, and writes its outputs, a moment after the leader has replied.
            sleep(SYNC_TIME).await;
            if let Some(change) = options.missed {
                self.change_on_lost_side(lost[0], change).await;
            }
        }
        for server in &lost {
            if options.comeback && *server == lost[0] {
                server.kill();
                server.is_held.set(true);
            } else {
                self.lose_for_good(server);
            }
        }
        let chosen = survivors[0];
        let ends = self.lasting_ends(&survivors, sources).await;
        if options.damaged {
            self.damage_survivor(chosen, options.checkpoint).await;
        }
        if !options.at_once {
            sleep(ALERT_TIME).await;
        }
        for pipeline in ends.keys().filter(|_| options.resolve) {
            self.note(self.check_names_no_leader(chosen, pipeline).await);
            // It refuses for a pipeline that has a leader, which then loses nothing.
            self.command(chosen, &format!("cluster resolve --yes {pipeline}")).await;
        }
        self.continue_from(&survivors, &ends).await;
        // The model stays suspended until the cluster has settled, because a survivor may serve dropped
        // events until it has found the new history.
        lost.iter().for_each(|server| server.is_held.set(false));
        self.settle().await;
        Ok(())
    }

    pub(super) fn begin_recovery(&self) {
        self.begin_era();
        self.model_mut().is_suspended = true;
        self.update_unsettled(|it| (it.members, it.recovery) = (true, true));
        self.has_promoted.set(true);
        self.list_all_as_seeds();
    }

    /// Starts the survivors, and returns the ends that the `sources` among them have durably.
    pub(super) async fn lasting_ends(
        &'static self,
        survivors: &[&'static Server],
        sources: &[&Server],
    ) -> Ends {
        loop {
            let faults = self.disturbances();
            // The manual says to start every survivor. A fault that interrupts the recovery may still hold
            // one up.
            self.machines.network.conditions.take();
            for server in survivors {
                server.set_disk(DiskState::Healthy);
                server.set_paused(false);
                self.start_after_stop(server).await;
            }
            let ends = self.ends_on(sources).await;
            // A leader shows an event that two standbys have, even if its own disk doesn't have it yet.
            sleep(SYNC_TIME).await;
            if self.disturbances() == faults {
                self.tell(&format!("  the survivors have {ends:?}"));
                return ends;
            }
        }
    }

    /// Runs `cluster recover` against the first survivor. The model keeps the events below `ends`.
    pub(super) async fn continue_from(&self, survivors: &[&Server], ends: &Ends) {
        self.insist("cluster recover", async || self.run_recover(survivors[0], survivors).await).await;
        for (pipeline, log) in &mut self.model_mut().logs {
            log.rewind(ends.get(pipeline).copied().unwrap_or(0));
        }
    }

    /// Empties a server's disk, and keeps the server off until the caller releases it.
    pub(super) fn lose_for_good(&self, server: &Server) {
        self.empty_disk(server);
        server.forgotten.take();
        server.is_held.set(true);
    }

    /// Changes `orders` through a server that is about to be lost. The recovery must drop the change, so the
    /// model doesn't learn of it.
    async fn change_on_lost_side(&self, server: &Server, change: MissedChange) {
        if self.check_changeable(ORDERS).is_err() {
            return;
        }
        let response = match change {
            MissedChange::Deletion => self.ask(server, format!("DELETE {API}/{ORDERS}"), "").await,
            MissedChange::Retention => {
                let mut definition = self.definition(ORDERS);
                definition["retention"] = "1 s".into();
                self.ask(server, format!("PUT {API}/{ORDERS}?force=true"), &definition.to_string()).await
            }
        };
        self.tell(&format!("  {server} responds to the change with {}", response.status));
    }

    async fn check_names_no_leader(&self, server: &Server, pipeline: &str) -> Checked {
        let replica = self.replica(server, pipeline).await;
        let lacks_majority =
            replica["problem"].as_str().is_some_and(|it| it.contains("too few replicas respond"));
        let names_another = replica["role"] == "standby" && replica["leader"].is_string();
        check!(
            !lacks_majority || !names_another,
            FalseHealth,
            "{server} names a leader that is lost: {replica}"
        )
    }

    /// Includes former names, which stay in a survivor's `peers` until it restarts.
    fn lost_names(&self, survivors: &[&Server]) -> Vec<String> {
        let mut names = Vec::new();
        for server in self.servers.borrow().iter().filter(|server| !survivors.contains(server)) {
            names.push(server.to_string());
            names.extend_from_slice(&server.former_names.borrow());
        }
        names
    }

    /// A recovery that has changed nothing counts as failed, whatever its exit code.
    async fn run_recover(&self, server: &Server, survivors: &[&Server]) -> Ran {
        let disturbed_at = server.disturbed_at.get();
        // By default, a survivor that a fault silences for long would count as lost.
        let line = format!("cluster recover --yes --lost {}", self.lost_names(survivors).join(","));
        let ran = self.command(server, &line).await;
        if !ran.is_ok() {
            return ran;
        }
        sleep(ALERT_TIME).await;
        if self.replica(server, self.main_pipeline()).await["leader"].is_string() {
            return ran;
        }
        let has_good_disk = server.disk() == DiskState::Healthy;
        let is_undisturbed = server.is_up() && server.disturbed_at.get() == disturbed_at;
        let has_cause = !is_undisturbed || !has_good_disk || !self.has_good_links();
        self.note(check!(has_cause, FalseExit, "there is no leader, but `cluster recover` had {ran}"));
        Ran { exit: Exit::Code(1), ..ran }
    }

    /// Returns the highest end of each replicated pipeline on these servers.
    async fn ends_on(&'static self, servers: &[&Server]) -> Ends {
        let mut ends = BTreeMap::new();
        for pipeline in self.replicated() {
            let mut end = 0;
            for server in servers.iter().filter(|server| !self.is_elsewhere(server, &pipeline)) {
                let read = async || {
                    let response = self.get_pipeline(server, &pipeline).await;
                    let next = response.json()["next"].as_u64();
                    end = end.max(next.unwrap_or(0));
                    check!(next.is_some(), Unavailable, "the survivor {server} has no {pipeline}: {response}")
                };
                // No survivor has damage, so none is mended.
                let _ = self.require(read).await;
            }
            ends.insert(pipeline, end);
        }
        ends
    }
}
