//! How fit a replica is to lead, by what its host, its disk and its files say.

use std::io;
use std::sync::Arc;

use disruptor_engine::Damage;
use tokio::time::Instant;

use super::run::Run;
use super::{Group, HOST_RETRY_DELAY};
use crate::raft::formats::message::Report;
use crate::raft::running::heal::Case;
use crate::replication::repair::Part;
use crate::replication::{Readiness, Task};

pub(super) const STALLED: &str = "this server's disk doesn't respond";

pub(super) struct Fitness {
    pub(super) readiness: Readiness,
    /// What keeps the replica from working even as a follower.
    pub(super) problem: Option<String>,
}

impl Fitness {
    pub(super) fn is_ready(&self) -> bool {
        self.readiness == Readiness::Ready
    }

    pub(super) fn is_barred(&self) -> bool {
        matches!(self.readiness, Readiness::Barred(_))
    }
}

/// What a host says about itself.
struct HostState {
    readiness: Readiness,
    problem: Option<String>,
    is_complete: bool,
}

/// Records since when the host has had a problem, and fails once that has lasted for `HOST_RETRY_DELAY`.
fn track_host_problem(run: &mut Run<'_>, problem: Option<&str>) -> io::Result<()> {
    let Some(problem) = problem else {
        run.host_problem = None;
        return Ok(());
    };
    let since = run.host_problem.get_or_insert_with(Instant::now);
    if since.elapsed() >= HOST_RETRY_DELAY {
        return Err(io::Error::other(format!("this server can't run the pipeline: {problem}")));
    }
    Ok(())
}

impl Group {
    /// Returns how fit the replica is to lead, judging by its host, its disk and its files, and updates the
    /// report that the leader gets. Fails once the host has had a problem for [`HOST_RETRY_DELAY`], so that
    /// the replica starts over, and offers the stream to the host again.
    pub(super) fn assess(&mut self, run: &mut Run<'_>) -> io::Result<Fitness> {
        let last_report = run.replica.report.borrow().clone();
        let host = self.ask_host(last_report.is_complete);
        track_host_problem(run, host.problem.as_deref())?;
        let journal_problem = run.store.stream.unavailable();
        let has_room = journal_problem.is_none();
        let disk_problem = if run.replica.is_stalled() { Some(STALLED.to_owned()) } else { journal_problem };
        let leaves = self.wishes.leave.is_some();
        let files_readiness = self.assess_damage(run);
        // A reason that bars the replica from leading takes precedence over one that only makes it not ready.
        let readiness = if let Some(problem) = &host.problem {
            Readiness::Barred(problem.clone())
        } else if let Readiness::Barred(_) = host.readiness {
            host.readiness
        } else if let Readiness::Barred(_) = files_readiness {
            files_readiness
        } else if let Some(problem) = &disk_problem {
            Readiness::NotReady(problem.clone())
        } else if let Readiness::NotReady(_) = files_readiness {
            files_readiness
        } else if leaves || !run.is_restored {
            Readiness::NotReady("its replica is leaving, or catching up".to_owned())
        } else {
            host.readiness
        };
        let report = Report {
            replica: last_report.replica,
            is_ready: readiness == Readiness::Ready,
            is_complete: host.is_complete && run.is_restored,
            has_room,
            leaves,
        };
        if report != last_report {
            run.replica.report.send_replace(report);
        }
        Ok(Fitness { readiness, problem: host.problem.or(disk_problem) })
    }

    /// Returns the host's state without waiting for its lock. If the lock is held, the host counts as not
    /// ready, and `is_complete` keeps its last value, `was_complete`.
    fn ask_host(&self, was_complete: bool) -> HostState {
        match self.try_host() {
            Some(host) => HostState {
                readiness: host.readiness(),
                problem: host.problem(),
                is_complete: host.is_complete(),
            },
            None => HostState {
                readiness: Readiness::NotReady("its application is busy".to_owned()),
                problem: None,
                is_complete: was_complete,
            },
        }
    }

    /// Returns how fit the replica is to lead, judging only by its files. If a file is damaged, this also
    /// starts a task that waits until the file can be repaired.
    fn assess_damage(&mut self, run: &mut Run<'_>) -> Readiness {
        let damage = run.store.stream.damage();
        let known_damage = self.case.as_ref().map(|case| &case.damage);
        if damage.as_ref() != known_damage {
            run.healing = None;
        }
        let stream_opens = true;
        self.note_damage(damage, stream_opens);
        let Some(case) = &self.case else { return Readiness::Ready };
        if run.healing.is_none() {
            let awaiting = self.healer().await_cure(case.clone(), Arc::clone(&run.replica));
            run.healing = Some(Task(tokio::spawn(awaiting)));
        }
        // As the leader, this replica would replace the other replicas' intact consumer states with its own
        // damaged one. A file that may be torn is no such risk, because the stream uses a second copy.
        let is_consumer = matches!(Part::of(&self.site.directory, &case.damage), Part::Consumer(_));
        let reason = case.damage.message.clone();
        if is_consumer && !case.damage.may_be_torn {
            Readiness::Barred(reason)
        } else {
            Readiness::NotReady(reason)
        }
    }

    /// Records the damage that the stream has now, and whether the stream `opens` in spite of it. If the same
    /// file was already damaged, the case keeps its `since`.
    pub(super) fn note_damage(&mut self, damage: Option<Damage>, opens: bool) {
        self.status_publisher.publish_damage(damage.as_ref());
        let case_of_same_file =
            self.case.take().filter(|case| Some(&case.damage.path) == damage.as_ref().map(|it| &it.path));
        let since = case_of_same_file.map_or_else(Instant::now, |case| case.since);
        self.case = damage.map(|damage| Case { damage, opens, since });
    }
}
