//! Matches the files of a scan to known content.
//!
//! "Known content" is the input's record of a file that it has seen before. A file matches a record if it
//! starts with all the bytes that the record covers. Each record is matched to at most one file, so files
//! with the same beginning can't be mistaken for each other. An unmatched file is a copy if it is a prefix of
//! another file. Otherwise it is new.
//!
//! The evidence is used in the order of its strength: first the inode, then a corrected error, then a copy
//! that an earlier scan has found, and last the content alone (`by_content`).

mod by_content;

use std::cell::{LazyCell, OnceCell};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use disruptor_api::FileInput;

use super::content::Fingerprint;
use super::entry::{Entry, Role};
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
    let unmatched = matcher.unmatched()?;
    matcher.match_corrections(&unmatched)?;
    let unmatched_set = unmatched.iter().copied().collect();
    matcher.hand_over_to_copies(&unmatched_set)?;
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

impl Matcher<'_> {
    /// Runs a step for an entry that isn't matched yet. The step's error is recorded for that entry alone,
    /// except for `NotFound`, which means that the whole scan is out of date.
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
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[index].name, known);
        }
    }

    /// Adds a file to the known files, and returns its index there.
    fn add(&mut self, index: usize) -> usize {
        let at = self.all.add(&self.entries[index]);
        self.entry_of.push(None);
        assert_eq!(self.entry_of.len(), self.all.files.len(), "each known file has a place for its entry");
        if let Some(names) = self.names.get_mut() {
            names.add(&self.entries[index].name, at);
        }
        at
    }

    fn starts(&self) -> &Starts {
        self.starts.get_or_init(|| Starts::new(self.entries))
    }

    /// Returns the indices of the entries whose first bytes are those of `known`. Only they can have all of
    /// its content, which `Known::is_continued_by` checks.
    fn continuations(&self, known: &Known) -> Vec<usize> {
        self.starts().with_head(known)
    }

    /// Returns the indices of the known files whose current or original name is `name`. A file that was
    /// renamed during this scan may still be listed under its earlier name, so the caller must check.
    fn named(&self, name: &str) -> &[usize] {
        self.names.get_or_init(|| Names::new(&self.all.files)).get(name)
    }

    /// Matches the entry at `index` to the known file at `at`, and updates that record to the entry's name,
    /// inode and fingerprint. Reports an edit in the part that was already published, if it detects one.
    fn assign(&mut self, at: usize, index: usize) -> io::Result<()> {
        let known = &self.all.files[at];
        let entry = &self.entries[index];
        let is_skipped_original = known.is_left_out && known.copy_of.is_none();
        let fingerprint = if is_skipped_original {
            entry.open()?.fingerprint(entry.version.size, MAX_LEFT_OUT_BYTES)?
        } else {
            entry.fingerprint()?
        };
        if let Some(earlier) = known.fingerprint
            && earlier.length <= fingerprint.length
        {
            self.result.evidence.push((index, earlier));
        }
        if self.is_edited(known, entry, fingerprint.length)? {
            let name = &known.name;
            self.result
                .skipped
                .push(format!("{name} was edited in a part that was already read: the edit isn't published"));
        }
        self.all.files[at].move_to(entry, fingerprint)?;
        self.result.has_changed = true;
        self.link(at, index);
        Ok(())
    }

    /// Whether `entry`, whose content has `length` bytes, is found to begin with other events than those that
    /// were published from `known`. The fingerprint doesn't cover the middle of a file, so an edit in the
    /// middle can be detected only by comparing the events.
    fn is_edited(&self, known: &Known, entry: &Entry, length: u64) -> io::Result<bool> {
        let Some((count, checksum)) = known.published_checksum else { return Ok(false) };
        let was_written = known.name == entry.name && known.version.modified != entry.version.modified;
        let looks_appended_to = known.id.is_same(&entry.id) && known.length() != length;
        let can_be_verified = known.fingerprint.is_some() && length <= MAX_VERIFIED_BYTES;
        if !was_written || looks_appended_to || !can_be_verified {
            return Ok(false);
        }
        Ok(checksum_of(entry, options(self.rules.input, known), count)? != Some(checksum))
    }

    /// Matches the entry at `index` to the known file at `known`, whose published events the entry has in
    /// different bytes. The stored offsets no longer apply, so the file is read from its start, skipping
    /// those events. Copies of the old bytes no longer count as copies of this file.
    fn restart(&mut self, known: usize, index: usize) -> io::Result<()> {
        self.all.files[known].rewind();
        let number = self.all.files[known].number;
        for copy in self.all.files.iter_mut().filter(|it| it.copy_of == Some(number)) {
            copy.copy_of = None;
        }
        self.result.rewritten.push(number);
        self.assign(known, index)
    }

    /// Whether a program presumably writes to this file, which is then never treated as a copy. That holds
    /// for the file at the input's path. If the path is a pattern, the name must not look rotated, and a
    /// known file that isn't a copy must have first appeared under that name.
    fn is_live(&self, entry: &Entry) -> bool {
        let selector = self.rules.selector;
        let is_original = |it: &Known| it.origin == entry.name && it.copy_of.is_none();
        let was_live = || self.named(&entry.name).iter().any(|at| is_original(&self.all.files[*at]));
        entry.is_named()
            && (selector.single_file().is_some() || selector.naming(&entry.name).is_none() && was_live())
    }

    /// Matches each entry to the known file with the same inode, if the entry still has that file's content.
    fn match_by_inode(&mut self) -> io::Result<()> {
        // If several known files have the same inode, prefer one that isn't missing. Those are sorted last,
        // and the map keeps the last file for each inode.
        let mut files: Vec<_> = self.all.files.iter().enumerate().filter(|(_, it)| !it.is_gone).collect();
        files.sort_by_key(|(_, known)| known.missing_since.is_none());
        let inodes: HashMap<_, _> =
            files.into_iter().map(|(at, it)| ((it.id.device, it.id.inode), at)).collect();
        for index in 0..self.entries.len() {
            let id = self.entries[index].id;
            let Some(&at) = inodes.get(&(id.device, id.inode)) else { continue };
            self.attempt(index, |matcher, index| matcher.match_same_inode(at, index))?;
        }
        Ok(())
    }

    /// Matches the entry at `index` to the known file at `at`, which has its inode, unless the inode has
    /// other content by now. A copy that has changed is dropped from the known files instead.
    fn match_same_inode(&mut self, at: usize, index: usize) -> io::Result<()> {
        let known = &mut self.all.files[at];
        let entry = &self.entries[index];
        if !known.id.is_same(&entry.id) {
            return Ok(());
        }
        let is_unchanged = known.version == entry.version;
        let is_deleted = matches!(entry.role, Role::Held { is_deleted: true, .. });
        // A deleted file that has nothing new stays unmatched, so that its content counts as missing.
        if is_deleted && is_unchanged {
            return Ok(());
        }
        if is_unchanged {
            self.result.has_changed |= known.name != entry.name;
            known.found_as(entry);
            self.link(at, index);
            return Ok(());
        }
        if known.copy_of.is_some() {
            // A copy that has changed may no longer be one, so it is matched by its content again.
            self.dropped.insert(known.number);
            return Ok(());
        }
        let result = match known.is_continued_by(entry) {
            Ok(false) => return Ok(()),
            Ok(true) => self.assign(at, index),
            Err(error) => Err(error),
        };
        if result.is_err() {
            // Keep the file matched, so that a temporarily unreadable file isn't reported as missing.
            self.entry_of[at] = Some(index);
        }
        result
    }

    /// Returns the indices of the listed entries that are neither matched nor empty, with originals before
    /// their possible copies. In the input's very first scan, it instead records rotated files as skipped,
    /// because they predate the input.
    fn unmatched(&mut self) -> io::Result<Vec<usize>> {
        let mut unmatched = Vec::new();
        for index in 0..self.entries.len() {
            if self.entries[index].is_held() || self.entries[index].version.size == 0 {
                continue;
            }
            self.attempt(index, |matcher, index| {
                // Read this file's size again, so that it is newer than the size of any file that it may be a
                // copy of. A copy that is still being written may lack the original's last lines. With this
                // order, the copy is either complete or will still receive all of those lines.
                matcher.entries[index].refresh();
                let entry = &matcher.entries[index];
                if matcher.rules.is_first && !entry.is_named() {
                    return matcher.leave_out(index, None);
                }
                let length = entry.fingerprint()?.length;
                // Read the first bytes now, so that a failure is recorded as an error of this entry.
                entry.start()?;
                let is_rotated = matcher.rules.selector.naming(&entry.name).is_some();
                // Live files come first, then longer files, files without a rotated name, and older files.
                let order = (!matcher.is_live(entry), Reverse(length), is_rotated, entry.id.created);
                if length > 0 {
                    unmatched.push((order, index));
                }
                Ok(())
            })?;
        }
        unmatched.sort_unstable();
        Ok(unmatched.into_iter().map(|(_, index)| index).collect())
    }

    /// Whether a file has the same name and the same published events as known content, but different bytes.
    fn is_rewritten(&self, known: &Known, entry: &Entry) -> io::Result<bool> {
        // A user may decompress an archive to fix it, so match the name without the compression suffix.
        // A corrected file may also have been rotated before the next scan.
        let has_name = without_compression(&known.name) == without_compression(&entry.name)
            || known.origin == entry.name
            || !known.is_read() && known.id.is_same(&entry.id);
        if known.is_left_out || known.is_replaced || !has_name {
            return Ok(false);
        }
        match known.published_checksum {
            Some((count, checksum)) if count == known.published => {
                Ok(checksum_of(entry, options(self.rules.input, known), count)? == Some(checksum))
            }
            Some(_) => Ok(false),
            // Positions from the first release have no checksum, so the earlier events can't be compared.
            // Assume that the file was corrected if reading it had stopped at an error.
            None => Ok(known.is_invalid && known.fingerprint.is_none()),
        }
    }

    /// Whether reading the known file at `at` may have stopped at an error that a crash has kept from being
    /// stored. A file with a copy doesn't count: it may have been truncated, and then only the copy has its
    /// unread lines.
    fn may_have_unstored_error(&self, at: usize) -> bool {
        let known = &self.all.files[at];
        let is_missing = self.entry_of[at].is_none() && !known.is_gone;
        let is_partly_read = known.published > 0 && !known.is_read();
        let has_copy = || self.all.files.iter().any(|it| it.copy_of == Some(known.number));
        is_missing && is_partly_read && !has_copy()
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

    /// Matches the entry at `index` to a file whose reading stopped at an error, if the entry is a corrected
    /// version of that file. `invalid` has the indices of those known files. An editor may have kept the
    /// faulty file as a backup, which the inode has already matched. That backup is skipped from now on.
    fn match_correction(&mut self, index: usize, invalid: &[usize]) -> io::Result<()> {
        for &at in invalid {
            let known = &self.all.files[at];
            let backup = self.entry_of[at];
            // A faulty file that now has a rotated name was rotated, and isn't an editor's backup.
            let is_rotated = |it: usize| self.rules.selector.naming(&self.entries[it].name).is_some();
            if known.published == 0 || backup.is_some_and(is_rotated) {
                continue;
            }
            // Without a stored error, a file that has kept its name may also have been truncated after a
            // copy. `match_by_content` decides that.
            let entry = &self.entries[index];
            let is_renamed = known.name != entry.name && known.id.is_same(&entry.id);
            if (known.is_invalid || is_renamed) && self.is_rewritten(known, entry)? {
                self.restart(at, index)?;
                if let Some(backup) = backup {
                    self.leave_out(backup, None)?;
                }
                return Ok(());
            }
        }
        Ok(())
    }

    /// If a known file has disappeared, continues reading from the longest copy of that file that an earlier
    /// scan found.
    fn hand_over_to_copies(&mut self, unmatched: &HashSet<usize>) -> io::Result<()> {
        let mut copies_of = HashMap::<_, Vec<_>>::new();
        for (at, copy) in self.all.files.iter().enumerate() {
            if let Some(original) = copy.copy_of {
                copies_of.entry(original).or_default().push(at);
            }
        }
        for at in 0..self.entry_of.len() {
            let known = &self.all.files[at];
            if self.entry_of[at].is_some() || known.is_gone || known.is_left_out {
                continue;
            }
            let copies = copies_of.get(&known.number).into_iter().flatten();
            let copies = copies.filter_map(|copy| {
                let file = &self.all.files[*copy];
                Some(FoundCopy { length: file.length(), number: file.number, index: self.entry_of[*copy]? })
            });
            let Some(longest) = copies.max() else { continue };
            let lost = known.length().saturating_sub(longest.length);
            // An incomplete copy has nothing to add if reading has already passed its end.
            let is_short_and_read = lost > 0 && longest.length <= known.consumed();
            if self.has_better_file(known, &longest, unmatched) || is_short_and_read {
                continue;
            }
            if lost > 0 {
                let name = &known.name;
                self.result
                    .skipped
                    .push(format!("{name} was truncated, and its copy lacks the last {lost} bytes"));
            }
            // The copy's own record is dropped, and its entry goes to the missing file.
            self.dropped.insert(longest.number);
            self.known_of[longest.index] = None;
            self.attempt(longest.index, |matcher, index| matcher.assign(at, index))?;
        }
        Ok(())
    }

    /// Whether one of the `unmatched` entries is a better successor of `known` than `copy`. It must have all
    /// of the known content. If the copy has that too, the entry must also begin with the whole copy, and
    /// must not be live.
    fn has_better_file(&self, known: &Known, copy: &FoundCopy, unmatched: &HashSet<usize>) -> bool {
        let is_copy_short = copy.length < known.length();
        let extends_copy = |entry: &Entry| {
            !self.is_live(entry) && self.entries[copy.index].is_prefix_of(entry).unwrap_or(false)
        };
        self.continuations(known).iter().filter(|it| unmatched.contains(it)).any(|index| {
            let entry = &self.entries[*index];
            known.is_continued_by(entry).unwrap_or(false) && (is_copy_short || extends_copy(entry))
        })
    }

    /// Returns the known contents that aren't matched to a file yet.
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
        self.link(at, index);
        match self.assign(at, index) {
            // Ignore a read error. This file is skipped anyway, and its inode is enough to recognize it
            // later.
            Err(error) if error.kind() != ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Marks as gone the known files that have had no entry for [`SETTLE_TIME`]. A file isn't gone yet while
    /// the input still expects it, as after a failover. An input that doesn't wait for missing files marks
    /// them all at once. Also records whether a gone file was replaced, or may still be on another server.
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
            let since = known.missing_since.get_or_insert_with(Instant::now);
            let has_settled = since.elapsed() >= SETTLE_TIME && !postponed_names.contains(&known.name);
            let is_inherited = self.rules.inherited.contains(&known.number);
            let single_file = self.rules.selector.single_file();
            let is_live = single_file.as_ref().is_some_and(|path| path.ends_with(&known.name));
            // This server's copy of the live file may be missing or empty only for now.
            let may_arrive_later = is_inherited && is_live && !known.is_replaced;
            let is_expected = !has_settled || may_arrive_later || self.awaited.contains(&known.number);
            let keeps_waiting = self.rules.waits && is_expected;
            known.is_gone = !keeps_waiting;
            known.is_replaced |= known.is_gone && !is_inherited && listed_names.contains(&known.name);
            known.is_elsewhere = known.is_gone && is_inherited && single_file.is_none();
            self.result.has_changed |= known.is_gone;
        }
    }

    /// Returns the result, after marking the files that are gone, and removing the dropped copies and the
    /// oldest gone files from the known files.
    fn finish(mut self) -> Matches {
        self.result.numbers = self.known_of.iter().map(|at| at.map(|at| self.all.files[at].number)).collect();
        self.mark_gone_files();
        self.all.files.retain(|known| !self.dropped.contains(&known.number));
        self.all.forget();
        self.result
    }
}
