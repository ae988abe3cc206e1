//! Reconciles the cluster's pipeline list with this server's replicas.
//!
//! Either side may be out of date. A server that was down has missed changes, and the list may have lost
//! entries, as when it is founded again. So the list isn't simply obeyed: for each name, [`Facts::step`]
//! compares both sides and chooses one [`Step`], which changes either the list or this server.
//!
//! A `Slot` is what the list holds for one name. A `Listing` describes a declared pipeline: its id and its
//! definition. A `Record` is the listing that this server stores with its replica. A *tombstone* says that
//! the pipeline with a given name and id was deleted. A *local* pipeline is one that isn't replicated. The
//! *change lock* keeps other threads from creating, changing or deleting pipelines.
//!
//! - **A missing entry is no deletion.** Only a tombstone deletes a replica. Tombstones name ids, so they
//!   never hit a later pipeline with the same name. Every server keeps the tombstones, and puts back those
//!   that the list has lost, before it looks at any entry.
//! - **A recovery drops what only the lost servers knew.** Their deletions and edits must not hit a pipeline
//!   that has acknowledged events since. So after a recovery from another server, the list is
//!   *authoritative* until one round has succeeded: the server only adds the entries that the list lacks.
//! - **A step is chosen again under the change lock.** A round reads the whole list without that lock, only
//!   to find the names that need work. [`Cluster::reconcile_entry`] then reads the one entry again, and acts
//!   on that.
//! - **A write to the list succeeds only if the entry is as it was read.** Servers may race, so the entry is
//!   read again after each step, until nothing is left to do.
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
use crate::cluster::warnings::Warning;
use crate::cluster::{Cluster, INTERVAL, Replica, one_line};
use crate::pipeline::restore_mark;
use crate::pipelines::{Refusal, Result, is_unfinished_restore};
use crate::util::{lock, log};

/// How many times an entry is reread while other servers keep changing it.
const MAX_ATTEMPTS: usize = 20;

/// How long a starting server may take to reach the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// What has gone wrong while the whole list was reconciled.
#[derive(Default)]
struct Setbacks {
    /// Why this server can't replicate some of the listed pipelines.
    missing_replica_warnings: Vec<Warning>,
    /// The names for which `reconcile_entry` has failed.
    unreconciled: BTreeSet<String>,
    first_error: Option<Refusal>,
}

impl Cluster {
    /// Returns the cluster's pipelines by name, each with its definition if this version can read it. The
    /// second result has warnings that say why pipelines may be missing or outdated.
    pub(crate) fn all_pipelines(&self) -> (BTreeMap<String, Option<Definition>>, Vec<String>) {
        let mut warnings = Vec::new();
        let slots = self.read_and_catch_up(&mut warnings);
        // Start with this server's replicas, and let the list's entries override them. If the list lacks a
        // replica's pipeline, keep the pipeline: this server is about to write its entry back to the list.
        let mut listings = self.replica_listings();
        for (name, slot) in slots {
            if let Some(listing) = slot.listing() {
                listings.insert(name, listing.clone());
            }
        }
        warnings.extend(lock(&self.state).findings.missing_replica_warnings.iter().map(Warning::to_string));
        let definitions = listings.into_iter().map(|(name, it)| (name, definition_of(&it).ok())).collect();
        (definitions, warnings)
    }

    /// Reads the list, applies the changes that this server has missed, and returns the list's slots. The
    /// result is empty if the list can't be read. Each failure is added to `warnings`.
    fn read_and_catch_up(&self, warnings: &mut Vec<String>) -> BTreeMap<String, Slot> {
        let list = match self.wait_for_list() {
            Ok(list) => list,
            Err(refusal) => {
                warnings.push(format!(
                    "the cluster may have further pipelines, because `{}` can't read their list: {}",
                    self.node(),
                    one_line(&refusal.problems())
                ));
                return BTreeMap::new();
            }
        };
        if let Err(refusal) = self.catch_up_with(&list) {
            warnings.push(format!(
                "pipelines may be missing or have outdated targets, because `{}` can't catch up with their \
                 list: {}",
                self.node(),
                one_line(&refusal.problems())
            ));
        }
        list.slots
    }

    /// Returns the entries that this server has stored with its replicas.
    fn replica_listings(&self) -> BTreeMap<String, Listing> {
        let replicas = lock(&self.replicas);
        replicas.iter().map(|(name, replica)| (name.clone(), replica.record.listing.clone())).collect()
    }

