//! A server's on-disk copy of the pipeline list. The server uses the copy to restore entries that the list
//! has lost.
//!
//! | in the data directory | content |
//! |---|---|
//! | `NAME/declaration.json` | a [`Record`] as JSON |
//! | `deleted.json` | the tombstones as JSON: `[["NAME", ID], …]` |
//! | `NAME.aside-TIME/` | a replica whose name another pipeline has now; the server doesn't open it |
//!
//! The *list* is the cluster's shared list of replicated pipelines, and a `Listing` is one entry of it. A
//! *tombstone* is the name and id of a deleted pipeline. Both JSON files are *sealed*: they end with a
//! checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use disruptor_api::Definition;
use disruptor_cluster::Listing;
use disruptor_cluster::replication::{REPLICATE, copy_id};
use disruptor_engine::files;
use disruptor_engine::replica::ConsumerFiles;
use serde::{Deserialize, Serialize};

use crate::pipeline::{Pipeline, STREAM, check_definition_not_lost, read_definition};
use crate::pipelines::{RECORD, is_replica};
use crate::util::{ignore_not_found, log};

/// What marks a stream's directory as a replica.
const REPLICA_FILE: &str = "replica.json";
const RAFT_DIRECTORY: &str = "raft";

const TOMBSTONES: &str = "deleted.json";

/// A definition may contain secrets.
const PRIVATE_MODE: u32 = 0o600;

/// What a server knows about a pipeline of which it has a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) listing: Listing,
    /// Whether the pipeline was local, and isn't declared in the cluster yet. This server must become the
    /// leader before other servers learn of the pipeline. Otherwise another server would start an empty
    /// history.
    #[serde(default)]
    pub(super) is_converting: bool,
    /// Whether an operator has chosen this server to lead.
    #[serde(default)]
    pub(super) is_promoted: bool,
}

impl Record {
    pub(super) fn new(listing: Listing) -> Self {
        Self { listing, is_converting: false, is_promoted: false }
    }

    /// Reads the records of all replicas in a data directory.
    pub(super) fn read_all(data: &Path) -> io::Result<BTreeMap<String, Self>> {
        Ok(fs::read_dir(data)?.flatten().filter_map(|entry| Self::read_entry(&entry)).collect())
    }

    /// Returns the name and the `Record` of the replica in `entry`, a subdirectory of the data directory.
    /// Returns `None` if there is no record, or if the record's pipeline isn't named like the subdirectory.
    fn read_entry(entry: &fs::DirEntry) -> Option<(String, Self)> {
        let name = entry.file_name().into_string().ok()?;
        // Directories with a dot in their names were moved aside, are being deleted, or are backups.
        if name.contains('.') {
            return None;
        }
        let record = Self::read_or_rebuild(&entry.path())?;
        let definition: serde_json::Value = serde_json::from_str(&record.listing.definition).ok()?;
        if definition["name"] == name { Some((name, record)) } else { None }
    }

    /// Returns the record in this pipeline's directory, or `None` if the file is missing or damaged.
    pub(super) fn read_file(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&files::read_sealed(&directory.join(RECORD)).ok()?).ok()
    }

    /// Returns the `Record` of the replica in this directory. If the stored record is missing or stale, this
    /// tries to rebuild it from the replica's other files. Nothing is written.
    fn read_or_rebuild(directory: &Path) -> Option<Self> {
        let stored = Self::read_file(directory);
        let definition = read_definition(directory).ok().filter(|definition| definition.is_replicated());
        // This is the pipeline id in the stream's `replica.json`.
        let id = copy_id(&directory.join(STREAM));
        let (Some(definition), Some(id)) = (definition, id) else {
            // No record can be rebuilt without the definition and the id, so keep the stored one, if any.
            return stored;
        };
        match stored {
            Some(record) if record.listing.id == id => Some(record),
            // The record is damaged, or the directory is from 63fbeac, which has none.
            _ => Self::rebuild(directory, id, &definition),
        }
    }

    /// Makes a new record for the replica in this directory.
    fn rebuild(directory: &Path, id: u64, definition: &Definition) -> Option<Self> {
        let json = crate::stages::to_stored(definition).ok()?;
        let mut listing = Listing::of_replica(id, &json);
        listing.has_events = may_have_events(directory);
        Some(Self::new(listing))
    }

    /// Stores the record durably in the pipeline's directory, and creates that directory if necessary.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(RECORD);
        let contents = files::seal(&serde_json::to_vec_pretty(self)?);
        // Don't replace a file that is already right. A starting server saves all its records in turn, and
        // replacing each would delay the pipelines' elections.
        if is_private_file_with(&path, &contents) {
            // An earlier call may have ended after it renamed the file into place, but before it synced the
            // directory. So sync the directory now.
            return files::sync_parent(&path);
        }
        if directory.is_dir() && !path.exists() {
            // An earlier call may have created `directory`, and ended before it synced the parent. Sync the
            // parent here, because `create_directories` skips that sync if `directory` has files in it.
            files::sync_parent(directory)?;
        }
        files::create_directories(directory)?;
        files::replace_with_mode(&path, &contents, PRIVATE_MODE)
    }
}

