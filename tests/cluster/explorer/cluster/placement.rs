//! Checks which servers have each pipeline: `docs/operating/scaling.md`.

use std::collections::BTreeMap;

use serde_json::json;

use super::Cluster;
use super::finding::{Checked, check, ensure};
use super::model::Kind;
use super::server::{DATA, Server};
use super::status::replica_in;

/// What a pipeline's leader says of it.
pub(super) struct Placed {
    pub(super) leader: String,
    pub(super) voters: Vec<String>,
}

impl Server {
    fn has_directory(&self, pipeline: &str) -> bool {
        self.host.path(DATA).join(pipeline).exists()
    }
}

impl Cluster {
    /// Returns the `replicas` of every pipeline.
    pub(super) fn replicas(&self) -> Option<usize> {
        self.setup.replicas.filter(|_| self.is_replicated.get()).map(usize::from)
    }

    /// Returns the pipelines that have voters.
    pub(super) fn replicated(&self) -> Vec<String> {
        let model = self.model();
        model.logs.iter().filter(|(_, log)| log.kind != Kind::Outputs).map(|(name, _)| name.clone()).collect()
    }

    /// Whether the server lacks a pipeline that needn't be on all.
    pub(super) fn is_elsewhere(&self, server: &Server, pipeline: &str) -> bool {
        self.replicas().is_some() && !server.has_directory(pipeline)
    }

    pub(super) fn may_lead(&self, server: &Server, pipeline: &str) -> bool {
        !self.is_remote(server) && !self.is_elsewhere(server, pipeline)
    }

    /// Leaves out the pipelines without a leader.
    pub(super) async fn placement(&self) -> BTreeMap<String, Placed> {
        let mut all = BTreeMap::new();
        for server in self.voters() {
            let cluster = self.view_of(server).await;
            for pipeline in self.replicated() {
                let mut replica = replica_in(&cluster, &pipeline);
                if replica["role"] == "leader" {
                    let voters = serde_json::from_value(replica["voters"].take()).unwrap_or_default();
                    all.insert(pipeline, Placed { leader: server.to_string(), voters });
                }
            }
        }
        all
    }

    /// Checks that each pipeline is on its number of voters and on the remote standbys, and nowhere else.
    pub(super) async fn check_placement(&self) -> Checked {
        let Some(replicas) = self.replicas() else { return Ok(()) };
        self.continue_moves().await?;
        let (placement, wanted) = (self.placement().await, replicas.min(self.voters().len()));
        let eligible: Vec<_> = self.voters().iter().map(|server| server.to_string()).collect();
        for pipeline in self.replicated() {
            let Some(Placed { voters, .. }) = placement.get(&pipeline) else {
                return check!(false, Unavailable, "{pipeline} has no leader");
            };
            let is_right = voters.len() == wanted && voters.iter().all(|voter| eligible.contains(voter));
            ensure!(is_right, Voters, "{pipeline} needs {wanted} voters of {eligible:?}, and has {voters:?}");
            let outputs = format!("{pipeline}-outputs");
            let names = [&pipeline, &outputs].into_iter().filter(|it| self.model().logs.contains_key(*it));
            for name in names {
                for server in self.members() {
                    let belongs = self.is_remote(server) || voters.contains(&server.to_string());
                    let has_files = server.has_directory(name);
                    ensure!(has_files || !belongs, Behind, "{server} has no files of {name}");
                    ensure!(
                        belongs || !has_files,
                        LeftBehind,
                        "{server} keeps {name}, which is on {voters:?}"
                    );
                }
            }
        }
        for server in self.members() {
            let cluster = self.view_of(server).await;
            for (pipeline, Placed { voters, .. }) in &placement {
                let replica = replica_in(&cluster, pipeline);
                ensure!(
                    replica["voters"] == json!(voters),
                    Voters,
                    "instead of {voters:?}, {server} shows {replica}"
                );
            }
        }
        Ok(())
    }

    /// Finishes an interrupted rebalance, or one that an alert asks for.
    async fn continue_moves(&self) -> Checked {
        let server = self.any_member();
        if !self.unsettled.get().moves {
            if !self.has_alert(server, "cluster rebalance").await {
                return Ok(());
            }
            self.tell(&format!("  an alert of {server} asks for a rebalance"));
        }
        let response = self.ask(server, "POST /api/v1/cluster/rebalance".to_owned(), "").await;
        let is_done = response.json().as_array().is_some_and(Vec::is_empty);
        self.update_unsettled(|it| it.moves = !is_done);
        check!(is_done, Stuck, "a rebalance through {server} doesn't end: {response}")
    }
}

/// Checks that only the `eligible` servers have replicas, and that their numbers differ by at most one.
pub(super) fn check_even_replicas(placement: &BTreeMap<String, Placed>, eligible: &[String]) -> Checked {
    let mut counts: BTreeMap<_, _> = eligible.iter().map(|server| (server, 0)).collect();
    for (pipeline, Placed { voters, .. }) in placement {
        for voter in voters {
            ensure!(eligible.contains(voter), Uneven, "{voter} was to be emptied, and votes for {pipeline}");
            *counts.entry(voter).or_default() += 1;
        }
    }
    let (least, most) = (counts.values().min().unwrap_or(&0), counts.values().max().unwrap_or(&0));
    check!(most - least <= 1, Uneven, "the servers have {counts:?} replicas")
}

/// Checks that no single handover would bring two servers' numbers of leaderships closer.
pub(super) fn check_even_leaders(placement: &BTreeMap<String, Placed>) -> Checked {
    let led = |server: &String| placement.values().filter(|it| it.leader == *server).count();
    for (pipeline, Placed { leader, voters }) in placement {
        for voter in voters {
            ensure!(
                led(leader) <= led(voter) + 1,
                Uneven,
                "{leader} leads {} pipelines with {pipeline}, and its voter {voter} leads {}",
                led(leader),
                led(voter)
            );
        }
    }
    Ok(())
}
