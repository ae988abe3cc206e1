//! Starts, stops and removes this server's replicas. `list/` decides when, and holds the change lock meanwhile.
//!
//! A directory has at most one replication: before a replica is started, removed or moved aside, its last one
//! has ended.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use std::{mem, thread};

use disruptor_api::Problem;
use disruptor_cluster::replication::{self, Consistency, Details, Replication, Role, Status};
use disruptor_cluster::{Error, Listing};
use disruptor_engine::Sequence;
use disruptor_engine::replica::fence_off;

use super::host::{Fitness, Program};
use super::record::{Record, definition_of, is_local};
use super::{INTERVAL, POLL_INTERVAL, Raft, later, one_line};
use crate::pipeline::Pipeline;
use crate::pipelines::{Hosted, Pipelines, Refusal, Result};
use crate::util::{lock, log};

/// The timeout of a handover when a definition changes, and of a replication's end after that.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a new or changed pipeline to get a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops a replication within a limit, and returns whether it has.
type Stop = fn(Replication, Duration) -> bool;

pub(crate) struct Replicas {
    raft: Arc<Raft>,
    pipelines: Arc<Pipelines>,
    pub(crate) fitness: Arc<Fitness>,
    /// Every publish request takes this lock, so never block while holding it.
    table: Mutex<BTreeMap<String, Replica>>,
    /// Once it is set, no replication starts.
    ending: Mutex<Option<Ending>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ending {
    Stopping,
    Leaving,
    Left,
}

struct Replica {
    record: Record,
    is_saved: bool,
    /// Stops a start that has read the list before the deletion.
    is_deleted: bool,
    /// Where the leader was at this time. It is renewed once the replica has got there.
    lag_mark: (Sequence, Instant),
    /// `None` while it restarts, or if it can't start.
    replication: Option<Replication>,
    /// The last replication holds the `Arc` until nothing uses the directory any more.
    user: Weak<()>,
}

impl Replicas {
    pub(super) fn new(raft: &Arc<Raft>, pipelines: &Arc<Pipelines>) -> Self {
        Self {
            fitness: Arc::new(Fitness::new(raft)),
            raft: Arc::clone(raft),
            pipelines: Arc::clone(pipelines),
            table: Mutex::default(),
            ending: Mutex::default(),
        }
    }

    /// Whether this server has a replica of the pipeline, even one that doesn't run now.
    pub(crate) fn has(&self, name: &str) -> bool {
        lock(&self.table).contains_key(name)
    }

    /// Whether this server has a pipeline with this name that isn't replicated.
    pub(super) fn has_local(&self, name: &str) -> bool {
        !self.has(name) && is_local(&self.pipelines.directory().join(name))
    }

    pub(crate) fn names(&self) -> Vec<String> {
        lock(&self.table).keys().cloned().collect()
    }

    pub(super) fn id(&self, name: &str) -> Option<u64> {
        Some(lock(&self.table).get(name)?.record.listing.id)
    }

    pub(super) fn listing(&self, name: &str) -> Option<Listing> {
        Some(lock(&self.table).get(name)?.record.listing.clone())
    }

    /// Returns `None` unless the replica runs. `call` must not block.
    pub(super) fn with<T>(&self, name: &str, call: impl FnOnce(&Replication) -> T) -> Option<T> {
        lock(&self.table).get(name)?.replication.as_ref().map(call)
    }

    pub(crate) fn statuses(&self) -> BTreeMap<String, Status> {
        self.names().into_iter().filter_map(|name| self.status(&name).map(|status| (name, status))).collect()
    }

    pub(crate) fn status(&self, name: &str) -> Option<Status> {
        self.with(name, Replication::status)
    }

    pub(crate) fn details(&self, name: &str) -> Option<Details> {
        self.with(name, Replication::details)
    }

    pub(crate) fn leads(&self, name: &str) -> bool {
        self.with(name, Replication::role) == Some(Role::Leader)
    }

    /// Whether this server knows a leader of the pipeline that accepts events.
    pub(crate) fn is_available(&self, name: &str) -> bool {
        self.with(name, Replication::is_available) == Some(true)
    }

    /// The status may still name this server while it reopens its replica.
    pub(super) fn other_leader(&self, name: &str) -> Option<String> {
        self.status(name)?.leader.filter(|leader| leader != self.raft.name())
    }

