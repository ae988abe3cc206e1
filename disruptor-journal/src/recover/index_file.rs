//! The index of a full segment, stored in a file next to the segment. The file isn't synced, so readers
//! ignore an incomplete index.

use std::io::Write;

use rustix::fs::OFlags;
use zerocopy::little_endian::{I64, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::Index;
use crate::error::Error;
use crate::format::names::Name;
use crate::format::{VERSION, checksum};
use crate::storage::{Directory, Entry};

const MAGIC: &[u8; 8] = b"DPJINDEX";

/// Magic, version, checksum, journal, segment.
const HEAD: usize = 32;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct StoredEntry {
    sequence: I64,
    frame_offset: U64,
}

/// Returns the bytes of an index file with these encoded entries.
fn encode(journal: u64, segment: u64, entries: &[u8]) -> Vec<u8> {
    let mut bytes = [
        &MAGIC[..],
        &VERSION.to_le_bytes(),
        &[0; 4],
        &journal.to_le_bytes(),
        &segment.to_le_bytes(),
        entries,
    ]
    .concat();
    let checksum = checksum(&bytes);
    bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Writes the index of a segment.
pub(crate) fn write(directory: &Directory, journal: u64, segment: u64, index: &Index) -> Result<(), Error> {
    let entries = index
        .0
        .iter()
        .map(|&(sequence, at)| StoredEntry { sequence: sequence.into(), frame_offset: at.into() });
    let bytes = encode(journal, segment, entries.collect::<Vec<_>>().as_bytes());
    let path = Name::Index(segment).within(directory);
    // An older index may have another name.
    let _ = path.remove();
    let written = || path.open(OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)?.write_all(&bytes);
    written().map_err(Error::io("write", &path))
}

/// Reads the index of this segment, if there is a complete one.
pub(crate) fn read(segment_file: &Entry, journal: u64, segment: u64) -> Option<Index> {
    let bytes = Name::Index(segment).within(segment_file.directory()).read().ok()?;
    let entries = bytes.get(HEAD..)?;
    // Encoding the file again checks all fields of its head.
    if encode(journal, segment, entries) != bytes {
        return None;
    }
    let entries = <[StoredEntry]>::ref_from_bytes(entries).ok()?;
    Some(Index(entries.iter().map(|entry| (entry.sequence.get(), entry.frame_offset.get())).collect()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_index_there_and_back_and_none_that_is_damaged() {
        let scratch = tempfile::tempdir().expect("a directory");
        let directory = Directory::open(scratch.path()).expect("it exists");
        let index = Index(vec![(5, 4096), (90, 70_000)]);
        write(&directory, 7, 3, &index).expect("written");
        let segment = Name::Segment(3).within(&directory);
        assert_eq!(read(&segment, 7, 3), Some(index));
        assert_eq!(read(&segment, 8, 3), None);
        let path = Name::Index(3).within(&directory);
        let bytes = path.read().expect("there");
        assert_eq!(bytes[..12], *b"DPJINDEX\x01\0\0\0");
        assert_eq!(bytes[12..16], crc32c::crc32c(&[&bytes[..12], &bytes[16..]].concat()).to_le_bytes());
        assert_eq!(bytes[16..], [7_u64, 3, 5, 4096, 90, 70_000].map(u64::to_le_bytes).concat());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&*path, flipped).expect("written");
            assert_eq!(read(&segment, 7, 3), None, "bit {bit}");
        }
    }
}
