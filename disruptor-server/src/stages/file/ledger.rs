//! The list of files that a stage has created. The stage never appends to or removes a file that isn't on
//! this list.
//!
//! The ledger has one line of JSON per file, oldest first. A line holds the `sequence` and `time` of the
//! file's first event, the `suffix` of the file's name, and a `checksum` of these. A file belongs to the
//! stage only while it is empty or begins with the recorded event.
//!
//! A file is named `SEQUENCE` + suffix + `.ndjson`. The suffix is empty, `.PIPELINE.STAGE`, or that with a
//! number, and keeps apart the files of stages that share a directory.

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

/// Identifies an event by its sequence and its time, with which its line in a file begins. The sequence alone
/// isn't enough, because every pipeline counts from 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub(super) sequence: Sequence,
    time: String,
}

impl Stamp {
    pub(super) fn of_event(event: &Event<'_>) -> Self {
        Self { sequence: event.sequence, time: humantime::format_rfc3339_nanos(event.time()).to_string() }
    }

    /// Reads an event's sequence and time from the start of its line. Returns `None` for any other line.
    pub(super) fn of_line(line: &[u8]) -> Option<Self> {
        // An event's line begins with `{"sequence":SEQUENCE,"time":"TIME"`.
        let head_bytes = line.len().min(MAX_STAMP_BYTES as usize);
        let head = String::from_utf8_lossy(&line[..head_bytes]);
        let rest = head.strip_prefix("{\"sequence\":")?;
        let (sequence, rest) = rest.split_once(",\"time\":\"")?;
        let (time, _) = rest.split_once('"')?;
        Some(Self { sequence: sequence.parse().ok()?, time: time.to_owned() })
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
    /// Releases up to dd7a798a wrote none.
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
        let is_damaged = checksum.is_some_and(|stored| stored != entry.checksum());
        if is_damaged || entry.suffix.contains('/') { None } else { Some(entry) }
    }
}

/// Where a stage keeps its files and its ledger.
#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) directory: PathBuf,
    pub(super) ledger: PathBuf,
    /// Where the ledger is while the pipeline is local. It may be the same as `ledger`.
    pub(super) local_ledger: PathBuf,
    pub(super) pipeline_directory: PathBuf,
    /// `PIPELINE.STAGE`. It is added to the file names if the directory is shared.
    pub(super) owner: String,
    /// Whether `directory` is the default one, which no other stage uses.
    pub(super) is_directory_private: bool,
    /// Whether the stage has handled events. If it has, but there is no ledger, 63fbeac wrote
    /// the files.
    pub(super) has_handled_events: bool,
}

impl Location {
    /// Creates the directories of the ledger and of the files.
    pub(super) fn create_directories(&self) -> io::Result<()> {
        // Fail if the pipeline's directory is gone. The stage of a deleted pipeline may still be stopping,
        // and must not recreate that directory.
        fs::metadata(&self.pipeline_directory)?;
        let ledger_directory = self.ledger.parent().expect("a file is in a directory");
        files::create_directories_except(ledger_directory, &self.pipeline_directory)?;
        files::create_directories_except(&self.directory, &self.pipeline_directory)
    }
}

#[derive(Debug)]
pub(super) struct Ledger {
    location: Location,
    entries: Vec<Entry>,
}

/// Whether the pipeline's stream has the event with a given [`Stamp`].
pub(super) enum InStream {
    Yes,
    No,
    /// Retention has removed the event's sequence, so the stream can't tell.
    Unknown,
}

/// The files that may belong to a stage, oldest first.
enum Candidates {
    /// The entries of an intact ledger.
    Listed(Vec<Entry>),
    /// The result of a search, because the ledger is damaged or missing.
    Found(Vec<Entry>),
}

