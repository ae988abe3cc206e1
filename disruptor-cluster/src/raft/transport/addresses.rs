//! Remembers the addresses that a node has learned and its settings lack, for as long as a member is there.
//! Servers that have replaced all configured peers then find each other after any outage, and after a
//! restart.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::raft::formats::types::DiskId;
use crate::raft::storage::file::{read_file, write_file};

const FILE: &str = "addresses";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Learned {
    /// The address of the node that has learned them.
    own: String,
    pub(crate) peers: BTreeMap<DiskId, String>,
}

impl Learned {
    /// Reads the stored addresses. `own` is this node's address. A missing or damaged file counts as empty,
    /// and is rewritten once the addresses are learned again.
    pub(crate) fn read(directory: &Path, own: &str) -> Self {
        let stored = read_file::<Self>(&directory.join(FILE)).ok().flatten();
        let empty = || Self { own: own.to_owned(), peers: BTreeMap::new() };
        // Ignore a file from a node with another address, so that a cloned cluster doesn't dial its original.
        stored.filter(|stored| stored.own == own).unwrap_or_else(empty)
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        write_file(&directory.join(FILE), self)
    }
}
