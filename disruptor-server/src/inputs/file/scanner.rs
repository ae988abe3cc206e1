//! Keeps the known state of an input's files in sync with the file system.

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
    /// The directory in which it was found first. The search starts with the most likely candidates.
    directory: Option<PathBuf>,
}

impl Lost<'_> {
    /// Whether `entry`, which is in `directory`, has this file's content. Once the content was found, no
    /// other directory counts. `input_start` is when the input first started.
    fn is_in(&self, entry: &Entry, directory: &Path, input_start: Time) -> bool {
        let known = self.known;
        if self.directory.as_deref().is_some_and(|first| first != directory) {
            return false;
        }
        // Another program's file may start with the same bytes. So if the inode differs, also require a
        // rotated name, and that the file was created after the last write to the missing file.
        let created = entry.id.created.unwrap_or(entry.version.modified);
        let is_later_rotation = created >= known.version.modified
            && created > input_start
            && naming(&entry.name, &|it| it == without_suffix(&known.origin)).is_some();
        let may_be_own = entry.id.is_same(&known.id) || is_later_rotation;
        may_be_own && known.is_continued_by(entry).unwrap_or(false)
    }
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
    /// files. The scan is repeated if it finds a new directory with rotated files, or a file that was moved.
    /// Returns `None` if files were renamed or truncated meanwhile, so that the caller must scan again.
    pub(super) fn scan(
        &mut self,
        before: &AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let Some(mut scan) = self.scan_once(before.clone(), held, rules)? else { return Ok(None) };
        let mut known = before.clone();
        if self.find_archives(&mut known, &scan, rules.selector) {
            let notes = announce(&known.archives[before.archives.len()..], rules.selector);
            let Some(again) = self.scan_once(known.clone(), held, rules)? else {
                // The new archives are lost with this scan, so the next scan must search at once.
                self.searched = None;
                return Ok(None);
            };
            scan = Scan { notes, ..again };
        }
        // If a file was renamed to something that isn't a rotated name, it is read to the end one last time.
        let moved = scan.find_moved(before, rules.selector);
        if !moved.is_empty() {
            let Some(again) = self.scan_once(known.clone(), &[held, &moved].concat(), rules)? else {
                return Ok(None);
            };
            scan = Scan { notes: scan.notes, ..again };
        }
        scan.matches.has_changed |= known.foreign != before.foreign || known.archives != before.archives;
        scan.known.foreign = known.foreign;
        Ok(Some(scan))
    }

    /// Lists the files, and matches them to `known`. Returns `None` if a file was renamed or truncated during
    /// the matching. It also does if the matches have changed and a second listing has other files, but at
    /// most `MAX_RETRIES` times in a row.
    fn scan_once(
        &mut self,
        mut known: AllKnown,
        held: &[Entry],
        rules: &Rules<'_>,
    ) -> Result<Option<Scan>, String> {
        let paths_and_ids =
            |entries: &[Entry]| entries.iter().map(|it| (it.path.clone(), it.id)).collect::<Vec<_>>();
        let Listing { mut entries, mut unreadable } =
            rules.selector.list(&known.archives, &known.origins())?;
        let listed = paths_and_ids(&entries);
        let is_listed = |entry: &Entry| listed.iter().any(|(_, id)| *id == entry.id);
        entries.extend(held.iter().filter(|entry| !is_listed(entry)).cloned());
        self.attach_caches(&mut entries);
        let Ok(mut matches) = match_files(&mut known, &mut entries, rules) else { return Ok(None) };
        if matches.has_changed {
            let relisted = rules.selector.list(&known.archives, &known.origins())?.entries;
            let must_list_again = || self.retries < MAX_RETRIES && paths_and_ids(&relisted) != listed;
            if was_truncated(&mut known, &entries, &matches, &relisted) || must_list_again() {
                self.retries += 1;
                return Ok(None);
            }
        }
        self.retries = 0;
        for (index, error) in matches.errors.drain(..) {
            let entry = &entries[index];
            if rules.waits && self.may_be_unfinished_archive(entry) {
                continue;
            }
            let reason = error.to_string();
            unreadable.push(Unreadable { path: entry.path.clone(), reason, is_file: true });
        }
        Ok(Some(Scan { known, entries, unreadable, matches, notes: Vec::new() }))
    }

    /// Whether a damaged compressed file has only just appeared or changed. It may still be being written, so
    /// its damage isn't reported yet.
    fn may_be_unfinished_archive(&self, entry: &Entry) -> bool {
        let is_new = self.seen.get(&entry.id).is_some_and(|seen| seen.since.elapsed() < SETTLE_TIME);
        is_new && entry.cache.is_damaged()
    }

    /// Gives each unchanged entry the first bytes and the fingerprint that an earlier scan has cached.
    /// Removes from `entries` the compressed files that were incomplete in the last scan and have changed
    /// since, so that they aren't decompressed again until they stop growing.
    fn attach_caches(&mut self, entries: &mut Vec<Entry>) {
        let mut all = HashMap::new();
        entries.retain_mut(|entry| {
            let earlier = self.seen.get(&entry.id);
            let is_growing = earlier.is_some_and(|it| it.version != entry.version && it.cache.is_damaged());
            let seen = match earlier {
                Some(earlier) if earlier.version == entry.version => earlier.clone(),
                _ => Seen { version: entry.version, since: Instant::now(), cache: Arc::default() },
            };
            entry.cache = Arc::clone(&seen.cache);
            all.insert(entry.id, seen);
            !is_growing
        });
        self.seen = all;
    }

    /// Searches for further directories to which files of the input were rotated, and adds them to
    /// `before.archives`. A directory counts if it holds a missing file's content, or a file that obviously
    /// belongs to the input and was modified after the input first started. Returns whether it has added any.
    /// While no file is missing, it searches only once in each `SEARCH_INTERVAL`.
    fn find_archives(&mut self, before: &mut AllKnown, scan: &Scan, selector: &Selector) -> bool {
        let mut missing = scan.lost_files(&before.files);
        if missing.is_empty() && self.searched.is_some_and(|it| it.elapsed() < SEARCH_INTERVAL) {
            return false;
        }
        self.searched = Some(Instant::now());
        let earlier_count = before.archives.len();
        let origins = before.files.iter().map(|known| known.origin.as_str()).collect();
        let finds = selector.search(&before.archives, &origins, &mut before.foreign);
        for RotatedFile { entry, mut archive, is_obvious } in finds {
            let mut is_proven = is_obvious && entry.version.modified > before.since;
            for lost in &mut missing {
                if lost.is_in(&entry, &archive.directory, before.since) {
                    is_proven = true;
                    lost.directory = Some(archive.directory.clone());
                }
            }
            if is_proven {
                archive.since = archive.since.max(before.since);
                add_archive(&mut before.archives, archive);
            }
        }
        before.archives.len() > earlier_count
    }
}

