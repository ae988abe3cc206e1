//! The list of files that a stage has created. The stage never appends to or removes a file that isn't on
//! this list.
//!
//! The ledger has one line of JSON per file, oldest first. A line holds the `sequence` and `time` of the
//! file's first event, the `suffix` of the file's name, and a `checksum` of these. A file belongs to the
//! stage only while it is empty or begins with the recorded event.
//!
//! A file is named `SEQUENCE` + suffix + `.ndjson`. The *suffix* is empty, `.PIPELINE.STAGE`, or that with a
//! number, and keeps apart the files of stages that share a directory. A *stamp* is an event's sequence and
//! time, with which the event's line in a file begins.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use disruptor_engine::{Event, Sequence, files};
use serde::{Deserialize, Serialize};

use crate::util::log;

const EXTENSION: &str = ".ndjson";

/// The length of the sequence in a file's name.
const DIGITS: usize = 20;

/// The length of the longest [`Stamp`] in a line.
const MAX_STAMP_BYTES: u64 = 80;

/// Identifies an event. The sequence alone isn't enough, because every pipeline counts from 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) sequence: Sequence,
    time: String,
}

impl Stamp {
    pub(super) fn of_event(event: &Event<'_>) -> Self {
        Self { sequence: event.sequence, time: humantime::format_rfc3339_nanos(event.time()).to_string() }
    }

    /// Reads the stamp at the start of a line. Returns `None` if the line isn't an event.
    pub(super) fn of_line(line: &[u8]) -> Option<Self> {
        let head = String::from_utf8_lossy(&line[..line.len().min(MAX_STAMP_BYTES as usize)]);
        let (sequence, rest) = head.strip_prefix("{\"sequence\":")?.split_once(",\"time\":\"")?;
        Some(Self { sequence: sequence.parse().ok()?, time: rest.split_once('"')?.0.to_owned() })
    }

    /// Whether `head`, the first bytes of a file, could be the start of this event's line.
    fn fits(&self, head: &[u8]) -> bool {
        let expected = format!("{{\"sequence\":{},\"time\":\"{}\"", self.sequence, self.time);
        // `zip` stops at the shorter of the two, so an empty or partly written file fits too.
        expected.bytes().zip(head).all(|(expected, found)| expected == *found)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    first: Stamp,
    suffix: String,
}

#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(flatten)]
    entry: Entry,
    /// Earlier releases wrote none.
    checksum: Option<u32>,
}

impl Entry {
    fn checksum(&self) -> u32 {
        let Self { first: Stamp { sequence, time }, suffix } = self;
        crc32c::crc32c(format!("{sequence} {time} {suffix}").as_bytes())
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(&Line { entry: self.clone(), checksum: Some(self.checksum()) })?;
        line.push(b'\n');
        Ok(line)
    }

    /// Parses a line of the ledger. Returns `None` if the line is damaged, or if its suffix could name a file
    /// in another directory.
    fn decode(line: &[u8]) -> Option<Self> {
        let Line { entry, checksum } = serde_json::from_slice(line).ok()?;
        let is_intact = checksum.is_none_or(|stored| stored == entry.checksum());
        (is_intact && !entry.suffix.contains('/')).then_some(entry)
    }
}

/// Where a stage keeps its files and its ledger.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) directory: PathBuf,
    pub(super) ledger: PathBuf,
    /// The pipeline's directory.
    pub(super) home: PathBuf,
    /// `PIPELINE.STAGE`. It is added to the file names if the directory is shared.
    pub(super) owner: String,
    /// Whether this is the default directory, which no other stage uses.
    pub(super) is_private: bool,
    /// Whether the stage has handled events. If it has, but there is no ledger, an older server version wrote
    /// the files.
    pub(super) has_run: bool,
}

#[derive(Debug)]
pub(super) struct Ledger {
    location: Location,
    entries: Vec<Entry>,
}

/// The files that may belong to a stage, oldest first.
enum Candidates {
    /// The entries of an intact ledger.
    Listed(Vec<Entry>),
    /// The result of a search, because the ledger is damaged or missing.
    Found(Vec<Entry>),
}

