//! Indexes that save a scan from comparing every new file with every other file. A lookup may return false
//! positives, so the caller still checks each candidate.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Bound;

use super::content::Fingerprint;
use super::entry::Entry;
use super::known::Known;
use crate::auth::digest;

/// The indices of known files by their names and origins.
#[derive(Debug, Default)]
pub(super) struct Names(HashMap<String, Vec<usize>>);

impl Names {
    pub(super) fn new(files: &[Known]) -> Self {
        let mut names = Self::default();
        for (at, known) in files.iter().enumerate() {
            names.add(&known.name, at);
            names.add(&known.origin, at);
        }
        names
    }

    pub(super) fn add(&mut self, name: &str, file_index: usize) {
        let files = self.0.entry(name.to_owned()).or_default();
        // A file whose name equals its origin is added twice in a row.
        if files.last() != Some(&file_index) {
            files.push(file_index);
        }
    }

    pub(super) fn get(&self, name: &str) -> &[usize] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }
}

/// The indices of a scan's entries, keyed by each entry's first bytes. An unreadable entry has no bytes, so
/// every lookup returns it as a candidate.
#[derive(Debug)]
pub(super) struct Starts {
    entries: BTreeMap<Vec<u8>, Vec<usize>>,
    lengths: BTreeSet<usize>,
    /// For each prefix length that has been looked up: the entries, keyed by the hash of their prefix of that
    /// length.
    heads: RefCell<HashMap<usize, HashMap<String, Vec<usize>>>>,
}

impl Starts {
    pub(super) fn new(all: &[Entry]) -> Self {
        let mut entries = BTreeMap::<_, Vec<_>>::new();
        for (index, entry) in all.iter().enumerate() {
            entries.entry(entry.start().unwrap_or_default().to_vec()).or_default().push(index);
        }
        Self { lengths: entries.keys().map(Vec::len).collect(), entries, heads: RefCell::default() }
    }

    /// Returns the sorted indices of the entries whose first bytes are a prefix of `start`, or begin with
    /// `start`.
    pub(super) fn alike(&self, start: &[u8]) -> Vec<usize> {
        let prefixes = self.lengths.range(..start.len()).map(|length| &start[..*length]);
        let shorter = prefixes.filter_map(|prefix| self.entries.get(prefix));
        // The keys that begin with `start` are adjacent in the map.
        let from_start = self.entries.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let equal_or_longer =
            from_start.take_while(|(bytes, _)| bytes.starts_with(start)).map(|(_, indices)| indices);
        let mut alike: Vec<_> = shorter.chain(equal_or_longer).flatten().copied().collect();
        alike.sort_unstable();
        alike
    }

    /// Returns the indices of the entries that begin with the bytes that `known.head` identifies. The first
    /// lookup for each length of head hashes the beginnings of all entries, and caches the hashes.
    pub(super) fn with_head(&self, known: &Known) -> Vec<usize> {
        let (length, sha256) = &known.head;
        let mut heads = self.heads.borrow_mut();
        let by_hash = heads.entry(*length).or_insert_with(|| {
            let mut by_hash = HashMap::<_, Vec<_>>::new();
            for (start, entries) in self.entries.iter().filter(|(start, _)| start.len() >= *length) {
                by_hash.entry(digest(&start[..*length])).or_default().extend(entries);
            }
            by_hash
        });
        by_hash.get(sha256).cloned().unwrap_or_default()
    }
}

/// The indices of the known files that a scan hasn't found by their inodes.
#[derive(Debug, Default)]
pub(super) struct Missing {
    names: Names,
    /// The files, keyed by the length and the hash of their heads.
    heads: BTreeMap<usize, HashMap<String, Vec<usize>>>,
    /// The files that may still reappear, by the checksum of their first block.
    beginnings: HashMap<u32, Vec<usize>>,
}

impl Missing {
    pub(super) fn new(files: &[Known], missing: impl Iterator<Item = usize>) -> Self {
        let mut all = Self::default();
        for at in missing {
            let Known { name, head: (length, sha256), fingerprint, is_gone, .. } = &files[at];
            all.names.add(name, at);
            all.heads.entry(*length).or_default().entry(sha256.clone()).or_default().push(at);
            if !*is_gone && let Some(fingerprint) = fingerprint {
                all.beginnings.entry(fingerprint.beginning()).or_default().push(at);
            }
        }
        all
    }

    /// Returns the indices of the missing files that may be the same file as `entry`, judging by their names
    /// and their first bytes. The `fingerprint` is used only if the entry doesn't match the input's path.
    pub(super) fn candidates(&self, entry: &Entry, fingerprint: &Fingerprint) -> io::Result<Vec<usize>> {
        let start = entry.start()?;
        let heads = self.heads.range(..=start.len());
        let same_head = heads.filter_map(|(length, files)| files.get(&digest(&start[..*length])));
        let same_beginning =
            if entry.is_named() { None } else { self.beginnings.get(&fingerprint.beginning()) };
        let same_name = self.names.get(&entry.name);
        let all: BTreeSet<_> = same_head.chain(same_beginning).flatten().chain(same_name).collect();
        Ok(all.into_iter().copied().collect())
    }
}
