//! The log of one Raft group on the disk: a journal of records, to which even a truncation is appended.
//!
//! Each event of the journal is one byte of flags, and a chunk of a [`Record`] in `postcard`.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::system::Limit;
use disruptor_journal::tools::Patch;
use disruptor_journal::{Check, Encoder, Error, Journal, Options, Reader, Retention, Sequence, Suspended};
use serde::{Deserialize, Serialize};

use crate::raft::formats::types::{Ballot, Change, Content, HistoryId, Id, StoredEntry, encode};
use crate::replication::repair::{is_loss, open_salvage};

/// The flags of a record's first and last chunk.
const FIRST: u8 = 1;
const LAST: u8 = 2;

const CHUNK_BYTES: usize = 256 << 10;

/// The largest buffer for encoding records that a log keeps between its writes.
const MAX_KEPT_BUFFER_BYTES: usize = 8 * CHUNK_BYTES;

/// In the journal's format, a segment's first frame begins at this offset.
const SEGMENT_HEAD_BYTES: u64 = 4096;

/// A busy log cycles through files of this total size, or a 64th of a smaller disk. Reusing files saves
/// filling new ones with zeroes.
const KEPT_BYTES: u64 = 32 << 20;

/// The bounds of `OpenLogs::max`.
const MIN_OPEN_LOGS: usize = 64;
const MAX_OPEN_LOGS: usize = 256;

/// Within those bounds, one log may stay open for each this many files and threads that the OS allows. A log
/// has a thread and about six files, and the rest is left to pipelines and connections.
const ALLOWED_FILES_PER_LOG: usize = 64;
const ALLOWED_THREADS_PER_LOG: usize = 16;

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
    History(HistoryId),
}

pub(super) fn entries_in(records: &[Record]) -> impl DoubleEndedIterator<Item = &StoredEntry> {
    records.iter().filter_map(|it| if let Record::Entry(entry) = it { Some(entry) } else { None })
}

/// Returns the sequence after the last event in these records.
pub(super) fn last_events_end(records: &[Record]) -> Option<Sequence> {
    entries_in(records).rev().find_map(|entry| match &entry.content {
        Content::Change(Change::Events(events)) => Some(events.0.end()),
        _ => None,
    })
}

/// Counts a node's open logs, each of which has a clone of the `Arc` around this.
pub(crate) struct OpenLogs {
    /// With more open logs than this, a log that was opened for a write without events, such as a vote, is
    /// suspended again at once. Otherwise the elections after the failure of a server with thousands of idle
    /// pipelines would use up the other servers' files. Up to this number, logs stay open, because an
    /// election takes several such writes, and reopening the log for each would slow it down.
    max: usize,
}

impl OpenLogs {
    pub(crate) fn within_limits_of_os() -> Self {
        // Every system limits files. If this one doesn't report its limit, assume the lowest.
        let by_files = Limit::Files.value().unwrap_or(0) / ALLOWED_FILES_PER_LOG;
        let by_threads = Limit::Threads.value().unwrap_or(usize::MAX) / ALLOWED_THREADS_PER_LOG;
        Self { max: by_files.min(by_threads).clamp(MIN_OPEN_LOGS, MAX_OPEN_LOGS) }
    }
}

pub(crate) struct Wal {
    /// `None` once the log is closed and takes no more writes, as after a failed sync, which must not be
    /// retried.
    files: Option<Files>,
    /// Each open log of the node has a clone.
    open_logs: std::sync::Weak<OpenLogs>,
    buffer: Vec<u8>,
    directory: PathBuf,
    options: Options,
    erased_at: Option<Instant>,
}

enum Files {
    /// With the clone that counts it among the open logs.
    Open(Box<Journal>, Option<Arc<OpenLogs>>),
    Suspended(Box<Suspended>),
}

impl Files {
    /// Closes the journal's lock file too. The lock of the replica's stream protects the log's directory.
    fn suspended_without_lock(mut journal: Suspended) -> Self {
        journal.unlock();
        Self::Suspended(Box::new(journal))
    }
}

