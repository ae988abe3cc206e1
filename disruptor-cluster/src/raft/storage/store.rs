//! Opens and closes a replica's files. Everything here waits for the disk.
//!
//! Raft is safe only if a voter never forgets. So opening gives the replica a new id and an empty log at any
//! sign that it may have: its directory is a copy, its checkpoint or its log is damaged, or its journal ends
//! before the checkpoint. The replica keeps its events, and its former log stays for a recovery until the
//! replica votes again.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use disruptor_engine::replica::{self, ConsumerFiles, NoteWatch, Source, WriteAhead};
use disruptor_engine::{Sequence, Stream, files, lock};
use tokio::sync::watch;
use tokio::time::Instant;

use super::file::read_file;
use super::history_mark;
use super::log::Log;
use super::machine::{Machine, Shared, State};
use super::replica_directory::{ReplicaDirectory, Storage, log_name};
use super::salvage::SalvagedEnd;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{
    Applied, Ballot, DiskId, HistoryId, Id, Member, Members, ReplicaId, next_index,
};
use crate::replication::replica_file::{NatsRank, RAFT_DIRECTORY, ReplicaFile};
use crate::replication::{REPLICATE, is_blank, move_aside, try_moved_aside};

/// Where a replacement prepares the empty replica, inside the old one's directory of Raft.
const PREPARED_DIRECTORY: &str = "next";

/// What happens to a replica's files before it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    Nothing,
    /// For this reason, the replica takes a new id and an empty log. It keeps its events.
    Forget(&'static str),
    /// The stream is moved aside, and an empty one begins at this sequence.
    ReplaceStream(Sequence),
    Seed(NewHistory),
}

/// A history that a replica begins as its only voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewHistory {
    pub(crate) history: HistoryId,
    /// The history begins after this term.
    pub(crate) term: u64,
    /// Set if the history replaces another one. A replica that opens later doesn't begin it.
    pub(crate) deadline: Option<Instant>,
}

/// A line for the application's log.
#[derive(Debug)]
pub(crate) enum Line {
    Change(String),
    Repair(String),
}

/// A replica's open files.
pub(crate) struct Store {
    pub(crate) stream: Stream,
    pub(crate) machine: Machine,
    pub(crate) notes: NoteWatch,
    pub(crate) replica: ReplicaId,
    /// The disk's id, to which the replica's id belongs.
    pub(crate) disk: DiskId,
    pub(crate) past: Past,
    pub(crate) salvaged_end: Option<SalvagedEnd>,
}

