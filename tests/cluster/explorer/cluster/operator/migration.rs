//! Moves a cluster from NATS to Raft: `docs/operating/nats.md`. No way of doing that may lose an event.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::members::ALERT_TIME;
use crate::cluster::damage::Defect;
use crate::cluster::finding::check;
use crate::cluster::http::API;
use crate::cluster::server::{PEER_PORT, Ran, Server};
use crate::cluster::{Cluster, Skipped};
use crate::scenario::MigrationOptions;
use crate::tracer::Exit;
use crate::tracer::tasks::sleep;

/// A pipeline with at least so many voters drops a silent one only if as many remain.
const QUORUM_VOTERS: usize = 3;

/// With so many requests, a deposed leader usually has more events than its successor.
const VOID_REQUESTS: usize = 8;

impl Cluster {
    pub(super) async fn migrate(
        &'static self,
        server: &'static Server,
        options: MigrationOptions,
    ) -> Result<(), Skipped> {
        if !self.is_on_nats() || !self.is_replicated.get() {
            return Err("it is no cluster on NATS");
        }
        let members = self.members();
        let has_spare = members.len() >= QUORUM_VOTERS && !members.iter().any(|it| it.is_impaired());
        if (options.deposed || options.halfway || options.lost) && !has_spare {
            return Err("the cluster can't do without a server");
        }
        if self.has_release && (options.deposed || options.restart || options.halfway || options.lost) {
            return Err("the last release has faults in such a migration");
        }
        self.update_unsettled(|it| it.members = true);
        if options.deposed {
            self.depose_leader().await;
        }
        if options.restart {
            self.migrate_by_restart().await;
        } else if options.lost {
            self.migrate_without(server).await;
        } else {
            if options.halfway {
                self.try_recovery_halfway(server).await;
            }
            self.migrate_by_command(server).await;
        }
        self.settle().await;
        Ok(())
    }

    /// Leaves the leader with events that NATS never gets, and has another server commit other events.
    async fn depose_leader(&'static self) {
        let members = self.members();
        let leader = self.leader_of(self.main_pipeline()).await.unwrap_or(members[0]);
        let standby = *members.iter().find(|it| **it != leader).expect("there are several");
        self.tell(&format!("  {leader} is cut off from NATS"));
        self.cut_off(&[leader], &self.nats_servers());
        join_all((0..VOID_REQUESTS).map(|_| self.write(Some(leader), 0))).await;
        self.wait_for_write(standby).await;
    }

    async fn migrate_by_command(&self, server: &Server) {
        let ran =
            self.insist("cluster migrate", async || self.command(server, "cluster migrate").await).await;
        self.end_nats();
        self.kill_left_behind(&ran.output);
    }

    async fn migrate_by_restart(&self) {
        let members = self.members();
        self.hold_and_stop(&members).await;
        self.end_nats();
        for server in members {
            server.is_held.set(false);
        }
    }

    /// The other servers are a majority, so they have every acknowledged event.
    async fn migrate_without(&'static self, lost: &'static Server) {
        let mut survivors = self.members();
        survivors.retain(|server| *server != lost);
        for server in &survivors {
            self.move_to_raft(server).await;
        }
        self.lose_for_good(lost);
        self.end_nats();
        self.start_survivors(&survivors).await;
        sleep(ALERT_TIME).await;
        self.insist("cluster recover", async || self.run_recover(survivors[0], &survivors).await).await;
        lost.is_held.set(false);
    }

    /// The other servers still acknowledge events on NATS, so a recovery would begin a second history.
    async fn try_recovery_halfway(&self, server: &Server) {
        self.move_to_raft(server).await;
        sleep(ALERT_TIME).await;
        let listed = self.get(server, API).await;
        let has_pipeline = listed.json().as_array().is_some_and(|all| !all.is_empty());
        self.note(check!(
            has_pipeline || !listed.is_ok(),
            FalseHealth,
            "{server} lists no pipeline: {listed}"
        ));
        // A fault could make the others look lost, so wait for the end of all faults.
        self.end_faults();
        join_all(self.members().into_iter().map(|member| self.start_after_stop(member))).await;
        sleep(ALERT_TIME).await;
        let view = self.get(server, "/api/v1/cluster").await.json();
        let alive = view["members"].as_array().into_iter().flatten().filter(|it| it["state"] == "alive");
        if alive.count() < self.members().len() {
            return self
                .tell(&format!("  {server} hasn't heard from all servers again, so no recovery is tried"));
        }
        // Even a recovery that fails may have done a part of its work.
        for _ in 0..2 {
            let ran = self.command(server, "cluster recover --yes").await;
            self.note(check!(!ran.is_ok(), FalseExit, "while servers run on NATS, a recovery has {ran}"));
        }
    }

    /// Moves one server, with the request that `cluster migrate` sends to each.
    async fn move_to_raft(&self, server: &Server) {
        let address = |peer: &Server| format!("{}:{PEER_PORT}", peer.host.address.get());
        let peers: Value = self.members().into_iter().map(|peer| (peer.to_string(), address(peer))).collect();
        let body = json!({"peers": peers}).to_string();
        let request = async || {
            let response = self.ask(server, "POST /api/v1/cluster/migrate".to_owned(), &body).await;
            let code = if response.is_ok() { 0 } else { 1 };
            Ran { exit: Exit::Code(code), output: response.to_string() }
        };
        self.insist("a move to Raft", request).await;
        self.tell(&format!("  {server} has moved to Raft"));
    }

    /// From now on, servers start with peers. Those are names, which must be right by then.
    fn end_nats(&self) {
        self.nats_servers.take().into_iter().for_each(Server::kill);
        for member in self.members() {
            member.defect.borrow_mut().take_if(|defect| matches!(defect, Defect::OwnLoopback));
        }
        self.write_host_names();
    }

    /// The manual says to migrate only while all servers are alive, because one that has lost its vote stays
    /// on NATS until it starts with peers. So this kills the servers that the command's `output` doesn't name
    /// as peers, unless they can't have lost their votes.
    fn kill_left_behind(&self, output: &str) {
        let members = self.members();
        let is_named = |server: &Server| output.contains(&format!("{server}="));
        let named = members.iter().filter(|server| is_named(server)).count();
        if named < QUORUM_VOTERS && members.len() >= QUORUM_VOTERS {
            return;
        }
        for server in members {
            if !is_named(server) {
                server.kill();
            }
        }
    }
}
