//! Small files that survive a crash. With the feature `faults`, tests can kill the process at each step and
//! undo every write that wasn't synced.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

use crate::Error;

#[cfg(feature = "faults")]
use disruptor_crash::disk;

/// The plain file operations, for builds without crash tests. Only the owner can read what they create.
#[cfg(not(feature = "faults"))]
mod disk {
    use std::fs::{self, File};
    use std::io;
    use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
    use std::path::Path;

    pub(super) fn create(path: &Path) -> io::Result<File> {
        File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)
    }

    pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    pub(super) fn sync(file: &File) -> io::Result<()> {
        file.sync_data()
    }

    pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    pub(super) fn create_directory(path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().mode(0o700).create(path)
    }

    pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }
}

/// Names a step at which a test may kill the process.
pub(crate) fn crash_point(_step: &str) {
    #[cfg(feature = "faults")]
    disruptor_crash::point(_step);
}

/// Creates a directory and any missing parents for their owner only, and syncs the parent of each new
/// directory. Otherwise a power failure could lose a directory, even if the files in it were synced.
///
/// If the directory already exists and is empty, its parent is synced too.
///
/// # Errors
/// Returns the OS error.
pub fn create_directories(path: &Path) -> io::Result<()> {
    create_directories_except(path, Path::new(""))
}

/// Like [`create_directories`], but never creates `ancestor`, which someone else may have removed on purpose.
///
/// # Errors
/// Returns the OS error. In particular, creating a directory inside a missing `ancestor` fails.
pub fn create_directories_except(path: &Path, ancestor: &Path) -> io::Result<()> {
    // The parent of a relative path such as `data` is the empty path, which ends the recursion.
    if path.as_os_str().is_empty() || path == ancestor {
        return Ok(());
    }
    if path.is_dir() {
        // If the directory is empty, an earlier call may have created it, and been interrupted before the
        // sync. So sync it here.
        let is_empty = fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
        return if is_empty { sync_name_if_possible(path) } else { Ok(()) };
    }
    if let Some(parent) = path.parent() {
        create_directories_except(parent, ancestor)?;
    }
    // Someone else may have created it meanwhile.
    if let Err(error) = disk::create_directory(path)
        && (error.kind() != ErrorKind::AlreadyExists || !path.is_dir())
    {
        return Err(error);
    }
    sync_name_if_possible(path)
}

/// Leaves a directory to its owner if every user can enter it, as in the data of c84ff104 and before. Access
/// that was granted only to a group is deliberate, and stays.
pub fn make_private(directory: &Path) {
    if fs::metadata(directory).is_ok_and(|it| it.permissions().mode() & 0o007 != 0) {
        // Only the owner may change the mode, and some file systems have none.
        let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o700));
    }
}

/// Syncs the parent of `directory`, so that `directory` survives a power failure. Ignores the errors which
/// mean that this process can never sync the parent.
fn sync_name_if_possible(directory: &Path) -> io::Result<()> {
    let Err(error) = sync_parent(directory) else { return Ok(()) };
    match error.kind() {
        // A sync must open the parent, which the user may be allowed to write to, but not to read.
        ErrorKind::PermissionDenied => Ok(()),
        // The parent of a mount point may be on a file system that has no sync.
        ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput | ErrorKind::Unsupported => Ok(()),
        _ => Err(error),
    }
}

/// Opens a file for reading and writing. Creates it durably if it doesn't exist.
pub(crate) fn open_or_create(path: &Path) -> Result<File, Error> {
    match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let file = disk::create(path).map_err(Error::io("create", path))?;
            let directory = path.parent().expect("a file is in a directory");
            disk::sync_directory(directory).map_err(Error::io("sync", directory))?;
            Ok(file)
        }
        opened => opened.map_err(Error::io("open", path)),
    }
}

pub(crate) fn write_at(file: &File, path: &Path, bytes: &[u8], offset: u64) -> Result<(), Error> {
    disk::write_at(file, bytes, offset).map_err(Error::io("write", path))
}

pub(crate) fn sync(file: &File, path: &Path) -> Result<(), Error> {
    disk::sync(file).map_err(Error::io("sync", path))
}

/// Replaces a file atomically and durably: a crash leaves either the old or the new contents.
///
/// The contents first go to a file with the extension `unfinished` beside it, so only one writer may replace
/// a file at a time.
///
/// # Errors
/// Returns the OS error. The file then has either the old or the new contents.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    rewrite(path, contents, None)
}

/// Like [`replace`], but sets these permissions, such as `0o600` for a file with secrets.
///
/// # Errors
/// Fails like [`replace`].
pub fn replace_with_mode(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    rewrite(path, contents, Some(mode))
}

/// Like `replace`, but writes a checksum before the contents. [`read_checksummed`] verifies it.
pub(crate) fn replace_checksummed(path: &Path, contents: &[u8]) -> Result<(), Error> {
    let bytes = [&crc32c::crc32c(contents).to_le_bytes(), contents].concat();
    replace(path, &bytes).map_err(Error::io("write", path))
}