impl Ledger {
    /// Reads the ledger, or creates a new one. It drops the entries of files that are gone or belong to
    /// another stream, and saves the result. `is_in_stream` returns whether the pipeline contains an event,
    /// or `None` if retention has removed the event's sequence.
    pub(super) fn open(
        location: Location,
        is_in_stream: impl FnMut(&Stamp) -> io::Result<Option<bool>>,
    ) -> io::Result<Self> {
        let mut ledger = Self { location, entries: Vec::new() };
        ledger.create_directory()?;
        ledger.entries = ledger.own_entries(is_in_stream)?;
        ledger.forget_missing()?;
        ledger.save()?;
        // The ledger is in the pipeline's directory, `home`, unless the pipeline is replicated and the stage
        // has a configured `directory`. Then the ledger is beside the stage's files, where the next leader
        // may need it.
        let is_in_pipeline_directory = ledger.location.ledger.starts_with(&ledger.location.home);
        if is_in_pipeline_directory {
            // The witness is an empty file, by which `candidates` tells a lost ledger from one never written.
            files::add_witness(&ledger.location.ledger);
        }
        Ok(ledger)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.location.directory
    }

    /// Returns the stage's files that belong to this stream, oldest first. That excludes files from an
    /// earlier pipeline of the same name, and files whose events were lost in a failover.
    fn own_entries(
        &self,
        is_in_stream: impl FnMut(&Stamp) -> io::Result<Option<bool>>,
    ) -> io::Result<Vec<Entry>> {
        match self.candidates()? {
            Candidates::Listed(entries) => Self::own_among_listed(entries, is_in_stream),
            Candidates::Found(entries) => self.own_among_found(entries, is_in_stream),
        }
    }

    /// Drops entries from the end of an intact ledger until the newest one belongs to this stream. The older
    /// ones then do too, because all files of one ledger were written from the same series of events.
    fn own_among_listed(
        mut entries: Vec<Entry>,
        mut is_in_stream: impl FnMut(&Stamp) -> io::Result<Option<bool>>,
    ) -> io::Result<Vec<Entry>> {
        while let Some(newest) = entries.last() {
            // If retention has removed the event, trust the ledger.
            let is_own = is_in_stream(&newest.first)?.unwrap_or(true);
            if is_own {
                break;
            }
            entries.pop();
        }
        Ok(entries)
    }

    /// Returns those files of a search that belong to this stream, oldest first.
    fn own_among_found(
        &self,
        entries: Vec<Entry>,
        mut is_in_stream: impl FnMut(&Stamp) -> io::Result<Option<bool>>,
    ) -> io::Result<Vec<Entry>> {
        let mut own = Vec::new();
        // Go from the newest file to the oldest. Retention removes the oldest events first, so the stream can
        // most likely confirm a newer file, and that is evidence for the older ones.
        let newest_first = entries.into_iter().rev();
        for entry in newest_first {
            let owns_newer_file = !own.is_empty();
            let is_probably_own = owns_newer_file || self.location.is_private;
            // If retention has removed the file's first event, the stream can't tell, so go by the guess.
            let is_own = is_in_stream(&entry.first)?.unwrap_or(is_probably_own);
            if is_own {
                own.push(entry);
            }
        }
        own.reverse();
        Ok(own)
    }

    /// Returns the entries of the ledger. If the ledger is damaged or missing, this searches the directory.
    fn candidates(&self) -> io::Result<Candidates> {
        let read_error = match fs::read(&self.location.ledger) {
            Ok(text) => return self.candidates_from_ledger(&text),
            Err(error) => error,
        };
        // A ledger counts as lost if it is missing, but its witness, an empty file beside it, shows that it
        // was once written.
        let was_lost = files::check_not_lost(&self.location.ledger).is_err();
        if was_lost {
            Ok(Candidates::Found(self.rebuild(Vec::new())?))
        } else if read_error.kind() == ErrorKind::NotFound {
            // Nothing shows that the ledger was ever written.
            Ok(Candidates::Found(self.files_of_earlier_release()?))
        } else {
            Err(read_error)
        }
    }

    /// Returns the entries in the ledger's `text`. If a line is damaged, or a crash has left the last line
    /// incomplete, this also searches the directory.
    fn candidates_from_ledger(&self, text: &[u8]) -> io::Result<Candidates> {
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let intact: Vec<_> = lines.clone().filter_map(Entry::decode).collect();
        if intact.len() < lines.count() {
            return Ok(Candidates::Found(self.rebuild(intact)?));
        }
        Ok(Candidates::Listed(intact))
    }

    /// Returns the files that an earlier release, which kept no ledger, may have written for this stage.
    /// Returns no files if they may belong to another stage.
    fn files_of_earlier_release(&self) -> io::Result<Vec<Entry>> {
        // A replicated pipeline's stage with a configured `directory` keeps its ledger beside its files, as
        // `.PIPELINE.STAGE.ledger`.
        let is_ledger = |name: &String| name.starts_with('.') && name.ends_with(".ledger");
        let has_other_ledger = self.names()?.iter().any(is_ledger);
        // In a directory that stages can share, the files count as this stage's only if it has handled
        // events, and no other stage has its ledger there.
        let are_own = self.location.is_private || (self.location.has_run && !has_other_ledger);
        let no_suffix = "";
        if are_own { self.find_files(no_suffix) } else { Ok(Vec::new()) }
    }

