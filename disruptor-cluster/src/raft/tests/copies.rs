//! Two of three servers return on copies of their disks, which lack the last acknowledged events. The copies
//! are so recent that no stamp reveals this.

use std::time::Duration;

use disruptor_engine::lock;

use super::servers::{Image, Model, Servers};
use super::simulation::{PEERS, isolate, simulate};
use crate::raft::storage::identity::Stamp;

/// Cuts a server off from the others in both directions.
const BOTH_DIRECTIONS: u8 = 3;

struct Copies {
    images: [(&'static str, Image); 2],
    /// The standby that keeps running, and has all events.
    intact: &'static str,
}

fn stamp_of(servers: &Servers, name: &str) -> Stamp {
    servers.running[name].node.endpoint.identity.stamp()
}

/// Copies the disks of the leader and a standby, commits `lost_events` more events, and crashes both servers.
async fn copy_and_crash_two(servers: &mut Servers, lost_events: usize) -> Copies {
    let leader = servers.expect_leader();
    let mut names = PEERS;
    names.sort_by_key(|name| *name != leader);
    let [leader, standby, intact] = names;
    let copied = [leader, standby];
    loop {
        // Let the calls that are in flight end, so that the copies lack only the events below.
        servers.rest(Duration::from_millis(100)).await;
        let stamps = copied.map(|name| stamp_of(servers, name));
        let images = copied.map(|name| (name, servers.image_of(name)));
        servers.publish_in_series(lost_events).await;
        // Let the third server get the events too, even if it trails.
        servers.rest(Duration::from_millis(50)).await;
        // A later stamp would reveal that the copies are outdated.
        if stamps == copied.map(|name| stamp_of(servers, name)) {
            servers.crash(leader);
            servers.crash(standby);
            return Copies { images, intact };
        }
    }
}

#[test]
fn copies_that_keep_their_votes_leave_the_election_to_an_intact_replica() {
    simulate(0..4, async |servers| {
        let Copies { images, intact } = copy_and_crash_two(servers, 3).await;
        let events = servers.events(intact);
        for (name, mut image) in images {
            image.birth = servers.empty_disk().birth;
            servers.start(name, image);
        }
        servers.rest(Duration::from_secs(5)).await;
        assert_eq!(servers.events(&servers.expect_leader()), events);
    });
}

/// Lets rolled-back voters elect a leader, and commit `new_events`, while the intact replica is cut off.
async fn check_conflict_is_moved_aside(servers: &mut Servers, lost_events: usize, new_events: usize) {
    let Copies { images, intact } = copy_and_crash_two(servers, lost_events).await;
    let kept_events = servers.events(intact).len() - lost_events;
    for (name, image) in images {
        servers.start(name, image);
    }
    isolate(servers, intact, BOTH_DIRECTIONS);
    servers.may_differ = true;
    // The cluster goes on without the lost events.
    *lock(&servers.model) = Model::default();
    servers.rest(Duration::from_secs(3)).await;
    servers.publish_in_series(new_events).await;
    // The leader purges its log, so the intact replica gets a snapshot.
    servers.rest(Duration::from_secs(10)).await;
    servers.mend_network();
    servers.rest(Duration::from_secs(5)).await;

    let events = servers.events(intact);
    assert_eq!(events.len(), kept_events + new_events);
    assert_eq!(events, servers.events(&servers.expect_leader()));
    assert!(servers.running[intact].image.has_moved_aside());
    servers.may_differ = false;
}

#[test]
fn a_replica_moves_aside_the_events_that_its_leader_lacks() {
    simulate(0..2, async |servers| check_conflict_is_moved_aside(servers, 3, 0).await);
}

#[test]
fn a_replica_moves_aside_an_event_that_a_leader_with_more_entries_lacks() {
    // The new leader's first entries, which have no events, outnumber the one lost entry.
    simulate(0..2, async |servers| check_conflict_is_moved_aside(servers, 1, 0).await);
}

#[test]
fn a_replica_moves_aside_the_events_that_its_leader_has_replaced() {
    simulate(0..2, async |servers| check_conflict_is_moved_aside(servers, 3, 30).await);
}
