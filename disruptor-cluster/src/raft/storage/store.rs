//! Opens and closes a replica's files. Everything here waits for the disk.
//!
//! Raft is safe only if a voter never forgets. So opening gives the replica a new id and an empty log at any
//! sign that it may have: its directory is a copy, its checkpoint or its log is damaged, or its journal ends
//! before the checkpoint. The replica keeps its events, and its former log stays for a recovery until the
//! replica votes again.
//!
//! - The *log* is Raft's. The *checkpoint* has the replica's id, its vote, and the last applied entry.
//! - A *history* is the id of a Raft log. Replicas of different histories exchange no votes or entries.
//! - A replica's *past* says where its events come from: a local stream, NATS, or a history.
//! - A *restart* replaces the stream with an empty one. It isn't a restart of the process.
//! - To *salvage* is to read events from a *former log*, which the replica wrote under an earlier id.
//! - `NatsCheckpoint` is the file `replica.json`, which a replica on Raft has too, for the pipeline's id.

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
use super::salvage::SalvagedEnd;
use super::site::{Site, Storage, log_name};
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{
    Applied, Ballot, DiskId, History, Id, Member, Members, ReplicaId, next_index,
};
use crate::replication::checkpoint::{NatsCheckpoint, NatsRank, RAFT_DIRECTORY};
use crate::replication::{REPLICATE, is_blank, move_aside, try_moved_aside};

/// Where a restart prepares the empty replica, inside the old one's directory of Raft.
const NEXT_DIRECTORY: &str = "next";

/// What happens to a replica's files before it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    Nothing,
    /// For this reason, the replica takes a new id and an empty log. It keeps its events.
    Forget(&'static str),
    /// The stream is moved aside, and an empty one begins at this sequence.
    Restart(Sequence),
    Seed(Seed),
}

/// A history that a replica begins as its only voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seed {
    pub(crate) history: History,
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
    pub(crate) salvaged: Option<SalvagedEnd>,
}

/// Whether the `stored` checkpoint is from another disk, or the replica's directory was copied without the
/// node's directory around it. A copied directory has a new birth time (its creation time in the file
/// system). `fresh` has the current disk id and birth times.
fn is_from_copy(stored: &Checkpoint, fresh: &Checkpoint) -> bool {
    let [stored_node_birth, stored_replica_birth] = stored.births;
    let [node_birth, replica_birth] = fresh.births;
    let is_copied_alone = replica_birth != stored_replica_birth && node_birth == stored_node_birth;
    stored.disk != fresh.disk || is_copied_alone
}