    pub(super) fn other_voters(&self, name: &str) -> Vec<String> {
        let voters = self.details(name).into_iter().flat_map(|it| it.voters);
        voters.filter(|voter| voter != self.raft.name()).collect()
    }

    /// Returns until when this server may act as the leader, or `None` if it has no replica. This may wait for
    /// the other servers.
    pub(crate) fn confirm_lead(&self, name: &str) -> Result<Option<Instant>, Error> {
        self.id(name).map(|id| self.raft.confirm_lead(name, id)).transpose()
    }

    /// Returns the pause of a thread that visits every replica, and has nothing to do.
    pub(super) fn idle_pause(&self) -> Duration {
        (Duration::from_millis(5) * lock(&self.table).len() as u32).clamp(INTERVAL, 20 * INTERVAL)
    }

    pub(super) fn note_lags(&self) {
        for replica in lock(&self.table).values_mut() {
            if let Some(status) = replica.replication.as_ref().map(Replication::status)
                && status.leader.is_some()
                && status.next >= replica.lag_mark.0
            {
                replica.lag_mark = (status.next.saturating_add_unsigned(status.lag), Instant::now());
            }
        }
    }

    /// Returns how long ago this replica was last known to have all that its leader had.
    pub(crate) fn lag_time(&self, name: &str) -> Duration {
        let is_current = self.status(name).is_some_and(|it| it.leader.is_some() && it.lag == 0);
        lock(&self.table).get(name).filter(|_| !is_current).map_or_default(|it| it.lag_mark.1.elapsed())
    }

    pub(super) fn is_promoted(&self, name: &str) -> bool {
        lock(&self.table).get(name).is_some_and(|it| it.record.is_promoted)
    }

    pub(super) fn set_promoted(&self, name: &str, is_promoted: bool) {
        if let Some(replica) = lock(&self.table).get_mut(name) {
            replica.is_saved &= replica.record.is_promoted == is_promoted;
            replica.record.is_promoted = is_promoted;
        }
    }

    /// Has the files beside the stream checked and repaired, in the background.
    pub(crate) fn scrub(&self, name: &str) {
        self.with(name, Replication::scrub);
        if Record::read(&self.pipelines.directory().join(name)).is_none()
            && let Some(replica) = lock(&self.table).get_mut(name)
        {
            replica.is_saved = false;
        }
    }

    /// Writes the records that have changed. The caller must not hold the change lock.
    pub(super) fn save_all(&self) {
        let _one_at_a_time = self.pipelines.lock_changes();
        self.names().iter().for_each(|name| self.save(name));
    }

    /// The next round repeats a failed write. If the disk is full, the pipeline's stream reports that.
    fn save(&self, name: &str) {
        let unsaved = lock(&self.table).get(name).filter(|it| !it.is_saved).map(|it| it.record.clone());
        if let Some(record) = unsaved
            && record.write(&self.pipelines.directory().join(name)).is_ok()
            && let Some(replica) = lock(&self.table).get_mut(name)
        {
            replica.is_saved = replica.record == record;
        }
    }

    /// Adds a replica, without starting it.
    pub(super) fn add(&self, name: &str, record: Record) {
        let replica = Replica {
            record,
            is_saved: false,
            is_deleted: false,
            lag_mark: (0, Instant::now()),
            replication: None,
            user: Weak::new(),
        };
        assert!(lock(&self.table).insert(name.to_owned(), replica).is_none(), "a name has one replica");
    }

    /// Forgets a replica that doesn't run, and leaves its files.
    pub(super) fn forget(&self, name: &str) {
        let replica = lock(&self.table).remove(name);
        assert!(replica.is_none_or(|it| it.user.strong_count() == 0), "a replica is forgotten after its end");
    }

