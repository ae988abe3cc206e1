//! How fit a replica is to lead, by what its host, its disk and its files say.
//!
//! The *host* is the application that uses the replica's stream. A replica that is `NotReady` leads only
//! while no other is ready. One that is `Barred` would give wrong results. Raft may still elect it, but it
//! doesn't begin to serve. A *run* lasts from the opening of the replica's files to their closing.

use std::io;
use std::sync::Arc;

use disruptor_engine::Damage;
use tokio::time::Instant;

use super::run::Run;
use super::{Group, HOST_RETRY_DELAY};
use crate::raft::formats::message::Report;
use crate::raft::running::heal::Unhealed;
use crate::replication::repair::Part;
use crate::replication::{Readiness, Task};

pub(super) const STALLED: &str = "this server's disk doesn't respond";

pub(super) struct Fitness {
    pub(super) readiness: Readiness,
    /// What keeps the replica from working even as a follower.
    pub(super) problem: Option<String>,
}

impl Fitness {
    /// Combines what is known about a replica, and picks the most important reason why it shouldn't lead.
    /// `files` is the readiness that follows from any damage to the replica's files.
    fn combine(
        host: HostState,
        files: Readiness,
        disk_problem: Option<String>,
        is_leaving_or_catching_up: bool,
    ) -> Self {
        use Readiness::{Barred, NotReady};
        if let Some(problem) = host.problem {
            return Self { readiness: Barred(problem.clone()), problem: Some(problem) };
        }
        let readiness = match (host.readiness, files) {
            (Barred(reason), _) | (_, Barred(reason)) => Barred(reason),
            (host_readiness, files) => {
                if let Some(problem) = &disk_problem {
                    NotReady(problem.clone())
                } else if let NotReady(damage) = files {
                    NotReady(damage)
                } else if is_leaving_or_catching_up {
                    NotReady("its replica is leaving, or catching up".to_owned())
                } else {
                    host_readiness
                }
            }
        };
        Self { readiness, problem: disk_problem }
    }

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
    /// Whether the host has all the data that it keeps beside the stream. A new replica becomes a voter only
    /// then.
    is_complete: bool,
}

/// How well a replica's disk works.
struct DiskState {
    /// Whether the journal takes events.
    has_room: bool,
    problem: Option<String>,
}

impl DiskState {
    /// Returns the disk's current state. A stalled disk is reported in place of any problem of the journal.
    fn of(run: &Run<'_>) -> Self {
        let journal_problem = run.store.stream.unavailable();
        let has_room = journal_problem.is_none();
        let problem = if run.replica.is_disk_stalled() { Some(STALLED.to_owned()) } else { journal_problem };
        Self { has_room, problem }
    }
}

/// Records since when the application (the *host*) has had a problem. Fails once the problem has lasted for
/// `HOST_RETRY_DELAY`. The error makes the replica reopen, and offer its stream to the application again.
fn track_host_problem(run: &mut Run<'_>, problem: Option<&str>) -> io::Result<()> {
    let Some(problem) = problem else {
        run.host_problem_since = None;
        return Ok(());
    };
    let since = run.host_problem_since.get_or_insert_with(Instant::now);
    if since.elapsed() >= HOST_RETRY_DELAY {
        return Err(io::Error::other(format!("this server can't run the pipeline: {problem}")));
    }
    Ok(())
}

impl Group {
    /// Returns how fit the replica is to lead, judging by its application (`host`), its disk and its files.
    /// Also updates the replica's `Report` for the leader.
    pub(super) fn assess_and_report_fitness(&mut self, run: &mut Run<'_>) -> io::Result<Fitness> {
        let last_report = run.replica.report.borrow().clone();
        let host = self.ask_host(last_report.is_complete);
        // If the application's problem persists, this fails, which makes the replica reopen.
        track_host_problem(run, host.problem.as_deref())?;
        let is_host_complete = host.is_complete;
        let disk = DiskState::of(run);
        let is_leaving = self.wishes.leave.is_some();
        self.track_damage(run);
        let file_readiness = self.readiness_by_recorded_damage();
        let is_catching_up = !run.is_restored;
        let fitness = Fitness::combine(host, file_readiness, disk.problem, is_leaving || is_catching_up);

        let report = Report {
            replica: last_report.replica,
            is_ready: fitness.is_ready(),
            is_complete: is_host_complete && !is_catching_up,
            has_room: disk.has_room,
            leaves: is_leaving,
        };
        if report != last_report {
            run.replica.report.send_replace(report);
        }
        Ok(fitness)
    }

    /// Asks the application (the *host*) for its state, without blocking. If the host is busy with another
    /// call, it counts as not ready, and `is_complete` keeps its last value, `was_complete`.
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

    /// Records the stream's current damage, and keeps a task in `run.cure_search` for as long as it lasts.
    fn track_damage(&mut self, run: &mut Run<'_>) {
        let damage = run.store.stream.damage();
        let known_damage = self.unhealed.as_ref().map(|unhealed| &unhealed.damage);
        if damage.as_ref() != known_damage {
            // The damage has changed or is gone, so cancel the task for the earlier damage by dropping it.
            run.cure_search = None;
        }
        self.record_damage_of_open_stream(damage);
        if let Some(unhealed) = &self.unhealed
            && run.cure_search.is_none()
        {
            // The task waits until a repair is possible, and then makes the replica reopen for that repair.
            let awaiting = self.healer(unhealed.clone()).await_cure(Arc::clone(&run.replica));
            run.cure_search = Some(Task(tokio::spawn(awaiting)));
        }
    }

    /// Returns how fit the replica is to lead, judging only by the recorded damage of its files.
    fn readiness_by_recorded_damage(&self) -> Readiness {
        let Some(Unhealed { damage, .. }) = &self.unhealed else { return Readiness::Ready };
        let is_consumer_file = matches!(Part::of(&self.site.directory, damage), Part::Consumer(_));
        // A leader would replace the other replicas' intact consumer states with its damaged one, so the
        // replica is `Barred`. The exception is a file that a crash may have torn: it is one of two copies,
        // and the stream uses the other copy.
        if is_consumer_file && !damage.may_be_torn {
            Readiness::Barred(damage.message.clone())
        } else {
            Readiness::NotReady(damage.message.clone())
        }
    }

    /// Publishes and records the damage that the open stream has now, or that it has none.
    pub(super) fn record_damage_of_open_stream(&mut self, damage: Option<Damage>) {
        let stream_opens = true;
        match damage {
            Some(damage) => self.record_damage(damage, stream_opens),
            None => self.clear_damage(),
        }
    }

    /// Publishes and records that the stream has no damage.
    pub(super) fn clear_damage(&mut self) {
        self.status_publisher.publish_damage(None);
        self.unhealed = None;
    }

    /// Publishes and records the stream's damage. `stream_opens` is true if the stream can still be opened.
    pub(super) fn record_damage(&mut self, damage: Damage, stream_opens: bool) {
        self.status_publisher.publish_damage(Some(&damage));
        let found_at = match &self.unhealed {
            // The same file was already damaged, so keep the time of that finding. The wait for other
            // replicas to supply the data is measured from that time.
            Some(earlier) if earlier.damage.path == damage.path => earlier.found_at,
            _ => Instant::now(),
        };
        self.unhealed = Some(Unhealed { damage, stream_opens, found_at });
    }
}
