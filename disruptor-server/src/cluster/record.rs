//! `NAME/declaration.json`, with which a replica opens before the list can be read.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;
use disruptor_cluster::replication::{REPLICATE, copy_id, try_moved_aside};
use disruptor_engine::files;
use disruptor_engine::replica::ConsumerFiles;
use serde::{Deserialize, Serialize};

use crate::pipeline::{Pipeline, STREAM, check_definition_not_lost, read_definition, witness};
use crate::pipelines::{RECORD, is_replica};
use crate::stages::to_stored;
use crate::util::ignore_not_found;

/// A replica with this file was stopped for a deletion, so it doesn't open before the list is read.
pub(super) const DELETED: &str = "deleted";

/// What marks a stream's directory as a replica.
const REPLICA_FILE: &str = "replica.json";
const RAFT_DIRECTORY: &str = "raft";

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) listing: Listing,
    /// Whether an operator has chosen this server to lead.
    #[serde(default)]
    pub(super) is_promoted: bool,
}

impl Record {
    pub(super) fn new(listing: Listing) -> Self {
        Self { listing, is_promoted: false }
    }

    /// Reads the records of all replicas in a data directory.
    pub(super) fn read_all(data: &Path) -> io::Result<BTreeMap<String, Self>> {
        let read = |entry: fs::DirEntry| {
            // Directories with a dot in their names were moved aside, are being deleted, or are backups.
            let name = entry.file_name().into_string().ok().filter(|name| !name.contains('.'))?;
            let record = Self::read_or_rebuild(&entry.path())?;
            let definition: serde_json::Value = serde_json::from_str(&record.listing.definition).ok()?;
            (definition["name"] == name).then_some((name, record))
        };
        Ok(fs::read_dir(data)?.flatten().filter_map(read).collect())
    }

    /// Returns `None` if the file is missing or damaged.
    pub(super) fn read(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&files::read_sealed(&directory.join(RECORD)).ok()?).ok()
    }

    fn read_or_rebuild(directory: &Path) -> Option<Self> {
        let stored = Self::read(directory);
        if let Some(id) = copy_id(&directory.join(STREAM))
            && stored.as_ref().is_none_or(|it| it.listing.id != id)
            && let Ok(definition) = read_definition(directory)
            && definition.is_replicated()
        {
            // The record is damaged, or the directory is from 63fbeac, which has none.
            return Some(Self::new(Listing { id, ..Listing::new(to_stored(&definition).ok()?) }));
        }
        stored
    }

    /// Stores the record durably in the pipeline's directory, and creates that directory if necessary.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(RECORD);
        // A starting server saves all its records, and replacing each would delay the elections. An earlier
        // call may have ended before its last sync.
        if Self::read(directory).as_ref() == Some(self) {
            return files::sync_parent(&path);
        }
        if directory.is_dir() && !path.exists() {
            // An earlier call may have created `directory`, and `create_directories` won't sync its parent.
            files::sync_parent(directory)?;
        }
        files::create_directories(directory)?;
        // A definition may contain secrets.
        files::replace_with_mode(&path, &files::seal(&serde_json::to_vec_pretty(self)?), 0o600)
    }
}

/// Fails if this release can't read the definition.
pub(super) fn definition_of(text: &str) -> Result<Definition, Vec<Problem>> {
    crate::stages::from_stored("", text.as_bytes())
}

/// Durably removes the files that mark a directory as a replica. The events are kept.
pub(super) fn remove_replication_files(directory: &Path) -> io::Result<()> {
    // In this order, a crash at any step leaves nothing that looks damaged.
    let stream = directory.join(STREAM);
    ConsumerFiles::remove(&stream, REPLICATE).map_err(io::Error::other)?;
    ignore_not_found(fs::remove_file(stream.join(REPLICA_FILE)))?;
    ignore_not_found(fs::remove_dir_all(stream.join(RAFT_DIRECTORY)))?;
    ignore_not_found(files::sync_parent(&stream.join(REPLICA_FILE)))?;
    ignore_not_found(fs::remove_file(directory.join(RECORD)))?;
    files::sync_parent(&stream)
}

/// Whether the directory belongs to a pipeline that isn't replicated. That may have lost its definition, or
/// even the directory, but its name must not go to another pipeline.
pub(super) fn is_local(directory: &Path) -> bool {
    let has_replica_files =
        [REPLICA_FILE, RAFT_DIRECTORY].iter().any(|it| directory.join(STREAM).join(it).exists());
    let has_lost_definition = || check_definition_not_lost(directory).is_err() && !has_replica_files;
    !is_replica(directory) && (Pipeline::exists(directory) || has_lost_definition())
        || witness::find_loss(directory).is_some()
}

/// Whether a pipeline's directory has files of which the other replicas have no copy.
pub(super) fn has_own_files(directory: &Path) -> bool {
    let has_entries = |path: &Path| path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    has_entries(&directory.join("files"))
        || !try_moved_aside(&directory.join(STREAM)).is_ok_and(|all| all.is_empty())
}
