//! Keeps the known state of an input's files in sync with the file system.
//!
//! An *entry* is a file that a scan has found. A *known* file is the input's record of a file that it has
//! seen before, with a lasting number and a *fingerprint* of its content. A known file without an entry is
//! *missing*, and is *gone* once the input stops waiting for it. A *held* file has lost its name, but is
//! still open. An `Archive` is a directory into which files are rotated, together with the way in which they
//! are named there.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::entry::{Cache, Entry, FileId, Time, Version};
use super::known::{AllKnown, Known};
use super::listing::{
    Archive, Listing, RotatedFile, Selector, Unreadable, is_rotated_form, without_rotation_suffix,
};
use super::matching::{Matches, Rules, SETTLE_TIME, match_files};

/// How often to search for archives while no file is missing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of times a scan is repeated because files appeared or disappeared. In a busy directory,
/// files change during every scan.
const MAX_RETRIES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Scanner {
    seen: HashMap<FileId, Seen>,
    last_searched_at: Option<Instant>,
    retries: u32,
}

/// What the last scan knew about a file.
#[derive(Clone, Debug)]
struct Seen {
    version: Version,
    /// When this version was first seen.
    since: Instant,
    cache: Arc<Cache>,
}

/// A known file that isn't where it was.
struct Lost<'a> {
    known: &'a Known,
    /// The first directory in which the search has found its content, if any. The search starts with the most
    /// likely directories.
    found_in: Option<PathBuf>,
}

impl Lost<'_> {
    /// Whether `entry`, a file in `directory`, is this lost file or a copy that log rotation has made of it.
    /// `input_start` is when the input first started.
    fn is_in(&self, entry: &Entry, directory: &Path, input_start: Time) -> bool {
        // Once the file was found in one directory, ignore copies in other directories.
        let is_found_elsewhere = self.found_in.as_deref().is_some_and(|found| found != directory);
        if is_found_elsewhere {
            return false;
        }
        // Another program's file may start with the same bytes. So before comparing bytes, require that
        // `entry` has the lost file's id, or looks like a copy by its name and its age.
        let may_be_copy = self.may_be_rotated_copy(entry, input_start);
        if !entry.id.is_same(&self.known.id) && !may_be_copy {
            return false;
        }
        // The entry must start with all the bytes that are known of this file. A read error counts as no
        // match.
        self.known.is_continued_by(entry).unwrap_or(false)
    }

    /// Whether `entry` looks like a rotated copy of this lost file, judging only by its name and its age.
    /// `input_start` is when the input first started.
    fn may_be_rotated_copy(&self, entry: &Entry, input_start: Time) -> bool {
        let created = entry.id.created.unwrap_or(entry.version.modified);
        let last_write = self.known.version.modified;
        // Rotation makes its copy after the file's last write. Copies from before `input_start` don't count.
        let is_new_enough = created >= last_write && created > input_start;
        // `origin` is the name under which this file was first found, such as `app.log`.
        let is_original_name = |name: &str| name == without_rotation_suffix(&self.known.origin);
        is_new_enough && is_rotated_form(&entry.name, &is_original_name)
    }
}

/// Marks each lost file whose content is in `entry` as found in `directory`. Returns whether there was any.
fn mark_found(lost_files: &mut [Lost<'_>], entry: &Entry, directory: &Path, input_start: Time) -> bool {
    let mut has_found_any = false;
    for lost in lost_files {
        if lost.is_in(entry, directory, input_start) {
            lost.found_in = Some(directory.to_owned());
            has_found_any = true;
        }
    }
    has_found_any
}

/// A consistent view of the files.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) known: AllKnown,
    pub(super) entries: Vec<Entry>,
    pub(super) unreadable: Vec<Unreadable>,
    pub(super) matches: Matches,
    /// Messages for the operator.
    pub(super) warnings: Vec<String>,
}

