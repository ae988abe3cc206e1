//! The directory of one test. The tests of other crates use it too.
#![allow(dead_code, reason = "each test file uses its own part")]

use std::ffi::OsStr;
use std::ops::Deref;
use std::path::Path;

/// A temporary directory that can be passed as a path.
pub(crate) struct Scratch(pub(crate) tempfile::TempDir);

impl Scratch {
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

pub(crate) fn new_directory() -> Scratch {
    Scratch(tempfile::tempdir().expect("a directory"))
}

impl Deref for Scratch {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.path()
    }
}

/// Gives `&Scratch` its conversion into a `PathBuf`.
impl AsRef<OsStr> for Scratch {
    fn as_ref(&self) -> &OsStr {
        self.as_os_str()
    }
}

impl AsRef<Path> for Scratch {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}