impl Ledger {
    /// Opens or creates the ledger. `look_up` tells whether the pipeline's stream has a given event.
    pub(super) fn open(
        location: Location,
        look_up: impl FnMut(&Stamp) -> io::Result<InStream>,
    ) -> io::Result<Self> {
        let mut ledger = Self { location, entries: Vec::new() };
        ledger.location.create_directories()?;
        // Leave out the files of an earlier pipeline of the same name, and those whose events a failover
        // lost.
        ledger.entries = match ledger.candidates()? {
            Candidates::Listed(entries) => Self::own_among_listed(entries, look_up)?,
            Candidates::Found(entries) => ledger.own_among_found(entries, look_up)?,
        };
        ledger.forget_missing()?;
        ledger.save()?;
        let ledger_path = &ledger.location.ledger;
        // The ledger is in the pipeline's directory, unless the pipeline is replicated and the stage has a
        // configured `directory`.
        if ledger_path.starts_with(&ledger.location.pipeline_directory) {
            files::add_witness(ledger_path);
        }
        Ok(ledger)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.location.directory
    }

    /// Takes the `entries` of an intact ledger, and keeps those whose files hold this pipeline's events.
    ///
    /// All files of one ledger were written from the same series of events. So if one file holds this
    /// pipeline's events, all older files do too, and only entries at the end have to be dropped.
    fn own_among_listed(
        mut entries: Vec<Entry>,
        mut look_up: impl FnMut(&Stamp) -> io::Result<InStream>,
    ) -> io::Result<Vec<Entry>> {
        while let Some(newest) = entries.last() {
            match look_up(&newest.first)? {
                // If retention has removed the event, the ledger is trusted.
                InStream::Yes | InStream::Unknown => break,
                InStream::No => entries.pop(),
            };
        }
        Ok(entries)
    }

    /// Keeps the `entries` whose files hold this pipeline's events, oldest first. The entries come from a
    /// search of the directory, so each one is checked.
    fn own_among_found(
        &self,
        entries: Vec<Entry>,
        mut look_up: impl FnMut(&Stamp) -> io::Result<InStream>,
    ) -> io::Result<Vec<Entry>> {
        let mut own = Vec::new();
        // Begin with the newest file, whose first event is the least likely to be removed by retention.
        for entry in entries.into_iter().rev() {
            let owns_newer_file = !own.is_empty();
            let is_own = match look_up(&entry.first)? {
                InStream::Yes => true,
                InStream::No => false,
                // Retention has removed the event. Accept the file if a newer file was accepted, or if no
                // other stage uses the directory.
                InStream::Unknown => owns_newer_file || self.location.is_directory_private,
            };
            if is_own {
                own.push(entry);
            }
        }
        own.reverse();
        Ok(own)
    }