/// Damage becomes [`ErrorKind::InvalidData`].
fn to_io_error(error: Error) -> io::Error {
    let is_damage = matches!(error, Error::Damaged(_) | Error::Gone { .. } | Error::Beyond { .. });
    io::Error::new(if is_damage { ErrorKind::InvalidData } else { ErrorKind::Other }, error)
}

/// Opens a log's journal as suspended, with only its lock file open. A gap of unreadable chunks before
/// `first_needed` is repaired if an intact chunk follows it. Other damage is an error.
///
/// A damaged last record is an error too if the journal's progress file shows that it was durable. Such a
/// record might have been acknowledged.
fn open_journal(options: &Options, directory: &Path, first_needed: Sequence) -> Result<Suspended, Error> {
    let open_error = match options.clone().open_suspended(directory) {
        Ok(journal) => return Ok(journal),
        Err(error) => error,
    };
    let Some(damaged) = open_error.damaged_file() else { return Err(open_error) };
    match bridge_gap(directory, damaged, first_needed) {
        Ok(true) => options.clone().open_suspended(directory),
        // `open_error` reports damage, which would cost the replica its vote. A later repair may succeed, so
        // return the repair's error instead.
        Err(repair_error) if may_be_temporary(&repair_error) => Err(repair_error),
        Ok(false) | Err(_) => Err(open_error),
    }
}

/// Whether this is an I/O error that may go away by itself while the replica stays closed.
fn may_be_temporary(error: &Error) -> bool {
    // Lost data stays lost. A full disk stays full, because only an open replica frees space.
    matches!(error, Error::Io { .. }) && !is_loss(error) && !error.is_disk_full()
}

/// Fills the gap of unreadable chunks that the `damaged` file has left in the log with empty chunks. The gap
/// must lie before the chunk `first_needed`, where no record is ever read again. Returns false if there is no
/// such gap.
fn bridge_gap(directory: &Path, damaged: &Path, first_needed: Sequence) -> Result<bool, Error> {
    /// A chunk with no flag set, and no data.
    const EMPTY_CHUNK: &[u8] = &[0];

    let salvage = open_salvage(directory)?;
    let Some(gap) = salvage.find_gap(damaged)? else { return Ok(false) };
    let lost_chunks = gap.events();
    // If no intact chunk follows the gap, its real end is unknown, so it may include needed records.
    if gap.is_at_end() || lost_chunks.end > first_needed {
        return Ok(false);
    }
    // One empty chunk replaces each lost one, so that the later chunks keep their sequences.
    let empty_chunks: Vec<&[u8]> = lost_chunks.map(|_| EMPTY_CHUNK).collect();
    let mut patch = Patch::begin(salvage, gap)?;
    patch.append(&empty_chunks)?;
    patch.finish()?;
    // The repair keeps the damaged files as `*.cut`, but an operator has no use for those of a Raft log.
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|extension| extension == "cut") {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(true)
}

