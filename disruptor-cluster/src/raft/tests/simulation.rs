//! Injects seeded faults into simulated servers. `SEEDS=FROM..TO` runs other seeds. A failure prints its seed
//! and each transition, and `RUST_LOG` chooses how much.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use disruptor_engine::lock;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use super::machines::Disk;
use super::seeded::{own_seed, run_again};
use super::servers::{CONSUMER, Servers, consumer_of, key};
use crate::raft::formats::message::{Protocol, Reply, Rpc};
use crate::raft::formats::types::{Ballot, Id, Key, Member};
use crate::replication::Role;

pub(super) const PEERS: [&str; 3] = ["a", "b", "c"];

pub(super) const LIST_CHECKPOINT: &str = "node/list/raft/checkpoint";

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("SEEDS") else { return testkit::seeds(default) };
    let parsed = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    parsed.filter(|seeds: &Range<u64>| !seeds.is_empty()).expect("write `SEEDS` like 0..100")
}

/// Runs a scenario for each seed, on a cluster that has some events.
pub(super) fn simulate(default_seeds: Range<u64>, scenario: impl AsyncFn(&mut Servers)) {
    if let Some(seed) = own_seed() {
        return simulate_here(seed, scenario);
    }
    for seed in seeds(default_seeds) {
        print!("{}", run_again(seed));
    }
}

/// With even seeds, the machines have few cores.
fn simulate_here(seed: u64, scenario: impl AsyncFn(&mut Servers)) {
    let filter: Targets =
        std::env::var("RUST_LOG").unwrap_or("disruptor_cluster=info".into()).parse().expect("valid");
    let trace = tracing_subscriber::fmt::layer().without_time().with_test_writer();
    let _tracing = tracing::subscriber::set_default(tracing_subscriber::registry().with(trace).with(filter));
    fastrand::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("built").block_on(async {
        let mut servers = Servers::new(seed.is_multiple_of(2));
        let mut order = PEERS;
        fastrand::shuffle(&mut order);
        for name in order {
            servers.start_empty(name);
            servers.work(millis(0..500)).await;
        }
        servers.heal().await;
        scenario(&mut servers).await;
        servers.heal().await;
        servers.stop().await;
        let model = lock(&servers.model);
        assert!(model.reads > 0, "no read was checked");
        println!("{} events, {} reads, leaders {:?}", model.acknowledged, model.reads, model.leaders);
    });
}

/// Returns the two other servers.
fn peers_of(server: &str) -> Vec<&'static str> {
    PEERS.into_iter().filter(|name| *name != server).collect()
}