/// Whether a directory exists and isn't empty.
fn has_entries(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

impl ReplicaDirectory {
    /// Carries out `repair`, and opens the replica's files. A directory that belongs to another pipeline with
    /// the same name is first moved aside. `report` gets the lines for the application's log.
    pub(crate) fn open(&self, repair: Repair, report: &mut dyn FnMut(Line)) -> io::Result<Store> {
        self.undo_or_finish_replacement(report)?;
        let replica_file = match ReplicaFile::read(&self.directory) {
            Err(error) if error.kind() == ErrorKind::InvalidData => None,
            read => read?,
        };
        if replica_file.as_ref().is_some_and(|file| file.id != self.key.id) {
            self.move_aside_and_report("it belongs to another pipeline with the same name", report)?;
            return self.open(Repair::Nothing, report);
        }
        if let Repair::ReplaceStream(first) = repair {
            self.replace_stream(first, report)?;
            return self.open(Repair::Nothing, report);
        }
        let checkpoint = self.load_checkpoint(repair, replica_file.as_ref(), report)?;
        // A replica on a full disk must still open. The next opening tries again.
        if let Err(error) = history_mark::write(&self.raft_directory(), checkpoint.past) {
            tracing::warn!(group = self.key.name, %error, "cannot mark the replica's history");
        }
        // Do this after `load_checkpoint` has stored where the stream's events come from. That may be
        // inferred from `replica.json`, and a rewritten file would give the wrong answer.
        self.rewrite_replica_file_if_damaged(&mut |repair| report(Line::Repair(repair)))?;
        self.open_from(checkpoint, report)
    }

    /// Returns the checkpoint with which the replica opens. If the stored one can't be trusted, or `repair`
    /// is `Forget`, the replica starts over with a new id and an empty log. `replica_file` has the contents
    /// of `replica.json`.
    fn load_checkpoint(
        &self,
        repair: Repair,
        replica_file: Option<&ReplicaFile>,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<Checkpoint> {
        let past = self.infer_past(replica_file)?;
        files::create_directories(&self.raft_directory())?;
        let Storage { world, identity, .. } = &*self.storage;
        let births = [identity.birth, world.birth(&self.raft_directory())];
        let mut inferred = Checkpoint { disk: identity.id(), births, past, ..Checkpoint::default() };
        let (stored, mut reason) = match read_file::<Checkpoint>(&self.checkpoint_path()) {
            Err(error) if error.kind() == ErrorKind::InvalidData => (None, Some("its checkpoint is damaged")),
            read => (read?, None),
        };
        if let Repair::Forget(cause) = repair {
            reason = Some(cause);
        }
        if let Some(mut stored) = stored {
            // The replica keeps its events, and so their past.
            inferred.past = stored.past;
            // A birth is a directory's creation time, which copying changes.
            let [stored_node_birth, stored_replica_birth] = stored.births;
            let [node_birth, replica_birth] = births;
            // Detect only a replica's directory that was copied without the node's directory around it.
            // Copies of a whole node are left to `DiskIdentity`.
            let is_copied_alone = replica_birth != stored_replica_birth && node_birth == stored_node_birth;
            let is_copy = stored.disk != inferred.disk || is_copied_alone;
            reason = reason.or(is_copy.then_some("its directory is a copy, or was restored"));
            if reason.is_none() {
                // If the node's whole directory may be a copy, `DiskIdentity` decides.
                if std::mem::replace(&mut stored.births, births) != births {
                    self.write_checkpoint(&stored)?;
                }
                return Ok(stored);
            }
        }
        self.take_new_id(&inferred, reason, report)
    }

    /// Returns where the stream's events come from, judging by all files but the checkpoint. `replica_file`
    /// has the contents of `replica.json`, or is `None` if that file is missing or damaged.
    fn infer_past(&self, replica_file: Option<&ReplicaFile>) -> io::Result<Past> {
        if let Some(history) = history_mark::read(&self.raft_directory())? {
            return Ok(Past::Raft(history));
        }
        if let Some(file) = replica_file {
            return Ok(file.nats_rank().map_or(Past::Nothing, Past::Nats));
        }
        if !self.directory.join("journal").try_exists()? {
            return Ok(Past::Nothing);
        }
        // The stream is local, or is a replica that has lost `replica.json`. Tell them apart by the consumer
        // `REPLICATE`, which only a replica has. The difference matters, because a local stream founds its
        // Raft group without asking the other nodes.
        let was_replicated = ConsumerFiles::exist(&self.directory, REPLICATE).map_err(io::Error::other)?;
        if !was_replicated {
            return Ok(Past::Local);
        }
        if !self.list_logs()?.is_empty() {
            // `Past::Raft` needs the id of the Raft log, which can't be inferred without the checkpoint.
            return Ok(Past::Nothing);
        }
        // The replica comes from NATS, and has lost its rank together with `replica.json`.
        Ok(Past::Nats(NatsRank::LOST))
    }

    /// Gives the replica a new id, and stores a checkpoint with it. Each id has its own Raft log, so this
    /// also gives the replica an empty log. `reason` is `None` for a replica that is new.
    fn take_new_id(
        &self,
        old: &Checkpoint,
        reason: Option<&str>,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<Checkpoint> {
        if let Some(reason) = reason {
            report(Line::Repair(format!("this replica votes again once it has caught up, because {reason}")));
        }
        let new = old.reset_with_new_id();
        tracing::debug!(group = self.key.name, replica = new.replica, reason, "the replica takes a new id");
        self.write_checkpoint(&new)?;
        Ok(new)
    }

    /// Opens the stream and the Raft log. If either has lost data since `checkpoint` was stored, or the log
    /// is damaged, the replica gets a new id and an empty log.
    fn open_from(&self, mut checkpoint: Checkpoint, report: &mut dyn FnMut(Line)) -> io::Result<Store> {
        ReplicaFile::create_if_missing(&self.directory, self.key.id)?;
        let stream = self.open_stream()?;
        if stream.committed() < checkpoint.applied.next {
            checkpoint = self.take_new_id(&checkpoint, Some("its journal has lost events"), report)?;
        }
        // Search the logs of the replica's earlier ids for events that the stream lacks. The search can fail,
        // so do it before `open_log` creates a log. Otherwise failed attempts would pile up empty logs.
        let mut salvaged_end = self.find_salvaged_end(&checkpoint, &stream)?;
        let write_ahead = Arc::new(WriteAhead::new(&stream));
        let log = match self.open_log(&checkpoint, &write_ahead) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                checkpoint = self.take_new_id(&checkpoint, Some(&error.to_string()), report)?;
                // The damaged log belongs to an earlier id from here on, so search again.
                salvaged_end = self.find_salvaged_end(&checkpoint, &stream)?;
                self.open_log(&checkpoint, &write_ahead)?
            }
            opened => opened?,
        };
        // `history` is set once the replica has joined a Raft group, and it then needs no events from old
        // logs. The log can know of a join that the checkpoint doesn't have yet.
        if log.state().history.is_some() {
            salvaged_end = None;
        }
        let source = Source::new(&stream, REPLICATE).map_err(io::Error::other)?;
        // From here on, `Stream::wait_for_notes` waits for a confirmation through this handle.
        let notes = source.watch_notes();
        let Checkpoint { replica, disk, past, .. } = checkpoint;
        let is_mid_catch_up = self.is_mid_catch_up()?;
        let machine = Machine::new(Shared {
            log,
            world: Arc::clone(&self.storage.world),
            stream: write_ahead,
            consumers: replica::Replica::new(&stream).map_err(io::Error::other)?,
            source: Mutex::new(Some(source)),
            state: Mutex::new(State::new(checkpoint.applied.clone())),
            catch_up_mark_path: self.catch_up_mark_path(),
            applied_end: watch::Sender::new(checkpoint.applied.next),
            checkpoint_path: self.checkpoint_path(),
            last_checkpoint: Mutex::new(Some(checkpoint)),
        });
        machine.state().is_mid_catch_up = is_mid_catch_up;
        machine.stream.close_files_if_idle();
        let past = match past {
            // `rank` shows how up to date a replica from NATS is. It still lacks the end of the events, which
            // only the open stream knows.
            Past::Nats(rank) => Past::Nats(rank.ending_at(stream.committed())),
            other => other,
        };
        Ok(Store { stream, machine, notes, replica, disk, past, salvaged_end })
    }

    /// Searches the Raft logs of the replica's earlier ids for events that continue the stream, and returns
    /// where those events end. An operator's recovery may need them.
    fn find_salvaged_end(&self, checkpoint: &Checkpoint, stream: &Stream) -> io::Result<Option<SalvagedEnd>> {
        // A replica that has joined a Raft group under its current id needs no events from old logs.
        if checkpoint.history.is_some() {
            return Ok(None);
        }
        let salvaged = self.salvage_logs(checkpoint.replica, stream.committed())?;
        Ok(salvaged.map(|it| it.end))
    }

    fn open_log(&self, checkpoint: &Checkpoint, stream: &Arc<WriteAhead>) -> io::Result<Log> {
        let directory = self.log_directory(checkpoint.replica);
        let Storage { world, open_logs, .. } = &*self.storage;
        Log::open(&directory, checkpoint, open_logs, Arc::clone(world), Arc::clone(stream))
    }

    /// Opens the stream as a standby. Raft's log makes the events durable and commits them, and the leader
    /// decides which events retention removes.
    fn open_stream(&self) -> io::Result<Stream> {
        self.options
            .clone()
            .write_ahead(REPLICATE)
            .share_retention()
            .open(&self.directory)
            .map_err(io::Error::other)
    }

    fn move_aside_and_report(&self, reason: &str, report: &mut dyn FnMut(Line)) -> io::Result<PathBuf> {
        let aside = move_aside(&self.directory)?;
        report(Line::Change(format!("moved this server's replica to {}: {reason}", aside.display())));
        Ok(aside)
    }

    /// Replaces the stream with an empty one that begins at `first`. The replica keeps its id and its Raft
    /// log, because a majority may need its vote.
    ///
    /// If this is interrupted, `undo_or_finish_replacement` cleans up at the next opening.
    fn replace_stream(&self, first: Sequence, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        let mut stored = self.read_checkpoint()?;
        // `past` says where the events come from. The new stream will have only events from Raft.
        stored.past = stored.history.map_or(Past::Nothing, Past::Raft);
        let can_remove_old = self.has_nothing_to_keep(stored.replica)?;
        // Create the new files before the old stream moves. If the disk is full, this then fails while the
        // old replica is still in place, and can still vote.
        self.prepare_empty_replica(first, &stored)?;
        if can_remove_old {
            let aside = move_aside(&self.directory)?;
            self.move_prepared_into_place(&aside, stored.replica)?;
            return fs::remove_dir_all(aside);
        }
        let reason = "the leader's events don't follow on from this replica's events";
        let aside = self.move_aside_and_report(reason, report)?;
        self.move_prepared_into_place(&aside, stored.replica)
    }

    /// Replaces this replica, whose journal is destroyed, with an empty one that has a new id. An operator's
    /// recovery calls this. Returns the directory to which the old stream has moved.
    pub(super) fn replace_stream_for_recovery(&self) -> io::Result<PathBuf> {
        let stored = self.read_checkpoint()?;
        // Remember the old history (the id of the Raft log), so that the recovery begins a history that
        // outranks it. Otherwise a lost server could come back with the old history, and replace the new one.
        let past = stored.known_history().map_or(Past::Nothing, Past::Raft);
        let renewed = Checkpoint { past, ..stored.reset_with_new_id() };
        // The new stream is empty, so the recovery can refill it from the old log only if that log has event
        // 0. Otherwise leave the log with the old stream. The log may be the only copy of some events, and
        // the new replica would eventually delete it.
        let first_sequence = 0;
        let can_salvage = self.log_has_event(stored.replica, first_sequence)?;
        // `move_prepared_into_place` takes along the log with this id. `renewed.replica` has no log yet, so
        // passing it moves no log.
        let id_of_log_to_move = if can_salvage { stored.replica } else { renewed.replica };
        self.prepare_empty_replica(first_sequence, &renewed)?;
        let aside = move_aside(&self.directory)?;
        self.move_prepared_into_place(&aside, id_of_log_to_move)?;
        Ok(aside)
    }

    /// Whether the stream has no data that is worth keeping, and the Raft logs of the replica's earlier ids
    /// have no events that continue the stream. `replica` is the current id.
    fn has_nothing_to_keep(&self, replica: ReplicaId) -> io::Result<bool> {
        let stream = self.open_stream()?;
        Ok(is_blank(&stream) && self.salvage_logs(replica, stream.committed())?.is_none())
    }

    /// Creates the empty replica that will replace this one, in `raft/next`. Its stream begins at `first`,
    /// and its checkpoint is based on `stored`. If that fails, the new files are removed again.
    fn prepare_empty_replica(&self, first: Sequence, stored: &Checkpoint) -> io::Result<()> {
        let prepared = self.raft_directory().join(PREPARED_DIRECTORY);
        // If the removal fails too, the next opening repeats it.
        self.in_directory(prepared.clone())
            .create_empty(first, stored)
            .inspect_err(|_| drop(fs::remove_dir_all(&prepared)))
    }

    /// Undoes or finishes an interrupted replacement of the stream, if there is one. A replacement prepares
    /// an empty replica, moves the old stream aside, and then moves the prepared replica into its place.
    fn undo_or_finish_replacement(&self, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        // After the old stream has moved aside, the application may have created an empty directory here.
        if has_entries(&self.directory)? {
            return self.discard_prepared_replica();
        }
        let Some(aside) = try_moved_aside(&self.directory)?.pop() else { return Ok(()) };
        let replica =
            match self.in_directory(aside.join(RAFT_DIRECTORY).join(PREPARED_DIRECTORY)).read_checkpoint() {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
                    return Ok(());
                }
                read => read?.replica,
            };
        // Otherwise a crash could bring the old stream back without its log.
        files::sync_parent(&aside)?;
        self.move_prepared_into_place(&aside, replica)?;
        let finished = "finished an interrupted replacement of this server's replica";
        // A stream that doesn't open may have events.
        if self.in_directory(aside.clone()).has_nothing_to_keep(replica).unwrap_or(false) {
            report(Line::Change(finished.to_owned()));
            return fs::remove_dir_all(aside);
        }
        report(Line::Change(format!("{finished}; the old one is in {}", aside.display())));
        Ok(())
    }

    /// The old replica stays, and may vote again. A later switch to the prepared one would forget that vote.
    fn discard_prepared_replica(&self) -> io::Result<()> {
        let prepared = self.in_directory(self.raft_directory().join(PREPARED_DIRECTORY));
        if !prepared.directory.try_exists()? {
            return Ok(());
        }
        // It has the only copy of the log, if that had moved already, and an operator has moved the old
        // stream back.
        for moved_log in prepared.list_logs()? {
            let own_log = self.raft_directory().join(moved_log.file_name().expect("it was listed"));
            if !own_log.try_exists()? {
                files::rename(&moved_log, &own_log)?;
            }
        }
        fs::remove_dir_all(&prepared.directory)
    }

    /// Moves the prepared empty replica to `self.directory`, together with the Raft log of `replica`. Both
    /// are inside the old stream's directory, which has been moved to `aside`.
    fn move_prepared_into_place(&self, aside: &Path, replica: ReplicaId) -> io::Result<()> {
        let old_raft = aside.join(RAFT_DIRECTORY);
        let prepared = old_raft.join(PREPARED_DIRECTORY);
        let old_log = old_raft.join(log_name(replica));
        let new_log = prepared.join(RAFT_DIRECTORY).join(log_name(replica));
        if old_log.try_exists()? && !new_log.try_exists()? {
            files::rename(&old_log, &new_log)?;
        } else {
            // An interrupted attempt may have moved the log without making that durable.
            files::sync_parent(&new_log)?;
        }
        files::rename(&prepared, &self.directory)
    }

    /// Returns the same replica in another directory.
    fn in_directory(&self, directory: PathBuf) -> Self {
        Self::new(Arc::clone(&self.storage), self.key.clone(), directory, self.options.clone())
    }

    /// Creates all files of an empty replica that begins at `first`, apart from its log. It has the id and
    /// the vote of `old`.
    fn create_empty(&self, first: Sequence, old: &Checkpoint) -> io::Result<()> {
        ReplicaFile::create_if_missing(&self.directory, self.key.id)?;
        drop(self.options.clone().first_sequence(first).open(&self.directory).map_err(io::Error::other)?);
        files::create_directories(&self.raft_directory())?;
        if old.applied.last.is_some() {
            // The stream lacks the data of the applied entries, until a catch-up has copied it.
            files::replace(&self.catch_up_mark_path(), b"")?;
        }
        // With the old birth time, the new directory would look like a copy. The dead letters stay behind.
        let births = [old.births[0], self.storage.world.birth(&self.raft_directory())];
        self.write_checkpoint(&Checkpoint {
            births,
            applied: Applied { dead_letters: 0, ..old.applied.clone() },
            ..*old
        })
    }
}

