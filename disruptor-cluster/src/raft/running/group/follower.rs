//! A replica that doesn't lead: what it shows, and what it asks its leader for.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Sequence;
use tokio::time::Instant;

use super::open_replica::{OpenReplica, Woken};
use super::{Group, Next};
use crate::raft::formats::message::Rpc;
use crate::raft::running::replica::Following;
use crate::raft::running::turns::TURN_INTERVAL;
use crate::replication::Status;

/// A leader that has just been dialled needs some time to dial back.
const MAX_UNREACHED_TIME: Duration = Duration::from_secs(2);

/// How often a replica that wants to lead asks for a handover. The leader ignores a request that is too
/// early.
const HANDOVER_INTERVAL: Duration = TURN_INTERVAL.saturating_mul(5);

impl Group {
    /// Runs until the replica must stop or be opened again, and leads whenever Raft elects it.
    pub(super) async fn follow_or_lead(&mut self, open: &mut OpenReplica<'_>) -> io::Result<Next> {
        let replica = Arc::clone(&open.replica);
        let mut following = replica.following.subscribe();
        let mut asked_at = None::<Instant>;
        // When the leader could last connect to this replica, or there was no leader.
        let mut reached_at = Instant::now();
        // This outlasts the leader, so that losing it doesn't reset the lag.
        let mut leader_end = None;
        loop {
            self.offer_stream_to_host(open).await;
            if let Some(vote) = replica.leading() {
                assert!(self.host_has_stream, "a leader has a history, so its host has the stream");
                match Box::pin(self.lead(open, vote)).await? {
                    Some(next) => return Ok(next),
                    None => continue,
                }
            }
            // A standby's stream refuses events anyway, and with the right reason.
            open.refuse_events(None);
            let leader = following.borrow_and_update().clone();
            let committed = open.store.stream.committed();
            let has_left = self.wishes.leave.is_some() && leader.view().is_some_and(|view| !view.is_member);
            if has_left || self.wishes.is_time_to_stop() {
                return Ok(Next::Stop);
            }
            self.tell_host_once_restored(open, leader.end().is_some_and(|end| committed >= end)).await;
            let fitness = self.assess_and_report_fitness(open)?;
            if self.wishes.promote.or(self.wishes.leave).or(self.wishes.resolve).is_some() {
                open.hurry();
            }
            if fitness.is_ready()
                && self.wishes.promote.is_some_and(|until| Instant::now() < until)
                && asked_at.is_none_or(|at| at.elapsed() >= HANDOVER_INTERVAL)
                && let Ok(leader) = replica.leader()
            {
                asked_at = Some(Instant::now());
                // This queues the request at once. Only the future of the reply is dropped.
                drop(replica.call(&leader, Rpc::HandOver(replica.id)));
            }
            leader_end = leader.end().or(leader_end);
            if leader.view().is_none_or(|view| view.is_reached) {
                reached_at = Instant::now();
            }
            let unreached = (reached_at.elapsed() >= MAX_UNREACHED_TIME).then(|| {
                let address = &self.node.endpoint.address;
                format!(
                    "the leader can't connect to this server at {address}; check `peers` and the firewall"
                )
            });
            let rival = replica.rival(&self.node).filter(|it| it.prevails).map(|it| it.alert);
            let status = Status {
                next: committed,
                problem: rival.or(fitness.problem).or(unreached),
                ..Status::default()
            };
            self.show_following(open, leader, leader_end, status);
            tokio::select! {
                biased;
                woken = self.wait(open) => if let Woken::End(next) = woken { return next },
                _ = following.changed() => {}
            }
        }
    }

    /// Adds the leader and the lag to a follower's status, and publishes it.
    fn show_following(
        &mut self,
        open: &OpenReplica<'_>,
        leader: Following,
        leader_end: Option<Sequence>,
        mut status: Status,
    ) {
        let replica = &open.replica;
        let snapshot_end = replica.machine.state().copying_up_to;
        let furthest_end = snapshot_end.max(replica.machine.log.state().events_end()).max(leader_end);
        status.lag = (furthest_end.unwrap_or(0) - status.next).max(0) as u64;
        status.epoch = replica.vote().term;
        let mut is_available = false;
        match leader {
            // The replica has voted in a later term, so this leader is a former one.
            Following::Leader { term, .. } if term < status.epoch => {}
            Following::Leader { member, term, url, view, .. } => {
                status.epoch = term;
                status.leader = Some(member.name);
                status.url = Some(url);
                is_available = view.is_serving
                    && view.is_member
                    && (replica.members().is_voter(replica.id) || self.node.is_remote_standby())
                    && snapshot_end.is_none()
                    && status.problem.is_none();
            }
            Following::Nobody { reason } => status.problem = status.problem.or(reason),
        }
        self.show_details(open, None);
        self.publish_status(is_available, |old| *old = status);
    }
}
