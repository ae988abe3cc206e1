//! Reconciles the cluster's pipeline list with this server's replicas.
//!
//! Either side may be out of date. A server that was down has missed changes, and the list may have lost
//! entries, as when NATS loses its data. So the list isn't simply obeyed: for each name, [`Facts::step`]
//! compares both sides and chooses one [`Step`], which changes either the list or this server.
//!
//! A `Slot` is what the list holds for one name. A `Listing` describes a declared pipeline: its id and its
//! definition. A `Record` is the listing that this server stores with its replica. A *tombstone* says that
//! the pipeline with a given name and id was deleted. A *local* pipeline is one that isn't replicated. The
//! *change lock* keeps other threads from creating, changing or deleting pipelines. `self.has(name)` says
//! whether this server has a replica of the pipeline.
//!
//! - **A missing entry is no deletion.** Only a tombstone deletes a replica, or an entry that an earlier
//!   release has marked as deleted. Tombstones name ids, so they never hit a later pipeline with the same
//!   name. Every server keeps the tombstones, and puts back those that the list has lost, before it looks at
//!   any entry.
//! - **A recovery drops what only the lost servers knew.** Their deletions and edits must not hit a pipeline
//!   that has acknowledged events since. So after a recovery from another server, the list is
//!   *authoritative* until one round has succeeded: the server only adds the entries that the list lacks.
//! - **A step is chosen again under the change lock.** A round reads the whole list without that lock, only
//!   to find the names that need work. [`Cluster::settle`] then reads the one entry again, and acts on that.
//! - **A write to the list succeeds only if the entry is as it was read.** Servers may race, so `settle`
//!   reads the entry again after each step, until nothing is left to do.
//! - **A local pipeline is never touched.** If the list has its name, it only stops taking events.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::{List, Listing, Slot};
use disruptor_engine::replica::Mirror;

use super::step::{Facts, Step};
use crate::cluster::disk::Record;
use crate::cluster::listing::definition_of;
use crate::cluster::warnings::{Warning, foreign};
use crate::cluster::{Cluster, INTERVAL, Replica, describe};
use crate::pipelines::Refusal;
use crate::util::{lock, log};

/// How many times an entry is reread while other servers keep changing it.
const MAX_ATTEMPTS: usize = 20;

/// How long a starting server may take to reach the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// What has gone wrong while the whole list was reconciled.
#[derive(Default)]
struct Setbacks {
    /// Why this server can't replicate some of the listed pipelines.
    unfollowed: Vec<Warning>,
    /// The names for which `settle` has failed.
    unsettled: BTreeSet<String>,
    first_error: Option<Refusal>,
}

impl Cluster {
    /// Returns the cluster's pipelines by name, each with its definition if this version can read it. The
    /// second result has warnings that say why pipelines may be missing or outdated.
    pub(crate) fn all_pipelines(&self) -> (BTreeMap<String, Option<Definition>>, Vec<String>) {
        let mut warnings = Vec::new();
        let listed = self.read_and_catch_up(&mut warnings);
        // Include the replicas that the list lacks, because they are about to restore their entries.
        let mut listings = self.replica_listings();
        for (name, slot) in listed {
            if let Some(listing) = slot.listing() {
                listings.insert(name, listing.clone());
            }
        }
        // Add a warning for each listed pipeline that this server can't replicate.
        warnings.extend(lock(&self.state).findings.unfollowed.iter().map(Warning::to_string));
        let definitions = listings.into_iter().map(|(name, it)| (name, definition_of(&it).ok())).collect();
        (definitions, warnings)
    }

    /// Reads the list, applies the changes that this server has missed, and returns the list's slots, or none
    /// if it can't be read. A failure adds a warning.
    fn read_and_catch_up(&self, warnings: &mut Vec<String>) -> BTreeMap<String, Slot> {
        let list = match self.wait_for_list() {
            Ok(list) => list,
            Err(refusal) => {
                warnings.push(format!(
                    "the cluster may have further pipelines, because `{}` can't read their list: {}",
                    self.node(),
                    describe(&refusal.problems())
                ));
                return BTreeMap::new();
            }
        };
        if let Err(refusal) = self.catch_up_with(&list) {
            warnings.push(format!(
                "pipelines may be missing or have outdated targets, because `{}` can't catch up with their \
                 list: {}",
                self.node(),
                describe(&refusal.problems())
            ));
        }
        list.slots
    }

    /// Returns the entries that this server has stored with its replicas.
    fn replica_listings(&self) -> BTreeMap<String, Listing> {
        let replicas = lock(&self.replicas);
        replicas.iter().map(|(name, replica)| (name.clone(), replica.record.listing.clone())).collect()
    }

