//! Reconciles the cluster's pipeline list with this server's replicas.
//!
//! Either side may be out of date. A server that was down has missed changes, and the list may have lost
//! entries, as when NATS loses its data. So the list isn't simply obeyed: for each name, [`Facts::step`]
//! compares both sides and chooses one [`Step`], which changes either the list or this server.
//!
//! - **A missing entry is no deletion.** Only a tombstone, or an earlier release's marker, deletes a replica.
//!   Tombstones name ids, so they never hit a later pipeline with the same name. Every server keeps all of
//!   them, and puts back those that the list has lost, before it looks at any entry.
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

impl Cluster {
    /// Reads the list, and returns the cluster's pipelines by name, each with its definition if this version
    /// can read it. The second result has warnings that say why pipelines may be missing or outdated. If
    /// this server has missed a change of the list, it first tries to catch up.
    pub(crate) fn all_pipelines(&self) -> (BTreeMap<String, Option<Definition>>, Vec<String>) {
        let list = self.wait_for_list();
        let mut warnings = Vec::new();
        if let Ok(list) = &list
            && let Err(refusal) = self.catch_up_with(list)
        {
            warnings.push(format!(
                "pipelines may be missing or have outdated targets, because `{}` can't catch up with their \
                 list: {}",
                self.node(),
                describe(&refusal.problems())
            ));
        }
        // A replica that the list lacks is about to restore its entry.
        let own = |(name, it): (&String, &Replica)| (name.clone(), it.record.listing.clone());
        let mut listings: BTreeMap<_, _> = lock(&self.replicas).iter().map(own).collect();
        match list {
            Ok(list) => {
                let listed = |(name, slot): (String, Slot)| Some((name, slot.listing()?.clone()));
                listings.extend(list.slots.into_iter().filter_map(listed));
            }
            Err(refusal) => warnings.push(format!(
                "the cluster may have further pipelines, because `{}` can't read their list: {}",
                self.node(),
                describe(&refusal.problems())
            )),
        }
        warnings.extend(lock(&self.state).findings.unfollowed.iter().map(Warning::to_string));
        let definitions = listings.into_iter().map(|(name, it)| (name, definition_of(&it).ok())).collect();
        (definitions, warnings)
    }

    /// Applies the creations, changes and deletions in `list` that this server has missed. Without a replica,
    /// the requests for a pipeline would get a 404. An outdated replica would name the wrong targets.
    fn catch_up_with(&self, list: &List) -> Result<(), Refusal> {
        if !self.has_missed_changes(list) {
            return Ok(());
        }
        let reconciled = self.reconcile();
        // An error that leaves no replica missing or outdated doesn't concern the caller.
        if self.has_missed_changes(list) { reconciled } else { Ok(()) }
    }

    fn has_missed_changes(&self, list: &List) -> bool {
        let is_missing = list.slots.iter().any(|(name, slot)| slot.listing().is_some() && !self.has(name));
        is_missing || self.replica_names().iter().any(|name| self.is_behind(name, list))
    }

    /// Applies any creation, change or deletion of this pipeline that this server has missed, so that a
    /// request to change the pipeline isn't judged by an outdated replica. A local pipeline needs no list.
    /// The caller must not hold the change lock.
    pub(crate) fn catch_up(&self, name: &str, action: &'static str) -> Result<(), Refusal> {
        let is_known = self.pipelines.get(name).is_some() || self.pipelines.failure(name).is_some();
        if is_known && !self.has(name) {
            return Ok(());
        }
        self.backend().wait_for_connection(action)?;
        self.ensure_running()?;
        let list = self.read_list(Some(name))?;
        if !self.is_behind(name, &list) {
            return Ok(());
        }
        let one_at_a_time = self.pipelines.lock_changes();
        self.settle(name)?;
        drop(one_at_a_time);
        if self.has(name) {
            // If the replica doesn't open, the request's own look-up reports why.
            let _ = self.wait_for(name, |_| true);
        }
        Ok(())
    }

