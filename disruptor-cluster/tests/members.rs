//! Nodes on loopback that find each other, die, leave and come back.

use std::net::UdpSocket;
use std::time::Duration;

use disruptor_cluster::membership::{Error, Membership, Pipeline, Role, Secret, Settings, State};
use testkit::{LONG, within};

/// Returns settings with short timeouts, so that a dead node is detected in under a second.
fn settings(name: &str) -> Settings {
    Settings::new(name, "127.0.0.1:0".parse().unwrap())
        .probe_interval(Duration::from_millis(150))
        .gossip_interval(Duration::from_millis(20))
        .suspicion_timeout(Duration::from_millis(600))
        .version("1.0")
}

fn start(settings: Settings) -> Membership {
    Membership::start(settings).expect("the address is free")
}

fn join(node: &Membership, seed: &Membership) {
    node.join(&seed.address().to_string(), LONG).expect("the seed answers");
}

/// Waits until a node sees another one in this state.
#[track_caller]
fn see(node: &Membership, name: &str, state: State) {
    testkit::until(&format!("{name} should be {state:?}"), || {
        node.members().named(name).is_some_and(|member| member.state == state)
    });
}

fn secret(text: &str) -> Secret {
    Secret::new(text).expect("it is long enough")
}

#[test]
fn a_node_that_joins_by_a_seed_knows_all_others_and_their_details() {
    within("joining by a seed", || {
        let first = start(settings("first").http("http://127.0.0.1:8080").version("2.1"));
        let second = start(settings("second"));
        join(&second, &first);
        // One seed never responds, and one is a host name.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = second.address().port();
        let seeds = settings("third").seed(silent.local_addr().unwrap().to_string());
        let third = start(seeds.seed(format!("localhost:{port}")));
        for node in [&first, &second, &third] {
            for name in ["first", "second", "third"] {
                see(node, name, State::Alive);
            }
        }
        testkit::until("the details arrive", || {
            third.members().named("first").is_some_and(|first| first.version == "2.1")
        });
        let members = third.members();
        let member = members.named("first").unwrap();
        assert_eq!(member.http.as_deref(), Some("http://127.0.0.1:8080"));
        assert_eq!(member.address, first.address());
        assert!(third.problem().is_none());
    });
}

#[test]
fn a_node_that_dies_is_down_and_one_that_leaves_has_left() {
    within("dying and leaving", || {
        let first = start(settings("first"));
        let (dies, leaves) = (start(settings("dies")), start(settings("leaves")));
        join(&dies, &first);
        join(&leaves, &first);
        drop(dies);
        leaves.leave();
        see(&first, "dies", State::Down);
        see(&first, "leaves", State::Left);
        assert_eq!(leaves.members().named("leaves").unwrap().state, State::Left);
        join(&leaves, &first);
        see(&first, "leaves", State::Alive);
    });
}

#[test]
fn a_node_that_restarts_replaces_its_former_self_at_once() {
    within("restarting", || {
        let first = start(settings("first").suspicion_timeout(LONG).forget_after(LONG));
        let restarts = start(settings("restarts"));
        join(&restarts, &first);
        restarts.register(Pipeline::new("old", Role::Leader)).unwrap();
        testkit::until("the pipeline is known", || first.members().leader("old").is_some());

        let address = restarts.address();
        drop(restarts);
        let again = start(Settings::new("restarts", address));
        join(&again, &first);
        testkit::until("the former pipeline is forgotten", || first.members().leader("old").is_none());
        drop(again);

        let elsewhere = start(settings("restarts"));
        join(&elsewhere, &first);
        testkit::until("the node has its new address", || {
            first.members().named("restarts").unwrap().address == elsewhere.address()
        });
        see(&first, "restarts", State::Alive);
        assert_eq!(first.members().len(), 2);
    });
}

#[test]
fn a_second_node_with_the_same_name_is_refused_and_the_first_one_stays() {
    within("two nodes with one name", || {
        let first = start(settings("first"));
        let (twin, late) = (start(settings("twin")), start(settings("twin")));
        join(&twin, &first);
        let error = late.join(&first.address().to_string(), LONG).unwrap_err();
        let Error::NameTaken { name, address } = &error else { panic!("{error}") };
        assert_eq!((name.as_str(), *address), ("twin", twin.address()));
        assert!(matches!(late.problem(), Some(Error::NameTaken { .. })));
        assert_eq!(first.members().named("twin").unwrap().address, twin.address());
        assert_eq!(late.members().len(), 1);
    });
}

