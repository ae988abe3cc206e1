//! Starts servers that find each other by gossip, and checks that they found only one cluster.

use std::fmt::Write;

use serde_json::Value;

use super::Cluster;
use super::finding::{Checked, ensure};
use super::http::items;
use super::server::{PEER_PORT, Server};
use crate::scenario::Seeds;

impl Cluster {
    /// Returns the flags of a server that may know these `peers`, or none if it starts with `--peers`.
    pub(super) fn gossip_flags(&self, server: &Server, peers: &[&Server]) -> String {
        let Some(shape) = self.seeds.get().filter(|_| self.is_replicated.get()) else { return String::new() };
        // The members' own order changes with the leader.
        let mut peers = peers.to_vec();
        peers.sort_by_key(|peer| self.servers.borrow().iter().position(|other| other == peer));
        let own = peers.iter().position(|peer| *peer == server).expect("a server is among its peers");
        let mut flags = format!("--cluster --cluster-bind {}:{PEER_PORT}", server.host.address.get());
        for seed in seeds(shape, own, peers.len(), self.is_founded.get()) {
            write!(flags, " --seed {}", self.peer_address(peers[seed])).expect("it is a string");
        }
        flags
    }

    /// Call this before several empty servers start. If their seeds were all empty too, they would rightly
    /// found a cluster without the server that has the data.
    pub(super) fn list_all_as_seeds(&self) {
        self.seeds.update(|seeds| seeds.and(Some(Seeds::All)));
    }
}

/// Returns the places of a server's seeds among `count` servers.
fn seeds(shape: Seeds, own: usize, count: usize, is_founded: bool) -> Vec<usize> {
    match shape {
        Seeds::All => (0..count).collect(),
        Seeds::First if own > 0 || !is_founded => vec![0],
        // If the first server were emptied and still listed only itself, it would be a new cluster.
        Seeds::First | Seeds::Ring => vec![(own + 1) % count],
    }
}

/// Checks that all replicas of a pipeline that know voters have one in common. That holds during the
/// founding, in which voters are only added. Later, settling notices a second cluster by its voters.
pub(super) fn check_one_cluster(statuses: &[&Value]) -> Checked {
    let replicas = statuses.iter().flat_map(|status| items(&status["pipelines"]));
    let voters: Vec<_> = replicas.filter_map(|it| Some((&it["name"], it["voters"].as_array()?))).collect();
    for (pipeline, one) in &voters {
        for (_, other) in voters.iter().filter(|(name, _)| name == pipeline) {
            ensure!(
                one.is_empty() || other.is_empty() || one.iter().any(|voter| other.contains(voter)),
                TwoClusters,
                "{pipeline} has the voters {}, and elsewhere {}",
                Value::from(one.to_vec()),
                Value::from(other.to_vec())
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn two_clusters_have_no_voter_in_common() {
        let status = |name, voters: &[&str]| json!({"pipelines": [{"name": name, "voters": voters}]});
        let is_one = |other| check_one_cluster(&[&status("orders", &["n1", "n2"]), &other]).is_ok();
        assert!(!is_one(status("orders", &["n3"])));
        assert!(is_one(status("orders", &["n1"])));
        assert!(is_one(status("orders", &[])));
        assert!(is_one(status("even", &["n3"])));
        assert!(is_one(Value::Null));
    }

    #[test]
    fn after_the_founding_each_server_lists_another() {
        assert_eq!(seeds(Seeds::First, 0, 3, false), [0]);
        for shape in [Seeds::All, Seeds::First, Seeds::Ring] {
            assert!((0..3).all(|own| seeds(shape, own, 3, true).iter().any(|seed| *seed != own)));
        }
    }
}
