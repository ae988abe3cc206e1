//! Decides what a file is whose inode tells nothing: known content under a new name, a copy, a rewritten
//! file, a file that is still behind another server's, or a new file.
//!
//! | term | meaning |
//! |---|---|
//! | entry | a file that this scan has found. `entry_index` is its index in `entries` |
//! | known file | the input's record of content that it has seen before, at `known_index` in `all.files` |
//! | continues | an entry continues a known file if it begins with all of that file's content |
//! | rotated | `app.log` matches the input's path, and `app.log.1` is its rotated file |
//! | live | an entry that matches the input's path, and to which a program presumably writes |
//! | left out | a known file that is never read, because it is a copy or predates the input |
//! | missing, gone | a known file without an entry is missing. It is gone once the input stops waiting |
//! | postponed | an entry that stays unmatched and unread until a later scan decides what it is |

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::{self, ErrorKind};

use super::{MAX_LEFT_OUT_BYTES, Matcher, SETTLE_TIME};
use crate::inputs::file::content::Fingerprint;
use crate::inputs::file::entry::{Entry, Role};
use crate::inputs::file::index::Missing;
use crate::inputs::file::known::Known;
use crate::inputs::file::listing::{is_rotated_form, without_rotation_suffix};
use crate::inputs::file::tail::{checksum_of, options};

/// The file that is being matched.
struct Newcomer {
    entry_index: usize,
    entry: Entry,
    fingerprint: Fingerprint,
    /// Whether a program writes to a file of its name.
    is_live: bool,
}

impl Newcomer {
    /// Whether a program may be in the middle of rewriting `known` in place, so that this shorter file is the
    /// unfinished result.
    fn may_be_rewrite_of(&self, known: &Known) -> bool {
        let has_same_name = known.name == self.entry.name && self.entry.matches_path();
        // A rewrite is plausible if the content of `known` has only just disappeared, or if this file may
        // still be growing back to that content.
        has_same_name && (has_just_gone_missing(known) || self.may_be_growing_into(known))
    }

    /// Whether this file begins like `known`, and was written so recently that it may still grow.
    fn may_be_growing_into(&self, known: &Known) -> bool {
        self.begins_like(known) && self.entry.version.age() < SETTLE_TIME
    }

    /// Whether this file counts as a rotated copy of `known`, although it is shorter. That happens if `known`
    /// grew after it was copied. Returns false unless `known` was read to its end.
    fn is_rotated_copy_of(&self, known: &Known) -> bool {
        // If the input's path is `app.log`, a rotated file such as `app.log.1` doesn't match it.
        let is_rotated = !self.entry.matches_path();
        is_rotated && self.begins_like(known) && known.is_read()
    }

    fn begins_like(&self, known: &Known) -> bool {
        known.fingerprint.is_some_and(|it| it.begins_like(&self.fingerprint))
    }
}

/// What a file is that is shorter than missing content.
enum Shorter {
    /// It may still be being rewritten in place.
    Unfinished,
    /// It is a compressed copy of the file with this number, which was already read. It is shorter only
    /// because the last lines were written after the compression.
    CopyOf(u64),
}