impl Scanner {
    /// Finds the input's files, and matches them to those that were known `before`. `held` has the open
    /// files. Returns `None` if files were renamed or truncated meanwhile. The caller must then scan again.
    pub(super) fn scan(
        &mut self,
        before: &AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let Some(scan) = self.scan_once(before.clone(), held, rules)? else { return Ok(None) };
        // The two `include_` steps look for more files, and repeat the scan if they find any. They start from
        // `base`, a copy of `before` to which `include_new_archives` adds the directories that it discovers.
        let mut base = before.clone();
        let Some(scan) = self.include_new_archives(scan, &mut base, held, rules)? else { return Ok(None) };
        let Some(mut scan) = self.include_moved_files(scan, &base, held, rules)? else { return Ok(None) };

        // The discovered directories are `archives`, which have rotated files, and `foreign` ones, which
        // belong to other programs. `has_changed` makes the caller store `scan.known`.
        let has_changed_directories = base.foreign != before.foreign || base.archives != before.archives;
        scan.matches.has_changed |= has_changed_directories;
        // `scan.known` has any new archives already, but may lack the new foreign directories.
        scan.known.foreign = base.foreign;
        Ok(Some(scan))
    }

    /// Searches for new *archives*, which are directories with rotated files, and adds them to `known`. If
    /// there are any, this repeats the scan. Returns the latest scan, or `None` if files changed during the
    /// repeated scan, so that the caller must start over.
    fn include_new_archives(
        &mut self,
        scan: Scan,
        known: &mut AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let earlier_count = known.archives.len();
        self.find_archives(known, &scan, rules.selector);
        let new_archives = &known.archives[earlier_count..];
        if new_archives.is_empty() {
            return Ok(Some(scan));
        }
        let warnings = describe_distant_archives(new_archives, rules.selector);
        let Some(again) = self.scan_once(known.clone(), held, rules)? else {
            // This scan is discarded, and the new archives with it. Make the next scan search for them at
            // once, without waiting for `SEARCH_INTERVAL`.
            self.last_searched_at = None;
            return Ok(None);
        };
        Ok(Some(Scan { warnings, ..again }))
    }

    /// Repeats the scan if a missing file turns out to have a new name that the input doesn't recognize. Such
    /// a file is opened and treated like the open files in `held`, so it is still read to its end.
    ///
    /// Returns the latest scan, or `None` if files changed during the repeated scan.
    fn include_moved_files(
        &mut self,
        scan: Scan,
        known: &AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let moved = scan.find_moved(known, rules.selector);
        if moved.is_empty() {
            return Ok(Some(scan));
        }
        let Some(again) = self.scan_once(known.clone(), &[held, &moved].concat(), rules)? else {
            return Ok(None);
        };
        Ok(Some(Scan { warnings: scan.warnings, ..again }))
    }

    /// Lists the input's files, and decides which file in `known` each of them is. The files in `held`, which
    /// the input has open, are included even if they aren't listed. Returns `None` if the files have changed
    /// meanwhile in a way that requires another scan.
    fn scan_once(
        &mut self,
        mut known: AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let Listing { mut entries, unreadable } = rules.selector.list(&known.archives, &known.origins())?;
        let listed = paths_and_ids(&entries);
        for held_entry in held {
            let is_listed = listed.iter().any(|(_, id)| *id == held_entry.id);
            if !is_listed {
                entries.push(held_entry.clone());
            }
        }
        self.reuse_caches_and_drop_unfinished(&mut entries);

        // `match_files` fails only if a file was renamed or removed after it was listed.
        let Ok(matches) = match_files(&mut known, &mut entries, rules) else { return Ok(None) };
        let mut scan = Scan { known, entries, unreadable, matches, warnings: Vec::new() };
        // If the matching has changed `known`, the caller will store it. So check first that the matches are
        // reliable. They may be wrong if the files were modified during the matching.
        if scan.matches.has_changed && self.is_outdated(&scan, &listed, rules.selector)? {
            self.retries += 1;
            return Ok(None);
        }
        self.retries = 0;
        self.report_read_errors(&mut scan, rules);
        Ok(Some(scan))
    }

