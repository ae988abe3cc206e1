//! A group's log on the disk: a journal of records, to which even a truncation is appended.
//!
//! Each event of the journal is one byte of flags, and a chunk of a [`Record`] in `postcard`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::tools::{Patch, Salvage};
use disruptor_journal::{Check, Encoder, Error, Journal, Options, Reader, Retention, Sequence, Suspended};
use serde::{Deserialize, Serialize};

use crate::raft::formats::types::{Ballot, History, Id, StoredEntry, encode};

/// The flags of a record's first and last chunk.
const FIRST: u8 = 1;
const LAST: u8 = 2;

const CHUNK_BYTES: usize = 256 << 10;

/// A busy log cycles through files of this total size, or a 64th of a smaller disk. Reusing files saves
/// filling new ones with zeroes.
const KEPT_BYTES: u64 = 32 << 20;

/// With more open logs than this, a log is suspended right after writing no events. When a server with
/// thousands of idle pipelines fails, the others would otherwise run out of files.
const MAX_OPEN_LOGS: usize = 64;

const ERASURES_PER_RETENTION_AGE: u32 = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Record {
    /// Replaces the entry with the same index, and all later ones.
    Entry(StoredEntry),
    Vote(Ballot),
    /// Removes the entries after this one.
    Truncate(Option<Id>),
    Committed(Id),
    /// The replica has joined this history.
    History(History),
}

pub(crate) struct Wal {
    /// `None` after a failure, because a failed sync must not be retried.
    files: Option<Files>,
    /// Each open log of the node has a clone.
    open_logs: std::sync::Weak<()>,
    buffer: Vec<u8>,
    directory: PathBuf,
    options: Options,
    erased_at: Option<Instant>,
}

enum Files {
    /// With the clone that counts it among the open logs.
    Open(Box<Journal>, Option<Arc<()>>),
    Suspended(Box<Suspended>),
}

/// Damage becomes [`ErrorKind::InvalidData`].
fn failure(error: Error) -> io::Error {
    let is_damage = matches!(error, Error::Damaged(_) | Error::Gone { .. } | Error::Beyond { .. });
    io::Error::new(if is_damage { ErrorKind::InvalidData } else { ErrorKind::Other }, error)
}

/// Fills a gap in the log with empty chunks, if the gap lies before `needed`, where no record is read again.
/// Returns false if there is no such gap.
fn bridge_gap(directory: &Path, damaged: &Path, needed: Sequence) -> Result<bool, Error> {
    let salvage = Salvage::open(directory)?;
    let Some(gap) = salvage.find_gap(damaged)?.filter(|it| !it.is_at_end() && it.events().end <= needed)
    else {
        return Ok(false);
    };
    let empty_chunks: Vec<&[u8]> = gap.events().map(|_| &[0][..]).collect();
    let mut patch = Patch::begin(salvage, gap)?;
    patch.append(&empty_chunks)?;
    patch.finish()?;
    // Unlike a stream's, these files have nothing that an operator could want.
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "cut") {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(true)
}

/// Returns the intact records of a log that may be damaged.
pub(crate) fn salvage(directory: &Path) -> Vec<Record> {
    let mut records = Vec::new();
    let mut record = None::<Vec<u8>>;
    let mut expected = 0;
    let add_chunk = |sequence, chunk: &[u8]| {
        let Some((flags, bytes)) = chunk.split_first() else { return };
        if flags & FIRST != 0 {
            record = Some(Vec::new());
        } else if sequence != expected {
            // A chunk of this record is lost.
            record = None;
        }
        expected = sequence + 1;
        if let Some(record) = &mut record {
            record.extend_from_slice(bytes);
        }
        if flags & LAST != 0 {
            records.extend(record.take().and_then(|bytes| postcard::from_bytes(&bytes).ok()));
        }
    };
    // What can't be read counts as lost.
    let _ = Salvage::open(directory).and_then(|salvage| salvage.read_all(add_chunk));
    records
}

/// Returns the options of a log in this directory that keeps its records since `from`.
fn journal_options(directory: &Path, from: Sequence) -> Options {
    let disk = directory.parent().and_then(|parent| rustix::fs::statvfs(parent).ok());
    let disk_bytes = disk.map_or(u64::MAX, |it| it.f_blocks.saturating_mul(it.f_frsize));
    let options = Options::new().start_small(true).fill_disk_closely(true).check(Check::Tail).keep_from(from);
    options.retention(Retention::Size(KEPT_BYTES.min(disk_bytes / 64)))
}

/// Joins the chunks since `from` into records, and passes each to `load` with the sequence of its first
/// chunk.
fn read_records(
    journal: &Suspended,
    from: Sequence,
    mut load: impl FnMut(Sequence, Record),
) -> io::Result<()> {
    let mut chunks = journal.tail().follow(from).map_err(failure)?;
    let mut record = Vec::new();
    let mut first_chunk = from;
    while let Some(chunk) = chunks.next_event().map_err(failure)? {
        let (flags, bytes) = chunk.bytes.split_first().ok_or(ErrorKind::InvalidData)?;
        if flags & FIRST != 0 {
            // A crash may have cut off the record before, which nobody has relied on.
            record.clear();
            first_chunk = chunk.sequence;
        }
        record.extend_from_slice(bytes);
        if flags & LAST != 0 {
            let newer = |_| io::Error::other("a newer version wrote its Raft log, so upgrade this server");
            load(first_chunk, postcard::from_bytes(&record).map_err(newer)?);
        }
    }
    Ok(())
}