/// Whether a directory exists and isn't empty.
fn has_entries(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

impl Site {
    /// Carries out `repair`, and opens the replica's files. A directory that belongs to another pipeline with
    /// the same name is first moved aside. `report` gets the lines for the application's log.
    pub(crate) fn open(&self, repair: Repair, report: &mut dyn FnMut(Line)) -> io::Result<Store> {
        self.resume_restart(report)?;
        let replica_file = self.read_replica_file()?;
        if replica_file.as_ref().is_some_and(|file| file.id != self.key.id) {
            self.set_aside("it belongs to another pipeline with the same name", report)?;
            return self.open(Repair::Nothing, report);
        }
        if let Repair::Restart(first) = repair {
            self.restart(first, report)?;
            return self.open(Repair::Nothing, report);
        }
        let checkpoint = self.load_checkpoint(repair, replica_file.as_ref(), report)?;
        self.update_history_mark(&checkpoint);
        // Rewrite a damaged `replica.json` only after the checkpoint is stored. The new file no longer shows
        // where the events come from, so the checkpoint must say that already.
        self.repair_replica_file(&mut |repair| report(Line::Repair(repair)))?;
        self.open_from(checkpoint, report)
    }

    /// Makes the mark of a recovery agree with the checkpoint. They can differ after a crash, after a restart
    /// with an empty stream, or if an earlier release has written the checkpoint.
    fn update_history_mark(&self, checkpoint: &Checkpoint) {
        // A replica on a full disk must still open, and the next opening tries again.
        if let Err(error) = history_mark::write(&self.raft(), checkpoint.past) {
            tracing::warn!(group = self.key.name, %error, "cannot mark the replica's history");
        }
    }

    /// Returns the contents of `replica.json`, or `None` if the file is missing or damaged.
    fn read_replica_file(&self) -> io::Result<Option<NatsCheckpoint>> {
        match NatsCheckpoint::stored(&self.directory) {
            Err(_) if NatsCheckpoint::find_damaged(&self.directory).is_some() => Ok(None),
            read => read.map_err(io::Error::other),
        }
    }

    /// Returns the stored checkpoint if it can be trusted, and `repair` isn't `Forget`. Otherwise stores and
    /// returns a checkpoint with a new id, which gives the replica an empty log. `replica_file` has the
    /// contents of `replica.json`.
    fn load_checkpoint(
        &self,
        repair: Repair,
        replica_file: Option<&NatsCheckpoint>,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<Checkpoint> {
        let fresh = self.prepare_fresh_checkpoint(replica_file)?;
        let reason_to_forget = if let Repair::Forget(reason) = repair { Some(reason) } else { None };
        let mut stored = match read_file::<Checkpoint>(&self.checkpoint_path()) {
            Ok(Some(stored)) => stored,
            Ok(None) => return self.renew(&fresh, reason_to_forget, report),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let reason = reason_to_forget.unwrap_or("its checkpoint is damaged");
                return self.renew(&fresh, Some(reason), report);
            }
            Err(error) => return Err(error),
        };
        if reason_to_forget.is_some() || is_from_copy(&stored, &fresh) {
            let reason = reason_to_forget.unwrap_or("its directory is a copy, or was restored");
            return self.renew(&Checkpoint { past: stored.past, ..fresh }, Some(reason), report);
        }
        if stored.births != fresh.births {
            // `is_from_copy` was false, so the node's whole directory has a new birth time. It might be a
            // copy. `Identity` decides that for all the node's replicas, and keeps them from voting
            // meanwhile. So only store the new times here.
            stored.births = fresh.births;
            self.write_checkpoint(&stored)?;
        }
        Ok(stored)
    }

    /// Creates Raft's directory, and returns a checkpoint with only what is known without the stored one: the
    /// disk's id, the directories' birth times, and where the stream's events come from.
    fn prepare_fresh_checkpoint(&self, replica_file: Option<&NatsCheckpoint>) -> io::Result<Checkpoint> {
        let past = self.infer_past(replica_file)?;
        files::create_directories(&self.raft())?;
        let Storage { world, identity, .. } = &*self.storage;
        let disk = identity.id();
        let births = [identity.birth, world.birth(&self.raft())];
        Ok(Checkpoint { disk, births, past, ..Checkpoint::default() })
    }

    /// Returns where the stream's events come from, judging by all files but the checkpoint.
    fn infer_past(&self, replica_file: Option<&NatsCheckpoint>) -> io::Result<Past> {
        if let Some(history) = history_mark::read(&self.raft())? {
            return Ok(Past::Raft(history));
        }
        if let Some(file) = replica_file {
            // The file has a rank only if the replica has had a leader on NATS.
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
        // A replica with Raft logs has run on Raft, but only the checkpoint could say in which history. Any
        // other replica comes from NATS. Its rank among the replicas there was in the lost `replica.json`.
        let has_run_on_raft = !self.try_logs()?.is_empty();
        Ok(if has_run_on_raft { Past::Nothing } else { Past::Nats(NatsRank::LOST) })
    }

    /// Gives the replica a new id, and stores a checkpoint with it. A log is named after the id, so this also
    /// gives the replica an empty log. `reason` is `None` for a replica that is new.
    fn renew(
        &self,
        old: &Checkpoint,
        reason: Option<&str>,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<Checkpoint> {
        if let Some(reason) = reason {
            report(Line::Repair(format!("this replica votes again once it has caught up, because {reason}")));
        }
        let new = old.renewed();
        tracing::debug!(group = self.key.name, replica = new.replica, reason, "the replica takes a new id");
        self.write_checkpoint(&new)?;
        Ok(new)
    }

    /// Opens the stream and the log. If either lacks what the checkpoint says, or the log is damaged, the
    /// replica gets a new id and an empty log.
    fn open_from(&self, mut checkpoint: Checkpoint, report: &mut dyn FnMut(Line)) -> io::Result<Store> {
        // This creates `replica.json` if it is missing.
        NatsCheckpoint::read(&self.directory, self.key.id).map_err(io::Error::other)?;
        let stream = self.open_stream()?;
        if stream.committed() < checkpoint.applied.next {
            checkpoint = self.renew(&checkpoint, Some("its journal has lost events"), report)?;
        }
        // Read the former logs before a new one is created, so that failed attempts don't pile up empty logs.
        let mut salvaged = self.find_salvaged_end(&checkpoint, &stream)?;
        let write_ahead = Arc::new(WriteAhead::new(&stream));
        let log = match self.open_log(&checkpoint, &write_ahead) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                checkpoint = self.renew(&checkpoint, Some(&error.to_string()), report)?;
                // With the new id, the damaged log is a former log, and may have events to salvage too.
                salvaged = self.find_salvaged_end(&checkpoint, &stream)?;
                self.open_log(&checkpoint, &write_ahead)?
            }
            opened => opened?,
        };
        // A replica that has joined a history needs no salvaged events. The log may show that it has joined
        // one since the checkpoint was stored.
        if log.state().history.is_some() {
            salvaged = None;
        }
        self.assemble_store(checkpoint, stream, write_ahead, log, salvaged)
    }

    /// Returns where the events end that former logs have beyond the stream's end, if there are any. An
    /// operator's recovery may need those events. Returns `None` once the replica has joined a history.
    fn find_salvaged_end(&self, checkpoint: &Checkpoint, stream: &Stream) -> io::Result<Option<SalvagedEnd>> {
        if checkpoint.history.is_some() {
            return Ok(None);
        }
        let salvaged = self.salvage_logs(checkpoint.replica, stream.committed())?;
        Ok(salvaged.map(|it| it.end))
    }

    /// Builds Raft's state machine on a replica's open stream and log, and returns them as a `Store`.
    fn assemble_store(
        &self,
        checkpoint: Checkpoint,
        stream: Stream,
        write_ahead: Arc<WriteAhead>,
        log: Log,
        salvaged: Option<SalvagedEnd>,
    ) -> io::Result<Store> {
        let source = Source::new(&stream, REPLICATE).map_err(io::Error::other)?;
        // From now on, `Stream::wait_for_notes` waits until this handle confirms that the notes are
        // replicated.
        let notes = source.watch_notes();
        let Checkpoint { replica, disk, past, .. } = checkpoint;
        let machine = Machine::new(Shared {
            log,
            world: Arc::clone(&self.storage.world),
            stream: write_ahead,
            consumers: replica::Replica::new(&stream).map_err(io::Error::other)?,
            source: Mutex::new(Some(source)),
            state: Mutex::new(State::new(checkpoint.applied.clone(), self.is_partial()?)),
            partial_path: self.partial_path(),
            next: watch::Sender::new(checkpoint.applied.next),
            checkpoint_path: self.checkpoint_path(),
            stored: Mutex::new(Some(checkpoint)),
        });
        machine.stream.close_files_if_idle();
        let past = match past {
            // Replicas from NATS are also compared by the end of their events, which only the journal knows.
            Past::Nats(rank) => Past::Nats(rank.ending_at(stream.committed())),
            other => other,
        };
        Ok(Store { stream, machine, notes, replica, disk, past, salvaged })
    }

    fn open_log(&self, checkpoint: &Checkpoint, stream: &Arc<WriteAhead>) -> io::Result<Log> {
        let directory = self.raft().join(log_name(checkpoint.replica));
        let Storage { world, open_logs, .. } = &*self.storage;
        Log::open(&directory, checkpoint, open_logs, Arc::clone(world), Arc::clone(stream))
    }

    /// Opens the stream as a standby whose events Raft's log makes durable and commits. The leader decides on
    /// its retention.
    fn open_stream(&self) -> io::Result<Stream> {
        self.options
            .clone()
            .write_ahead(REPLICATE)
            .share_retention()
            .open(&self.directory)
            .map_err(io::Error::other)
    }

    fn set_aside(&self, reason: &str, report: &mut dyn FnMut(Line)) -> io::Result<PathBuf> {
        let aside = move_aside(&self.directory)?;
        report(Line::Change(format!("moved this server's replica to {}: {reason}", aside.display())));
        Ok(aside)
    }

    /// Replaces the stream with an empty one that begins at `first`. The old stream is moved aside, or
    /// removed if it has nothing worth keeping. The replica keeps its id and its log, because a majority may
    /// need its vote. If this is interrupted after the old stream has moved, the next opening finishes it.
    fn restart(&self, first: Sequence, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        let mut stored = self.checkpoint()?;
        // `past` says where the events come from. The empty stream can get them only from Raft's history.
        stored.past = stored.history.map_or(Past::Nothing, Past::Raft);
        let was_blank = self.has_nothing_to_keep(stored.replica)?;
        // Create the new files before the old stream moves. If the disk is full, this then fails while the
        // old replica is still in place, and can still vote.
        self.prepare_next(first, &stored)?;
        if was_blank {
            let aside = move_aside(&self.directory)?;
            self.move_next_into_place(&aside, stored.replica)?;
            return fs::remove_dir_all(aside);
        }
        let reason = "the leader's events don't follow on from this replica's events";
        let aside = self.set_aside(reason, report)?;
        self.move_next_into_place(&aside, stored.replica)
    }

    /// Replaces a survivor's stream, whose journal is destroyed, with an empty replica that has a new id.
    /// Returns where the old stream is.
    ///
    /// The new replica remembers the cluster's id and the generation. Without them, a lost server could
    /// replace the history that the recovery begins.
    pub(super) fn restart_for_recovery(&self) -> io::Result<PathBuf> {
        let stored = self.checkpoint()?;
        let past = stored.lineage().map_or(Past::Nothing, Past::Raft);
        let renewed = Checkpoint { past, ..stored.renewed() };
        // The recovery can salvage the old log only if that begins with the first event. Any other log must
        // stay with the old stream: it may be the only copy of some events, and a replica removes its former
        // logs.
        let first_sequence = 0;
        let can_salvage = self.log_has_event(stored.replica, first_sequence)?;
        let log_to_move = if can_salvage { stored.replica } else { renewed.replica };
        self.prepare_next(first_sequence, &renewed)?;
        let aside = move_aside(&self.directory)?;
        self.move_next_into_place(&aside, log_to_move)?;
        Ok(aside)
    }

    /// Whether the stream has no data that is worth keeping, and no former log has events for it.
    /// `replica` is the current id.
    fn has_nothing_to_keep(&self, replica: ReplicaId) -> io::Result<bool> {
        let stream = self.open_stream()?;
        Ok(is_blank(&stream) && self.salvage_logs(replica, stream.committed())?.is_none())
    }

    /// Creates the empty replica of a restart in `raft/next`, and removes its files again if that fails.
    fn prepare_next(&self, first: Sequence, stored: &Checkpoint) -> io::Result<()> {
        let next = self.raft().join(NEXT_DIRECTORY);
        let created = self.create_empty(&next, first, stored);
        if created.is_err() {
            // If this fails too, the next opening removes the files.
            let _ = fs::remove_dir_all(&next);
        }
        created
    }

    /// Undoes or finishes an interrupted [`restart`](Self::restart), if there is one.
    fn resume_restart(&self, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        // Check for files, and not for the directory: after the old stream has moved aside, the application
        // may have created an empty directory here.
        let is_stream_in_place = has_entries(&self.directory)?;
        if is_stream_in_place {
            // Undo the restart. The prepared replica has a copy of the old replica's vote. If the old replica
            // voted again, a later switch to the prepared one would forget that newer vote.
            return self.discard_next();
        }
        self.finish_restart(report)
    }

    /// Moves the empty replica into place, if a restart has prepared one in the stream that was last moved
    /// aside.
    fn finish_restart(&self, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        let Some(aside) = try_moved_aside(&self.directory)?.pop() else { return Ok(()) };
        let prepared = self.at(aside.join(RAFT_DIRECTORY).join(NEXT_DIRECTORY));
        let Some(replica) = prepared.stored_replica()? else { return Ok(()) };
        // Make the old stream's move durable first, so that a crash can't bring it back without its log.
        files::sync_parent(&aside)?;
        self.move_next_into_place(&aside, replica)?;
        self.report_finished_restart(&aside, replica, report)
    }

    /// Reports that an interrupted restart is finished, and removes the old stream in `aside` if it has
    /// nothing worth keeping.
    fn report_finished_restart(
        &self,
        aside: &Path,
        replica: ReplicaId,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<()> {
        let finished = "finished an interrupted replacement of this server's replica";
        // Keep a stream that doesn't open, because it may have events.
        let was_blank = self.at(aside.to_owned()).has_nothing_to_keep(replica).unwrap_or(false);
        if was_blank {
            report(Line::Change(finished.to_owned()));
            return fs::remove_dir_all(aside);
        }
        report(Line::Change(format!("{finished}; the old one is in {}", aside.display())));
        Ok(())
    }

    /// Removes the empty replica that an interrupted restart has prepared, if there is one.
    fn discard_next(&self) -> io::Result<()> {
        let prepared = self.at(self.raft().join(NEXT_DIRECTORY));
        if !prepared.directory.try_exists()? {
            return Ok(());
        }
        // The prepared replica can have the only copy of the log. That happens if the restart had already
        // moved the log there, and an operator then moved the old stream back into place.
        self.take_log_back(&prepared)?;
        fs::remove_dir_all(&prepared.directory)
    }

    /// Moves the log from a prepared replica back to this one, if only the prepared one has it.
    fn take_log_back(&self, prepared: &Self) -> io::Result<()> {
        // Find the log by listing the directory, because the checkpoint that names it may be damaged or
        // missing.
        for moved_log in prepared.try_logs()? {
            let name = moved_log.file_name().expect("a listed directory has a name");
            let own_log = self.raft().join(name);
            if !own_log.try_exists()? {
                files::rename(&moved_log, &own_log)?;
            }
        }
        Ok(())
    }

    /// Returns the replica's id, or `None` if its checkpoint is missing or damaged.
    fn stored_replica(&self) -> io::Result<Option<ReplicaId>> {
        match self.checkpoint() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(None),
            read => Ok(Some(read?.replica)),
        }
    }

    /// Moves the empty replica that a restart has prepared to this site's directory, with the old log. Both
    /// are inside the old stream, which was moved to `aside`.
    fn move_next_into_place(&self, aside: &Path, replica: ReplicaId) -> io::Result<()> {
        let old_raft = aside.join(RAFT_DIRECTORY);
        let prepared = old_raft.join(NEXT_DIRECTORY);
        let old_log = old_raft.join(log_name(replica));
        let new_log = prepared.join(RAFT_DIRECTORY).join(log_name(replica));
        let must_move_log = old_log.try_exists()? && !new_log.try_exists()?;
        if must_move_log {
            files::rename(&old_log, &new_log)?;
        } else {
            // An interrupted attempt may have moved the log without making that durable.
            files::sync_parent(&new_log)?;
        }
        files::rename(&prepared, &self.directory)
    }

    /// Returns a site for the same replica in another directory.
    fn at(&self, directory: PathBuf) -> Self {
        Self::new(Arc::clone(&self.storage), self.key.clone(), directory, self.options.clone())
    }

    /// Creates all files of an empty replica that begins at `first`, apart from its log. It has the id and
    /// the vote of `stored`.
    fn create_empty(&self, directory: &Path, first: Sequence, stored: &Checkpoint) -> io::Result<()> {
        let empty = self.at(directory.to_owned());
        // `read` creates the missing `replica.json`, and `open` creates the empty stream.
        NatsCheckpoint::read(directory, self.key.id).map_err(io::Error::other)?;
        drop(self.options.clone().first_sequence(first).open(directory).map_err(io::Error::other)?);
        files::create_directories(&empty.raft())?;
        if stored.applied.last.is_some() {
            // The new stream lacks what the applied entries have written, so create the file that marks it as
            // partial. The mark stays until the replica has copied the stream's files from the leader.
            files::replace(&empty.partial_path(), b"")?;
        }
        empty.inherit_checkpoint(stored)
    }

    /// Writes the checkpoint of this empty replica, based on that of the replica which it replaces.
    fn inherit_checkpoint(&self, old: &Checkpoint) -> io::Result<()> {
        // The replica's directory is new. With the old birth time, it would look like a copy.
        let [node_birth, _] = old.births;
        let births = [node_birth, self.storage.world.birth(&self.raft())];
        // The dead letters stay behind in the old stream.
        let applied = Applied { dead_letters: 0, ..old.applied.clone() };
        self.write_checkpoint(&Checkpoint { births, applied, ..*old })
    }
}

impl Store {
    /// Makes the replica the only voter of a new history, which begins in a term after `term`. `name` is this
    /// node's name.
    pub(crate) async fn seed(
        &self,
        site: &Arc<Site>,
        history: History,
        term: u64,
        name: &str,
    ) -> io::Result<()> {
        // Any entry in the log may have been acknowledged, so all of them count as committed.
        self.commit_all_entries(site).await?;
        self.switch_to_history(site, history, term, name);
        tracing::debug!(group = site.key.name, ?history, "beginning a history alone");
        // So far, the new history is only in memory. `end_catch_up` stores it in a checkpoint, and removes
        // any mark that the stream is partial.
        self.machine.unblock(Shared::end_catch_up).await
    }

    /// Resets the log and the applied state in memory, as if the first entry of `history` had just made this
    /// replica the only voter. That entry's term is later than both `term` and the replica's vote.
    fn switch_to_history(&self, site: &Site, history: History, term: u64, node_name: &str) {
        let mut log = self.machine.log.state();
        let mut state = self.machine.state();
        let new_term = term.max(log.vote.unwrap_or_default().term) + 1;
        let vote = Ballot { term: new_term, leader: self.replica, is_won: false };
        let first_entry = Id { term: new_term, leader: self.replica, index: next_index(log.last()) };

        let applied = self.applied_as_only_voter(site, node_name, first_entry);
        let next = applied.next;
        let is_partial = false;
        *state = State::new(applied, is_partial);
        self.machine.next.send_replace(next);
        log.restart(history, vote, first_entry);
    }

    /// Returns the state after an entry that makes this replica, on the node `name`, the only voter.
    fn applied_as_only_voter(&self, site: &Site, name: &str, entry: Id) -> Applied {
        let member = Member { disk: site.storage.identity.id(), name: name.to_owned() };
        let voters = Members::of_voters([(self.replica, member)].into());
        let next = self.stream.committed();
        Applied { last: Some(entry), members: (Some(entry), voters), next, ..Applied::default() }
    }

    /// Commits the events that were salvaged from former logs, and then applies every entry of this log.
    async fn commit_all_entries(&self, site: &Arc<Site>) -> io::Result<()> {
        let machine = &self.machine;
        let replica = self.replica;
        let committed = self.stream.committed();
        if let Some(known_end) = self.salvaged {
            // `self.salvaged` only says where those events end, so read the former logs again.
            let salvaged = site.unblock(move |site| site.salvage_logs(replica, committed)).await?;
            // Fail if fewer events are found than when the replica was opened. Going on would give up the
            // missing events, although the cause might be a temporary read error that only looks like damage.
            // The next opening finds out what is left.
            let Some(salvaged) = salvaged.filter(|it| it.end >= known_end) else {
                return Err(io::Error::other("some events in its former Raft log can no longer be read"));
            };
            for batch in &salvaged.batches {
                machine.stream.commit(batch).map_err(io::Error::other)?;
            }
        }
        let entries: Vec<_> = machine.log.state().entries().cloned().collect();
        for entry in entries {
            machine.apply_entry(entry.into()).await?;
        }
        Ok(())
    }

    /// Calls `release`, which must make the application stop using the stream, and then closes the files.
    /// openraft must have stopped already.
    pub(crate) fn close(self, release: impl FnOnce()) {
        let Self { stream, machine, .. } = self;
        // Let the stream close without waiting for Raft to commit its remaining events.
        machine.stream.detach();
        let has_uncommitted_events = stream.next_sequence() > stream.committed();
        if has_uncommitted_events {
            // These events will never be committed here. Close the stream for all its handles before
            // `release`, so that the application stops waiting for them.
            stream.clone().close();
        }
        release();
        // If the checkpoint fails, the next start only applies more entries.
        let _ = machine.checkpoint();
        // Nothing may write the checkpoint from now on, because the file belongs to whoever opens the replica
        // next. With `None` here, every attempt fails.
        *lock(&machine.stored) = None;
        machine.log.wal().close();
        drop(lock(&machine.source).take());
        stream.clone().close();
        // Wait for the journal's lock to be released, even if the application still has a handle.
        machine.stream.wait_until_closed();
    }
}
