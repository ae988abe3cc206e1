//! Errors of crash tests.

use std::io;
use std::path::{Path, PathBuf};

use crate::Kill;

/// An error of a crash test.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file of the harness can't be used.
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        /// The failed action.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The OS error.
        error: io::Error,
    },
    /// The program failed without being killed.
    #[error("the program failed without being killed ({status}): {output}")]
    Program {
        /// How it ended.
        status: String,
        /// The tail of its output.
        output: String,
    },
    /// The program reached no step and wrote nothing, so there is nothing to test.
    #[error(
        "the program names no steps: call `disruptor_crash::point`, and check that the child does its work"
    )]
    NoSteps,
    /// The check failed on the files that a killed program left.
    #[error("after {kill}: {reason}")]
    Check {
        /// Where the program was killed.
        kill: Kill,
        /// The error of the check.
        reason: String,
    },
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { action, path: path.to_owned(), error }
    }
}
