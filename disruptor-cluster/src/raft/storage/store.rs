//! Opens and closes a replica's files. Everything here waits for the disk.
//!
//! Raft is safe only if a voter never forgets. So opening gives the replica a new id and an empty log at any
//! sign that it may have: its directory is a copy, its checkpoint or its log is damaged, or its journal ends
//! before the checkpoint. The replica keeps its events, which are all committed, and its former log stays for
//! a recovery until the replica votes again.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use disruptor_engine::replica::{self, NoteWatch, Source, WriteAhead};
use disruptor_engine::{Sequence, Stream, files, lock};
use tokio::sync::watch;
use tokio::time::Instant;

use super::file::read_file;
use super::log::Log;
use super::machine::{Machine, Shared, State};
use super::salvage::SalvagedEnd;
use super::site::{Site, Storage, log_name};
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{
    Applied, Ballot, DiskId, History, Id, Member, Members, ReplicaId, next_index,
};
use crate::replication::checkpoint::{NatsCheckpoint, RAFT_DIRECTORY};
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

impl Site {
    /// Rewrites a damaged `replica.json` with the stream's id, which is all that a replica on Raft needs of
    /// that file. A replica without a checkpoint or a log may come from NATS, and its rank would be lost, so
    /// its file is left alone.
    fn repair_replica_file(&self, report: &mut dyn FnMut(String)) -> io::Result<()> {
        if let Some(path) = NatsCheckpoint::find_damaged(&self.directory)
            && (self.checkpoint().is_ok() || !self.logs().is_empty())
        {
            NatsCheckpoint::create(&self.directory, self.key.id).map_err(io::Error::other)?;
            report(format!("{} was damaged, and is rewritten", path.display()));
        }
        Ok(())
    }

    /// Rewrites an open replica's checkpoint and `replica.json` if they are damaged or missing. Returns
    /// whether the log is damaged, which only opening the replica again can repair.
    pub(crate) fn scrub(&self, machine: &Shared, report: &mut dyn FnMut(String)) -> io::Result<bool> {
        let stored = lock(&machine.stored);
        let Some(checkpoint) = &*stored else { return Ok(false) };
        if self.checkpoint().is_err() {
            self.write_checkpoint(checkpoint)?;
            report(format!("{} was damaged, and is rewritten", machine.checkpoint_path.display()));
        }
        self.repair_replica_file(report)?;
        if matches!(NatsCheckpoint::stored(&self.directory), Ok(None)) {
            NatsCheckpoint::create(&self.directory, self.key.id).map_err(io::Error::other)?;
            report(format!("`replica.json` was missing from {}, and is rewritten", self.directory.display()));
        }
        Ok(machine.log.wal().is_damaged(&self.raft().join(log_name(checkpoint.replica))))
    }

    /// Carries out `repair`, and opens the replica's files. A directory that belongs to another pipeline with
    /// the same name is first moved aside. `report` gets the lines for the application's log.
    pub(crate) fn open(&self, repair: Repair, report: &mut dyn FnMut(Line)) -> io::Result<Store> {
        self.resume_restart(report)?;
        self.repair_replica_file(&mut |repair| report(Line::Repair(repair)))?;
        let replica_file = NatsCheckpoint::stored(&self.directory).map_err(io::Error::other)?;
        if replica_file.as_ref().is_some_and(|file| file.id != self.key.id) {
            self.set_aside("it belongs to another pipeline with the same name", report)?;
            return self.open(Repair::Nothing, report);
        }
        if let Repair::Restart(first) = repair {
            self.restart(first, report)?;
            return self.open(Repair::Nothing, report);
        }
        let checkpoint = self.load_checkpoint(repair, replica_file.as_ref(), report)?;
        self.open_from(checkpoint, report)
    }

