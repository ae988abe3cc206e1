//! What a replica knows after a restart, apart from its log.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use disruptor_engine::{Sequence, files};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::message::Past;
use super::types::{Applied, Ballot, DiskId, History, ReplicaId, encode};

pub(crate) const FILE: &str = "checkpoint";

const FORMAT: u8 = 1;

/// The stream's files have everything in `applied`, and the log has the rest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) replica: ReplicaId,
    pub(crate) disk: DiskId,
    /// The birth times of the node's directory and of the replica's, which reveal a copy.
    pub(crate) births: [Option<u64>; 2],
    pub(crate) history: Option<History>,
    pub(crate) past: Past,
    pub(crate) vote: Option<Ballot>,
    pub(crate) applied: Applied,
    /// The first record of the log that is needed, and the end that the log had.
    pub(crate) log: (Sequence, Sequence),
}

impl Checkpoint {
    /// Returns the history of the replica's log, or else that of its events.
    pub(crate) fn lineage(&self) -> Option<History> {
        self.history.or(self.past.history())
    }

    /// Whether it relies on nothing in the stream's files.
    pub(crate) fn is_blank(&self) -> bool {
        self.applied.last.is_none() && self.past == Past::Nothing
    }

    /// Returns the checkpoint of a replica with a new id and an empty log, which keeps its events.
    pub(crate) fn renewed(&self) -> Self {
        let Self { disk, births, past, .. } = *self;
        Self { replica: fastrand::u64(1..), disk, births, past, ..Self::default() }
    }
}

/// Replaces a file with the CRC-32C of the rest, the format, and the value.
pub(crate) fn write_file(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = encode(value, vec![0, 0, 0, 0, FORMAT]);
    let checksum = crc32c::crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&checksum.to_le_bytes());
    files::replace(path, &bytes)
}

/// Returns `None` if there is no such file, and [`ErrorKind::InvalidData`] if it is damaged.
pub(crate) fn read_file<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let damaged = || io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()));
    let intact = bytes.split_first_chunk().filter(|(sum, rest)| crc32c::crc32c(rest).to_le_bytes() == **sum);
    match intact.ok_or_else(damaged)?.1 {
        [FORMAT, value @ ..] => postcard::from_bytes(value).map(Some).map_err(|_| damaged()),
        _ => {
            Err(io::Error::other(format!("a newer version wrote {}, so upgrade this server", path.display())))
        }
    }
}