#[test]
fn a_node_with_another_secret_gets_no_answer_and_is_counted() {
    within("another secret", || {
        let first = start(settings("first").secret(secret("the secret of this cluster")));
        for other in [settings("stranger").secret(secret("the secret of another one")), settings("plain")] {
            let other = start(other);
            let before = first.traffic().unreadable;
            let error = other.join(&first.address().to_string(), Duration::from_millis(300)).unwrap_err();
            assert!(matches!(error, Error::NoAnswer { .. }), "{error}");
            assert!(error.to_string().contains("both nodes have the same secret"), "{error}");
            assert!(first.traffic().unreadable > before);
        }
        assert_eq!(first.members().len(), 1);
    });
}

#[test]
fn the_secret_changes_while_the_cluster_runs() {
    within("changing the secret", || {
        let (old, new) = (secret("the old secret of all nodes"), secret("the new secret of all nodes"));
        let nodes = ["first", "second", "third"].map(|name| start(settings(name).secret(old.clone())));
        join(&nodes[1], &nodes[0]);
        join(&nodes[2], &nodes[0]);
        let steps = [vec![old.clone(), new.clone()], vec![new.clone(), old], vec![new.clone()]];
        for secrets in steps {
            for node in &nodes {
                node.set_secrets(&secrets).unwrap();
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        assert_eq!(nodes.iter().map(|node| node.traffic().unreadable).sum::<u64>(), 0);
        let late = start(settings("late").secret(new));
        join(&late, &nodes[0]);
        for node in &nodes {
            see(node, "late", State::Alive);
        }
    });
}

#[test]
fn a_thousand_pipelines_of_each_node_are_known_everywhere() {
    within("a thousand pipelines", || {
        let nodes = ["first", "second", "third"].map(|name| start(settings(name)));
        join(&nodes[1], &nodes[0]);
        for (index, node) in nodes.iter().enumerate() {
            for number in 0..1_000 {
                let role = if number % 3 == index { Role::Leader } else { Role::Standby };
                node.register(Pipeline::new(format!("pipeline-{number}"), role).epoch(7).lag(5)).unwrap();
            }
        }
        // A node that joins later also receives the pipelines.
        join(&nodes[2], &nodes[0]);
        for node in &nodes {
            testkit::until("all pipelines are known", || {
                let members = node.members();
                members.len() == 3 && members.iter().all(|member| member.pipelines().len() == 1_000)
            });
            let members = node.members();
            for (number, name) in [(300, "first"), (301, "second"), (302, "third")] {
                assert_eq!(members.leader(&format!("pipeline-{number}")).unwrap().name, name);
            }
        }
        // The node with the later epoch counts as the leader, even while the former leader still claims the
        // role.
        nodes[1].register(Pipeline::new("pipeline-300", Role::Leader).epoch(8)).unwrap();
        nodes[0].unregister("pipeline-999");
        for node in &nodes {
            testkit::until("the changes are known", || {
                let members = node.members();
                members.leader("pipeline-300").unwrap().name == "second"
                    && members.named("first").unwrap().pipeline("pipeline-999").is_none()
            });
        }
    });
}

#[test]
fn a_watch_returns_with_the_first_change_or_at_its_deadline() {
    within("watching", || {
        let (first, second) = (start(settings("first")), start(settings("second")));
        let mut seen = first.members();
        // Wait until the member list stops changing, because a node that has just started may still be
        // updating its own entry.
        while let Some(members) = first.watch(&seen, Duration::from_millis(20)) {
            seen = members;
        }
        std::thread::scope(|scope| {
            let watching = scope.spawn(|| first.watch(&seen, LONG));
            join(&second, &first);
            let members = watching.join().unwrap().expect("a node has joined");
            assert!(members.named("second").is_some());
        });
    });
}

#[test]
fn an_address_in_use_and_seeds_that_cannot_work_are_refused_with_the_remedy() {
    let first = start(settings("first"));
    let error = Membership::start(Settings::new("second", first.address())).unwrap_err();
    assert!(matches!(error, Error::Listen { .. }), "{error}");
    let error = first.join("127.0.0.1", LONG).unwrap_err();
    assert!(error.to_string().contains("write it as `host:port`"), "{error}");

    // `0.0.0.0` isn't a loopback address, so the join must be rejected. If a packet were sent anyway, this
    // socket would receive it.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let port = silent.local_addr().unwrap().port();
    let error = first.join(&format!("0.0.0.0:{port}"), LONG).unwrap_err();
    assert!(matches!(error, Error::Unprotected { .. }), "{error}");
    assert!(silent.recv(&mut [0; 2_048]).is_err(), "the node has sent something without a secret");
}

#[test]
fn nodes_with_different_packet_sizes_refuse_each_other() {
    within("different packet sizes", || {
        let (first, second) = (start(settings("first")), start(settings("second").packet_size(1_400)));
        let error = second.join(&first.address().to_string(), LONG).unwrap_err();
        assert!(matches!(error, Error::PacketSize { theirs: 1_232, ours: 1_400, .. }), "{error}");
    });
}
