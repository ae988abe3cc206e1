//! A replica that Raft has elected.
//!
//! Raft may elect a replica whose host can't serve, because only that one has every entry. It then only
//! replicates, and hands over as soon as another replica is ready.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Group, Next, Run, Woken};
use crate::lock::lock;
use crate::raft::formats::types::{Ballot, Id, Key, Members, ReplicaId};
use crate::raft::running::replica::Replica;
use crate::raft::running::voters::MAX_ABSENCE;
use crate::raft::storage::log::next_index;
use crate::raft::storage::machine::Shared;
use crate::raft::storage::store::Repair;
use crate::replication::{Readiness, Role, Status, Task};

/// How long a leader that isn't ready goes on, and how long it tries to finish its events when it hands over.
const UNFIT_TIME: Duration = Duration::from_secs(1);

/// How long the next leader has for its election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A leader gives up after this long without a majority, or without a commit although it has entries.
const MAX_MINORITY_TIME: Duration = Duration::from_secs(2);
const MAX_COMMIT_TIME: Duration = Duration::from_secs(10);

/// A follower that lacks more than this would make a handover take long.
const MAX_SUCCESSOR_LAG_BYTES: u64 = 4 << 20;

/// A handover in progress.
struct End {
    to: Option<ReplicaId>,
    /// The deadline for committing the events that the stream has accepted.
    until: Instant,
}

impl Replica {
    /// Returns the voters that could take over at once, the best one first.
    fn successors(&self, members: &Members) -> Vec<ReplicaId> {
        let (matched, watchers, log) = (self.matched(), self.watchers.borrow(), self.machine.log.state());
        let is_close = |id| {
            matched.get(id).is_some_and(|next| {
                *next >= next_index(log.purged) && log.bytes_from(*next) <= MAX_SUCCESSOR_LAG_BYTES
            })
        };
        let fit = watchers.iter().filter(|(id, it)| {
            it.is_present() && it.report.is_ready && members.is_voter(**id) && is_close(*id)
        });
        let mut fit: Vec<_> = fit.map(|(id, it)| (self.key.rank(it.member.disk), *id)).collect();
        fit.sort_unstable();
        fit.into_iter().rev().map(|(_, id)| id).collect()
    }

    /// Returns why publishers must be refused, if the disks of a majority are full. Progress then still
    /// commits, so that retention can make room.
    fn lack_of_room(&self, members: &Members) -> Option<String> {
        let watchers = self.watchers.borrow();
        let full = || watchers.iter().filter(|(_, it)| it.is_present() && !it.report.has_room);
        let has_room =
            |id| id == self.id || watchers.get(&id).is_some_and(|it| it.is_present() && it.report.has_room);
        let names = || full().map(|(_, it)| &*it.member.name).collect::<Vec<_>>().join(", ");
        (full().next().is_some() && !members.is_majority(has_room))
            .then(|| format!("the disks of these servers are full: {}", names()))
    }
}

impl Group {
    /// Lets the stream and the host lead, and proposes until the stream is closed.
    fn serve(&self, run: &Run<'_>, vote: Ballot) -> Task<io::Result<()>> {
        let (replica, stream, notes) =
            (Arc::clone(&run.replica), run.store.stream.clone(), run.store.notes.clone());
        let applied = {
            let mut state = replica.machine.state();
            state.leading = Some(vote);
            state.applied.clone()
        };
        assert_eq!(applied.next, stream.committed(), "a leader has every committed event, and no other");
        let host = Arc::clone(&self.host);
        Task(tokio::spawn(async move {
            let begin = replica.machine.unblock(move |machine| {
                stream.lead();
                machine.read(|source| {
                    source.resume_progress(applied.positions);
                    applied
                        .large_states
                        .iter()
                        .for_each(|(consumer, next)| source.skip_state(consumer, *next));
                    Ok::<_, io::Error>(source.consumers())
                })
            });
            let consumers = begin.await?;
            let start_host = async {
                let this = Arc::clone(&replica);
                // The job may begin after the run has ended, and the host has the next stream.
                let lead = move || {
                    Some(lock(&host)).filter(|_| this.is_serving.borrow().is_some()).map(|mut it| it.lead())
                };
                replica.node.world.unblock(lead).await;
                replica.is_serving.send_modify(|is_serving| *is_serving = is_serving.map(|_| true));
                Ok(())
            };
            futures_util::future::try_join(replica.propose_all(vote, consumers, notes), start_host)
                .await
                .map(drop)
        }))
    }

