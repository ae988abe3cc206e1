//! Starts simulated servers on the disks of a cluster on NATS. The model compares every event that any
//! replica shows, so each test also fails if a void event is ever read.

use std::time::Duration;

use super::servers::{Image, REPLICA_FILE, Servers};
use super::simulation::{PEERS, simulate};

const ACKNOWLEDGED: [&str; 2] = ["under the first leader", "under the second leader"];

/// Longer than any wait of a founding.
const FOUNDING_TIME: Duration = Duration::from_secs(4);

/// The disks of a cluster on NATS after a failover.
struct Disks {
    /// It has the most events, but the last ones were never committed.
    deposed: Image,
    leader: Image,
    standby: Image,
}

/// Ends the cluster that the simulation has begun with, and returns other disks for its servers.
async fn disks_from_nats(servers: &mut Servers) -> Disks {
    servers.forget_cluster().await;
    let deposed = servers.empty_disk();
    deposed.append_on_nats(1, ACKNOWLEDGED[0]);
    let leader = servers.copy_of(&deposed);
    deposed.append_on_nats(1, "void");
    deposed.append_on_nats(1, "void too");
    leader.append_on_nats(2, ACKNOWLEDGED[1]);
    let standby = servers.copy_of(&leader);
    Disks { deposed, leader, standby }
}

/// Starts `a`, `b` and so on with these disks, and gives them time to found the group.
async fn start_and_wait(servers: &mut Servers, disks: impl IntoIterator<Item = Image>) {
    for (name, disk) in PEERS.into_iter().zip(disks) {
        servers.start(name, disk);
    }
    servers.rest(FOUNDING_TIME).await;
}

async fn expect_acknowledged(servers: &mut Servers) {
    servers.rest(FOUNDING_TIME).await;
    assert_eq!(servers.events("a"), ACKNOWLEDGED);
}

#[test]
fn a_replica_shows_no_event_until_the_cluster_has_settled_which_are_committed() {
    simulate(0..1, async |servers| {
        let Disks { deposed, leader, standby } = disks_from_nats(servers).await;
        start_and_wait(servers, [deposed, standby]).await;
        assert!(!servers.has_stream("a"));

        // The first run has stored the void events as committed, so a restart must not trust that.
        let deposed = servers.crash("a");
        start_and_wait(servers, [deposed]).await;
        assert!(!servers.has_stream("a"));

        servers.start("c", leader);
        expect_acknowledged(servers).await;
    });
}

#[test]
fn a_voter_on_nats_is_awaited_even_if_the_settings_leave_it_out() {
    type Start = fn(&mut Servers, &str, Image);
    let ways: [Start; 2] = [
        |servers, name, disk| servers.start_among(name, &["a", "b"], disk),
        |servers, name, disk| servers.start_with_seeds(name, &["a"], disk),
    ];
    simulate(0..1, async |servers| {
        for start in ways {
            let Disks { deposed, leader, .. } = disks_from_nats(servers).await;
            let also_deposed = servers.copy_of(&deposed);
            start(servers, "a", deposed);
            start(servers, "b", also_deposed);
            servers.rest(FOUNDING_TIME).await;
            let problem = servers.status("a").problem.expect("it doesn't begin");
            assert!(problem.contains("no response from c"), "{problem}");

            start(servers, "c", leader);
            expect_acknowledged(servers).await;
        }
    });
}

#[test]
fn a_replica_that_has_lost_its_rank_waits_for_the_others() {
    let harms: [fn(&Image, &str); 2] = [Image::remove, Image::damage];
    simulate(0..1, async |servers| {
        for harm in harms {
            let Disks { deposed, leader, standby } = disks_from_nats(servers).await;
            harm(&deposed, REPLICA_FILE);
            servers.start("a", deposed);
            servers.start("b", standby);
            servers.start("c", leader);
            // The list of pipelines begins, but the other two servers are slow to open the stream.
            servers.stop_replica("b");
            servers.stop_replica("c");
            servers.rest(FOUNDING_TIME).await;
            assert_eq!(servers.leader(), None);
            assert!(!servers.has_stream("a"));

            for name in ["b", "c"] {
                let disk = servers.crash(name);
                servers.start(name, disk);
            }
            expect_acknowledged(servers).await;
        }
    });
}

#[test]
fn an_operator_chooses_if_most_replicas_have_lost_their_rank_or_have_diverged() {
    let harms: [fn(&Image); 2] = [|disk| disk.remove(REPLICA_FILE), Image::diverge_on_nats];
    simulate(0..1, async |servers| {
        for harm in harms {
            let Disks { deposed, leader, standby } = disks_from_nats(servers).await;
            harm(&leader);
            harm(&standby);
            start_and_wait(servers, [deposed, standby, leader]).await;
            for server in servers.running.values() {
                let problem = server.replication.status().problem.expect("it doesn't begin");
                assert!(problem.contains("`disruptor cluster resolve orders`"), "{problem}");
            }

            servers.running["c"].replication.ask_to_resolve();
            expect_acknowledged(servers).await;
        }
    });
}

#[test]
fn a_recovery_before_the_founding_prefers_acknowledged_events_to_more_events() {
    simulate(0..1, async |servers| {
        let Disks { deposed, standby, .. } = disks_from_nats(servers).await;
        start_and_wait(servers, [deposed, standby]).await;
        let node = servers.node("a");
        node.recover(Some(&["c".to_owned()])).await.expect("recovered at the first attempt");
        expect_acknowledged(servers).await;

        servers.start_empty("c");
    });
}

#[test]
fn a_recovery_before_the_founding_lets_an_operator_choose_if_a_survivor_has_lost_its_rank() {
    simulate(0..1, async |servers| {
        let Disks { deposed, standby, .. } = disks_from_nats(servers).await;
        standby.remove(REPLICA_FILE);
        start_and_wait(servers, [deposed, standby]).await;
        let node = servers.node("a");
        let lost = ["c".to_owned()];
        node.plan_recovery(Some(&lost)).await.expect("the list can be recovered");
        let refusal = node.recover(Some(&lost)).await.expect_err("it can't choose").to_string();
        assert!(refusal.contains("`disruptor cluster resolve orders`"), "{refusal}");

        servers.running["b"].replication.ask_to_resolve();
        expect_acknowledged(servers).await;
        servers.start_empty("c");
    });
}

#[test]
fn a_lost_server_does_not_replace_a_group_that_is_founded_after_a_recovery_before_the_founding() {
    simulate(0..1, async |servers| {
        let Disks { leader, standby, .. } = disks_from_nats(servers).await;
        start_and_wait(servers, [leader, standby]).await;
        servers.node("a").recover(None).await.expect("recovered without `c`");
        servers.rest(FOUNDING_TIME).await;

        let comeback = servers.crash("b");
        let damaged = servers.crash("a");
        damaged.damage_checkpoints();
        // The survivor has forgotten its terms, so it may lead in one that has had a leader.
        servers.is_split = true;
        start_and_wait(servers, [damaged]).await;
        servers.node("a").recover(None).await.expect("recovered without `b` and `c`");
        servers.work(FOUNDING_TIME).await;

        let recovered = servers.history("a");

        servers.start("b", comeback);
        servers.start_empty("c");
        servers.heal().await;
        assert_eq!(servers.history("a"), recovered);
    });
}
