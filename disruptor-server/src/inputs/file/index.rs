//! Indexes that save a scan from comparing every new file with every other file. A lookup may return false
//! positives, so the caller still checks each candidate.
//!
//! A *scan* lists the input's files, and an `Entry` is a file that it has found. A `Known` is what the input
//! has stored about a file that it has seen before. Its `head` is the length and the SHA-256 of that file's
//! first bytes. Lookups return indices into the list of entries or of known files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Bound;

use super::content::Fingerprint;
use super::entry::Entry;
use super::known::Known;
use crate::auth::digest;

/// The indices of known files, by their current names and by their origins. An origin is the name under which
/// a file was first found.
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

    /// Lists the known file at `file_index` under `name`.
    pub(super) fn add(&mut self, name: &str, file_index: usize) {
        let files = self.0.entry(name.to_owned()).or_default();
        // Avoid a duplicate: `new` adds a file under its current and its original name, which may be equal.
        if files.last() != Some(&file_index) {
            files.push(file_index);
        }
    }

    pub(super) fn get(&self, name: &str) -> &[usize] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }
}

/// The indices of a scan's entries, keyed by each entry's first bytes. An unreadable entry has an empty key,
/// so `alike` always returns it as a candidate.
#[derive(Debug)]
pub(super) struct Starts {
    entries: BTreeMap<Vec<u8>, Vec<usize>>,
    /// The lengths of the keys of `entries`.
    lengths: BTreeSet<usize>,
    /// For each prefix length that has been looked up: the entries, keyed by the hash of their prefix of that
    /// length.
    heads: RefCell<HashMap<usize, HashMap<String, Vec<usize>>>>,
}

impl Starts {
    /// Indexes a scan's entries by their first bytes. An unreadable entry gets an empty key.
    pub(super) fn new(all: &[Entry]) -> Self {
        let mut entries = BTreeMap::<_, Vec<_>>::new();
        for (index, entry) in all.iter().enumerate() {
            let first_bytes = entry.start().unwrap_or_default().to_vec();
            entries.entry(first_bytes).or_default().push(index);
        }
        Self { lengths: entries.keys().map(Vec::len).collect(), entries, heads: RefCell::default() }
    }

    /// Given the first bytes of a file in `start`, returns the sorted indices of the entries that may be
    /// copies of that file. A copy may be shorter or longer, so either its first bytes are a prefix of
    /// `start`, or `start` is a prefix of them.
    pub(super) fn alike(&self, start: &[u8]) -> Vec<usize> {
        let mut alike: Vec<usize> = Vec::new();
        // `entries` is keyed by first bytes. First, take the keys that are a proper prefix of `start`.
        for &length in self.lengths.range(..start.len()) {
            if let Some(indices) = self.entries.get(&start[..length]) {
                alike.extend_from_slice(indices);
            }
        }
        // Then take the keys that begin with `start`. In the sorted map, they are adjacent from `start` on.
        let from_start = self.entries.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        for (_, indices) in from_start.take_while(|(bytes, _)| bytes.starts_with(start)) {
            alike.extend_from_slice(indices);
        }
        alike.sort_unstable();
        alike
    }

    /// Returns the indices of the entries that begin with the same bytes as the known file, judging by the
    /// length and the hash in `known.head`.
    pub(super) fn with_head(&self, known: &Known) -> Vec<usize> {
        let (length, sha256) = &known.head;
        let mut cache = self.heads.borrow_mut();
        let by_hash = cache.entry(*length).or_insert_with(|| self.hash_prefixes(*length));
        by_hash.get(sha256).cloned().unwrap_or_default()
    }

    /// Groups the indices of the entries by the hash of their first `length` bytes. Shorter entries are left
    /// out.
    fn hash_prefixes(&self, length: usize) -> HashMap<String, Vec<usize>> {
        let mut by_hash = HashMap::<String, Vec<usize>>::new();
        for (start, indices) in &self.entries {
            if let Some(prefix) = start.get(..length) {
                by_hash.entry(digest(prefix)).or_default().extend_from_slice(indices);
            }
        }
        by_hash
    }
}

/// The indices of the known files that a scan hasn't found by their inodes.
#[derive(Debug, Default)]
pub(super) struct Missing {
    names: Names,
    /// The files, keyed by the length and the hash of their heads.
    heads: BTreeMap<usize, HashMap<String, Vec<usize>>>,
    /// The files that may still reappear, by the checksum of their first block.
    first_blocks: HashMap<u32, Vec<usize>>,
}

impl Missing {
    /// Indexes the missing files by name and by their first bytes. `missing` has their indices in `files`.
    pub(super) fn new(files: &[Known], missing: impl Iterator<Item = usize>) -> Self {
        let mut all = Self::default();
        for at in missing {
            let Known { name, head: (length, sha256), fingerprint, is_gone, .. } = &files[at];
            all.names.add(name, at);
            // `sha256` is the hash of the file's first `length` bytes.
            let by_hash = all.heads.entry(*length).or_default();
            by_hash.entry(sha256.clone()).or_default().push(at);
            // The first block's checksum is weaker evidence, so use it only for a file that may still
            // reappear.
            if !*is_gone && let Some(fingerprint) = fingerprint {
                all.first_blocks.entry(fingerprint.first_block_checksum()).or_default().push(at);
            }
        }
        all
    }

    /// Returns the sorted indices of the missing files that may be the same file as `entry`, because they
    /// have the same first bytes or the same name. `fingerprint` is the entry's.
    pub(super) fn candidates(&self, entry: &Entry, fingerprint: &Fingerprint) -> io::Result<Vec<usize>> {
        let start = entry.start()?;
        let mut candidates = BTreeSet::<usize>::new();
        // A file's head is its first bytes, recorded as a length and a hash. For each recorded length, hash
        // that many bytes of the entry, and look up the files with the same hash.
        for (&length, by_hash) in self.heads.range(..=start.len()) {
            if let Some(same_head) = by_hash.get(&digest(&start[..length])) {
                candidates.extend(same_head);
            }
        }
        // If the input's path is `app.log`, an entry such as `app.log.1` doesn't match it. Such an entry may
        // be a shorter copy of a missing file, made by log rotation.
        if !entry.matches_path()
            && let Some(same_first_block) = self.first_blocks.get(&fingerprint.first_block_checksum())
        {
            candidates.extend(same_first_block);
        }
        candidates.extend(self.names.get(&entry.name));
        Ok(candidates.into_iter().collect())
    }
}
