//! Decides which known file each entry of a scan is.
//!
//! A file is its inode, for as long as that begins with the known bytes. Content counts only between related
//! names: another inode can take a file's place under the same name, or under a rotated form of it. Any other
//! entry is a new file, whatever it contains.

mod copies;
mod edits;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use disruptor_api::FileInput;
use edits::has_name_of;

use super::entry::{Entry, Role};
use super::events::{FIRST_EVENTS, first_events};
use super::known::{AllKnown, Known, Marks};
use super::names::before_backup;

/// How much of an archive that predates the input is decompressed for its fingerprint.
const MAX_LEFT_OUT_BYTES: u64 = 1 << 20;

pub(super) struct Rules<'a> {
    pub(super) input: &'a FileInput,
    /// Whether the input has never scanned before, in this run or an earlier one.
    pub(super) is_first_scan: bool,
    /// How long a missing file may take to reappear, while it is being compressed or written again.
    pub(super) patience: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Matches {
    /// For each entry, the number of its known file.
    pub(super) numbers: Vec<Option<u64>>,
    pub(super) errors: HashMap<usize, io::Error>,
    /// The files that have just left their inodes.
    pub(super) lost: Vec<u64>,
    /// The files whose open handles and decoders no longer apply.
    pub(super) reopened: Vec<u64>,
    /// The files that the input has just stopped waiting for.
    pub(super) gone: Vec<Known>,
    pub(super) warnings: Vec<String>,
    pub(super) skipped: Vec<String>,
    /// A message for each file that ends before what a former leader has read.
    pub(super) incomplete: Vec<String>,
    /// Whether the known files must be stored before any is read.
    pub(super) has_changed: bool,
}

/// Updates `all` to these entries. Returns `None` if a file was renamed or truncated since it was listed.
pub(super) fn match_files(all: &mut AllKnown, entries: &[Entry], rules: &Rules<'_>) -> Option<Matches> {
    let mut matcher = Matcher {
        file_of: vec![None; entries.len()],
        entry_of: vec![None; all.files.len()],
        copies: (0..all.files.len()).filter(|file| all.files[*file].copy_of.is_some()).collect(),
        all,
        entries,
        rules,
        by_name: HashMap::new(),
        newcomers: HashMap::new(),
        grown: HashSet::new(),
        postponed: HashSet::new(),
        awaited: HashSet::new(),
        copied: HashSet::new(),
        dropped: HashSet::new(),
        result: Matches::default(),
    };
    matcher.match_inodes();
    matcher.match_newcomers();
    let is_outdated = matcher.result.errors.values().any(|error| error.kind() == ErrorKind::NotFound);
    (!is_outdated).then(|| matcher.finish())
}

/// Compares a file with an entry, and matches them if they fit.
type Step<M> = fn(&mut M, usize, usize) -> io::Result<()>;

/// Throughout, `file` is an index into `all.files`, and `at` is one into `entries`.
struct Matcher<'a> {
    all: &'a mut AllKnown,
    entries: &'a [Entry],
    rules: &'a Rules<'a>,
    file_of: Vec<Option<usize>>,
    entry_of: Vec<Option<usize>>,
    /// The files that earlier scans have found to be copies.
    copies: Vec<usize>,
    /// The files, under each of their [names](Known::names).
    by_name: HashMap<String, Vec<usize>>,
    /// The entries that their inodes don't explain, by their names before rotation. The longest come first.
    newcomers: HashMap<&'a str, Vec<usize>>,
    /// The files that have bytes to read which the last scan hasn't seen.
    grown: HashSet<usize>,
    /// The entries that a later scan decides, and the files that they may turn out to be.
    postponed: HashSet<usize>,
    awaited: HashSet<usize>,
    /// The missing files of which a copy shows that they were rotated, but has nothing more to read.
    copied: HashSet<usize>,
    /// The files that are no longer copies.
    dropped: HashSet<usize>,
    result: Matches,
}

