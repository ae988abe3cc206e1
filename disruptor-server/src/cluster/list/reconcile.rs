//! Reconciles the cluster's pipeline list with this server's replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Consistency, Definition, Problem};
use disruptor_cluster::replication::{self, Replication, Role};
use disruptor_cluster::{List, Listing, Slot};
use disruptor_engine::config::{ConfigError, Document};
use disruptor_engine::replica::Mirror;

use super::bootstrap::Creator;
use super::requests::stored;
use super::step::{Facts, Step};
use crate::cluster::disk::{Record, is_local};
use crate::cluster::host::Program;
use crate::cluster::{Cluster, INTERVAL, POLL_INTERVAL, Replica, describe};
use crate::pipelines::{Refusal, unfinished_restores};
use crate::util::{lock, log};

/// The timeout for a pipeline's handover when its definition changes. It also limits the wait for the
/// replication thread to exit.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How many times an entry is reread while other servers keep changing it.
const MAX_ATTEMPTS: usize = 20;

/// How long a starting server may take to reach the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Returns the cluster's pipelines as of now, each with its definition if this version can read it. Also
    /// returns why some may be missing.
    pub(crate) fn all_pipelines(&self) -> (BTreeMap<String, Option<Definition>>, Vec<String>) {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let mut list = self.read_list(None);
        while list.is_err() && Instant::now() < deadline {
            thread::sleep(INTERVAL);
            list = self.read_list(None);
        }
        // A replica that the list lacks is about to restore its entry.
        let own = |(name, it): (&String, &Replica)| (name.clone(), it.record.listing.clone());
        let mut listings: BTreeMap<_, _> = lock(&self.replicas).iter().map(own).collect();
        let mut warnings = Vec::new();
        match list {
            Ok(list) => {
                let listed = |(name, slot): (String, Slot)| Some((name, slot.listing()?.clone()));
                listings.extend(list.slots.into_iter().filter_map(listed));
                // Without a replica, the requests for these pipelines would get a 404.
                if listings.keys().any(|name| !self.has(name)) {
                    drop(self.reconcile());
                }
            }
            Err(refusal) => warnings.push(format!(
                "the cluster may have further pipelines, because `{}` can't read their list: {}",
                self.node(),
                describe(&refusal.problems())
            )),
        }
        warnings.extend_from_slice(&lock(&self.state).unfollowed);
        (listings.into_iter().map(|(name, it)| (name, definition(&it).ok())).collect(), warnings)
    }

    /// Reconciles the whole list with this server. An error in one pipeline doesn't hold up the others.
    pub(in crate::cluster) fn reconcile(&self) -> Result<(), Refusal> {
        self.save_records();
        let list = self.read_list(None)?;
        let mut names: BTreeSet<_> = lock(&self.replicas).keys().cloned().collect();
        names.extend(list.slots.keys().cloned());
        let (mut result, mut unfollowed, mut unsettled) = (Ok(()), Vec::new(), BTreeSet::new());
        for name in names {
            let slot = list.slots.get(&name).cloned().unwrap_or_default();
            let step = self.step(&name, &slot, &list);
            self.fence_local(&name, matches!(step, Step::Follow(_)));
            match step {
                Step::Nothing => {}
                Step::Follow(listing) if self.follows(&name, &listing, &slot) => {}
                Step::Follow(_) if self.has_local(&name) => unfollowed.push(format!(
                    "this server has no replica of the cluster's pipeline `{name}`, because it has a local \
                     pipeline with the same name, which takes no events now; delete one of them"
                )),
                Step::Foreign => unfollowed.push(describe(&[foreign(&name)])),
                _ => {
                    let _one_at_a_time = self.pipelines.lock_changes();
                    let settled = self.settle(&name).map(drop);
                    unsettled.extend(settled.is_err().then_some(name));
                    result = result.and(settled);
                }
            }
        }
        lock(&self.state).unfollowed = unfollowed;
        lock(&self.state).unsettled = Some(unsettled);
        result.and(self.remove_unused_logs())
    }

    /// Reads the list. Tombstones are synchronized with the list first, because they override everything
    /// else.
    fn read_list(&self, only: Option<&str>) -> Result<List, Refusal> {
        // Copy the tombstones before reading the list. Otherwise a tombstone that arrives in between would
        // seem to be missing from the list.
        let known = lock(&self.tombstones).all.clone();
        let list = self.backend().list(only)?;
        lock(&self.tombstones).add(list.tombstones.difference(&known).cloned());
        let mut lost = known.difference(&list.tombstones).peekable();
        if lost.peek().is_none() {
            return Ok(list);
        }
        lost.try_for_each(|(name, id)| self.backend().put_tombstone(name, *id))?;
        Ok(self.backend().list(only)?)
    }

    /// Reconciles the list and this server for one pipeline name, and returns the name's slot in the list.
    /// The caller holds the change lock.
    pub(in crate::cluster) fn settle(&self, name: &str) -> Result<Slot, Refusal> {
        for _ in 0..MAX_ATTEMPTS {
            self.ensure_running()?;
            let list = self.read_list(Some(name))?;
            let slot = list.slots.get(name).cloned().unwrap_or_default();
            match self.step(name, &slot, &list) {
                Step::Nothing => return Ok(slot),
                Step::Follow(_) if self.has_local(name) => {
                    self.fence_local(name, true);
                    return Ok(slot);
                }
                Step::Resume(record) => {
                    self.follow(name, record)?;
                    return Ok(slot);
                }
                Step::Follow(listing) => {
                    let known = self.record(name).unwrap_or_else(|| Record::new(listing.clone()));
                    let seen_micros = slot.written_micros;
                    self.follow(name, Record { listing, seen_micros, is_converting: false, ..known })?;
                    return Ok(slot);
                }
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

    fn step(&self, name: &str, slot: &Slot, list: &List) -> Step {
        let own = self.record(name);
        let facts = Facts {
            own: own.as_ref(),
            listed: &slot.content,
            written_micros: slot.written_micros,
            is_legacy: slot.is_legacy,
            created_micros: list.created_micros,
            fingerprints: &self.fingerprints,
            is_deleted: &|id| lock(&self.tombstones).has(name, id),
        };
        let leads = || self.status(name).is_some_and(|status| status.role == Role::Leader);
        match (facts.step(), own) {
            (Step::Restore(_), Some(own)) if own.is_converting && !leads() => {
                if self.status(name).is_some() {
                    Step::Nothing
                } else {
                    Step::Resume(own)
                }
            }
            (step, _) => step,
        }
    }

    /// Makes a local pipeline refuse events while the cluster has another one with its name. It can still be read
    /// and backed up.
    fn fence_local(&self, name: &str, is_listed: bool) {
        if self.has(name) {
            return;
        }
        if let Some(local) = self.pipelines.get(name).filter(|it| !it.pipeline.spec().is_replicated()) {
            let reason =
                "it is local, and the cluster has another pipeline with this name; delete one of them";
            Mirror::new(local.pipeline.stream()).refuse_events(is_listed.then(|| reason.to_owned()));
        }
    }

    /// Whether this server is already in the state that [`Step::Follow`] requires.
    fn follows(&self, name: &str, listing: &Listing, slot: &Slot) -> bool {
        lock(&self.replicas).get(name).is_some_and(|Replica { record, replication, .. }| {
            replication.is_some() && record.listing == *listing && record.seen_micros == slot.written_micros
        })
    }

    /// Whether this server has a local pipeline with this name.
    pub(in crate::cluster) fn has_local(&self, name: &str) -> bool {
        !self.has(name) && is_local(&self.pipelines.directory().join(name))
    }

    /// Returns what this server knows about a replica now.
    pub(in crate::cluster) fn record(&self, name: &str) -> Option<Record> {
        let hosted = self.pipelines.get(name);
        let mut replicas = lock(&self.replicas);
        let replica = replicas.get_mut(name)?;
        replica.record.listing.has_events |= hosted.is_some_and(|it| it.pipeline.stream().committed() > 0);
        Some(replica.record.clone())
    }

    /// Writes the records that have changed.
    pub(in crate::cluster) fn save_records(&self) {
        let _one_at_a_time = self.pipelines.lock_changes();
        let names: Vec<_> = lock(&self.replicas).keys().cloned().collect();
        names.iter().for_each(|name| self.save_record(name));
    }

    fn save_record(&self, name: &str) {
        let Some(record) = self.record(name) else { return };
        let is_saved = lock(&self.replicas).get(name).is_some_and(|it| it.saved.as_ref() == Some(&record));
        // Ignore a failed write. The next round retries it, and if the disk is full, the pipeline's stream
        // reports that.
        if !is_saved
            && record.write(&self.pipelines.directory().join(name)).is_ok()
            && let Some(replica) = lock(&self.replicas).get_mut(name)
        {
            replica.saved = Some(record);
        }
    }

    fn restore(&self, name: &str, listing: &Listing, slot: &Slot) -> Result<(), Refusal> {
        if !self.backend().put_listing(name, listing, slot)? {
            return Ok(());
        }
        let listed = slot.listing();
        if listed.is_none_or(|it| (it.id, &it.definition) != (listing.id, &listing.definition)) {
            log(format_args!(
                "pipeline `{name}`: restored its entry in the pipeline list from this server's disk"
            ));
        }
        if let Some(empty) = listed.filter(|listed| listed.id != listing.id) {
            lock(&self.state).unused_logs.insert((name.to_owned(), empty.id));
        }
        Ok(())
    }

    /// Replicates a pipeline with this record. The caller holds the change lock, and has moved aside any
    /// replica with another id.
    pub(in crate::cluster) fn follow(&self, name: &str, record: Record) -> Result<(), Refusal> {
        let mut has_led = false;
        if self.record(name).is_some_and(|known| known.listing.definition != record.listing.definition) {
            // The stream's options may have changed, so it is opened again.
            has_led = self.status(name).is_some_and(|status| status.role == Role::Leader);
            self.end_replication(name, HANDOVER_TIMEOUT, Replication::stop_for_restart)?;
        }
        let listing = record.listing.clone();
        let is_running = {
            let mut replicas = lock(&self.replicas);
            let replica = replicas.entry(name.to_owned()).or_insert_with(|| Replica::new(record.clone()));
            // Keep the current `is_promoted`. A promotion doesn't take the change lock, so the flag may have
            // changed since the caller read `record`.
            replica.record = Record { is_promoted: replica.record.is_promoted, ..record };
            replica.replication.is_some()
        };
        self.save_record(name);
        if is_running {
            return Ok(());
        }
        self.halt(name, Duration::ZERO)?;
        let alive = Arc::new(());
        let thread = Arc::downgrade(&alive);
        match self.start_replication(name, &listing, alive) {
            Ok(replication) => {
                if has_led {
                    // Servers on NATS, and those of an earlier release, don't wait for the leader's return.
                    replication.ask_to_lead(HANDOVER_TIMEOUT);
                }
                let mut replicas = lock(&self.replicas);
                // Check for a shutdown while holding the lock. Either the shutdown runs later and stops this
                // replication, or it has already begun and the replication is dropped here.
                self.ensure_running()?;
                if let Some(replica) = replicas.get_mut(name) {
                    (replica.replication, replica.thread) = (Some(replication), thread);
                }
            }
            // Record the failure, but don't return an error. Other servers may be able to run the pipeline,
            // and this server retries in the next round.
            Err(problems) => self.pipelines.fail(name, problems),
        }
        Ok(())
    }

    fn start_replication(
        &self,
        name: &str,
        listing: &Listing,
        alive: Arc<()>,
    ) -> Result<Replication, Vec<Problem>> {
        let definition = definition(listing)?;
        if definition.name != name {
            let text =
                format!("the pipeline list has the definition of `{}` under this name", definition.name);
            return Err(vec![Problem::new(text).help("delete the pipeline")]);
        }
        let options = self.pipelines.prepare(&definition)?;
        let directory = self.pipelines.stream_directory(name);
        let consistency = match definition.consistency {
            Some(Consistency::Async) => replication::Consistency::Async,
            _ => replication::Consistency::Quorum,
        };
        let pipelines = Arc::clone(&self.pipelines);
        let program = Program {
            service: definition
                .service
                .as_ref()
                .and_then(|name| pipelines.kinds().services.get(name).cloned()),
            disk: Arc::clone(&self.disk),
            leads: false,
            pipelines,
            definition,
            id: listing.id,
            has_events: listing.has_events,
            problem: None,
            _alive: alive,
        };
        Replication::start(&self.backend(), (name, listing.id), &directory, options, consistency, program)
            .map_err(|error| vec![Problem::new(error.to_string())])
    }

    /// Stops replicating a pipeline, and waits until nothing uses its directory. If this server is the
    /// leader, `limit` is the timeout for the handover.
    pub(in crate::cluster) fn halt(&self, name: &str, limit: Duration) -> Result<(), Refusal> {
        self.end_replication(name, limit, Replication::stop)
    }

    fn end_replication(
        &self,
        name: &str,
        limit: Duration,
        end: fn(Replication, Duration) -> bool,
    ) -> Result<(), Refusal> {
        let taken = lock(&self.replicas).get_mut(name).map(|it| (it.replication.take(), it.thread.clone()));
        let Some((replication, thread)) = taken else { return Ok(()) };
        let deadline = Instant::now() + limit + HANDOVER_TIMEOUT;
        // The replication only has to stop. It doesn't matter here whether the handover succeeded.
        let _ = replication.map(|replication| end(replication, limit));
        while thread.strong_count() > 0 {
            if Instant::now() >= deadline {
                return Err(Refusal::Later(Problem::new(format!("the pipeline `{name}` is still closing"))));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Deletes the pipeline with this id. This is the only function that removes a replica. The caller holds
    /// the change lock.
    pub(in crate::cluster) fn erase(&self, name: &str, id: u64) -> Result<(), Refusal> {
        self.backend().put_tombstone(name, id)?;
        lock(&self.tombstones).add([(name.to_owned(), id)]);
        if self.record(name).is_some_and(|own| own.listing.id == id) {
            self.pipelines.get(name).inspect(|hosted| hosted.deletion.begin());
            self.halt(name, Duration::ZERO)?;
            self.pipelines.remove(name)?;
            self.forget(name);
            log(format_args!("pipeline `{name}`: it was deleted, so its replica here is removed"));
        }
        // Queue the pipeline's log in NATS for removal, even if it was removed before. A server that runs an
        // earlier release keeps recreating the log until it sees the deletion.
        lock(&self.state).unused_logs.insert((name.to_owned(), id));
        Ok(())
    }

    fn move_aside(&self, name: &str) -> Result<(), Refusal> {
        self.halt(name, Duration::ZERO)?;
        let directory = self.pipelines.directory().join(name);
        if directory.exists() {
            let moved = replication::move_aside(&directory).map_err(|error| {
                Refusal::Failed(Problem::new(format!("cannot move {} aside: {error}", directory.display())))
            })?;
            log(format_args!(
                "pipeline `{name}`: moved this server's replica to {}, because the cluster either lists a \
                 different pipeline under this name, or records a deletion without saying of which pipeline",
                moved.display()
            ));
        }
        self.pipelines.forget(name);
        self.forget(name);
        Ok(())
    }

    pub(in crate::cluster) fn forget(&self, name: &str) {
        let mut replicas = lock(&self.replicas);
        replicas.remove(name);
        // Unregister while holding the lock. `register` holds the same lock, so it can't announce this
        // pipeline again afterwards.
        self.membership.unregister(name);
    }

    /// Removes the logs that don't belong to any pipeline. An unused log would otherwise keep its storage
    /// reserved in NATS.
    pub(in crate::cluster) fn remove_unused_logs(&self) -> Result<(), Refusal> {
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

    /// Declares the configured pipelines that don't exist in the cluster yet.
    pub(in crate::cluster) fn declare_wanted(&self) -> Result<(), Refusal> {
        let (wanted, mut result) = (lock(&self.state).wanted.clone(), Ok(()));
        for definition in wanted {
            let name = &definition.name;
            let one_at_a_time = self.pipelines.lock_changes();
            let declared = if !self.has_local(name) {
                let declared = self.declare(&definition, Creator::Configuration);
                declared.map(|(listing, _)| log_if_changed(&definition, &listing))
            } else if let Some(local) = self.pipelines.get(name).filter(|_| definition.service.is_some()) {
                // Convert the service's local log to a replicated log. If it stayed local, the other servers
                // would start a second instance of the service with an empty state.
                drop(one_at_a_time);
                let mut replicated = local.pipeline.spec().clone();
                replicated.consistency = definition.consistency;
                drop(local);
                self.change(&replicated, None, HANDOVER_TIMEOUT).map(drop)
            } else if definition.service.is_some() {
                // The service refuses calls until its log is converted, so this must be tried again.
                Err(self.not_open(name))
            } else {
                log(format_args!(
                    "pipeline `{name}` stays local: to replicate it, run `disruptor cluster replicate {name}`"
                ));
                Ok(())
            };
            match declared {
                Ok(()) => lock(&self.state).wanted.retain(|wanted| *wanted != definition),
                Err(refusal) => result = result.and(Err(postponed(name, refusal))),
            }
        }
        result
    }

    /// Repeats the search for unfinished restores, if a read error has disturbed it.
    fn find_hidden_restores(&self) {
        if lock(&self.state).knows_restored {
            return;
        }
        let found = unfinished_restores(self.pipelines.directory());
        let mut state = lock(&self.state);
        state.knows_restored = found.is_complete;
        for definition in found.definitions {
            if state.restored.iter().all(|known| known.name != definition.name) {
                state.restored.push(definition);
            }
        }
    }

    /// Replicates the pipelines whose restore has failed or was interrupted.
    pub(in crate::cluster) fn finish_restores(&self) -> Result<(), Refusal> {
        self.find_hidden_restores();
        let (restored, mut result) = (lock(&self.state).restored.clone(), Ok(()));
        for definition in restored {
            let name = &definition.name;
            if self.pipelines.is_restoring(name) && self.record(name).is_none_or(|own| own.is_converting) {
                match self.change(&definition, None, HANDOVER_TIMEOUT) {
                    // If another pipeline has taken the name, an alert says so.
                    Ok(_) | Err(Refusal::Conflict(_)) => {}
                    Err(refusal) => {
                        result = result.and(Err(postponed(name, refusal)));
                        continue;
                    }
                }
            }
            self.pipelines.end_restore(name);
            lock(&self.state).restored.retain(|other| other.name != *name);
        }
        result
    }
}

fn postponed(name: &str, refusal: Refusal) -> Refusal {
    Refusal::Later(Problem::new(format!("pipeline `{name}`: {}", describe(&refusal.problems()))))
}

pub(in crate::cluster) fn definition(listing: &Listing) -> Result<Definition, Vec<Problem>> {
    Document::parse("", listing.definition.as_bytes()).map_err(ConfigError::into_syntax_problems)?.read()
}

/// Tells the operator that a change in the configuration has no effect on a pipeline that exists.
fn log_if_changed(configured: &Definition, listing: &Listing) {
    let name = &configured.name;
    // A definition without settings accepts any existing pipeline.
    let mut bare = Definition::new(name);
    (bare.service, bare.consistency) = (configured.service.clone(), configured.consistency);
    if *configured != bare && stored(configured).is_ok_and(|text| text != listing.definition) {
        log(format_args!(
            "pipeline `{name}` keeps its old definition: to change it, run `disruptor pipeline apply`"
        ));
    }
}

fn foreign(name: &str) -> Problem {
    Problem::new(format!("the pipeline `{name}` in NATS belongs to servers with other secrets")).help(
        "give each cluster its own `server.cluster.name`, or give this server one of the cluster's `secrets`",
    )
}
