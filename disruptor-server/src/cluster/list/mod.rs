//! Makes this server's replicas obey the cluster's list of pipelines.
//!
//! The list flows to the disks. Only a list that was founded after a replica can lack that replica's pipeline,
//! and then it is imported, once; a remote standby moves it aside instead. `step` has the rule, `edits` the
//! requests that change the list, and `confirm` the point in a pipeline's own log at which a definition takes
//! effect.

mod confirm;
mod edits;
mod release;
mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use disruptor_api::Definition;
use disruptor_cluster::{Error, List, Listing};
use disruptor_engine::replica::Mirror;
use disruptor_engine::{Sequence, files};

use super::record::{DELETED, definition_of};
use super::{Elsewhere, INTERVAL, POLL_INTERVAL, Raft, Replicas, later};
use crate::pipelines::{Pipelines, Refusal, Result, is_unfinished_restore};
use crate::util::{ignore_not_found, lock, log};
use step::Step;

/// How long a starting server may take to reach the list.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a deletion waits for another change, before it responds without having removed the files.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(2);

const DELETION: &str = "it was deleted";

const READ: &str = "read the list of pipelines";

pub(crate) struct ListClient {
    raft: Arc<Raft>,
    pipelines: Arc<Pipelines>,
    replicas: Arc<Replicas>,
    elsewhere: Arc<Elsewhere>,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The pipelines of the configuration that have yet to be added to the list.
    pending: Vec<Definition>,
    /// Whether a round has ended.
    has_tried: bool,
    /// The names for which the last round has failed. `None` until the list has been read.
    failed: Option<BTreeSet<String>>,
    /// The listed names that a local pipeline has.
    namesakes: BTreeSet<String>,
    problem: Option<String>,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        later(error.to_string())
    }
}

impl ListClient {
    pub(super) fn new(
        raft: &Arc<Raft>,
        pipelines: &Arc<Pipelines>,
        replicas: &Arc<Replicas>,
        elsewhere: &Arc<Elsewhere>,
    ) -> Self {
        Self {
            raft: raft.clone(),
            pipelines: pipelines.clone(),
            replicas: replicas.clone(),
            elsewhere: elsewhere.clone(),
            state: Mutex::default(),
        }
    }

    /// Returns why the last round has failed.
    pub(super) fn problem(&self) -> Option<String> {
        lock(&self.state).problem.clone()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let warn = |name| {
            format!(
                "this server has no replica of the cluster's pipeline `{name}`, because it has a local pipeline \
                 with the same name, which takes no events now; delete one of them"
            )
        };
        lock(&self.state).namesakes.iter().map(warn).collect()
    }

    /// Whether this server has tried at least once to open the replicas that the list names.
    pub(crate) fn has_tried(&self) -> bool {
        lock(&self.state).has_tried
    }

    /// Whether the cluster may have this pipeline, although this server has no replica of it yet.
    pub(crate) fn may_await_replica(&self, name: &str) -> bool {
        self.is_pending(name) || lock(&self.state).failed.as_ref().is_none_or(|names| names.contains(name))
    }

    pub(super) fn is_pending(&self, name: &str) -> bool {
        lock(&self.state).pending.iter().any(|it| it.name == name)
    }

    /// Has a later round add a configured pipeline to the list.
    pub(crate) fn queue_declaration(&self, definition: Definition) {
        let pending = &mut lock(&self.state).pending;
        pending.retain(|earlier| earlier.name != definition.name);
        pending.push(definition);
    }

    /// Obeys the list, and declares the configured pipelines. A failure of one pipeline holds up no other.
    pub(super) fn run_round(&self) {
        self.replicas.save_all();
        let mut result = self.obey_all().and_then(|()| self.register_site());
        if result.is_ok() || self.raft.list(READ).is_ok() {
            let pending = lock(&self.state).pending.clone();
            for definition in pending {
                match self.declare_configured(&definition) {
                    Ok(true) => lock(&self.state).pending.retain(|it| *it != definition),
                    Ok(false) => {}
                    Err(refusal) => {
                        let text = format!("pipeline `{}`: {}", definition.name, refusal.line());
                        result = result.and(Err(later(text)));
                    }
                }
            }
        }
        let problem = result.err().map(|refusal| refusal.line());
        if self.replicas.ensure_running().is_ok() && self.problem() != problem {
            log(format_args!(
                "cluster: {}",
                problem.as_deref().unwrap_or("the pipeline list is available again")
            ));
            lock(&self.state).problem = problem;
        }
        lock(&self.state).has_tried = true;
    }

