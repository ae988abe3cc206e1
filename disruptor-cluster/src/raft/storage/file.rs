//! Small files with a checksum, which are replaced as a whole.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use disruptor_engine::files;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::raft::formats::types::encode;

const FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 4;

/// Replaces a file atomically. The file consists of a CRC-32C of all later bytes, one byte for the format's
/// version, and the encoded value.
pub(crate) fn write_file(path: &Path, value: &impl Serialize) -> io::Result<()> {
    // `encode` appends to this buffer. The four zeros leave room for the checksum.
    let mut bytes = encode(value, vec![0, 0, 0, 0, FORMAT]);
    let (checksum, contents) = bytes.split_at_mut(CHECKSUM_BYTES);
    checksum.copy_from_slice(&crc32c::crc32c(contents).to_le_bytes());
    files::replace(path, &bytes)
}

/// Returns `None` if there is no such file, and [`ErrorKind::InvalidData`] if it is damaged.
pub(crate) fn read_file<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let damaged = || io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", path.display()));
    let (checksum, contents) = bytes.split_first_chunk::<CHECKSUM_BYTES>().ok_or_else(damaged)?;
    if crc32c::crc32c(contents).to_le_bytes() != *checksum {
        return Err(damaged());
    }
    // The checksum is right, so another value in the first byte is a later format, and not damage.
    match contents {
        [FORMAT, value @ ..] => postcard::from_bytes(value).map(Some).map_err(|_| damaged()),
        _ => {
            Err(io::Error::other(format!("a newer version wrote {}, so upgrade this server", path.display())))
        }
    }
}
