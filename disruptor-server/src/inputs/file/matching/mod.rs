//! Matches the files of a scan to known content.
//!
//! "Known content" is the input's record of a file that it has seen before. A file matches a record if it
//! starts with all the bytes that the record covers. Each record is matched to at most one file, so files
//! with the same beginning can't be mistaken for each other. An unmatched file is a copy if it is a prefix of
//! another file. Otherwise it is new.
//!
//! | term | meaning |
//! |---|---|
//! | entry | a file that this scan has found. `entry_index` is its index in `entries` |
//! | known file | a record of known content, at `known_index` in `all.files`. `number` is its lasting id |
//! | fingerprint | the length of a file's content, with checksums of its first and last bytes |
//! | rotated | `app.log` matches the input's path, and `app.log.1` is its rotated file |
//! | held | an entry that has lost its name, but that the input still has open |
//! | left out | a known file that is never read, because it is a copy or predates the input |
//! | missing, gone | a known file without an entry is missing. It is gone once the input stops waiting |
//! | inherited | a known file that another server may have read, and that this one hasn't found yet |
//!
//! Matching tries the strongest evidence first: the inode, then a *correction* (a new version of a file whose
//! reading stopped at an error), then a copy that an earlier scan has found, and last the content alone
//! (`by_content`).

mod by_content;

use std::cell::{LazyCell, OnceCell};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use disruptor_api::FileInput;

use super::content::Fingerprint;
use super::entry::{Entry, Role, Time};
use super::index::{Missing, Names, Starts};
use super::known::{AllKnown, Known};
use super::listing::{Selector, without_compression};
use super::tail::{checksum_of, options};

/// How long a missing file may take to reappear, while it is being compressed or rewritten in place.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(2);

/// How many bytes are decompressed from an archive that predates the input, so that the archive can be
/// recognized later.
const MAX_LEFT_OUT_BYTES: u64 = 1 << 20;

/// The maximum size of a file that is reread to check whether it was edited.
const MAX_VERIFIED_BYTES: u64 = 256 << 20;

/// What matching needs to know about the input.
pub(super) struct Rules<'a> {
    pub(super) selector: &'a Selector,
    /// Whether the input has never scanned before, in this run or an earlier one.
    pub(super) is_first_scan: bool,
    /// Whether to wait for missing or unfinished files.
    pub(super) waits_for_files: bool,
    pub(super) input: &'a FileInput,
    /// The numbers of the files that another server may have read, and that this one hasn't found yet.
    pub(super) inherited: &'a [u64],
}

impl Rules<'_> {
    /// Returns whether `known` is inherited from another server and, if so, how it belongs to the input's
    /// path.
    fn inheritance(&self, known: &Known) -> Inheritance {
        if !self.inherited.contains(&known.number) {
            return Inheritance::NotInherited;
        }
        match self.selector.single_file() {
            Some(path) if path.ends_with(&known.name) => Inheritance::LiveFile,
            Some(_) => Inheritance::RenamedFile,
            None => Inheritance::FileOfPattern,
        }
    }
}

/// Whether a known file is one that another server may have read, and that this server hasn't found yet. If
/// so, this tells how the file belongs to the input's path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Inheritance {
    NotInherited,
    /// The path names one file, and this file has that name.
    LiveFile,
    /// The path names one file, and this file has another name.
    RenamedFile,
    /// The path is a pattern.
    FileOfPattern,
}

/// The result for one scan.
#[derive(Debug, Default)]
pub(super) struct Matches {
    /// For each entry, the number that identifies its known content.
    pub(super) numbers: Vec<Option<u64>>,
    /// The entries that can't be read.
    pub(super) errors: Vec<(usize, io::Error)>,
    /// The numbers of the files that are read from their start again.
    pub(super) rewritten: Vec<u64>,
    /// The fingerprints that were used to match the entries. They are checked again after the new
    /// fingerprints are taken, in case a file has changed in between.
    pub(super) old_fingerprints: Vec<(usize, Fingerprint)>,
    /// Messages about what is skipped or lost.
    pub(super) skip_reasons: Vec<String>,
    /// A message for each file that is waited for, because it ends before what another server has read.
    pub(super) short_file_reasons: Vec<String>,
    /// Whether the known state has changed, and must be stored before any file is read.
    pub(super) has_changed: bool,
}

