//! Tells a corrected or edited file from a new one that has taken its place.

use std::io;

use super::Matcher;
use crate::inputs::file::entry::{Entry, Role};
use crate::inputs::file::events::{find_edit, first_events};
use crate::inputs::file::known::{Edit, Known};
use crate::inputs::file::names::{before_backup, without_compression};

/// Up to this length, a file is searched for edits that its fingerprint doesn't cover.
const MAX_VERIFIED_BYTES: u64 = 256 << 20;

impl Matcher<'_> {
    /// Adopts an entry that begins with the file's fingerprint. That covers only both ends, so any write but
    /// an append also has the events compared.
    pub(super) fn continue_in(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let is_appended = known.id.is_same(&entry.id) && entry.length()? > known.length();
        let may_be_edited = !is_appended
            && known.marks.is_some()
            && known.published_checksum.is_some()
            && !known.is_expected
            && known.length() <= MAX_VERIFIED_BYTES;
        let is_in_doubt = match known.edit {
            Some(Edit::Cut) => true,
            Some(Edit::Changed) => !is_appended,
            None => may_be_edited && find_edit(self.rules.input, known, entry)?.is_some(),
        };
        if is_in_doubt { self.revise(file, at) } else { self.adopt(file, at) }
    }

    /// Recognizes a corrected or edited file, and waits for one that may still be incomplete.
    pub(super) fn match_new_version(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let has_place = self.may_be_edited_into(file, at);
        // A new leader may be behind with its rotations, so its copy can still have the file's earlier name.
        let is_expected = known.is_expected && !known.is_left_out && !entry.is_rotated();
        let is_candidate = has_place || (is_expected && self.is_missing(file));
        if !is_candidate {
            return Ok(());
        }
        let first = first_events(self.rules.input, known, entry)?;
        let is_alike = has_place && shares_first_event(known, &first);
        let length = entry.length()?;
        if is_alike && self.grown.contains(&file) {
            // The old version's last lines are read first.
            self.postponed.insert(at);
            return Ok(());
        }
        let is_correction = if known.published == 0 {
            has_place && known.has_invalid_content
        } else {
            // A copy that is still arriving isn't decoded in every scan.
            let is_arriving = is_expected && length < known.consumed();
            is_alike && !is_arriving && find_edit(self.rules.input, known, entry)?.is_none()
        };
        if is_correction {
            return self.revise(file, at);
        }
        let may_be_incomplete = known.published > 0
            && length < known.length()
            && if first.is_empty() { has_place } else { begins_alike(known, entry, &first)? };
        if may_be_incomplete && self.is_missing(file) && (is_expected || self.is_recent(known)) {
            if is_expected {
                self.result.incomplete.push(format!(
                    "{} has {length} bytes on this server, but the former leader had {}; the input resumes \
                     once the rest is there. If it is another file, rename the input to read all files",
                    entry.path.display(),
                    known.length()
                ));
            }
            self.postponed.insert(at);
            self.awaited.insert(file);
        } else if is_alike && has_last_line(known, entry)? {
            self.revise(file, at)?;
        }
        Ok(())
    }

    /// Stops at an entry that has taken a file's place, and has some of its lines. No copy shows that the
    /// file was rotated, so reading the entry as a new file could publish those lines twice.
    pub(super) fn match_edit(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        if !self.may_be_edited_into(file, at) || self.copied.contains(&file) || known.published == 0 {
            return Ok(());
        }
        let first = first_events(self.rules.input, known, entry)?;
        // An edit of a file's only event leaves nothing to recognize it by.
        let is_single = known.published == 1 && first.len() <= 1;
        if is_single || shares_first_event(known, &first) || has_last_line(known, entry)? {
            self.revise(file, at)?;
        }
        Ok(())
    }

    fn may_be_edited_into(&self, file: usize, at: usize) -> bool {
        let known = &self.all.files[file];
        let is_set_aside = |old: usize| {
            let old = &self.entries[old];
            before_backup(&old.name).is_some()
                || matches!(old.role, Role::Held(_)) && self.grown.contains(&file)
        };
        !known.is_left_out
            && self.entry_of[file].is_none_or(is_set_aside)
            && has_place_of(known, &self.entries[at])
    }

    /// Adopts a new version of a file. It is read from its start if it begins with the published events.
    fn revise(&mut self, file: usize, at: usize) -> io::Result<()> {
        let edit = find_edit(self.rules.input, &self.all.files[file], &self.entries[at])?;
        let (known, backup) = (&mut self.all.files[file], self.entry_of[file]);
        known.rewind();
        known.edit = edit;
        if edit.is_none() {
            known.marks = None;
        }
        let number = known.number;
        self.result.reopened.push(number);
        for copy in self.all.files.iter_mut().filter(|it| it.copy_of == Some(number)) {
            copy.copy_of = None;
        }
        self.adopt(file, at)?;
        if let Some(backup) = backup {
            self.leave_out(backup, None);
        }
        Ok(())
    }
}

/// Whether `entry` has the name of `known`. To correct a file, a user may also decompress it.
pub(super) fn has_name_of(known: &Known, entry: &Entry) -> bool {
    before_backup(&known.name).unwrap_or(without_compression(&known.name)) == without_compression(&entry.name)
}

/// Whether `entry` stands where `known` stood until just now: under its name, or in its inode.
pub(super) fn has_place_of(known: &Known, entry: &Entry) -> bool {
    let has_place = if has_name_of(known, entry) { !known.is_replaced } else { known.has_inode_of(entry) };
    has_place && (!known.is_gone || known.is_expected && known.is_elsewhere)
}

/// Whether `entry`, with these first events, may be the beginning of `known`.
pub(super) fn begins_alike(known: &Known, entry: &Entry, first: &[u32]) -> io::Result<bool> {
    let fingerprint = entry.summary()?.fingerprint;
    Ok(known.fingerprint.is_some_and(|it| match &known.marks {
        Some(marks) => marks.first_events.starts_with(first) && !it.contradicts(&fingerprint),
        None => it.has_head_of(&fingerprint),
    }))
}

/// Without marks, this can't be ruled out.
fn shares_first_event(known: &Known, first: &[u32]) -> bool {
    known.marks.as_ref().is_none_or(|marks| first.iter().any(|event| marks.first_events.contains(event)))
}

fn has_last_line(known: &Known, entry: &Entry) -> io::Result<bool> {
    known
        .marks
        .as_ref()
        .and_then(|marks| marks.last_line)
        .map_or(Ok(false), |line| entry.open()?.has_line(line))
}
