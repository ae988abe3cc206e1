//! Nodes that have seeds instead of peers form one cluster, in whatever order they start and connect.

use std::collections::BTreeSet;
use std::time::Duration;

use super::servers::Servers;
use super::simulation::simulate;

const NODES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The seeds of each node: all nodes, a first one, a ring, a chain, and two pairs of which one names the
/// other.
const SHAPES: [[&[&str]; 5]; 5] = [
    [&NODES; 5],
    [&[], &["a"], &["a"], &["a"], &["a"]],
    [&["b"], &["c"], &["d"], &["e"], &["a"]],
    [&["a"], &["a"], &["b"], &["c"], &["d"]],
    [&["b"], &["a"], &["d", "a"], &["c"], &["c"]],
];

fn cluster_ids(servers: &Servers) -> BTreeSet<u64> {
    servers.running.values().filter_map(|server| server.node.cluster_id()).collect()
}

/// Cuts the links between the nodes of `side` and the others, and restores all other links.
fn partition(servers: &Servers, side: &[&str]) {
    let pairs = NODES.iter().flat_map(|from| NODES.map(|to| (*from, to)));
    let cut = pairs.filter(|(from, to)| side.contains(from) != side.contains(to));
    let cut = cut.map(|(from, to)| (from.to_owned(), to.to_owned())).collect();
    servers.network.weather.send_modify(|weather| weather.cut = cut);
}

#[test]
fn nodes_that_start_in_any_order_between_partitions_form_one_cluster() {
    simulate(0..2, async |servers| {
        for shape in SHAPES {
            servers.forget_cluster().await;
            let mut nodes: Vec<_> = NODES.into_iter().zip(shape).collect();
            fastrand::shuffle(&mut nodes);
            let mut seen = BTreeSet::new();
            for (name, seeds) in nodes {
                partition(servers, &NODES.into_iter().filter(|_| fastrand::bool()).collect::<Vec<_>>());
                let disk = servers.empty_disk();
                servers.start_with_seeds(name, seeds, disk);
                servers.rest(Duration::from_millis(fastrand::u64(..4_000))).await;
                seen.extend(cluster_ids(servers));
            }
            servers.heal().await;
            seen.extend(cluster_ids(servers));
            assert_eq!(seen.len(), 1, "{shape:?}");
        }
    });
}

#[test]
fn an_emptied_node_without_seeds_waits_for_its_cluster() {
    simulate(0..1, async |servers| {
        servers.forget_cluster().await;
        for name in ["a", "b", "c"] {
            let disk = servers.empty_disk();
            servers.start_with_seeds(name, &["a"], disk);
        }
        servers.heal().await;
        let original = cluster_ids(servers);

        servers.crash("a");
        partition(servers, &["a"]);
        let disk = servers.empty_disk();
        servers.start_with_seeds("a", &[], disk);
        servers.work(Duration::from_secs(10)).await;
        let problem = servers.status("a").problem.expect("it is alone");
        assert!(problem.contains("`server.cluster.bootstrap_expect`"), "{problem}");
        servers.heal().await;
        assert_eq!(cluster_ids(servers), original);
    });
}
