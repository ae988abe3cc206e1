//! Creating, changing and deleting replicated pipelines.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::membership::State;
use disruptor_cluster::replication::{Details, REPLICATE, Role, Status};
use disruptor_cluster::{Content, Error, Listing, Slot};
use disruptor_engine::Reader;

use super::bootstrap::Creator;
use super::reconcile;
use crate::cluster::disk::{Record, unmark};
use crate::cluster::{Cluster, POLL_INTERVAL, Replica, describe};
use crate::inputs::share_positions;
use crate::pipeline::{Pipeline, write_definition};
use crate::pipelines::{Created, Hosted, Refusal};
use crate::util::lock;

/// How long to wait for a new pipeline to get a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let problem = Problem::new(error.to_string());
        // Every error except `NoRoom` counts as temporary, including a rejected NATS login. The request
        // itself is valid, and will succeed once the operator has fixed the login.
        if matches!(error, Error::NoRoom { .. }) { Self::NoRoom(problem) } else { Self::Later(problem) }
    }
}

/// How long a request waits for the replicas of a new pipeline.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Creates a pipeline on all servers.
    pub(crate) fn create(&self, definition: &Definition) -> Result<Created, Refusal> {
        let name = &definition.name;
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        // Wait before taking the lock, so that concurrent requests wait in parallel.
        self.backend().wait_for_connection("create the pipeline")?;
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            let problem =
                Problem::new(format!("this server has a local pipeline `{name}` that can't be opened"));
            let refusal = Refusal::Conflict(problem.help("choose another name, or delete it"));
            return self.pipelines.get(name).map(Created::Other).ok_or(refusal);
        }
        let (listing, is_new) = self.declare(definition, Creator::Operator)?;
        drop(one_at_a_time);
        if is_new {
            self.announce(name);
        }
        let hosted = self.wait_for_leader(name)?;
        Ok(match listing.definition == stored(definition)? {
            true if is_new => Created::New(hosted),
            true => Created::Known(hosted),
            false => Created::Other(hosted),
        })
    }

    /// Declares a pipeline unless the name is taken. Returns the pipeline that now has the name, and whether
    /// it is new. The caller holds the change lock.
    pub(in crate::cluster) fn declare(
        &self,
        definition: &Definition,
        creator: Creator,
    ) -> Result<(Listing, bool), Refusal> {
        let (name, new) = (&definition.name, self.new_listing(&stored(definition)?));
        loop {
            // Reconcile the name first. If this server has a replica whose entry is missing from the list, that
            // restores the entry.
            let slot = self.settle(name)?;
            if let Some(known) = slot.listing() {
                return Ok((known.clone(), known.id == new.id));
            }
            self.ensure_bootstrapped(definition, creator)?;
            self.ensure_unused(name, &slot)?;
            // Create the log first, so that nothing is declared if NATS has no room for the log.
            let created = self.backend().create_log(name, new.id);
            let declared = created.and_then(|()| self.backend().put_listing(name, &new, &slot));
            if !matches!(declared, Ok(true)) {
                lock(&self.state).unused_logs.insert((name.clone(), new.id));
            }
            declared?;
        }
    }

    fn new_listing(&self, definition: &str) -> Listing {
        let mut listing = Listing::new(definition);
        listing.fingerprints.clone_from(&self.fingerprints);
        listing
    }

    /// Rejects the name if another server still has a replica with that name. That server is about to restore
    /// the missing list entry.
    fn ensure_unused(&self, name: &str, slot: &Slot) -> Result<(), Refusal> {
        let members = self.membership.members();
        let other = members.iter().find(|it| it.is_active() && it.pipeline(name).is_some());
        let holder = match other.filter(|_| slot.content == Content::Vacant) {
            _ if self.has(name) => self.node(),
            Some(member) => &member.name,
            None => return Ok(()),
        };
        let text =
            format!("`{holder}` has a pipeline `{name}` that is currently missing from the pipeline list");
        let help = "retry once that server has restored the list entry; if the server runs an earlier \
                    release, upgrade it first";
        Err(Refusal::Later(Problem::new(text).help(help)))
    }

    /// Changes a pipeline's definition on all servers, if the list still has the `original` or that is `None`. If
    /// the pipeline is local, its stages have up to `limit` to finish their current event.
    pub(crate) fn change(
        &self,
        definition: &Definition,
        original: Option<&Definition>,
        limit: Duration,
    ) -> Result<Arc<Hosted>, Refusal> {
        let (name, text) = (&definition.name, stored(definition)?);
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        self.backend().wait_for_connection("change the pipeline")?;
        let one_at_a_time = self.pipelines.lock_changes();
        if self.has_local(name) {
            self.convert(name, &text, limit)?;
        } else {
            loop {
                let slot = self.settle(name)?;
                let known = slot.listing().ok_or_else(Refusal::deleted_meanwhile)?;
                if known.definition == text {
                    break;
                }
                // The list takes the change only if the slot is as it was read, so this check holds at the commit.
                if original
                    .is_some_and(|original| reconcile::definition(known).ok().as_ref() != Some(original))
                {
                    return Err(Refusal::Outdated);
                }
                if self.backend().put_listing(name, &known.changed_to(&text), &slot)? {
                    break;
                }
            }
        }
        self.settle(name)?;
        drop(one_at_a_time);
        self.announce(name);
        self.wait_for_leader(name)
    }

    /// Converts a local pipeline to a replicated pipeline, keeping its events. If the conversion fails, the
    /// pipeline stays local. If even that can't be stored, a later round finishes the conversion.
    fn convert(&self, name: &str, text: &str, limit: Duration) -> Result<(), Refusal> {
        let slot = self.settle(name)?;
        let taken = || {
            let help = if self.has_service(name) {
                "to continue from this server's data, stop all servers, and empty the other servers' data \
                 directories, and remove `cluster.raft` from this server's, or empty the NATS stores; to join \
                 the cluster instead, empty this server's data directory"
            } else {
                "delete that pipeline through a server that has it, and retry"
            };
            let problem = Problem::new(format!("the cluster already has a replicated pipeline `{name}`"));
            Refusal::Conflict(problem.help(help))
        };
        if slot.listing().is_some() {
            return Err(taken());
        }
        self.ensure_unused(name, &slot)?;
        let local = self.pipelines.get(name).ok_or_else(|| self.not_open(name))?;
        let (old, mut listing) = (local.pipeline.spec().clone(), self.new_listing(text));
        listing.has_events = local.pipeline.stream().committed() > 0;
        let give_up = |refusal| {
            lock(&self.state).unused_logs.insert((name.to_owned(), listing.id));
            refusal
        };
        self.backend().create_log(name, listing.id).map_err(Refusal::from).map_err(give_up)?;
        self.pipelines.stop_local(&local, limit).map_err(give_up)?;
        let directory = self.pipelines.directory().join(name);
        // The next leader may be another server, and only notes are replicated.
        let shared = share_positions(&directory, &old, local.pipeline.stream());
        local.pipeline.stream().clone().close();
        let local_end = local.pipeline.stream().committed();
        drop(local);
        let led =
            shared.map_err(|error| failed(&directory, &error)).and_then(|()| self.lead_alone(name, &listing));
        let refusal = match led {
            // If the list didn't respond, the pipeline may have been declared anyway, so the conversion can't be
            // rolled back. The next round completes the conversion.
            Ok(()) if self.backend().put_listing(name, &listing, &slot)? => return Ok(()),
            Ok(()) => taken(),
            Err(refusal) => refusal,
        };
        let reported_end = self.status(name).map_or(0, |status| status.next);
        let replica = self.pipelines.get(name).map(|hosted| hosted.pipeline.stream().clone());
        self.halt(name, Duration::ZERO)?;
        let end = replica.map_or(0, |stream| stream.committed()).max(reported_end);
        // While it led alone, it may have acknowledged events that only Raft's log has, because the disk is full.
        if end > local_end && Reader::open(self.pipelines.stream_directory(name), end).is_err() {
            let problem =
                Problem::new("the conversion has failed, and can't be undone while the journal lacks events");
            return Err(Refusal::Later(problem.help("free some disk space; the server then tries again")));
        }
        // The definition comes first. Without the record, a replicated definition would be nobody's to open.
        if let Err(error) = write_definition(&directory, &old).and_then(|()| unmark(&directory))
            && self.has(name)
        {
            return Err(failed(&directory, &error));
        }
        self.forget(name);
        // An error needs no handling here: `reopen_local` records it, and clients see it when they use the
        // pipeline.
        if let Ok(local) = self.pipelines.reopen_local(&old) {
            // Remove this consumer, or retention would wait for it. The consumer doesn't exist if replication
            // never started.
            let _ = local.pipeline.stream().remove_consumer(REPLICATE);
        }
        Err(give_up(refusal))
    }

    /// Returns why a local pipeline that isn't open can't be converted.
    pub(in crate::cluster) fn not_open(&self, name: &str) -> Refusal {
        match self.pipelines.failure(name) {
            Some(problems) => Refusal::Later(Problem::new(format!("it isn't open: {}", describe(&problems)))),
            None => Refusal::deleted_meanwhile(),
        }
    }

    /// Turns the events of a closed local pipeline into the history of a replicated pipeline that isn't
    /// declared yet.
    fn lead_alone(&self, name: &str, listing: &Listing) -> Result<(), Refusal> {
        let directory = self.pipelines.directory().join(name);
        let record = Record { is_converting: true, ..Record::new(listing.clone()) };
        // First remove any replica markers, because an earlier release may have left another pipeline's id in
        // this directory. Then write the record, so that the conversion resumes if the server crashes.
        unmark(&directory).map_err(|error| failed(&directory, &error))?;
        // A write that fails may leave the record, so the replica is known first.
        lock(&self.replicas).insert(name.to_owned(), Replica::new(record.clone()));
        record.write(&directory).map_err(|error| failed(&directory, &error))?;
        self.follow(name, record)?;
        let led = self.wait_for(name, |status| status.role == Role::Leader);
        led.map(drop).map_err(|reason| Refusal::Later(Problem::new(format!("it stays local: {reason}"))))
    }

    /// Deletes a pipeline on all servers. Returns false if the pipeline doesn't exist.
    pub(crate) fn delete(&self, name: &str) -> Result<bool, Refusal> {
        self.backend().wait_for_connection("delete the pipeline")?;
        let one_at_a_time = self.pipelines.lock_changes();
        // Delete by the id of this server's replica rather than by name, because another server may have
        // created a new pipeline with the same name in the meantime.
        let Some(own) = self.record(name) else { return Ok(false) };
        // Check with a read that the list responds. A deletion that is sent to an unresponsive list could take
        // effect later, after the client was told that it failed.
        self.ensure_running()?;
        self.backend().list(Some(name))?;
        self.erase(name, own.listing.id)?;
        drop(one_at_a_time);
        self.announce(name);
        Ok(true)
    }

    fn wait_for_leader(&self, name: &str) -> Result<Arc<Hosted>, Refusal> {
        // Also wait until enough replicas are voters, so that even the first events are replicated to a
        // majority. Stop waiting for them after `VOTERS_TIMEOUT`, because a server may be slow.
        let alive = self.membership.members().iter().filter(|it| it.state == State::Alive).count();
        let deadline = Instant::now() + VOTERS_TIMEOUT;
        let is_ready = |status: &Status| {
            let has_voters = |it: Details| it.is_available && it.voters.len() >= alive.min(3);
            status.leader.is_some()
                && (self.details(name).is_some_and(has_voters) || Instant::now() >= deadline)
        };
        self.wait_for(name, is_ready).map_err(|reason| {
            let problem = Problem::new(format!("the pipeline has this definition, but {reason}"));
            Refusal::Later(problem.help("retry the request to check whether it is ready"))
        })
    }

    /// Waits until a pipeline is open on this server and its status satisfies `check`. The error says what is
    /// missing.
    fn wait_for(&self, name: &str, check: impl Fn(&Status) -> bool) -> Result<Arc<Hosted>, String> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let status = self.status(name).unwrap_or_default();
            if let Some(hosted) = self.pipelines.get(name).filter(|_| check(&status)) {
                return Ok(hosted);
            }
            if Instant::now() >= deadline {
                let failure = || self.pipelines.failure(name).map(|problems| describe(&problems));
                return Err(status.problem.or_else(failure).unwrap_or("no server leads it yet".to_owned()));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

pub(in crate::cluster) fn stored(definition: &Definition) -> Result<String, Refusal> {
    crate::stages::to_stored(definition).map_err(|error| vec![Problem::new(error.to_string())].into())
}

pub(in crate::cluster) fn failed(directory: &std::path::Path, error: &std::io::Error) -> Refusal {
    Refusal::Failed(Problem::new(format!("cannot write to {}: {error}", directory.display())))
}
