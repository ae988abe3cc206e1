//! Converts a local pipeline to a replicated pipeline, keeping its events.
//!
//! If the list named the pipeline first, another server could lead it with an empty history. So this server
//! first leads alone, and only then writes the entry. Its record says `is_converting` in between, so that
//! reconciliation finishes the conversion after a crash.
//!
//! *The list* is the cluster's shared list of pipelines, and a *slot* is what it holds under one name. A
//! *record* is this server's copy of a pipeline's entry, on disk. In each *round* of reconciliation, this
//! server makes its replicas match the list.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::replication::Role;
use disruptor_cluster::{Listing, Slot};
use disruptor_engine::{Reader, Sequence, Stream};

use super::namesakes::Creator;
use crate::cluster::disk::{Record, remove_replication_files};
use crate::cluster::listing::text_for_list;
use crate::cluster::service::{forget_origin, remove_progress_notes};
use crate::cluster::{Cluster, Replica, one_line};
use crate::inputs::copy_positions_to_notes;
use crate::pipeline::{Pipeline, read_definition, replace_definition};
use crate::pipelines::{Hosted, Refusal, Result};
use crate::services::{is_log, outputs_name};
use crate::util::lock;

impl Cluster {
    /// Checks that the pipeline in `definition` can be restored from a backup, and replicated. Fails if
    /// another server may already have events under its name. The caller holds the change lock.
    pub(in crate::cluster) fn check_restore(&self, definition: &Definition) -> Result {
        Pipeline::validate(definition, &self.pipelines.kinds())?;
        self.unused_slot(&definition.name)?;
        self.ensure_majority_can_run(&definition.name, &text_for_list(definition)?)?;
        match self.ensure_no_peer_has_data(definition, Creator::Operator) {
            // A client may take a `Conflict` to mean that the cluster has the pipeline, and skip the restore.
            // But the cluster's list doesn't have the pipeline, so report another kind of refusal.
            Err(Refusal::Conflict(problem)) => Err(Refusal::Wrong(vec![problem])),
            other => other,
        }
    }

    /// Converts a restored pipeline, which is open as a local one. The caller holds the change lock.
    pub(in crate::cluster) fn replicate_restored(&self, definition: &Definition) -> Result {
        // No stage has started yet, so there is none to wait for.
        let stop_limit = Duration::ZERO;
        self.convert(&definition.name, &text_for_list(definition)?, stop_limit)?;
        self.reconcile_entry(&definition.name).map(drop)
    }

    /// Converts a local pipeline to a replicated pipeline, keeping its events. `text` is the new definition
    /// for the cluster's list of pipelines, and `limit` is how long the stages may take to stop.
    ///
    /// A conversion that fails is undone, so the pipeline stays local. If undoing fails too, or the list
    /// doesn't respond, `reconcile` finishes the conversion later instead.
    pub(super) fn convert(&self, name: &str, text: &str, limit: Duration) -> Result {
        let slot = self.unused_slot(name)?;
        let local = self.pipelines.get(name).ok_or_else(|| self.not_open(name))?;
        let local_spec = local.pipeline.spec().clone();
        let mut listing = Listing::new(text);
        listing.has_events = local.pipeline.stream().committed() > 0;
        self.pipelines.stop_local(&local, limit)?;
        let prepared = self.prepare_notes(name, &local_spec, local.pipeline.stream());
        // Close the stream before checking `prepared`, because `undo_conversion` needs a closed stream too.
        let local_end = close_stream(local);

        let undo_and_refuse = |refusal: Refusal| -> Result {
            self.undo_conversion(name, listing.id, &local_spec, local_end)?;
            Err(refusal)
        };
        if let Err(refusal) = prepared {
            return undo_and_refuse(refusal);
        }
        if let Err(refusal) = self.lead_alone(name, &listing) {
            return undo_and_refuse(refusal);
        }
        // Add the pipeline to the list. `is_listed` is false if the name's entry has changed since `slot` was
        // read. After an error, the list may have added the pipeline anyway. So the conversion isn't undone
        // then, and `reconcile` finishes it later.
        let is_listed = self.raft.put_listing(name, &listing, &slot)?;
        if is_listed { Ok(()) } else { undo_and_refuse(self.name_taken(name)) }
    }

    /// Returns the list's slot for this name. Fails if a replicated pipeline has the name.
    fn unused_slot(&self, name: &str) -> Result<Slot> {
        let slot = self.reconcile_entry(name)?;
        if slot.listing().is_some() {
            return Err(self.name_taken(name));
        }
        // The list may have lost the entry of a pipeline of which a server still has a replica.
        self.ensure_no_replica_remains(name, &slot)?;
        Ok(slot)
    }

    /// Prepares the stream's notes, which are replicated with it, so that another server can take over as the
    /// leader.
    fn prepare_notes(&self, name: &str, local_spec: &Definition, stream: &Stream) -> Result {
        let directory = self.pipelines.directory().join(name);
        // The inputs' positions are in local files, which the next leader may lack. So copy them to notes.
        copy_positions_to_notes(&directory, local_spec, stream)
            // An earlier conversion that was undone may have left notes with old positions of stages. The
            // next leader would rewind the stages to those positions, so remove the notes.
            .and_then(|()| remove_progress_notes(stream).map_err(io::Error::other))
            .map_err(|error| Refusal::cannot_write_to(&directory, &error))
    }

