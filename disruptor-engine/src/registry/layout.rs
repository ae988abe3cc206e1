//! The names of consumers, and of their directories and files.

use std::fs;
use std::path::Path;

use crate::{Error, files};

/// The prefix of the consumers that hold [notes](crate::Stream::save_note).
pub(crate) const NOTE_PREFIX: &str = "_note-";

/// The prefix of the consumers that hold [groups](crate::Group).
pub(crate) const GROUP_PREFIX: &str = "_group-";

/// The prefix of the notes that hold the changes of groups. With a group's name, it fits a consumer's name.
pub(crate) const CHANGES_PREFIX: &str = "_note-_g-";

/// The name prefix of [positions](crate::Position) whose only purpose is to keep retention from removing
/// events. These positions are expected to lag, so they aren't listed as consumers.
pub const HOLD_PREFIX: &str = "_hold-";

const MAX_NAME_BYTES: usize = 100;

/// The files of a consumer.
pub(super) const POSITION: &str = "position";
pub(super) const OUTCOMES: &str = "outcomes";
pub(super) const SNAPSHOT: &str = "snapshot";
/// The two files to which a group's state is saved in turn, so that one survives a torn write.
pub(super) const SLOTS: [&str; 2] = ["snapshot.0", "snapshot.1"];

/// Removes a consumer's directory. The directory is renamed first, because a consumer with only some of its
/// files would count as damaged after a crash.
pub(super) fn remove_directory(directory: &Path) -> Result<(), Error> {
    let renamed = directory.with_file_name(".removed");
    // An earlier removal may have been interrupted.
    let _ = fs::remove_dir_all(&renamed);
    match files::rename(directory, &renamed) {
        Ok(()) => fs::remove_dir_all(&renamed).map_err(Error::io("remove", &renamed)),
        // Overlayfs can't rename a directory of a lower layer. After a crash, the removal must be repeated.
        Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => fs::remove_dir_all(directory)
            .and_then(|()| files::sync_parent(directory))
            .map_err(Error::io("remove", directory)),
        Err(error) => Err(Error::io("remove", directory)(error)),
    }
}

/// Whether a name has at most this length, and is valid for a directory on every OS.
pub(crate) fn is_portable_name(name: &str, max_bytes: usize) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    (1..=max_bytes).contains(&name.len()) && name.bytes().all(is_plain)
}

/// Checks that a consumer's name is valid. The name is also used for the consumer's directory.
pub(super) fn check_name(name: &str) -> Result<(), Error> {
    if is_portable_name(name, MAX_NAME_BYTES) { Ok(()) } else { Err(Error::Name { name: name.to_owned() }) }
}
