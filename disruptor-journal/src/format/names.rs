//! The names of a journal's files.

use std::fmt;
use std::path::Path;

use crate::storage::{Directory, Entry, UNFINISHED};

/// The writer locks this file.
pub(crate) const LOCK: &str = "lock";

/// The kind of a file, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name {
    /// A segment, with its number.
    Segment(u64),
    /// The file of a removed segment, kept for reuse. The number is that of the removed segment.
    Spare(u64),
    /// The index of a full segment, with the segment's number.
    Index(u64),
    /// A snapshot, with its sequence.
    Snapshot(u64),
    /// An empty file whose number is the sequence below which retention has removed the events.
    Expired(u64),
    /// A file that a crash left incomplete. It can be removed.
    Unfinished,
}

impl Name {
    /// Returns the kind of a file, or `None` if it isn't a journal file.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let stem = path.file_stem()?.to_str()?;
        let number = || {
            (stem.len() == 20 && stem.bytes().all(|byte| byte.is_ascii_digit())).then(|| stem.parse().ok())?
        };
        match path.extension()?.to_str()? {
            "segment" => number().map(Self::Segment),
            "spare" => number().map(Self::Spare),
            "index" => number().map(Self::Index),
            "snapshot" => number().map(Self::Snapshot),
            "expired" => number().map(Self::Expired),
            // Opening a journal removes these files, so match only names that a journal itself generates.
            "unfinished"
                if stem == "next" || matches!(Self::of(Path::new(stem)), Some(Self::Snapshot(_))) =>
            {
                Some(Self::Unfinished)
            }
            _ => None,
        }
    }

    /// Returns the file with this name.
    pub(crate) fn within(self, directory: &Directory) -> Entry {
        directory.entry(self.to_string())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(id) => write!(f, "{id:020}.segment"),
            Self::Spare(id) => write!(f, "{id:020}.spare"),
            Self::Index(id) => write!(f, "{id:020}.index"),
            Self::Snapshot(sequence) => write!(f, "{sequence:020}.snapshot"),
            Self::Expired(sequence) => write!(f, "{sequence:020}.expired"),
            Self::Unfinished => f.write_str(UNFINISHED),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn names_there_and_back() {
        for name in [
            Name::Segment(0),
            Name::Segment(u64::MAX),
            Name::Spare(7),
            Name::Index(8),
            Name::Snapshot(9),
            Name::Unfinished,
        ] {
            assert_eq!(Name::of(Path::new(&name.to_string())), Some(name));
        }
    }

    #[test]
    fn an_unfinished_snapshot_is_ours() {
        let unfinished = PathBuf::from(format!("{}.unfinished", Name::Snapshot(9)));
        assert_eq!(Name::of(&unfinished), Some(Name::Unfinished));
    }

    #[test]
    fn what_is_not_ours() {
        for name in [
            "lock",
            "7.segment",
            "0000000000000000000a.segment",
            "99999999999999999999.segment",
            "x",
            "report.unfinished",
            "7.snapshot.unfinished",
            "next.snapshot.unfinished",
            "00000000000000000007.segment.unfinished",
            "00000000000000000007.unfinished",
            "next.unfinished.unfinished",
            ".unfinished",
        ] {
            assert_eq!(Name::of(Path::new(name)), None, "{name}");
        }
    }
}