    /// Returns the stored checkpoint if it can be trusted, and otherwise stores that of a new replica.
    /// `replica_file` has the contents of `replica.json`.
    fn load_checkpoint(
        &self,
        repair: Repair,
        replica_file: Option<&NatsCheckpoint>,
        report: &mut dyn FnMut(Line),
    ) -> io::Result<Checkpoint> {
        let is_new = !self.directory.join("journal").exists();
        files::create_directories(&self.raft())?;
        let Storage { world, identity, .. } = &*self.storage;
        let disk = identity.id();
        let births = [identity.birth, world.birth(&self.raft())];
        let (stored, is_damaged) = match read_file::<Checkpoint>(&self.checkpoint_path()) {
            Err(error) if error.kind() == ErrorKind::InvalidData => (None, true),
            read => (read?, false),
        };
        let past = match (&stored, replica_file) {
            (Some(stored), _) => stored.past,
            (None, Some(file)) => file.nats_rank().map_or(Past::Nothing, Past::Nats),
            (None, None) if is_new => Past::Nothing,
            (None, None) => Past::Local,
        };
        let mut renew = |reason: Option<&str>| {
            self.renew(&Checkpoint { disk, births, past, ..Checkpoint::default() }, reason, report)
        };
        if let Repair::Forget(reason) = repair {
            return renew(Some(reason));
        }
        if is_damaged {
            return renew(Some("its checkpoint is damaged"));
        }
        let Some(mut stored) = stored else { return renew(None) };
        let is_node_copied = stored.births[0] != births[0];
        // If the node's directory is a copy too, the node decides for all replicas.
        let is_copied_alone = stored.births[1] != births[1] && !is_node_copied;
        if stored.disk != disk || is_copied_alone {
            return renew(Some("its directory is a copy, or was restored"));
        }
        if stored.births != births {
            stored.births = births;
            self.write_checkpoint(&stored)?;
        }
        Ok(stored)
    }

