//! Creating, changing and deleting replicated pipelines.
//!
//! The *list* is the cluster's shared list of pipelines. A `Slot` is one name's place in the list, as it was
//! read. It is vacant, records a deletion, or holds a pipeline's entry (a `Listing`). A *local* pipeline
//! exists on one server only, and isn't in the list. The *change lock* lets one thread of this server at a
//! time create, change or delete a pipeline.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::replication::Status;
use disruptor_cluster::{Error, Listing, Slot};

use super::namesakes::Creator;
use crate::cluster::listing::{definition_of, text_for_list};
use crate::cluster::{Cluster, POLL_INTERVAL, one_line};
use crate::pipeline::Pipeline;
use crate::pipelines::{Created, Hosted, Instance, Original, Refusal, Result};

/// How long to wait for a new pipeline to get a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request waits for the replicas of a new pipeline.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The pipeline that has a name after a declaration.
pub(super) struct Declared {
    pub(super) listing: Listing,
    /// False if the name was taken already.
    is_new: bool,
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::Later(Problem::new(error.to_string()))
    }
}

impl Cluster {
    /// Creates a pipeline on all servers, unless the name is taken, and waits for its leader. A taken name
    /// gives `SameExists` if its pipeline is replicated and has the same definition, and else `OtherExists`.
    pub(crate) fn create(&self, definition: &Definition) -> Result<Created> {
        let name = &definition.name;
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        // Wait before taking the lock, so that concurrent requests wait in parallel.
        self.raft.refresh_list("create the pipeline")?;
        if !self.has_replica(name) && !self.has_local(name) {
            self.ensure_majority_can_run(name, &text_for_list(definition)?)?;
        }
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            if let Some(local) = self.pipelines.get(name) {
                return Ok(Created::OtherExists(local));
            }
            let text = format!("this server has a local pipeline `{name}` that can't be opened");
            return Err(Refusal::Conflict(Problem::new(text).help("choose another name, or delete it")));
        }
        let Declared { listing, is_new } = self.declare(definition, Creator::Operator)?;
        // Unlock before `announce`, which waits for the other servers to act on the change. Two servers that
        // announce to each other would otherwise wait for each other's lock.
        drop(one_at_a_time);
        if is_new {
            self.announce(name);
        }
        let hosted = self.wait_for_leader(name)?;
        Ok(if listing.definition != text_for_list(definition)? {
            Created::OtherExists(hosted)
        } else if is_new {
            Created::New(hosted)
        } else {
            Created::SameExists(hosted)
        })
    }

    /// Adds a pipeline to the cluster's list of pipelines, unless its name is taken. Returns the entry that
    /// has the name afterwards. The caller must hold `lock_changes`.
    pub(super) fn declare(&self, definition: &Definition, creator: Creator) -> Result<Declared> {
        let name = &definition.name;
        let new = Listing::new(&text_for_list(definition)?);
        loop {
            // Read what the list has under `name`. If the list has lost a pipeline of which this server has a
            // replica, this first restores that pipeline's entry.
            let slot = self.reconcile_entry(name)?;
            if let Some(listed) = slot.listing() {
                // `new.id` is random, so an entry with that id can only come from an earlier iteration.
                let was_written_by_this_call = listed.id == new.id;
                return Ok(Declared { listing: listed.clone(), is_new: was_written_by_this_call });
            }
            self.ensure_no_peer_has_data(definition, creator)?;
            self.ensure_no_replica_remains(name, &slot)?;
            // Another server may take the name first. Either way, the next iteration reads the entry.
            self.raft.put_listing(name, &new, &slot)?;
        }
    }

    /// Changes a pipeline's definition on all servers, and waits for its leader.
    ///
    /// - `original` is the version that the caller has edited, if known. The change fails if that version is
    ///   outdated.
    /// - If only this server has the pipeline, it becomes replicated. Its stages then have up to `limit` to
    ///   finish their current event.
    pub(crate) fn change(
        &self,
        definition: &Definition,
        original: Option<&Original>,
        limit: Duration,
    ) -> Result<Arc<Hosted>> {
        let name = &definition.name;
        let text = text_for_list(definition)?;
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        self.raft.refresh_list("change the pipeline")?;
        self.ensure_majority_can_run(name, &text)?;
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            let instance = self.pipelines.get(name).and_then(|local| local.instance);
            let was_recreated = original.is_some_and(|original| original.is_replaced_by(instance));
            if was_recreated {
                return Err(Refusal::Outdated);
            }
            self.convert(name, &text, limit)?;
        } else {
            self.change_listing(name, &text, original)?;
        }
        self.reconcile_entry(name)?;
        drop(one_at_a_time);
        self.complete_change(name)
    }

    /// Makes the other servers act on a change, and waits for the pipeline's leader. The caller must not hold
    /// `lock_changes`.
    pub(in crate::cluster) fn complete_change(&self, name: &str) -> Result<Arc<Hosted>> {
        let confirmed = self.announce(name);
        let hosted = self.wait_for_leader(name)?;
        let Some(leader) = self.other_leader(name) else { return Ok(hosted) };
        // The leader runs the stages, so fail if it doesn't confirm the change.
        if !confirmed.contains(&leader) {
            let text =
                format!("the pipeline has this definition, but its leader `{leader}` may not use it yet");
            return Err(Refusal::Later(
                Problem::new(text).help("retry the request to check whether it does"),
            ));
        }
        Ok(hosted)
    }

    /// Writes the definition `text` to the pipeline's entry in the list. The caller must hold `lock_changes`.
    ///
    /// `original` is the version that the client has edited, if known. If someone else has since recreated
    /// the pipeline, or changed its definition to anything but `text`, this fails with `Outdated`.
    fn change_listing(&self, name: &str, text: &str, original: Option<&Original>) -> Result {
        loop {
            let slot = self.reconcile_entry(name)?;
            let listed = slot.listing().ok_or_else(Refusal::deleted_meanwhile)?;
            let instance = Some(Instance::Replicated(listed.id));
            let was_recreated = original.is_some_and(|original| original.is_replaced_by(instance));
            if was_recreated {
                return Err(Refusal::Outdated);
            }
            if listed.definition == text {
                return Ok(());
            }
            let current = definition_of(listed).ok();
            let was_changed_meanwhile =
                original.is_some_and(|original| current.as_ref() != Some(&original.definition));
            if was_changed_meanwhile {
                return Err(Refusal::Outdated);
            }
            // This stores nothing if the slot has changed since it was read. The loop then checks again.
            let is_stored = self.raft.put_listing(name, &listed.changed_to(text), &slot)?;
            if is_stored {
                return Ok(());
            }
        }
    }

    /// Deletes a pipeline on all servers. Returns false if the pipeline doesn't exist.
    pub(crate) fn delete(&self, name: &str) -> Result<bool> {
        self.raft.refresh_list("delete the pipeline")?;
        let one_at_a_time = self.pipelines.lock_changes();
        // Delete by the id of this server's replica rather than by name, because another server may have
        // created a new pipeline with the same name in the meantime.
        let Some(own) = self.replica_record(name) else { return Ok(false) };
        self.ensure_running()?;
        // `was_recreated` also fails if the list of pipelines doesn't respond. That matters: a deletion that
        // is sent to such a list could take effect later, after the client was told that it failed.
        if self.was_recreated(name, own.listing.id)? {
            // This server's replica is outdated. Don't report success: the client would think that the name
            // is free, although the new pipeline has it.
            self.reconcile_entry(name)?;
            return Err(Refusal::Later(Problem::new("the pipeline has just been recreated")));
        }
        let voters = self.details(name).map(|details| details.voters).unwrap_or_default();
        self.delete_by_id(name, own.listing.id)?;
        drop(one_at_a_time);
        // Voters that miss the announcement could go on committing events, if they are a majority.
        ensure_no_majority_remains(&voters, &self.announce(name))?;
        Ok(true)
    }

    /// Reads the list, and returns whether the pipeline with this id was deleted and another has its name.
    fn was_recreated(&self, name: &str, id: u64) -> Result<bool> {
        let list = self.raft.list(Some(name))?;
        let was_deleted = list.tombstones.contains(&(name.to_owned(), id));
        let listed = list.slots.get(name).and_then(Slot::listing);
        Ok(was_deleted && listed.is_some_and(|listed| listed.id != id))
    }

    /// Waits until a pipeline that was just created or changed is open on this server and has a leader. For
    /// up to `VOTERS_TIMEOUT`, it also waits for voters, so that even the first events reach a majority.
    fn wait_for_leader(&self, name: &str) -> Result<Arc<Hosted>> {
        let wanted_voters = self.wanted_voters();
        // A server may be slow to become a voter. So after this deadline, having a leader is enough.
        let voters_deadline = Instant::now() + VOTERS_TIMEOUT;
        let is_ready = |status: &Status| {
            if status.leader.is_none() {
                return false;
            }
            self.is_available_with(name, wanted_voters) || Instant::now() >= voters_deadline
        };
        self.wait_until_open(name, is_ready).map_err(|reason| {
            let problem = Problem::new(format!("the pipeline has this definition, but {reason}"));
            Refusal::Later(problem.help("retry the request to check whether it is ready"))
        })
    }

    /// Returns how many voters a pipeline should have before a request that creates or changes it succeeds.
    fn wanted_voters(&self) -> usize {
        // Three voters are enough to survive the loss of one server.
        (self.raft.connected_nodes().len() + 1).min(3)
    }

    /// Whether a pipeline is available, and has at least this many voters.
    fn is_available_with(&self, name: &str, voters: usize) -> bool {
        self.details(name).is_some_and(|details| details.is_available && details.voters.len() >= voters)
    }

    /// Waits until a pipeline is open on this server and its status satisfies `check`. Fails after
    /// `LEADER_TIMEOUT`, with a text that says why the pipeline isn't ready.
    pub(super) fn wait_until_open(
        &self,
        name: &str,
        check: impl Fn(&Status) -> bool,
    ) -> Result<Arc<Hosted>, String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let status = self.status(name).unwrap_or_default();
            if let Some(hosted) = self.pipelines.get(name)
                && check(&status)
            {
                return Ok(hosted);
            }
            if Instant::now() >= deadline {
                if let Some(problem) = status.problem {
                    return Err(problem);
                }
                return Err(match self.pipelines.failure(name) {
                    Some(problems) => one_line(&problems),
                    None => "no server leads it yet".to_owned(),
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Fails if the voters of a deleted pipeline that haven't confirmed the deletion could still commit events.
fn ensure_no_majority_remains(voters: &[String], confirmed: &BTreeSet<String>) -> Result {
    let silent: Vec<&str> = voters.iter().map(String::as_str).filter(|it| !confirmed.contains(*it)).collect();
    if silent.len() <= voters.len() / 2 {
        return Ok(());
    }
    let names = silent.join("`, `");
    let text =
        format!("the pipeline is deleted, but `{names}` may still accept its events, and then erase them");
    Err(Refusal::Failed(Problem::new(text).help("check that those servers are down, or no longer list it")))
}
