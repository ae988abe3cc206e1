//! What the operator allows inputs to use.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use disruptor_api::Problem;

use crate::stages::is_below_any;

/// What inputs may use.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sources {
    directories: Vec<PathBuf>,
    addresses: Vec<SocketAddr>,
    /// True under `disruptor run`, where the allowlists don't apply and inputs stop at the end of their
    /// files.
    pub(crate) is_run_command: bool,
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
        Ok(Self { directories: directories.to_vec(), addresses: found, is_run_command: false })
    }

    /// Returns the sources for `disruptor run`.
    pub(crate) fn for_run_command(self) -> Self {
        Self { is_run_command: true, ..self }
    }

    /// Returns the directories that the operator allows.
    pub(super) fn directories(&self) -> &[PathBuf] {
        &self.directories
    }

    /// Whether inputs may read `path`, which names a file or a glob pattern. This doesn't notice if the file
    /// itself is a symlink, so the caller must check the link's target with `may_read_real`.
    pub(super) fn may_read(&self, path: &Path) -> bool {
        // A parent directory could be a symlink that leads out of the allowed `directories`. To catch that,
        // `is_below_any` resolves the nearest of the `parents` that exists, and checks it too.
        let parents = path.ancestors().skip(1);
        // Under `disruptor run`, inputs may read any path.
        self.is_run_command || is_below_any(path, parents, &self.directories)
    }

    /// Whether inputs may read a file, given its path with symlinks resolved.
    pub(super) fn may_read_real(&self, path: &Path) -> bool {
        // An allowed directory's own path may contain symlinks, so compare with its resolved path too.
        let is_below = |allowed: &PathBuf| {
            path.starts_with(allowed) || allowed.canonicalize().is_ok_and(|allowed| path.starts_with(allowed))
        };
        self.is_run_command || self.directories.iter().any(is_below)
    }

    /// Whether inputs may listen on an address.
    pub(super) fn may_listen(&self, address: SocketAddr) -> bool {
        self.is_run_command || address.ip().is_loopback() || self.addresses.contains(&address)
    }
}
