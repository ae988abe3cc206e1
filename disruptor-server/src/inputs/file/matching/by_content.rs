//! Decides what a file is whose inode tells nothing: known content under a new name, a copy, a rewritten
//! file, a file that is still behind another server's, or a new file.
//!
//! | term | meaning |
//! |---|---|
//! | entry | a file that this scan has found. `index` is its index in `entries` |
//! | known file | the input's record of content that it has seen before. `at` is its index in `all.files` |
//! | continues | an entry continues a known file if it begins with all of that file's content |
//! | named, rotated | a named entry matches the input's path, as `app.log` does. `app.log.1` is rotated |
//! | live | a named entry to which a program presumably writes |
//! | left out, skipped | a known file that is never read, because it is a copy or predates the input |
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
use crate::inputs::file::listing::{naming, without_suffix};
use crate::inputs::file::tail::{checksum_of, options};

/// The file that is being matched.
struct Newcomer {
    /// The index of its entry.
    index: usize,
    entry: Entry,
    fingerprint: Fingerprint,
    /// Whether a program writes to a file of its name.
    is_live: bool,
}

impl Newcomer {
    /// Whether this file, which is shorter than `known`, may be `known` in the middle of a rewrite in place.
    fn may_be_rewrite_of(&self, known: &Known) -> bool {
        let has_same_name = known.name == self.entry.name && self.entry.is_named();
        // A rewrite is plausible if the old content has only just disappeared, or if this file is still
        // growing back to that content.
        has_same_name && (is_settling(known) || self.may_be_growing_into(known))
    }

    /// Whether this file begins like `known`, and was written so recently that it may still grow.
    fn may_be_growing_into(&self, known: &Known) -> bool {
        self.begins_like(known) && self.entry.version.age() < SETTLE_TIME
    }