/// Adds an archive. If there is one with its directory and naming already, that one gets the earlier `since`.
fn add_archive(archives: &mut Vec<Archive>, archive: Archive) {
    match archives.iter_mut().find(|it| it.directory == archive.directory && it.naming == archive.naming) {
        Some(found) => found.since = found.since.min(archive.since),
        None => archives.push(archive),
    }
}

/// Returns a message for the operator about each of these new archives that isn't near the input's path.
fn announce(archives: &[Archive], selector: &Selector) -> Vec<String> {
    let note = |it: &PathBuf| {
        format!("rotated files were found in {}, so the input reads them from there", it.display())
    };
    archives.iter().map(|it| &it.directory).filter(|it| !selector.is_near(it)).map(note).collect()
}

/// Whether any file was truncated or overwritten during the matching. Such a file has another version in
/// `now`, which is a later listing, and no longer begins with the bytes of a fingerprint that the matching
/// has taken or relied on.
fn was_truncated(known: &mut AllKnown, entries: &[Entry], matches: &Matches, now: &[Entry]) -> bool {
    let versions: HashMap<_, _> = now.iter().map(|entry| (entry.id, entry.version)).collect();
    let taken = matches.numbers.iter().enumerate();
    let taken = taken.filter_map(|(index, number)| Some((index, known.get((*number)?)?.fingerprint?)));
    taken.chain(matches.evidence.iter().copied()).any(|(index, fingerprint)| {
        let entry = &entries[index];
        versions.get(&entry.id).is_some_and(|version| *version != entry.version)
            && entry.open().and_then(|it| it.starts_with(&fingerprint)).is_ok_and(|is_intact| !is_intact)
    })
}

impl Scan {
    /// Returns those of `files` that this scan hasn't listed, except for the gone and the skipped ones.
    fn lost_files<'a>(&self, files: &'a [Known]) -> Vec<Lost<'a>> {
        let listed = self.entries.iter().zip(&self.matches.numbers).filter(|(entry, _)| !entry.is_held());
        let by_number: HashMap<_, _> =
            listed.filter_map(|(entry, number)| Some(((*number)?, entry))).collect();
        // A known file also counts as missing if it was matched to a file with the same name but a different
        // inode. That file may be a new one that merely begins with the same bytes.
        let has_left = |it: &&Known| {
            by_number.get(&it.number).is_none_or(|entry| entry.name == it.name && !entry.id.is_same(&it.id))
        };
        let lost = files.iter().filter(|it| !it.is_gone && !it.is_left_out).filter(has_left);
        lost.map(|known| Lost { known, directory: None }).collect()
    }

    /// Finds by inode the files that were present in `before` and are missing in this scan, and returns them
    /// opened. It omits skipped and invalid files, a file that the scan has listed anyway, and one that has
    /// the name of a missing file that was read to its end.
    fn find_moved(&self, before: &AllKnown, selector: &Selector) -> Vec<Entry> {
        let is_missing = |it: &&Known| it.missing_since.is_some() && !it.is_left_out && !it.is_invalid;
        let was_present = |it: &&Known| {
            let place = before.files.binary_search_by_key(&it.number, |earlier| earlier.number);
            place.is_ok_and(|at| before.files[at].missing_since.is_none() && !before.files[at].is_gone)
        };
        let missing: Vec<_> = self.known.files.iter().filter(is_missing).filter(was_present).collect();
        let ids: Vec<_> = missing.iter().map(|known| known.id).collect();
        let mut moved = if ids.is_empty() { Vec::new() } else { selector.find_moved(&ids) };
        moved.retain(|entry| {
            let has_name_of_read_file = missing.iter().any(|it| it.name == entry.name && it.is_read());
            let is_listed = || self.entries.iter().any(|it| it.id == entry.id);
            !has_name_of_read_file && !is_listed()
        });
        moved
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
