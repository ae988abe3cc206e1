//! Matches the files of a scan to known content.
//!
//! "Known content" is the input's record of a file that it has seen before. A file matches a record if it
//! starts with all the bytes that the record covers. Each record is matched to at most one file, so files
//! with the same beginning can't be mistaken for each other. An unmatched file is a copy if it is a prefix of
//! another file. Otherwise it is new.
//!
//! | term | meaning |
//! |---|---|
//! | entry | a file that this scan has found. `index` is its index in `entries` |
//! | known file | a record of known content. `at` is its index in `all.files`, and `number` its lasting id |
//! | fingerprint | the length of a file's content, with checksums of its first and last bytes |
//! | named, rotated | a named entry matches the input's path, as `app.log` does. `app.log.1` is rotated |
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
    /// Whether this is the input's very first scan.
    pub(super) is_first: bool,
    /// Whether to wait for missing files.
    pub(super) waits: bool,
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
    pub(super) evidence: Vec<(usize, Fingerprint)>,
    /// What is skipped or lost.
    pub(super) skipped: Vec<String>,
    /// The files that are waited for, because they end before what another server has read.
    pub(super) short: Vec<String>,
    /// Whether the known state has changed, and must be stored before any file is read.
    pub(super) has_changed: bool,
}

/// Decides which known file each of the `entries` is, and updates `all` accordingly, which includes adding
/// new files. Fails only if a file was renamed or removed after it was listed. Other errors are in the
/// result.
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
        dropped: HashSet::new(),
        failed: HashSet::new(),
        names: OnceCell::new(),
        starts: OnceCell::new(),
        result: Matches::default(),
    };
    matcher.match_by_inode()?;
    // The entries that no inode has matched, with originals before their possible copies.
    let unmatched = matcher.unmatched()?;
    matcher.match_corrections(&unmatched)?;
    let unmatched_set = unmatched.iter().copied().collect();
    // A known file that has disappeared may continue in a copy that an earlier scan has found.
    matcher.hand_over_to_copies(&unmatched_set)?;
    // Match the remaining entries by their content. `attempt` skips those that the steps above have matched.
    let missing = matcher.missing();
    for index in unmatched {
        matcher.attempt(index, |matcher, index| matcher.match_by_content(index, &unmatched_set, &missing))?;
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
    /// The numbers of files that are no longer copies.
    dropped: HashSet<u64>,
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
    /// The index of its entry.
    index: usize,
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
    /// Runs a step for the entry at `index`, unless that entry is matched or has failed already. The step's
    /// error is recorded for that entry alone. Only `NotFound` is returned, because it means that a file was
    /// renamed or removed, so that the whole scan is out of date.
    fn attempt(
        &mut self,
        index: usize,
        step: impl FnOnce(&mut Self, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.known_of[index].is_some() || self.failed.contains(&index) {
            return Ok(());
        }
        match step(self, index) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
            Err(error) => {
                self.failed.insert(index);
                self.result.errors.push((index, error));
            }
            Ok(()) => {}
        }
        Ok(())
    }

    /// Records that the entry at `index` has the content of the known file at `known`.
    fn link(&mut self, known: usize, index: usize) {
        self.entry_of[known] = Some(index);
        self.known_of[index] = Some(known);
        // Keep the index of names up to date, if it is built already. The file may have a new name.
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[index].name, known);
        }
    }

    /// Adds a known file for the entry at `index`, and returns its index in `all.files`. The caller must
    /// still match the two with `link` or `assign`.
    fn add(&mut self, index: usize) -> usize {
        let at = self.all.add(&self.entries[index]);
        self.entry_of.push(None);
        assert_eq!(self.entry_of.len(), self.all.files.len(), "each known file has a place for its entry");
        // Keep the index of names up to date, if it is built already.
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[index].name, at);
        }
        at
    }

    /// Returns the index that finds this scan's entries by their first bytes.
    fn starts(&self) -> &Starts {
        self.starts.get_or_init(|| Starts::new(self.entries))
    }

    /// Returns the indices of the entries whose first bytes are those of `known`. These are only candidates:
    /// the caller must check with `Known::is_continued_by` that an entry has all of the known content.
    fn continuations(&self, known: &Known) -> Vec<usize> {
        self.starts().with_head(known)
    }

    /// Returns the indices of the known files whose current or original name is `name`. A file that was
    /// renamed during this scan may still be listed under its earlier name, so the caller must check.
    fn named(&self, name: &str) -> &[usize] {
        self.names.get_or_init(|| Names::new(&self.all.files)).get(name)
    }

    /// Matches the entry at `index` to the known file at `at`, and updates that record to the entry's name,
    /// inode and fingerprint.
    fn assign(&mut self, at: usize, index: usize) -> io::Result<()> {
        let fingerprint = new_fingerprint(&self.all.files[at], &self.entries[index])?;
        // These two calls need the old record, so they come before `move_to` overwrites it.
        self.keep_evidence(at, index, fingerprint.length);
        self.report_if_edited(at, index, fingerprint.length)?;
        self.all.files[at].move_to(&self.entries[index], fingerprint)?;
        self.result.has_changed = true;
        self.link(at, index);
        Ok(())
    }

    /// Adds the old fingerprint of the known file at `at` to the result's `evidence`. The scanner later
    /// checks that the entry at `index` still begins with that content, in case the file was written to
    /// during the scan.
    fn keep_evidence(&mut self, at: usize, index: usize, entry_length: u64) {
        // An entry that is shorter than the old content could never pass that check.
        if let Some(old) = self.all.files[at].fingerprint
            && old.length <= entry_length
        {
            self.result.evidence.push((index, old));
        }
    }

    /// Tells the user if the entry at `index`, which has `length` bytes, is found to be an edit of what was
    /// published from the known file at `at`.
    fn report_if_edited(&mut self, at: usize, index: usize, length: u64) -> io::Result<()> {
        let known = &self.all.files[at];
        if self.is_edited(known, &self.entries[index], length)? {
            let name = &known.name;
            self.result
                .skipped
                .push(format!("{name} was edited in a part that was already read: the edit isn't published"));
        }
        Ok(())
    }

    /// Whether `entry`, which has `length` bytes, begins with other events than those that were published
    /// from `known`. Returns false if the file shows no sign of an edit, or can't be checked.
    fn is_edited(&self, known: &Known, entry: &Entry, length: u64) -> io::Result<bool> {
        if !has_sign_of_edit(known, entry, length) {
            return Ok(false);
        }
        let Some((count, expected)) = known.published_checksum else { return Ok(false) };
        // A record without a fingerprint was stored by this program's first release.
        let is_from_first_release = known.fingerprint.is_none();
        if is_from_first_release || length > MAX_VERIFIED_BYTES {
            return Ok(false);
        }
        // The fingerprint doesn't cover the middle of a file, so it can't show an edit there. Decode the
        // first `count` events again, and compare their checksum with that of the published ones.
        let found = checksum_of(entry, options(self.rules.input, known), count)?;
        Ok(found != Some(expected))
    }

    /// Matches the entry at `index` to the known file at `at`, which was rewritten: the entry begins with the
    /// events that were published, but its bytes differ.
    fn restart(&mut self, at: usize, index: usize) -> io::Result<()> {
        // The stored offsets no longer apply. Read the file from its start, skipping the published events.
        self.all.files[at].rewind();
        let number = self.all.files[at].number;
        // Copies of the old bytes no longer count as copies of this file.
        for copy in self.all.files.iter_mut().filter(|it| it.copy_of == Some(number)) {
            copy.copy_of = None;
        }
        self.result.rewritten.push(number);
        self.assign(at, index)
    }

    /// Whether a program presumably writes to this file. Such a file is never treated as a copy.
    fn is_live(&self, entry: &Entry) -> bool {
        let matches_path = entry.is_named();
        if !matches_path {
            return false;
        }
        let is_pattern = self.rules.selector.single_file().is_none();
        if !is_pattern {
            return true;
        }
        // A pattern can match rotated files and copies too, so matching the path isn't enough. Trust only a
        // name that doesn't look rotated, and under which the input has discovered an original.
        !self.has_rotated_name(entry) && self.is_first_name_of_original(&entry.name)
    }

    /// Whether the entry's name is a rotated form of a name that the input's path matches, such as
    /// `app.log.1`.
    fn has_rotated_name(&self, entry: &Entry) -> bool {
        self.rules.selector.naming(&entry.name).is_some()
    }

    /// Whether a known file that isn't a copy was first found under this name.
    fn is_first_name_of_original(&self, name: &str) -> bool {
        let mut files = self.named(name).iter().map(|at| &self.all.files[*at]);
        files.any(|known| known.origin == name && known.copy_of.is_none())
    }

    /// Matches each entry to the known file with the same inode, if the entry still has that file's content.
    fn match_by_inode(&mut self) -> io::Result<()> {
        let known_by_inode = self.known_by_inode();
        for index in 0..self.entries.len() {
            let id = self.entries[index].id;
            let Some(&at) = known_by_inode.get(&(id.device, id.inode)) else { continue };
            self.attempt(index, |matcher, index| matcher.match_same_inode(at, index))?;
        }
        Ok(())
    }

    /// Returns the indices of the known files that aren't gone, by their device and inode.
    fn known_by_inode(&self) -> HashMap<(u64, u64), usize> {
        let mut files: Vec<_> = self.all.files.iter().enumerate().filter(|(_, it)| !it.is_gone).collect();
        // If several known files have the same inode, the map keeps the last. Sort the missing ones first, so
        // that a file that isn't missing wins.
        files.sort_by_key(|(_, known)| known.missing_since.is_none());
        files.into_iter().map(|(at, known)| ((known.id.device, known.id.inode), at)).collect()
    }

    /// Decides whether the entry at `index` still is the known file at `at`, whose inode it has, and matches
    /// them if so.
    fn match_same_inode(&mut self, at: usize, index: usize) -> io::Result<()> {
        let known = &self.all.files[at];
        let entry = &self.entries[index];
        if !known.id.is_same(&entry.id) {
            // A new file has reused the inode.
            return Ok(());
        }
        // A version is a file's size and modification time.
        if known.version == entry.version {
            self.match_unchanged(at, index);
            return Ok(());
        }
        if known.copy_of.is_some() {
            // A copy that has changed may no longer be one. Drop its record, so that it is matched by its
            // content again.
            self.dropped.insert(known.number);
            return Ok(());
        }
        let result = self.match_if_continued(at, index);
        if result.is_err() {
            // Give the known file its entry anyway, so that a temporarily unreadable file isn't reported as
            // missing. `known_of` stays unset, so the result has no number for this entry.
            self.entry_of[at] = Some(index);
        }
        result
    }

    /// Matches the entry at `index` to the known file at `at`, which hasn't been written to since its last
    /// match. Does nothing if the file is deleted, and only held open.
    fn match_unchanged(&mut self, at: usize, index: usize) {
        let entry = &self.entries[index];
        // A deleted file that has nothing new stays unmatched, so that its content counts as missing.
        if matches!(entry.role, Role::Held { is_deleted: true, .. }) {
            return;
        }
        let known = &mut self.all.files[at];
        self.result.has_changed |= known.name != entry.name;
        known.found_as(entry);
        self.link(at, index);
    }

    /// Matches the entry at `index` to the known file at `at`, if it begins with all of that file's content.
    fn match_if_continued(&mut self, at: usize, index: usize) -> io::Result<()> {
        if self.all.files[at].is_continued_by(&self.entries[index])? {
            self.assign(at, index)?;
        }
        Ok(())
    }

    /// Returns the indices of the entries that are still to be matched, with originals before their possible
    /// copies. Held and empty entries aren't included. Nor are the rotated files in the input's very first
    /// scan, which this records as left out.
    fn unmatched(&mut self) -> io::Result<Vec<usize>> {
        let mut queue = Vec::new();
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            let is_listed_with_data = !entry.is_held() && entry.version.size > 0;
            if is_listed_with_data {
                self.attempt(index, |matcher, index| matcher.queue_or_leave_out(index, &mut queue))?;
            }
        }
        queue.sort_unstable();
        Ok(queue.into_iter().map(|(_, index)| index).collect())
    }

    /// Adds the entry at `index` to the `queue` of entries to be matched. A file that predates the input is
    /// left out instead, and one without content is ignored.
    fn queue_or_leave_out(&mut self, index: usize, queue: &mut Vec<(Rank, usize)>) -> io::Result<()> {
        // Read the file's size again. The file may be a copy that is still being written, and its size must
        // be measured later than its original's. The copy then either has the original's last lines, or will
        // still receive all of them.
        self.entries[index].refresh();
        let entry = &self.entries[index];
        // An entry that doesn't match the input's path is a rotated file. If the input's very first scan
        // finds it, it is older than the input.
        let predates_input = self.rules.is_first && !entry.is_named();
        if predates_input {
            return self.leave_out(index, None);
        }
        let length = entry.fingerprint()?.length;
        // Cache the first bytes now, so that a failure is recorded as an error of this entry. `Starts::new`
        // needs them later, and ignores errors.
        entry.start()?;
        let rank = Rank {
            has_rotated_name: self.has_rotated_name(entry),
            is_live: Reverse(self.is_live(entry)),
            length: Reverse(length),
            created: entry.id.created,
        };
        if length > 0 {
            queue.push((rank, index));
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
            // There is no checksum, so the events can't be compared. This program's first release stored
            // none, and no fingerprint either. For its records, assume that the file was corrected if reading
            // it had stopped at an error.
            let is_from_first_release = known.fingerprint.is_none();
            return Ok(is_from_first_release && known.is_invalid);
        };
        // The checksum is taken when reading pauses, so it may lack the events that were published last.
        let covers_published_events = count == known.published;
        if !covers_published_events {
            return Ok(false);
        }
        let found = checksum_of(entry, options(self.rules.input, known), count)?;
        Ok(found == Some(expected))
    }

    /// Whether the known file at `at` has no entry so far, but isn't marked as gone.
    fn has_disappeared(&self, at: usize) -> bool {
        self.entry_of[at].is_none() && !self.all.files[at].is_gone
    }

    /// Whether the known file at `at` may have an error that isn't recorded. That happens if the process
    /// crashes after reading has stopped at an error, and before the error is stored.
    fn may_have_unstored_error(&self, at: usize) -> bool {
        let known = &self.all.files[at];
        let is_partly_read = known.published > 0 && !known.is_read();
        // A file that has a copy may have disappeared because it was copied and truncated, and not because an
        // error was corrected. Only the copy then has its unread lines.
        let has_copy = || self.all.files.iter().any(|it| it.copy_of == Some(known.number));
        self.has_disappeared(at) && is_partly_read && !has_copy()
    }

    /// Matches those of the `unmatched` entries that correct a file whose reading stopped at an error.
    fn match_corrections(&mut self, unmatched: &[usize]) -> io::Result<()> {
        let may_be_invalid = |at: &usize| self.all.files[*at].is_invalid || self.may_have_unstored_error(*at);
        let invalid: Vec<_> = (0..self.entry_of.len()).filter(may_be_invalid).collect();
        for index in unmatched {
            self.attempt(*index, |matcher, index| matcher.match_correction(index, &invalid))?;
        }
        Ok(())
    }

    /// Matches the entry at `index` to the first known file that it corrects, if there is one. `invalid` has
    /// the indices of the known files whose reading may have stopped at an error.
    fn match_correction(&mut self, index: usize, invalid: &[usize]) -> io::Result<()> {
        for &at in invalid {
            if self.is_corrected_by(at, &self.entries[index])? {
                return self.switch_to_correction(at, index);
            }
        }
        Ok(())
    }

    /// Whether `entry` is a corrected version of the faulty known file at `at`.
    fn is_corrected_by(&self, at: usize, entry: &Entry) -> io::Result<bool> {
        let known = &self.all.files[at];
        // A correction is recognized by the events that were published, so there must be some.
        if known.published == 0 {
            return Ok(false);
        }
        // If the faulty file still exists under a rotated name, it was rotated, and not edited.
        if self.entry_of[at].is_some_and(|faulty| self.has_rotated_name(&self.entries[faulty])) {
            return Ok(false);
        }
        if known.is_invalid {
            return self.is_rewritten(known, entry);
        }
        // No error is stored, and `may_have_unstored_error` only suspects one. So accept only the same inode
        // under a new name. A file that has kept its name might instead have been copied and truncated, which
        // `match_by_content` decides later.
        let is_renamed = known.name != entry.name && known.id.is_same(&entry.id);
        if is_renamed { self.is_rewritten(known, entry) } else { Ok(false) }
    }

    /// Continues the known file at `at` in its corrected version, which is the entry at `index`.
    fn switch_to_correction(&mut self, at: usize, index: usize) -> io::Result<()> {
        // An editor may have kept the faulty file as a backup, which `match_by_inode` has then matched to
        // this record. The record now goes to the correction, so the backup gets a left-out one of its own.
        let backup = self.entry_of[at];
        self.restart(at, index)?;
        if let Some(backup) = backup {
            self.leave_out(backup, None)?;
        }
        Ok(())
    }

    /// If a known file has disappeared, continues reading from the longest copy of that file that an earlier
    /// scan found.
    fn hand_over_to_copies(&mut self, unmatched: &HashSet<usize>) -> io::Result<()> {
        let copies_by_original = self.copies_by_original();
        for at in 0..self.entry_of.len() {
            let known = &self.all.files[at];
            if !self.has_disappeared(at) || known.is_left_out {
                continue;
            }
            let Some(copies) = copies_by_original.get(&known.number) else { continue };
            let Some(copy) = self.longest_present(copies) else { continue };
            // Don't use the copy if an unmatched entry continues the file better, or if the copy is
            // incomplete and has only bytes that were already read.
            if self.has_better_file(known, &copy, unmatched) || copy.adds_nothing_to(known) {
                continue;
            }
            self.hand_over(at, &copy)?;
        }
        Ok(())
    }

    /// Returns the indices of the known files that are copies, by the number of their original.
    fn copies_by_original(&self) -> HashMap<u64, Vec<usize>> {
        let mut copies = HashMap::<_, Vec<_>>::new();
        for (at, known) in self.all.files.iter().enumerate() {
            if let Some(original) = known.copy_of {
                copies.entry(original).or_default().push(at);
            }
        }
        copies
    }

    /// Returns the longest of the known files at these indices that has an entry in this scan.
    fn longest_present(&self, copies: &[usize]) -> Option<FoundCopy> {
        let present = copies.iter().filter_map(|&at| {
            let index = self.entry_of[at]?;
            let copy = &self.all.files[at];
            Some(FoundCopy { length: copy.length(), number: copy.number, index })
        });
        present.max()
    }

    /// Continues the known file at `at` in its copy, and reports the bytes that the copy lacks.
    fn hand_over(&mut self, at: usize, copy: &FoundCopy) -> io::Result<()> {
        let known = &self.all.files[at];
        let lost = copy.lacking_bytes(known);
        if lost > 0 {
            let name = &known.name;
            self.result
                .skipped
                .push(format!("{name} was truncated, and its copy lacks the last {lost} bytes"));
        }
        // The copy's own record is dropped, and its entry goes to the missing file. Unlink the entry first,
        // because `attempt` skips an entry that is matched.
        self.dropped.insert(copy.number);
        self.known_of[copy.index] = None;
        self.attempt(copy.index, |matcher, index| matcher.assign(at, index))
    }

    /// Whether one of the `unmatched` entries is a better successor of `known` than `copy`.
    fn has_better_file(&self, known: &Known, copy: &FoundCopy, unmatched: &HashSet<usize>) -> bool {
        self.continuations(known)
            .into_iter()
            .filter(|index| unmatched.contains(index))
            .any(|index| self.is_better_file(&self.entries[index], known, copy))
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
        // Both have all of the known content. The entry wins only if no program writes to it, and it begins
        // with all the bytes of the copy.
        !self.is_live(entry) && self.entries[copy.index].is_prefix_of(entry).unwrap_or(false)
    }

    /// Returns a searchable index of the known files that have no entry so far, including those that are
    /// gone, but without the dropped copies.
    fn missing(&self) -> Missing {
        let is_missing =
            |at: &usize| self.entry_of[*at].is_none() && !self.dropped.contains(&self.all.files[*at].number);
        Missing::new(&self.all.files, (0..self.entry_of.len()).filter(is_missing))
    }

    /// Adds an entry as a known file that is never read. `copy_of` is the number of its original, if it is a
    /// copy.
    fn leave_out(&mut self, index: usize, copy_of: Option<u64>) -> io::Result<()> {
        let at = self.add(index);
        self.all.files[at].is_left_out = true;
        self.all.files[at].copy_of = copy_of;
        // Link the entry now, because `assign` does that only if it can read the file.
        self.link(at, index);
        match self.assign(at, index) {
            // Ignore a read error. This file is skipped anyway, and its inode is enough to recognize it
            // later. `NotFound` is passed on, because it means that the whole scan is out of date.
            Err(error) if error.kind() != ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Marks the known files that have no entry as gone, except those for which the input still waits.
    fn mark_gone_files(&mut self) {
        let postponed_names: HashSet<_> =
            self.postponed.iter().map(|index| &self.entries[*index].name).collect();
        let listed_names = LazyCell::new(|| {
            self.entries.iter().filter(|it| !it.is_held()).map(|it| &it.name).collect::<HashSet<_>>()
        });
        for (known, entry) in self.all.files.iter_mut().zip(&self.entry_of) {
            if entry.is_some() || known.is_gone {
                continue;
            }
            known.missing_since.get_or_insert_with(Instant::now);
            let inheritance = self.rules.inheritance(known);
            // An entry whose decision is postponed may still turn out to be this file.
            let is_undecided = postponed_names.contains(&known.name) || self.awaited.contains(&known.number);
            let is_worth_waiting = self.rules.waits && (is_undecided || may_reappear(known, inheritance));
            if is_worth_waiting {
                // The file stays missing. Only a file that is gone can have this flag (see below).
                known.is_elsewhere = false;
                continue;
            }
            known.is_gone = true;
            // If the input's path is a pattern, an inherited file is gone only on this server. The server
            // that has read the file might still have it, so `is_elsewhere` tells later leaders to expect it.
            known.is_elsewhere = inheritance == Inheritance::FileOfPattern;
            // The file is replaced if this server had it, and another file now has its name.
            if inheritance == Inheritance::NotInherited && listed_names.contains(&known.name) {
                known.is_replaced = true;
            }
            self.result.has_changed = true;
        }
    }

    /// Returns the result, after marking the files that are gone, and removing the dropped copies and the
    /// oldest gone files from the known files.
    fn finish(mut self) -> Matches {
        // Translate the indices to numbers first, because removing known files below shifts the indices.
        self.result.numbers = self.known_of.iter().map(|at| at.map(|at| self.all.files[at].number)).collect();
        self.mark_gone_files();
        self.all.files.retain(|known| !self.dropped.contains(&known.number));
        self.all.forget();
        self.result
    }
}

/// Returns the fingerprint of `entry` that is to be stored in the record `known`.
fn new_fingerprint(known: &Known, entry: &Entry) -> io::Result<Fingerprint> {
    let is_left_out_original = known.is_left_out && known.copy_of.is_none();
    if is_left_out_original {
        // This file is never read, and only has to be recognized later. So if it is an archive, only its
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
    // An append keeps the inode and changes the length. So a new inode, or a write that keeps the length,
    // suggests an edit.
    let looks_appended_to = known.id.is_same(&entry.id) && known.length() != length;
    was_written && !looks_appended_to
}

/// Whether `entry` may be a new version of `known`, to judge by its name or its inode.
fn may_be_version_of(known: &Known, entry: &Entry) -> bool {
    // A left-out file has published nothing, and a replaced file's name belongs to another file.
    if known.is_left_out || known.is_replaced {
        return false;
    }
    // A user may decompress an archive to fix it, so match the name without the compression suffix.
    let has_current_name = without_compression(&known.name) == without_compression(&entry.name);
    let has_first_name = known.origin == entry.name;
    // A corrected file may also have been rotated before the next scan.
    let has_inode_of_unfinished_file = !known.is_read() && known.id.is_same(&entry.id);
    has_current_name || has_first_name || has_inode_of_unfinished_file
}

/// Whether a missing file may still turn up on this server.
fn may_reappear(known: &Known, inheritance: Inheritance) -> bool {
    let has_just_disappeared = known.missing_since.is_some_and(|since| since.elapsed() < SETTLE_TIME);
    // After a failover, this server's copy of the live file may be missing or empty only for now.
    let may_arrive_later = inheritance == Inheritance::LiveFile && !known.is_replaced;
    has_just_disappeared || may_arrive_later
}
