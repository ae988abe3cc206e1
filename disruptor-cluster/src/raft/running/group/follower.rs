//! A replica that doesn't lead: what it shows, and what it asks its leader for.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Group, Next, Run, TURN_INTERVAL, Woken};
use crate::raft::formats::message::Call;
use crate::raft::running::replica::Following;
use crate::replication::{Readiness, Status};

/// A leader that has just been dialled needs some time to dial back.
const MAX_UNREACHED_TIME: Duration = Duration::from_secs(2);

impl Group {
    /// Runs until the replica must be opened again, and leads whenever Raft elects it.
    pub(crate) async fn follow(&mut self, run: &mut Run<'_>) -> io::Result<Next> {
        let (replica, mut asked) = (Arc::clone(&run.replica), None::<Instant>);
        let (mut following, mut reached_at) = (replica.following.subscribe(), Instant::now());
        loop {
            if let Some(vote) = replica.leading() {
                match Box::pin(self.lead(run, vote)).await? {
                    Some(next) => return Ok(next),
                    None => continue,
                }
            }
            let (leader, committed) = (following.borrow_and_update().clone(), run.store.stream.committed());
            let known =
                if let Following::Leader { view, end, .. } = &leader { Some((*view, *end)) } else { None };
            let has_left = self
                .wishes
                .leave
                .is_some_and(|until| Instant::now() >= until || known.is_some_and(|it| !it.0.is_member));
            if has_left || self.wishes.stop.is_some() {
                return Ok(Next::Stop);
            }
            self.restore(run, known.is_some_and(|(_, end)| committed >= end)).await;
            let (fitness, members) = (self.assess(run)?, replica.members());
            if self.wishes.promote.or(self.wishes.leave).or(self.wishes.resolve).is_some() {
                run.hurry();
            }
            if self.wishes.promote.is_some_and(|until| Instant::now() < until)
                && fitness.readiness == Readiness::Ready
                && asked.is_none_or(|asked| asked.elapsed() >= 5 * TURN_INTERVAL)
                && let Ok(leader) = replica.leader()
            {
                asked = Some(Instant::now());
                drop(replica.call(&leader, Call::HandOver(replica.id)));
            }
            let (installing, logged) =
                (replica.machine.state().installing, replica.machine.log.state().events_end());
            let end = installing.max(logged).max(known.map(|(_, end)| end)).unwrap_or(0);
            let is_member = members.is_voter(replica.id)
                && known.is_some_and(|(view, _)| view.is_member)
                && installing.is_none();
            if known.is_none_or(|(view, _)| view.is_reached) {
                reached_at = Instant::now();
            }
            let unreached = (reached_at.elapsed() >= MAX_UNREACHED_TIME).then(|| {
                format!(
                    "the leader can't connect to this server at {}; check `peers` and the firewall",
                    replica.node.address
                )
            });
            let rival = replica.rival().filter(|it| it.prevails).map(|it| it.alert);
            let problem = rival.or(fitness.problem).or(unreached);
            let is_available =
                known.is_some_and(|(view, _)| view.is_serving) && is_member && problem.is_none();
            let mut status = Status {
                epoch: replica.vote().term,
                next: committed,
                lag: (end - committed).max(0) as u64,
                ..Status::default()
            };
            (status.problem, status.leader, status.url) = match leader {
                Following::Leader { term, .. } if term < status.epoch => (problem, None, None),
                Following::Leader { member, term, url, .. } => {
                    status.epoch = term;
                    (problem, Some(member.name), Some(url))
                }
                Following::Nobody(reason) => (problem.or(reason), None, None),
            };
            self.show(run, None);
            self.publish_status(is_available && status.leader.is_some(), |old| *old = status);
            tokio::select! {
                biased;
                woken = self.wait(run) => if let Woken::End(next) = woken { return next },
                _ = following.changed() => {}
            }
        }
    }
}