    /// Whether the list has a creation, a change or a deletion that this server hasn't applied.
    fn is_behind(&self, name: &str, list: &List) -> bool {
        let slot = list.slots.get(name).cloned().unwrap_or_default();
        match self.step(name, &slot, list) {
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

    /// Reconciles the whole list with this server. An error in one pipeline doesn't hold up the others, and
    /// the first error is returned. Also records the names that have failed, and those that this server can't
    /// follow.
    pub(in crate::cluster) fn reconcile(&self) -> Result<(), Refusal> {
        self.save_records();
        let list = self.read_list(None)?;
        let mut names: BTreeSet<_> = lock(&self.replicas).keys().cloned().collect();
        names.extend(list.slots.keys().cloned());
        let mut result = Ok(());
        let mut unfollowed = Vec::new();
        let mut unsettled = BTreeSet::new();
        for name in names {
            let slot = list.slots.get(&name).cloned().unwrap_or_default();
            let step = self.step(&name, &slot, &list);
            let is_listed = matches!(step, Step::Follow(_));
            self.fence_local(&name, is_listed);
            match step {
                Step::Nothing => {}
                Step::Follow(listing) if self.follows(&name, &listing, &slot) => {}
                Step::Follow(_) if self.has_local(&name) => {
                    unfollowed.push(Warning::LocalNamesake { pipeline: name })
                }
                Step::Foreign => unfollowed.push(Warning::Foreign { pipeline: name }),
                _ => {
                    let _one_at_a_time = self.pipelines.lock_changes();
                    if let Err(refusal) = self.settle(&name) {
                        unsettled.insert(name);
                        result = result.and(Err(refusal));
                    }
                }
            }
        }
        lock(&self.state).findings.unfollowed = unfollowed;
        lock(&self.state).unsettled = Some(unsettled);
        result.and(self.remove_unused_logs())
    }

    /// Reads the list, or `only` the entry with one name. Tombstones are synchronized with the list first,
    /// because they override everything else.
    fn read_list(&self, only: Option<&str>) -> Result<List, Refusal> {
        // Copy the tombstones before reading the list. Otherwise a tombstone that arrives in between would
        // seem to be missing from the list.
        let known = lock(&self.tombstones).all.clone();
        let list = self.backend().list(only)?;
        lock(&self.tombstones).add(list.tombstones.difference(&known).cloned());
        if known.is_subset(&list.tombstones) {
            return Ok(list);
        }
        for (name, id) in known.difference(&list.tombstones) {
            tracing::debug!(pipeline = name, id, "putting back a tombstone that the list has lost");
            self.backend().put_tombstone(name, *id)?;
        }
        Ok(self.backend().list(only)?)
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
                Step::Follow(_) if self.has_local(name) => {
                    let is_listed = true;
                    self.fence_local(name, is_listed);
                    return Ok(slot);
                }
                Step::Follow(listing) => {
                    let known = self.record(name).unwrap_or_else(|| Record::new(listing.clone()));
                    let seen_micros = slot.written_micros;
                    self.follow(name, Record { listing, seen_micros, is_converting: false, ..known })?;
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
                Step::Foreign => return Err(Refusal::Conflict(foreign(name))),
            }
        }
        let text = format!("the pipeline list didn't store the entry for `{name}`");
        Err(Refusal::Later(
            Problem::new(text)
                .help("check that a majority of the servers that store it are running, and retry"),
        ))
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
            fingerprints: &self.fingerprints,
            is_deleted: &|id| lock(&self.tombstones).has(name, id),
        };
        let step = facts.step();
        // A pipeline that is being converted is written to the list only once this server leads it. Otherwise
        // another server could lead it with an empty history.
        if matches!(step, Step::Restore(_))
            && let Some(converting) = own.filter(|it| it.is_converting)
            && !self.leads(name)
        {
            let is_running = self.status(name).is_some();
            return if is_running { Step::Nothing } else { Step::Resume(converting) };
        }
        step
    }

    /// Makes the local pipeline with this name refuse events if `is_listed`, which means that the cluster has
    /// another pipeline with the name. Otherwise lets it accept events again. Either way, the local pipeline
    /// can be read and backed up.
    fn fence_local(&self, name: &str, is_listed: bool) {
        if self.has(name) {
            return;
        }
        if let Some(local) = self.pipelines.get(name).filter(|it| !it.pipeline.spec().is_replicated()) {
            let reason =
                "it is local, and the cluster has another pipeline with this name; delete one of them";
            let refusal = if is_listed { Some(reason.to_owned()) } else { None };
            Mirror::new(local.pipeline.stream()).refuse_events(refusal);
        }
    }

    /// Whether this server is already in the state that [`Step::Follow`] requires.
    fn follows(&self, name: &str, listing: &Listing, slot: &Slot) -> bool {
        lock(&self.replicas).get(name).is_some_and(|Replica { record, replication, .. }| {
            replication.is_some() && record.listing == *listing && record.seen_micros == slot.written_micros
        })
    }

    /// Writes this server's entry to the list, unless the slot has changed since it was read.
    fn restore(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<(), Refusal> {
        let is_stored = self.backend().put_listing(name, listing, slot)?;
        if !is_stored {
            return Ok(());
        }
        let listed = slot.listing();
        if listed.is_none_or(|it| (it.id, &it.definition) != (listing.id, &listing.definition)) {
            log(format_args!(
                "pipeline `{name}`: restored its entry in the pipeline list from this server's disk"
            ));
        }
        // An entry with another id is replaced only if its pipeline is deleted or has no events.
        if let Some(replaced) = listed.filter(|listed| listed.id != listing.id) {
            lock(&self.state).unused_logs.insert((name.to_owned(), replaced.id));
        }
        Ok(())
    }

    /// Removes the logs that don't belong to any pipeline. An unused log would otherwise keep its storage
    /// reserved in NATS.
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