    /// Returns the files that may be this stage's. They are normally listed in the ledger. If the ledger is
    /// damaged or missing, this searches the directory for them.
    fn candidates(&self) -> io::Result<Candidates> {
        let read_error = match fs::read(&self.location.ledger) {
            Ok(text) => return self.candidates_from_ledger(&text),
            Err(error) => error,
        };
        if files::check_not_lost(&self.location.ledger).is_err() {
            return Ok(Candidates::Found(self.rebuild(Vec::new())?));
        }
        if read_error.kind() != ErrorKind::NotFound {
            return Err(read_error);
        }
        // If the stage ran before its pipeline was replicated, it has left a ledger at `local_ledger`.
        match fs::read(&self.location.local_ledger) {
            Ok(text) => self.candidates_from_ledger(&text),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // The stage is new, or has run under a release that kept no ledger.
                Ok(Candidates::Found(self.files_of_earlier_release()?))
            }
            Err(error) => Err(error),
        }
    }

    /// Parses the ledger's `text`, which has one line per file. If a line is damaged, or was cut short by a
    /// crash, this also searches the directory for the stage's files, and returns `Found`.
    fn candidates_from_ledger(&self, text: &[u8]) -> io::Result<Candidates> {
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let intact: Vec<_> = lines.clone().filter_map(Entry::decode).collect();
        if intact.len() < lines.count() {
            return Ok(Candidates::Found(self.rebuild(intact)?));
        }
        Ok(Candidates::Listed(intact))
    }

    /// Returns the files that release 63fbeac, which kept no ledger, may have written for this stage.
    /// Returns no files if they may belong to another stage.
    fn files_of_earlier_release(&self) -> io::Result<Vec<Entry>> {
        // Another stage that writes to this directory may keep its ledger here, as `.PIPELINE.STAGE.ledger`.
        let is_ledger = |name: &String| name.starts_with('.') && name.ends_with(".ledger");
        let has_other_ledger = self.file_names()?.iter().any(is_ledger);
        // In a directory that stages can share, the files count as this stage's only if this stage has
        // handled events before, and there is no other stage's ledger.
        let are_own =
            self.location.is_directory_private || (self.location.has_handled_events && !has_other_ledger);
        if are_own { self.files_with_suffix("") } else { Ok(Vec::new()) }
    }

    /// Completes the intact `entries` of a damaged or lost ledger with the stage's files in the directory.
    fn rebuild(&self, mut entries: Vec<Entry>) -> io::Result<Vec<Entry>> {
        let ledger = self.location.ledger.display();
        log(format_args!("{ledger} is incomplete or missing, so the stage looks for its files"));
        let mut found = self.files_with_suffix(&format!(".{}", self.location.owner))?;
        if found.is_empty() {
            found = self.files_with_suffix(entries.last().map_or("", |last| &last.suffix))?;
        }
        found.retain(|entry| !entries.contains(entry));
        entries.append(&mut found);
        entries.sort_by_key(|entry| entry.first.sequence);
        Ok(entries)
    }

    /// Returns the files that are named `SEQUENCE` + `suffix` + `.ndjson` and begin with an event, oldest
    /// first.
    fn files_with_suffix(&self, suffix: &str) -> io::Result<Vec<Entry>> {
        let name_ending = format!("{suffix}{EXTENSION}");
        let mut entries = Vec::new();
        for name in self.file_names()? {
            if after_sequence(&name) != Some(name_ending.as_str()) {
                continue;
            }
            let Some(first_bytes) = read_head(&self.directory().join(&name))? else { continue };
            if let Some(first) = Stamp::of_line(&first_bytes) {
                entries.push(Entry { first, suffix: suffix.to_owned() });
            }
        }
        entries.sort_by_key(|entry| entry.first.sequence);
        Ok(entries)
    }

    fn file_names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(self.directory())?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn path(&self, entry: &Entry) -> PathBuf {
        self.directory().join(format!("{:0DIGITS$}{}{EXTENSION}", entry.first.sequence, entry.suffix))
    }

    /// Whether the entry's file exists, and is empty or begins with the entry's event.
    fn has_matching_file(&self, entry: &Entry) -> io::Result<bool> {
        Ok(read_head(&self.path(entry))?.is_some_and(|head| entry.first.fits(&head)))
    }

    /// Returns the newest file, if it is still there.
    pub(super) fn newest(&self) -> io::Result<Option<PathBuf>> {
        let Some(entry) = self.entries.last() else { return Ok(None) };
        Ok(self.has_matching_file(entry)?.then(|| self.path(entry)))
    }

    /// Returns the files that may contain `sequence` or later events, oldest first.
    pub(super) fn files_with_events_from(&self, sequence: Sequence) -> Vec<PathBuf> {
        let first = self.entries.iter().rposition(|entry| entry.first.sequence <= sequence).unwrap_or(0);
        self.entries[first..].iter().map(|entry| self.path(entry)).collect()
    }

    /// Creates the file that will begin with the event `first`, and adds it to the ledger. It never replaces
    /// a file that contains data.
    pub(super) fn create(&mut self, first: Stamp) -> io::Result<(File, PathBuf)> {
        self.location.create_directories()?;
        let directory = File::open(self.directory())?;
        // Lock the directory, so that stages that share it choose their file names one at a time. An error is
        // ignored: some network file systems have no locks, and `create_new` still fails if a name is taken.
        let _ = directory.lock();
        let entry = self.choose_entry(first)?;
        let path = self.path(&entry);
        // List the file before it is created, so that a crash can't leave a file that isn't in the ledger.
        self.add(entry)?;
        let file = File::options().append(true).create_new(true).open(&path)?;
        directory.sync_all()?;
        Ok((file, path))
    }

    /// Returns the entry for a new file that will begin with the event `first`. The file's name will consist
    /// of that event's sequence and the entry's `suffix`. Reuses the newest entry's suffix if the name is
    /// free.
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
        let names = self.file_names()?;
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
        self.entries.retain(|known| *known != entry);
        self.entries.push(entry);
        // Looking for missing files opens every listed file. Doing that only when the count is a power of two
        // keeps the amortized cost per file constant.
        if self.entries.len().is_power_of_two() {
            self.forget_missing()?;
        }
        let has_only_grown = self.entries.len() == count_before + 1;
        match File::options().append(true).open(&self.location.ledger) {
            Ok(mut file) if has_only_grown => file.write_all(&line).and_then(|()| file.sync_data()),
            // An entry was dropped or moved, or the ledger can't be opened, so write all of it again.
            _ => self.save(),
        }
    }

    /// Removes all but `keep` files, those with the oldest events first. The file being written stays.
    pub(super) fn remove_old(&mut self, keep: usize) -> io::Result<()> {
        self.forget_missing()?;
        let excess = self.entries.len().saturating_sub(keep);
        if excess == 0 {
            return Ok(());
        }
        // A stage that is added again writes old events to new files. Those must not displace newer events,
        // so the file being written takes no other file's place if it has the oldest.
        let current = self.entries.last().cloned();
        let mut old = self.entries.clone();
        old.sort_by_key(|entry| entry.first.sequence);
        old.truncate(excess);
        old.retain(|entry| Some(entry) != current.as_ref());
        for entry in &old {
            fs::remove_file(self.path(entry))?;
        }
        self.entries.retain(|entry| !old.contains(entry));
        self.save()
    }

    /// Drops the entries of files that were removed or replaced. The newest entry is always kept, because the
    /// next file's name reuses that entry's `suffix`.
    fn forget_missing(&mut self) -> io::Result<()> {
        let mut entries = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            let is_newest = index + 1 == self.entries.len();
            if is_newest || self.has_matching_file(entry)? {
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

/// Whether one of the file `names` begins with `SEQUENCE` + `suffix` + `.ndjson`.
fn is_suffix_used(suffix: &str, names: &[String]) -> bool {
    let name_ending = format!("{suffix}{EXTENSION}");
    // `starts_with` also matches compressed and rotated files, whose names go on, as in `.ndjson.gz`.
    names.iter().filter_map(|name| after_sequence(name)).any(|rest| rest.starts_with(&name_ending))
}

/// Returns the rest of a name that begins with a sequence.
fn after_sequence(name: &str) -> Option<&str> {
    let (digits, rest) = name.split_at_checked(DIGITS)?;
    digits.bytes().all(|byte| byte.is_ascii_digit()).then_some(rest)
}

/// Opens a file for reading. Returns `None` if it is gone, isn't a plain file, or may not be read.
pub(super) fn open_plain(path: &Path) -> io::Result<Option<File>> {
    let open = || -> io::Result<Option<File>> {
        if fs::symlink_metadata(path)?.is_file() { Ok(Some(File::open(path)?)) } else { Ok(None) }
    };
    match open() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Ok(None),
        result => result,
    }
}

/// Returns the first bytes of a file: enough to hold the sequence and time of its first event. Returns `None`
/// if the file is gone, isn't a plain file, or may not be read.
fn read_head(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = open_plain(path)? else { return Ok(None) };
    let mut head = Vec::new();
    file.take(MAX_STAMP_BYTES).read_to_end(&mut head)?;
    Ok(Some(head))
}