impl Store {
    /// Begins a new Raft log whose id is `history`, with this replica as its only voter. The log's first term
    /// is later than `term`.
    pub(crate) async fn seed(
        &self,
        replica_directory: &Arc<ReplicaDirectory>,
        history: HistoryId,
        term: u64,
        node_name: &str,
    ) -> io::Result<()> {
        // Any entry in the old logs may have been acknowledged, so commit them all.
        if let Some(end_at_opening) = self.salvaged_end {
            let replica = self.replica;
            let committed = self.stream.committed();
            let found = replica_directory
                .unblock(move |replica_directory| replica_directory.salvage_logs(replica, committed))
                .await?;
            let salvaged = match found {
                Some(salvaged) if salvaged.end >= end_at_opening => salvaged,
                // Fewer events are readable now than at the opening. The cause might be a temporary read
                // error that only looks like damage, so fail rather than give up those events. The next
                // opening finds out what is left.
                _ => {
                    return Err(io::Error::other("some events in its former Raft log can no longer be read"));
                }
            };
            for batch in &salvaged.batches {
                self.machine.stream.commit(batch).map_err(io::Error::other)?;
            }
        }
        let entries: Vec<_> = self.machine.log.state().entries().cloned().collect();
        for entry in entries {
            self.machine.apply_entry(entry.into()).await?;
        }
        {
            // The log and the state look as if one entry had just made this replica the only voter.
            let mut log = self.machine.log.state();
            let leader = self.replica;
            let term = term.max(log.vote.unwrap_or_default().term) + 1;
            let entry = Id { term, leader, index: next_index(log.last()) };
            let member = Member { disk: replica_directory.storage.identity.id(), name: node_name.to_owned() };
            let members = (Some(entry), Members::of_voters([(leader, member)].into()));
            let next = self.stream.committed();
            *self.machine.state() =
                State::new(Applied { last: Some(entry), members, next, ..Applied::default() });
            self.machine.applied_end.send_replace(next);
            log.begin_history(history, Ballot { term, leader, is_won: false }, entry);
        }
        // This stores the history in a checkpoint.
        self.machine.unblock(Shared::end_catch_up).await
    }

    /// Closes the replica's files. openraft must have stopped already. `release_stream` must make the
    /// application stop using the stream.
    pub(crate) fn close(self, release_stream: impl FnOnce()) {
        let Self { stream, machine, .. } = self;
        // Let the stream close without waiting for Raft to commit its remaining events.
        machine.stream.detach();
        if stream.next_sequence() > stream.committed() {
            // These events will never be committed here. Close the stream for all its handles before
            // `release_stream`, so that the application stops waiting for them.
            stream.clone().close();
        }
        release_stream();
        // A failure is harmless: the next start applies the entries since the previous checkpoint again.
        let _ = machine.store_checkpoint();
        // The checkpoint's file now belongs to whoever opens the replica next, so make any later
        // attempt to store a checkpoint fail.
        *lock(&machine.last_checkpoint) = None;
        machine.log.wal().close();
        drop(lock(&machine.source).take());
        stream.clone().close();
        // Wait for the journal's lock to be released, even if the application still has a handle.
        machine.stream.wait_until_closed();
    }
}