    /// Completes the intact `entries` of a damaged or lost ledger with the stage's files in the directory.
    fn rebuild(&self, mut entries: Vec<Entry>) -> io::Result<Vec<Entry>> {
        let ledger = self.location.ledger.display();
        log(format_args!("{ledger} is incomplete or missing, so the stage looks for its files"));
        let last_known_suffix = entries.last().map_or("", |last| &last.suffix);
        let mut found = self.find_stage_files(last_known_suffix)?;
        found.retain(|entry| !entries.contains(entry));
        entries.append(&mut found);
        entries.sort_by_key(|entry| entry.first.sequence);
        Ok(entries)
    }

    /// Returns the files that name this stage, with the suffix `.PIPELINE.STAGE`. If there are none, returns
    /// those with `fallback_suffix`.
    fn find_stage_files(&self, fallback_suffix: &str) -> io::Result<Vec<Entry>> {
        let named = self.find_files(&format!(".{}", self.location.owner))?;
        if named.is_empty() { self.find_files(fallback_suffix) } else { Ok(named) }
    }

    /// Returns the files whose names have this suffix, oldest first.
    fn find_files(&self, suffix: &str) -> io::Result<Vec<Entry>> {
        let end = format!("{suffix}{EXTENSION}");
        let mut entries = Vec::new();
        for name in self.names()?.iter().filter(|name| after_sequence(name) == Some(&end)) {
            let first = head(&self.directory().join(name))?.and_then(|head| Stamp::of_line(&head));
            if let Some(first) = first {
                entries.push(Entry { first, suffix: suffix.to_owned() });
            }
        }
        entries.sort_by_key(|entry| entry.first.sequence);
        Ok(entries)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(self.directory())?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn path(&self, entry: &Entry) -> PathBuf {
        self.directory().join(format!("{:0DIGITS$}{}{EXTENSION}", entry.first.sequence, entry.suffix))
    }

    /// Whether the entry's file exists, and is empty or begins with the entry's event.
    fn is_there(&self, entry: &Entry) -> io::Result<bool> {
        Ok(head(&self.path(entry))?.is_some_and(|head| entry.first.fits(&head)))
    }

    /// Returns the newest file, if it is still there.
    pub(super) fn newest(&self) -> io::Result<Option<PathBuf>> {
        let Some(entry) = self.entries.last() else { return Ok(None) };
        if self.is_there(entry)? { Ok(Some(self.path(entry))) } else { Ok(None) }
    }

    /// Returns the files that may contain `sequence` or later events, oldest first.
    pub(super) fn since(&self, sequence: Sequence) -> Vec<PathBuf> {
        // Begin with the last file that starts at or before `sequence`, or else with the oldest file.
        let first = self.entries.iter().rposition(|entry| entry.first.sequence <= sequence).unwrap_or(0);
        self.entries[first..].iter().map(|entry| self.path(entry)).collect()
    }

    fn create_directory(&self) -> io::Result<()> {
        // Fail if the pipeline's directory is gone. The stage of a deleted pipeline may still be stopping,
        // and must not recreate that directory.
        fs::metadata(&self.location.home)?;
        files::create_directories(self.location.ledger.parent().expect("a file is in a directory"))?;
        files::create_directories(self.directory())
    }

    /// Creates the file that will begin with this event, and adds it to the ledger. It never replaces a file
    /// with data.
    pub(super) fn create(&mut self, first: Stamp) -> io::Result<(File, PathBuf)> {
        self.create_directory()?;
        // The lock makes stages that share the directory choose their file names one at a time. Some network
        // file systems have no locks, but `create_new` still fails if the name is taken.
        let directory = File::open(self.directory())?;
        let _ = directory.lock();
        let entry = self.choose_entry(first)?;
        let path = self.path(&entry);
        // List the file before it is created, so that a crash can't leave a file that isn't in the ledger.
        self.add(entry)?;
        let file = File::options().append(true).create_new(true).open(&path)?;
        directory.sync_all()?;
        Ok((file, path))
    }

    /// Returns the entry for a new file that will begin with this event. It has the newest entry's suffix,
    /// unless that gives a name that is taken.
    fn choose_entry(&self, first: Stamp) -> io::Result<Entry> {
        let suffix = match self.entries.last() {
            Some(last) => last.suffix.clone(),
            None => self.free_suffix()?,
        };
        let entry = Entry { first, suffix };
        let Ok(existing) = fs::symlink_metadata(self.path(&entry)) else { return Ok(entry) };
        let is_own_and_empty = existing.len() == 0 && self.entries.contains(&entry);
        if is_own_and_empty {
            // An earlier attempt has created the file, but has written nothing. Remove it to free the name.
            fs::remove_file(self.path(&entry))?;
            return Ok(entry);
        }
        // The name is taken by a file that must stay, so switch to a suffix that no file uses.
        Ok(Entry { first: entry.first, suffix: self.free_suffix()? })
    }

    /// Returns the first suffix that no file in the directory uses. It tries the empty one, then
    /// `.PIPELINE.STAGE`, then `.PIPELINE.STAGE.2` and so on.
    fn free_suffix(&self) -> io::Result<String> {
        let names = self.names()?;
        let owner = &self.location.owner;
        let unnumbered = [String::new(), format!(".{owner}")];
        let numbered = (2..).map(|number: u32| format!(".{owner}.{number}"));
        let mut suffixes = unnumbered.into_iter().chain(numbered);
        Ok(suffixes.find(|suffix| !is_suffix_used(suffix, &names)).expect("one is free"))
    }

    /// Makes `entry` the newest entry, and stores the ledger durably.
    fn add(&mut self, entry: Entry) -> io::Result<()> {
        let line = entry.encode()?;
        let count_before = self.entries.len();
        self.add_in_memory(entry)?;
        let has_only_grown = self.entries.len() == count_before + 1;
        match File::options().append(true).open(&self.location.ledger) {
            Ok(mut file) if has_only_grown => file.write_all(&line).and_then(|()| file.sync_data()),
            // An entry was dropped or moved, or the ledger can't be opened, so write all of it again.
            _ => self.save(),
        }
    }

    /// Adds `entry` at the end of the list, or moves it there. Now and then, this also drops the entries of
    /// missing files.
    fn add_in_memory(&mut self, entry: Entry) -> io::Result<()> {
        self.entries.retain(|known| *known != entry);
        self.entries.push(entry);
        // Looking for missing files opens every listed file. Doing that only when the count is a power of two
        // keeps the amortized cost per file constant.
        if self.entries.len().is_power_of_two() {
            self.forget_missing()?;
        }
        Ok(())
    }

    /// Removes all but the newest `keep` files.
    pub(super) fn remove_old(&mut self, keep: usize) -> io::Result<()> {
        self.forget_missing()?;
        let old = self.entries.len().saturating_sub(keep);
        if old == 0 {
            return Ok(());
        }
        for entry in &self.entries[..old] {
            fs::remove_file(self.path(entry))?;
        }
        self.entries.drain(..old);
        self.save()
    }

    /// Drops the entries of files that were removed or replaced. The newest entry is always kept, because the
    /// next file takes over its suffix.
    fn forget_missing(&mut self) -> io::Result<()> {
        let mut entries = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let is_newest = index + 1 == self.entries.len();
            if is_newest || self.is_there(entry)? {
                entries.push(entry.clone());
            }
        }
        self.entries = entries;
        Ok(())
    }

