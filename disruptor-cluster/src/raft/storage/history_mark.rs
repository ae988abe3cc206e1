//! An empty file whose name says to which history a replica's events belong. It exists only if a recovery has
//! begun that history.
//!
//! The checkpoint says the same, but may be damaged. A recovery from such a replica must still begin a later
//! generation than the replica's. Otherwise a lost server that comes back with the forgotten generation would
//! replace the new history. A history of generation 0 needs no mark, because each recovery comes after it.

use std::path::Path;
use std::{fs, io};

use disruptor_engine::files;

use crate::raft::formats::message::Past;
use crate::raft::formats::types::HistoryId;
use crate::replication::repair::is_broken_file;

const PREFIX: &str = "history-";

fn name_of(HistoryId { cluster, generation, fork }: HistoryId) -> String {
    format!("{PREFIX}{cluster:016x}-{generation}-{fork:016x}")
}

fn parse(name: &str) -> Option<HistoryId> {
    let (cluster, rest) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let (generation, fork) = rest.split_once('-')?;
    Some(HistoryId {
        cluster: u64::from_str_radix(cluster, 16).ok()?,
        generation: generation.parse().ok()?,
        fork: u64::from_str_radix(fork, 16).ok()?,
    })
}

/// Returns the histories that are marked in Raft's directory. A crash in `write` can leave two.
fn list(raft: &Path) -> io::Result<Vec<HistoryId>> {
    let names = fs::read_dir(raft)
        .and_then(|entries| entries.map(|it| Ok(it?.file_name())).collect::<io::Result<Vec<_>>>());
    match names {
        // A damaged directory must not keep the replica from opening, or from taking part in a recovery.
        Err(error) if is_broken_file(&error) => Ok(Vec::new()),
        names => Ok(names?.iter().filter_map(|name| parse(name.to_str()?)).collect()),
    }
}

pub(super) fn read(raft: &Path) -> io::Result<Option<HistoryId>> {
    Ok(list(raft)?.into_iter().max_by_key(|history| history.generation))
}

/// Marks the history from which the replica's events come, and removes all other marks.
pub(super) fn write(raft: &Path, past: Past) -> io::Result<()> {
    let wanted = past.history().filter(|history| history.generation > 0);
    let existing = list(raft)?;
    if let Some(history) = wanted.filter(|it| !existing.contains(it)) {
        files::replace(&raft.join(name_of(history)), b"")?;
    }
    existing
        .into_iter()
        .filter(|it| Some(*it) != wanted)
        .try_for_each(|it| fs::remove_file(raft.join(name_of(it))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_history_of_a_recovery_is_marked() {
        let scratch = tempfile::tempdir().expect("a directory");
        let raft = scratch.path();
        let [founded, first, second] = [0, 1, 2].map(|generation| HistoryId::begin(u64::MAX, generation));
        assert_eq!(read(&raft.join("missing")).expect("it has no mark"), None);

        // A crash has left two marks, and an unfinished one.
        for name in [name_of(first), name_of(second), format!("{PREFIX}1-3-1.unfinished")] {
            fs::write(raft.join(name), b"").expect("written");
        }
        assert_eq!(read(raft).expect("listed"), Some(second));
        let operators_own = raft.join("history-old");
        fs::create_dir(&operators_own).expect("created");

        write(raft, Past::Raft(first)).expect("written");
        assert_eq!(list(raft).expect("listed"), [first]);
        write(raft, Past::Raft(second)).expect("written");
        assert_eq!(list(raft).expect("listed"), [second]);
        write(raft, Past::Raft(founded)).expect("written");
        assert_eq!(read(raft).expect("listed"), None);
        assert!(operators_own.exists());
    }
}