    /// Runs a replica with this listing. A new definition reopens it, because its options may have changed.
    pub(super) fn run(&self, name: &str, listing: &Listing) -> Result {
        self.pipelines.assert_changes_locked();
        let mut resumes_lead = false;
        match self.listing(name) {
            None => self.add(name, Record::new(listing.clone())),
            Some(old) if old == *listing => {}
            Some(old) => {
                assert_eq!(old.id, listing.id, "a replica never continues as another pipeline");
                if (old.version, &old.definition) != (listing.version, &listing.definition) {
                    resumes_lead = self.leads(name);
                    self.stop_for_change(name, listing)?;
                }
                if let Some(replica) = lock(&self.table).get_mut(name) {
                    replica.record.listing = listing.clone();
                    replica.is_saved = false;
                }
            }
        }
        self.save(name);
        if self.status(name).is_some() {
            return Ok(());
        }
        self.halt(name)?;
        self.ensure_running()?;
        let user = Arc::new(());
        let weak_user = Arc::downgrade(&user);
        let replication = match self.start(name, listing, user) {
            Ok(replication) => replication,
            Err(problems) => {
                // Other servers may be able to run the pipeline, and this one tries again in the next round.
                self.pipelines.record_failure(name, problems);
                return Ok(());
            }
        };
        if resumes_lead {
            // The others wait for a returning leader only for a few seconds.
            replication.ask_to_lead(HANDOVER_TIMEOUT);
        }
        let mut table = lock(&self.table);
        // Under this lock, a stop has either begun, or will find the replication.
        self.ensure_running()?;
        let replica = table.get_mut(name).expect("the change lock keeps it");
        replica.user = weak_user;
        // The next call has read the list after the deletion. If that lists the pipeline, a recovery dropped it.
        if mem::take(&mut replica.is_deleted) {
            drop(table);
            _ = replication.stop(Duration::ZERO);
        } else {
            replica.replication = Some(replication);
        }
        Ok(())
    }

    /// A leader makes the other servers wait for its return, unless it can't run the new definition.
    fn stop_for_change(&self, name: &str, listing: &Listing) -> Result {
        if self.leads(name)
            && let Some(reason) = self.objection(&listing.definition)
        {
            log(format_args!(
                "pipeline `{name}`: this server hands over, because it can't run the new definition: {reason}"
            ));
            return self.stop(name, HANDOVER_TIMEOUT, Replication::stop);
        }
        self.stop(name, HANDOVER_TIMEOUT, Replication::stop_for_restart)
    }

    /// Returns why this server can't run a definition.
    pub(super) fn objection(&self, text: &str) -> Option<String> {
        let checked = definition_of(text).and_then(|it| Pipeline::validate(&it, &self.pipelines.kinds()));
        checked.err().map(|problems| one_line(&problems))
    }

    fn start(&self, name: &str, listing: &Listing, user: Arc<()>) -> Result<Replication, Vec<Problem>> {
        let definition = definition_of(&listing.definition)?;
        if definition.name != name {
            let text =
                format!("the pipeline list has the definition of `{}` under this name", definition.name);
            return Err(vec![Problem::new(text).help("delete the pipeline")]);
        }
        let options = self.pipelines.prepare(&definition)?;
        let directory = self.pipelines.stream_directory(name);
        let program = Program::new(&self.pipelines, &self.fitness, definition, listing, user);
        Replication::start(&self.raft, (name, listing.id), &directory, options, Consistency::Quorum, program)
            .map_err(|error| vec![Problem::new(error.to_string())])
    }

    fn halt(&self, name: &str) -> Result {
        self.stop(name, Duration::ZERO, Replication::stop)
    }

    fn stop(&self, name: &str, limit: Duration, stop: Stop) -> Result {
        let taken = lock(&self.table).get_mut(name).map(|it| (it.replication.take(), it.user.clone()));
        taken.map_or(Ok(()), |taken| end(name, taken, limit, stop))
    }

    /// Ends the replication of a pipeline that the list has deleted. This needs no change lock.
    pub(super) fn stop_deleted(&self, name: &str, id: u64) -> Result {
        let hosted = self.pipelines.get(name);
        let mut table = lock(&self.table);
        let Some(replica) = table.get_mut(name).filter(|it| it.record.listing.id == id) else {
            return Ok(());
        };
        replica.is_deleted = true;
        let taken = (replica.replication.take(), replica.user.clone());
        drop(table);
        if let Some(hosted) = hosted {
            // This tells the readers why the stream closes.
            hosted.deletion.begin();
        }
        end(name, taken, Duration::ZERO, Replication::stop)
    }