/// Matches each of the `entries` (the files that a scan has found) to its record in `all`. Updates those
/// records, and adds records for new files.
///
/// Fails only if a file was renamed or removed after it was listed. Other errors go into `Matches::errors`.
pub(super) fn match_files(
    all: &mut AllKnown,
    entries: &mut [Entry],
    rules: &Rules<'_>,
) -> io::Result<Matches> {
    let mut matcher = Matcher {
        known_of: vec![None; entries.len()],
        entry_of: vec![None; all.files.len()],
        all,
        entries,
        rules,
        postponed: HashSet::new(),
        awaited: HashSet::new(),
        former_copies: HashSet::new(),
        failed: HashSet::new(),
        names: OnceCell::new(),
        starts: OnceCell::new(),
        result: Matches::default(),
    };
    matcher.match_by_inode()?;
    let unmatched = matcher.queue_unmatched_originals_first()?;
    matcher.match_corrections(&unmatched)?;
    let unmatched_set = unmatched.iter().copied().collect();
    // A known file that has disappeared may continue in a copy that an earlier scan has found.
    matcher.hand_over_to_copies(&unmatched_set)?;
    // Match the remaining entries by their content. `attempt` skips those that the steps above have matched.
    let missing = matcher.index_missing_files();
    for index in unmatched {
        matcher.attempt(index, |matcher| matcher.match_by_content(index, &unmatched_set, &missing))?;
    }
    Ok(matcher.finish())
}

struct Matcher<'a> {
    all: &'a mut AllKnown,
    entries: &'a mut [Entry],
    rules: &'a Rules<'a>,
    /// Maps each entry to its index in `all.files`. The next field is the reverse mapping.
    known_of: Vec<Option<usize>>,
    entry_of: Vec<Option<usize>>,
    /// Entries whose decision is postponed to a later scan.
    postponed: HashSet<usize>,
    /// The numbers of the known files for which a postponed file may stand.
    awaited: HashSet<u64>,
    /// The numbers of files that are no longer copies. `finish` drops their records.
    former_copies: HashSet<u64>,
    /// The entries that have an error in `result`.
    failed: HashSet<usize>,
    /// These are built on first use, because most scans find no new file.
    names: OnceCell<Names>,
    starts: OnceCell<Starts>,
    result: Matches,
}

/// A copy of known content that this scan has found. The longest copy is the greatest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FoundCopy {
    length: u64,
    number: u64,
    entry_index: usize,
}

impl FoundCopy {
    /// Returns how many of the last bytes of its original this copy lacks.
    fn lacking_bytes(&self, original: &Known) -> u64 {
        original.length().saturating_sub(self.length)
    }

    /// Whether this copy is incomplete, and reading the original has already reached the copy's end.
    fn adds_nothing_to(&self, original: &Known) -> bool {
        self.lacking_bytes(original) > 0 && self.length <= original.consumed()
    }
}

/// Sorts originals before their possible copies. Live files come first, then longer files, files without a
/// rotated name, and older files.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_live: Reverse<bool>,
    length: Reverse<u64>,
    has_rotated_name: bool,
    created: Option<Time>,
}

