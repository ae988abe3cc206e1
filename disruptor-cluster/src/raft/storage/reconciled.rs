//! Whether this node's own copy of the list of pipelines may correct the list.
//!
//! The application stores definitions and deletions beside its replicas, and restores those that the list has
//! lost to damage. But a recovery drops what only the lost nodes knew, and the pipelines then acknowledge new
//! events. A lost node that comes back must not restore a dropped deletion, or a shorter retention.
//!
//! Each recovery of the list begins a later *generation*. So a node stores the generation with which its copy
//! is *reconciled*, and obeys a list of a later one. The node from whose replica the list continues counts as
//! reconciled at once, so that it can restore what its damaged replica has lost.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use disruptor_engine::lock;

use super::file::{read_file, write_file};

const FILE: &str = "reconciled";

pub(crate) struct Reconciled {
    path: PathBuf,
    generation: Mutex<u64>,
    /// Held during a write. `generation` isn't, because the node's tasks must not wait for the disk.
    writing: Mutex<()>,
}

impl Reconciled {
    /// Reads the file in the node's directory. If it is missing or unreadable, the node has seen no recovery.
    pub(crate) fn read(directory: &Path) -> Self {
        let path = directory.join(FILE);
        let generation = read_file(&path).ok().flatten().unwrap_or(0);
        Self { path, generation: Mutex::new(generation), writing: Mutex::default() }
    }

    pub(crate) fn generation(&self) -> u64 {
        *lock(&self.generation)
    }

    /// Stores `generation`, unless this node has reached it already. This waits for the disk.
    pub(crate) fn advance_to(&self, generation: u64) -> io::Result<()> {
        let _writing = lock(&self.writing);
        if generation > self.generation() {
            write_file(&self.path, &generation)?;
            *lock(&self.generation) = generation;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_generation_only_rises_and_outlasts_a_restart() {
        let scratch = tempfile::tempdir().expect("a directory");
        let reconciled = Reconciled::read(scratch.path());
        assert_eq!(reconciled.generation(), 0);
        reconciled.advance_to(2).expect("written");
        reconciled.advance_to(1).expect("ignored");
        assert_eq!(reconciled.generation(), 2);
        assert_eq!(Reconciled::read(scratch.path()).generation(), 2);
    }
}
