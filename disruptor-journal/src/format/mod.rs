//! The binary layout of a journal's files. `docs/reference/journal-format.md` documents it.

pub(crate) mod frame;
pub(crate) mod names;
pub(crate) mod progress;
pub(crate) mod reader;
pub(crate) mod ring;
pub(crate) mod segment;
pub(crate) mod snapshot;

/// The version of the format.
pub(crate) const VERSION: u32 = 1;

/// Each frame begins at a multiple of this.
pub(crate) const ALIGN: u64 = 8;

/// Rounds `length` up to the alignment of frames.
pub(crate) const fn aligned(length: u64) -> u64 {
    length.next_multiple_of(ALIGN)
}

/// Returns the checksum of bytes that begin with a magic, a version, and the field for this checksum.
pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
}