    /// Gives the replica a new id and an empty log. `reason` is `None` for a replica that is new.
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
        let write_ahead = Arc::new(WriteAhead::new(&stream));
        let log = match self.open_log(&checkpoint, &write_ahead) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                checkpoint = self.renew(&checkpoint, Some(&error.to_string()), report)?;
                self.open_log(&checkpoint, &write_ahead)?
            }
            opened => opened?,
        };
        let source = Source::new(&stream, REPLICATE).map_err(io::Error::other)?;
        // From now on, saving a note waits until the note is replicated.
        let notes = source.watch_notes();
        let Checkpoint { replica, disk, past, .. } = checkpoint;
        let has_history = log.state().history.is_some();
        let salvaged = if has_history { None } else { self.salvage_logs(replica, stream.committed()) };
        let machine = Machine::new(Shared {
            log,
            world: Arc::clone(&self.storage.world),
            stream: write_ahead,
            consumers: replica::Replica::new(&stream).map_err(io::Error::other)?,
            source: Mutex::new(Some(source)),
            state: Mutex::new(State::new(checkpoint.applied.clone(), self.is_partial())),
            partial_path: self.partial_path(),
            next: watch::Sender::new(checkpoint.applied.next),
            checkpoint_path: self.checkpoint_path(),
            stored: Mutex::new(Some(checkpoint)),
        });
        machine.stream.close_files_if_idle();
        let past =
            if let Past::Nats(rank) = past { Past::Nats(rank.ending_at(stream.committed())) } else { past };
        Ok(Store { stream, machine, notes, replica, disk, past, salvaged: salvaged.map(|it| it.end) })
    }

    fn open_log(&self, checkpoint: &Checkpoint, stream: &Arc<WriteAhead>) -> io::Result<Log> {
        let directory = self.raft().join(log_name(checkpoint.replica));
        let Storage { world, open_logs, .. } = &*self.storage;
        Log::open(&directory, checkpoint, open_logs, Arc::clone(world), Arc::clone(stream))
    }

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
    /// removed if it is blank. The replica keeps its id and its log, because a majority may need its vote. If
    /// this is interrupted after the old stream has moved, the next opening finishes it.
    fn restart(&self, first: Sequence, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        let stored = self.checkpoint()?;
        let old = self.open_stream()?;
        let was_blank = is_blank(&old);
        drop(old);
        // Whatever needs space comes before the old stream moves, so that a full disk doesn't cost the vote.
        let next = self.raft().join(NEXT_DIRECTORY);
        if let Err(error) = self.create_empty(&next, first, &stored) {
            // If this fails too, the next opening removes the files.
            let _ = fs::remove_dir_all(&next);
            return Err(error);
        }
        let reason = "the leader's events don't follow on from this replica's events";
        let aside = if was_blank { move_aside(&self.directory)? } else { self.set_aside(reason, report)? };
        self.move_next_into_place(&aside, stored.replica)?;
        if was_blank { fs::remove_dir_all(aside) } else { Ok(()) }
    }

    /// Finishes an interrupted [`restart`](Self::restart) if the old stream has moved, and otherwise removes
    /// what it has prepared, whose vote would become stale.
    fn resume_restart(&self, report: &mut dyn FnMut(Line)) -> io::Result<()> {
        // The application may have created the directory again.
        let is_vacant = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => true,
            entries => entries?.next().is_none(),
        };
        if !is_vacant {
            return self.discard_next();
        }
        let Some(aside) = try_moved_aside(&self.directory)?.pop() else { return Ok(()) };
        let next = self.at(aside.join(RAFT_DIRECTORY).join(NEXT_DIRECTORY));
        let Some(replica) = next.stored_replica()? else { return Ok(()) };
        // The old stream must not come back without its log.
        files::sync_parent(&aside)?;
        self.move_next_into_place(&aside, replica)?;
        let finished = "finished an interrupted replacement of this server's replica";
        // A stream that doesn't open may have events.
        let was_blank = self.at(aside.clone()).open_stream().is_ok_and(|old| is_blank(&old));
        if was_blank {
            report(Line::Change(finished.to_owned()));
            return fs::remove_dir_all(aside);
        }
        report(Line::Change(format!("{finished}; the old one is in {}", aside.display())));
        Ok(())
    }

    /// Removes the empty replica that an interrupted restart has prepared. That replica may have the log, if
    /// an operator has moved the old stream back, so the log first returns to this replica.
    fn discard_next(&self) -> io::Result<()> {
        let next = self.at(self.raft().join(NEXT_DIRECTORY));
        if !next.directory.exists() {
            return Ok(());
        }
        if let Some(replica) = next.stored_replica()? {
            let moved_log = next.raft().join(log_name(replica));
            let own_log = self.raft().join(log_name(replica));
            if moved_log.try_exists()? && !own_log.try_exists()? {
                files::rename(&moved_log, &own_log)?;
            }
        }
        fs::remove_dir_all(&next.directory)
    }

    /// Returns the replica's id, or `None` if its checkpoint is missing or damaged.
    fn stored_replica(&self) -> io::Result<Option<ReplicaId>> {
        match self.checkpoint() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(None),
            read => Ok(Some(read?.replica)),
        }
    }

    /// Gives the log of the stream in `aside` to the empty replica that was prepared there, unless that has
    /// happened already, and makes that replica this site's.
    fn move_next_into_place(&self, aside: &Path, replica: ReplicaId) -> io::Result<()> {
        let old_raft = aside.join(RAFT_DIRECTORY);
        let next = old_raft.join(NEXT_DIRECTORY);
        let old_log = old_raft.join(log_name(replica));
        let new_log = next.join(RAFT_DIRECTORY).join(log_name(replica));
        if old_log.try_exists()? && !new_log.try_exists()? {
            files::rename(&old_log, &new_log)?;
        } else {
            files::sync_parent(&new_log)?;
        }
        files::rename(&next, &self.directory)
    }

    /// Returns a site for the same replica in another directory.
    fn at(&self, directory: PathBuf) -> Self {
        Self::new(Arc::clone(&self.storage), self.key.clone(), directory, self.options.clone())
    }

    /// Creates all files of an empty replica that begins at `first`, apart from its log. It has the id and
    /// the vote of `stored`.
    fn create_empty(&self, directory: &Path, first: Sequence, stored: &Checkpoint) -> io::Result<()> {
        let empty = self.at(directory.to_owned());
        // Create `replica.json` and the empty stream.
        NatsCheckpoint::read(directory, self.key.id).map_err(io::Error::other)?;
        drop(self.options.clone().first_sequence(first).open(directory).map_err(io::Error::other)?);
        files::create_directories(&empty.raft())?;
        // The new stream lacks what the applied entries have written, so only a catch-up makes it whole.
        if stored.applied.last.is_some() {
            files::replace(&empty.partial_path(), b"")?;
        }
        let births = [stored.births[0], self.storage.world.birth(&empty.raft())];
        let past = stored.history.map_or(Past::Nothing, Past::Raft);
        let applied = Applied { dead_letters: 0, ..stored.applied.clone() };
        empty.write_checkpoint(&Checkpoint { births, past, applied, ..*stored })
    }
}