/// Whether the file has exactly these contents, and only its owner may read it.
fn is_private_file_with(path: &Path, contents: &[u8]) -> bool {
    let is_private = fs::metadata(path).is_ok_and(|file| file.mode() & 0o777 == PRIVATE_MODE);
    is_private && fs::read(path).is_ok_and(|stored| stored == contents)
}

/// Whether a replica may have events. It has none if it comes from NATS, and its `replica.json` shows that it
/// has never seen a leader.
fn may_have_events(directory: &Path) -> bool {
    let bytes = fs::read(directory.join(STREAM).join(REPLICA_FILE)).unwrap_or_default();
    let is_on_raft = directory.join(STREAM).join(RAFT_DIRECTORY).exists();
    if is_on_raft {
        // A replica on Raft doesn't record its leader in `replica.json`, so assume that it has events.
        return true;
    }
    let Ok(json) = serde_json::from_slice::<serde_json::Value>(&bytes) else { return true };
    // Don't go by the stream position in `json`: it is written only periodically, and may lag behind.
    !json["leader"].is_null()
}

/// Durably removes the files that mark a directory as a replica. The events are kept.
pub(super) fn remove_replication_files(directory: &Path) -> io::Result<()> {
    // A crash can stop this at any step, so the order matters.
    //
    // First remove `REPLICATE`, the consumer that replicates the stream. A stream with only that consumer
    // left would look like a damaged replica, and its retention would wait for the consumer.
    ConsumerFiles::remove(&directory.join(STREAM), REPLICATE).map_err(io::Error::other)?;
    // Remove `replica_file` before Raft's log. If only the log were gone, the replica would look damaged.
    let replica_file = directory.join(STREAM).join(REPLICA_FILE);
    ignore_not_found(fs::remove_file(&replica_file))?;
    ignore_not_found(fs::remove_dir_all(directory.join(STREAM).join(RAFT_DIRECTORY)))?;
    ignore_not_found(files::sync_parent(&replica_file))?;
    // Remove `record` last, and durably. The pipeline may go on to accept events as a local pipeline. If a
    // power failure then brought `record` back, the pipeline would open as a replica.
    let record = directory.join(RECORD);
    ignore_not_found(fs::remove_file(&record))?;
    ignore_not_found(files::sync_parent(&record))
}

/// Whether the directory belongs to a local pipeline, that is, one that isn't replicated.
pub(super) fn is_local(directory: &Path) -> bool {
    if is_replica(directory) {
        return false;
    }
    // The definition file exists. The pipeline counts as local even if that file is unreadable.
    if Pipeline::exists(directory) {
        return true;
    }
    // The directory may have lost its definition file. Its events must not become another pipeline's. So it
    // still counts as local, unless it has a replica's files.
    let stream = directory.join(STREAM);
    let has_replica_files = stream.join(REPLICA_FILE).exists() || stream.join(RAFT_DIRECTORY).exists();
    check_definition_not_lost(directory).is_err() && !has_replica_files
}

/// The names and ids of all pipelines that this server knows to be deleted.
pub(super) struct Tombstones {
    path: PathBuf,
    pub(super) all: BTreeSet<(String, u64)>,
    /// Whether the file has exactly these tombstones.
    pub(super) is_saved: bool,
}

impl Tombstones {
    /// Reads the names and ids of the deleted pipelines. A missing or damaged file gives an empty set.
    pub(super) fn read(data: &Path) -> io::Result<Self> {
        let path = data.join(TOMBSTONES);
        let parse =
            |text: Vec<u8>| serde_json::from_slice(&text).map_err(|_| io::ErrorKind::InvalidData.into());
        let all: BTreeSet<_> = match files::read_sealed(&path).and_then(parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                log(format_args!("{} is damaged, and is restored from the pipeline list", path.display()));
                BTreeSet::new()
            }
            Err(error) => return Err(error),
            Ok(tombstones) => tombstones,
        };
        Ok(Self { path, all, is_saved: true })
    }

    pub(super) fn has(&self, name: &str, id: u64) -> bool {
        self.all.contains(&(name.to_owned(), id))
    }

    pub(super) fn add(&mut self, more: impl IntoIterator<Item = (String, u64)>) {
        for tombstone in more {
            if self.all.insert(tombstone) {
                self.is_saved = false;
            }
        }
        self.save();
    }

    pub(super) fn remove(&mut self, name: &str, id: u64) {
        if self.all.remove(&(name.to_owned(), id)) {
            self.is_saved = false;
        }
        self.save();
    }

    /// Writes the file if it is out of date. A full disk must not prevent a deletion, so a failed write is
    /// simply retried by a later call.
    fn save(&mut self) {
        if !self.is_saved {
            self.is_saved = self.write().is_ok();
        }
    }

    fn write(&self) -> io::Result<()> {
        files::replace_with_mode(&self.path, &files::seal(&serde_json::to_vec(&self.all)?), PRIVATE_MODE)
    }
}