impl Matcher<'_> {
    /// Runs `step` for the entry, unless the entry is matched or has failed already.
    fn attempt(
        &mut self,
        entry_index: usize,
        step: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.known_of[entry_index].is_some() || self.failed.contains(&entry_index) {
            return Ok(());
        }
        match step(self) {
            // A file was renamed or removed, so the whole scan is out of date.
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
            // Any other error concerns only this entry, so the scan goes on.
            Err(error) => {
                self.failed.insert(entry_index);
                self.result.errors.push((entry_index, error));
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Records that the entry has the content of the known file.
    fn link(&mut self, known_index: usize, entry_index: usize) {
        self.entry_of[known_index] = Some(entry_index);
        self.known_of[entry_index] = Some(known_index);
        // The file may have a new name. Add that name to the lookup table `names`, if it is built already.
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[entry_index].name, known_index);
        }
    }

    /// Adds a known file for the entry, and returns its index in `all.files`. The caller must still match the
    /// two with `link` or `assign`.
    fn add_known_file(&mut self, entry_index: usize) -> usize {
        let known_index = self.all.add(&self.entries[entry_index]);
        self.entry_of.push(None);
        assert_eq!(self.entry_of.len(), self.all.files.len(), "each known file has a place for its entry");
        // Keep the lookup table `names` up to date, if it is built already.
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[entry_index].name, known_index);
        }
        known_index
    }

    /// Returns the index that finds this scan's entries by their first bytes.
    fn starts(&self) -> &Starts {
        self.starts.get_or_init(|| Starts::new(self.entries))
    }

    /// Returns the indices of the entries whose first bytes are those of `known`. The rest may differ.
    fn entries_with_head_of(&self, known: &Known) -> Vec<usize> {
        self.starts().with_head(known)
    }

    /// Returns the indices of the known files whose current or original name is `name`. A file that was
    /// renamed during this scan may still be listed under its earlier name, so the caller must check.
    fn named_now_or_earlier(&self, name: &str) -> &[usize] {
        self.names.get_or_init(|| Names::new(&self.all.files)).get(name)
    }

    /// Matches the entry to the known file, and updates that record to the entry's name, inode and
    /// fingerprint.
    fn assign(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        let fingerprint = new_fingerprint(&self.all.files[known_index], &self.entries[entry_index])?;
        // These two calls need the old record, so they come before `move_to` overwrites it.
        self.keep_old_fingerprint(known_index, entry_index, fingerprint.length);
        self.report_if_edited(known_index, entry_index, fingerprint.length)?;
        self.all.files[known_index].move_to(&self.entries[entry_index], fingerprint)?;
        self.result.has_changed = true;
        self.link(known_index, entry_index);
        Ok(())
    }

    /// Adds the known file's fingerprint to `old_fingerprints`. The entry may be overwritten during the scan,
    /// so the scanner later checks that the entry still matches this fingerprint.
    fn keep_old_fingerprint(&mut self, known_index: usize, entry_index: usize, entry_length: u64) {
        // An entry that is shorter than the old content could never pass that check.
        if let Some(old) = self.all.files[known_index].fingerprint
            && old.length <= entry_length
        {
            self.result.old_fingerprints.push((entry_index, old));
        }
    }

    /// Tells the user if an edit has changed events that were already published from the known file. The
    /// entry is that file now, and has `length` bytes.
    fn report_if_edited(&mut self, known_index: usize, entry_index: usize, length: u64) -> io::Result<()> {
        let known = &self.all.files[known_index];
        if self.is_edited(known, &self.entries[entry_index], length)? {
            let name = &known.name;
            self.result
                .skip_reasons
                .push(format!("{name} was edited in a part that was already read: the edit isn't published"));
        }
        Ok(())
    }

    /// Whether an edit has changed events that were already published from the file `known`. `entry` is that
    /// file now, and has `length` bytes. Returns false if there is no sign of an edit, or no way to check.
    fn is_edited(&self, known: &Known, entry: &Entry, length: u64) -> io::Result<bool> {
        if !has_sign_of_edit(known, entry, length) {
            return Ok(false);
        }
        let Some((count, expected)) = known.published_checksum else { return Ok(false) };
        // Skip a file that is too large to reread. Also skip a record without a fingerprint: it was just
        // reset by `rewind`, or it is from this program's first release.
        if known.fingerprint.is_none() || length > MAX_VERIFIED_BYTES {
            return Ok(false);
        }
        // An edit may be in the middle of the file, which the fingerprint doesn't cover. So decode the first
        // `count` events again, and compare their checksum with that of the published events.
        let found = checksum_of(entry, options(self.rules.input, known), count)?;
        Ok(found != Some(expected))
    }

    /// Matches the entry to the known file, which was rewritten: the entry begins with the events that were
    /// published, but its bytes differ.
    fn assign_rewritten(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        // The stored offsets no longer apply. Read the file from its start, skipping the published events.
        self.all.files[known_index].rewind();
        let number = self.all.files[known_index].number;
        // Copies of the old bytes no longer count as copies of this file.
        for copy in self.all.files.iter_mut().filter(|it| it.copy_of == Some(number)) {
            copy.copy_of = None;
        }
        self.result.rewritten.push(number);
        self.assign(known_index, entry_index)
    }

    /// Whether a program presumably writes to this file. Such a file is never treated as a copy.
    fn is_live(&self, entry: &Entry) -> bool {
        if !entry.matches_path() {
            return false;
        }
        if self.rules.selector.single_file().is_some() {
            return true;
        }
        // The input's path is a pattern, which can also match rotated files and copies. Rule out both by the
        // entry's name.
        !self.has_rotated_name(entry) && self.is_original_name_of_non_copy(&entry.name)
    }

    /// Whether the entry's name is a rotated form of a name that the input's path matches, such as
    /// `app.log.1`.
    fn has_rotated_name(&self, entry: &Entry) -> bool {
        self.rules.selector.naming(&entry.name).is_some()
    }

    /// Whether a known file that isn't a copy was first found under this name.
    fn is_original_name_of_non_copy(&self, name: &str) -> bool {
        let mut files = self.named_now_or_earlier(name).iter().map(|index| &self.all.files[*index]);
        files.any(|known| known.origin == name && known.copy_of.is_none())
    }

    /// Matches each entry to the known file with the same inode, if the entry still has that file's content.
    fn match_by_inode(&mut self) -> io::Result<()> {
        let known_by_inode = self.known_by_inode();
        for entry_index in 0..self.entries.len() {
            let id = self.entries[entry_index].id;
            let Some(&known_index) = known_by_inode.get(&(id.device, id.inode)) else { continue };
            self.attempt(entry_index, |matcher| matcher.match_same_inode(known_index, entry_index))?;
        }
        Ok(())
    }

    /// Returns the indices of the known files that aren't gone, by their device and inode.
    fn known_by_inode(&self) -> HashMap<(u64, u64), usize> {
        let mut files: Vec<_> = self.all.files.iter().enumerate().filter(|(_, file)| !file.is_gone).collect();
        // If several known files have the same inode, the map keeps the last. Sort the present files last, so
        // that they win over the missing ones.
        let is_present = |known: &Known| known.missing_since.is_none();
        files.sort_by_key(|&(_, known)| is_present(known));
        files.into_iter().map(|(index, known)| ((known.id.device, known.id.inode), index)).collect()
    }

    /// Decides whether the entry still is the known file, whose inode it has, and matches them if so.
    fn match_same_inode(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        let known = &self.all.files[known_index];
        let entry = &self.entries[entry_index];
        if !known.id.is_same(&entry.id) {
            // A new file has reused the inode.
            return Ok(());
        }
        // A version is a file's size and modification time.
        if known.version == entry.version {
            self.match_unchanged(known_index, entry_index);
            return Ok(());
        }
        if known.copy_of.is_some() {
            // This file was recorded as a copy of another file, but it has changed since. Drop its record, so
            // that a later step decides again, by the content, what the entry is.
            self.former_copies.insert(known.number);
            return Ok(());
        }
        let result = self.match_if_continued(known_index, entry_index);
        if result.is_err() {
            // The entry is unreadable, perhaps only for now. Set `entry_of`, so that the known file isn't
            // reported as missing. Leave the reverse link `known_of` unset, so that the entry isn't read.
            self.entry_of[known_index] = Some(entry_index);
        }
        result
    }

    /// Matches the entry to the known file, which hasn't been written to since its last match. Does nothing
    /// if the file is deleted, and the input merely still has it open.
    fn match_unchanged(&mut self, known_index: usize, entry_index: usize) {
        let entry = &self.entries[entry_index];
        // The deleted file has no new data. Leave the known file unmatched, so that it counts as missing.
        if matches!(entry.role, Role::Held { is_deleted: true, .. }) {
            return;
        }
        let known = &mut self.all.files[known_index];
        self.result.has_changed |= known.name != entry.name;
        known.found_as(entry);
        self.link(known_index, entry_index);
    }

    /// Matches the entry to the known file, if it begins with all of that file's content.
    fn match_if_continued(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        if self.all.files[known_index].is_continued_by(&self.entries[entry_index])? {
            self.assign(known_index, entry_index)?;
        }
        Ok(())
    }

    /// Returns the indices of the entries that are still to be matched, with originals before their possible
    /// copies. It omits:
    ///
    /// - empty entries
    /// - held entries: files that were deleted or renamed, but are still open
    /// - in the input's very first scan, rotated files, which `queue_or_leave_out` marks as never to be read
    fn queue_unmatched_originals_first(&mut self) -> io::Result<Vec<usize>> {
        let mut queue = Vec::new();
        for entry_index in 0..self.entries.len() {
            let entry = &self.entries[entry_index];
            let is_listed_with_data = !entry.is_held() && entry.version.size > 0;
            if is_listed_with_data {
                self.attempt(entry_index, |matcher| matcher.queue_or_leave_out(entry_index, &mut queue))?;
            }
        }
        // Each index is paired with its entry's `Rank`, which sorts originals before their possible copies.
        queue.sort_unstable();
        Ok(queue.into_iter().map(|(_, entry_index)| entry_index).collect())
    }

    /// Adds the entry to the `queue` of entries to be matched, unless it is empty or older than the input.
    fn queue_or_leave_out(&mut self, entry_index: usize, queue: &mut Vec<(Rank, usize)>) -> io::Result<()> {
        // This file may be a copy that is still being written. Its size may have been read before its
        // original's size, and the copy could then seem to lack the original's last lines. So read the size
        // again.
        self.entries[entry_index].refresh();
        let entry = &self.entries[entry_index];
        // An entry that doesn't match the input's path is a rotated file. If it exists at the very first
        // scan, it is older than the input, and is never read.
        let predates_input = self.rules.is_first_scan && !entry.matches_path();
        if predates_input {
            let copy_of = None;
            return self.leave_out(entry_index, copy_of);
        }
        let length = entry.fingerprint()?.length;
        // Read and cache the first bytes now, so that a failure is recorded as an error of this entry. They
        // are indexed later by `Starts::new`, which ignores errors.
        entry.start()?;
        let rank = Rank {
            has_rotated_name: self.has_rotated_name(entry),
            is_live: Reverse(self.is_live(entry)),
            length: Reverse(length),
            created: entry.id.created,
        };
        if length > 0 {
            queue.push((rank, entry_index));
        }
        Ok(())
    }

    /// Whether `entry` is a new version of `known`, and begins with the events that were published from
    /// `known`. This compares a checksum of the events, so the files' bytes may differ.
    fn is_rewritten(&self, known: &Known, entry: &Entry) -> io::Result<bool> {
        if !may_be_version_of(known, entry) {
            return Ok(false);
        }
        let Some((count, expected)) = known.published_checksum else {
            // The events can't be compared without a checksum. But this program's first release never stored
            // one. So if that release has found the file invalid, assume that `entry` corrects the file.
            let is_from_first_release = known.fingerprint.is_none();
            return Ok(is_from_first_release && known.has_invalid_content);
        };
        // The checksum covers the first `count` events, but more may have been published since then.
        let covers_published_events = count == known.published;
        if !covers_published_events {
            return Ok(false);
        }
        let found = checksum_of(entry, options(self.rules.input, known), count)?;
        Ok(found == Some(expected))
    }

    /// Whether the known file has no entry so far, but isn't marked as gone.
    fn has_disappeared(&self, known_index: usize) -> bool {
        self.entry_of[known_index].is_none() && !self.all.files[known_index].is_gone
    }

    /// Whether reading of the known file may have stopped at invalid content, although its record doesn't say
    /// so.
    ///
    /// The server can crash before it stores the error. If the user then corrects the file, the file no
    /// longer matches its record. The record then looks like that of a partly read file that has disappeared.
    fn may_have_unstored_error(&self, known_index: usize) -> bool {
        let known = &self.all.files[known_index];
        let is_partly_read = known.published > 0 && !known.is_read();
        // A file that was copied and then truncated looks the same, but its unread lines are in the copy. So
        // suspect an error only if there is no copy.
        let has_copy = || self.all.files.iter().any(|it| it.copy_of == Some(known.number));
        self.has_disappeared(known_index) && is_partly_read && !has_copy()
    }

    /// Matches those of the `unmatched` entries that correct a file whose reading stopped at an error.
    fn match_corrections(&mut self, unmatched: &[usize]) -> io::Result<()> {
        let may_be_invalid = |known_index: &usize| {
            self.all.files[*known_index].has_invalid_content || self.may_have_unstored_error(*known_index)
        };
        let invalid: Vec<_> = (0..self.entry_of.len()).filter(may_be_invalid).collect();
        for &entry_index in unmatched {
            self.attempt(entry_index, |matcher| matcher.match_correction(entry_index, &invalid))?;
        }
        Ok(())
    }

    /// Matches the entry to the first known file that it corrects, if there is one. `invalid` has the indices
    /// of the known files whose reading may have stopped at an error.
    fn match_correction(&mut self, entry_index: usize, invalid: &[usize]) -> io::Result<()> {
        for &known_index in invalid {
            if self.is_corrected_by(known_index, &self.entries[entry_index])? {
                return self.switch_to_correction(known_index, entry_index);
            }
        }
        Ok(())
    }

    /// Whether `entry` is a corrected version of the known file. The known file either has invalid content,
    /// or is suspected of it (`may_have_unstored_error`).
    fn is_corrected_by(&self, known_index: usize, entry: &Entry) -> io::Result<bool> {
        let known = &self.all.files[known_index];
        // `is_rewritten` recognizes a correction by the events that were published, so there must be some.
        if known.published == 0 {
            return Ok(false);
        }
        // If the invalid file still exists under a rotated name, it was rotated, and not edited.
        if let Some(invalid_entry_index) = self.entry_of[known_index]
            && self.has_rotated_name(&self.entries[invalid_entry_index])
        {
            return Ok(false);
        }
        if known.has_invalid_content {
            return self.is_rewritten(known, entry);
        }
        // The invalid content is only suspected, so also require the same inode under a new name. A file that
        // has kept its name may just have been copied and truncated. `match_by_content` decides that case
        // later.
        let is_renamed = known.name != entry.name && known.id.is_same(&entry.id);
        if is_renamed { self.is_rewritten(known, entry) } else { Ok(false) }
    }

    /// Matches the invalid known file to the entry, which is its corrected version.
    fn switch_to_correction(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        // If the known file has an entry already, that entry is an editor's backup of the invalid version.
        let backup = self.entry_of[known_index];
        self.assign_rewritten(known_index, entry_index)?;
        // The corrected entry has taken over the record. Give the backup a new record, which says that it is
        // never read.
        if let Some(backup) = backup {
            let copy_of = None;
            self.leave_out(backup, copy_of)?;
        }
        Ok(())
    }

    /// If a known file has disappeared, and earlier scans have recorded copies of it, makes reading continue
    /// in the longest copy. `unmatched` has the entries that weren't recognized by their inode.
    fn hand_over_to_copies(&mut self, unmatched: &HashSet<usize>) -> io::Result<()> {
        let copies_by_original = self.copies_by_original();
        for known_index in 0..self.entry_of.len() {
            let known = &self.all.files[known_index];
            if !self.has_disappeared(known_index) || known.is_left_out {
                continue;
            }
            let Some(copies) = copies_by_original.get(&known.number) else { continue };
            let Some(copy) = self.longest_present(copies) else { continue };
            if self.has_better_file(known, &copy, unmatched) {
                // An unmatched entry continues the file better than the copy does.
                continue;
            }
            if copy.adds_nothing_to(known) {
                continue;
            }
            self.hand_over(known_index, &copy)?;
        }
        Ok(())
    }

    /// Returns the indices of the known files that are copies, by the number of their original.
    fn copies_by_original(&self) -> HashMap<u64, Vec<usize>> {
        let mut copies = HashMap::<_, Vec<_>>::new();
        for (known_index, known) in self.all.files.iter().enumerate() {
            if let Some(original) = known.copy_of {
                copies.entry(original).or_default().push(known_index);
            }
        }
        copies
    }

    /// Returns the longest of the known files at these indices that has an entry in this scan.
    fn longest_present(&self, copies: &[usize]) -> Option<FoundCopy> {
        let present = copies.iter().filter_map(|&known_index| {
            let entry_index = self.entry_of[known_index]?;
            let copy = &self.all.files[known_index];
            Some(FoundCopy { length: copy.length(), number: copy.number, entry_index })
        });
        // `FoundCopy` is ordered by its length first.
        present.max()
    }

    /// Makes reading of the known file continue in `copy`. Tells the user if the copy lacks the last bytes.
    fn hand_over(&mut self, known_index: usize, copy: &FoundCopy) -> io::Result<()> {
        let known = &self.all.files[known_index];
        let lost = copy.lacking_bytes(known);
        if lost > 0 {
            let name = &known.name;
            self.result
                .skip_reasons
                .push(format!("{name} was truncated, and its copy lacks the last {lost} bytes"));
        }
        // The copy takes the place of `known`, so it no longer needs a record of its own.
        self.former_copies.insert(copy.number);
        // Unlink the copy's entry from the dropped record, because `attempt` skips an entry that is matched.
        self.known_of[copy.entry_index] = None;
        self.attempt(copy.entry_index, |matcher| matcher.assign(known_index, copy.entry_index))
    }

    /// Whether one of the `unmatched` entries is a better successor of `known` than `copy`.
    fn has_better_file(&self, known: &Known, copy: &FoundCopy, unmatched: &HashSet<usize>) -> bool {
        self.entries_with_head_of(known)
            .into_iter()
            .filter(|entry_index| unmatched.contains(entry_index))
            .any(|entry_index| self.is_better_file(&self.entries[entry_index], known, copy))
    }

    /// Whether reading the disappeared file `known` should continue in `entry`, instead of in `copy`.
    fn is_better_file(&self, entry: &Entry, known: &Known, copy: &FoundCopy) -> bool {
        let is_entry_complete = known.is_continued_by(entry).unwrap_or(false);
        if !is_entry_complete {
            return false;
        }
        let is_copy_complete = copy.lacking_bytes(known) == 0;
        if !is_copy_complete {
            return true;
        }
        // `entry` and `copy` both have all of the known content. Prefer `entry` only if no program writes to
        // it, and it begins with the whole copy.
        !self.is_live(entry) && self.entries[copy.entry_index].is_prefix_of(entry).unwrap_or(false)
    }

    /// Returns a lookup table of the known files that have no entry so far, including those that are gone. It
    /// omits `former_copies`, whose records are dropped at the end of this scan.
    fn index_missing_files(&self) -> Missing {
        let is_missing = |known_index: &usize| {
            let number = self.all.files[*known_index].number;
            self.entry_of[*known_index].is_none() && !self.former_copies.contains(&number)
        };
        Missing::new(&self.all.files, (0..self.entry_of.len()).filter(is_missing))
    }

    /// Adds an entry as a known file that is never read. `copy_of` is the number of its original, if it is a
    /// copy.
    fn leave_out(&mut self, entry_index: usize, copy_of: Option<u64>) -> io::Result<()> {
        let known_index = self.add_known_file(entry_index);
        self.all.files[known_index].is_left_out = true;
        self.all.files[known_index].copy_of = copy_of;
        // Even an unreadable file must be linked, and `assign` calls `link` only if it can read the file.
        self.link(known_index, entry_index);
        match self.assign(known_index, entry_index) {
            // Ignore a read error. This file is skipped anyway, and its inode is enough to recognize it
            // later. `NotFound` is passed on, because it means that the whole scan is out of date.
            Err(error) if error.kind() != ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Marks the known files that have no entry as gone, except those for which the input still waits.
    fn mark_gone_files(&mut self) {
        let postponed_names: HashSet<_> =
            self.postponed.iter().map(|entry_index| &self.entries[*entry_index].name).collect();
        let listed_names = LazyCell::new(|| {
            let listed = self.entries.iter().filter(|entry| !entry.is_held());
            listed.map(|entry| &entry.name).collect::<HashSet<_>>()
        });
        for (known, entry) in self.all.files.iter_mut().zip(&self.entry_of) {
            if entry.is_some() || known.is_gone {
                continue;
            }
            known.missing_since.get_or_insert_with(Instant::now);
            let inheritance = self.rules.inheritance(known);
            // An entry whose matching is postponed to a later scan may still turn out to be this file.
            let is_undecided = postponed_names.contains(&known.name) || self.awaited.contains(&known.number);
            let is_worth_waiting =
                self.rules.waits_for_files && (is_undecided || may_reappear(known, inheritance));
            known.is_elsewhere = false;
            if is_worth_waiting {
                continue;
            }
            known.is_gone = true;
            match inheritance {
                // This server had the file itself. Record whether another file has taken its name.
                Inheritance::NotInherited => known.is_replaced |= listed_names.contains(&known.name),
                // A former leader may have read the file, and may still have it. `is_elsewhere` tells later
                // leaders to expect the file, although it is marked as gone.
                Inheritance::FileOfPattern => known.is_elsewhere = true,
                Inheritance::LiveFile | Inheritance::RenamedFile => {}
            }
            self.result.has_changed = true;
        }
    }

    /// Tidies up the known files, and returns the result of the matching.
    fn finish(mut self) -> Matches {
        // Translate the indices to numbers first, because removing known files below shifts the indices.
        let number_of = |known_index: usize| self.all.files[known_index].number;
        self.result.numbers = self.known_of.iter().map(|matched| matched.map(number_of)).collect();
        self.mark_gone_files();
        self.all.files.retain(|known| !self.former_copies.contains(&known.number));
        self.all.forget_oldest_gone_files();
        self.result
    }
}

/// Returns the fingerprint of `entry` that is to be stored in the record `known`.
fn new_fingerprint(known: &Known, entry: &Entry) -> io::Result<Fingerprint> {
    let is_copy = known.copy_of.is_some();
    if known.is_left_out && !is_copy {
        // This file is never read, and only has to be recognized later. So if it is compressed, only its
        // first `MAX_LEFT_OUT_BYTES` are decompressed.
        entry.open()?.fingerprint(entry.version.size, MAX_LEFT_OUT_BYTES)
    } else {
        entry.fingerprint()
    }
}

/// Whether the file `known` was written to under the same name, in a way that doesn't look like an append.
/// `entry` is that file now, and has `length` bytes.
fn has_sign_of_edit(known: &Known, entry: &Entry, length: u64) -> bool {
    let was_written = known.name == entry.name && known.version.modified != entry.version.modified;
    // An append keeps the inode and changes the length. Any other write suggests an edit.
    let looks_appended_to = known.id.is_same(&entry.id) && known.length() != length;
    was_written && !looks_appended_to
}

/// Whether `entry` may be a new version of `known`, to judge by its name or its inode.
fn may_be_version_of(known: &Known, entry: &Entry) -> bool {
    // Rule out a file that is never read (`is_left_out`), and one whose name another file has already taken
    // (`is_replaced`).
    if known.is_left_out || known.is_replaced {
        return false;
    }
    // A user may decompress an archive to fix it, so match the name without the compression suffix.
    let has_current_name = without_compression(&known.name) == without_compression(&entry.name);
    let has_original_name = known.origin == entry.name;
    // A corrected file may also have been rotated before the next scan.
    let has_inode_of_unfinished_file = !known.is_read() && known.id.is_same(&entry.id);
    has_current_name || has_original_name || has_inode_of_unfinished_file
}

/// Whether a missing file may still turn up on this server.
fn may_reappear(known: &Known, inheritance: Inheritance) -> bool {
    let has_just_disappeared = known.missing_since.is_some_and(|since| since.elapsed() < SETTLE_TIME);
    // `LiveFile` means that the input's path names this file, and that only another server has found it so
    // far. After a failover, this server's copy may be missing or empty for a while.
    let may_arrive_later = inheritance == Inheritance::LiveFile && !known.is_replaced;
    has_just_disappeared || may_arrive_later
}