impl Matcher<'_> {
    /// Decides by its content whether a scanned file (`entries[entry_index]`) is a known file, a copy or a
    /// new file, and records the decision.
    ///
    /// `unmatched` has the entries that weren't recognized by their inode. `missing` has the known files,
    /// from earlier scans, for which this scan has found no entry.
    pub(super) fn match_by_content(
        &mut self,
        entry_index: usize,
        unmatched: &HashSet<usize>,
        missing: &Missing,
    ) -> io::Result<()> {
        let entry = self.entries[entry_index].clone();
        let file =
            Newcomer { entry_index, fingerprint: entry.fingerprint()?, is_live: self.is_live(&entry), entry };
        let candidates = self.candidates(&file, unmatched, missing)?;
        // This is a known file whose whole content is at the start of the entry.
        let continued = self.find_continued(&file, &candidates)?;
        // The entry has exactly the content of a known file, so that file has only moved.
        if let Some(known_index) = continued
            && self.all.files[known_index].length() == file.fingerprint.length
        {
            return self.continue_in(known_index, entry_index);
        }
        // The entry is a copy of another entry. A live file, which a program writes to, never counts as one.
        if !file.is_live
            && let Some(original) = self.find_original(entry_index)?
        {
            return self.add_copy(entry_index, original);
        }
        // The entry is a known file that has grown. Copies are ruled out first, because a copy can look like
        // a grown file too. Reading both the copy and its original would publish the new bytes twice.
        if let Some(known_index) = continued {
            return self.continue_in(known_index, entry_index);
        }
        self.match_other_content(&file, candidates)
    }

    /// Handles a `file` that is neither a moved nor a grown form of any known file in `candidates`. It may be
    /// a rewritten file, an incomplete file, or a shorter copy. Otherwise it is new.
    fn match_other_content(&mut self, file: &Newcomer, mut candidates: Vec<usize>) -> io::Result<()> {
        // The input never reads a left-out file, so none of the cases below applies to one.
        candidates.retain(|known_index| !self.all.files[*known_index].is_left_out);
        // An edited file is read again from its start, skipping the events that are already published.
        if let Some(known_index) = self.find_rewritten(&file.entry, &candidates)? {
            return self.assign_rewritten(known_index, file.entry_index);
        }
        // After a failover, this server may have only the beginning of a file that the former leader has
        // read.
        if let Some(known_index) = self.find_longer_on_other_server(&file.entry, &candidates)? {
            self.await_rest(file, known_index);
            return Ok(());
        }
        match self.classify_shorter(file, &candidates) {
            Some(Shorter::Unfinished) => {
                self.postponed.insert(file.entry_index);
                Ok(())
            }
            Some(Shorter::CopyOf(number)) => self.leave_out(file.entry_index, Some(number)),
            None => self.add_new(file),
        }
    }

    /// Returns the indices of the known files that `file` might be, best candidate first.
    ///
    /// `missing` is a lookup table of the known files that this scan hasn't found. `unmatched` has the
    /// scanned files that weren't recognized by their inode, which compete with `file` for a match.
    fn candidates(
        &self,
        file: &Newcomer,
        unmatched: &HashSet<usize>,
        missing: &Missing,
    ) -> io::Result<Vec<usize>> {
        let files = &self.all.files;
        // These have the same name as the file, or the same first bytes.
        let mut candidates = missing.candidates(&file.entry, &file.fingerprint)?;
        // `missing` is built once for each scan, so drop the known files that have been matched since.
        candidates.retain(|known_index| self.entry_of[*known_index].is_none());
        // The longest is best. Among equally long files, prefer one that the input hasn't given up as gone,
        // and then the newest.
        candidates.sort_by_key(|&known_index| {
            let known = &files[known_index];
            (Reverse(known.length()), known.is_gone, Reverse(known_index))
        });
        candidates.retain(|known_index| self.may_hold_content(file, &files[*known_index], unmatched));
        Ok(candidates)
    }

    /// Whether `file` may be matched to `known` if their contents fit. `unmatched` has the other scanned
    /// files that could be matched to `known` instead.
    fn may_hold_content(&self, file: &Newcomer, known: &Known, unmatched: &HashSet<usize>) -> bool {
        // Stricter rules apply to a live file, which a program presumably writes to.
        if file.is_live && !self.may_live_file_continue(file, known, unmatched) {
            return false;
        }
        // `is_gone` means that the input has stopped waiting for `known` to reappear. After that, only a file
        // with a related name can match it.
        !known.is_gone || is_related(&file.entry, known)
    }

    /// Whether `file`, to which a program is writing, may be matched to `known`. The rules are strict: a new
    /// log may begin with the same bytes as an old one, and a wrong match would skip those bytes.
    fn may_live_file_continue(&self, file: &Newcomer, known: &Known, unmatched: &HashSet<usize>) -> bool {
        // If `known` is left out, the input never reads it, and after a match wouldn't read `file` either.
        if known.is_left_out || !has_name_or_inode_of(&file.entry, known) {
            return false;
        }
        // If another of the `unmatched` entries, such as a rotated file, begins with the content of `known`,
        // that entry takes precedence over `file`.
        !self.is_continued_by_another(known, file, unmatched)
    }

    /// Whether an entry other than `file` is still unmatched, and begins with the whole content of `known`.
    fn is_continued_by_another(&self, known: &Known, file: &Newcomer, unmatched: &HashSet<usize>) -> bool {
        let is_still_unmatched =
            |entry_index: usize| unmatched.contains(&entry_index) && self.known_of[entry_index].is_none();
        // An entry that can't be read doesn't count.
        self.entries_with_head_of(known)
            .into_iter()
            .filter(|&entry_index| entry_index != file.entry_index && is_still_unmatched(entry_index))
            .any(|entry_index| known.is_continued_by(&self.entries[entry_index]).unwrap_or(false))
    }

    /// Returns the first of the `missing` known files whose whole content is at the start of `file`.
    fn find_continued(&self, file: &Newcomer, missing: &[usize]) -> io::Result<Option<usize>> {
        find(missing, |known_index| {
            let known = &self.all.files[known_index];
            // A left-out file is never read. If `file` matched one, any additional data in `file` would be
            // lost. So require the same length, unless the recorded length of `known` may be incomplete.
            let needs_same_length = known.is_left_out && !may_have_partial_length(known, &file.entry)?;
            if needs_same_length && known.length() != file.fingerprint.length {
                return Ok(false);
            }
            known.is_continued_by(&file.entry)
        })
    }

    /// Returns the first of the `missing` known files of which `entry` is an edited version: it has the same
    /// name, and begins with the same published events, although its bytes differ.
    fn find_rewritten(&self, entry: &Entry, missing: &[usize]) -> io::Result<Option<usize>> {
        find(missing, |known_index| {
            let known = &self.all.files[known_index];
            // A file without published events counts only if it had an error, which the edit may correct.
            let has_events_or_error = known.published > 0 || known.has_invalid_content;
            Ok(known.name == entry.name && has_events_or_error && self.is_rewritten(known, entry)?)
        })
    }

    /// Postpones `file` to a later scan, and tells the user why: `file` may be an incomplete copy of the file
    /// at `known_index`, which another server has read.
    fn await_rest(&mut self, file: &Newcomer, known_index: usize) {
        let known = &self.all.files[known_index];
        self.result.short_file_reasons.push(format!(
            "{} has {} bytes on this server, but the former leader had {}; the input resumes once the rest \
             is there. If it is another file, rename the input to read it from its start",
            file.entry.path.display(),
            file.fingerprint.length,
            known.length()
        ));
        self.postponed.insert(file.entry_index);
        // This keeps `known` from being marked as gone meanwhile.
        self.awaited.insert(known.number);
    }

    /// Decides whether `file` is a shorter form of one of the `missing` known files: an unfinished rewrite,
    /// or a rotated copy. Returns `None` if `file` is neither.
    fn classify_shorter(&self, file: &Newcomer, missing: &[usize]) -> Option<Shorter> {
        let is_longer = |known: &&Known| !known.is_gone && known.length() > file.fingerprint.length;
        for known in missing.iter().map(|known_index| &self.all.files[*known_index]).filter(is_longer) {
            // `Unfinished` leaves the decision to a later scan. Under `disruptor run`, `waits_for_files` is
            // false, because that command doesn't wait for a later scan.
            if self.rules.waits_for_files && file.may_be_rewrite_of(known) {
                return Some(Shorter::Unfinished);
            }
            if file.is_rotated_copy_of(known) {
                return Some(Shorter::CopyOf(known.number));
            }
        }
        None
    }

    /// Records `file` as a new known file. The input will read it, unless it is a rotated file that is older
    /// than the input.
    fn add_new(&mut self, file: &Newcomer) -> io::Result<()> {
        let entry = &file.entry;
        // A rotated file is older than the input if it was last written before `since`.
        if let Role::Rotated { since } = entry.role
            && entry.version.modified < since
        {
            let copy_of = None;
            return self.leave_out(file.entry_index, copy_of);
        }
        // The new file has taken this name from any known file that currently has it.
        for known_index in self.named_now_or_earlier(&entry.name).to_vec() {
            let known = &mut self.all.files[known_index];
            if known.name == entry.name {
                known.is_replaced = true;
            }
        }
        let known_index = self.add_known_file(file.entry_index);
        self.assign(known_index, file.entry_index)
    }

    /// Returns the index of a known file that another server has read, and of which `entry` may be this
    /// server's incomplete copy. That can happen after a failover.
    ///
    /// `missing` has the indices of known files that this scan hasn't found.
    fn find_longer_on_other_server(&self, entry: &Entry, missing: &[usize]) -> io::Result<Option<usize>> {
        // `inherited` has the files that another server may have read, and that this one hasn't found yet.
        if self.rules.inherited.is_empty() {
            return Ok(None);
        }
        let same_name = find(missing, |known_index| self.is_short_copy(&self.all.files[known_index], entry))?;
        if same_name.is_some() {
            return Ok(same_name);
        }
        self.find_longer_under_other_name(entry)
    }

    /// Returns the index of a known file with another name, of which `entry` may be an incomplete copy.
    ///
    /// After a failover, the names can differ because only one of the two servers has rotated the file so
    /// far.
    fn find_longer_under_other_name(&self, entry: &Entry) -> io::Result<Option<usize>> {
        let length = entry.fingerprint()?.length;
        let first_bytes = entry.start()?;
        if self.is_behind_with_rotations(&entry.name) {
            // The other server has rotated the file, and this server hasn't. So `entry` has old content, and
            // the match is lenient:
            // - `known` may be gone, because the other server may no longer have content that old.
            // - `may_begin_with` can accept `first_bytes` that are too few for a certain match.
            return Ok(self.find_without_entry(|known| {
                (self.is_from_other_server(known) || known.is_gone)
                    && may_be_renamed_copy(entry, length, known)
                    && known.may_begin_with(first_bytes, entry)
            }));
        }
        // This server isn't behind, so accept only a file whose first bytes are certainly the same.
        Ok(self.find_without_entry(|known| {
            self.is_from_other_server(known)
                && may_be_renamed_copy(entry, length, known)
                && known.has_head(first_bytes) == Some(true)
        }))
    }

    /// Whether another server has rotated the file `name`, and this server hasn't yet.
    fn is_behind_with_rotations(&self, name: &str) -> bool {
        // After its rotation, the other server has begun a new file under `name`. Look for such a file that
        // this scan hasn't matched to any file here.
        self.named_now_or_earlier(name).iter().any(|known_index| {
            let known = &self.all.files[*known_index];
            known.name == name && self.entry_of[*known_index].is_none() && self.is_from_other_server(known)
        })
    }

    /// Whether another server may have read this file, and this server hasn't found it yet.
    fn is_from_other_server(&self, known: &Known) -> bool {
        self.rules.inherited.contains(&known.number)
    }

    /// Returns the index of the first known file that has no entry yet, and that `is_wanted` accepts.
    fn find_without_entry(&self, is_wanted: impl Fn(&Known) -> bool) -> Option<usize> {
        let mut files = self.all.files.iter().zip(&self.entry_of);
        files.position(|(known, entry)| entry.is_none() && is_wanted(known))
    }

    /// Whether another server has published events from `known`, and `entry` may be this server's incomplete
    /// copy of that file. `entry` must have the same name, and be shorter.
    fn is_short_copy(&self, known: &Known, entry: &Entry) -> io::Result<bool> {
        let is_counterpart = self.is_from_other_server(known) && known.name == entry.name;
        if !is_counterpart || known.published == 0 {
            return Ok(false);
        }
        let is_shorter = entry.fingerprint()?.length < known.length();
        if !is_shorter {
            return Ok(false);
        }
        // The fingerprint of `known` covers bytes that `entry` lacks, so compare only the first bytes.
        Ok(known.may_begin_with(entry.start()?, entry))
    }

    /// Matches the entry to the known file, so that reading resumes in that entry at the stored position. If
    /// that skips published events, and the two names are unrelated, this tells the user.
    fn continue_in(&mut self, known_index: usize, entry_index: usize) -> io::Result<()> {
        let known = &self.all.files[known_index];
        let entry = &self.entries[entry_index];
        if known.published > 0 && !is_related(entry, known) {
            let path = entry.path.display();
            let name = &known.name;
            self.result.skip_reasons.push(format!(
                "{path} starts with the entire content of {name}; that content isn't published again"
            ));
        }
        self.assign(known_index, entry_index)
    }

    /// Returns the known file whose content the scanned file at `entry_index` has, if there is one.
    fn content_of(&self, entry_index: usize) -> Option<&Known> {
        let entry = &self.entries[entry_index];
        if let Some(known_index) = self.known_of[entry_index] {
            return Some(&self.all.files[known_index]);
        }
        if !entry.is_held() {
            return None;
        }
        // A held entry has lost its name, but the input still has it open. This one has no match in
        // `known_of`, yet its content may be known, and another entry may be a copy of it. So look for the
        // newest known file that has the same inode, and whose content the entry still has.
        let mut same_inode = self.all.files.iter().filter(|known| known.id == entry.id);
        same_inode.rfind(|known| known.is_continued_by(entry).unwrap_or(false))
    }

    /// Returns the index of the entry of which this entry is a copy, if there is one.
    fn find_original(&self, entry_index: usize) -> io::Result<Option<usize>> {
        let entry = &self.entries[entry_index];
        let originals = self.possible_originals(entry)?;
        find(&originals, |other| self.is_copy_of(entry, &self.entries[other]))
    }

    /// Returns the indices of the scanned files of which `entry` might be a copy, best candidate first.
    fn possible_originals(&self, entry: &Entry) -> io::Result<Vec<usize>> {
        let mut alike = self.starts().alike(entry.start()?);
        // An original must have known content, or be postponed to a later scan.
        alike.retain(|other| self.content_of(*other).is_some() || self.postponed.contains(other));
        // The input never reads a left-out file, which makes it a worse original. Sort those files last.
        let is_left_out = |known_index: usize| self.all.files[known_index].is_left_out;
        alike.sort_by_key(|other| self.known_of[*other].is_some_and(is_left_out));
        Ok(alike)
    }

    /// Whether `entry` counts as a copy of `other`.
    fn is_copy_of(&self, entry: &Entry, other: &Entry) -> io::Result<bool> {
        match entry.is_prefix_of(other) {
            // The bytes fit. But if `other` is a log that a program still writes to, and `entry` was created
            // before `other`, then `entry` can't be a copy of it.
            Ok(true) => Ok(!self.predates_live_file(entry, other)),
            Ok(false) => Ok(false),
            // `NotFound` means that a file was renamed or removed after it was listed, so the whole scan is
            // out of date. Any other error only rules out `other` as the original.
            Err(error) if error.kind() == ErrorKind::NotFound => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Whether `entry` is known to have been created before `other`, and a program writes to `other`.
    fn predates_live_file(&self, entry: &Entry, other: &Entry) -> bool {
        let (Some(created), Some(other_created)) = (entry.id.created, other.id.created) else { return false };
        created < other_created && self.is_live(other)
    }

    /// Records that the file at `entry_index` is a copy of the one at `original_index`, so that the input
    /// doesn't read the copy.
    fn add_copy(&mut self, entry_index: usize, original_index: usize) -> io::Result<()> {
        let entry = &self.entries[entry_index];
        let Some(original) = self.content_of(original_index) else {
            // The decision on the original is postponed to a later scan, so postpone the copy too.
            self.postponed.insert(entry_index);
            return Ok(());
        };
        // If `original` is itself a copy, refer to the file that it was copied from.
        let original_number = original.copy_of.unwrap_or(original.number);
        if self.is_copy_worth_reporting(entry, original)? {
            let copy = entry.path.display();
            let name = &self.entries[original_index].name;
            self.result.skip_reasons.push(format!(
                "{copy} contains only data that is also in {name}, so it is treated as a copy"
            ));
        }
        self.leave_out(entry_index, Some(original_number))
    }

    /// Whether to tell the user that `copy` is skipped. A copy is worth reporting if it has at least one
    /// event, and its name doesn't suggest a rotation of `original`.
    fn is_copy_worth_reporting(&self, copy: &Entry, original: &Known) -> io::Result<bool> {
        if is_related(copy, original) {
            return Ok(false);
        }
        // Use `checksum_of` only to count: it returns `None` if the file has fewer than `min_events` events.
        let min_events = 1;
        Ok(checksum_of(copy, options(self.rules.input, original), min_events)?.is_some())
    }
}

/// Whether the name of `entry` makes it plausible that `entry` has the content of `known`.
fn is_related(entry: &Entry, known: &Known) -> bool {
    // If the entry doesn't match the input's path, it is a rotated file, or an open file that has lost its
    // name. Either may have the content of any known file.
    if !entry.matches_path() {
        return true;
    }
    // Otherwise `entry` must have the current or the first name (`origin`) of `known`. Ignore what rotation
    // adds to a name, so that `app.log.1` counts as `app.log`.
    let is_known_name = |name: &str| {
        name == without_rotation_suffix(&known.name) || name == without_rotation_suffix(&known.origin)
    };
    is_known_name(without_rotation_suffix(&entry.name)) || is_rotated_form(&entry.name, &is_known_name)
}

/// Whether `entry` looks like the file `known`, to judge by its name or by its inode.
fn has_name_or_inode_of(entry: &Entry, known: &Known) -> bool {
    if known.name == entry.name {
        // The name proves nothing if `known` is replaced, which means that another file has taken its name.
        return !known.is_replaced;
    }
    // A renamed file keeps its inode, as when a rotated file is moved back.
    known.id.is_same(&entry.id)
}

/// Whether `left_out.length()` may be less than that file's real length. `left_out` is a file that the input
/// skips, and `entry` is the file that is being compared with it.
fn may_have_partial_length(left_out: &Known, entry: &Entry) -> io::Result<bool> {
    // A skipped archive that isn't a copy is decompressed only up to `MAX_LEFT_OUT_BYTES`.
    let may_be_cut_at_limit = left_out.copy_of.is_none() && left_out.length() >= MAX_LEFT_OUT_BYTES;
    // Without a fingerprint, `length()` may be just the size of a sample of the file's first bytes. Assume so
    // if it equals the size of the same sample of `entry`.
    let may_be_head_only = left_out.fingerprint.is_none() && left_out.length() == entry.start()?.len() as u64;
    Ok(may_be_cut_at_limit || may_be_head_only)
}

/// Whether `entry` may be a copy of `known` under another name, such as a rotated one. This compares only the
/// names and the lengths. Returns false if no event of `known` was published.
fn may_be_renamed_copy(entry: &Entry, entry_length: u64, known: &Known) -> bool {
    let was_published = !known.is_left_out && known.published > 0;
    let is_short_enough = entry_length <= known.length();
    let has_other_name = known.name != entry.name;
    was_published && is_short_enough && has_other_name && is_related(entry, known)
}

/// Whether a file has been missing for so short a time that it may still reappear.
fn has_just_gone_missing(known: &Known) -> bool {
    // `missing_since` is set at the end of a scan, so `None` means that this scan is the first to miss the
    // file.
    known.missing_since.is_none_or(|since| since.elapsed() < SETTLE_TIME)
}

/// Like `Iterator::find`, for a test that can fail.
fn find(among: &[usize], mut is_wanted: impl FnMut(usize) -> io::Result<bool>) -> io::Result<Option<usize>> {
    for &candidate in among {
        if is_wanted(candidate)? {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}