    /// Applies the creations, changes and deletions in `list` that this server has missed. A backup needs
    /// that: its requests for a pipeline without a replica would get a 404, and an outdated replica would
    /// name the wrong targets, which are the pipelines that its stages publish to.
    fn catch_up_with(&self, list: &List) -> Result<(), Refusal> {
        if !self.has_missed_changes(list) {
            return Ok(());
        }
        let reconciled = self.reconcile();
        // `reconcile` also fails for reasons that don't concern the caller. Return its error only if a
        // replica is still missing or outdated.
        if self.has_missed_changes(list) { reconciled } else { Ok(()) }
    }

    /// Whether this server lacks the replica of a listed pipeline, or has a replica that is behind the list.
    fn has_missed_changes(&self, list: &List) -> bool {
        let lacks_replica = list.slots.iter().any(|(name, slot)| slot.listing().is_some() && !self.has(name));
        lacks_replica || self.replica_names().iter().any(|name| self.is_behind(name, list))
    }

    /// Applies any creation, change or deletion of this pipeline that this server has missed, so that a
    /// request to change the pipeline isn't judged by an outdated replica. `action` names that request in an
    /// error message. The caller must not hold the change lock.
    pub(crate) fn catch_up(&self, name: &str, action: &'static str) -> Result<(), Refusal> {
        let exists_here = self.pipelines.get(name).is_some() || self.pipelines.failure(name).is_some();
        let is_local = exists_here && !self.has(name);
        if is_local {
            // A local pipeline needs no list.
            return Ok(());
        }
        self.backend().wait_for_connection(action)?;
        self.ensure_running()?;
        let list = self.read_list(Some(name))?;
        if self.is_behind(name, &list) { self.settle_and_wait(name) } else { Ok(()) }
    }

    /// Calls `settle` under the change lock. If this server then has a replica, waits for it to open.
    fn settle_and_wait(&self, name: &str) -> Result<(), Refusal> {
        let one_at_a_time = self.pipelines.lock_changes();
        self.settle(name)?;
        drop(one_at_a_time);
        if self.has(name) {
            // Any status will do. If the replica doesn't open, the request's own look-up reports why.
            let _ = self.wait_for(name, |_status| true);
        }
        Ok(())
    }

    /// Whether the list has a creation, a change or a deletion that this server hasn't applied.
    fn is_behind(&self, name: &str, list: &List) -> bool {
        let slot = list.slots.get(name).cloned().unwrap_or_default();
        match self.step(name, &slot, list) {
            // Both steps carry the definition that holds, whether it is the list's or this server's. So this
            // server is behind if it has no replica, or another definition.
            Step::Follow(listing) | Step::Restore(listing) => {
                self.record(name).is_none_or(|own| own.listing.definition != listing.definition)
            }
            Step::Delete(_) | Step::MoveAside => true,
            Step::Nothing | Step::Resume(_) | Step::Foreign => false,
        }
    }

    /// Reads the whole list, and retries after errors for up to `LIST_TIMEOUT`.
    fn wait_for_list(&self) -> Result<List, Refusal> {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let mut list = self.read_list(None);
        while list.is_err() && Instant::now() < deadline {
            thread::sleep(INTERVAL);
            list = self.read_list(None);
        }
        list
    }

    /// Reconciles the whole list with this server, and records which names have problems. An error in one
    /// pipeline doesn't hold up the others, and the first error is returned.
    pub(in crate::cluster) fn reconcile(&self) -> Result<(), Refusal> {
        // A record can change in memory only, as when its pipeline gets its first event. Write such changes.
        self.save_records();
        let list = self.read_list(None)?;
        let mut names: BTreeSet<_> = lock(&self.replicas).keys().cloned().collect();
        names.extend(list.slots.keys().cloned());
        let mut setbacks = Setbacks::default();
        for name in names {
            self.reconcile_name(name, &list, &mut setbacks);
        }
        // What isn't saved yet would be out of date again after a restart.
        if list.is_authoritative && setbacks.unsettled.is_empty() && self.is_all_saved() {
            self.backend().note_reconciled(&list);
        }
        lock(&self.state).findings.unfollowed = setbacks.unfollowed;
        lock(&self.state).unsettled = Some(setbacks.unsettled);
        let removal_result = self.remove_unused_logs();
        match setbacks.first_error {
            Some(refusal) => Err(refusal),
            None => removal_result,
        }
    }

