//! Reads notes and positions from the files of a stream that another process may have open.

use std::fs;
use std::path::Path;

use disruptor_runtime::Sequence;

use super::layout::{NOTE_PREFIX, POSITION, SNAPSHOT, check_name};
use super::named::load_snapshot;
use super::record;
use crate::Error;

/// Reads a note without opening its stream.
pub(crate) fn read_note(stream: &Path, name: &str) -> Result<Option<Vec<u8>>, Error> {
    // A note is stored as the snapshot of a consumer whose name has this prefix. The snapshot also has a
    // sequence, which isn't needed here.
    let name = format!("{NOTE_PREFIX}{name}");
    check_name(&name)?;
    Ok(load_snapshot(stream.join("consumers").join(name).join(SNAPSHOT))?.map(|(_, note)| note))
}

/// Returns the name and the stored position of each consumer whose name begins with `prefix`, without opening
/// the stream. A consumer is left out if its position file is missing or has no intact position.
pub(crate) fn read_positions(stream: &Path, prefix: &str) -> Result<Vec<(String, Sequence)>, Error> {
    let directory = &stream.join("consumers");
    let mut positions = Vec::new();
    for entry in fs::read_dir(directory).map_err(Error::io("list", directory))? {
        let entry = entry.map_err(Error::io("list", directory))?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        let path = entry.path().join(POSITION);
        if !name.starts_with(prefix) || !path.is_file() {
            continue;
        }
        let bytes = fs::read(&path).map_err(Error::io("read", &path))?;
        if let (_, Some(position)) = record::newest_counter_and_position(&bytes) {
            positions.push((name, position));
        }
    }
    Ok(positions)
}
