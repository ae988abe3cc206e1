//! Where a replica's files are, whether or not they are open.
//!
//! | in the stream's directory | content |
//! |---|---|
//! | `raft/checkpoint` | a [`Checkpoint`] |
//! | `raft/dropped-…/` | the events of entries that a leader has replaced |
//! | `raft/history-…` | empty; it names the history of the events, if a recovery has begun that history |
//! | `raft/log-ID/` | the log of the replica with this id |
//! | `raft/next/` | an empty replica that is about to replace this one |
//! | `raft/partial` | empty; it exists from the beginning of a catch-up to its end |

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Options, lock};
use tokio::time::Instant;

use super::file::{read_file, write_file};
use super::identity::DiskIdentity;
use super::wal::OpenLogs;
use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::types::{Key, ReplicaId};
use crate::raft::world::World;
use crate::replication::repair::is_broken_file;
use crate::replication::replica_file::RAFT_DIRECTORY;

/// How long a recovery waits for damaged replicas to open.
pub(crate) const HEALING_TIME: Duration = Duration::from_secs(10);

/// What the replicas of a node share.
pub(crate) struct Storage {
    pub(crate) world: Arc<dyn World>,
    pub(crate) identity: Arc<DiskIdentity>,
    /// Each open log has a clone.
    pub(crate) open_logs: Arc<OpenLogs>,
}

/// Where a replica is stored.
pub(crate) struct ReplicaDirectory {
    pub(crate) storage: Arc<Storage>,
    pub(crate) key: Key,
    pub(crate) directory: PathBuf,
    pub(crate) options: Options,
    /// Until this time, the replica may drop a damaged part that no other replica has.
    may_drop_damage_until: Mutex<Option<Instant>>,
}

pub(crate) fn log_name(replica: ReplicaId) -> String {
    format!("log-{replica:016x}")
}

impl ReplicaDirectory {
    pub(crate) fn new(storage: Arc<Storage>, key: Key, directory: PathBuf, options: Options) -> Self {
        Self { storage, key, directory, options, may_drop_damage_until: Mutex::default() }
    }

    pub(crate) fn raft_directory(&self) -> PathBuf {
        self.directory.join(RAFT_DIRECTORY)
    }

    /// Each id of the replica has its own log.
    pub(crate) fn log_directory(&self, replica: ReplicaId) -> PathBuf {
        self.raft_directory().join(log_name(replica))
    }

    pub(crate) fn checkpoint_path(&self) -> PathBuf {
        self.raft_directory().join("checkpoint")
    }

    pub(crate) fn catch_up_mark_path(&self) -> PathBuf {
        self.raft_directory().join("partial")
    }

    /// Runs a job that blocks on the disk, without blocking the calling task.
    pub(crate) fn unblock<T: Send + 'static, F: FnOnce(&Self) -> T + Send + 'static>(
        self: &Arc<Self>,
        job: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let replica_directory = Arc::clone(self);
        self.storage.world.unblock(move || job(&replica_directory))
    }

    pub(crate) fn read_checkpoint(&self) -> io::Result<Checkpoint> {
        read_file(&self.checkpoint_path())?.ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(crate) fn write_checkpoint(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        write_file(&self.checkpoint_path(), checkpoint)
    }

    /// If so, the stream may lack consumers, timers or dead letters.
    pub(crate) fn is_mid_catch_up(&self) -> io::Result<bool> {
        match self.catch_up_mark_path().try_exists() {
            // A file marks the catch-up. If that file is damaged, count it as present, because returning the
            // error would keep the replica from opening.
            Err(error) if is_broken_file(&error) => Ok(true),
            exists => exists,
        }
    }

    /// For a limited time, allows the replica to drop damaged data that no other replica has, so that it can
    /// open. An operator gives this permission with a recovery or with `cluster resolve`.
    pub(crate) fn allow_dropping_damage(&self) {
        // The permission must outlast a recovery's wait for the replica to open, which is `HEALING_TIME`.
        *lock(&self.may_drop_damage_until) = Some(Instant::now() + 2 * HEALING_TIME);
    }

    pub(crate) fn may_drop_damage(&self) -> bool {
        lock(&self.may_drop_damage_until).is_some_and(|until| Instant::now() < until)
    }

    /// Removes the Raft logs that the replica wrote under its former ids. `replica` is its current id.
    pub(crate) fn remove_old_logs(&self, replica: ReplicaId) {
        let logs = self.list_logs().unwrap_or_default();
        for log in logs.iter().filter(|log| !log.ends_with(log_name(replica))) {
            // A log that stays only wastes space.
            let _ = fs::remove_dir_all(log);
        }
    }

    /// Returns the directories of this replica's logs, under its current and former ids.
    ///
    /// An error doesn't mean that there are no logs. A caller that assumes so can lose data.
    pub(crate) fn list_logs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(self.raft_directory()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut logs = Vec::new();
        for entry in entries {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with("log-") {
                logs.push(entry.path());
            }
        }
        Ok(logs)
    }
}