/// Appends an encoded record in chunks. The last chunk of the last record ends the journal's batch.
fn append_chunks(journal: &mut Journal, record: &[u8], is_last_record: bool) -> io::Result<()> {
    let chunk_count = record.len().div_ceil(CHUNK_BYTES);
    for (index, chunk) in record.chunks(CHUNK_BYTES).enumerate() {
        let is_last_chunk = index + 1 == chunk_count;
        let flags = u8::from(index == 0) * FIRST + u8::from(is_last_chunk) * LAST;
        let put = |into: &mut Encoder<'_>| {
            into.put(&[flags]);
            into.put(chunk);
            Ok(())
        };
        journal.append_with(is_last_record && is_last_chunk, put).map_err(failure)?;
    }
    Ok(())
}

impl Wal {
    /// Opens or creates a log, and returns it with its end. `load` gets each record since `from`, with the
    /// sequence of its first chunk. A log that ends before `known_end` counts as damaged.
    pub(crate) fn open(
        directory: &Path,
        from: Sequence,
        known_end: Sequence,
        open_logs: &Arc<()>,
        load: impl FnMut(Sequence, Record),
    ) -> io::Result<(Self, Sequence)> {
        let options = journal_options(directory, from);
        // The journal's progress file shows whether a damaged last record was durable, and so perhaps
        // acknowledged.
        let mut opened = options.clone().open_suspended(directory);
        if let Err(error) = &opened
            && error.damaged_file().is_some_and(|path| bridge_gap(directory, path, from).unwrap_or(false))
        {
            opened = options.clone().open_suspended(directory);
        }
        let mut journal = opened.map_err(failure)?;
        let end = journal.next_sequence();
        if end < known_end {
            return Err(io::Error::new(ErrorKind::InvalidData, "its Raft log is shorter than it was"));
        }
        if from < end {
            read_records(&journal, from, load)?;
        }
        journal.unlock();
        let files = Some(Files::Suspended(Box::new(journal)));
        let open_logs = Arc::downgrade(open_logs);
        let directory = directory.to_owned();
        Ok((Self { files, open_logs, buffer: Vec::new(), directory, options, erased_at: None }, end))
    }

    /// Appends records with one sync, and returns the log's new end. A suspended log is opened for that, and
    /// stays open if the records have events, or if few logs are open.
    pub(crate) fn write(&mut self, records: &[Record], has_events: bool) -> io::Result<Sequence> {
        let was_open = matches!(self.files, Some(Files::Open(..)));
        let (mut journal, token) = match self.files.take().ok_or_else(closed)? {
            Files::Open(journal, token) => (journal, token),
            Files::Suspended(it) => (Box::new(it.reopen().map_err(failure)?), self.open_logs.upgrade()),
        };
        for (index, record) in records.iter().enumerate() {
            self.buffer.clear();
            self.buffer = encode(record, std::mem::take(&mut self.buffer));
            let is_last_record = index + 1 == records.len();
            append_chunks(&mut journal, &self.buffer, is_last_record)?;
        }
        if self.buffer.capacity() > 8 * CHUNK_BYTES {
            self.buffer = Vec::new();
        }
        let end = journal.next_sequence();
        self.files = Some(Files::Open(journal, token));
        if !was_open && !has_events && self.open_logs.strong_count() > MAX_OPEN_LOGS {
            self.suspend()?;
        }
        Ok(end)
    }

    /// Lets retention remove the records before this one.
    pub(crate) fn release(&self, from: Sequence) {
        match &self.files {
            Some(Files::Open(journal, _)) => journal.tail().keep_from(from),
            Some(Files::Suspended(journal)) => journal.tail().keep_from(from),
            None => {}
        }
    }

    /// Removes the records before this one from the disk, and the spare files, unless that was done recently.
    /// A quiet log would otherwise keep events long after their stream's retention by age has removed them.
    pub(crate) fn erase(&mut self, from: Sequence, retention_age: Duration) -> io::Result<()> {
        if self.erased_at.is_some_and(|at| at.elapsed() < retention_age / ERASURES_PER_RETENTION_AGE) {
            return Ok(());
        }
        self.suspend()?;
        drop(self.files.take().ok_or_else(closed)?);
        // The journal is opened once with a retention that keeps nothing, and then with its usual one.
        let options = self.options.clone().keep_from(from);
        let keep_nothing = options.clone().retention(Retention::Age(Duration::ZERO));
        let erased = keep_nothing.open(&self.directory).and_then(|mut journal| {
            journal.apply_retention()?;
            journal.close()
        });
        // A failure to erase is returned only at the end, so that the log stays usable.
        let mut journal = options.open_suspended(&self.directory).map_err(failure)?;
        journal.unlock();
        self.files = Some(Files::Suspended(Box::new(journal)));
        self.erased_at = Some(Instant::now());
        erased.map_err(failure)
    }

    /// Frees the log's thread, buffers and open files, until the next write.
    pub(crate) fn suspend(&mut self) -> io::Result<()> {
        if let Some(Files::Open(journal, _)) = self.files.take_if(|files| matches!(files, Files::Open(..))) {
            let mut journal = journal.suspend().map_err(failure)?;
            // The stream's lock protects the directory.
            journal.unlock();
            self.files = Some(Files::Suspended(Box::new(journal)));
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// Whether damage would keep this suspended log from opening again. An open log isn't checked, because a
    /// busy log soon replaces its files anyway.
    pub(crate) fn is_damaged(&self, directory: &Path) -> bool {
        let check = || Reader::open_checked(directory, Check::Tail);
        matches!(self.files, Some(Files::Suspended(_)))
            && check().is_err_and(|it| it.damaged_file().is_some())
    }

    pub(crate) fn close(&mut self) {
        self.files = None;
    }
}

pub(crate) fn closed() -> io::Error {
    io::Error::other("the Raft log is closed, or its disk has failed")
}
