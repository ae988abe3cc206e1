//! Opens and closes a replica's files. Everything here waits for the disk.
//!
//! | in the stream's directory | content |
//! |---|---|
//! | `raft/checkpoint` | a [`Checkpoint`] |
//! | `raft/log-ID/` | the log of the replica with this id |
//! | `raft/partial` | empty; it exists from the beginning of a catch-up to its end |

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use disruptor_engine::replica::{self, NoteWatch, Source, WriteAhead};
use disruptor_engine::{Options, Sequence, Stream, files};
use tokio::sync::watch;
use tokio::time::Instant;

use super::log::{Log, next_index};
use super::machine::{Machine, Shared, State};
use super::salvage::SalvagedEnd;
use crate::lock::lock;
use crate::raft::formats::checkpoint::{self, Checkpoint, read_file, write_file};
use crate::raft::formats::message::Past;
use crate::raft::formats::types::{Applied, Ballot, DiskId, History, Id, Key, Members, ReplicaId};
use crate::raft::running::node::Node;
use crate::replication::checkpoint::{NatsCheckpoint, RAFT_DIRECTORY};
use crate::replication::{REPLICATE, is_blank, move_aside};

/// What happens to a replica's files before it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    Nothing,
    /// For this reason, the replica takes a new id and an empty log. It keeps its events.
    Forget(&'static str),
    /// The stream is moved aside, and an empty one begins at this sequence.
    Restart(Sequence),
    /// The replica begins this history as its only voter, after this term.
    Seed(History, u64),
}

/// Where a replica is stored.
pub(crate) struct Site {
    pub(crate) node: Arc<Node>,
    pub(crate) key: Key,
    pub(crate) directory: PathBuf,
    pub(crate) options: Options,
    /// Until when an operator lets the replica do without what is damaged.
    pub(crate) gives_up_until: Mutex<Option<Instant>>,
}

const PARTIAL: &str = "partial";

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

pub(crate) fn log_name(replica: ReplicaId) -> String {
    format!("log-{replica:016x}")
}

impl Site {
    pub(crate) fn raft(&self) -> PathBuf {
        self.directory.join(RAFT_DIRECTORY)
    }

