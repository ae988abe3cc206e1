//! An empty file, the *mark*, whose name says to which history a replica's events belong. It exists only if a
//! recovery has begun that history.
//!
//! The checkpoint says the same, but may be damaged. A recovery from such a replica must still begin a later
//! generation than the replica's. Otherwise a lost server that comes back with the forgotten generation would
//! replace the new history. A history of generation 0 needs no mark, because each recovery comes after it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use disruptor_engine::files;

use crate::raft::formats::message::Past;
use crate::raft::formats::types::History;
use crate::replication::repair::is_broken_file;

const PREFIX: &str = "history-";

/// `files::replace` adds this to the name of its temporary file.
const UNFINISHED_SUFFIX: &str = ".unfinished";

fn name_of(history: History) -> String {
    let History { cluster, generation, fork } = history;
    format!("{PREFIX}{cluster:016x}-{generation}-{fork:016x}")
}

fn parse(name: &str) -> Option<History> {
    let (cluster, rest) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let (generation, fork) = rest.split_once('-')?;
    Some(History {
        cluster: u64::from_str_radix(cluster, 16).ok()?,
        generation: generation.parse().ok()?,
        fork: u64::from_str_radix(fork, 16).ok()?,
    })
}

/// Returns the names of the history marks in Raft's directory. This includes the temporary file of any mark
/// whose creation a crash has interrupted.
fn list(raft: &Path) -> io::Result<Vec<String>> {
    match try_list(raft) {
        // A damaged directory must not keep the replica from opening, or from taking part in a recovery.
        Err(error) if error.kind() == ErrorKind::NotFound || is_broken_file(&error) => Ok(Vec::new()),
        listed => listed,
    }
}

fn try_list(raft: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(raft)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let finished_name = name.strip_suffix(UNFINISHED_SUFFIX).unwrap_or(&name);
        if parse(finished_name).is_some() {
            names.push(name);
        }
    }
    Ok(names)
}

/// Returns the history that is marked in Raft's directory, if there is one.
pub(super) fn read(raft: &Path) -> io::Result<Option<History>> {
    let names = list(raft)?;
    // A crash in `write` can leave the previous mark beside the new one.
    Ok(names.iter().filter_map(|name| parse(name)).max_by_key(|history| history.generation))
}

/// Records which Raft log (history) the replica's events come from, as given by `past`. The record is a
/// *mark*: an empty file in the directory `raft`, named after the history. All other marks are removed.
pub(super) fn write(raft: &Path, past: Past) -> io::Result<()> {
    let wanted = match past.history() {
        // Only a history that an operator's recovery has begun needs a mark. Any other has generation 0.
        Some(history) if history.generation > 0 => Some(name_of(history)),
        _ => None,
    };
    let existing = list(raft)?;
    if let Some(name) = &wanted
        && !existing.contains(name)
    {
        files::replace(&raft.join(name), b"")?;
    }
    for name in existing {
        if Some(&name) == wanted.as_ref() {
            continue;
        }
        match fs::remove_file(raft.join(name)) {
            // `existing` can list a temporary file that a crash has left. `files::replace` above may have
            // reused that file, and renamed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_history_of_a_recovery_is_marked() {
        let scratch = tempfile::tempdir().expect("a directory");
        let raft = scratch.path();
        let [founded, first, second] = [0, 1, 2].map(|generation| History::begin(u64::MAX, generation));
        assert_eq!(read(&raft.join("missing")).expect("it has no mark"), None);

        // A crash has left two marks, and an unfinished one.
        for name in [name_of(first), name_of(second), format!("{PREFIX}1-3-1.unfinished")] {
            fs::write(raft.join(name), b"").expect("written");
        }
        assert_eq!(read(raft).expect("listed"), Some(second));
        let operators_own = raft.join("history-old");
        fs::create_dir(&operators_own).expect("created");

        write(raft, Past::Raft(first)).expect("written");
        assert_eq!(list(raft).expect("listed"), [name_of(first)]);
        write(raft, Past::Raft(second)).expect("written");
        assert_eq!(list(raft).expect("listed"), [name_of(second)]);
        write(raft, Past::Raft(founded)).expect("written");
        assert_eq!(read(raft).expect("listed"), None);
        assert!(operators_own.exists());
    }
}
