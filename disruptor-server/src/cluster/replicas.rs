//! Starts, stops and removes this server's replicas, and keeps their records on disk.
//!
//! `list/` decides what happens to a replica, and this file does it. Two rules protect the events:
//!
//! - A directory has at most one replication thread. Before a replica is started, removed or moved aside,
//!   [`Cluster::halt`] waits until its last thread has exited.
//! - Only [`Cluster::delete_by_id`] removes a replica, and only after the list has stored the tombstone. A
//!   replica that is merely in the way is moved aside.
//!
//! *The list* is the cluster's shared list of pipelines. A *tombstone* in it says that the pipeline with a
//! certain id was deleted. A replica's *record* is this server's copy of the pipeline's entry in the list,
//! with a few local flags. In each *round*, this server makes its replicas match the list. The *change lock*
//! lets only one thread at a time create, change or delete pipelines.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::Problem;
use disruptor_cluster::Listing;
use disruptor_cluster::replication::{self, Replication};
use disruptor_engine::replica::fence_off;

use super::disk::{Record, is_local};
use super::host::Program;
use super::listing::definition_of;
use super::{Cluster, POLL_INTERVAL, Replica};
use crate::pipelines::{Instance, Refusal, Result};
use crate::util::{lock, log};

/// The timeout for a pipeline's handover when its definition changes. It also limits the wait for the
/// replication thread to exit.
pub(super) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Whether this server has a pipeline with this name that is local, that is, not replicated.
    pub(super) fn has_local(&self, name: &str) -> bool {
        let directory = self.pipelines.directory().join(name);
        !self.has_replica(name)
            && (is_local(&directory) || crate::pipeline::witness::find_loss(&directory).is_some())
    }

    /// Returns a copy of the record of this server's replica, or `None` if there is no replica. As a side
    /// effect, this sets `has_events` in the record once the stream has a committed event.
    pub(super) fn replica_record(&self, name: &str) -> Option<Record> {
        let hosted = self.pipelines.get(name);
        let mut replicas = lock(&self.replicas);
        let replica = replicas.get_mut(name)?;
        // Reconciliation copies `has_events` from this record to the cluster's list of pipelines. An empty
        // replica on another server then knows that it must wait for the events, and not start from nothing.
        if hosted.is_some_and(|hosted| hosted.pipeline.stream().committed() > 0) {
            replica.record.listing.has_events = true;
        }
        Some(replica.record.clone())
    }

    /// Writes the records that have changed.
    pub(super) fn save_changed_records(&self) {
        let _one_at_a_time = self.pipelines.lock_changes();
        for name in self.replica_names() {
            self.save_record(&name);
        }
    }

    /// Whether the disk has the current tombstones, and each replica's current record.
    pub(super) fn is_all_saved(&self) -> bool {
        let has_saved_records = lock(&self.replicas).values().all(|it| it.saved.as_ref() == Some(&it.record));
        has_saved_records && lock(&self.tombstones).is_saved
    }

    /// Writes a replica's record to disk, unless it is unchanged since the last successful write.
    fn save_record(&self, name: &str) {
        let Some(record) = self.replica_record(name) else { return };
        let is_saved = lock(&self.replicas).get(name).is_some_and(|it| it.saved.as_ref() == Some(&record));
        if is_saved {
            return;
        }
        // Ignore a failed write. The next round retries it, and if the disk is full, the pipeline's stream
        // reports that.
        let is_written = record.write(&self.pipelines.directory().join(name)).is_ok();
        if is_written && let Some(replica) = lock(&self.replicas).get_mut(name) {
            replica.saved = Some(record);
        }
    }

    /// Stores `record` for this server's replica, and starts the replication unless it is running.
    ///
    /// The caller holds the change lock. If a replica with this name had another id, the caller has moved it
    /// aside.
    pub(super) fn run_replica(&self, name: &str, record: Record) -> Result {
        let is_redefined =
            self.replica_record(name).is_some_and(|old| old.listing.definition != record.listing.definition);
        // A new definition restarts the replication, and a leader then asks to lead again. Read the role now,
        // because a stopped replication has none.
        let was_leader = is_redefined && self.leads(name);
        if is_redefined {
            // The stream's options may have changed, so it is opened again.
            self.stop_for_change(name, &record.listing, was_leader)?;
        }
        let listing = record.listing.clone();
        let is_running = self.put_record(name, record);
        self.save_record(name);
        if is_running { Ok(()) } else { self.start_replica(name, &listing, was_leader) }
    }

    /// Stops a replica whose definition changes to that of `listing`. A leader makes the other servers wait
    /// for its return, unless it can't run the new definition.
    fn stop_for_change(&self, name: &str, listing: &Listing, is_leader: bool) -> Result {
        if is_leader && let Some(reason) = self.objection_to(listing) {
            log(format_args!(
                "pipeline `{name}`: this server hands over, because it can't run the new definition: {reason}"
            ));
            return self.end_replication(name, HANDOVER_TIMEOUT, Replication::stop);
        }
        self.end_replication(name, HANDOVER_TIMEOUT, Replication::stop_for_restart)
    }

    /// Sets a replica's record in memory, and adds the replica if it is new. Returns whether the replica's
    /// replication is running.
    fn put_record(&self, name: &str, record: Record) -> bool {
        let mut replicas = lock(&self.replicas);
        let replica = replicas.entry(name.to_owned()).or_insert_with(|| Replica::new(record.clone()));
        // Keep the current `is_promoted`, which says that an operator has chosen this server to lead. A
        // promotion doesn't take the change lock, so the flag may have changed since `record` was read.
        replica.record = Record { is_promoted: replica.record.is_promoted, ..record };
        replica.replication.is_some()
    }

    /// Starts the replication of a replica that has none, and stores the handle in the replica. `was_leader`
    /// is true if this server led until the replication was stopped for a new definition.
    fn start_replica(&self, name: &str, listing: &Listing, was_leader: bool) -> Result {
        // An earlier replication thread may still use the directory.
        self.halt(name)?;
        self.ensure_running()?;
        // The new thread owns `alive`, so the weak reference tells when that thread has exited.
        let alive = Arc::new(());
        let thread = Arc::downgrade(&alive);
        let replication = match self.start_replication(name, listing, alive) {
            Ok(replication) => replication,
            Err(problems) => {
                // Record the failure, but don't return an error. Other servers may be able to run the
                // pipeline, and this server retries in the next round.
                self.pipelines.record_failure(name, problems);
                return Ok(());
            }
        };
        if was_leader {
            // Ask for the leadership back, because another server may have taken over. Servers wait for a
            // restarting leader only for a few seconds.
            replication.ask_to_lead(HANDOVER_TIMEOUT);
        }
        let mut replicas = lock(&self.replicas);
        // Check for a shutdown while holding the lock. If a shutdown has begun, `?` drops `replication`. A
        // later shutdown finds it in `replicas`, and stops it.
        self.ensure_running()?;
        if let Some(replica) = replicas.get_mut(name) {
            replica.replication = Some(replication);
            replica.thread = thread;
        }
        Ok(())
    }

    /// Starts the thread that replicates a pipeline. That thread drops `alive` when it exits.
    fn start_replication(
        &self,
        name: &str,
        listing: &Listing,
        alive: Arc<()>,
    ) -> Result<Replication, Vec<Problem>> {
        let definition = definition_of(listing)?;
        if definition.name != name {
            let text =
                format!("the pipeline list has the definition of `{}` under this name", definition.name);
            return Err(vec![Problem::new(text).help("delete the pipeline")]);
        }
        let options = self.pipelines.prepare(&definition)?;
        let directory = self.pipelines.stream_directory(name);
        let pipelines = Arc::clone(&self.pipelines);
        let service = match &definition.service {
            Some(service_name) => pipelines.kinds().services.get(service_name).cloned(),
            None => None,
        };
        // The replication thread calls `program` to serve the stream as a pipeline, and to run its stages
        // while this server leads.
        let program = Program {
            service,
            disk: Arc::clone(&self.disk),
            clocks: Arc::clone(&self.clocks),
            leads: false,
            pipelines,
            definition,
            id: listing.id,
            has_events: listing.has_events,
            open_error: None,
            _alive: alive,
        };
        Replication::start(
            &self.raft,
            (name, listing.id),
            &directory,
            options,
            replication::Consistency::Quorum,
            program,
        )
        .map_err(|error| vec![Problem::new(error.to_string())])
    }

    /// Stops replicating a pipeline, with no time for a handover, and waits until nothing uses its directory.
    pub(super) fn halt(&self, name: &str) -> Result {
        self.end_replication(name, Duration::ZERO, Replication::stop)
    }

    /// Stops a pipeline's replication by calling `stop`, which has `handover_limit` to hand over the
    /// leadership. Then waits until the replication's thread has exited, and fails if that takes too long.
    fn end_replication(
        &self,
        name: &str,
        handover_limit: Duration,
        stop: fn(Replication, Duration) -> bool,
    ) -> Result {
        let mut replicas = lock(&self.replicas);
        let Some(replica) = replicas.get_mut(name) else { return Ok(()) };
        let running = Running::take_from(replica);
        drop(replicas);
        running.end(name, handover_limit, stop)
    }

    /// Stops the replica of the deleted pipeline with this id, and waits until nothing uses its directory.
    /// This needs no change lock, because it leaves any other pipeline with the same name alone.
    pub(super) fn stop_deleted(&self, name: &str, id: u64) -> Result {
        let hosted = self.pipelines.get(name);
        if let Some(hosted) = hosted.filter(|hosted| hosted.instance == Some(Instance::Replicated(id))) {
            // Mark the deletion before the stream closes, so that its readers can tell why it has closed.
            hosted.deletion.begin();
        }
        let mut replicas = lock(&self.replicas);
        let Some(replica) = replicas.get_mut(name).filter(|it| it.record.listing.id == id) else {
            return Ok(());
        };
        let running = Running::take_from(replica);
        drop(replicas);
        running.end(name, Duration::ZERO, Replication::stop)
    }

    /// Deletes the pipeline with this id. This is the only function that removes a replica. The caller holds
    /// the change lock.
    pub(super) fn delete_by_id(&self, name: &str, id: u64) -> Result {
        self.pipelines.assert_changes_locked();
        self.raft.put_tombstone(name, id)?;
        lock(&self.tombstones).add([(name.to_owned(), id)]);
        // This server may have no replica with this name, or one of another pipeline, which must stay.
        if self.replica_record(name).is_some_and(|own| own.listing.id == id) {
            self.stop_deleted(name, id)?;
            self.pipelines.remove_closed(name)?;
            self.unregister_replica(name);
            log(format_args!("pipeline `{name}`: it was deleted, so its replica here is removed"));
        }
        Ok(())
    }

    /// Frees the name for another pipeline, and keeps the files. The caller holds the change lock.
    pub(super) fn move_aside(&self, name: &str) -> Result {
        self.pipelines.assert_changes_locked();
        self.halt(name)?;
        let directory = self.pipelines.directory().join(name);
        if directory.exists() {
            // Block further writes by the stream's consumers, which could recreate the directory.
            fence_off(&self.pipelines.stream_directory(name));
            let moved = replication::move_aside(&directory).map_err(|error| {
                Refusal::Failed(Problem::new(format!("cannot move {} aside: {error}", directory.display())))
            })?;
            log(format_args!(
                "pipeline `{name}`: moved this server's replica to {}, because the cluster either lists a \
                 different pipeline under this name, or records a deletion without saying of which pipeline",
                moved.display()
            ));
        }
        // Drop any recorded failure to open the pipeline.
        self.pipelines.forget(name);
        self.unregister_replica(name);
        Ok(())
    }

    /// Removes a replica from this server's table and from gossip. Its files aren't touched.
    pub(super) fn unregister_replica(&self, name: &str) {
        let mut replicas = lock(&self.replicas);
        replicas.remove(name);
        // Keep holding the lock. Replicas are gossiped under it, so this one can't be announced again.
        self.membership.unregister(name);
    }
}

/// What runs a replica. Stopping it blocks, so it is taken out of the table of replicas first.
struct Running {
    replication: Option<Replication>,
    /// The replication's thread holds the `Arc`, and drops it when it exits.
    thread: Weak<()>,
}

impl Running {
    fn take_from(replica: &mut Replica) -> Self {
        Self { replication: replica.replication.take(), thread: replica.thread.clone() }
    }

    /// Calls `stop`, which has `handover_limit` to hand over the leadership. Then waits until the
    /// replication's thread has exited, and fails if that takes too long.
    fn end(self, name: &str, handover_limit: Duration, stop: fn(Replication, Duration) -> bool) -> Result {
        let exit_limit = HANDOVER_TIMEOUT;
        let deadline = Instant::now() + handover_limit + exit_limit;
        if let Some(replication) = self.replication {
            // The replication only has to stop. It doesn't matter here whether the handover succeeded.
            stop(replication, handover_limit);
        }
        // The count drops to 0 when the thread exits. Wait even if `self.replication` was `None`, because the
        // thread of an earlier replication may still run.
        while self.thread.strong_count() > 0 {
            if Instant::now() >= deadline {
                return Err(Refusal::Later(Problem::new(format!("the pipeline `{name}` is still closing"))));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