    /// Stops the replica, and returns whether its group has removed it first.
    pub(super) fn leave(&self, name: &str) -> Result<bool> {
        self.pipelines.assert_changes_locked();
        let replication = lock(&self.table).get_mut(name).and_then(|it| it.replication.take());
        let has_left = replication.is_some_and(|it| it.leave(HANDOVER_TIMEOUT));
        self.halt(name).map(|()| has_left)
    }

    /// Removes the replica of a pipeline that the list has deleted or moved. Nothing else removes a replica.
    pub(super) fn remove(&self, name: &str, reason: &str) -> Result {
        self.pipelines.assert_changes_locked();
        self.id(name).map_or(Ok(()), |id| self.stop_deleted(name, id))?;
        self.pipelines.remove_closed(name)?;
        self.forget(name);
        log(format_args!("pipeline `{name}`: {reason}, so its replica here is removed"));
        Ok(())
    }

    /// Frees the name for another pipeline, and keeps the files.
    pub(super) fn move_aside(&self, name: &str, reason: &str) -> Result {
        self.pipelines.assert_changes_locked();
        self.halt(name)?;
        let directory = self.pipelines.directory().join(name);
        if directory.exists() {
            // The stream's consumers could recreate the directory.
            fence_off(&self.pipelines.stream_directory(name));
            let moved = replication::move_aside(&directory).map_err(|error| {
                Refusal::Failed(Problem::new(format!("cannot move {} aside: {error}", directory.display())))
            })?;
            log(format_args!(
                "pipeline `{name}`: moved this server's replica to {}, because {reason}",
                moved.display()
            ));
        }
        self.pipelines.forget(name);
        self.forget(name);
        Ok(())
    }

    /// Waits until a pipeline is open on this server, and `is_ready` holds. An error says why it doesn't.
    pub(super) fn wait_until_open(
        &self,
        name: &str,
        is_ready: impl Fn(&Status) -> bool,
    ) -> Result<Arc<Hosted>, String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let status = self.status(name).unwrap_or_default();
            if let Some(hosted) = self.pipelines.get(name).filter(|_| is_ready(&status)) {
                return Ok(hosted);
            }
            if Instant::now() >= deadline {
                let problem = status.problem.or_else(|| Some(one_line(&self.pipelines.failure(name)?)));
                return Err(problem.unwrap_or_else(|| "no server leads it yet".to_owned()));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails once this server has begun to stop or to leave the cluster.
    pub(crate) fn ensure_running(&self) -> Result {
        let help = "ask another one, or restart this one to join again";
        Err(Refusal::Later(match *lock(&self.ending) {
            None => return Ok(()),
            Some(Ending::Stopping) => Problem::new("the server is stopping")
                .help("ask another one, or try again after this one has restarted"),
            Some(Ending::Leaving) => Problem::new("this server is leaving the cluster").help(help),
            Some(Ending::Left) => Problem::new("this server has left the cluster").help(help),
        }))
    }

    /// Whether this server has left the cluster, or has begun to and can't turn back.
    pub(crate) fn is_leaving(&self) -> bool {
        *lock(&self.ending) >= Some(Ending::Leaving)
    }

    pub(super) fn set_ending(&self, ending: Ending) {
        let mut current = lock(&self.ending);
        *current = (*current).max(Some(ending));
    }

    /// Ends all replications at once, and returns the names of those that haven't ended within `limit`.
    pub(super) fn stop_all(&self, limit: Duration, stop: Stop) -> Vec<String> {
        assert!(self.ensure_running().is_err(), "none starts again");
        let mut threads = Vec::new();
        for (name, replica) in lock(&self.table).iter_mut() {
            if let Some(replication) = replica.replication.take() {
                threads.push((name.clone(), thread::spawn(move || stop(replication, limit))));
            }
        }
        threads.into_iter().filter_map(|(name, it)| (!it.join().unwrap_or(false)).then_some(name)).collect()
    }
}

/// Gives a replication `limit` for a handover, and then waits until nothing uses its directory.
fn end(
    name: &str,
    (replication, user): (Option<Replication>, Weak<()>),
    limit: Duration,
    stop: Stop,
) -> Result {
    let deadline = Instant::now() + limit + HANDOVER_TIMEOUT;
    if let Some(replication) = replication {
        stop(replication, limit);
    }
    while user.strong_count() > 0 {
        if Instant::now() >= deadline {
            return Err(later(format!("the pipeline `{name}` is still closing")));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