    /// Applies the creations, changes and deletions in `list` that this server has missed.
    ///
    /// A backup needs an up-to-date replica of each listed pipeline. A missing replica would give it a 404.
    /// An outdated replica would give it outdated targets, which are the pipelines that the stages publish
    /// to.
    fn catch_up_with(&self, list: &List) -> Result {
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
        let lacks_replica =
            list.slots.iter().any(|(name, slot)| slot.listing().is_some() && !self.has_replica(name));
        lacks_replica || self.replica_names().iter().any(|name| self.is_behind(name, list))
    }

    /// Applies any creation, change or deletion of this pipeline that this server has missed.
    ///
    /// Call this before checking a client's request to change the pipeline, so that the check sees the
    /// current pipeline. `action` names the request in an error message. The caller must not hold the change
    /// lock.
    pub(crate) fn catch_up(&self, name: &str, action: &'static str) -> Result {
        let exists_here = self.pipelines.get(name).is_some() || self.pipelines.failure(name).is_some();
        let is_local = exists_here && !self.has_replica(name);
        if is_local {
            // A local pipeline needs no list.
            return Ok(());
        }
        self.raft.refresh_list(action)?;
        self.ensure_running()?;
        let list = self.read_list(Some(name))?;
        if self.is_behind(name, &list) { self.reconcile_and_await_replica(name) } else { Ok(()) }
    }

    /// Reconciles one name under the change lock. If this server then has a replica, waits for it to open.
    fn reconcile_and_await_replica(&self, name: &str) -> Result {
        let one_at_a_time = self.pipelines.lock_changes();
        self.reconcile_entry(name)?;
        drop(one_at_a_time);
        if self.has_replica(name) {
            // The replica may have any status. Ignore a failure to open: the client's request looks the
            // pipeline up afterwards, and reports the reason then.
            let _ = self.wait_until_open(name, |_status| true);
        }
        Ok(())
    }

    /// Whether the list has a creation, a change or a deletion that this server hasn't applied.
    pub(super) fn is_behind(&self, name: &str, list: &List) -> bool {
        let slot = list.slots.get(name).cloned().unwrap_or_default();
        match self.choose_step(name, &slot, list) {
            // `listing` has the definition that this server's replica should have.
            Step::Follow(listing) | Step::RestoreEntry(listing) => {
                let Some(own) = self.replica_record(name) else { return true };
                own.listing.definition != listing.definition
            }
            Step::Delete(_) | Step::MoveAside => true,
            Step::Nothing | Step::Resume(_) => false,
        }
    }

    /// Reads the whole list, and retries after errors for up to `LIST_TIMEOUT`.
    fn wait_for_list(&self) -> Result<List> {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let mut list = self.read_whole_list();
        while list.is_err() && Instant::now() < deadline {
            thread::sleep(INTERVAL);
            list = self.read_whole_list();
        }
        list
    }

    /// Reconciles the whole list with this server, and records which names have problems. An error in one
    /// pipeline doesn't hold up the others, and the first error is returned.
    pub(in crate::cluster) fn reconcile(&self) -> Result {
        // Write the replicas' records that have changed only in memory so far, as when a pipeline gets its
        // first event.
        self.save_changed_records();
        let list = self.read_whole_list()?;
        self.confirm_led_definitions();
        let mut names: BTreeSet<_> = lock(&self.replicas).keys().cloned().collect();
        names.extend(list.slots.keys().cloned());
        let mut setbacks = Setbacks::default();
        for name in names {
            self.reconcile_if_needed(name, &list, &mut setbacks);
        }
        // After a recovery, `list.is_authoritative` makes the list override this server's records.
        // `note_reconciled` ends that. So call it only once all records agree with the list and are on the
        // disk. Otherwise a restart would bring back outdated records.
        if list.is_authoritative && setbacks.unreconciled.is_empty() && self.is_all_saved() {
            self.raft.note_reconciled(&list);
        }
        lock(&self.state).findings.missing_replica_warnings = setbacks.missing_replica_warnings;
        lock(&self.state).unreconciled = Some(setbacks.unreconciled);
        setbacks.first_error.map_or(Ok(()), Err)
    }