impl Store {
    /// Makes the replica the only voter of a new history. Any entry in its log may have been acknowledged, so
    /// all of them count as committed. The history begins in a term after `term`. `name` is that of this
    /// node.
    pub(crate) async fn seed(
        &self,
        site: &Arc<Site>,
        history: History,
        term: u64,
        name: &str,
    ) -> io::Result<()> {
        let machine = &self.machine;
        let replica = self.replica;
        self.commit_all_entries(site).await?;
        {
            let mut log = machine.log.state();
            let mut state = machine.state();
            let new_term = term.max(log.vote.unwrap_or_default().term) + 1;
            let first_entry = Id { term: new_term, leader: replica, index: next_index(log.last()) };
            let member = Member { disk: site.storage.identity.id(), name: name.to_owned() };
            let members = (Some(first_entry), Members::of_voters([(replica, member)].into()));
            let next = self.stream.committed();
            let applied = Applied { last: Some(first_entry), members, next, ..Applied::default() };
            let is_partial = false;
            *state = State::new(applied, is_partial);
            machine.next.send_replace(next);
            log.restart(history, Ballot { term: new_term, leader: replica, is_won: false }, first_entry);
        }
        tracing::debug!(group = site.key.name, ?history, "beginning a history alone");
        machine.unblock(Shared::end_catch_up).await
    }

    /// Commits the events that were salvaged from former logs, and then applies every entry of this log.
    async fn commit_all_entries(&self, site: &Arc<Site>) -> io::Result<()> {
        let machine = &self.machine;
        let replica = self.replica;
        let committed = self.stream.committed();
        if self.salvaged.is_some() {
            let salvaged = site.unblock(move |site| site.salvage_logs(replica, committed)).await;
            for batch in salvaged.iter().flat_map(|it| &it.batches) {
                machine.stream.commit(batch).map_err(io::Error::other)?;
            }
        }
        let entries: Vec<_> = machine.log.state().entries().cloned().collect();
        for entry in entries {
            machine.apply_entry(entry.into()).await?;
        }
        Ok(())
    }

    /// Closes the files, after openraft has stopped. `release` takes the stream from the application.
    pub(crate) fn close(self, release: impl FnOnce()) {
        let Self { stream, machine, .. } = self;
        machine.stream.detach();
        // The application may be waiting for events that will never be committed here.
        if stream.next_sequence() > stream.committed() {
            stream.clone().close();
        }
        release();
        // If the checkpoint fails, the next start only applies more entries.
        let _ = machine.checkpoint();
        *lock(&machine.stored) = None;
        machine.log.wal().close();
        drop(lock(&machine.source).take());
        stream.clone().close();
        // Wait for the journal's lock to be released, even if the application still has a handle.
        machine.stream.wait_until_closed();
    }
}
