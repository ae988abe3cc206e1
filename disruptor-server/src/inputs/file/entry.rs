//! A file as one scan has found it.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::content::{Content, Summary};

/// Nanoseconds since 1970.
pub(super) type Time = u64;

pub(super) fn time(time: SystemTime) -> Time {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_nanos() as Time)
}

/// Identifies a file on this machine. An inode can be reused, but the new file then has another birth time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileId {
    device: u64,
    pub(super) inode: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) created: Option<Time>,
}

impl FileId {
    /// Compares birth times only if both are known.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
            && self.created.zip(other.created).is_none_or(|(own, other)| own == other)
    }

    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok().map(time) }
    }
}

/// Changes when a file is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Version {
    pub(super) size: u64,
    pub(super) modified: Time,
}

/// Why a file belongs to an input.
#[derive(Clone, Debug)]
pub(super) enum Role {
    MatchesPath,
    /// It has a rotated name. If it was last written before `since`, it predates the input.
    Rotated {
        since: Time,
    },
    /// It has another name, but the inode of a known file.
    Renamed,
    /// It was deleted or moved away, but is still open.
    Held(Arc<File>),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) path: PathBuf,
    pub(super) name: String,
    /// The name before rotation, such as `app.log` for `app.log.2.gz`.
    pub(super) original: String,
    pub(super) role: Role,
    pub(super) id: FileId,
    pub(super) version: Version,
    pub(super) cache: Arc<Cache>,
}

/// What the scans share about one version of a file.
#[derive(Debug)]
pub(super) struct Cache {
    pub(super) since: Instant,
    /// A damaged archive's error is kept too, because decompressing it again is pointless.
    summary: OnceLock<Result<Summary, String>>,
}

impl Cache {
    pub(super) fn is_damaged(&self) -> bool {
        matches!(self.summary.get(), Some(Err(_)))
    }
}

impl Entry {
    pub(super) fn new(path: PathBuf, original: Option<String>, role: Role, metadata: &Metadata) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self {
            original: original.unwrap_or_else(|| name.clone()),
            path,
            name,
            role,
            id: FileId::of(metadata),
            version: Version { size: metadata.len(), modified: metadata.modified().map_or(0, time) },
            cache: Arc::new(Cache { since: Instant::now(), summary: OnceLock::new() }),
        }
    }

    pub(super) fn matches_path(&self) -> bool {
        matches!(self.role, Role::MatchesPath)
    }

    pub(super) fn is_rotated(&self) -> bool {
        self.original != self.name
    }

    /// Opens the file. Fails with [`ErrorKind::NotFound`] if it was renamed since the scan.
    pub(super) fn open(&self) -> io::Result<Content> {
        if let Role::Held(file) = &self.role {
            return Content::new(Arc::clone(file));
        }
        // A FIFO may have replaced the file, and opening that would block.
        let file =
            File::options().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(&self.path)?;
        // This also refuses a link that has replaced the file since its permission was checked.
        if FileId::of(&file.metadata()?) != self.id {
            return Err(ErrorKind::NotFound.into());
        }
        Content::new(Arc::new(file))
    }

    pub(super) fn summary(&self) -> io::Result<Summary> {
        if let Some(cached) = self.cache.summary.get() {
            return cached.clone().map_err(io::Error::other);
        }
        let may_pass = |error: &io::Error| {
            error.raw_os_error().is_some()
                || matches!(error.kind(), ErrorKind::OutOfMemory | ErrorKind::NotFound)
        };
        let result = match self.open()?.summarize(self.version.size, u64::MAX) {
            Err(error) if may_pass(&error) => return Err(error),
            result => result.map_err(|error| format!("the archive is damaged or incomplete: {error}")),
        };
        self.cache.summary.get_or_init(|| result).clone().map_err(io::Error::other)
    }

    /// Returns the length of the content.
    pub(super) fn length(&self) -> io::Result<u64> {
        Ok(self.summary()?.fingerprint.length)
    }

    pub(super) fn is_prefix_of(&self, other: &Self) -> io::Result<bool> {
        other.open()?.starts_with(&self.summary()?.fingerprint)
    }
}