    /// Waits until the list has other than `seen` edits, or the pause is over. Returns the number of edits.
    pub(super) fn wait_for_round(&self, seen: Sequence) -> Sequence {
        // After a failure, the next round is the retry.
        let is_idle = self.problem().is_none() && self.pipelines.failures().is_empty();
        let until = Instant::now() + if is_idle { self.replicas.idle_pause() } else { INTERVAL };
        loop {
            let edits = self.raft.wait_for_list(seen, INTERVAL);
            if edits != seen || Instant::now() >= until || self.replicas.ensure_running().is_err() {
                return edits;
            }
        }
    }

    /// Obeys the list for all names, and returns the first error.
    pub(super) fn obey_all(&self) -> Result {
        self.import_deletions()?;
        let list = self.raft.list(READ)?;
        self.elsewhere.set_list(&list);
        let mut result = Ok(());
        let mut failed = BTreeSet::new();
        for name in self.all_names(&list) {
            let listed = list.get(&name);
            if self.has_namesake(&name, listed.is_some()) {
                continue;
            }
            if self.is_behind(&name, &list)
                || self.replicas.has(&name) && self.replicas.status(&name).is_none()
            {
                if let Err(refusal) = self.apply_change(&name) {
                    failed.insert(name);
                    result = result.and(Err(refusal));
                }
            } else if let Some(listing) = listed {
                if self.replicas.leads(&name) {
                    // Stages and inputs ask for this at once, but a pipeline without them needs it for its
                    // retention.
                    drop(self.confirm_definition(&name));
                }
                result = result.and(self.release_if_due(&name, listing));
            }
        }
        lock(&self.state).failed = Some(failed);
        result
    }

    fn all_names(&self, list: &List) -> BTreeSet<String> {
        let mut names = BTreeSet::from_iter(self.replicas.names());
        names.extend(list.iter().map(|(name, _)| name.clone()));
        names.extend(lock(&self.state).namesakes.clone());
        names
    }

    /// Whether a local pipeline has a listed name. It then refuses events, and is otherwise never touched.
    fn has_namesake(&self, name: &str, is_listed: bool) -> bool {
        let is_local = self.replicas.has_local(name);
        let is_namesake = is_local && is_listed;
        if is_namesake {
            lock(&self.state).namesakes.insert(name.to_owned());
        } else {
            lock(&self.state).namesakes.remove(name);
        }
        // A pipeline that is being restored refuses events for a reason of its own.
        if let Some(local) = self.pipelines.get(name).filter(|_| is_local)
            && !local.pipeline.spec().is_replicated()
            && !is_unfinished_restore(local.pipeline.directory())
        {
            let reason =
                "it is local, and the cluster has another pipeline with this name; delete one of them";
            Mirror::new(local.pipeline.stream()).refuse_events(is_listed.then(|| reason.to_owned()));
        }
        is_namesake
    }

    /// Whether the list has a creation, a change or a deletion that this server hasn't applied.
    fn is_behind(&self, name: &str, list: &List) -> bool {
        match self.replicas.listing(name) {
            Some(own) => list.get(name) != Some(&own),
            None => list.get(name).is_some_and(|listing| self.belongs_here(listing)),
        }
    }

    /// Obeys the list for one name, and returns the list as it was read last. The caller holds the change
    /// lock.
    fn obey(&self, name: &str) -> Result<Arc<List>> {
        self.pipelines.assert_changes_locked();
        loop {
            self.replicas.ensure_running()?;
            let list = self.raft.list(READ)?;
            self.elsewhere.set_list(&list);
            let own = self.replicas.listing(name);
            let is_deleted = own.as_ref().is_some_and(|own| list.is_deleted(name, own.id));
            match Step::choose(own, list.get(name), is_deleted, self.raft.was_list_recovered()) {
                Step::Nothing => return Ok(list),
                Step::Run(listing) => {
                    if !self.has_namesake(name, true)
                        && (self.replicas.has(name) || self.belongs_here(listing))
                    {
                        self.replicas.run(name, listing)?;
                    }
                    return Ok(list);
                }
                Step::Remove => self.replicas.remove(name, DELETION)?,
                Step::MoveAside => {
                    self.replicas
                        .move_aside(name, "the cluster lists a different pipeline under this name")?;
                }
                Step::Import(own) if list.get(name).is_none() && self.is_left_at_own_site(name, own.id) => {
                    self.replicas.move_aside(name, "the other site has taken over without this pipeline")?;
                }
                Step::Import(own) => {
                    if self.raft.put_listing(name, &Listing { is_imported: true, ..own }, &list)? {
                        log(format_args!("pipeline `{name}`: imported it into the pipeline list"));
                    }
                }
            }
        }
    }