    /// Makes the pipeline local again after a failed conversion. `id` is the id that the conversion chose for
    /// the replicated pipeline, and `local_end` is where the events ended before the conversion.
    fn undo_conversion(&self, name: &str, id: u64, local_spec: &Definition, local_end: Sequence) -> Result {
        let directory = self.pipelines.directory().join(name);
        let replica_end = self.halt_and_find_end(name)?;
        // During the conversion, this server may have led the replica and acknowledged further events. If the
        // disk is full, those events may be only in Raft's log, and not in the pipeline's journal.
        // `store_as_local` removes Raft's log, so check the journal first.
        if replica_end > local_end {
            self.ensure_journal_reaches(name, replica_end)?;
        }
        if let Err(error) = self.store_as_local(name, id, local_spec) {
            // `lead_alone` registers the replica before it writes any of the replica's files. So without a
            // registered replica, the files are still those of a local pipeline, and the error doesn't
            // matter.
            if self.has_replica(name) {
                return Err(Refusal::cannot_write_to(&directory, &error));
            }
        }
        self.unregister_replica(name);
        // An error needs no handling here: `reopen_local` records it, and clients see it when they use the
        // pipeline.
        let _ = self.pipelines.reopen_local(local_spec);
        Ok(())
    }

    /// Halts the pipeline's replica, and returns the sequence at which its events end.
    fn halt_and_find_end(&self, name: &str) -> Result<Sequence> {
        // Read the status before the halt, because a halted replica has none.
        let reported_end = self.status(name).map_or(0, |status| status.next);
        let stream = self.pipelines.get(name).map(|hosted| hosted.pipeline.stream().clone());
        self.halt(name)?;
        // More events may have been committed between reading the status and the halt. The stream knows of
        // them, but only an open pipeline has a stream, so use the larger of the two ends.
        let committed_end = stream.map_or(0, |it| it.committed());
        Ok(committed_end.max(reported_end))
    }

    /// Fails unless the pipeline's journal has the events up to `end`, so that it can be opened there.
    fn ensure_journal_reaches(&self, name: &str, end: Sequence) -> Result {
        if Reader::open(self.pipelines.stream_directory(name), end).is_ok() {
            return Ok(());
        }
        let problem =
            Problem::new("the conversion has failed, and can't be undone while the journal lacks events");
        Err(Refusal::Later(problem.help("free some disk space; the server then tries again")))
    }

    /// Turns the files of the halted replica with this id into those of a local pipeline.
    fn store_as_local(&self, name: &str, id: u64, local_spec: &Definition) -> io::Result<()> {
        let directory = self.pipelines.directory().join(name);
        // A service's outputs have an *origin* file, with the `id` of the log that they come from. A later
        // conversion gives the log a new id, which wouldn't match. So remove that file. The lock keeps the
        // thread that checks the outputs from writing the file again.
        let _origins = lock(&self.origins);
        if is_log(local_spec) {
            forget_origin(&self.pipelines.stream_directory(&outputs_name(name)), id)?;
        }
        let replicated_spec = read_definition(&directory).ok();
        replace_definition(&directory, replicated_spec.as_ref(), local_spec)?;
        // This comes last, because the replica's files make the conversion resume after a crash. In the other
        // order, a crash could leave an obsolete origin, or a replicated definition that never opens.
        remove_replication_files(&directory)
    }

    /// Returns why a local pipeline can't be converted while the list has its name.
    fn name_taken(&self, name: &str) -> Refusal {
        let help = if self.has_service(name) {
            "to join the cluster, empty this server's data directory; or, to drop all calls that the cluster has \
             answered and continue from this server's data, stop all servers, and empty the other servers' \
             data directories, and remove `cluster.raft` from this server's"
        } else {
            "delete that pipeline through a server that has it, and retry"
        };
        let problem = Problem::new(format!("the cluster already has a replicated pipeline `{name}`"));
        Refusal::Conflict(problem.help(help))
    }

    /// Returns why a local pipeline that isn't open can't be converted.
    pub(super) fn not_open(&self, name: &str) -> Refusal {
        match self.pipelines.failure(name) {
            Some(problems) => Refusal::Later(Problem::new(format!("it isn't open: {}", one_line(&problems)))),
            None => Refusal::deleted_meanwhile(),
        }
    }

    /// Opens a closed local pipeline as a replica, with its events, and waits until this server leads it. The
    /// cluster's list doesn't have the pipeline yet, so no server that lacks the events can become its
    /// leader.
    fn lead_alone(&self, name: &str, listing: &Listing) -> Result {
        let directory = self.pipelines.directory().join(name);
        let record = Record { is_converting: true, ..Record::new(listing.clone()) };
        // Release 63fbeac may have left a replica's files in a local pipeline's directory, with another
        // pipeline's id.
        remove_replication_files(&directory).map_err(|error| Refusal::cannot_write_to(&directory, &error))?;
        // Even a failed write may leave the record on disk. `undo_conversion` insists on removing the record
        // only if the replica is registered. So register the replica first.
        lock(&self.replicas).insert(name.to_owned(), Replica::new(record.clone()));
        // With the record on disk, the conversion resumes if the server crashes.
        record.write(&directory).map_err(|error| Refusal::cannot_write_to(&directory, &error))?;
        self.run_replica(name, record)?;
        match self.wait_until_open(name, |status| status.role == Role::Leader) {
            Ok(_) => Ok(()),
            Err(reason) => Err(Refusal::Later(Problem::new(format!("it stays local: {reason}")))),
        }
    }
}

/// Closes the stream of a stopped pipeline, lets go of the pipeline, and returns where its events end.
fn close_stream(local: Arc<Hosted>) -> Sequence {
    let stream = local.pipeline.stream();
    stream.clone().close();
    stream.committed()
}