    /// Runs a job that waits for the disk.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce(&Self) -> T + Send + 'static>(
        self: &Arc<Self>,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let site = Arc::clone(self);
        self.node.world.unblock(move || job(&site))
    }

    pub(crate) fn checkpoint(&self) -> io::Result<Checkpoint> {
        read_file(&self.raft().join(checkpoint::FILE))?.ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(crate) fn write_checkpoint(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        write_file(&self.raft().join(checkpoint::FILE), checkpoint)
    }

    /// Whether a catch-up has begun and not ended, so that the stream may lack consumers, timers or dead letters.
    pub(crate) fn is_partial(&self) -> bool {
        self.raft().join(PARTIAL).exists()
    }

    /// Replaces a damaged `replica.json`. Once there is a log, it only names the stream's id.
    fn repair_place(&self, say: &mut dyn FnMut(String)) -> io::Result<()> {
        if let Some(path) = NatsCheckpoint::find_damaged(&self.directory)
            && (self.checkpoint().is_ok() || !self.logs().is_empty())
        {
            NatsCheckpoint::create(&self.directory, self.key.id).map_err(io::Error::other)?;
            say(format!("{} was damaged, and is rewritten", path.display()));
        }
        Ok(())
    }

    /// Checks and repairs the files beside an open stream. Returns whether only opening them again can do so.
    pub(crate) fn scrub(&self, machine: &Shared, say: &mut dyn FnMut(String)) -> io::Result<bool> {
        let file = lock(&machine.file.1);
        let Some(checkpoint) = &*file else { return Ok(false) };
        if self.checkpoint().is_err() {
            self.write_checkpoint(checkpoint)?;
            say(format!("{} was damaged, and is rewritten", machine.file.0.display()));
        }
        self.repair_place(say)?;
        Ok(machine.log.wal().is_damaged(&self.raft().join(log_name(checkpoint.replica))))
    }

    /// Opens the files. `say` gets the lines for the application's log.
    pub(crate) fn open(&self, repair: Repair, say: &mut dyn FnMut(Line)) -> io::Result<Store> {
        self.repair_place(&mut |repair| say(Line::Repair(repair)))?;
        let place = NatsCheckpoint::stored(&self.directory).map_err(io::Error::other)?;
        if place.as_ref().is_some_and(|place| place.id != self.key.id) {
            self.set_aside("it belongs to another pipeline with the same name", say)?;
            return self.open(Repair::Nothing, say);
        }
        if let Repair::Restart(first) = repair {
            self.restart(first, say)?;
            return self.open(Repair::Nothing, say);
        }
        let (path, is_new) = (self.raft().join(checkpoint::FILE), !self.directory.join("journal").exists());
        files::create_directories(&self.raft())?;
        let (disk, births) =
            (self.node.identity.id(), [self.node.identity.birth, self.node.world.birth(&self.raft())]);
        let (stored, mut reason) = match read_file::<Checkpoint>(&path) {
            Err(error) if error.kind() == ErrorKind::InvalidData => (None, Some("its checkpoint is damaged")),
            read => (read?, None),
        };
        if let Some(stored) = &stored {
            // If the node's directory is a copy too, the node decides for all replicas.
            let is_copy = stored.births[0] == births[0] && stored.births[1] != births[1];
            reason = (stored.disk != disk || is_copy).then_some("its directory is a copy, or was restored");
        }
        reason = if let Repair::Forget(reason) = repair { Some(reason) } else { reason };
        let past = match (&stored, &place) {
            (Some(stored), _) => stored.past,
            (None, Some(place)) => place.nats_rank().map_or(Past::Nothing, Past::Nats),
            (None, None) if is_new => Past::Nothing,
            (None, None) => Past::Local,
        };
        let renew = |reason: Option<&str>, say: &mut dyn FnMut(Line)| {
            if let Some(reason) = reason {
                say(Line::Repair(format!(
                    "this replica votes again once it has caught up, because {reason}"
                )));
            }
            let new = Checkpoint { disk, births, past, ..Checkpoint::default() }.renewed();
            write_file(&path, &new).map(|()| new)
        };
        let mut checkpoint = match stored.filter(|_| reason.is_none()) {
            Some(stored) if stored.births == births => stored,
            Some(stored) => {
                let moved = Checkpoint { births, ..stored };
                write_file(&path, &moved).map(|()| moved)?
            }
            None => renew(reason, say)?,
        };
        NatsCheckpoint::read(&self.directory, self.key.id).map_err(io::Error::other)?;
        let stream = self.open_stream()?;
        if stream.committed() < checkpoint.applied.next {
            checkpoint = renew(Some("its journal has lost events"), say)?;
        }
        let (ahead, world) = (Arc::new(WriteAhead::new(&stream)), Arc::clone(&self.node.world));
        let open_log = |checkpoint: &Checkpoint| {
            let directory = self.raft().join(log_name(checkpoint.replica));
            Log::open(&directory, checkpoint, &self.node.open_logs, Arc::clone(&world), Arc::clone(&ahead))
        };
        let log = match open_log(&checkpoint) {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                checkpoint = renew(Some(&error.to_string()), say)?;
                open_log(&checkpoint)?
            }
            opened => opened?,
        };
        let source = Source::new(&stream, REPLICATE).map_err(io::Error::other)?;
        // From now on, saving a note waits until the note is replicated.
        let (notes, replica) = (source.watch_notes(), checkpoint.replica);
        let has_log = log.state().history.is_some();
        let salvaged = if has_log { None } else { self.salvage_logs(replica, stream.committed()) };
        let machine = Machine::new(Shared {
            log,
            world,
            stream: ahead,
            consumers: replica::Replica::new(&stream).map_err(io::Error::other)?,
            source: Mutex::new(Some(source)),
            state: Mutex::new(State::new(checkpoint.applied.clone(), self.is_partial())),
            partial: self.raft().join(PARTIAL),
            next: watch::Sender::new(checkpoint.applied.next),
            file: (path, Mutex::new(Some(checkpoint))),
        });
        machine.stream.close_files_if_idle();
        let past =
            if let Past::Nats(rank) = past { Past::Nats(rank.ending_at(stream.committed())) } else { past };
        Ok(Store { stream, machine, notes, replica, disk, past, salvaged: salvaged.map(|it| it.end) })
    }

    fn open_stream(&self) -> io::Result<Stream> {
        self.options
            .clone()
            .write_ahead(REPLICATE)
            .share_retention()
            .open(&self.directory)
            .map_err(io::Error::other)
    }

    fn set_aside(&self, reason: &str, say: &mut dyn FnMut(Line)) -> io::Result<PathBuf> {
        let aside = move_aside(&self.directory)?;
        say(Line::Change(format!("moved this server's replica to {}: {reason}", aside.display())));
        Ok(aside)
    }

    /// Replaces the stream with an empty one. The replica keeps its id and its log, because a majority may
    /// need its vote. If a crash interrupts this, it only loses those.
    fn restart(&self, first: Sequence, say: &mut dyn FnMut(Line)) -> io::Result<()> {
        let (stored, old) = (self.checkpoint()?, self.open_stream()?);
        let is_empty = is_blank(&old);
        drop(old);
        let reason = "the leader's events don't follow on from this replica's events";
        let aside = if is_empty { move_aside(&self.directory)? } else { self.set_aside(reason, say)? };
        NatsCheckpoint::read(&self.directory, self.key.id).map_err(io::Error::other)?;
        drop(self.options.clone().first_sequence(first).open(&self.directory).map_err(io::Error::other)?);
        files::create_directories(&self.raft())?;
        if stored.applied.last.is_some() {
            files::replace(&self.raft().join(PARTIAL), b"")?;
        }
        let log = log_name(stored.replica);
        files::rename(&aside.join(RAFT_DIRECTORY).join(&log), &self.raft().join(log))?;
        let births = [stored.births[0], self.node.world.birth(&self.raft())];
        let past = stored.history.map_or(Past::Nothing, Past::Raft);
        let applied = Applied { dead_letters: 0, ..stored.applied.clone() };
        self.write_checkpoint(&Checkpoint { births, past, applied, ..stored })?;
        if is_empty { fs::remove_dir_all(aside) } else { Ok(()) }
    }

    /// Removes the logs of the ids that the replica had before.
    pub(crate) fn remove_old_logs(&self, replica: ReplicaId) {
        for log in self.logs().iter().filter(|log| !log.ends_with(log_name(replica))) {
            // A log that stays only wastes space.
            let _ = fs::remove_dir_all(log);
        }
    }

    /// Returns the directories of the logs that can be listed.
    fn logs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.raft()).into_iter().flatten().flatten();
        let logs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("log-"));
        logs.map(|entry| entry.path()).collect()
    }
}