/// Writes the contents to a temporary file, syncs that file, and renames it to `path`. With a `mode`, the
/// temporary file has these permissions before anything is written to it.
fn rewrite(path: &Path, contents: &[u8], mode: Option<u32>) -> io::Result<()> {
    let unfinished = path.with_extension("unfinished");
    if let Some(mode) = mode {
        // A crash may have left a temporary file with wider permissions, so remove it. If it is still there
        // afterwards, `create_new` fails.
        let _ = fs::remove_file(&unfinished);
        // Only create the file. `disk::create` below opens it again, and keeps its permissions.
        File::options().write(true).create_new(true).mode(mode).open(&unfinished)?;
    }
    let file = disk::create(&unfinished)?;
    if let Err(error) = write_synced(&file, contents) {
        // Remove the partly written file, because on a full disk it would use up the last free space.
        let _ = fs::remove_file(&unfinished);
        return Err(error);
    }
    crash_point("replace.before");
    disk::rename(&unfinished, path)?;
    crash_point("replace.renamed");
    sync_parent(path)
}

/// Writes the contents to an empty file, and syncs it after every 2 MiB and at the end. A journal's sync
/// waits for everything that the disk is writing, so one large sync here would delay the journals' commits.
fn write_synced(file: &File, contents: &[u8]) -> io::Result<()> {
    const PART_BYTES: usize = 2 << 20;
    let mut written = 0;
    loop {
        let end = contents.len().min(written + PART_BYTES);
        disk::write_at(file, &contents[written..end], written as u64)?;
        disk::sync(file)?;
        if end == contents.len() {
            return Ok(());
        }
        written = end;
    }
}

/// Renames a file or a directory durably.
///
/// # Errors
/// Returns the OS error, for example if `to` is a directory that isn't empty.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    disk::rename(from, to)?;
    sync_parent(to)
}

/// Makes the creation or the removal of this name durable.
///
/// # Errors
/// Returns the OS error.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let directory = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        // A bare file name has the empty path as its parent, which stands for the current directory.
        _ => Path::new("."),
    };
    disk::sync_directory(directory)
}

/// Returns the contents that [`replace_checksummed`] has written, or `None` if there is no such file.
pub(crate) fn read_checksummed(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    let mut bytes = match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(Error::io("read", path))?,
    };
    check_checksum(path, &bytes)?;
    bytes.drain(..4);
    Ok(Some(bytes))
}

/// Checks the bytes of a file that [`replace_checksummed`] has written: the first four must be the checksum
/// of the rest.
pub(crate) fn check_checksum(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    if bytes.len() < 4 || bytes[..4] != crc32c::crc32c(&bytes[4..]).to_le_bytes() {
        return Err(Error::Damaged { path: path.to_owned(), reason: "its checksum is wrong" });
    }
    Ok(())
}

/// Verifies the checksum of a file that `replace_checksummed` has written, without holding the file in
/// memory. Returns the size of the contents after the checksum.
///
/// A missing file gives 0 if it was never written, and `Error::Lost` if it was (see [`check_not_lost`]).
pub(crate) fn verify_checksummed(path: &Path) -> Result<u64, Error> {
    const READ_BYTES: usize = 256 << 10;
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return check_not_lost(path).map(|()| 0),
        opened => opened.map_err(Error::io("open", path))?,
    };
    let mut reader = BufReader::with_capacity(READ_BYTES, file);
    let mut stored_checksum = Vec::new();
    (&mut reader).take(4).read_to_end(&mut stored_checksum).map_err(Error::io("read", path))?;
    let mut contents = crc32c::Crc32cWriter::new(io::sink());
    let size = io::copy(&mut reader, &mut contents).map_err(Error::io("read", path))?;
    if stored_checksum != contents.crc32c().to_le_bytes() {
        return Err(Error::Damaged { path: path.to_owned(), reason: "its checksum is wrong" });
    }
    Ok(size)
}

/// Returns the path of a file's witness: an empty file beside it, which shows that the file has been written.
#[must_use]
pub fn witness(path: &Path) -> PathBuf {
    path.with_extension("written")
}

/// Gives a durably written file its witness, so that [`check_not_lost`] notices if the file is lost.
///
/// Errors are ignored, and the witness isn't synced, because the next call recreates a missing witness.
pub fn add_witness(path: &Path) {
    let witness = witness(path);
    if !witness.exists() {
        let _ = disk::create(&witness);
    }
}

/// Removes a file's witness. Call this before you remove or rename the file. Otherwise the file counts as
/// lost.
///
/// # Errors
/// Returns the OS error.
pub fn remove_witness(path: &Path) -> io::Result<()> {
    match fs::remove_file(witness(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)),
    }
}