    /// Compares one name in `list` with this server, and calls `settle` if there is work to do. Adds what
    /// goes wrong to `setbacks`.
    fn reconcile_name(&self, name: String, list: &List, setbacks: &mut Setbacks) {
        let slot = list.slots.get(&name).cloned().unwrap_or_default();
        let step = self.step(&name, &slot, list);
        // A local pipeline with this name takes events only while the cluster doesn't use the name. `Follow`
        // means that the list has a pipeline with the name, which this server should replicate.
        let is_listed = matches!(step, Step::Follow(_));
        self.fence_local(&name, is_listed);
        match step {
            // The list and this server agree.
            Step::Nothing => {}
            Step::Follow(listing) if self.follows(&name, &listing, &slot) => {}
            // This server can't replicate the listed pipeline.
            Step::Follow(_) if self.has_local(&name) => {
                setbacks.unfollowed.push(Warning::LocalNamesake { pipeline: name });
            }
            Step::Foreign => setbacks.unfollowed.push(Warning::Foreign { pipeline: name }),
            // The list or this server must change.
            _ => {
                let _one_at_a_time = self.pipelines.lock_changes();
                if let Err(refusal) = self.settle(&name) {
                    setbacks.unsettled.insert(name);
                    setbacks.first_error.get_or_insert(refusal);
                }
            }
        }
    }

    /// Reads the list, or `only` the entry with one name. This also copies missing tombstones from the list
    /// to this server and back, because a deletion overrides everything else.
    fn read_list(&self, only: Option<&str>) -> Result<List, Refusal> {
        // Clone this server's tombstones before reading the list. In the other order, a deletion between the
        // two steps would look like a tombstone that the list has lost.
        let own = lock(&self.tombstones).all.clone();
        let list = self.backend().list(only)?;

        let only_in_list = list.tombstones.difference(&own);
        lock(&self.tombstones).add(only_in_list.cloned());

        let list_lacks_tombstones = !own.is_subset(&list.tombstones);
        if list_lacks_tombstones && list.is_authoritative {
            self.forget_dropped_tombstones(&own, &list);
        } else if list_lacks_tombstones {
            self.put_back_tombstones(&own, &list)?;
            // The list has changed, so read it again.
            return Ok(self.backend().list(only)?);
        }
        Ok(list)
    }

    /// Removes those of this server's `own` tombstones that `list` lacks, because a recovery has dropped
    /// them.
    fn forget_dropped_tombstones(&self, own: &BTreeSet<(String, u64)>, list: &List) {
        for (name, id) in own.difference(&list.tombstones) {
            lock(&self.tombstones).remove(name, *id);
            log(format_args!("pipeline `{name}`: a recovery has dropped the deletion that this server knew"));
        }
    }

    /// Writes those of this server's `own` tombstones to the list that `list` lacks.
    fn put_back_tombstones(&self, own: &BTreeSet<(String, u64)>, list: &List) -> Result<(), Refusal> {
        for (name, id) in own.difference(&list.tombstones) {
            if !lock(&self.tombstones).has(name, *id) {
                // Since `own` was cloned, another thread has found that a recovery has dropped this deletion.
                continue;
            }
            tracing::debug!(pipeline = name, id, "putting back a tombstone that the list has lost");
            self.backend().put_tombstone(name, *id)?;
        }
        Ok(())
    }

    /// Reconciles the list and this server for one pipeline name, and returns the name's slot in the list.
    /// The caller holds the change lock.
    pub(super) fn settle(&self, name: &str) -> Result<Slot, Refusal> {
        self.pipelines.assert_changes_locked();
        for _ in 0..MAX_ATTEMPTS {
            self.ensure_running()?;
            let list = self.read_list(Some(name))?;
            let slot = list.slots.get(name).cloned().unwrap_or_default();
            let step = self.step(name, &slot, &list);
            tracing::debug!(pipeline = name, step = step.name(), "reconciling with the list");
            match step {
                Step::Nothing => return Ok(slot),
                Step::Foreign => return Err(Refusal::Conflict(foreign(name))),
                Step::Follow(listing) => {
                    self.follow_entry(name, listing, slot.written_micros)?;
                    return Ok(slot);
                }
                Step::Resume(record) => {
                    self.follow(name, record)?;
                    return Ok(slot);
                }
                // The next three steps change the list or the replica, so the entry is then read again.
                Step::Restore(listing) => self.restore(name, &listing, &slot)?,
                Step::Delete(id) => self.erase(name, id)?,
                Step::MoveAside => self.move_aside(name)?,
            }
        }
        let text = format!("the pipeline list didn't store the entry for `{name}`");
        Err(Refusal::Later(
            Problem::new(text)
                .help("check that a majority of the servers that store it are running, and retry"),
        ))
    }