impl Store {
    /// Makes the replica the only voter of a new history. Any entry in its log may have been acknowledged, so
    /// all of them count as committed.
    pub(crate) async fn seed(&self, site: &Arc<Site>, history: History, term: u64) -> io::Result<()> {
        let (machine, replica, node) = (&self.machine, self.replica, &site.node);
        let committed = self.stream.committed();
        if self.salvaged.is_some() {
            let salvaged = site.unblock(move |site| site.salvage_logs(replica, committed)).await;
            let mut batches = salvaged.iter().flat_map(|it| &it.batches);
            batches.try_for_each(|batch| machine.stream.commit(batch)).map_err(io::Error::other)?;
        }
        let entries: Vec<_> = machine.log.state().entries().cloned().collect();
        for entry in entries {
            machine.apply_entry(entry.into()).await?;
        }
        {
            let (mut log, mut state) = (machine.log.state(), machine.state());
            let term = term.max(log.vote.unwrap_or_default().term) + 1;
            let id = Id { term, leader: replica, index: next_index(log.last()) };
            let members = (Some(id), Members::of_voters([(replica, node.member())].into()));
            let next = self.stream.committed();
            *state = State::new(Applied { last: Some(id), members, next, ..Applied::default() }, false);
            machine.next.send_replace(next);
            log.restart(history, Ballot { term, leader: replica, is_won: false }, id);
        }
        machine.unblock(Shared::end_catch_up).await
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
        // Without it, the next start applies more entries.
        let _ = machine.checkpoint();
        *lock(&machine.file.1) = None;
        machine.log.wal().close();
        drop(lock(&machine.source).take());
        stream.clone().close();
        // Wait for the journal's lock to be released, even if the application still has a handle.
        machine.stream.wait_until_closed();
    }
}
