//! Stores the addresses of peers that a node has learned at run time, and that its settings don't list. An
//! address is kept for as long as its peer is a member of the cluster.
//!
//! Over time, new servers may replace all the peers in the settings. The stored addresses let these servers
//! find each other after an outage or a restart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::raft::formats::types::DiskId;
use crate::raft::storage::file::{read_file, write_file};

const FILE: &str = "addresses";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Learned {
    /// The address of the node that wrote this file.
    own: String,
    pub(crate) peers: BTreeMap<DiskId, String>,
}

impl Learned {
    /// Reads the stored addresses. `own` is this node's address. A missing or damaged file counts as empty,
    /// and is rewritten once the addresses are learned again.
    pub(crate) fn read(directory: &Path, own: &str) -> Self {
        match read_file::<Self>(&directory.join(FILE)) {
            // A file with another address may have been copied from another cluster. Ignore it, so that this
            // node doesn't connect to the peers of that cluster.
            Ok(Some(stored)) if stored.own == own => stored,
            _ => Self { own: own.to_owned(), peers: BTreeMap::new() },
        }
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        write_file(&directory.join(FILE), self)
    }
}