fn millis(range: Range<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

/// Returns the leader more often than any other server.
fn victim(servers: &Servers) -> String {
    let any = || fastrand::choice(servers.running.keys()).expect("one runs").clone();
    servers.leader().filter(|_| fastrand::bool()).unwrap_or_else(any)
}

/// Does what `disruptor cluster remove` does, against the server `via`, and retries as an operator would.
async fn remove(servers: &mut Servers, lost: &str, via: &str) {
    for _ in 0..100 {
        if servers.running[via].node.remove_voter(lost).await.is_ok() {
            return;
        }
        servers.work(millis(50..100)).await;
    }
    panic!("`{lost}` can't be removed");
}

pub(super) fn isolate(servers: &Servers, name: &str, directions: u8) {
    servers.network.weather.send_modify(|weather| {
        for other in servers.running.keys().filter(|other| *other != name) {
            weather.cut.extend((directions & 1 != 0).then(|| (name.to_owned(), other.clone())));
            weather.cut.extend((directions & 2 != 0).then(|| (other.clone(), name.to_owned())));
        }
    });
}

/// Begins or ends a fault that loses no disk. Faults pile up.
async fn disturb(servers: &mut Servers) {
    let name = victim(servers);
    let weather = servers.network.weather.clone();
    let fault = fastrand::u8(..12);
    println!("fault {fault} at `{name}`");

    match fault {
        0 => isolate(servers, &name, fastrand::u8(1..=3)),
        1 => weather.send_modify(|it| _ = it.cut.insert((name, victim(servers)))),
        2 => weather.send_modify(|it| it.max_delay_millis = fastrand::u64(..250)),
        3 => weather.send_modify(|it| it.loss = fastrand::f64() / 20.0),
        4 => servers.set_disk(&name, [Disk::Slow, Disk::Hung, Disk::Failing][fastrand::usize(..3)]),
        5 => servers.running[&name].replication.ask_to_lead(Duration::from_secs(1)),
        6 | 7 => {
            let image = servers.crash(&name);
            servers.work(millis(0..2500)).await;
            servers.start(&name, image);
        }
        8 => {
            for (name, image) in servers.crash_all() {
                servers.start(&name, image);
                servers.work(millis(0..700)).await;
            }
        }
        _ => servers.end_faults(),
    }
    servers.work(millis(0..1500)).await;
}

#[test]
fn acknowledged_events_survive_bad_networks_bad_disks_and_crashes() {
    simulate(0..testkit::scaled(3), async |servers| {
        for _ in 0..20 {
            disturb(servers).await;
        }
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_seed_gives_the_same_trace_twice() {
    if let Some(seed) = own_seed() {
        return simulate_here(seed, async |servers| {
            for _ in 0..8 {
                disturb(servers).await;
            }
        });
    }
    for seed in seeds(0..1) {
        let trace = run_again(seed);
        assert!(trace.contains("fault ") && trace.contains(" reads, "), "{trace}");
        assert_eq!(trace, run_again(seed), "seed {seed}");
    }
}

#[test]
fn a_server_with_an_empty_restored_or_cloned_disk_votes_again_only_once_it_has_caught_up() {
    simulate(0..1, async |servers| {
        for accident in ["empty", "restored", "rolled back", "cloned"] {
            let name = victim(servers);
            let other = peers_of(&name)[0];
            let mut image = match accident {
                "empty" => servers.empty_disk(),
                "cloned" => servers.image_of(other),
                _ => servers.image_of(&name),
            };
            if accident != "rolled back" {
                image.birth = servers.empty_disk().birth;
            }
            println!("`{name}` will be {accident}");
            servers.work(millis(2500..3500)).await;
            // If the forgetful server voted, it could elect this one, which lacks acknowledged events.
            isolate(servers, other, 3);
            servers.work(millis(1500..2500)).await;
            servers.crash(&name);
            let third = peers_of(&name)[1];
            servers.mend_network();
            servers.start(&name, image);
            isolate(servers, third, 3);
            servers.work(millis(2000..4000)).await;
            servers.heal().await;
        }
    });
}

#[test]
fn servers_are_added_removed_and_renamed_during_faults() {
    simulate(0..1, async |servers| {
        servers.join_empty("d", &["a"]);
        for _ in 0..4 {
            disturb(servers).await;
        }
        servers.heal().await;
        servers.crash("a");
        remove(servers, "a", "b").await;
        servers.heal().await;
        let image = servers.crash("b");
        servers.start_among("e", &["c"], image);
    });
}

#[test]
fn the_loss_of_a_machine_a_hung_disk_and_a_failing_disk_move_the_leadership() {
    simulate(0..1, async |servers| {
        for (disk, limit_millis) in [(None, 1000), (Some(Disk::Failing), 1000), (Some(Disk::Hung), 5000)] {
            let name = servers.expect_leader();
            match disk {
                Some(disk) => servers.set_disk(&name, disk),
                None => isolate(servers, &name, 3),
            }
            servers.work(Duration::from_millis(limit_millis)).await;
            assert!(servers.leader().is_some_and(|leader| leader != name), "{disk:?}");
            servers.heal().await;
        }
    });
}

#[test]
fn with_few_cores_a_follower_syncs_less_often_and_steps_in_when_the_other_one_stalls() {
    const EVENTS: usize = 300;
    simulate(0..2, async |servers| {
        let leader = servers.expect_leader();
        let machines: Vec<_> =
            peers_of(&leader).into_iter().map(|name| servers.running[name].machine.clone()).collect();
        let writes = || machines.iter().map(|it| it.writes.load(Ordering::Relaxed)).sum::<usize>();
        let before = writes();
        servers.publish_in_series(EVENTS).await;
        let writes = writes() - before;
        assert_eq!(
            writes < 2 * EVENTS * 8 / 10,
            servers.running[&leader].node.endpoint.has_few_cores,
            "{writes} syncs"
        );
        for machine in &machines {
            machine.disk.send_replace(Disk::Hung);
            // In simulated time, a sync takes up to 3 ms, and a follower trails by up to 6 ms.
            assert!(servers.publish_in_series(20).await <= Duration::from_millis(15));
            machine.disk.send_replace(Disk::Healthy);
            servers.publish_in_series(50).await;
        }
    });
}

#[test]
fn a_handover_takes_one_term_although_messages_and_syncs_are_delayed() {
    simulate(0..1, async |servers| {
        servers.network.weather.send_modify(|it| it.max_delay_millis = 30);
        for round in 0..testkit::scaled(20) {
            let leader = servers.expect_leader();
            let term = servers.status(&leader).epoch;
            let next = peers_of(&leader)[fastrand::usize(..2)];
            servers.set_disk(next, if round % 2 == 0 { Disk::Slow } else { Disk::Healthy });
            servers.running[next].replication.ask_to_lead(Duration::from_secs(2));
            servers.rest(Duration::from_secs(2)).await;
            servers.set_disk(next, Disk::Healthy);
            let status = servers.status(next);
            assert_eq!((status.role, status.epoch), (Role::Leader, term + 1));
        }
    });
}

#[test]
fn a_failover_takes_one_term_although_a_survivor_needs_most_of_a_second_for_each_sync() {
    simulate(0..2, async |servers| {
        let leader = servers.expect_leader();
        servers.set_disk(peers_of(&leader)[fastrand::usize(..2)], Disk::Crawling);
        servers.work(Duration::from_secs(2)).await;
        let term = servers.status(&leader).epoch;
        let image = servers.crash(&leader);
        // The election and the first commit take several slow syncs each.
        let deadline = tokio::time::Instant::now() + Duration::from_secs(600);
        while servers.leader().is_none() && tokio::time::Instant::now() < deadline {
            servers.rest(Duration::from_secs(9)).await;
        }
        let next = servers.expect_leader();
        assert_eq!(servers.status(&next).epoch, term + 1);
        servers.start(&leader, image);
    });
}

#[test]
fn restarted_servers_that_reach_no_majority_vote_for_one_that_does() {
    simulate(0..1, async |servers| {
        for name in ["d", "e"] {
            servers.start_empty(name);
        }
        servers.heal().await;
        // The logs become equal, so that any server can win.
        servers.rest(Duration::from_secs(2)).await;
        let mut images = ["a", "b", "c", "d", "e"].map(|name| (name, servers.crash(name))).into_iter();
        servers.network.weather.send_modify(|weather| {
            weather.cut.insert(("b".to_owned(), "c".to_owned()));
            weather.cut.insert(("c".to_owned(), "b".to_owned()));
        });
        for (name, image) in images.by_ref().take(3) {
            servers.start(name, image);
        }
        servers.rest(Duration::from_secs(4)).await;
        assert_eq!(servers.leader().as_deref(), Some("a"));
        for (name, image) in images {
            servers.start(name, image);
        }
    });
}

#[test]
fn a_late_handover_gets_no_vote_from_the_follower_of_a_newer_leader() {
    simulate(0..1, async |servers| {
        let leader = servers.expect_leader();
        let follower = peers_of(&leader)[0];
        let node = &servers.running[follower].node;
        let replica = node.replica(&Key::LIST).expect("it has the list");
        let last = Some(Id { term: u64::MAX, leader: 0, index: 0 });
        let is_granted = async |term| {
            let vote = Ballot { term, leader: u64::MAX, is_won: false };
            let message = Protocol::Vote { vote, last, is_transfer: true, is_pre_vote: false };
            let reply = replica.respond(node, &Member::default(), Rpc::Raft(replica.id, message)).await;
            matches!(reply, Ok(Reply::Voted { is_granted: true, .. }))
        };
        let term = replica.vote().term;
        assert!(!is_granted(term).await, "the leader of an earlier term has chosen this successor");
        assert!(is_granted(term + 1).await, "the current leader has chosen this successor");
    });
}

#[test]
fn a_former_leader_catches_up_although_an_append_to_a_hung_disk_was_in_flight() {
    simulate(0..1, async |servers| {
        let leader = servers.expect_leader();
        let others = peers_of(&leader);
        servers.set_disk(others[0], Disk::Hung);
        servers.work(Duration::from_millis(200)).await;
        servers.running[others[1]].replication.ask_to_lead(Duration::from_secs(2));
        // The append times out after the handover.
        servers.work(Duration::from_secs(5)).await;
        assert_eq!(servers.leader().as_deref(), Some(others[1]));
    });
}

#[test]
fn an_emptied_server_that_names_only_itself_rejoins_its_cluster() {
    simulate(0..1, async |servers| {
        servers.crash("a");
        servers.work(Duration::from_secs(2)).await;
        servers.join_empty("a", &[]);
    });
}

#[test]
fn a_second_cluster_and_a_second_recovery_take_no_events_once_they_meet_the_first() {
    simulate(0..1, async |servers| {
        servers.is_split = true;
        servers.crash("a");
        servers.join_empty("a", &[]);
        isolate(servers, "a", 3);
        servers.rest(Duration::from_secs(3)).await;
        assert_eq!((servers.status("a").role, servers.status("a").problem), (Role::Leader, None));
        servers.mend_network();
        servers.rest(Duration::from_secs(5)).await;
        assert!(servers.status("a").problem.is_some_and(|it| it.contains("belongs to another cluster")));
        assert!(!servers.takes_events("a") && servers.takes_events(&servers.leader_among(&["b", "c"])));
        assert!(servers.node("a").recover(None).await.expect("it is harmless").is_empty());

        servers.crash("a");
        isolate(servers, "b", 3);
        servers.rest(Duration::from_secs(3)).await;
        for name in ["b", "c"] {
            servers.node(name).recover(None).await.expect("recovered");
        }
        servers.rest(Duration::from_secs(1)).await;
        servers.mend_network();
        servers.rest(Duration::from_secs(5)).await;
        for name in ["b", "c"] {
            assert!(servers.status(name).problem.is_some_and(|it| it.contains("recovered separately")));
            assert!(!servers.takes_events(name));
        }
        assert_eq!(servers.node("b").recover(None).await.expect("recovered").len(), 2);
        servers.rest(Duration::from_secs(3)).await;
        servers.is_split = false;
    });
}

#[test]
fn the_list_has_changed_its_voters_when_a_pipeline_shows_the_change() {
    simulate(0..1, async |servers| {
        for (old, new, seed) in [("a", "d", "b"), ("b", "e", "d"), ("c", "f", "e")] {
            servers.crash(old);
            servers.work(millis(50..100)).await;
            assert!(
                servers.running[seed].node.check_leave().await.is_err(),
                "one of two voters would remain"
            );
            servers.join_empty(new, &[seed]);
            remove(servers, old, seed).await;
            let names: Vec<_> = servers.running.keys().cloned().collect();
            for turn in 0.. {
                if servers.running[new].replication.details().voters == names {
                    break;
                }
                assert!(turn < 1000, "`{new}` doesn't replace `{old}`");
                servers.work(millis(1..2)).await;
            }
            servers.running[new].node.check_leave().await.expect("two voters would remain");
        }
    });
}

#[test]
fn a_survivor_recovers_alone_and_new_servers_join_it() {
    simulate(0..1, async |servers| {
        let survivor = victim(servers);
        let lost = peers_of(&survivor);
        for name in &lost {
            servers.crash(name);
        }
        for name in &lost {
            servers.start_empty(name);
        }
        servers.work(Duration::from_secs(4)).await;
        assert_eq!(servers.leader(), None, "empty disks don't make a majority");
        let node = servers.node(lost[0]);
        let recovered = node.recover(None).await.expect("recovered");
        assert_eq!(recovered.iter().map(|it| &it.node).collect::<Vec<_>>(), [&survivor; 2]);
    });
}

#[test]
fn a_recovery_keeps_an_intact_consumer_that_the_disk_once_failed_to_read() {
    simulate(0..1, async |servers| {
        servers.work(Duration::from_secs(3)).await;
        servers.rest(Duration::from_secs(2)).await;
        let survivor = servers.expect_leader();
        let lost: Vec<_> = peers_of(&survivor).into_iter().map(str::to_owned).collect();
        for name in &lost {
            servers.crash(name);
        }
        // The survivor steps down, and opens its replica again.
        servers.rest(Duration::from_secs(10)).await;
        let position = servers.fail_to_read_position(&survivor);
        assert!(position.exists(), "the consumer has run");
        servers.rest(Duration::from_secs(4)).await;
        let node = servers.node(&survivor);
        node.recover(Some(&lost[..])).await.expect("recovered");
        assert!(position.exists(), "the consumer was moved aside");
        for name in &lost {
            servers.start_empty(name);
        }
    });
}

#[test]
fn a_recovery_continues_from_the_survivor_with_all_events_although_its_checkpoints_are_damaged() {
    simulate(0..1, async |servers| {
        let lost = servers.expect_leader();
        let others = peers_of(&lost);
        let behind = servers.crash(others[0]);
        servers.work(Duration::from_secs(2)).await;
        servers.rest(Duration::from_secs(2)).await;
        servers.crash(&lost);
        let damaged = servers.crash(others[1]);
        damaged.damage_checkpoints();
        servers.start(others[0], behind);
        servers.start(others[1], damaged);
        servers.rest(Duration::from_secs(2)).await;
        let node = servers.node(others[0]);
        let recovered = node.recover(Some(std::slice::from_ref(&lost))).await.expect("recovered");
        let stream = recovered.iter().find(|it| it.name == key().name).expect("it had no leader");
        assert_eq!(stream.node, others[1]);
        servers.start_empty(&lost);
    });
}

#[test]
fn a_lost_server_does_not_undo_a_recovery_from_a_survivor_with_damaged_checkpoints() {
    simulate(0..1, async |servers| {
        for _ in 0..2 {
            // Let the standbys get all acknowledged events, and then let `a` notice that the others are gone.
            servers.rest(Duration::from_secs(2)).await;
            let lost = ["b", "c"].map(|name| (name, servers.crash(name)));
            servers.rest(Duration::from_secs(2)).await;
            servers.node("a").recover(None).await.expect("recovered");
            for (name, image) in lost {
                servers.start(name, image);
            }
            servers.heal().await;
        }
        servers.rest(Duration::from_secs(2)).await;
        let comeback = servers.crash("b");
        servers.crash("c");
        let damaged = servers.crash("a");
        damaged.damage_checkpoints();
        // The survivor has forgotten its terms, so it may lead in one that has had a leader.
        servers.is_split = true;
        servers.start("a", damaged);
        servers.rest(Duration::from_secs(2)).await;
        servers.node("a").recover(None).await.expect("recovered");
        servers.work(Duration::from_secs(1)).await;

        let recovered = servers.history("a");

        servers.start("b", comeback);
        servers.start_empty("c");
        servers.heal().await;
        assert_eq!(servers.history("a"), recovered);
    });
}

#[test]
fn a_recovery_does_not_pass_over_a_survivor_that_has_not_started_its_replica() {
    simulate(0..1, async |servers| {
        let lost = servers.expect_leader();
        let others = peers_of(&lost);
        let behind = servers.crash(others[0]);
        servers.work(Duration::from_secs(1)).await;
        let lost_image = servers.crash(&lost);
        servers.stop_replica(others[1]);
        servers.rest(Duration::from_secs(2)).await;
        servers.start(others[0], behind);
        servers.rest(Duration::from_secs(2)).await;
        let node = servers.node(others[0]);
        let error = node.recover(Some(std::slice::from_ref(&lost))).await.expect_err("it would drop events");
        assert!(error.to_string().contains(&format!("`{}` can't open", others[1])), "{error}");
        let ahead = servers.crash(others[1]);
        servers.start(others[1], ahead);
        servers.start(&lost, lost_image);
    });
}

#[test]
fn the_list_keeps_its_events_although_its_checkpoint_is_damaged_on_all_servers() {
    simulate(0..1, async |servers| {
        servers.rest(Duration::from_secs(2)).await;
        for (name, image) in PEERS.map(|name| (name, servers.crash(name))) {
            image.damage(LIST_CHECKPOINT);
            servers.start(name, image);
        }
        servers.heal().await;
        let node = &servers.running["a"].node;
        assert!(node.founding(&key()).await.expect("the list has a leader").is_some());
        // A new replica follows only the streams of its list's cluster.
        servers.crash("a");
        servers.start_empty("a");
    });
}

#[test]
fn requests_to_resolve_that_a_hung_disk_has_held_up_replace_no_history() {
    simulate(0..1, async |servers| {
        let leader = servers.expect_leader();
        let follower = peers_of(&leader)[0];

        let before = servers.history(follower);
        servers.set_disk(follower, Disk::Hung);
        // The replica hangs while it closes for the first request, so it doesn't read the second.
        for _ in 0..2 {
            servers.running[follower].replication.ask_to_resolve();
            servers.work(Duration::from_secs(1)).await;
        }
        servers.rest(Duration::from_secs(60)).await;
        servers.heal().await;
        assert_eq!(servers.history(follower), before);
    });
}

#[test]
fn a_replica_that_catches_up_keeps_a_saved_state_that_has_not_changed() {
    simulate(0..1, async |servers| {
        servers.work(Duration::from_secs(3)).await;
        servers.rest(Duration::from_secs(3)).await;
        let leader = servers.expect_leader();
        let behind = peers_of(&leader)[0];
        let saved = consumer_of(&servers.running[behind]).expect("the replica is open");
        assert!(saved.iter().any(|(name, ..)| name == CONSUMER), "the consumer has saved a state");
        let image = servers.crash(behind);
        // The consumer stays idle, and the leader purges the entries that the absent replica lacks.
        servers.publish_in_series(3).await;
        servers.rest(Duration::from_secs(10)).await;
        servers.start(behind, image);
        servers.rest(Duration::from_secs(5)).await;
        assert_eq!(servers.events(behind), servers.events(&leader));
        assert_eq!(consumer_of(&servers.running[behind]), consumer_of(&servers.running[&leader]));
    });
}

#[test]
fn a_replica_catches_up_from_the_next_leader_if_the_disk_of_the_first_hangs() {
    simulate(0..1, async |servers| {
        let leader = servers.expect_leader();
        let behind = peers_of(&leader)[0];
        let image = servers.crash(behind);
        // The leader purges the entries that the absent replica lacks.
        servers.work(Duration::from_secs(5)).await;
        servers.start(behind, image);
        // Each step of the catch-up then lasts for many ticks.
        servers.set_disk(behind, Disk::Crawling);
        let node = servers.node(behind);
        let is_installing =
            || node.replica(&key()).is_ok_and(|it| it.machine.state().copying_up_to.is_some());
        let deadline = tokio::time::Instant::now() + Duration::from_secs(120);
        while !is_installing() {
            assert!(tokio::time::Instant::now() < deadline, "the replica gets no snapshot");
            servers.rest(Duration::from_millis(1)).await;
        }
        servers.set_disk(&leader, Disk::Hung);
        servers.set_disk(behind, Disk::Healthy);
        while servers.leader().is_none_or(|next| next == leader) {
            assert!(tokio::time::Instant::now() < deadline, "the two healthy servers commit nothing");
            servers.work(Duration::from_millis(200)).await;
        }
    });
}

#[test]
fn a_leader_whose_connections_break_has_no_lease_left() {
    simulate(0..1, async |servers| {
        let leader = servers.expect_leader();
        // Each commit renews the lease.
        servers.publish_in_series(2).await;
        let images: Vec<_> = peers_of(&leader).into_iter().map(|name| (name, servers.crash(name))).collect();
        servers.rest(Duration::from_millis(1)).await;
        let replica = servers.running[&leader].node.replica(&key()).expect("it is open");
        assert!(replica.confirm_lead().await.is_err(), "the others could have elected a leader by now");
        drop(replica);
        for (name, image) in images {
            servers.start(name, image);
        }
    });
}
