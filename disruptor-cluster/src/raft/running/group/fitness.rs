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
        // `Barred` wins over `NotReady`. Among the reasons for `NotReady`, the host's comes last.
        let readiness = match (host.readiness, files, &disk_problem) {
            (Barred(reason), _, _) | (_, Barred(reason), _) => Barred(reason),
            (_, _, Some(problem)) => NotReady(problem.clone()),
            (_, NotReady(reason), _) => NotReady(reason),
            _ if is_leaving_or_catching_up => NotReady("its replica is leaving, or catching up".to_owned()),
            (host_readiness, _, _) => host_readiness,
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
    fn of(run: &Run<'_>) -> Self {
        let journal_problem = run.store.stream.unavailable();
        let has_room = journal_problem.is_none();
        let problem = if run.replica.is_stalled() { Some(STALLED.to_owned()) } else { journal_problem };
        Self { has_room, problem }
    }
}

/// Records since when the host has had a problem, and fails once that has lasted for `HOST_RETRY_DELAY`. The
/// error ends the run, and the next run offers the stream to the host again.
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
        let is_host_complete = host.is_complete;
        let disk = DiskState::of(run);
        let leaves = self.wishes.leave.is_some();
        // This updates `self.case`, which `files_readiness` reads below.
        self.track_damage(run);
        // `is_restored` is set once the stream has the notes and saved states that belong to its events.
        let is_leaving_or_catching_up = leaves || !run.is_restored;
        let fitness = Fitness::combine(host, self.files_readiness(), disk.problem, is_leaving_or_catching_up);

        let report = Report {
            replica: last_report.replica,
            is_ready: fitness.is_ready(),
            is_complete: is_host_complete && run.is_restored,
            has_room: disk.has_room,
            leaves,
        };
        if report != last_report {
            run.replica.report.send_replace(report);
        }
        Ok(fitness)
    }

    /// Returns the host's state, without blocking. The host is locked while another call to it is running. It
    /// then counts as not ready, and `is_complete` keeps its last value, `was_complete`.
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

    /// Records the open stream's damage in `self.case`. While there is damage, a task in `run.healing` waits
    /// until it can be repaired.
    fn track_damage(&mut self, run: &mut Run<'_>) {
        let damage = run.store.stream.damage();
        let known_damage = self.case.as_ref().map(|case| &case.damage);
        if damage.as_ref() != known_damage {
            // The damage has changed or is gone, so cancel the task for the earlier damage by dropping it.
            run.healing = None;
        }
        let stream_opens = true;
        self.note_damage(damage, stream_opens);
        if let Some(case) = &self.case
            && run.healing.is_none()
        {
            let awaiting = self.healer().await_cure(case.clone(), Arc::clone(&run.replica));
            run.healing = Some(Task(tokio::spawn(awaiting)));
        }
    }

    /// Returns how fit the replica is to lead, judging only by the recorded damage of its files.
    fn files_readiness(&self) -> Readiness {
        let Some(Case { damage, .. }) = &self.case else { return Readiness::Ready };
        let is_consumer_file = matches!(Part::of(&self.site.directory, damage), Part::Consumer(_));
        // A damaged consumer file bars the replica: as the leader, it would replace the other replicas'
        // intact consumer states with its damaged one. The exception is a file that a crash may have torn.
        // That file is one of two copies, and the stream uses the other.
        if is_consumer_file && !damage.may_be_torn {
            Readiness::Barred(damage.message.clone())
        } else {
            Readiness::NotReady(damage.message.clone())
        }
    }

    /// Publishes the damage that the stream has now, and records it in `self.case`. `opens` says whether the
    /// stream can be opened in spite of the damage.
    pub(super) fn note_damage(&mut self, damage: Option<Damage>, opens: bool) {
        self.status_publisher.publish_damage(damage.as_ref());
        let Some(damage) = damage else {
            self.case = None;
            return;
        };
        let since = match &self.case {
            // The same file was already damaged, so keep the time of that finding. The wait for other
            // replicas to supply the data is measured from that time.
            Some(earlier) if earlier.damage.path == damage.path => earlier.since,
            _ => Instant::now(),
        };
        self.case = Some(Case { damage, opens, since });
    }
}