    /// Replicates a listed pipeline, whose entry was written at `written_micros`. If a local pipeline has the
    /// name, this only makes that pipeline refuse events.
    fn follow_entry(&self, name: &str, listing: Listing, written_micros: u64) -> Result<(), Refusal> {
        if self.has_local(name) {
            let is_listed = true;
            self.fence_local(name, is_listed);
            return Ok(());
        }
        let known = self.record(name).unwrap_or_else(|| Record::new(listing.clone()));
        // The list has the pipeline, so any conversion from a local pipeline is complete.
        self.follow(name, Record { listing, seen_micros: written_micros, is_converting: false, ..known })
    }

    /// Chooses the next step for a name, without taking it.
    fn step(&self, name: &str, slot: &Slot, list: &List) -> Step {
        let own = self.record(name);
        let facts = Facts {
            own: own.as_ref(),
            listed: &slot.content,
            entry_written_micros: slot.written_micros,
            is_legacy: slot.is_legacy,
            list_created_micros: list.created_micros,
            is_list_authoritative: list.is_authoritative,
            fingerprints: &self.fingerprints,
            is_deleted: &|id| lock(&self.tombstones).has(name, id),
        };
        let step = facts.step();
        match own {
            Some(record) if record.is_converting => self.step_while_converting(name, record, step),
            _ => step,
        }
    }

    /// Adapts the `usual` step to a pipeline that is being converted from a local to a replicated one.
    fn step_while_converting(&self, name: &str, record: Record, usual: Step) -> Step {
        match usual {
            // `Restore` would write the pipeline to the list, and another server could then lead it with an
            // empty history. So until this server leads, only make sure that the replica runs.
            Step::Restore(_) if !self.leads(name) => {
                let is_running = self.status(name).is_some();
                if is_running { Step::Nothing } else { Step::Resume(record) }
            }
            _ => usual,
        }
    }

    /// Makes the local pipeline with this name refuse events if `is_listed`, which means that the cluster has
    /// another pipeline with the name. Otherwise lets it accept events again. Either way, the local pipeline
    /// can be read and backed up.
    fn fence_local(&self, name: &str, is_listed: bool) {
        if self.has(name) {
            // The pipeline with this name is a replica, so there is no local one.
            return;
        }
        if let Some(local) = self.pipelines.get(name).filter(|it| !it.pipeline.spec().is_replicated()) {
            let reason =
                "it is local, and the cluster has another pipeline with this name; delete one of them";
            let refusal = if is_listed { Some(reason.to_owned()) } else { None };
            Mirror::new(local.pipeline.stream()).refuse_events(refusal);
        }
    }

    /// Whether [`Step::Follow`] would change nothing: the replica is running, and its record already has this
    /// listing and the time at which the slot was written.
    fn follows(&self, name: &str, listing: &Listing, slot: &Slot) -> bool {
        lock(&self.replicas).get(name).is_some_and(|Replica { record, replication, .. }| {
            replication.is_some() && record.listing == *listing && record.seen_micros == slot.written_micros
        })
    }

    /// Writes this server's entry to the list, unless the slot has changed since it was read.
    fn restore(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<(), Refusal> {
        let is_stored = self.backend().put_listing(name, listing, slot)?;
        if !is_stored {
            // Another server has changed the slot. The caller reads it again.
            return Ok(());
        }
        let log_restored = || {
            log(format_args!(
                "pipeline `{name}`: restored its entry in the pipeline list from this server's disk"
            ));
        };
        // `slot` still shows what the list had before this write.
        match slot.listing() {
            None => log_restored(),
            Some(replaced) if replaced.id != listing.id => {
                log_restored();
                // Another pipeline's entry is replaced only if that pipeline is deleted or has no events, so
                // its log can be removed.
                lock(&self.state).unused_logs.insert((name.to_owned(), replaced.id));
            }
            Some(replaced) if replaced.definition != listing.definition => log_restored(),
            // Only details have changed, such as `has_events`.
            Some(_) => {}
        }
        Ok(())
    }

    /// Removes the replication logs in `unused_logs`, each named by its pipeline's name and id, unless the
    /// list has that pipeline. An unused log would otherwise keep its storage reserved in NATS.
    fn remove_unused_logs(&self) -> Result<(), Refusal> {
        let unused = lock(&self.state).unused_logs.clone();
        for (name, id) in unused {
            let _one_at_a_time = self.pipelines.lock_changes();
            // Check the list before removing the log. A declaration that seemed to fail may have been stored,
            // if only the response from NATS was lost.
            let list = self.backend().list(Some(&name))?;
            if list.slots.get(&name).and_then(Slot::listing).is_none_or(|listed| listed.id != id) {
                self.backend().remove_log(&name, id)?;
            }
            lock(&self.state).unused_logs.remove(&(name, id));
        }
        Ok(())
    }
}
