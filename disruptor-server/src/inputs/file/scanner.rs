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
use super::listing::{Archive, Listing, RotatedFile, Selector, Unreadable, naming, without_suffix};
use super::matching::{Matches, Rules, SETTLE_TIME, match_files};

/// How often to search for archives while no file is missing.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of times a scan is repeated because files appeared or disappeared. In a busy directory,
/// files change during every scan.
const MAX_RETRIES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Scanner {
    seen: HashMap<FileId, Seen>,
    searched: Option<Instant>,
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
    directory: Option<PathBuf>,
}

impl Lost<'_> {
    /// Whether `entry`, which is in `directory`, is this file or a rotated copy of it. `input_start` is when
    /// the input first started.
    fn is_in(&self, entry: &Entry, directory: &Path, input_start: Time) -> bool {
        // Once the content was found, no other directory counts.
        let is_found_elsewhere = self.directory.as_deref().is_some_and(|found| found != directory);
        if is_found_elsewhere {
            return false;
        }
        // Equal bytes aren't enough, because another program's file may start with the same bytes.
        let may_be_copy = self.may_be_rotated_copy(entry, input_start);
        if !entry.id.is_same(&self.known.id) && !may_be_copy {
            return false;
        }
        // The entry must start with all the bytes that are known of this file. A read error counts as no
        // match.
        self.known.is_continued_by(entry).unwrap_or(false)
    }

    /// Whether `entry` has a rotated form of this file's name, and is new enough to be a copy of it.
    fn may_be_rotated_copy(&self, entry: &Entry, input_start: Time) -> bool {
        let created = entry.id.created.unwrap_or(entry.version.modified);
        let last_write = self.known.version.modified;
        // Rotation makes its copy after the file's last write.
        let is_new_enough = created >= last_write && created > input_start;
        // `naming` is `Some` if the entry's name is a rotated form of the name under which this file was
        // first found (`origin`), as `app.log.1` is of `app.log`.
        let is_own_name = |name: &str| name == without_suffix(&self.known.origin);
        let has_rotated_name = || naming(&entry.name, &is_own_name).is_some();
        is_new_enough && has_rotated_name()
    }
}

/// Records `directory` as the place of each lost file whose content is in `entry`. Returns how many those
/// are.
fn mark_found(lost_files: &mut [Lost<'_>], entry: &Entry, directory: &Path, input_start: Time) -> usize {
    let mut count = 0;
    for lost in lost_files {
        if lost.is_in(entry, directory, input_start) {
            lost.directory = Some(directory.to_owned());
            count += 1;
        }
    }
    count
}

/// A consistent view of the files.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) known: AllKnown,
    pub(super) entries: Vec<Entry>,
    pub(super) unreadable: Vec<Unreadable>,
    pub(super) matches: Matches,
    /// Messages for the operator.
    pub(super) notes: Vec<String>,
}

impl Scanner {
    /// Finds the input's files, and matches them to those that were known `before`. `held` has the open
    /// files. Returns `None` if files were renamed or truncated meanwhile, so that the caller must scan
    /// again.
    pub(super) fn scan(
        &mut self,
        before: &AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let Some(scan) = self.scan_once(before.clone(), held, rules)? else { return Ok(None) };
        // Each of the next two steps may repeat the scan, starting from `base`. That is `before`, plus the
        // directories that the first step finds: archives, and the `foreign` ones of other programs.
        let mut base = before.clone();
        let Some(scan) = self.include_new_archives(scan, &mut base, held, rules)? else { return Ok(None) };
        let Some(mut scan) = self.include_moved_files(scan, &base, held, rules)? else { return Ok(None) };
        // Make the caller store these directories.
        scan.matches.has_changed |= base.foreign != before.foreign || base.archives != before.archives;
        // Copy only `foreign`. `scan.known` has any new archives already, because they made the scan repeat.
        scan.known.foreign = base.foreign;
        Ok(Some(scan))
    }

