//! The state of a file at the time of a scan.
//!
//! A file input *scans* for its files again and again, and makes an `Entry` for each file that it finds. A
//! file's *content* is its bytes after decompression, without leading zeros. A *fingerprint* identifies
//! content by its length and by checksums of its start and its end.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::content::{Content, Fingerprint};

/// How much of a file is kept in memory, to tell most files apart without reading them.
const START_BYTES: u64 = 1 << 10;

/// Nanoseconds since 1970.
pub(super) type Time = u64;

pub(super) fn time(time: SystemTime) -> Time {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as Time)
}

/// Identifies a file on this machine. An inode can be reused, but the new file then has a different birth
/// time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileId {
    pub(super) device: u64,
    pub(super) inode: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) created: Option<Time>,
}

impl FileId {
    /// Whether both ids refer to the same file. Birth times are compared only if they are known.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let has_same_inode = self.device == other.device && self.inode == other.inode;
        match (self.created, other.created) {
            (Some(created), Some(other_created)) => has_same_inode && created == other_created,
            _ => has_same_inode,
        }
    }

    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok().map(time) }
    }
}

/// Changes when a file is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) size: u64,
    pub(super) modified: Time,
}

impl Version {
    fn of(metadata: &Metadata) -> Self {
        Self { size: metadata.len(), modified: metadata.modified().map_or(0, time) }
    }

    pub(super) fn age(&self) -> Duration {
        Duration::from_nanos(time(SystemTime::now()).saturating_sub(self.modified))
    }
}

/// Why a file belongs to an input.
#[derive(Clone, Debug)]
pub(super) enum Role {
    /// The file matches the input's path.
    MatchesPath,
    /// The file has a rotated name. If the file is unknown and older than `since`, it predates the input.
    Rotated { since: Time },
    /// The file no longer has a name that the input recognizes, but it is still open.
    Held { file: Arc<File>, is_deleted: bool },
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) path: PathBuf,
    pub(super) name: String,
    pub(super) role: Role,
    pub(super) id: FileId,
    pub(super) version: Version,
    pub(super) cache: Arc<Cache>,
}

/// What is known about one version of a file.
#[derive(Debug, Default)]
pub(super) struct Cache {
    start: OnceLock<Vec<u8>>,
    /// A damaged archive's error is cached too, because decompressing it again is pointless.
    fingerprint: OnceLock<Result<Fingerprint, String>>,
}

impl Cache {
    /// Whether computing the fingerprint has shown that the file is a damaged or incomplete archive.
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.fingerprint.get(), Some(Err(_)))
    }
}

/// Whether an error comes from the OS or from a lack of memory, and not from the file's content.
fn may_be_temporary(error: &io::Error) -> bool {
    error.raw_os_error().is_some() || error.kind() == ErrorKind::OutOfMemory
}

impl Entry {
    pub(super) fn new(path: PathBuf, role: Role, metadata: &Metadata) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self {
            path,
            name,
            role,
            id: FileId::of(metadata),
            version: Version::of(metadata),
            cache: Arc::default(),
        }
    }

    pub(super) fn matches_path(&self) -> bool {
        matches!(self.role, Role::MatchesPath)
    }

    pub(super) fn is_held(&self) -> bool {
        matches!(self.role, Role::Held { .. })
    }

    /// Reads the file's size and modification time again, and empties the cache if they have changed. Does
    /// nothing if the path is gone, or leads to another file by now.
    pub(super) fn refresh(&mut self) {
        let Ok(metadata) = fs::metadata(&self.path) else { return };
        let version = Version::of(&metadata);
        if FileId::of(&metadata) == self.id && version != self.version {
            self.version = version;
            self.cache = Arc::default();
        }
    }

    /// Opens the file. Fails with [`ErrorKind::NotFound`] if the file was renamed since the scan.
    pub(super) fn open(&self) -> io::Result<Content> {
        // This file was deleted or renamed, but the input still has it open.
        if let Role::Held { file, .. } = &self.role {
            return Content::new(Arc::clone(file));
        }
        // Use `O_NONBLOCK`, because the file may have been replaced by a FIFO, and opening a FIFO would
        // otherwise block.
        let file =
            File::options().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(&self.path)?;
        // Another file may have taken the path since the scan, as after a log rotation.
        if FileId::of(&file.metadata()?) != self.id {
            return Err(ErrorKind::NotFound.into());
        }
        Content::new(Arc::new(file))
    }

    /// Returns the first bytes of the content.
    pub(super) fn start(&self) -> io::Result<&[u8]> {
        if let Some(start) = self.cache.start.get() {
            return Ok(start);
        }
        let start = self.open()?.read(0, START_BYTES)?;
        Ok(self.cache.start.get_or_init(|| start))
    }

    /// Returns the fingerprint of the whole content, which is computed once for each version of the file.
    pub(super) fn fingerprint(&self) -> io::Result<Fingerprint> {
        if let Some(cached) = self.cache.fingerprint.get() {
            return cached.clone().map_err(io::Error::other);
        }
        let content = self.open()?;
        let max_decompressed_bytes = u64::MAX;
        let to_cache = match content.fingerprint(self.version.size, max_decompressed_bytes) {
            Ok(fingerprint) => Ok(fingerprint),
            // Return without caching, so that the next call tries again.
            Err(error) if may_be_temporary(&error) => return Err(error),
            // A lasting error comes from a damaged compressed file. Cache it, because a retry would fail too.
            Err(error) => Err(format!("the archive is damaged or incomplete: {error}")),
        };
        self.cache.fingerprint.get_or_init(|| to_cache).clone().map_err(io::Error::other)
    }

    /// Whether the file's content, as it is now, begins with the bytes that `prefix` identifies.
    pub(super) fn starts_with(&self, prefix: &Fingerprint) -> io::Result<bool> {
        let content = self.open()?;
        match self.cache.fingerprint.get() {
            // Avoid decompressing the file if its cached fingerprint, `whole`, gives the answer: a file that
            // isn't longer than `prefix` can begin with `prefix` only if the two are equal.
            Some(Ok(whole)) if content.is_compressed && whole.length <= prefix.length => Ok(whole == prefix),
            _ => content.starts_with(prefix),
        }
    }

    /// Whether this whole file is a prefix of another.
    pub(super) fn is_prefix_of(&self, other: &Self) -> io::Result<bool> {
        // The first bytes are cached, and tell most files apart without reading them.
        let own_start = self.start()?;
        let other_start = other.start()?;
        let common = own_start.len().min(other_start.len());
        if own_start[..common] != other_start[..common] {
            return Ok(false);
        }
        other.starts_with(&self.fingerprint()?)
    }
}