    /// Lists the files again, and returns whether `scan` must be discarded: a file was truncated meanwhile,
    /// or the listing differs from `listed`, which the scan is based on.
    fn is_outdated(
        &self,
        scan: &Scan,
        listed: &[(PathBuf, FileId)],
        selector: &Selector,
    ) -> Result<bool, String> {
        let relisted = selector.list(&scan.known.archives, &scan.known.origins())?.entries;
        if was_truncated(scan, &relisted) {
            return Ok(true);
        }
        // In a busy directory, files come and go during every scan. So after `MAX_RETRIES` discarded scans in
        // a row, a changed listing is tolerated.
        Ok(self.retries < MAX_RETRIES && paths_and_ids(&relisted) != listed)
    }

    /// Moves the read errors in `scan.matches` to `scan.unreadable`, the list of files that can't be read.
    fn report_read_errors(&self, scan: &mut Scan, rules: &Rules<'_>) {
        for (index, error) in scan.matches.errors.drain(..) {
            let entry = &scan.entries[index];
            // A compressed file looks damaged while it is still being written. An input that waits for files
            // will scan again, so leave the error to a later scan.
            if rules.waits_for_files && self.may_be_partly_compressed(entry) {
                continue;
            }
            let reason = error.to_string();
            scan.unreadable.push(Unreadable { path: entry.path.clone(), reason, is_file: true });
        }
    }

    /// Whether this is a compressed file that looks damaged, but has only just appeared or changed. Its
    /// writer may not have finished, so the damage isn't reported yet.
    fn may_be_partly_compressed(&self, entry: &Entry) -> bool {
        let is_recent = self.seen.get(&entry.id).is_some_and(|seen| seen.since.elapsed() < SETTLE_TIME);
        is_recent && entry.cache.is_damaged()
    }

    /// Lets each unchanged file in `entries` reuse what the last scan has read from it, and removes the files
    /// that are still being compressed. Updates `self.seen`, the last scan's record of each file.
    fn reuse_caches_and_drop_unfinished(&mut self, entries: &mut Vec<Entry>) {
        let seen_now = self.attach_caches(entries);
        // This avoids decompressing a file again in every scan while it is still growing.
        entries.retain(|entry| !self.is_being_compressed(entry));
        // Replace `self.seen` only now, because `is_being_compressed` needs the old value.
        self.seen = seen_now;
    }

    /// Gives each entry a cache for what is read from its file. An unchanged file keeps its cache from the
    /// last scan, and any other file gets an empty one. Returns the new value for `self.seen`.
    fn attach_caches(&self, entries: &mut [Entry]) -> HashMap<FileId, Seen> {
        let mut seen_now = HashMap::new();
        for entry in entries {
            let seen = match self.seen.get(&entry.id) {
                Some(earlier) if earlier.version == entry.version => earlier.clone(),
                _ => Seen { version: entry.version, since: Instant::now(), cache: Arc::default() },
            };
            entry.cache = Arc::clone(&seen.cache);
            seen_now.insert(entry.id, seen);
        }
        seen_now
    }

    /// Whether this is a compressed file that was incomplete in the last scan, and has changed since.
    fn is_being_compressed(&self, entry: &Entry) -> bool {
        let Some(earlier) = self.seen.get(&entry.id) else { return false };
        earlier.version != entry.version && earlier.cache.is_damaged()
    }

    /// Searches for more directories into which the input's files were rotated, and adds them to
    /// `known.archives`.
    fn find_archives(&mut self, known: &mut AllKnown, scan: &Scan, selector: &Selector) {
        // If `scan` may have missed a known file, search at once. Otherwise search once per
        // `SEARCH_INTERVAL`.
        let mut lost_files = scan.lost_files(&known.files);
        let has_searched_recently = || self.last_searched_at.is_some_and(|at| at.elapsed() < SEARCH_INTERVAL);
        if lost_files.is_empty() && has_searched_recently() {
            return;
        }
        self.last_searched_at = Some(Instant::now());

        let input_start = known.since;
        let original_names = known.files.iter().map(|file| file.origin.as_str()).collect();
        // `search` returns the rotated files that the scan's listing has missed. It skips the directories of
        // other programs, and adds those directories to `known.foreign`.
        let candidates = selector.search(&known.archives, &original_names, &mut known.foreign);
        for RotatedFile { entry, mut archive, is_obviously_own } in candidates {
            // `is_obviously_own` means that the file's name and location prove that it belongs to this input.
            let is_own_and_recent = is_obviously_own && entry.version.modified > input_start;
            let contains_lost_file = mark_found(&mut lost_files, &entry, &archive.directory, input_start);
            if is_own_and_recent || contains_lost_file {
                // The input won't read the archive's unknown files that are older than `archive.since`. Files
                // from before `input_start` must be among those.
                archive.since = archive.since.max(input_start);
                add_archive(&mut known.archives, archive);
            }
        }
    }
}

