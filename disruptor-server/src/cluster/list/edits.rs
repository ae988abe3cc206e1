//! Creates, changes, converts and deletes replicated pipelines.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem, build};
use disruptor_cluster::replication::Status;
use disruptor_cluster::{List, Listing};
use serde::{Deserialize, Serialize};

use super::{DELETION, ListClient, READ, later};
use crate::cluster::placement::servers_of_new;
use crate::cluster::record::{Record, definition_of, is_local, remove_replication_files};
use crate::cluster::replicas::HANDOVER_TIMEOUT;
use crate::cluster::requests::Request;
use crate::cluster::service::remove_progress_notes;
use crate::cluster::{log_stays_local, one_line};
use crate::inputs::copy_positions_to_notes;
use crate::pipeline::{Pipeline, restore_mark, targets};
use crate::pipelines::{Created, Hosted, Instance, Original, Refusal, Replicated, Result};
use crate::stages::check_together;

/// How long a request waits for the voters of a new pipeline.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(2);

const OBJECTION_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const HOLDING_TIMEOUT: Duration = Duration::from_secs(3);
const OBEY_TIMEOUT: Duration = Duration::from_secs(5);

/// What a server stores under a pipeline's name.
#[derive(Serialize, Deserialize)]
pub(in crate::cluster) enum Holding {
    Nothing,
    Local,
    Replica(u64),
}

/// Who wants a pipeline. An operator needs no response from a server that is down, but the configuration
/// does.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Creator {
    Configuration,
    Operator,
}

impl Replicated for ListClient {
    fn has_replica(&self, name: &str) -> bool {
        self.replicas.has(name)
    }

    fn has_local(&self, name: &str) -> bool {
        self.replicas.has_local(name)
    }

    fn replica_definition(&self, name: &str) -> Option<Definition> {
        definition_of(&self.replicas.listing(name)?.definition).ok()
    }