    /// Adds new directories with rotated files to `known`, and repeats the scan if there are any. Returns the
    /// latest scan, or `None` as `scan_once` does.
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
        let notes = announce(new_archives, rules.selector);
        let Some(again) = self.scan_once(known.clone(), held, rules)? else {
            // This scan is discarded, and the new archives with it. Make the next scan search for them at
            // once, without waiting for `SEARCH_INTERVAL`.
            self.searched = None;
            return Ok(None);
        };
        Ok(Some(Scan { notes, ..again }))
    }

    /// Looks for missing files that were renamed to a name that the input doesn't recognize. If there are
    /// any, this opens them and repeats the scan with them as held files, so that they are still read to
    /// their end. Returns the latest scan, or `None` as `scan_once` does.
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
        Ok(Some(Scan { notes: scan.notes, ..again }))
    }

    /// Lists the files, adds the open ones in `held`, and matches them all to `known`. Returns `None` if the
    /// files have changed meanwhile in a way that requires another scan.
    fn scan_once(
        &mut self,
        mut known: AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let Listing { mut entries, unreadable } = rules.selector.list(&known.archives, &known.origins())?;
        let listed = paths_and_ids(&entries);
        let is_listed = |entry: &Entry| listed.iter().any(|(_, id)| *id == entry.id);
        entries.extend(held.iter().filter(|entry| !is_listed(entry)).cloned());
        // This gives the entries their caches, and removes the files that are still being compressed.
        self.compare_with_last_scan(&mut entries);

        // This fails only if a file was renamed or removed after it was listed.
        let Ok(matches) = match_files(&mut known, &mut entries, rules) else { return Ok(None) };
        let mut scan = Scan { known, entries, unreadable, matches, notes: Vec::new() };
        // The caller stores a changed state. So first make sure that the files haven't changed during the
        // matching, which could have led to wrong matches.
        if scan.matches.has_changed && self.is_outdated(&mut scan, &listed, rules.selector)? {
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
        scan: &mut Scan,
        listed: &[(PathBuf, FileId)],
        selector: &Selector,
    ) -> Result<bool, String> {
        let relisted = selector.list(&scan.known.archives, &scan.known.origins())?.entries;
        if was_truncated(&mut scan.known, &scan.entries, &scan.matches, &relisted) {
            return Ok(true);
        }
        // In a busy directory, files come and go during every scan. So after `MAX_RETRIES` discarded scans in
        // a row, a changed listing is tolerated.
        Ok(self.retries < MAX_RETRIES && paths_and_ids(&relisted) != listed)
    }

    /// Moves the errors of the matching into the scan's list of unreadable files.
    fn report_read_errors(&self, scan: &mut Scan, rules: &Rules<'_>) {
        for (index, error) in scan.matches.errors.drain(..) {
            let entry = &scan.entries[index];
            // A compressed file that looks damaged may only be unfinished. An input that waits for more data
            // will scan again, so it leaves the report to a later scan.
            if rules.waits && self.may_be_partly_compressed(entry) {
                continue;
            }
            let reason = error.to_string();
            scan.unreadable.push(Unreadable { path: entry.path.clone(), reason, is_file: true });
        }
    }

    /// Whether this is a compressed file that looks damaged, but has only just appeared or changed. Its
    /// writer may not have finished, so the damage isn't reported yet.
    fn may_be_partly_compressed(&self, entry: &Entry) -> bool {
        let is_new = self.seen.get(&entry.id).is_some_and(|seen| seen.since.elapsed() < SETTLE_TIME);
        is_new && entry.cache.is_damaged()
    }

    /// Gives the entries their caches, removes the files that are still being compressed, and remembers the
    /// versions of all files for the next scan.
    fn compare_with_last_scan(&mut self, entries: &mut Vec<Entry>) {
        let seen_now = self.attach_caches(entries);
        // Leave out the files that are still being compressed, so that they aren't decompressed again until
        // they stop growing. This compares with the last scan, so `self.seen` is replaced only afterwards.
        entries.retain(|entry| !self.is_being_compressed(entry));
        self.seen = seen_now;
    }

    /// Gives each entry a cache for its first bytes and its fingerprint: that of the last scan if the file is
    /// unchanged, and otherwise an empty one. Returns what the next scan needs to do the same.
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

    /// Searches for further directories to which files of the input were rotated, and adds them to
    /// `known.archives`. It searches at once if a file is *lost*, which means that `scan` hasn't found the
    /// file for certain. Otherwise it searches only once in each `SEARCH_INTERVAL`.
    fn find_archives(&mut self, known: &mut AllKnown, scan: &Scan, selector: &Selector) {
        let mut lost_files = scan.lost_files(&known.files);
        if lost_files.is_empty() && self.searched.is_some_and(|it| it.elapsed() < SEARCH_INTERVAL) {
            return;
        }
        self.searched = Some(Instant::now());

        let input_start = known.since;
        let origins = known.files.iter().map(|file| file.origin.as_str()).collect();
        // These are the rotated files that the scan's listing has missed. The search also adds the
        // directories of other programs to `known.foreign`, and skips them.
        let candidates = selector.search(&known.archives, &origins, &mut known.foreign);
        for RotatedFile { entry, mut archive, is_obvious } in candidates {
            // A directory becomes an archive if it has the content of a lost file. It also does if it has a
            // file that was written since the input's start, and whose name and place prove that it belongs
            // to the input (`is_obvious`).
            let is_recent = entry.version.modified > input_start;
            let found_count = mark_found(&mut lost_files, &entry, &archive.directory, input_start);
            if (is_obvious && is_recent) || found_count > 0 {
                // The input skips an archive's unknown files that are older than `archive.since`. The search
                // has set that to when `entry` was modified. Also skip the files that predate the input.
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
fn announce(archives: &[Archive], selector: &Selector) -> Vec<String> {
    let note = |it: &PathBuf| {
        format!("rotated files were found in {}, so the input reads them from there", it.display())
    };
    archives.iter().map(|it| &it.directory).filter(|it| !selector.is_near(it)).map(note).collect()
}

/// Whether any of `entries` was truncated or overwritten during the matching. `relisted` is a later listing.
/// This doesn't change `known`, which is `mut` only because `AllKnown::get` needs that.
fn was_truncated(known: &mut AllKnown, entries: &[Entry], matches: &Matches, relisted: &[Entry]) -> bool {
    let versions_now: HashMap<_, _> = relisted.iter().map(|entry| (entry.id, entry.version)).collect();
    let was_written = |entry: &Entry| versions_now.get(&entry.id).is_some_and(|now| *now != entry.version);

    // An entry must still start with its file's current fingerprint, and with any earlier fingerprint by
    // which the matching has recognized it. Each fingerprint is paired with its index into `entries`.
    let current_fingerprints = matches.numbers.iter().enumerate().filter_map(|(index, &number)| {
        let file = known.get(number?)?;
        Some((index, file.fingerprint?))
    });
    let earlier_fingerprints = matches.evidence.iter().copied();
    for (index, fingerprint) in current_fingerprints.chain(earlier_fingerprints) {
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
    let Ok(index) = known.files.binary_search_by_key(&number, |file| file.number) else { return false };
    let file = &known.files[index];
    file.missing_since.is_none() && !file.is_gone
}

impl Scan {
    /// Returns those of `files` that this scan hasn't found for certain, so that they are searched for in
    /// other directories. Files that are gone or are never read (`is_left_out`) are omitted.
    fn lost_files<'a>(&self, files: &'a [Known]) -> Vec<Lost<'a>> {
        let listed = self.listed_by_number();
        let mut lost_files = Vec::new();
        for known in files.iter().filter(|it| !it.is_gone && !it.is_left_out) {
            let is_lost = match listed.get(&known.number) {
                // A match with the same name but another inode isn't certain. It may be a new file that
                // merely begins with the same bytes, while the known file was rotated away.
                Some(entry) => entry.name == known.name && !entry.id.is_same(&known.id),
                None => true,
            };
            if is_lost {
                lost_files.push(Lost { known, directory: None });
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
        // Drop a file that this scan has already, or that has the name of a missing file with nothing left to
        // read. `entry.name` is the current name, so a file with a new name is kept even if it is fully read.
        let is_finished = |entry: &Entry| missing.iter().any(|it| it.name == entry.name && it.is_read());
        let is_in_scan = |entry: &Entry| self.entries.iter().any(|it| it.id == entry.id);
        moved.retain(|entry| !is_finished(entry) && !is_in_scan(entry));
        moved
    }

    /// Returns the files that are missing in this scan and were present in `before`. It omits those that are
    /// never read (`is_left_out`), and those whose reading has stopped at an error (`is_invalid`).
    fn newly_missing(&self, before: &AllKnown) -> Vec<&Known> {
        let wanted = self.known.files.iter().filter(|file| !file.is_left_out && !file.is_invalid);
        wanted.filter(|file| file.missing_since.is_some() && is_present(before, file.number)).collect()
    }

    /// Returns the files with their numbers, in the order in which they were written.
    pub(super) fn in_order(&self) -> Vec<(u64, &Entry)> {
        let files = self.matches.numbers.iter().zip(&self.entries);
        let mut files: Vec<_> = files.filter_map(|(number, entry)| Some(((*number)?, entry))).collect();
        files.sort_by_key(|&(_, entry)| Rank::of(entry));
        files
    }
}

/// A file's place in the order in which the files were written. The fields are compared from first to last.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    is_named: bool,
    modified: Time,
    /// The name without its rotation suffix: `day-1.csv` is older than `day-2.csv`.
    original: NumberedName<'a>,
    /// `app.log.2` is older than `app.log.1`.
    name: Reverse<NumberedName<'a>>,
}

/// A name that is ordered by its length first, so that 9 comes before 10.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NumberedName<'a> {
    length: usize,
    text: &'a str,
}

impl<'a> Rank<'a> {
    fn of(entry: &'a Entry) -> Self {
        let numbered = |text: &'a str| NumberedName { length: text.len(), text };
        Self {
            // A file that matches the input's path comes after the rotated ones.
            is_named: entry.is_named(),
            modified: entry.version.modified,
            original: numbered(without_suffix(&entry.name)),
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
            role: Role::Named,
            id: FileId::default(),
            version: Version::default(),
            cache: Arc::default(),
        };
        for shift in 0..expected.len() {
            let mut entries = Vec::from(expected.map(entry));
            entries.rotate_left(shift);
            let numbers = (0..entries.len() as u64).map(Some).collect();
            let matches = Matches { numbers, ..Matches::default() };
            let scan =
                Scan { known: AllKnown::new(), entries, unreadable: Vec::new(), matches, notes: Vec::new() };
            let names: Vec<_> = scan.in_order().into_iter().map(|(_, entry)| entry.name.as_str()).collect();
            assert_eq!(names, expected);
        }
    }
}
