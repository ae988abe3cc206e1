//! The file `.running`, which exists while a server runs. If the next server finds the file, the previous
//! process didn't stop cleanly, and the file says what its stages were doing.
//!
//! Writes aren't synced, because they only have to survive the process. `docs/reference/formats.md` describes
//! the layout.
//!
//! The file consists of records of one size: a header, the record for a fatal signal, and then the markers.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const NAME: &str = ".running";
const VERSION: u64 = 1;

/// The size of the header and of each `Place` record.
const RECORD_BYTES: usize = 24;

/// The offset of the record for a fatal signal. The markers follow that record.
pub(super) const FATAL_OFFSET: usize = RECORD_BYTES;

/// The file is preallocated at startup, so that later writes succeed even on a full disk.
const INITIAL_BYTES: usize = RECORD_BYTES * 170;

/// A stage, identified by hashes so that a signal handler can copy it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StageId {
    pub(super) pipeline: u64,
    pub(super) stage: u64,
}

/// Returns the hash of a name. Zero marks an empty record, so the lowest bit is always set.
pub(super) fn hash(name: &str) -> u64 {
    u64::from_le_bytes(*Sha256::digest(name).first_chunk().expect("it has 32 bytes")) | 1
}

/// A stage, and the event or activity that it is busy with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) id: StageId,
    /// The event, or a negative number for an [activity](super::Activity) between events.
    pub(super) sequence: Sequence,
}

/// Writes the three words one after another, each in little-endian order.
fn encode_words(words: [u64; 3]) -> [u8; RECORD_BYTES] {
    std::array::from_fn(|at| words[at / 8].to_le_bytes()[at % 8])
}

fn decode_words(record: &[u8; RECORD_BYTES]) -> [u64; 3] {
    std::array::from_fn(|at| u64::from_le_bytes(record.as_chunks().0[at]))
}

impl Place {
    pub(super) fn encode(self) -> [u8; RECORD_BYTES] {
        encode_words([self.id.pipeline, self.id.stage, self.sequence.cast_unsigned()])
    }

    fn decode(record: &[u8; RECORD_BYTES]) -> Option<Self> {
        let [pipeline, stage, sequence] = decode_words(record);
        // An empty record is all zeros. `pipeline` is the hash of a name, and `hash` never returns 0.
        (pipeline != 0).then_some(Self { id: StageId { pipeline, stage }, sequence: sequence.cast_signed() })
    }
}

/// The information left by a process that didn't stop cleanly.
#[derive(Debug, Default)]
pub(super) struct Crash {
    /// When that process started, in seconds since 1970.
    pub(super) started: u64,
    /// The number of consecutive crashes before that process started.
    pub(super) earlier_crashes: u64,
    /// What the stage was doing when its thread raised a fatal signal or called `exit`.
    pub(super) fatal: Option<Place>,
    /// The places that had a marker.
    pub(super) marked: Vec<Place>,
}

/// Returns the crash of the previous process, or `None` if there is no readable file, as after a clean stop.
/// A file that is too short or has another version counts as a crash without details.
pub(super) fn read_previous_crash(directory: &Path) -> Option<Crash> {
    let bytes = fs::read(directory.join(NAME)).ok()?;
    let (records, _partial_record) = bytes.as_chunks::<RECORD_BYTES>();
    let [header, fatal, markers @ ..] = records else { return Some(Crash::default()) };
    // `VERSION` is a constant, so this pattern matches only a header with that version.
    let [VERSION, started, earlier_crashes] = decode_words(header) else { return Some(Crash::default()) };
    let marked = markers.iter().filter_map(Place::decode).collect();
    Some(Crash { started, earlier_crashes, fatal: Place::decode(fatal), marked })
}

/// Creates the file `.running` for this process, or empties the one that a crash has left. The header gets
/// the start time in seconds since 1970, and the number of crashes in a row before this start.
pub(super) fn create_running_file(directory: &Path, started: u64, earlier_crashes: u64) -> io::Result<File> {
    // An existing file is overwritten in place, which needs no free space.
    let file = File::options().write(true).create(true).truncate(false).open(directory.join(NAME))?;
    let mut bytes = vec![0; INITIAL_BYTES];
    bytes[..RECORD_BYTES].copy_from_slice(&encode_words([VERSION, started, earlier_crashes]));
    file.write_all_at(&bytes, 0)?;
    // An existing file may be longer than `INITIAL_BYTES`. Cut off what the old process wrote there.
    file.set_len(INITIAL_BYTES as u64)?;
    Ok(file)
}

/// Overwrites the marker with the index `slot`, or erases it. An error is ignored: the server then just has
/// less information about a crash when it restarts.
pub(super) fn write_marker(file: &File, slot: usize, place: Option<Place>) {
    let record = place.map_or([0; RECORD_BYTES], Place::encode);
    let first_marker_offset = FATAL_OFFSET + RECORD_BYTES;
    let offset = first_marker_offset + slot * RECORD_BYTES;
    let _ = file.write_all_at(&record, offset as u64);
}

pub(super) fn remove_running_file(directory: &Path) {
    let _ = fs::remove_file(directory.join(NAME));
}