    fn create(&self, definition: &Definition) -> Result<Created> {
        let name = &definition.name;
        let text = self.validate(definition)?;
        // Wait for the other servers before taking the lock, so that concurrent requests wait in parallel.
        self.raft.list("create the pipeline")?;
        if !self.replicas.has(name) && !self.has_local(name) {
            self.ensure_majority_can_run(name, &text)?;
        }
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            let text = format!("this server has a local pipeline `{name}` that can't be opened");
            let problem = Problem::new(text).help("choose another name, or delete it");
            return self.pipelines.get(name).map(Created::OtherExists).ok_or(Refusal::Conflict(problem));
        }
        let new = Listing::new(text);
        let listed = self.declare(definition, &new, Creator::Operator)?;
        drop(one_at_a_time);
        if listed.id == new.id {
            self.announce(name);
        }
        let hosted = self.wait_for_leader(name)?;
        Ok(if listed.definition != new.definition {
            Created::OtherExists(hosted)
        } else if listed.id == new.id {
            Created::New(hosted)
        } else {
            Created::SameExists(hosted)
        })
    }

    fn change(
        &self,
        definition: &Definition,
        original: Option<&Original>,
        limit: Duration,
    ) -> Result<Arc<Hosted>> {
        let name = &definition.name;
        let text = self.validate(definition)?;
        self.raft.list("change the pipeline")?;
        self.ensure_majority_can_run(name, &text)?;
        let was_recreated = |instance| original.is_some_and(|it| it.is_replaced_by(instance));
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            if was_recreated(self.pipelines.get(name).and_then(|local| local.instance)) {
                return Err(Refusal::Outdated);
            }
            self.convert(name, text, limit)?;
        } else {
            loop {
                let list = self.obey(name)?;
                let listed = list.get(name).ok_or_else(Refusal::deleted_meanwhile)?;
                let was_edited = original.is_some_and(|it| {
                    definition_of(&listed.definition).ok().as_ref() != Some(&it.definition)
                });
                if was_recreated(Some(Instance::Replicated(listed.id)))
                    || was_edited && listed.definition != text
                {
                    return Err(Refusal::Outdated);
                }
                let changed = Listing {
                    definition: text.clone(),
                    version: listed.version + 1,
                    // Only a command moves replicas.
                    servers: definition.replicas.map_or_default(|_| listed.servers.clone()),
                    ..*listed
                };
                if listed.definition == text || self.raft.put_listing(name, &changed, &list)? {
                    break;
                }
            }
            self.obey(name)?;
        }
        drop(one_at_a_time);
        self.complete_change(name)
    }

    fn check_restore(&self, definition: &Definition) -> Result {
        let text = self.validate(definition)?;
        let list = self.list_without(&definition.name)?;
        self.ensure_majority_can_run(&definition.name, &text)?;
        match self.ensure_no_peer_has(definition, Creator::Operator, &list) {
            // A client takes a `Conflict` to mean that the cluster has the pipeline, and skips the restore.
            Err(Refusal::Conflict(problem)) => Err(Refusal::Wrong(vec![problem])),
            other => other,
        }
    }

    fn replicate_restored(&self, definition: &Definition) -> Result {
        // No stage has started yet, so there is none to wait for.
        self.convert(&definition.name, self.validate(definition)?, Duration::ZERO)
    }

    fn complete_change(&self, name: &str) -> Result<Arc<Hosted>> {
        self.announce(name);
        let hosted = self.wait_for_leader(name)?;
        let confirmed = match self.replicas.other_leader(name) {
            None => self.confirm_change(name).map_err(|it| it.line()),
            Some(leader) => {
                let response = Request::Confirm(name).ask(&self.raft, &leader, OBEY_TIMEOUT);
                response.map_err(|reason| format!("`{leader}` {reason}")).flatten()
            }
        };
        confirmed.map(|()| hosted).map_err(|reason| {
            let text =
                format!("the pipeline has this definition, but its leader may not use it yet: {reason}");
            Refusal::Later(Problem::new(text).help("retry the request to check whether it does"))
        })
    }

    fn delete(&self, name: &str) -> Result<bool> {
        self.raft.list("delete the pipeline")?;
        let one_at_a_time = self.pipelines.lock_changes();
        let Some(id) = self.replicas.id(name) else { return Ok(false) };
        self.replicas.ensure_running()?;
        // A deletion that is sent to a silent list could take effect after the client was told of its
        // failure.
        let list = self.raft.list(READ)?;
        if list.is_deleted(name, id) && list.get(name).is_some() {
            self.obey(name)?;
            return Err(later("the pipeline has just been recreated"));
        }
        let voters = self.replicas.details(name).map_or(0, |it| it.voters.len());
        let mut silent = self.replicas.other_voters(name);
        self.raft.delete_listing(name, id)?;
        self.replicas.remove(name, DELETION)?;
        drop(one_at_a_time);
        let obeyed = self.announce(name);
        silent.retain(|voter| obeyed.get(voter).is_none_or(Result::is_err));
        if silent.len() <= voters / 2 {
            return Ok(true);
        }
        let names = silent.join("`, `");
        let text = format!(
            "the pipeline is deleted, but `{names}` may still accept its events, and then erase them"
        );
        Err(Refusal::Failed(
            Problem::new(text).help("check that those servers are down, or no longer list it"),
        ))
    }
}

impl ListClient {
    /// Returns the text that the list stores: JSON, with the secrets unmasked.
    fn validate(&self, definition: &Definition) -> Result<String> {
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        // A cycle of routes can lead through pipelines that this server doesn't have.
        if !targets(definition).is_empty() && !self.elsewhere.names().is_empty() {
            let list = self.elsewhere.list();
            let others = list.iter().filter(|(name, _)| **name != definition.name);
            let mut all = vec![definition.clone()];
            all.extend(others.filter_map(|(_, listing)| definition_of(&listing.definition).ok()));
            if let Some((_, problem)) = check_together(&all).into_iter().find(|(index, _)| *index == 0) {
                // The problem's own text names pipelines that the caller's token may not cover.
                let text = "the pipelines would form a cycle".to_owned();
                return Err(vec![build!(Problem { text, ..problem })].into());
            }
        }
        crate::stages::to_stored(definition).map_err(|error| vec![Problem::new(error.to_string())].into())
    }