    /// Releases up to c84ff104 kept the deletions in a file too, which a list that is founded later lacks.
    fn import_deletions(&self) -> Result {
        let path = self.pipelines.directory().join("deleted.json");
        let text = match files::read_sealed(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Vec::new(),
            text => text.map_err(|error| later(format!("cannot read {}: {error}", path.display())))?,
        };
        let list = self.raft.list(READ)?;
        for (name, id) in serde_json::from_slice::<Vec<(String, u64)>>(&text).unwrap_or_default() {
            if !list.is_deleted(&name, id) && !self.raft.was_list_recovered() {
                self.raft.delete_listing(&name, id)?;
            }
        }
        fs::remove_file(&path).map_err(|error| Refusal::cannot_write_to(&path, &error))
    }

    /// Obeys the list for a name that has just changed.
    fn apply_change(&self, name: &str) -> Result {
        let _one_at_a_time = self.pipelines.lock_changes();
        self.obey(name).map(drop)
    }

    /// Obeys the list for another server. A deleted pipeline stops even during a long change of another one,
    /// or it would acknowledge events after its deletion. A later round then removes its files.
    pub(super) fn apply_announced(&self, name: &str) -> Result {
        if let Some(id) = self.replicas.id(name)
            && self.raft.list(READ)?.is_deleted(name, id)
        {
            self.replicas.stop_deleted(name, id)?;
            let deadline = Instant::now() + REMOVAL_PATIENCE;
            while self.pipelines.try_lock_changes().is_none() {
                if Instant::now() >= deadline {
                    let path = self.pipelines.directory().join(name).join(DELETED);
                    let marked = fs::write(&path, "").and_then(|()| files::sync_parent(&path));
                    return ignore_not_found(marked).map_err(|error| Refusal::cannot_write_to(&path, &error));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        self.apply_change(name)
    }

    /// On a pipeline's leader, returns once its log has the listed definition.
    pub(super) fn confirm_change(&self, name: &str) -> Result {
        self.apply_change(name)?;
        self.replicas.wait_until_open(name, |status| status.leader.is_some()).map_err(later)?;
        self.confirm_definition(name)
    }

    /// Applies what this server has missed of a pipeline, before a client's request is checked against it.
    /// `action` completes "cannot …" in the error.
    pub(crate) fn catch_up(&self, name: &str, action: &'static str) -> Result {
        let exists_here = self.pipelines.get(name).is_some() || self.pipelines.failure(name).is_some();
        if exists_here && !self.replicas.has(name) || !self.is_behind(name, &*self.raft.list(action)?) {
            return Ok(());
        }
        self.apply_change(name)?;
        if self.replicas.has(name) {
            // The client's request looks the pipeline up afterwards, and reports a failure to open.
            drop(self.replicas.wait_until_open(name, |_| true));
        }
        Ok(())
    }

    /// Returns the cluster's pipelines, each with its definition if this version can read it, and why some
    /// may be missing or outdated. A backup then finds a current replica of each.
    pub(crate) fn all_pipelines(&self) -> (BTreeMap<String, Option<Definition>>, Vec<String>) {
        let deadline = Instant::now() + LIST_TIMEOUT;
        let mut read = self.raft.list(READ);
        while read.is_err() && Instant::now() < deadline {
            thread::sleep(INTERVAL);
            read = self.raft.list(READ);
        }
        let mut warnings = Vec::new();
        let own = self.raft.name();
        if let Err(error) = &read {
            warnings.push(format!(
                "the cluster may have further pipelines, because `{own}` can't read their list: {error}"
            ));
        }
        let is_behind = |list| self.all_names(list).iter().any(|name| self.is_behind(name, list));
        if let Ok(list) = &read
            && is_behind(list)
            && let Err(refusal) = self.obey_all()
            && is_behind(list)
        {
            warnings.push(format!(
                "pipelines may be missing or have outdated targets, because `{own}` can't catch up with their \
                 list: {}",
                refusal.line()
            ));
        }
        warnings.extend(self.warnings());
        let list = read.unwrap_or_default();
        let with_definition = |name: String| {
            let listing = list.get(&name).cloned().or_else(|| self.replicas.listing(&name))?;
            Some((name, definition_of(&listing.definition).ok()))
        };
        (self.all_names(&list).into_iter().filter_map(with_definition).collect(), warnings)
    }
}