    /// Compares one name in `list` with this server, and reconciles them if they differ. Adds what goes wrong
    /// to `setbacks`.
    fn reconcile_if_needed(&self, name: String, list: &List, setbacks: &mut Setbacks) {
        let slot = list.slots.get(&name).cloned().unwrap_or_default();
        let step = self.choose_step(&name, &slot, list);
        // `Follow` means that this server should replicate a listed pipeline. If a local pipeline has the
        // same name, the local one must refuse events.
        let is_listed = matches!(step, Step::Follow(_));
        self.set_local_refuses_events(&name, is_listed);
        match step {
            // The list and this server agree.
            Step::Nothing => {}
            Step::Follow(listing) if self.already_follows(&name, &listing) => {
                if let Err(refusal) = self.remove_returned_stages(&name) {
                    setbacks.first_error.get_or_insert(refusal);
                }
            }
            // This server can't replicate the listed pipeline.
            Step::Follow(_) if self.has_local(&name) => {
                setbacks.missing_replica_warnings.push(Warning::LocalNamesake { pipeline: name });
            }
            // The list or this server must change.
            _ => {
                let _one_at_a_time = self.pipelines.lock_changes();
                if let Err(refusal) = self.reconcile_entry(&name) {
                    setbacks.unreconciled.insert(name);
                    setbacks.first_error.get_or_insert(refusal);
                }
            }
        }
    }

    /// If this server leads the pipeline, removes the consumers that a former leader has recreated for
    /// removed stages. That must precede an edit, which may add such a stage again.
    pub(super) fn remove_returned_stages(&self, name: &str) -> Result {
        let has_any = self.pipelines.get(name).is_some_and(|it| !it.pipeline.returned_stages().is_empty());
        if !has_any || !self.leads(name) {
            return Ok(());
        }
        let _one_at_a_time = self.pipelines.lock_changes();
        let Some(hosted) = self.pipelines.get(name) else { return Ok(()) };
        // A definition that this server hasn't applied may have added the stages again. They would then get
        // all their events a second time. So read the list now, after the former leader's last write.
        if self.is_behind(name, &self.read_list(Some(name))?) {
            return Ok(());
        }
        hosted.pipeline.remove_returned_stages().map_err(|error| {
            Refusal::Later(Problem::new(format!("a removed stage of `{name}` holds retention back: {error}")))
        })
    }

    fn read_whole_list(&self) -> Result<List> {
        self.read_list(None)
    }

    /// Reads the list. If `only` is a name, it reads just that name's entry.
    ///
    /// A deletion overrides everything else, so this also makes the list and this server agree on the
    /// tombstones, which record the deleted pipelines.
    pub(super) fn read_list(&self, only: Option<&str>) -> Result<List> {
        // Clone this server's tombstones before reading the list. In the other order, a deletion between the
        // two steps would look like a tombstone that the list has lost.
        let own = lock(&self.tombstones).all.clone();
        let list = self.raft.list(only)?;

        let only_in_list = list.tombstones.difference(&own);
        lock(&self.tombstones).add(only_in_list.cloned());

        let list_has_all_tombstones = own.is_subset(&list.tombstones);
        if list_has_all_tombstones {
            return Ok(list);
        }
        if list.is_authoritative {
            // The list comes from a recovery of the cluster, which has dropped the missing tombstones. This
            // server must drop them too.
            self.forget_dropped_tombstones(&own, &list);
            return Ok(list);
        }
        self.put_back_tombstones(&own, &list)?;
        // The list has changed, so read it again.
        Ok(self.raft.list(only)?)
    }

    /// Forgets each of this server's `own` tombstones (records of deletions) that `list` lacks. Call this
    /// only if `list` comes from a recovery of the cluster, which has dropped those deletions.
    fn forget_dropped_tombstones(&self, own: &BTreeSet<(String, u64)>, list: &List) {
        for (name, id) in own.difference(&list.tombstones) {
            lock(&self.tombstones).remove(name, *id);
            log(format_args!("pipeline `{name}`: a recovery has dropped the deletion that this server knew"));
        }
    }

    /// Writes back the tombstones that `list` has lost. `own` is an earlier clone of this server's
    /// tombstones.
    fn put_back_tombstones(&self, own: &BTreeSet<(String, u64)>, list: &List) -> Result {
        for (name, id) in own.difference(&list.tombstones) {
            if !lock(&self.tombstones).has(name, *id) {
                // Another thread has removed this tombstone since the clone, because a recovery has dropped
                // the deletion.
                continue;
            }
            tracing::debug!(pipeline = name, id, "putting back a tombstone that the list has lost");
            self.raft.put_tombstone(name, *id)?;
        }
        Ok(())
    }

