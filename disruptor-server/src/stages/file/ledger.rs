//! The list of files that a stage has created. The stage never appends to or removes a file that isn't on
//! this list.
//!
//! The ledger has one line of JSON per file, oldest first. A line holds the `sequence` and `time` of the
//! file's first event, the `suffix` of the file's name, and a `checksum` of these. A file belongs to the
//! stage only while it is empty or begins with the recorded event.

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
struct Candidates {
    entries: Vec<Entry>,
    /// Whether they come from an intact ledger, and not from a search.
    is_listed: bool,
}

impl Ledger {
    /// Reads the ledger, or creates a new one. `is_in_stream` returns whether the pipeline contains an event,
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
        // A witness is an empty file that shows that a missing ledger was lost, rather than never written.
        let is_in_pipeline_directory = ledger.location.ledger.starts_with(&ledger.location.home);
        if is_in_pipeline_directory {
            files::add_witness(&ledger.location.ledger);
        }
        Ok(ledger)
    }

    pub(super) fn directory(&self) -> &Path {
        &self.location.directory
    }

    /// Returns the candidates whose first event is in this stream, oldest first. That excludes files from an
    /// earlier pipeline of the same name, and files whose events were lost in a failover.
    fn own_entries(
        &self,
        mut is_in_stream: impl FnMut(&Stamp) -> io::Result<Option<bool>>,
    ) -> io::Result<Vec<Entry>> {
        let Candidates { entries, is_listed } = self.candidates()?;
        let mut own = Vec::new();
        for entry in entries.into_iter().rev() {
            let owns_newer_file = !own.is_empty();
            // An intact ledger lists the files of one history, so the older files are this stage's too.
            if is_listed && owns_newer_file {
                own.push(entry);
                continue;
            }
            // `is_in_stream` returns `None` if retention has removed the event. This guess then decides.
            let is_likely_own = owns_newer_file || is_listed || self.location.is_private;
            if is_in_stream(&entry.first)?.unwrap_or(is_likely_own) {
                own.push(entry);
            }
        }
        own.reverse();
        Ok(own)
    }

    /// Returns the entries of the ledger. If the ledger is damaged or missing, this searches the directory.
    fn candidates(&self) -> io::Result<Candidates> {
        let from_search = |entries| Candidates { entries, is_listed: false };
        let was_lost = || files::check_not_lost(&self.location.ledger).is_err();
        let text = match fs::read(&self.location.ledger) {
            Ok(text) => text,
            Err(_) if was_lost() => return self.rebuild(Vec::new()).map(from_search),
            // The ledger is missing, and nothing shows that it was ever written.
            Err(error) if error.kind() == ErrorKind::NotFound => return self.unlisted().map(from_search),
            Err(error) => return Err(error),
        };
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let intact: Vec<_> = lines.clone().filter_map(Entry::decode).collect();
        if intact.len() < lines.count() {
            // A line is damaged, or a crash has left the last line incomplete.
            return self.rebuild(intact).map(from_search);
        }
        Ok(Candidates { entries: intact, is_listed: true })
    }

    /// Returns the files that an earlier release, which kept no ledger, may have written for this stage.
    /// Returns no files if they may belong to another stage.
    fn unlisted(&self) -> io::Result<Vec<Entry>> {
        let holds_a_ledger =
            self.names()?.iter().any(|name| name.starts_with('.') && name.ends_with(".ledger"));
        // Stages can share a configured directory. A stage that has handled no events has written no files.
        let may_be_foreign = !self.location.is_private && (holds_a_ledger || !self.location.has_run);
        if may_be_foreign {
            return Ok(Vec::new());
        }
        self.find_files("")
    }

    /// Completes the intact `entries` of a damaged or lost ledger with the stage's files in the directory.
    fn rebuild(&self, mut entries: Vec<Entry>) -> io::Result<Vec<Entry>> {
        let ledger = self.location.ledger.display();
        log(format_args!("{ledger} is incomplete or missing, so the stage looks for its files"));
        // Prefer the files that name this stage, with the suffix `.PIPELINE.STAGE`.
        let mut found = self.find_files(&format!(".{}", self.location.owner))?;
        if found.is_empty() {
            let last_known_suffix = entries.last().map_or("", |last| &last.suffix);
            found = self.find_files(last_known_suffix)?;
        }
        found.retain(|entry| !entries.contains(entry));
        entries.append(&mut found);
        entries.sort_by_key(|entry| entry.first.sequence);
        Ok(entries)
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
        let suffix = match self.entries.last() {
            Some(last) => last.suffix.clone(),
            None => self.free_suffix()?,
        };
        let mut entry = Entry { first, suffix };
        if let Ok(existing) = fs::symlink_metadata(self.path(&entry)) {
            // An earlier attempt may have created the file, but have written nothing.
            let is_own_and_empty = existing.len() == 0 && self.entries.contains(&entry);
            if is_own_and_empty {
                fs::remove_file(self.path(&entry))?;
            } else {
                entry.suffix = self.free_suffix()?;
            }
        }
        let path = self.path(&entry);
        self.add(entry)?;
        let file = File::options().append(true).create_new(true).open(&path)?;
        directory.sync_all()?;
        Ok((file, path))
    }

    /// Returns a suffix that no file in the directory uses, including compressed and rotated files.
    fn free_suffix(&self) -> io::Result<String> {
        let names = self.names()?;
        let owner = &self.location.owner;
        let is_free = |suffix: &String| {
            let end = format!("{suffix}{EXTENSION}");
            !names.iter().filter_map(|name| after_sequence(name)).any(|rest| rest.starts_with(&end))
        };
        let numbered = (2..).map(|number: u32| format!(".{owner}.{number}"));
        Ok([String::new(), format!(".{owner}")]
            .into_iter()
            .chain(numbered)
            .find(is_free)
            .expect("one is free"))
    }

    /// Makes `entry` the newest entry, and stores the ledger durably.
    fn add(&mut self, entry: Entry) -> io::Result<()> {
        let count_before = self.entries.len();
        let line = entry.encode()?;
        self.entries.retain(|known| *known != entry);
        self.entries.push(entry);
        // Looking for missing files opens every listed file. Doing that only when the count is a power of two
        // keeps the amortized cost per file constant.
        if self.entries.len().is_power_of_two() {
            self.forget_missing()?;
        }
        // If an entry was dropped or moved, or the ledger can't be opened, appending the line isn't enough.
        let has_only_grown = self.entries.len() == count_before + 1;
        match File::options().append(true).open(&self.location.ledger) {
            Ok(mut file) if has_only_grown => file.write_all(&line).and_then(|()| file.sync_data()),
            _ => self.save(),
        }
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