/// Checks that a log could be opened again, and has its records up to `end`. If not, returns a description of
/// the damage. Fails on any read error that isn't damage.
///
/// If the log is open, its retention may remove a file during this check. That is reported as damage too.
pub(crate) fn find_damage(directory: &Path, end: Sequence) -> io::Result<Option<String>> {
    if Reader::reaches(directory, end) {
        return Ok(None);
    }
    match Reader::open_checked(directory, Check::Tail) {
        Ok(reader) if reader.next_sequence() >= end => Ok(None),
        Ok(_) => Ok(Some(format!("{} has lost its last records", directory.display()))),
        Err(error) if error.damaged_file().is_some() || is_loss(&error) => Ok(Some(error.to_string())),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Returns the path of the log's first damaged segment if it is a spare: a segment that is prepared for later
/// records. `end` is where the log's records end.
fn find_damaged_spare(directory: &Path, end: Sequence) -> Option<PathBuf> {
    let (intact_part, damage) = Reader::open_up_to_damage(directory).ok()?;
    let damage = damage?;
    // If the segment's head is damaged, none of the segment is read. `intact_part` then consists of only the
    // earlier segments.
    let is_in_head = damage.offset < SEGMENT_HEAD_BYTES && damage.path.is_file();
    // If those earlier segments have all the records, the damaged segment has none.
    let has_all_records = intact_part.next_sequence() >= end;
    (is_in_head && has_all_records).then_some(damage.path)
}

/// Returns the intact records of a log that may be damaged. Fails if anything but damage keeps them from
/// being read.
pub(crate) fn salvage(directory: &Path) -> io::Result<Vec<Record>> {
    let mut joiner = ChunkJoiner::default();
    let mut records = Vec::new();
    let add_chunk = |sequence, chunk: &[u8]| records.extend(joiner.add(sequence, chunk));
    let read = open_salvage(directory).and_then(|salvage| salvage.read_all(add_chunk));
    match read {
        Err(error) if !is_loss(&error) => Err(io::Error::other(error)),
        // What damage has made unreadable counts as lost, so that a broken file can't block a recovery.
        _ => Ok(records),
    }
}

/// Joins chunks into records, and leaves out each record of which a chunk is lost.
#[derive(Default)]
struct ChunkJoiner {
    /// The bytes of the current record so far. `None` between two records, and after a lost chunk.
    record: Option<Vec<u8>>,
    /// The sequence that the next chunk has if none is lost.
    expected: Sequence,
}

impl ChunkJoiner {
    /// Adds the next readable chunk. Returns a record if this chunk completes one that can be decoded.
    fn add(&mut self, sequence: Sequence, chunk: &[u8]) -> Option<Record> {
        let (flags, bytes) = chunk.split_first()?;
        if flags & FIRST != 0 {
            self.record = Some(Vec::new());
        } else if sequence != self.expected {
            self.record = None;
        }
        self.expected = sequence + 1;
        // The chunks of a record that has lost an earlier chunk are skipped.
        let record = self.record.as_mut()?;
        record.extend_from_slice(bytes);
        if flags & LAST == 0 {
            return None;
        }
        postcard::from_bytes(&self.record.take()?).ok()
    }
}

/// Joins the chunks since `first_needed` into records, and passes each to `load` with the sequence of its
/// first chunk.
fn read_records(
    journal: &Suspended,
    first_needed: Sequence,
    mut load: impl FnMut(Sequence, Record),
) -> io::Result<()> {
    let mut chunks = journal.tail().follow(first_needed).map_err(to_io_error)?;
    let mut record = Vec::new();
    let mut first_chunk = first_needed;
    while let Some(chunk) = chunks.next_event().map_err(to_io_error)? {
        let (flags, bytes) = chunk.bytes.split_first().ok_or(ErrorKind::InvalidData)?;
        if flags & FIRST != 0 {
            // This also drops an earlier record that a crash left incomplete. Nobody has relied on that one.
            record.clear();
            first_chunk = chunk.sequence;
        }
        record.extend_from_slice(bytes);
        if flags & LAST != 0 {
            // The journal has checked the chunks for damage. So if the record can't be decoded, it must have
            // a newer format.
            let too_new = |_| io::Error::other("a newer version wrote its Raft log, so upgrade this server");
            load(first_chunk, postcard::from_bytes(&record).map_err(too_new)?);
        }
    }
    Ok(())
}

/// Appends an encoded record in chunks. The last chunk of the last record ends the journal's batch.
fn append_chunks(journal: &mut Journal, record: &[u8], is_last_record: bool) -> io::Result<()> {
    let chunk_count = record.len().div_ceil(CHUNK_BYTES);
    for (index, chunk) in record.chunks(CHUNK_BYTES).enumerate() {
        let is_last_chunk = index + 1 == chunk_count;
        let flags = if index == 0 { FIRST } else { 0 } | if is_last_chunk { LAST } else { 0 };
        let put = |into: &mut Encoder<'_>| {
            into.put(&[flags]);
            into.put(chunk);
            Ok(())
        };
        journal.append_with(is_last_record && is_last_chunk, put).map_err(to_io_error)?;
    }
    Ok(())
}

impl Wal {
    /// Opens or creates a log, and returns it with its end.
    ///
    /// - `load` gets each record from `first_needed` on, with the sequence at which the record begins.
    /// - `known_end` is an end that the log has reached before. A shorter log counts as damaged.
    pub(crate) fn open(
        directory: &Path,
        first_needed: Sequence,
        known_end: Sequence,
        open_logs: &Arc<OpenLogs>,
        load: impl FnMut(Sequence, Record),
    ) -> io::Result<(Self, Sequence)> {
        let disk_bytes = directory
            .parent()
            .and_then(|parent| rustix::fs::statvfs(parent).ok())
            .map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
        let options = Options::new().start_small(true).fill_disk_closely(true).check(Check::Tail);
        // Retention also keeps files that are no longer needed, within `kept_bytes`, so that the log can
        // reuse them.
        let kept_bytes = KEPT_BYTES.min(disk_bytes / 64);
        let options = options.keep_from(first_needed).retention(Retention::Size(kept_bytes));
        let journal = open_journal(&options, directory, first_needed).map_err(to_io_error)?;
        let end = journal.next_sequence();
        if end < known_end {
            return Err(io::Error::new(ErrorKind::InvalidData, "its Raft log is shorter than it was"));
        }
        if first_needed < end {
            read_records(&journal, first_needed, load)?;
        }
        let files = Some(Files::suspended_without_lock(journal));
        let open_logs = Arc::downgrade(open_logs);
        let directory = directory.to_owned();
        Ok((Self { files, open_logs, buffer: Vec::new(), directory, options, erased_at: None }, end))
    }

    /// Appends records with one sync, and returns the log's new end. A suspended log is opened for that.
    pub(crate) fn write(&mut self, records: &[Record]) -> io::Result<Sequence> {
        let was_suspended = matches!(self.files, Some(Files::Suspended(_)));
        // If the write fails, `self.files` stays `None`, so that a failed sync is never retried.
        let files = self.files.take().ok_or_else(closed)?;
        // A log counts as open for as long as it holds `open_token`, a strong reference to `open_logs`.
        let (mut journal, open_token) = match files {
            Files::Open(journal, open_token) => (journal, open_token),
            Files::Suspended(suspended) => {
                let journal = Box::new(suspended.reopen().map_err(to_io_error)?);
                (journal, self.open_logs.upgrade())
            }
        };
        for (index, record) in records.iter().enumerate() {
            self.buffer.clear();
            self.buffer = encode(record, std::mem::take(&mut self.buffer));
            append_chunks(&mut journal, &self.buffer, index + 1 == records.len())?;
        }
        // Don't keep the memory that an unusually large record has needed.
        if self.buffer.capacity() > MAX_KEPT_BUFFER_BYTES {
            self.buffer = Vec::new();
        }

        let end = journal.next_sequence();
        self.files = Some(Files::Open(journal, open_token));
        // A log that was opened only for a write without events, such as a vote, is idle. If too many logs
        // are open, suspend it again, so that the node doesn't run out of files.
        let is_idle = was_suspended && last_events_end(records).is_none();
        if is_idle && self.are_too_many_open() {
            self.suspend()?;
        }
        Ok(end)
    }

    /// Whether the node has more open logs than `OpenLogs::max`.
    fn are_too_many_open(&self) -> bool {
        // Each open log holds one strong reference. Count them before `upgrade` adds another.
        let open = self.open_logs.strong_count();
        self.open_logs.upgrade().is_some_and(|logs| open > logs.max)
    }

    /// Lets retention remove the records before this one.
    pub(crate) fn allow_removal_before(&self, first_needed: Sequence) {
        match &self.files {
            Some(Files::Open(journal, _)) => journal.tail().keep_from(first_needed),
            Some(Files::Suspended(journal)) => journal.tail().keep_from(first_needed),
            None => {}
        }
    }

    /// Removes the records before `first_needed`, and the spare files, from the disk. Does nothing if the
    /// last erasure was recent, compared with the stream's `retention_age`.
    pub(crate) fn erase_if_due(&mut self, first_needed: Sequence, retention_age: Duration) -> io::Result<()> {
        if self.erased_at.is_some_and(|at| at.elapsed() < retention_age / ERASURES_PER_RETENTION_AGE) {
            return Ok(());
        }
        self.erased_at = Some(Instant::now());
        self.while_closed(first_needed, |options, directory| {
            // Opening the journal with a retention age of zero deletes all that `keep_from` doesn't protect.
            let mut journal =
                options.retention(Retention::Age(Duration::ZERO)).open(directory).map_err(to_io_error)?;
            journal.apply_retention().and_then(|_| journal.close()).map_err(to_io_error)
        })
    }

    /// Removes a damaged spare. Returns its path, or `None` if there is no such file. The log must be
    /// suspended, and keeps its records from `first_needed` on.
    ///
    /// This can't be left to the next opening. Without knowing the log's `end`, an opening would have to
    /// assume that the damaged file had acknowledged records.
    pub(crate) fn remove_damaged_spare(&mut self, first_needed: Sequence) -> io::Result<Option<PathBuf>> {
        let end = self.end().ok_or_else(closed)?;
        let Some(spare) = find_damaged_spare(&self.directory, end) else { return Ok(None) };
        let remove = |_, _: &Path| {
            std::fs::remove_file(&spare)?;
            disruptor_engine::files::sync_parent(&spare)
        };
        self.while_closed(first_needed, remove)?;
        if self.end() != Some(end) {
            // The reopened log has another end, so more damage has appeared meanwhile. Close the log, so that
            // no record is appended after the lost ones.
            self.close();
            return Err(closed());
        }
        Ok(Some(spare))
    }

    /// Closes the journal, lets `change` work on its files, and opens the journal again as suspended.
    /// `change` gets options with which retention keeps the records since `first_needed`.
    fn while_closed(
        &mut self,
        first_needed: Sequence,
        change: impl FnOnce(Options, &Path) -> io::Result<()>,
    ) -> io::Result<()> {
        self.suspend()?;
        drop(self.files.take().ok_or_else(closed)?);
        let options = self.options.clone().keep_from(first_needed);
        let changed = change(options.clone(), &self.directory);
        // Open the journal again even if the change has failed, so that the log stays usable.
        let journal = options.open_suspended(&self.directory).map_err(to_io_error)?;
        self.files = Some(Files::suspended_without_lock(journal));
        changed
    }

    /// Frees the log's thread, buffers and open files, until the next write.
    pub(crate) fn suspend(&mut self) -> io::Result<()> {
        match self.files.take() {
            Some(Files::Open(journal, _)) => {
                let journal = journal.suspend().map_err(to_io_error)?;
                self.files = Some(Files::suspended_without_lock(journal));
                self.buffer = Vec::new();
            }
            suspended_or_closed => self.files = suspended_or_closed,
        }
        Ok(())
    }

    /// Returns the sequence after the last written chunk, or `None` if the log is closed.
    pub(crate) fn end(&self) -> Option<Sequence> {
        match self.files.as_ref()? {
            Files::Open(journal, _) => Some(journal.next_sequence()),
            Files::Suspended(journal) => Some(journal.next_sequence()),
        }
    }

    pub(crate) fn close(&mut self) {
        self.files = None;
    }
}

pub(crate) fn closed() -> io::Error {
    io::Error::other("the Raft log is closed, or its disk has failed")
}