    /// Reconciles the list and this server for one pipeline name, and returns the name's slot in the list.
    /// The caller holds the change lock.
    pub(super) fn reconcile_entry(&self, name: &str) -> Result<Slot> {
        self.pipelines.assert_changes_locked();
        for _ in 0..MAX_ATTEMPTS {
            self.ensure_running()?;
            let list = self.read_list(Some(name))?;
            let slot = list.slots.get(name).cloned().unwrap_or_default();
            let step = self.choose_step(name, &slot, &list);
            tracing::debug!(pipeline = name, step = step.name(), "reconciling with the list");
            match step {
                Step::Nothing => return Ok(slot),
                Step::Follow(listing) => {
                    self.follow_entry(name, listing)?;
                    return Ok(slot);
                }
                Step::Resume(record) => {
                    self.run_replica(name, record)?;
                    return Ok(slot);
                }
                // The next three steps change the list or the replica, so the entry is then read again.
                Step::RestoreEntry(listing) => self.restore_entry(name, &listing, &slot)?,
                Step::Delete(id) => self.delete_by_id(name, id)?,
                Step::MoveAside => self.move_aside(name)?,
            }
        }
        let text = format!("the pipeline list didn't store the entry for `{name}`");
        Err(Refusal::Later(
            Problem::new(text)
                .help("check that a majority of the servers that store it are running, and retry"),
        ))
    }

    /// Replicates a pipeline that the list has.
    fn follow_entry(&self, name: &str, listing: Listing) -> Result {
        if self.has_local(name) {
            // A local pipeline has the name, so there can be no replica. Only make the local pipeline refuse
            // events.
            let is_listed = true;
            self.set_local_refuses_events(name, is_listed);
            return Ok(());
        }
        let previous = self.replica_record(name).unwrap_or_else(|| Record::new(listing.clone()));
        // A pipeline that is restored from a backup has a `restore_mark` until it is converted from local to
        // replicated. The list has the pipeline, so any conversion is complete.
        if previous.is_converting {
            restore_mark::remove(&self.pipelines.directory().join(name));
        }
        let record = Record { listing, is_converting: false, ..previous };
        self.run_replica(name, record)
    }

    /// Chooses what to do next so that this server and the list agree about `name`, but doesn't do it. `slot`
    /// is what `list` holds for the name.
    fn choose_step(&self, name: &str, slot: &Slot, list: &List) -> Step {
        let own = self.replica_record(name);
        let facts = Facts {
            own: own.as_ref(),
            listed: &slot.content,
            is_list_authoritative: list.is_authoritative,
            is_deleted: &|id| lock(&self.tombstones).has(name, id),
        };
        let usual = facts.step();
        match own {
            Some(record) if record.is_converting => self.step_while_converting(name, record, usual),
            _ => usual,
        }
    }

    /// Adapts the `usual` step to a pipeline that is being converted from a local to a replicated one.
    fn step_while_converting(&self, name: &str, record: Record, usual: Step) -> Step {
        match usual {
            // `RestoreEntry` would add the pipeline to the list. Another server, which has none of the
            // events, could then become its leader. So until this server leads, only make sure that the
            // replica runs.
            Step::RestoreEntry(_) if !self.leads(name) => {
                let is_running = self.status(name).is_some();
                if is_running { Step::Nothing } else { Step::Resume(record) }
            }
            _ => usual,
        }
    }

    /// Sets whether the local pipeline with this name refuses events. It can be read and backed up either
    /// way.
    ///
    /// It refuses them if `is_listed`, which means that the cluster has another pipeline with the name.
    fn set_local_refuses_events(&self, name: &str, is_listed: bool) {
        if self.has_replica(name) {
            // The pipeline with this name is a replica, so there is no local one.
            return;
        }
        let Some(local) = self.pipelines.get(name) else { return };
        // A pipeline that is being restored refuses events for a reason of its own.
        if local.pipeline.spec().is_replicated() || is_unfinished_restore(local.pipeline.directory()) {
            return;
        }
        let reason = "it is local, and the cluster has another pipeline with this name; delete one of them";
        let refusal = if is_listed { Some(reason.to_owned()) } else { None };
        Mirror::new(local.pipeline.stream()).refuse_events(refusal);
    }

    /// Whether [`Step::Follow`] would change nothing: the replica is running, and its record already has
    /// `listing`.
    fn already_follows(&self, name: &str, listing: &Listing) -> bool {
        lock(&self.replicas).get(name).is_some_and(|Replica { record, replication, .. }| {
            replication.is_some() && record.listing == *listing
        })
    }

    /// Writes this server's `listing` to the pipeline list, unless the list's entry has changed since it was
    /// read as `slot`.
    fn restore_entry(&self, name: &str, listing: &Listing, slot: &Slot) -> Result {
        let is_stored = self.raft.put_listing(name, listing, slot)?;
        // `slot` still shows what the list had before this write. A change of `has_events` needs no line.
        let was_listed =
            slot.listing().is_some_and(|it| it.id == listing.id && it.definition == listing.definition);
        if is_stored && !was_listed {
            log(format_args!(
                "pipeline `{name}`: restored its entry in the pipeline list from this server's disk"
            ));
        }
        Ok(())
    }
}