    /// Returns another server that should get the request to create this pipeline, because it has a replica,
    /// or will get one.
    pub(crate) fn creator(&self, definition: &Definition) -> Result<Option<String>> {
        let name = &definition.name;
        let list = self.raft.list("create the pipeline")?;
        self.elsewhere.set_list(&list);
        if list.get(name).is_some() {
            return Ok(self.elsewhere.holder(name).filter(|_| self.elsewhere.has(name)));
        }
        let servers = servers_of_new(&self.raft, &list, definition.replicas, None);
        Ok(servers.first().filter(|_| !servers.contains(self.raft.name()) && !self.has_local(name)).cloned())
    }

    /// Deletes a pipeline of which no server with a replica is left.
    pub(crate) fn delete_orphan(&self, name: &str) -> Result<bool> {
        let list = self.raft.list("delete the pipeline")?;
        let voters = self.raft.list_details().map_or_default(|it| it.voters);
        let is_orphan = |it: &&Listing| !voters.is_empty() && !voters.iter().any(|server| it.is_on(server));
        let Some(listing) = list.get(name).filter(is_orphan) else { return Ok(false) };
        self.raft.delete_listing(name, listing.id)?;
        self.apply_change(name)?;
        self.announce(name);
        Ok(true)
    }

    /// Adds `new` to the list, unless its name is taken, and returns the listing that has the name
    /// afterwards.
    fn declare(&self, definition: &Definition, new: &Listing, creator: Creator) -> Result<Listing> {
        let name = &definition.name;
        loop {
            let list = self.obey(name)?;
            self.check_partitions(name, &list)?;
            if let Some(listed) = list.get(name) {
                return Ok(listed.clone());
            }
            let checked = self.ensure_no_peer_has(definition, creator, &list);
            // The peer may just have created the pipeline.
            if checked.is_ok() || self.raft.list(READ)?.get(name).is_none() {
                checked?;
                // An operator's request needs a replica here for its response.
                let holder = (creator == Creator::Operator).then(|| self.raft.name());
                let servers = servers_of_new(&self.raft, &list, definition.replicas, holder);
                self.raft.put_listing(name, &Listing { servers, ..new.clone() }, &list)?;
            }
        }
    }

    /// The first partition's listing decides how many there are, so no other is listed before it.
    fn check_partitions(&self, name: &str, list: &List) -> Result {
        let Some(host) = self.pipelines.services().get(name) else { return Ok(()) };
        let listed = |name: &str| definition_of(&list.get(name)?.definition).ok();
        host.check_partitions(listed).map_err(|problem| Refusal::Wrong(vec![problem]))?;
        match self.pipelines.services().partitions(&host.service) {
            Some([first, ..]) if first.name != name && list.get(&first.name).is_none() => {
                Err(later(format!("it waits for `{}`", first.name)))
            }
            _ => Ok(()),
        }
    }

    /// Adds a pipeline of the configuration to the list, and applies its edit. Returns false if the edit
    /// waits.
    pub(super) fn declare_configured(&self, definition: &Definition) -> Result<bool> {
        let name = &definition.name;
        let one_at_a_time = self.pipelines.lock_changes();
        if !self.has_local(name) {
            self.declare(definition, &Listing::new(self.validate(definition)?), Creator::Configuration)?;
            drop(one_at_a_time);
        } else if definition.service.is_none() {
            drop(one_at_a_time);
            log_stays_local(name);
        } else {
            // If the log stayed local, the other servers would start a second instance with an empty state.
            let mut replicated = self.open_local(name)?.pipeline.spec().clone();
            replicated.consistency = definition.consistency;
            drop(one_at_a_time);
            self.change(&replicated, None, HANDOVER_TIMEOUT)?;
        }
        let problems = match self.pipelines.apply_configured(definition) {
            // The cluster works, so this isn't the round's problem.
            Err(Refusal::Conflict(problem)) => vec![problem],
            applied => applied.map(|()| Vec::new())?,
        };
        let is_done = problems.is_empty();
        self.pipelines.report_entry(name, problems);
        Ok(is_done)
    }