fn paths_and_ids(entries: &[Entry]) -> Vec<(PathBuf, FileId)> {
    entries.iter().map(|entry| (entry.path.clone(), entry.id)).collect()
}

/// Adds an archive. If there is one with its directory and naming already, that one gets the earlier `since`.
fn add_archive(archives: &mut Vec<Archive>, archive: Archive) {
    match archives.iter_mut().find(|it| it.directory == archive.directory && it.naming == archive.naming) {
        Some(found) => found.since = found.since.min(archive.since),
        None => archives.push(archive),
    }
}

/// Returns a message for the operator about each of these new archives, unless it is the input's own
/// directory or a direct subdirectory of it.
fn describe_distant_archives(archives: &[Archive], selector: &Selector) -> Vec<String> {
    let mut warnings = Vec::new();
    for archive in archives {
        if !selector.is_near(&archive.directory) {
            let path = archive.directory.display();
            warnings.push(format!("rotated files were found in {path}, so the input reads them from there"));
        }
    }
    warnings
}

/// Whether a file was truncated or overwritten while `scan` was being made. `relisted` is a later listing.
fn was_truncated(scan: &Scan, relisted: &[Entry]) -> bool {
    let Scan { known, entries, matches, .. } = scan;
    let versions_now: HashMap<_, _> = relisted.iter().map(|entry| (entry.id, entry.version)).collect();
    let was_written = |entry: &Entry| versions_now.get(&entry.id).is_some_and(|now| *now != entry.version);

    // A fingerprint identifies a file's first bytes. The scan has relied on two kinds, so check both:
    // - the old fingerprints, by which it recognized the files
    // - the current fingerprints, which it took afterwards
    // Each fingerprint is paired with its file's `index` in `entries`.
    let current_fingerprints = matches.numbers.iter().enumerate().filter_map(|(index, &matched_number)| {
        let number = matched_number?;
        let fingerprint = known.get(number)?.fingerprint?;
        Some((index, fingerprint))
    });
    for (index, fingerprint) in current_fingerprints.chain(matches.old_fingerprints.iter().copied()) {
        let entry = &entries[index];
        if !was_written(entry) {
            continue;
        }
        // A file that has only grown still begins with the same bytes. A read error proves nothing.
        let is_intact = entry.open().and_then(|content| content.starts_with(&fingerprint)).unwrap_or(true);
        if !is_intact {
            return true;
        }
    }
    false
}

/// Whether `known` has the file with this number, and that file is neither missing nor gone.
fn is_present(known: &AllKnown, number: u64) -> bool {
    known.get(number).is_some_and(|file| file.missing_since.is_none() && !file.is_gone)
}