impl Matcher<'_> {
    fn match_inodes(&mut self) {
        let mut by_inode = HashMap::<_, Vec<_>>::new();
        for (file, known) in self.all.files.iter().enumerate() {
            by_inode.entry(known.id.inode).or_default().push(file);
        }
        for (at, entry) in self.entries.iter().enumerate() {
            // Truncation and reuse leave several files with one inode. The newest is the likeliest.
            for &file in by_inode.get(&entry.id.inode).into_iter().flatten().rev() {
                if self.all.files[file].has_inode_of(entry) {
                    self.attempt(at, |it| it.follow_inode(file, at));
                }
            }
        }
    }

    fn follow_inode(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&self.all.files[file], &self.entries[at]);
        if known.version == entry.version && (known.marks.is_some() || known.is_left_out) {
            self.link(file, at);
        } else if known.copy_of.is_some() {
            // The copy was still being written, so match it again.
            self.dropped.insert(file);
        } else {
            // The new fingerprint is taken before the old one is checked, so no truncation fits in between.
            let is_continued = entry.summary().and_then(|_| known.is_continued_by(entry));
            // A file that can't be read for now isn't missing.
            if is_continued.inspect_err(|_| self.entry_of[file] = Some(at))? {
                self.continue_in(file, at)?;
            }
        }
        Ok(())
    }

    /// The order of the steps is that of their evidence, the strongest first.
    fn match_newcomers(&mut self) {
        let is_lost = |file: &usize| self.is_missing(*file) && !self.all.files[*file].is_gone;
        let mut lost: Vec<_> = (0..self.entry_of.len()).filter(is_lost).collect();
        lost.retain(|file| !self.all.files[*file].is_left_out);
        let recent = lost.iter().map(|file| &self.all.files[*file]).filter(|it| self.is_recent(it));
        self.result.lost = recent.map(|known| known.number).collect();
        let newcomers = self.find_newcomers();
        if newcomers.is_empty() && lost.is_empty() {
            return;
        }
        (0..self.entry_of.len()).for_each(|file| self.index(file));
        let mut missing: Vec<_> = (0..self.entry_of.len()).filter(|file| self.is_missing(*file)).collect();
        missing.sort_by_key(|file| self.rank(*file));

        self.for_each_relative(&newcomers, Self::match_identical);
        self.for_each_relative(&newcomers, Self::match_replacement);
        self.for_each_copy(&missing, Self::match_rotation);
        self.for_each_relative(&newcomers, Self::match_new_version);
        self.for_each_copy(&missing, Self::match_short_copy);
        self.for_each_relative(&newcomers, Self::match_edit);
        for at in newcomers {
            self.attempt(at, |it| it.add(at));
        }
    }

    /// Returns the entries that have content but no file, with originals before their possible copies.
    fn find_newcomers(&mut self) -> Vec<usize> {
        let (entries, mut found) = (self.entries, Vec::new());
        for (at, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.version.size > 0) {
            self.attempt(at, |it| {
                match entry.role {
                    Role::Renamed | Role::Held(_) => {}
                    Role::Rotated { .. } if it.rules.is_first_scan => it.leave_out(at, None),
                    _ if entry.length()? == 0 => {}
                    _ => found.push((entry.is_rotated(), Reverse(entry.length()?), entry.id.created, at)),
                }
                Ok(())
            });
        }
        found.sort_unstable();
        for &(.., at) in &found {
            self.newcomers.entry(&entries[at].original).or_default().push(at);
        }
        found.into_iter().map(|(.., at)| at).collect()
    }

    /// Adds an entry that is none of the known files.
    fn add(&mut self, at: usize) -> io::Result<()> {
        let entry = &self.entries[at];
        // `orders-2.csv` beside `orders.csv` is a new file, unless a truncation soon shows that it is a copy.
        let may_be_new = entry.matches_path() && !entry.name.starts_with(&entry.original);
        let is_new = may_be_new && entry.cache.since.elapsed() >= self.rules.patience;
        if matches!(entry.role, Role::Rotated { since } if entry.version.modified < since) {
            self.leave_out(at, None);
        } else if let Some(other) = self.find_original(at)?.filter(|_| !is_new) {
            let Some(file) = self.file_of[other].filter(|_| !may_be_new) else { return Ok(()) };
            let original = &self.all.files[file];
            self.leave_out(at, Some(original.copy_of.unwrap_or(original.number)));
        } else {
            for &file in self.by_name.get(&entry.name).into_iter().flatten() {
                let known = &mut self.all.files[file];
                known.is_replaced |= has_name_of(known, entry);
            }
            let file = self.add_file(at);
            self.adopt(file, at).inspect_err(|_| _ = self.dropped.insert(file))?;
        }
        Ok(())
    }

    /// Whether a missing file may still reappear.
    fn is_recent(&self, known: &Known) -> bool {
        known.missing_since.map_or(Duration::ZERO, |since| since.elapsed()) < self.rules.patience
    }

    fn is_missing(&self, file: usize) -> bool {
        self.entry_of[file].is_none() && !self.dropped.contains(&file)
    }

    fn is_undecided(&self, at: usize) -> bool {
        self.file_of[at].is_none() && !self.postponed.contains(&at) && !self.result.errors.contains_key(&at)
    }

    /// Orders files by their claim to an entry. A short file is the beginning of many others, so it is last.
    fn rank(&self, file: usize) -> impl Ord + use<> {
        let known = &self.all.files[file];
        (!known.is_left_out, Reverse(known.length()), known.is_gone, Reverse(file))
    }

    /// Runs `step` for each undecided newcomer, with each file that has its name, rotated or not.
    fn for_each_relative(&mut self, newcomers: &[usize], step: Step<Self>) {
        for &at in newcomers {
            let entry = &self.entries[at];
            let names = [&*entry.name, &entry.original];
            let mut files: Vec<_> =
                names.iter().filter_map(|it| self.by_name.get(*it)).flatten().copied().collect();
            files.sort_by_key(|file| self.rank(*file));
            files.dedup();
            files.into_iter().for_each(|file| self.attempt(at, |it| step(it, file, at)));
        }
    }

    /// Runs `step` unless the entry is decided. An error concerns only this entry.
    fn attempt(&mut self, at: usize, step: impl FnOnce(&mut Self) -> io::Result<()>) {
        if self.is_undecided(at)
            && let Err(error) = step(self)
        {
            self.result.errors.insert(at, error);
        }
    }

    /// Records that the entry, as it is now, is this file.
    fn adopt(&mut self, file: usize, at: usize) -> io::Result<()> {
        let (known, entry) = (&mut self.all.files[file], &self.entries[at]);
        let summary = entry.summary()?;
        // An edited file keeps the marks of what was published.
        if !known.is_left_out && (known.edit.is_none() || known.marks.is_none()) {
            let first_events = match &known.marks {
                Some(marks) if marks.first_events.len() == FIRST_EVENTS => marks.first_events.clone(),
                _ => first_events(self.rules.input, known, entry)?,
            };
            known.marks = Some(Marks { first_events, last_line: summary.last_line });
        }
        if known.id != entry.id {
            self.result.reopened.push(known.number);
        }
        if summary.fingerprint.length > known.length() {
            self.grown.insert(file);
        }
        known.move_to(entry, Some(summary.fingerprint));
        self.result.has_changed = true;
        self.link(file, at);
        Ok(())
    }

    /// Adds the entry as a file that is never read. If it is unreadable, its inode alone identifies it.
    fn leave_out(&mut self, at: usize, copy_of: Option<u64>) {
        let (file, entry) = (self.add_file(at), &self.entries[at]);
        let summary = match copy_of {
            Some(_) => entry.summary(),
            None => entry.open().and_then(|it| it.summarize(entry.version.size, MAX_LEFT_OUT_BYTES)),
        };
        let known = &mut self.all.files[file];
        (known.is_left_out, known.copy_of) = (true, copy_of);
        known.move_to(entry, summary.as_ref().ok().map(|it| it.fingerprint));
        self.link(file, at);
        self.result
            .errors
            .extend(summary.err().filter(|it| it.kind() == ErrorKind::NotFound).map(|it| (at, it)));
    }

    fn add_file(&mut self, at: usize) -> usize {
        let file = self.all.add(&self.entries[at]);
        self.entry_of.push(None);
        self.index(file);
        self.result.has_changed = true;
        file
    }

    fn index(&mut self, file: usize) {
        for name in self.all.files[file].names().collect::<HashSet<_>>() {
            self.by_name.entry(name).or_default().push(file);
        }
    }

    fn link(&mut self, file: usize, at: usize) {
        (self.entry_of[file], self.file_of[at]) = (Some(at), Some(file));
        let (known, entry) = (&mut self.all.files[file], &self.entries[at]);
        self.result.has_changed |= known.name != entry.name || known.is_gone;
        known.name.clone_from(&entry.name);
        // A backup or a held file may still stand for a name that another file has taken.
        known.is_replaced &= matches!(entry.role, Role::Held(_)) || before_backup(&entry.name).is_some();
        (known.is_gone, known.is_elsewhere, known.is_expected) = (false, false, false);
        (known.was_seen, known.missing_since) = (true, None);
    }

    /// Gives up the files that have been missing for too long.
    fn finish(mut self) -> Matches {
        for file in 0..self.entry_of.len() {
            if !self.is_missing(file) {
                continue;
            }
            let may_reappear = self.awaited.contains(&file) || self.is_recent(&self.all.files[file]);
            let known = &mut self.all.files[file];
            known.missing_since.get_or_insert_with(Instant::now);
            if may_reappear {
                continue;
            }
            if !known.is_gone {
                (known.is_gone, known.is_elsewhere) = (true, known.is_expected && !known.is_left_out);
                // A file that stays empty for so long isn't being written again. What follows is a new one.
                known.is_replaced |=
                    !known.is_expected && self.entries.iter().any(|it| it.name == known.name);
                self.result.gone.push(known.clone());
                self.result.has_changed = true;
            }
            known.is_expected &= known.is_elsewhere && !known.is_replaced;
        }
        let number = |file: usize| self.all.files[file].number;
        self.result.numbers = self.file_of.iter().map(|file| file.map(number)).collect();
        let dropped: HashSet<_> = self.dropped.into_iter().map(number).collect();
        self.all.files.retain(|known| !dropped.contains(&known.number));
        self.all.forget_gone_files();
        self.result
    }
}