    /// Leads under this vote. Returns `None` if the replica can follow without being opened again.
    pub(crate) async fn lead(&mut self, run: &mut Run<'_>, vote: Ballot) -> io::Result<Option<Next>> {
        let (replica, elected) = (Arc::clone(&run.replica), Instant::now());
        let (node, reopen) = (&replica.node, Ok(Some(Next::Open(Repair::Nothing))));
        tracing::info!(node = node.settings.node, group = replica.key.name, term = vote.term, "elected");
        let _voters = Task(tokio::spawn(Arc::clone(&replica).keep_voters()));
        let _rivals = (replica.key != Key::REGISTRY)
            .then(|| Task(tokio::spawn(Arc::clone(&replica).keep_looking_for_rivals())));
        let (mut serving, mut watchers, mut applying) =
            (replica.is_serving.subscribe(), replica.watchers.subscribe(), replica.machine.next.subscribe());
        let (mut task, mut end, mut asked) = (None::<Task<io::Result<()>>>, None::<End>, None);
        let (mut was_ready, mut had_majority, mut progress, mut refusal) =
            (elected, elected, (None::<Id>, elected), None);
        let mut is_drained = false;
        while replica.leading() == Some(vote) {
            let (now, applied, members) =
                (Instant::now(), replica.machine.state().applied.last, replica.members());
            let is_current = applied.is_some_and(|id| (id.term, id.leader) == (vote.term, vote.leader));
            if is_current {
                // Only a replica that founds a group can win without having caught up, and it has all there is.
                if replica.machine.state().is_partial {
                    replica.machine.unblock(Shared::end_catch_up).await?;
                }
                self.restore(run, true).await;
            }
            let (fitness, successors) = (self.assess(run)?, replica.successors(&members));
            let is_here = |id| match replica.absence(id, elected) {
                None => true,
                Some(absence) => {
                    absence < MAX_ABSENCE
                        && members.all.get(&id).is_some_and(|it| node.peers.get(it.disk).is_ok())
                }
            };
            let has_majority = members.is_majority(is_here);
            if has_majority {
                had_majority = now;
            }
            if applied != progress.0 || applied == replica.machine.log.state().last() {
                progress = (applied, now);
            }
            if now - had_majority >= MAX_MINORITY_TIME || now - progress.1 >= MAX_COMMIT_TIME {
                return Err(io::Error::other(replica.describe_absence(&Members::default(), &[])));
            }
            let (is_ready, is_barred) =
                (fitness.readiness == Readiness::Ready, matches!(fitness.readiness, Readiness::Barred(_)));
            if is_ready {
                was_ready = now;
            }
            let wish = self
                .wishes
                .stop
                .or(self.wishes.leave.filter(|until| !successors.is_empty() || now >= *until));
            // After a change of settings, all replicas have just been opened, and this one gets time to be ready.
            let has_returned = replica.returning().is_some_and(|leader| leader.disk == node.identity.id());
            let may_stay = is_ready || has_returned && !is_barred;
            let is_unfit = !may_stay && is_current && (task.is_none() || now - was_ready >= UNFIT_TIME);
            // A leader may have finished a change that an earlier leader began, and that removes it.
            let is_removed =
                is_current && !members.is_voter(replica.id) && members == replica.committed_members();
            let gives_way = is_removed || is_unfit && (!successors.is_empty() || is_barred && task.is_some());
            let to = asked.take().filter(|to| successors.contains(to));
            if end.is_none() && (wish.is_some() || gives_way || to.is_some() || is_drained) {
                end = Some(End { to, until: wish.unwrap_or(now + UNFIT_TIME) });
                if task.is_some() {
                    let stream = run.store.stream.clone();
                    node.world.run(Box::new(move || stream.close()));
                }
            }
            if task.is_none()
                && end.is_none()
                && is_current
                && !is_barred
                && (is_ready || now - elected >= node.settings.lease)
            {
                task = Some(self.serve(run, vote));
            }
            if let Some(End { to, until }) =
                end.as_ref().filter(|end| is_drained || task.is_none() || !has_majority || now >= end.until)
            {
                let to = to.filter(|to| successors.contains(to)).or(successors.first().copied());
                let deadline = if self.wishes.stop.is_some() { *until } else { now + TRANSFER_TIMEOUT };
                self.publish_status(false, |status| {
                    (status.role, status.leader, status.url) = (Role::Standby, None, None)
                });
                if self.wishes.returns {
                    replica.announce_return(vote.term).await;
                    return reopen;
                }
                let has_moved = self.transfer(&replica, vote, to, deadline.min(now + TRANSFER_TIMEOUT)).await;
                return if has_moved && task.is_none() { Ok(None) } else { reopen };
            }
            let rival = replica.rival();
            let prevailing = rival.clone().filter(|it| it.prevails).map(|it| it.alert);
            let wanted = prevailing.clone().or_else(|| replica.lack_of_room(&members));
            if wanted != refusal
                && let Ok(source) = replica.machine.source.try_lock()
            {
                source.iter().for_each(|source| source.refuse_events(wanted.clone()));
                refusal = wanted;
            }
            let is_serving = *serving.borrow_and_update() == Some(true);
            // A replica can lose its term before it serves, and must then ask again.
            self.wishes.promote.take_if(|_| is_serving);
            if is_serving && run.has_resolved {
                (self.wishes.resolve, run.has_resolved) = (None, false);
            }
            let minority = (now - had_majority >= node.settings.lease)
                .then(|| replica.describe_absence(&Members::default(), &[]))
                .or(prevailing);
            let is_available = is_serving && end.is_none() && minority.is_none();
            let problem = minority
                .or(fitness.problem)
                .or(fitness.readiness.reason().filter(|_| is_barred && !is_serving));
            let (leader, url) =
                is_serving.then(|| (node.settings.node.clone(), node.settings.url.clone())).unzip();
            let (role, next) =
                (if is_serving { Role::Leader } else { Role::Standby }, run.store.stream.committed());
            let warning = if let Some(rival) = rival {
                (!rival.prevails).then_some(rival.alert)
            } else {
                refusal.clone()
            };
            self.show(run, warning);
            self.publish_status(is_available, |status| {
                *status = Status { role, leader, url, epoch: vote.term, next, lag: 0, problem }
            });
            if !is_available || !is_ready || self.wishes.leave.is_some() {
                run.hurry();
            }
            let is_running = task.is_some() && !is_drained;
            tokio::select! {
                biased;
                woken = self.wait(run) => match woken {
                    Woken::Turn => {}
                    Woken::HandOver(to) => asked = Some(to),
                    // A new leader's entries stop openraft, because this stream can't take them.
                    Woken::End(Err(_)) if replica.vote() != vote => return reopen,
                    Woken::End(next) => return next.map(Some),
                },
                ended = async { (&mut task.as_mut().expect("it runs").0).await }, if is_running => match ended {
                    Ok(Ok(())) => is_drained = true,
                    Ok(Err(_)) if replica.vote() != vote => return reopen,
                    Ok(Err(error)) => return Err(error),
                    Err(panic) => std::panic::resume_unwind(panic.into_panic()),
                },
                _ = serving.changed() => {}
                _ = watchers.changed() => {}
                _ = applying.changed(), if !is_current => {}
            }
        }
        if task.is_some() { reopen } else { Ok(None) }
    }

    /// Has openraft transfer the leadership, and returns whether another replica has won by the deadline.
    async fn transfer(
        &self,
        replica: &Replica,
        own: Ballot,
        to: Option<ReplicaId>,
        deadline: Instant,
    ) -> bool {
        let Some(to) = to else { return false };
        tracing::info!(node = replica.node.settings.node, group = replica.key.name, to, "handing over");
        let is_decided = || Some(replica.vote()).is_some_and(|vote| vote.is_won && vote != own);
        replica.raft.trigger().transfer_leader(to).await.is_ok()
            && tokio::time::timeout_at(deadline, replica.wait_until(is_decided)).await.is_ok()
            && replica.vote().leader != replica.id
    }
}
