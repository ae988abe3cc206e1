//! What the operator allows inputs to use.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use disruptor_api::Problem;

use crate::stages::is_below_any;

/// What inputs may use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    directories: Vec<PathBuf>,
    addresses: Vec<SocketAddr>,
    /// True under `disruptor run`, where the allowlists don't apply and inputs stop at the end of their
    /// files.
    pub(crate) is_local: bool,
}

impl Sources {
    /// Takes the directories that inputs may read, and the addresses on which they may listen. Returns a
    /// problem for each address that can't be parsed.
    pub(crate) fn new(directories: &[PathBuf], addresses: &[String]) -> Result<Self, Vec<Problem>> {
        let mut found = Vec::new();
        let mut problems = Vec::new();
        for (index, text) in addresses.iter().enumerate() {
            match text.parse() {
                Ok(address) => found.push(address),
                Err(_) => {
                    let problem =
                        Problem::new(format!("`{}` is not an address with a port", text.escape_debug()));
                    let help = "write it as in `0.0.0.0:9400` or `[::]:9400`";
                    problems.push(problem.at(format!("/listen/{index}")).help(help));
                }
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        Ok(Self { directories: directories.to_vec(), addresses: found, is_local: false })
    }

    /// Returns the sources for `disruptor run`, with `is_local` set.
    pub(crate) fn local(self) -> Self {
        Self { is_local: true, ..self }
    }

    /// Returns the directories that the operator allows.
    pub(super) fn directories(&self) -> &[PathBuf] {
        &self.directories
    }

    /// Whether inputs may read a file or a pattern. The file itself may be a symlink, whose target
    /// `may_read_real` must check.
    pub(super) fn may_read(&self, path: &Path) -> bool {
        // `is_below_any` resolves the symlinks of the first of these ancestors that exists, so that no linked
        // directory leads out of the allowed ones. `skip(1)` leaves out the file itself.
        self.is_local || is_below_any(path, path.ancestors().skip(1), &self.directories)
    }

    /// Whether inputs may read a file, given its path with symlinks resolved.
    pub(super) fn may_read_real(&self, path: &Path) -> bool {
        // An allowed directory's own path may contain symlinks, so compare with its resolved path too.
        let is_below = |allowed: &PathBuf| {
            path.starts_with(allowed) || allowed.canonicalize().is_ok_and(|allowed| path.starts_with(allowed))
        };
        self.is_local || self.directories.iter().any(is_below)
    }

    /// Whether inputs may listen on an address.
    pub(super) fn may_listen(&self, address: SocketAddr) -> bool {
        self.is_local || address.ip().is_loopback() || self.addresses.contains(&address)
    }
}