    /// Makes a local pipeline a replica, and imports it. Its stages have `limit` to stop. The caller holds
    /// the change lock.
    ///
    /// The record is the point of no return: after a crash, a replica that the list lacks is imported like
    /// any other. The other servers wait for an imported pipeline's data, and so this one founds its group.
    fn convert(&self, name: &str, text: String, limit: Duration) -> Result {
        if self.raft.is_remote_standby() {
            let problem = Problem::new("this server is a remote standby, so no pipeline can begin here");
            return Err(Refusal::Wrong(vec![problem.help("send the request to a server of the other site")]));
        }
        let list = self.list_without(name)?;
        let directory = self.pipelines.directory().join(name);
        let cannot_write = |error| Refusal::cannot_write_to(&directory, &error);
        let local = self.open_local(name)?;
        let definition = local.pipeline.spec().clone();
        self.pipelines.stop_local(&local, limit)?;
        let stream = local.pipeline.stream().clone();
        // The next leader needs the inputs' positions, and must not find old ones of the outputs' stages.
        let prepared = copy_positions_to_notes(&directory, &definition, &stream)
            .and_then(|()| remove_progress_notes(&stream).map_err(io::Error::other));
        stream.close();
        drop(local);
        // Release 63fbeac may have left the files of another pipeline's replica.
        if let Err(error) = prepared.and_then(|()| remove_replication_files(&directory)) {
            drop(self.pipelines.reopen_local(&definition));
            return Err(cannot_write(error));
        }
        let replicas = definition_of(&text).ok().and_then(|it| it.replicas);
        let servers = servers_of_new(&self.raft, &list, replicas, Some(self.raft.name()));
        let record = Record::new(Listing { is_imported: true, servers, ..Listing::new(text) });
        self.replicas.add(name, record.clone());
        let refusal = match record.write(&directory) {
            Err(error) => Some(cannot_write(error)),
            // After an error, the list may have the pipeline anyway.
            Ok(()) => matches!(self.raft.put_listing(name, &record.listing, &list), Ok(false))
                .then(|| self.name_taken(name)),
        };
        if let Some(refusal) = refusal
            && remove_replication_files(&directory).is_ok()
        {
            self.replicas.forget(name);
            drop(self.pipelines.reopen_local(&definition));
            return Err(refusal);
        }
        self.replicas.run(name, &record.listing)?;
        self.obey(name)?;
        restore_mark::remove(&directory);
        Ok(())
    }

    fn open_local(&self, name: &str) -> Result<Arc<Hosted>> {
        self.pipelines.get(name).ok_or_else(|| match self.pipelines.failure(name) {
            Some(problems) => later(format!("it isn't open: {}", one_line(&problems))),
            None => Refusal::deleted_meanwhile(),
        })
    }

    /// Reads the list, and fails if it has this name.
    fn list_without(&self, name: &str) -> Result<Arc<List>> {
        let list = self.obey(name)?;
        if list.get(name).is_some() { Err(self.name_taken(name)) } else { Ok(list) }
    }

    fn name_taken(&self, name: &str) -> Refusal {
        let help = if self.pipelines.services().get(name).is_some() {
            "to join the cluster, empty this server's data directory; or, to drop all calls that the cluster has \
             answered and continue from this server's data, stop all servers, and empty the other servers' \
             data directories, and remove `cluster.raft` from this server's"
        } else {
            "delete that pipeline through a server that has it, and retry"
        };
        Refusal::Conflict(
            Problem::new(format!("the cluster already has a replicated pipeline `{name}`")).help(help),
        )
    }

    pub(in crate::cluster) fn holding(&self, name: &str) -> Holding {
        // The name becomes a path. A conversion adds the replica before the directory stops looking local,
        // and if it fails, forgets the replica only afterwards. So look at the directory before and after.
        let is_local = || !name.contains(['/', '.']) && is_local(&self.pipelines.directory().join(name));
        let was_local = is_local();
        match self.replicas.id(name) {
            Some(id) => Holding::Replica(id),
            None if was_local || is_local() => Holding::Local,
            None => Holding::Nothing,
        }
    }