    fn save(&self) -> io::Result<()> {
        let mut text = Vec::new();
        for entry in &self.entries {
            text.extend(entry.encode()?);
        }
        files::replace(&self.location.ledger, &text)
    }
}

/// Whether one of these file names has this suffix after its sequence.
fn is_suffix_used(suffix: &str, names: &[String]) -> bool {
    let end = format!("{suffix}{EXTENSION}");
    // Compressed and rotated files count too, and their names go on after the extension.
    names.iter().filter_map(|name| after_sequence(name)).any(|rest| rest.starts_with(&end))
}

/// Returns the rest of a name that begins with a sequence.
fn after_sequence(name: &str) -> Option<&str> {
    let (digits, rest) = name.split_at_checked(DIGITS)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then_some(rest)
}

/// Opens a file for reading. Returns `None` if it is gone, isn't a plain file, or may not be read.
pub(super) fn open_plain(path: &Path) -> io::Result<Option<File>> {
    let opened = match fs::symlink_metadata(path) {
        Ok(found) if found.is_file() => File::open(path).map(Some),
        Ok(_) => Ok(None),
        Err(error) => Err(error),
    };
    match opened {
        Err(error) if [ErrorKind::NotFound, ErrorKind::PermissionDenied].contains(&error.kind()) => Ok(None),
        opened => opened,
    }
}

/// Returns the first bytes of a file, which hold the stamp of its first event. Returns `None` if
/// [`open_plain`] finds no plain file that it may read.
fn head(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = open_plain(path)? else { return Ok(None) };
    let mut head = Vec::new();
    file.take(MAX_STAMP_BYTES).read_to_end(&mut head)?;
    Ok(Some(head))
}
