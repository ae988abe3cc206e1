//! A journal's directory, held open: its files are opened relative to the directory's descriptor, not by
//! path.
//!
//! A path may resolve differently over time: the working directory changes, a symbolic link is repointed, or
//! the directory is renamed and another one gets its name.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::ops::Deref;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags};
use rustix::io::retry_on_intr;

use crate::error::Error;

/// A handle that keeps referring to the same directory, whatever happens to its path.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    file: Arc<File>,
    path: Arc<Path>,
}

impl Directory {
    /// Opens a directory that exists.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let opened = || -> io::Result<Self> {
            let path = std::path::absolute(path)?;
            let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
            let file = retry_on_intr(|| rustix::fs::openat(CWD, &path, flags, Mode::empty()))?;
            Ok(Self { file: Arc::new(file.into()), path: path.into() })
        };
        opened().map_err(Error::io("open", path))
    }

    /// Its absolute path at the time it was opened.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// A file in the directory, which may not exist.
    pub(crate) fn entry(&self, name: impl AsRef<OsStr>) -> Entry {
        Entry { directory: self.clone(), path: self.path.join(name.as_ref()).into() }
    }

    /// The names of its current entries.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn names(&self) -> Result<Vec<OsString>, Error> {
        let names = || -> io::Result<Vec<_>> {
            let entries = Dir::read_from(&self.file)?;
            entries.map(|entry| Ok(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned())).collect()
        };
        names().map_err(Error::io("list", &self.path))
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns the free and the total bytes of the file system, if it reports them.
    pub(crate) fn space(&self) -> Option<(u64, u64)> {
        let system = rustix::fs::fstatvfs(&self.file).ok().filter(|system| system.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Some((bytes(system.f_bavail), bytes(system.f_blocks)))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

/// A file's name in a [`Directory`]. It can be converted to a path for use in messages. That path is the
/// file's location when the directory was opened.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    directory: Directory,
    path: Arc<Path>,
}

impl Entry {
    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Another file of the same directory.
    pub(crate) fn beside(&self, name: impl AsRef<OsStr>) -> Self {
        self.directory.entry(name)
    }

    fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Opens the file, or creates it if the flags say so.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        let (flags, mode) = (flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o600));
        Ok(retry_on_intr(|| rustix::fs::openat(&self.directory.file, self.name(), flags, mode))?.into())
    }

    /// A path that currently leads to the file, for system calls that accept only paths. Without `/proc`, it
    /// is the file's location at the time the directory was opened.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(crate) fn current(&self) -> std::path::PathBuf {
        use std::os::fd::AsRawFd;
        let directory = format!("/proc/self/fd/{}", self.directory.file.as_raw_fd());
        let directory = Path::new(&directory);
        if directory.exists() { directory.join(self.name()) } else { self.path.to_path_buf() }
    }

    /// Reads the whole file.
    pub(crate) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(OFlags::RDONLY)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    pub(crate) fn exists(&self) -> bool {
        rustix::fs::statat(&self.directory.file, self.name(), AtFlags::empty()).is_ok()
    }

    pub(super) fn rename(&self, to: &Self) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.directory.file, self.name(), &to.directory.file, to.name())?)
    }

    /// Gives the file another name.
    pub(crate) fn link(&self, to: &Self) -> io::Result<()> {
        Ok(rustix::fs::linkat(
            &self.directory.file,
            self.name(),
            &to.directory.file,
            to.name(),
            AtFlags::empty(),
        )?)
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.directory.file, self.name(), AtFlags::empty())?)
    }
}

impl Deref for Entry {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}