    /// Fails if another server may have events under a name that `list` lacks.
    fn ensure_no_peer_has(&self, definition: &Definition, creator: Creator, list: &List) -> Result {
        let name = &definition.name;
        let mut peers = BTreeSet::from_iter(self.raft.connected_nodes());
        if creator == Creator::Configuration {
            let voters = self.raft.list_details().map(|it| it.voters).filter(|it| !it.is_empty());
            peers.extend(voters.ok_or_else(|| later("this server is still joining the cluster"))?);
        }
        peers.remove(self.raft.name());
        for peer in peers {
            return Err(match Request::Holding(name).ask(&self.raft, &peer, HOLDING_TIMEOUT) {
                Ok(Holding::Nothing) => continue,
                Ok(Holding::Replica(id)) if list.is_deleted(name, id) => continue,
                Ok(Holding::Local) if definition.service.is_none() => {
                    let help = format!("run `disruptor cluster replicate {name}` against that server, or delete it there");
                    Refusal::Conflict(Problem::new(format!("`{peer}` has a local pipeline `{name}`")).help(help))
                }
                Ok(_) => later(format!("`{peer}` has the data of `{name}`, and is about to replicate it")),
                Err(_) if creator == Creator::Operator && !self.raft.is_connected(&peer) => continue,
                Err(_) => Refusal::Later(
                    Problem::new(format!("`{peer}` doesn't respond, and may have this pipeline's data")).help(
                        "start that server; if it is down and has none, create the pipeline with `disruptor \
                         pipeline apply`",
                    ),
                ),
            });
        }
        Ok(())
    }

    /// Returns why this server can't run a definition that is about to be listed.
    pub(in crate::cluster) fn objection(&self, text: &str) -> Option<String> {
        // A leader first finishes the last change, because this one may add a removed stage again.
        if let Ok(definition) = definition_of(text)
            && self.replicas.leads(&definition.name)
        {
            drop(self.confirm_definition(&definition.name));
        }
        self.replicas.objection(text)
    }

    /// Servers can differ in what they allow, and in their custom stages. Silence is no objection, so that
    /// edits work while a server is down.
    fn ensure_majority_can_run(&self, name: &str, text: &str) -> Result {
        let mut responses: BTreeMap<_, Option<String>> =
            Request::Objection(text).ask_all(&self.raft, OBJECTION_TIMEOUT);
        responses.insert(self.raft.name().to_owned(), self.objection(text));
        let voters =
            self.replicas.details(name).map_or_else(|| responses.keys().cloned().collect(), |it| it.voters);
        responses.retain(|server, _| voters.contains(server));
        let object = |(server, reason): (_, &Option<_>)| {
            Some(Problem::new(format!("`{server}` can't run this definition: {}", reason.as_ref()?)))
        };
        let objections: Vec<_> = responses.iter().filter_map(object).collect();
        if objections.is_empty() || responses.len() - objections.len() > voters.len() / 2 {
            return Ok(());
        }
        Err(Refusal::Wrong(objections))
    }

    /// Has the connected servers obey the list at once, and returns their responses. The caller must not hold
    /// the change lock, or two servers that announce at the same time would wait for each other.
    fn announce(&self, name: &str) -> BTreeMap<String, Result<(), String>> {
        Request::Obey(name).ask_all(&self.raft, OBEY_TIMEOUT)
    }

    /// Waits until a new or changed pipeline has a leader. For a while, it also waits for three voters, so
    /// that even the first events survive the loss of a server.
    fn wait_for_leader(&self, name: &str) -> Result<Arc<Hosted>> {
        let wanted = (self.raft.connected_nodes().len() + 1).min(3);
        let deadline = Instant::now() + VOTERS_TIMEOUT;
        let has_voters =
            || self.replicas.details(name).is_some_and(|it| it.is_available && it.voters.len() >= wanted);
        let is_ready =
            |status: &Status| status.leader.is_some() && (has_voters() || Instant::now() >= deadline);
        self.replicas.wait_until_open(name, is_ready).map_err(|reason| {
            let problem = Problem::new(format!("the pipeline has this definition, but {reason}"));
            Refusal::Later(problem.help("retry the request to check whether it is ready"))
        })
    }
}