    /// Whether this file, which is shorter than `known`, counts as its copy: it is a rotated file that begins
    /// alike, and `known` was read to its end. A copy is shorter if lines were written after it was made.
    fn is_rotated_copy_of(&self, known: &Known) -> bool {
        !self.entry.is_named() && self.begins_like(known) && known.is_read()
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
    /// Decides by its content what the entry at `index` is, and records that.
    ///
    /// `unmatched` has the entries that no inode has matched, and `missing` the known files without an entry.
    pub(super) fn match_by_content(
        &mut self,
        index: usize,
        unmatched: &HashSet<usize>,
        missing: &Missing,
    ) -> io::Result<()> {
        let entry = self.entries[index].clone();
        let file =
            Newcomer { index, fingerprint: entry.fingerprint()?, is_live: self.is_live(&entry), entry };
        let candidates = self.candidates(&file, unmatched, missing)?;
        let continued = self.find_continued(&file, &candidates)?;
        // Known content that has only moved.
        if let Some(at) = continued
            && self.all.files[at].length() == file.fingerprint.length
        {
            return self.continue_in(at, index);
        }
        // A copy of another entry. A file to which a program writes never counts as one.
        if !file.is_live
            && let Some(original) = self.find_original(index)?
        {
            return self.add_copy(index, original);
        }
        // Known content that has grown. Copies must be ruled out first: a copy's additional bytes are also in
        // its original, so reading both files would publish those bytes twice.
        if let Some(at) = continued {
            return self.continue_in(at, index);
        }
        self.match_other_content(&file, candidates)
    }

    /// Decides what a file is that continues none of the `candidates`: a rewritten file, one that is still
    /// incomplete, a shorter copy, or else a new file.
    fn match_other_content(&mut self, file: &Newcomer, mut candidates: Vec<usize>) -> io::Result<()> {
        // The cases below concern files that are read, and a left-out file never is.
        candidates.retain(|at| !self.all.files[*at].is_left_out);
        // An edited file is read again from its start, skipping the events that are already published.
        if let Some(at) = self.find_rewritten(&file.entry, &candidates)? {
            return self.restart(at, file.index);
        }
        // After a failover, this server may have only the beginning of a file that the former leader has
        // read.
        if let Some(at) = self.find_longer_original(&file.entry, &candidates)? {
            self.await_rest(file, at);
            return Ok(());
        }
        match self.classify_shorter(file, &candidates) {
            Some(Shorter::Unfinished) => {
                self.postponed.insert(file.index);
                Ok(())
            }
            Some(Shorter::CopyOf(number)) => self.leave_out(file.index, Some(number)),
            None => self.add_new(file),
        }
    }

    /// Returns the indices of the known files without an entry that `file` might match, best candidate first.
    /// `unmatched` and `missing` are as in `match_by_content`.
    fn candidates(
        &self,
        file: &Newcomer,
        unmatched: &HashSet<usize>,
        missing: &Missing,
    ) -> io::Result<Vec<usize>> {
        let files = &self.all.files;
        // These have the same name as the file, or the same first bytes.
        let mut candidates = missing.candidates(&file.entry, &file.fingerprint)?;
        // `missing` is built once for each scan, so it still lists files that earlier entries have matched.
        candidates.retain(|at| self.entry_of[*at].is_none());
        // The longest is best. Among equally long files, prefer one that isn't gone, and then the newest.
        candidates.sort_by_key(|at| (Reverse(files[*at].length()), files[*at].is_gone, Reverse(*at)));
        candidates.retain(|at| self.may_hold_content(file, &files[*at], unmatched));
        Ok(candidates)
    }

    /// Whether `file` is allowed to match `known`, to judge by its name, its inode and the other entries. The
    /// caller compares the content.
    fn may_hold_content(&self, file: &Newcomer, known: &Known, unmatched: &HashSet<usize>) -> bool {
        if file.is_live && !self.may_live_file_continue(file, known, unmatched) {
            return false;
        }
        // A known file that was already recorded as gone can be continued only by a file with the same name,
        // or a rotated version of that name. Any other file is new.
        if known.is_gone { is_related(&file.entry, known) } else { true }
    }

    /// Whether `file`, to which a program is writing, may continue `known`. The rules are strict, because a
    /// new log may begin with the same bytes as an old one, and a wrong match would skip those bytes.
    fn may_live_file_continue(&self, file: &Newcomer, known: &Known, unmatched: &HashSet<usize>) -> bool {
        if known.is_left_out || !has_name_or_inode_of(&file.entry, known) {
            return false;
        }
        // Any other file with that content, such as a rotated one, takes precedence.
        !self.is_continued_by_another(known, file, unmatched)
    }

    /// Whether an entry other than `file` is still unmatched, and begins with the whole content of `known`.
    fn is_continued_by_another(&self, known: &Known, file: &Newcomer, unmatched: &HashSet<usize>) -> bool {
        let is_still_unmatched = |index: usize| unmatched.contains(&index) && self.known_of[index].is_none();
        // `continuations` compares only the first bytes. An entry that can't be read doesn't count.
        self.continuations(known)
            .into_iter()
            .filter(|&index| index != file.index && is_still_unmatched(index))
            .any(|index| known.is_continued_by(&self.entries[index]).unwrap_or(false))
    }

    /// Returns the first of the `missing` known files whose whole content is at the start of `file`.
    fn find_continued(&self, file: &Newcomer, missing: &[usize]) -> io::Result<Option<usize>> {
        find(missing, |at| {
            let known = &self.all.files[at];
            // A file that continues a skipped one is skipped too. So a longer file must not match, because
            // its additional data would never be read.
            let needs_same_length = known.is_left_out && is_whole_length_known(known, &file.entry)?;
            if needs_same_length && known.length() != file.fingerprint.length {
                return Ok(false);
            }
            known.is_continued_by(&file.entry)
        })
    }

    /// Returns the first of the `missing` known files of which `entry` is an edited version: it has the same
    /// name, and begins with the same published events, although its bytes differ.
    fn find_rewritten(&self, entry: &Entry, missing: &[usize]) -> io::Result<Option<usize>> {
        find(missing, |at| {
            let known = &self.all.files[at];
            // A file that had an error before its first event may have been corrected.
            let has_events_or_error = known.published > 0 || known.is_invalid;
            Ok(known.name == entry.name && has_events_or_error && self.is_rewritten(known, entry)?)
        })
    }

    /// Leaves `file` undecided in this scan, because it may be this server's incomplete copy of the known
    /// file at `at`, which another server has read. Reports the wait, and keeps that known file from counting
    /// as gone.
    fn await_rest(&mut self, file: &Newcomer, at: usize) {
        let known = &self.all.files[at];
        self.result.short.push(format!(
            "{} has {} bytes on this server, but the former leader had {}; the input resumes once the rest \
             is there. If it is another file, rename the input to read it from its start",
            file.entry.path.display(),
            file.fingerprint.length,
            known.length()
        ));
        self.postponed.insert(file.index);
        self.awaited.insert(known.number);
    }

    /// Decides whether `file` is a shorter form of one of the `missing` known files: either its unfinished
    /// rewrite, or its rotated copy. Returns `None` if `file` is neither.
    fn classify_shorter(&self, file: &Newcomer, missing: &[usize]) -> Option<Shorter> {
        let is_longer = |known: &&Known| !known.is_gone && known.length() > file.fingerprint.length;
        for known in missing.iter().map(|at| &self.all.files[*at]).filter(is_longer) {
            // `waits` is false under `disruptor run`, which has no later scan to wait for.
            if self.rules.waits && file.may_be_rewrite_of(known) {
                return Some(Shorter::Unfinished);
            }
            if file.is_rotated_copy_of(known) {
                return Some(Shorter::CopyOf(known.number));
            }
        }
        None
    }

    /// Adds a file with unknown content. It is read unless it predates the input.
    fn add_new(&mut self, file: &Newcomer) -> io::Result<()> {
        let entry = &file.entry;
        // A rotated file predates the input if it was last written before `since`.
        if matches!(entry.role, Role::Rotated { since } if entry.version.modified < since) {
            let copy_of = None;
            return self.leave_out(file.index, copy_of);
        }
        // The new file has taken this name, so mark the known files with the same name as replaced. `named`
        // also lists files that had the name earlier, hence the comparison.
        for at in self.named(&entry.name).to_vec() {
            let known = &mut self.all.files[at];
            known.is_replaced |= known.name == entry.name;
        }
        let at = self.add(file.index);
        self.assign(at, file.index)
    }

    /// Returns a known file that another server has read, if `entry` may be this server's incomplete copy of
    /// it.
    fn find_longer_original(&self, entry: &Entry, missing: &[usize]) -> io::Result<Option<usize>> {
        // `inherited` has the files that another server may have read, and that this one hasn't found yet.
        if self.rules.inherited.is_empty() {
            return Ok(None);
        }
        if let Some(at) = find(missing, |at| self.is_short_copy(&self.all.files[at], entry))? {
            return Ok(Some(at));
        }
        self.find_longer_under_other_name(entry)
    }

    /// Returns a known file with another name, of which `entry` may be this server's incomplete copy. The
    /// names differ if only one of the two servers has rotated the file yet.
    fn find_longer_under_other_name(&self, entry: &Entry) -> io::Result<Option<usize>> {
        let length = entry.fingerprint()?.length;
        let start = entry.start()?;
        if self.is_behind_with_rotations(&entry.name) {
            // This server has yet to rotate `entry`. Its content may be so old that the other server has
            // recorded it as gone, so gone files count too. The first bytes need only be a possible match.
            return Ok(self.find_without_entry(|known| {
                (self.is_from_other_server(known) || known.is_gone)
                    && may_be_renamed_original(known, entry, length)
                    && known.may_begin_with(start, entry)
            }));
        }
        // This server isn't behind, so accept only a file whose first bytes are certainly the same.
        Ok(self.find_without_entry(|known| {
            self.is_from_other_server(known)
                && may_be_renamed_original(known, entry, length)
                && known.has_head(start) == Some(true)
        }))
    }

    /// Whether this server has yet to rotate the file `name`, which another server has rotated. The sign is
    /// that the other server's file of this name matches no entry here.
    fn is_behind_with_rotations(&self, name: &str) -> bool {
        self.named(name).iter().any(|at| {
            let known = &self.all.files[*at];
            known.name == name && self.entry_of[*at].is_none() && self.is_from_other_server(known)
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

    /// Whether `entry` may be this server's incomplete copy of `known`, from which another server has
    /// published events. It must have the same name, and be shorter.
    fn is_short_copy(&self, known: &Known, entry: &Entry) -> io::Result<bool> {
        let is_counterpart = self.is_from_other_server(known) && known.name == entry.name;
        if !is_counterpart || known.published == 0 || entry.fingerprint()?.length >= known.length() {
            return Ok(false);
        }
        // The fingerprint of `known` covers bytes that `entry` lacks, so compare only the first bytes.
        Ok(known.may_begin_with(entry.start()?, entry))
    }

    /// Matches the entry at `index` to the known file at `at`, so that reading resumes in that entry at the
    /// stored position. If that skips published events, and the two names are unrelated, this tells the user.
    fn continue_in(&mut self, at: usize, index: usize) -> io::Result<()> {
        let known = &self.all.files[at];
        let entry = &self.entries[index];
        if known.published > 0 && !is_related(entry, known) {
            let path = entry.path.display();
            let name = &known.name;
            self.result.skipped.push(format!(
                "{path} starts with the entire content of {name}; that content isn't published again"
            ));
        }
        self.assign(at, index)
    }

    /// Returns the known file whose content the entry at `index` has, if there is one.
    fn content_of(&self, index: usize) -> Option<&Known> {
        let entry = &self.entries[index];
        if let Some(at) = self.known_of[index] {
            return Some(&self.all.files[at]);
        }
        if !entry.is_held() {
            return None;
        }
        // A held file has lost its name, but the input still has it open. It may have no match in this scan,
        // and yet be the original of a copy. So find the newest known file with its inode whose content it
        // still has.
        let mut same_inode = self.all.files.iter().filter(|known| known.id == entry.id);
        same_inode.rfind(|known| known.is_continued_by(entry).unwrap_or(false))
    }

    /// Returns the index of the entry of which the entry at `index` is a copy, if there is one.
    fn find_original(&self, index: usize) -> io::Result<Option<usize>> {
        let entry = &self.entries[index];
        let originals = self.possible_originals(entry)?;
        find(&originals, |other| self.is_copy_of(entry, &self.entries[other]))
    }

    /// Returns the indices of the entries that begin like `entry`, and are already known or postponed.
    fn possible_originals(&self, entry: &Entry) -> io::Result<Vec<usize>> {
        let mut alike = self.starts().alike(entry.start()?);
        alike.retain(|index| self.content_of(*index).is_some() || self.postponed.contains(index));
        // Put skipped files last, because a file that is read makes a better original.
        let is_skipped = |index: usize| self.known_of[index].is_some_and(|at| self.all.files[at].is_left_out);
        alike.sort_by_key(|index| is_skipped(*index));
        Ok(alike)
    }

    /// Whether `entry` counts as a copy of `other`.
    fn is_copy_of(&self, entry: &Entry, other: &Entry) -> io::Result<bool> {
        match entry.is_prefix_of(other) {
            // A file that was created before the currently written log file can't be a copy of that log file.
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

    /// Skips the entry at `index` as a copy of the entry at `original`.
    fn add_copy(&mut self, index: usize, original: usize) -> io::Result<()> {
        let entry = &self.entries[index];
        let Some(known) = self.content_of(original) else {
            // The original is postponed, so its copy is too.
            self.postponed.insert(index);
            return Ok(());
        };
        // A copy of a copy refers to the first original.
        let number = known.copy_of.unwrap_or(known.number);
        if self.is_copy_worth_reporting(entry, known)? {
            let copy = entry.path.display();
            let name = &self.entries[original].name;
            self.result.skipped.push(format!(
                "{copy} contains only data that is also in {name}, so it is treated as a copy"
            ));
        }
        self.leave_out(index, Some(number))
    }

    /// Whether the user is told that `copy` is skipped. That is so if its name doesn't suggest a rotation,
    /// and it has at least one event.
    fn is_copy_worth_reporting(&self, copy: &Entry, original: &Known) -> io::Result<bool> {
        if is_related(copy, original) {
            return Ok(false);
        }
        // Only the existence of the checksum matters: it is `None` if the copy has no event.
        let checksum_of_first_event = checksum_of(copy, options(self.rules.input, original), 1)?;
        Ok(checksum_of_first_event.is_some())
    }
}

/// Whether it is no surprise that `entry` has the content of `known`. Usually that is because it has the
/// current or the first name of `known`, or a rotated form of either.
fn is_related(entry: &Entry, known: &Known) -> bool {
    // An entry that doesn't match the input's path is a rotated file, or one that is still open. Known
    // content is expected there.
    if !entry.is_named() {
        return true;
    }
    // `origin` is the first name. `without_suffix` turns `app.log.2.gz` into `app.log`, and `naming`
    // recognizes further forms of rotation, such as `app.log.1.old`.
    let is_known_name =
        |name: &str| name == without_suffix(&known.name) || name == without_suffix(&known.origin);
    let is_rotated_form = || naming(&entry.name, &is_known_name).is_some();
    is_known_name(without_suffix(&entry.name)) || is_rotated_form()
}

/// Whether `entry` is `known` by its name or by its inode. The same name counts unless another file has taken
/// it meanwhile. With another name, the inode must be the same, as when a file is moved back.
fn has_name_or_inode_of(entry: &Entry, known: &Known) -> bool {
    if known.name == entry.name { !known.is_replaced } else { known.id.is_same(&entry.id) }
}

/// Whether the recorded length of a skipped file is its whole length, and not just that of its beginning.
fn is_whole_length_known(skipped: &Known, entry: &Entry) -> io::Result<bool> {
    // A copy always has a full fingerprint. If any other skipped file is compressed, such as one that
    // predates the input, its fingerprint covers only the first `MAX_LEFT_OUT_BYTES`.
    let is_large_archive = skipped.copy_of.is_none() && skipped.length() >= MAX_LEFT_OUT_BYTES;
    // Without a fingerprint, `length` may be just that of the *head*, the first bytes that the record has a
    // hash of. That is probably so if `entry.start()`, the entry's own head, has the same length.
    let may_be_head_only = skipped.fingerprint.is_none() && skipped.length() == entry.start()?.len() as u64;
    Ok(!is_large_archive && !may_be_head_only)
}

/// Whether `entry` may be a copy of `known` under a related name, judging only by names and lengths. Only a
/// known file with published events counts.
fn may_be_renamed_original(known: &Known, entry: &Entry, entry_length: u64) -> bool {
    let was_published = !known.is_left_out && known.published > 0;
    was_published && known.length() >= entry_length && known.name != entry.name && is_related(entry, known)
}

/// Whether a file has been missing for so short a time that it may still reappear.
fn is_settling(known: &Known) -> bool {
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
