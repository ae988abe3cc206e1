//! Which nodes found a cluster, if the settings give them seeds and no peers.
//!
//! The founders are the nodes to which every node's seeds lead, directly or through other nodes' seeds. That
//! set follows from the settings alone, and not from which nodes happen to be up or connected. So all its
//! nodes find the same set, as if it were their `peers`, and no other set can found a second cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::raft::formats::message::Seeds;
use crate::raft::formats::types::DiskId;

/// Why a node doesn't found the cluster now.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Obstacle<'a> {
    /// The seed at this address may have the cluster, or seeds of its own.
    SilentSeed(&'a str),
    /// The seeds lead to other nodes, which found the cluster, or have yet to report.
    OthersFound,
    /// Neither node's seeds lead to the other one, so each could found a cluster.
    Unrelated(DiskId),
}

/// Returns the founders, if the node `own` is one of them. `reports` has the seeds of each node that has
/// responded, including `own`.
pub(crate) fn founders(
    own: DiskId,
    reports: &BTreeMap<DiskId, Seeds>,
) -> Result<BTreeSet<DiskId>, Obstacle<'_>> {
    let reached = reached_from(own, reports);
    if let Some(seed) = reached.iter().filter_map(|node| reports.get(node)?.silent.first()).next() {
        return Err(Obstacle::SilentSeed(seed));
    }
    let leads_elsewhere = |node: &&DiskId| !reached_from(**node, reports).contains(&own);
    if reached.iter().any(|node| leads_elsewhere(&node)) {
        return Err(Obstacle::OthersFound);
    }
    match reports.keys().find(leads_elsewhere) {
        Some(&stranger) => Err(Obstacle::Unrelated(stranger)),
        None => Ok(reached),
    }
}

/// Returns `start`, and the nodes to which its seeds lead.
fn reached_from(start: DiskId, reports: &BTreeMap<DiskId, Seeds>) -> BTreeSet<DiskId> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(node) = pending.pop() {
        if reached.insert(node)
            && let Some(seeds) = reports.get(&node)
        {
            pending.extend(&seeds.connected);
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: DiskId = 4;

    /// Returns the reports of the nodes in the bit set `up`. The bit `from * NODES + to` of `graph` makes
    /// `to` a seed of `from`.
    fn reports(graph: u64, up: u64) -> BTreeMap<DiskId, Seeds> {
        let is_up = |node: &DiskId| up >> node & 1 == 1;
        let report = |from: DiskId| {
            let seeds = (0..NODES).filter(|to| graph >> (from * NODES + to) & 1 == 1);
            let (connected, silent): (BTreeSet<_>, BTreeSet<_>) = seeds.partition(is_up);
            (from, Seeds { connected, silent: silent.iter().map(DiskId::to_string).collect() })
        };
        (0..NODES).filter(is_up).map(report).collect()
    }

    #[test]
    fn if_all_nodes_together_have_founders_then_no_part_of_them_has_others() {
        let all = (1 << NODES) - 1;
        let names_itself = |graph: &u64| (0..NODES).any(|node| graph >> (node * NODES + node) & 1 == 1);
        let mut founded = 0;
        for graph in (0..1 << (NODES * NODES)).filter(|graph| !names_itself(graph)) {
            let together = reports(graph, all);
            let Some(expected) = (0..NODES).find_map(|node| founders(node, &together).ok()) else { continue };
            founded += 1;
            for up in 1..=all {
                let part = reports(graph, up);
                for found in part.keys().filter_map(|&node| founders(node, &part).ok()) {
                    assert_eq!(found, expected, "the seeds {graph:#018b}, with the nodes {up:#06b} up");
                }
            }
        }
        // This many directed graphs of four nodes have a node to which all others lead.
        assert_eq!(founded, 3_614);
    }

    #[test]
    fn each_obstacle_is_told_apart() {
        // Node 0 has the seeds 1 and 2, which have none.
        let fork = 0b0110;
        assert_eq!(founders(0, &reports(fork, 0b011)), Err(Obstacle::SilentSeed("2")));
        assert_eq!(founders(0, &reports(fork, 0b111)), Err(Obstacle::OthersFound));
        assert_eq!(founders(1, &reports(fork, 0b111)), Err(Obstacle::Unrelated(2)));
    }
}
