//! Lists and matches an input's files, and discards the result if they have changed meanwhile.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::entry::{Cache, Entry, FileId, Version};
use super::known::AllKnown;
use super::listing::{Listing, Selector, Unreadable};
use super::matching::{Matches, Rules, match_files};
use super::names::without_rotation_suffix;

/// How often to search for archives while no file is missing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// How many scans in a row are discarded because files came or went. In a busy directory, they always do.
const MAX_RETRIES: u32 = 3;

#[derive(Debug)]
pub(super) struct Scanner {
    pub(super) selector: Selector,
    caches: HashMap<FileId, (Version, Arc<Cache>)>,
    searched_at: Option<Instant>,
    retries: u32,
}

#[derive(Debug)]
pub(super) struct Scan {
    /// The files with their numbers, in the order in which they were written.
    pub(super) files: Vec<(u64, Entry)>,
    pub(super) unreadable: Vec<Unreadable>,
    pub(super) matches: Matches,
}

impl Scanner {
    pub(super) fn new(selector: Selector) -> Self {
        Self { selector, caches: HashMap::new(), searched_at: None, retries: 0 }
    }

    /// Returns what has become of the files that were known `before`, of which those in `held` are open.
    /// Returns `None` if the scan must be repeated. Directories that it discovers are added to `before`.
    pub(super) fn scan(
        &mut self,
        before: &mut AllKnown,
        held: Vec<Entry>,
        rules: &Rules<'_>,
    ) -> Result<Option<(AllKnown, Scan)>, String> {
        let Listing { mut entries, mut unreadable } = self.selector.list(before)?;
        let listed: HashMap<_, _> = entries.iter().map(|entry| (entry.id, entry.path.clone())).collect();
        entries.extend(held.into_iter().filter(|entry| !listed.contains_key(&entry.id)));
        self.attach_caches(&mut entries, rules);
        let mut known = before.clone();
        let Some(mut matches) = match_files(&mut known, &entries, rules) else { return Ok(None) };

        if !matches.lost.is_empty() || self.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL) {
            let lost = matches.lost.iter().filter_map(|number| before.position(*number));
            let lost: Vec<_> = lost.map(|index| before.files[index].clone()).collect();
            self.selector.find_archives(before, &lost);
            if before.archives.len() > known.archives.len() {
                return Ok(None);
            }
            self.searched_at = Some(Instant::now());
            matches.has_changed |= known.foreign != before.foreign;
            known.foreign.clone_from(&before.foreign);
        }

        let numbered = entries.iter().zip(&matches.numbers);
        let mut files: Vec<_> =
            numbered.filter_map(|(entry, number)| Some(((*number)?, entry.clone()))).collect();
        if matches.has_changed {
            let now = self.selector.list(before)?.entries;
            let is_same =
                now.len() == listed.len() && now.iter().all(|it| listed.get(&it.id) == Some(&it.path));
            if was_truncated(&known, &files, &now) || (!is_same && self.retries < MAX_RETRIES) {
                self.retries += 1;
                return Ok(None);
            }
        }
        self.retries = 0;

        for (at, error) in matches.errors.drain() {
            let Entry { path, cache, .. } = &entries[at];
            // An archive looks damaged while it is being written.
            if !cache.is_damaged() || cache.since.elapsed() >= rules.patience {
                unreadable.push(Unreadable { path: path.clone(), reason: error.to_string(), is_file: true });
            }
        }
        unreadable.sort_by(|one, other| one.path.cmp(&other.path));
        files.sort_by_cached_key(|(_, entry)| rank(entry));
        Ok(Some((known, Scan { files, unreadable, matches })))
    }

    /// Gives each unchanged file its cache from the last scan. Removes the archives that are still growing,
    /// so that they aren't decompressed in every scan.
    fn attach_caches(&mut self, entries: &mut Vec<Entry>, rules: &Rules<'_>) {
        let earlier = std::mem::take(&mut self.caches);
        entries.retain_mut(|entry| {
            let mut is_growing = false;
            match earlier.get(&entry.id) {
                Some((version, cache)) if *version == entry.version => entry.cache = Arc::clone(cache),
                Some((_, cache)) if cache.is_damaged() && !rules.patience.is_zero() => {
                    // Once its source is gone, an archive is the only place where that file can be found.
                    is_growing = !entry.is_rotated() || entry.path.with_extension("").exists();
                }
                _ => {}
            }
            self.caches.insert(entry.id, (entry.version, Arc::clone(&entry.cache)));
            !is_growing
        });
    }
}

/// Whether one of the matched files has lost its fingerprinted bytes, according to the later listing `now`.
/// The matching may then have mistaken that file's copy for a new file.
fn was_truncated(known: &AllKnown, files: &[(u64, Entry)], now: &[Entry]) -> bool {
    let versions: HashMap<_, _> = now.iter().map(|entry| (entry.id, entry.version)).collect();
    let mut written =
        files.iter().filter(|(_, it)| versions.get(&it.id).is_some_and(|now| *now != it.version));
    written.any(|(number, entry)| {
        let file = known.position(*number).map(|index| &known.files[index]);
        file.is_some_and(|it| it.fingerprint.is_some() && !it.is_continued_by(entry).unwrap_or(true))
    })
}

/// Sorts files from the first written to the last. Among equal times, `day-9.csv` is before `day-10.csv`, but
/// rotation counts the other way.
fn rank(entry: &Entry) -> impl Ord + use<> {
    let numbered = |name: &str| (name.len(), name.to_owned());
    let log = numbered(without_rotation_suffix(&entry.name));
    (entry.matches_path(), entry.version.modified, log, Reverse(numbered(&entry.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::file::entry::Role;

    #[test]
    fn files_with_equal_times_have_one_order_however_they_are_listed() {
        let metadata = std::fs::metadata(".").expect("it exists");
        let names = ["a.log.10", "a.log.1", "b.log.1", "day-9.csv", "day-10.csv"];
        let ranks = names.map(|name| rank(&Entry::new(name.into(), None, Role::MatchesPath, &metadata)));
        assert!(ranks.is_sorted_by(|one, next| one < next));
    }
}
