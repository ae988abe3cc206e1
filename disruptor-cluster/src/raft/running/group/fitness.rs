//! How fit a replica is to lead, by what its host, its disk and its files say.
//!
//! A replica that is `NotReady` leads only while no other is ready. One that is `Barred` would give wrong
//! results. Raft may still elect it, but it doesn't begin to serve.

use std::io;
use std::sync::Arc;

use disruptor_engine::Damage;
use tokio::time::Instant;

use super::open_replica::OpenReplica;
use super::{Group, HOST_RETRY_DELAY};
use crate::raft::formats::message::Report;
use crate::raft::running::heal::Unhealed;
use crate::replication::Readiness::{self, Barred, NotReady, Ready};
use crate::replication::Task;
use crate::replication::repair::Part;

pub(super) const STALLED: &str = "this server's disk doesn't respond";

pub(super) struct Fitness {
    pub(super) readiness: Readiness,
    /// What keeps the replica from working even as a follower.
    pub(super) problem: Option<String>,
}

impl Fitness {
    pub(super) fn is_ready(&self) -> bool {
        self.readiness == Ready
    }

    pub(super) fn is_barred(&self) -> bool {
        matches!(self.readiness, Barred(_))
    }
}

impl Group {
    /// Also updates the replica's `Report` for its leader. Fails if the host's problem has lasted, so that
    /// the replica reopens, and offers its stream again.
    pub(super) fn assess_and_report_fitness(&mut self, open: &mut OpenReplica<'_>) -> io::Result<Fitness> {
        let last = open.replica.report.borrow().clone();
        let (of_host, host_problem, is_complete) = match self.try_host() {
            Some(host) => (host.readiness(), host.problem(), host.is_complete()),
            None => (NotReady("its application is busy".to_owned()), None, last.is_complete),
        };
        if let Some(problem) = &host_problem {
            if open.host_problem_since.get_or_insert_with(Instant::now).elapsed() >= HOST_RETRY_DELAY {
                return Err(io::Error::other(format!("this server can't run the pipeline: {problem}")));
            }
        } else {
            open.host_problem_since = None;
        }
        let lack_of_room = open.store.stream.unavailable();
        let has_room = lack_of_room.is_none();
        let disk_problem =
            if open.replica.is_disk_stalled() { Some(STALLED.to_owned()) } else { lack_of_room };
        let leaves = self.wishes.leave.is_some();
        let readiness = match (host_problem.clone(), of_host, self.track_damage(open), disk_problem.clone()) {
            (Some(reason), ..) | (_, Barred(reason), ..) | (_, _, Barred(reason), _) => Barred(reason),
            (.., Some(reason)) | (_, _, NotReady(reason), _) => NotReady(reason),
            _ if leaves || !open.is_restored => NotReady("its replica is leaving, or catching up".to_owned()),
            (_, of_host, ..) => of_host,
        };
        let is_complete = is_complete && open.is_restored;
        let report = Report { is_ready: readiness == Ready, is_complete, has_room, leaves, ..last };
        if report != last {
            open.replica.report.send_replace(report);
        }
        Ok(Fitness { readiness, problem: host_problem.or(disk_problem) })
    }

    /// Searches for a cure for as long as the stream has damage, and returns what that means for a leader.
    fn track_damage(&mut self, open: &mut OpenReplica<'_>) -> Readiness {
        let damage = open.store.stream.damage();
        if damage.as_ref() != self.unhealed.as_ref().map(|it| &it.damage) {
            open.cure_search = None;
        }
        self.record_damage(damage, true);
        let Some(unhealed @ Unhealed { damage, .. }) = &self.unhealed else { return Ready };
        open.cure_search.get_or_insert_with(|| {
            Task(tokio::spawn(self.healer(unhealed.clone()).await_cure(Arc::clone(&open.replica))))
        });
        // A leader would replace the others' intact states of a consumer with its damaged one. But a file
        // that may be torn has a second copy, which the stream uses.
        let would_spread = matches!(Part::of(&self.replica_directory.directory, damage), Part::Consumer(_))
            && !damage.may_be_torn;
        if would_spread { Barred(damage.message.clone()) } else { NotReady(damage.message.clone()) }
    }

    /// Publishes the stream's damage, and keeps it for the next opening.
    pub(super) fn record_damage(&mut self, damage: Option<Damage>, stream_opens: bool) {
        self.status_publisher.publish_damage(damage.as_ref());
        let earlier = self.unhealed.take();
        self.unhealed = damage.map(|damage| {
            // The wait for other replicas' copies counts from the first finding in this file.
            let found_at = earlier
                .filter(|it| it.damage.path == damage.path)
                .map_or_else(Instant::now, |it| it.found_at);
            Unhealed { damage, stream_opens, found_at }
        });
    }
}