/// Fails if a file was written earlier, but is missing now. An empty file beside it, its `witness`, shows
/// that the file was written.
///
/// # Errors
/// Returns [`Error::Lost`] if the witness exists, and the file is missing.
pub fn check_not_lost(path: &Path) -> Result<(), Error> {
    let witness = witness(path);
    // Only `Ok(false)` proves that the file is missing. After an error, it may still be there.
    if witness.exists() && matches!(path.try_exists(), Ok(false)) {
        return Err(Error::Lost { path: path.to_owned(), reason: "is missing", witness });
    }
    Ok(())
}

/// The last line of sealed text: a character for each bit of a checksum, and a line feed.
const SEAL_BYTES: usize = 33;

/// Appends a checksum to text such as JSON, as a line of spaces and tabs. Other readers, including earlier
/// releases, take it for white space.
#[must_use]
pub fn seal(text: &[u8]) -> Vec<u8> {
    let mut sealed = text.to_vec();
    if !sealed.ends_with(b"\n") {
        sealed.push(b'\n');
    }
    let checksum = crc32c::crc32c(&sealed);
    let bits_lowest_first = (0..u32::BITS).map(|bit| (checksum >> bit) & 1);
    sealed.extend(bits_lowest_first.map(|bit| if bit == 1 { b'\t' } else { b' ' }));
    sealed.push(b'\n');
    sealed
}

/// Reads a file that ends with a checksum from [`seal`], verifies the checksum, and returns the text before
/// it. A file without such a checksum is returned as it is.
///
/// # Errors
/// Returns [`ErrorKind::InvalidData`] if the text doesn't match its checksum, or else the OS error.
pub fn read_sealed(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = fs::read(path)?;
    let Some(text) = strip_seal(&bytes) else { return Ok(bytes) };
    if seal(text) != bytes {
        let reason =
            "it is damaged, or was edited: if its contents are right, remove its last line, which is blank";
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    bytes.truncate(bytes.len() - SEAL_BYTES);
    Ok(bytes)
}

/// Returns the text before the seal, or `None` if the last line doesn't have the form of one.
fn strip_seal(bytes: &[u8]) -> Option<&[u8]> {
    let (text, last_line) = bytes.split_last_chunk::<SEAL_BYTES>()?;
    let bits = last_line.strip_suffix(b"\n")?;
    bits.iter().all(|byte| b" \t".contains(byte)).then_some(text)
}

/// Returns the sequence at the start of a checksummed file's contents, or `None` if there is no such file.
/// The checksum isn't verified.
pub(crate) fn read_sequence(path: &Path) -> Result<Option<Sequence>, Error> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(Error::io("open", path))?,
    };
    let offset_after_checksum = 4;
    let mut bytes = [0; 8];
    match file.read_exact_at(&mut bytes, offset_after_checksum) {
        // The file is too short, and so is damaged. Return 0, and leave it to the code that reads the whole
        // file to report the damage.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(Some(0)),
        Err(error) => Err(Error::io("read", path)(error)),
        Ok(()) => Ok(Some(Sequence::from_le_bytes(bytes))),
    }
}

pub(crate) fn read_all(file: &File, path: &Path) -> Result<Vec<u8>, Error> {
    let length = file.metadata().map_err(Error::io("read the size of", path))?.len();
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0).map_err(Error::io("read", path))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_removed_ancestor_is_not_created_again() {
        let scratch = tempfile::tempdir().expect("a directory");
        let pipeline = scratch.path().join("orders");
        let inner = pipeline.join("files/archive");
        let error = create_directories_except(&inner, &pipeline).expect_err("the ancestor is missing");
        assert_eq!(error.kind(), ErrorKind::NotFound);
        assert!(!pipeline.exists());

        fs::create_dir(&pipeline).expect("created");
        create_directories_except(&inner, &pipeline).expect("created");
        assert!(inner.is_dir());
    }

    #[test]
    fn no_changed_bit_gives_sealed_json_another_value() {
        let scratch = tempfile::tempdir().expect("a directory");
        let (path, text) = (scratch.path().join("sealed.json"), b"{\"id\": 17}\n");
        for intact in [seal(text), text.to_vec()] {
            fs::write(&path, intact).expect("written");
            assert_eq!(read_sealed(&path).expect("intact"), text);
        }
        for bit in 0..8 * seal(text).len() {
            let mut flipped = seal(text);
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, flipped).expect("written");
            assert!(read_sealed(&path).map_or(true, |read| read.starts_with(text)), "bit {bit}");
        }
    }

    #[test]
    fn a_secret_gets_its_mode_despite_a_leftover_that_all_can_read() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("tokens.json");
        fs::write(path.with_extension("unfinished"), "left by a crash").expect("written");
        replace_with_mode(&path, b"new", 0o600).expect("replaced");
        assert_eq!(fs::read(&path).expect("readable"), b"new");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(scratch.path()).expect("listed").count(), 1);
    }
}
