//! Decides what a file is whose inode tells nothing: known content under a new name, a copy, a rewritten
//! file, a file that is still behind another server's, or a new file.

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

/// What a file is that is shorter than missing content.
enum Shorter {
    /// It may still be being rewritten in place.
    Unfinished,
    /// It is a compressed copy of the file with this number, which was already read. It is shorter only
    /// because the last lines were written after the compression.
    CopyOf(u64),
}

impl Matcher<'_> {
    /// Decides what the entry at `index` is, trying in this order: known content that has moved, a copy,
    /// known content that has grown, a rewritten file, a file that is still incomplete, and a new file.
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
        let mut candidates = self.candidates(&file, unmatched, missing)?;
        let continued = self.find_continued(&file, &candidates)?;
        let has_only_moved =
            continued.is_some_and(|at| self.all.files[at].length() == file.fingerprint.length);
        let may_be_copy = !has_only_moved && !file.is_live;
        if may_be_copy && let Some(original) = self.find_original(index)? {
            return self.add_copy(index, original);
        }
        if let Some(at) = continued {
            return self.continue_in(at, index);
        }
        candidates.retain(|at| !self.all.files[*at].is_left_out);
        if let Some(at) = self.find_rewritten(&file.entry, &candidates)? {
            return self.restart(at, index);
        }
        if let Some(at) = self.find_longer_original(&file.entry, &candidates)? {
            self.await_rest(&file, at);
            return Ok(());
        }
        match self.explain_shorter(&file, &candidates) {
            Some(Shorter::Unfinished) => {
                self.postponed.insert(index);
                Ok(())
            }
            Some(Shorter::CopyOf(number)) => self.leave_out(index, Some(number)),
            None => self.add_new(&file),
        }
    }

    /// Returns the indices of the known files that have no entry yet, and whose content `file` may hold. The
    /// longest comes first. `unmatched` and `missing` are as in `match_by_content`.
    fn candidates(
        &self,
        file: &Newcomer,
        unmatched: &HashSet<usize>,
        missing: &Missing,
    ) -> io::Result<Vec<usize>> {
        let files = &self.all.files;
        let mut candidates = missing.candidates(&file.entry, &file.fingerprint)?;
        candidates.retain(|at| self.entry_of[*at].is_none());
        candidates.sort_by_key(|at| (Reverse(files[*at].length()), files[*at].is_gone, Reverse(*at)));
        if file.is_live {
            candidates.retain(|at| self.may_live_file_continue(file, &files[*at], unmatched));
        }
        // A known file that was already recorded as gone can be continued only by a file with the same name,
        // or a rotated version of that name. Any other file is new.
        candidates.retain(|at| !files[*at].is_gone || is_related(&file.entry, &files[*at]));
        Ok(candidates)
    }

    /// Whether `file`, to which a program is writing, may continue `known`. It can only continue a file with
    /// the same name or inode that isn't skipped, and only if no other file, such as a rotated one, does.
    fn may_live_file_continue(&self, file: &Newcomer, known: &Known, unmatched: &HashSet<usize>) -> bool {
        let entry = &file.entry;
        let still_has_name = known.name == entry.name && !known.is_replaced;
        let is_moved_back = known.name != entry.name && known.id.is_same(&entry.id);
        let is_same_file = still_has_name || is_moved_back;
        if !is_same_file || known.is_left_out {
            return false;
        }
        let is_rival = |other: &usize| {
            *other != file.index
                && unmatched.contains(other)
                && self.known_of[*other].is_none()
                && known.is_continued_by(&self.entries[*other]).unwrap_or(false)
        };
        !self.continuations(known).iter().any(is_rival)
    }

    /// Returns the first of the `missing` known files whose whole content is at the start of `file`. A
    /// skipped file normally doesn't match a longer file, so that the additional data is still read.
    fn find_continued(&self, file: &Newcomer, missing: &[usize]) -> io::Result<Option<usize>> {
        let Newcomer { entry, fingerprint, .. } = file;
        find(missing, |at| {
            let known = &self.all.files[at];
            // The real length of a skipped file is unknown in two cases. Of a large archive, only the
            // beginning was fingerprinted. Without a fingerprint, the length may be only that of the head.
            let is_large_archive = known.copy_of.is_none() && known.length() >= MAX_LEFT_OUT_BYTES;
            let is_unmeasured = known.fingerprint.is_none() && known.length() == entry.start()?.len() as u64;
            let may_be_longer = !known.is_left_out || is_large_archive || is_unmeasured;
            let has_fitting_length = may_be_longer || known.length() == fingerprint.length;
            Ok(has_fitting_length && known.is_continued_by(entry)?)
        })
    }

    /// Returns the first of the `missing` known files of which `entry` is an edited version: it has the same
    /// name, and begins with the same published events, although its bytes differ.
    fn find_rewritten(&self, entry: &Entry, missing: &[usize]) -> io::Result<Option<usize>> {
        find(missing, |at| {
            let known = &self.all.files[at];
            Ok(known.name == entry.name
                && (known.published > 0 || known.is_invalid)
                && self.is_rewritten(known, entry)?)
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

    /// Returns why a file is shorter than missing content that it resembles, or `None` if it is a new file.
    fn explain_shorter(&self, file: &Newcomer, missing: &[usize]) -> Option<Shorter> {
        let Newcomer { entry, fingerprint, .. } = file;
        for known in missing.iter().map(|at| &self.all.files[*at]) {
            if known.is_gone || fingerprint.length >= known.length() {
                continue;
            }
            let is_alike = known.fingerprint.is_some_and(|it| it.begins_like(fingerprint));
            // A shorter file under the same name may be in the middle of a rewrite, so give it time to grow.
            let has_same_name = known.name == entry.name && entry.is_named();
            let may_be_growing = || is_alike && entry.version.age() < SETTLE_TIME;
            let may_be_mid_rewrite = || is_settling(known) || may_be_growing();
            if self.rules.waits && has_same_name && may_be_mid_rewrite() {
                return Some(Shorter::Unfinished);
            }
            // A shorter rotated file that begins alike is a copy, if the original was read to its end.
            let is_rotated_copy = is_alike && !entry.is_named() && known.is_read();
            if is_rotated_copy {
                return Some(Shorter::CopyOf(known.number));
            }
        }
        None
    }

    /// Adds a file with unknown content. It is read unless it predates the input.
    fn add_new(&mut self, file: &Newcomer) -> io::Result<()> {
        let entry = &file.entry;
        if matches!(entry.role, Role::Rotated { since } if entry.version.modified < since) {
            return self.leave_out(file.index, None);
        }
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
        if self.rules.inherited.is_empty() {
            return Ok(None);
        }
        if let Some(at) = find(missing, |at| self.is_short_copy(&self.all.files[at], entry))? {
            return Ok(Some(at));
        }
        self.find_longer_under_other_name(entry)
    }

    /// Like `find_longer_original`, for a known file whose name isn't that of `entry`. The names may differ,
    /// because only one of the two servers has rotated the file yet.
    fn find_longer_under_other_name(&self, entry: &Entry) -> io::Result<Option<usize>> {
        let length = entry.fingerprint()?.length;
        let start = entry.start()?;
        let is_inherited = |known: &Known| self.rules.inherited.contains(&known.number);
        // The other server may have had a file with the name of `entry` that nothing here matches. This
        // server is then behind with its rotations, so `entry` may even be a file that the other server no
        // longer had.
        let is_behind = self.named(&entry.name).iter().any(|at| {
            let known = &self.all.files[*at];
            known.name == entry.name && self.entry_of[*at].is_none() && is_inherited(known)
        });
        // Without such an unmatched file, this server has rotated that name too. Then it isn't enough that
        // the first bytes may be equal: they must be known to be.
        let begins_alike = |known: &Known| {
            if is_behind { known.may_begin_with(start, entry) } else { known.has_head(start) == Some(true) }
        };
        let is_wanted = |(known, found): (&Known, &Option<usize>)| {
            let is_expected = found.is_none() && (is_inherited(known) || known.is_gone && is_behind);
            let was_published = !known.is_left_out && known.published > 0;
            let is_renamed = || known.name != entry.name && is_related(entry, known);
            is_expected && was_published && length <= known.length() && is_renamed() && begins_alike(known)
        };
        Ok(self.all.files.iter().zip(&self.entry_of).position(is_wanted))
    }

    /// Whether `entry` may be this server's incomplete copy of `known`, from which another server has
    /// published events. It must have the same name, and be shorter. The fingerprint of `known` covers bytes
    /// that `entry` lacks, so only the first bytes can be compared.
    fn is_short_copy(&self, known: &Known, entry: &Entry) -> io::Result<bool> {
        let is_counterpart = self.rules.inherited.contains(&known.number) && known.name == entry.name;
        if !is_counterpart || known.published == 0 || entry.fingerprint()?.length >= known.length() {
            return Ok(false);
        }
        Ok(known.may_begin_with(entry.start()?, entry))
    }

    /// Reassigns known content to another file. Reports the reassignment unless the new file name shows that
    /// the file was rotated.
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

    /// Returns the known file that the entry at `index` is matched to. A deleted file that is still open may
    /// be unmatched, and yet be the original of a copy, so its record is looked up by inode.
    fn content_of(&self, index: usize) -> Option<&Known> {
        let entry = &self.entries[index];
        match self.known_of[index] {
            Some(at) => Some(&self.all.files[at]),
            None if entry.is_held() => {
                let mut same_inode = self.all.files.iter().filter(|known| known.id == entry.id);
                same_inode.rfind(|known| known.is_continued_by(entry).unwrap_or(false))
            }
            None => None,
        }
    }

    /// Returns the index of an entry that begins with the whole content of the entry at `index`, which is
    /// then its copy. Only entries that are already known or postponed count as originals. Returns `None` if
    /// there is no such entry.
    fn find_original(&self, index: usize) -> io::Result<Option<usize>> {
        let entry = &self.entries[index];
        let is_decided = |it: &usize| self.content_of(*it).is_some() || self.postponed.contains(it);
        let mut others = self.starts().alike(entry.start()?);
        others.retain(is_decided);
        // Prefer an original that is read to one that is skipped.
        others.sort_by_key(|it| self.known_of[*it].is_some_and(|at| self.all.files[at].is_left_out));
        find(&others, |other_index| {
            let other = &self.entries[other_index];
            // `NotFound` means that the whole scan is out of date. Any other error only rules out this file.
            let is_prefix = match entry.is_prefix_of(other) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
                result => result.unwrap_or(false),
            };
            // A file that was created before the currently written log file can't be a copy of that log file.
            let is_older = entry.id.created.is_some() && entry.id.created < other.id.created;
            let predates_live_file = || is_older && self.is_live(other);
            Ok(is_prefix && !predates_live_file())
        })
    }

    /// Skips the entry at `index` as a copy of the entry at `original`, or postpones it if the original is
    /// postponed. The copy is reported if it has events, and its name doesn't suggest a rotation.
    fn add_copy(&mut self, index: usize, original: usize) -> io::Result<()> {
        let entry = &self.entries[index];
        let other = &self.entries[original];
        let Some(known) = self.content_of(original) else {
            self.postponed.insert(index);
            return Ok(());
        };
        let number = known.copy_of.unwrap_or(known.number);
        let has_event = || checksum_of(entry, options(self.rules.input, known), 1).map(|sum| sum.is_some());
        if !is_related(entry, known) && has_event()? {
            let copy = entry.path.display();
            let original = &other.name;
            self.result.skipped.push(format!(
                "{copy} contains only data that is also in {original}, so it is treated as a copy"
            ));
        }
        self.leave_out(index, Some(number))
    }
}

/// Whether the name of `entry` explains why it has the content of `known`. It does if it is the current or
/// original name of `known`, or a rotated form of either. An entry that doesn't match the input's path always
/// counts as related, because it is a rotated file or one that is still open.
fn is_related(entry: &Entry, known: &Known) -> bool {
    let is_original =
        |name: &str| [&known.name, &known.origin].into_iter().any(|it| without_suffix(it) == name);
    !entry.is_named()
        || is_original(without_suffix(&entry.name))
        || naming(&entry.name, &is_original).is_some()
}

/// Whether a file has been missing for so short a time that it may still reappear.
fn is_settling(known: &Known) -> bool {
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
