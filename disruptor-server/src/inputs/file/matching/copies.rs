//! Follows a file into another inode that has its bytes: after a rotation, a restore or a failover.

use std::cmp::Reverse;
use std::io::{self, ErrorKind};

use super::edits::{begins_alike, has_place_of};
use super::{MAX_LEFT_OUT_BYTES, Matcher, Step};
use crate::inputs::file::entry::Entry;
use crate::inputs::file::events::{FIRST_EVENTS, first_events};
use crate::inputs::file::known::Known;

impl Matcher<'_> {
    /// Finds a rotated or left-out file again after a failover or a restore, which change all inodes.
    pub(super) fn match_identical(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let may_be_it = self.is_missing(file) && (entry.is_rotated() || known.is_left_out) && !known.is_gone;
        if may_be_it
            && known.name == entry.name
            && known.length() == entry.length()?
            && known.is_continued_by(entry)?
        {
            self.adopt(file, at)?;
        }
        Ok(())
    }

    /// Continues a file in another inode that has its name, and begins with its bytes.
    pub(super) fn match_replacement(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let is_restored = known.name == entry.name && known.version == entry.version;
        let may_be_it = known.is_expected || is_restored || has_place_of(known, entry);
        if !self.is_missing(file) || known.is_left_out || entry.is_rotated() || !may_be_it {
            return Ok(());
        }
        // If the file was rotated, `entry` is a new one that merely begins with the same lines.
        let is_rotation = |other: &Entry| {
            known.is_continued_by(other).unwrap_or(false)
                && (other.id.created.is_some_and(|born| Some(born) <= entry.id.created)
                    || !other.is_prefix_of(entry).unwrap_or(false))
        };
        if !known.is_continued_by(entry)?
            || self.rotated_newcomers(file).into_iter().any(|other| is_rotation(&self.entries[other]))
        {
            return Ok(());
        }
        // A restore or a failover replaces every file. At any other time, this may be meant as a new one.
        let is_surprise = known.was_seen || (known.is_gone && !known.is_elsewhere);
        if is_surprise && known.length() == entry.length()? {
            self.result.skipped.push(format!(
                "{} was replaced by a file with the same lines; to publish them again, copy it to \
                 another name",
                entry.path.display()
            ));
        }
        self.continue_in(file, at)
    }

    /// Continues a file in its longest rotated or compressed copy.
    pub(super) fn match_rotation(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let is_equal = known.length() == entry.length()?;
        // Of a file that predates the input, only the beginning may be known.
        let limit = if known.fingerprint.is_some() { MAX_LEFT_OUT_BYTES } else { 1 << 10 };
        let may_grow = !known.is_left_out || (known.copy_of.is_none() && known.length() >= limit);
        // A file with only a header is also the beginning of every other file's copy.
        if (is_equal || may_grow)
            && known.is_continued_by(entry)?
            && (is_equal || self.find_original(at)?.is_none())
        {
            self.hand_over(file, at)?;
        }
        Ok(())
    }

    /// Recognizes a copy that lacks the lines which were written after the copying.
    pub(super) fn match_short_copy(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        let is_lost =
            !known.is_left_out && (!known.is_gone || known.is_expected) && !self.awaited.contains(&file);
        if !is_lost || known.has_inode_of(entry) || entry.length()? >= known.length() {
            return Ok(());
        }
        let first = first_events(self.rules.input, known, entry)?;
        let is_copy = match self.file_of[at] {
            // On a new leader, an old copy doesn't show that the file itself won't turn up.
            Some(_) => !known.is_expected,
            None => {
                !first.is_empty() && begins_alike(known, entry, &first)? && self.find_original(at)?.is_none()
            }
        };
        if !is_copy {
            return Ok(());
        }
        // A copy that ends before the position mustn't become the file: its fingerprint could later match an
        // unrelated file, whose lines before that position would be lost.
        if entry.length()? > known.consumed()
            && first.len() as u64 >= known.published.min(FIRST_EVENTS as u64)
        {
            return self.hand_over(file, at);
        }
        let number = known.number;
        self.warn_if_truncated(file);
        self.copied.insert(file);
        if self.file_of[at].is_none() {
            self.leave_out(at, Some(number));
        }
        Ok(())
    }

    /// If the entry has a rotated name, and is the beginning of another file of its log, returns that entry.
    pub(super) fn find_original(&self, at: usize) -> io::Result<Option<usize>> {
        let entry = &self.entries[at];
        if !entry.is_rotated() || self.file_of[at].is_some() {
            return Ok(None);
        }
        let mut files = self.by_name.get(&entry.original).cloned().unwrap_or_default();
        files.sort_by_key(|file| self.all.files[*file].is_left_out);
        let newcomers = self.newcomers.get(&*entry.original).into_iter().flatten().copied();
        let current = newcomers.filter(|other| !self.entries[*other].is_rotated());
        for other_at in current.chain(files.into_iter().filter_map(|file| self.entry_of[file])) {
            let other = &self.entries[other_at];
            let is_older = entry.id.created.is_some_and(|born| Some(born) < other.id.created);
            if is_older && other.matches_path() && !other.is_rotated() {
                continue;
            }
            match entry.is_prefix_of(other) {
                Ok(true) => return Ok(Some(other_at)),
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
                Ok(false) | Err(_) => {}
            }
        }
        Ok(None)
    }

    fn rotated_newcomers(&self, file: usize) -> Vec<usize> {
        let named = self.all.files[file].names().filter_map(|name| self.newcomers.get(&*name));
        named
            .flatten()
            .copied()
            .filter(|at| self.entries[*at].is_rotated() && self.is_undecided(*at))
            .collect()
    }

    /// Returns the entries in which a missing file could continue, the longest first.
    fn possible_copies(&self, file: usize) -> Vec<usize> {
        let (known, mut found) = (&self.all.files[file], self.rotated_newcomers(file));
        if !known.is_gone && !known.is_left_out && self.is_missing(file) {
            let copies = self.copies.iter().filter(|it| self.all.files[**it].copy_of == Some(known.number));
            found.extend(copies.filter_map(|copy| self.entry_of[*copy]));
        }
        found.sort_by_cached_key(|at| (Reverse(self.entries[*at].length().ok()), *at));
        found.dedup();
        found
    }

    /// Runs `step` for each of these files and each of its possible copies, while the file is missing.
    pub(super) fn for_each_copy(&mut self, files: &[usize], step: Step<Self>) {
        for &file in files {
            for at in self.possible_copies(file) {
                if self.is_missing(file)
                    && let Err(error) = step(self, file, at)
                {
                    self.result.errors.insert(at, error);
                }
            }
        }
    }

    fn warn_if_truncated(&mut self, file: usize) {
        let Known { name, id, .. } = &self.all.files[file];
        if self.entries.iter().any(|entry| entry.id == *id) {
            let window = "lines written just before the truncation are lost unless they were copied first";
            self.result.warnings.push(format!("{name} was truncated: {window}; rotate by renaming instead"));
        }
    }

    fn hand_over(&mut self, file: usize, at: usize) -> io::Result<()> {
        self.warn_if_truncated(file);
        let known = &self.all.files[file];
        let (name, kept) = (&known.name, self.entries[at].length()?);
        if let lost @ 1.. = known.length().saturating_sub(kept) {
            self.result.skipped.push(format!("{name} is gone, and its copy lacks the last {lost} bytes"));
        }
        let copy = self.file_of[at];
        self.adopt(file, at)?;
        if let Some(copy) = copy {
            self.entry_of[copy] = None;
            self.dropped.insert(copy);
        }
        Ok(())
    }
}