impl Scan {
    /// Returns the *lost* `files`: those that this scan hasn't found, and those whose name now belongs to
    /// another inode. The caller searches other directories for them. Ignores files that the input has given
    /// up on (`is_gone`) or skips (`is_left_out`).
    fn lost_files<'a>(&self, files: &'a [Known]) -> Vec<Lost<'a>> {
        let found_entries = self.listed_by_number();
        let mut lost_files = Vec::new();
        for known in files.iter().filter(|it| !it.is_gone && !it.is_left_out) {
            let is_lost = match found_entries.get(&known.number) {
                // An entry with the same name but another inode (`id`) may be a new file that merely begins
                // with the same bytes. The known file may have been rotated away.
                Some(entry) => entry.name == known.name && !entry.id.is_same(&known.id),
                None => true,
            };
            if is_lost {
                lost_files.push(Lost { known, found_in: None });
            }
        }
        lost_files
    }

    /// Returns the matched entries by the numbers of their files. It omits files that are only held open.
    fn listed_by_number(&self) -> HashMap<u64, &Entry> {
        let mut listed = HashMap::new();
        for (entry, number) in self.entries.iter().zip(&self.matches.numbers) {
            if let Some(number) = number
                && !entry.is_held()
            {
                listed.insert(*number, entry);
            }
        }
        listed
    }

    /// Searches by inode for the files that have gone missing since `before`, and returns them opened.
    fn find_moved(&self, before: &AllKnown, selector: &Selector) -> Vec<Entry> {
        let missing = self.newly_missing(before);
        if missing.is_empty() {
            return Vec::new();
        }
        let ids: Vec<_> = missing.iter().map(|known| known.id).collect();
        let mut moved = selector.find_moved(&ids);
        // Omit two kinds of file: a fully read one that still has its old name, and one that is in this scan.
        let is_fully_read_with_old_name =
            |entry: &Entry| missing.iter().any(|known| known.name == entry.name && known.is_read());
        let is_in_scan = |entry: &Entry| self.entries.iter().any(|scanned| scanned.id == entry.id);
        moved.retain(|entry| !is_fully_read_with_old_name(entry) && !is_in_scan(entry));
        moved
    }

    /// Returns the files that are missing in this scan and were present in `before`. It omits those that are
    /// never read (`is_left_out`), or have invalid content.
    fn newly_missing(&self, before: &AllKnown) -> Vec<&Known> {
        let wanted = self.known.files.iter().filter(|file| !file.is_left_out && !file.has_invalid_content);
        wanted.filter(|file| file.missing_since.is_some() && is_present(before, file.number)).collect()
    }

    /// Returns the matched files with their numbers, in the order in which they were written.
    pub(super) fn in_order(&self) -> Vec<(u64, &Entry)> {
        let mut files = Vec::new();
        for (entry, matched_number) in self.entries.iter().zip(&self.matches.numbers) {
            if let Some(number) = matched_number {
                files.push((*number, entry));
            }
        }
        files.sort_by_key(|&(_, entry)| Rank::of(entry));
        files
    }
}

/// A file's place in the order in which the files were written. The fields are compared from first to last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    matches_path: bool,
    modified: Time,
    /// The name without its rotation suffix.
    original: NumberedName<'a>,
    name: Reverse<NumberedName<'a>>,
}

/// A name that is ordered by its length first, so that 9 comes before 10.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedName<'a> {
    length: usize,
    text: &'a str,
}

impl<'a> Rank<'a> {
    /// Returns the key that sorts `entry` among the other files, from the first written to the last.
    fn of(entry: &'a Entry) -> Self {
        let numbered = |text: &'a str| NumberedName { length: text.len(), text };
        Self {
            // A file that matches the input's path sorts after the rotated files.
            matches_path: entry.matches_path(),
            modified: entry.version.modified,
            // Among files with equal times, `day-1.csv` is older than `day-2.csv`.
            original: numbered(without_rotation_suffix(&entry.name)),
            // Rotation counts the other way: `app.log.2` is older than `app.log.1`.
            name: Reverse(numbered(entry.name.as_str())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::file::entry::Role;

    #[test]
    fn files_with_equal_times_have_one_order_however_they_are_listed() {
        let expected = ["a.log.10", "a.log.1", "b.log.1", "day-9.csv", "day-10.csv"];
        let entry = |name: &str| Entry {
            path: PathBuf::from(name),
            name: name.to_owned(),
            role: Role::MatchesPath,
            id: FileId::default(),
            version: Version::default(),
            cache: Arc::default(),
        };
        for shift in 0..expected.len() {
            let mut entries = Vec::from(expected.map(entry));
            entries.rotate_left(shift);
            let numbers = (0..entries.len() as u64).map(Some).collect();
            let matches = Matches { numbers, ..Matches::default() };
            let known = AllKnown::new();
            let scan = Scan { known, entries, unreadable: Vec::new(), matches, warnings: Vec::new() };
            let names: Vec<_> = scan.in_order().into_iter().map(|(_, entry)| entry.name.as_str()).collect();
            assert_eq!(names, expected);
        }
    }
}
