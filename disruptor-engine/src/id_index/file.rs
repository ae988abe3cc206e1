//! An immutable file with the ids of consecutive events, sorted by hash. `docs/reference/formats.md`
//! specifies the format.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use disruptor_runtime::Sequence;

use super::filter::Filter;
use crate::fields::Fields;

const MAGIC: [u8; 8] = *b"DPIDLST1";
const HEAD_BYTES: usize = MAGIC.len() + size_of::<u32>();
const RECORD_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const PAGE_RECORDS: usize = 256;

/// A journal's sync waits for everything that the disk is writing, so a large file is synced in steps.
const PAGES_PER_SYNC: usize = 512;

/// The first of consecutive events that have an id, or an idempotency key, with this hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    pub(super) hash: u64,
    pub(super) sequence: Sequence,
}

impl Record {
    fn encode(self, into: &mut Vec<u8>) {
        into.extend(self.hash.to_le_bytes());
        into.extend(self.sequence.to_le_bytes());
    }

    fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self { hash: fields.u64()?, sequence: fields.i64()? })
    }
}

#[derive(Debug, Default)]
pub(super) struct IdFile {
    pub(super) path: PathBuf,
    pub(super) events: Range<Sequence>,
    pub(super) record_count: usize,
    /// In nanoseconds since 1970. All the events were published before this time.
    pub(super) time: u64,
    /// The record with the highest sequence, if there are any records.
    pub(super) newest: Record,
    /// The first hash of each page.
    page_starts: Vec<u64>,
    is_damaged: AtomicBool,
}

/// Returns the offset after this many records, and after the checksums of their pages.
fn offset_after(records: usize) -> u64 {
    (HEAD_BYTES + records * RECORD_BYTES + records.div_ceil(PAGE_RECORDS) * CHECKSUM_BYTES) as u64
}

#[derive(PartialEq)]
pub(super) enum Durability {
    Synced,
    Unsynced,
}

impl IdFile {
    /// Describes a file that isn't written yet.
    pub(super) fn new(directory: &Path, events: Range<Sequence>, record_count: usize, time: u64) -> Self {
        let path = directory.join(format!("{:020}-{:020}.ids", events.start, events.end));
        Self { path, events, record_count, time, ..Self::default() }
    }

    /// Returns the events that a file covers, according to its name.
    pub(super) fn events_of(path: &Path) -> Option<Range<Sequence>> {
        let (first, end) = path.file_name()?.to_str()?.strip_suffix(".ids")?.split_once('-')?;
        Some(first.parse().ok()?..end.parse().ok()?)
    }

    /// The checksum also covers the place of the bytes, so that those of another file or page are rejected.
    fn checksum(&self, offset: u64, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let place = [self.events.start as u64, self.events.end as u64, offset].map(u64::to_le_bytes);
        crc32c::crc32c_append(crc32c::crc32c(place.as_flattened()), bytes).to_le_bytes()
    }

    /// Returns the bytes without their checksum, if it is right.
    fn verify<'a>(&self, offset: u64, bytes: &'a [u8]) -> Option<Fields<'a>> {
        let (content, checksum) = bytes.split_last_chunk()?;
        (*checksum == self.checksum(offset, content)).then_some(Fields(content))
    }

    /// Writes the file, and fills `filter`. `next_record` must give `record_count` records, in order.
    pub(super) fn write(
        &mut self,
        filter: &mut Filter,
        durability: Durability,
        mut next_record: impl FnMut() -> io::Result<Record>,
    ) -> io::Result<()> {
        let (path, unfinished) = (self.path.clone(), self.path.with_extension("unfinished"));
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&unfinished)?;
        let mut file = BufWriter::with_capacity(64 << 10, file);
        let finish_step = |file: &mut BufWriter<File>| {
            file.flush()?;
            if durability == Durability::Synced { file.get_ref().sync_data() } else { Ok(()) }
        };
        let mut write_and_rename = || {
            file.write_all(&[&MAGIC[..], &(self.record_count as u32).to_le_bytes()].concat())?;
            let mut bytes = Vec::new();
            for first in (0..self.record_count).step_by(PAGE_RECORDS) {
                for index in first..self.record_count.min(first + PAGE_RECORDS) {
                    let record = next_record()?;
                    if index == first {
                        self.page_starts.push(record.hash);
                    }
                    if record.sequence >= self.newest.sequence {
                        self.newest = record;
                    }
                    filter.insert(record.hash);
                    record.encode(&mut bytes);
                }
                bytes.extend(self.checksum(offset_after(first), &bytes));
                file.write_all(&bytes)?;
                bytes.clear();
                if self.page_starts.len().is_multiple_of(PAGES_PER_SYNC) {
                    finish_step(&mut file)?;
                }
            }
            bytes.extend(self.time.to_le_bytes());
            self.newest.encode(&mut bytes);
            bytes.extend(self.page_starts.iter().flat_map(|hash| hash.to_le_bytes()));
            filter.encode(&mut bytes);
            file.write_all(&bytes)?;
            file.write_all(&self.checksum(offset_after(self.record_count), &bytes))?;
            finish_step(&mut file)?;
            fs::rename(&unfinished, &path)
        };
        // The disk may be full, and the journal needs the space.
        write_and_rename().inspect_err(|_| _ = fs::remove_file(&unfinished))
    }

    /// Reads all of a file but its records. Returns `None` if it is damaged or unreadable.
    pub(super) fn load(directory: &Path, events: Range<Sequence>) -> Option<(Self, Filter)> {
        let mut this = Self::new(directory, events, 0, 0);
        let (mut file, mut head, mut bytes) = (File::open(&this.path).ok()?, [0; HEAD_BYTES], Vec::new());
        file.read_exact(&mut head).ok()?;
        this.record_count = Fields(head.strip_prefix(&MAGIC)?).u32()? as usize;
        let offset = file.seek(SeekFrom::Start(offset_after(this.record_count))).ok()?;
        file.read_to_end(&mut bytes).ok()?;
        let mut fields = this.verify(offset, &bytes)?;
        this.time = fields.u64()?;
        this.newest = Record::decode(&mut fields)?;
        let pages = this.record_count.div_ceil(PAGE_RECORDS);
        this.page_starts = (0..pages).map(|_| fields.u64()).collect::<Option<_>>()?;
        Some((this, Filter::decode(fields.0)?))
    }

    pub(super) fn held_bytes(&self) -> usize {
        size_of_val(&self.page_starts[..])
    }

    /// Returns an upper bound for the size of the file. A filter has at most 8 bytes for each record.
    pub(super) fn disk_bytes(&self) -> usize {
        offset_after(self.record_count) as usize + self.held_bytes() + 8 * self.record_count
    }

    /// Whether a read has found the file missing or damaged.
    pub(super) fn is_damaged(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.is_damaged.load(Ordering::Relaxed)
    }

    fn record_damage(&self, error: io::Error) -> io::Error {
        // Relaxed: see `is_damaged`.
        self.is_damaged.store(true, Ordering::Relaxed);
        error
    }

    /// Returns a reader of the records that have this hash or a higher one.
    pub(super) fn read_from(&self, hash: u64) -> io::Result<Reader<'_>> {
        let file = File::open(&self.path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.record_damage(error),
            // For example, the process may have too many open files.
            _ => error,
        })?;
        // The hash may also be at the end of the page before the first one that starts with it.
        let page = self.page_starts.partition_point(|start| *start < hash).saturating_sub(1);
        let mut reader = Reader { source: self, file, next_index: page * PAGE_RECORDS, page: Vec::new() };
        while reader.peek()?.is_some_and(|record| record.hash < hash) {
            reader.advance();
        }
        Ok(reader)
    }
}

pub(super) struct Reader<'a> {
    source: &'a IdFile,
    file: File,
    /// The index of the first record of the next page.
    next_index: usize,
    /// The unread records of the current page, in reverse order.
    page: Vec<Record>,
}

impl Reader<'_> {
    #[inline]
    pub(super) fn peek(&mut self) -> io::Result<Option<Record>> {
        if self.page.is_empty() && self.next_index < self.source.record_count {
            self.read_page().map_err(|error| self.source.record_damage(error))?;
        }
        Ok(self.page.last().copied())
    }

    /// Moves past the record that `peek` has returned.
    #[inline]
    pub(super) fn advance(&mut self) {
        self.page.pop();
    }

    fn read_page(&mut self) -> io::Result<()> {
        let end = self.source.record_count.min(self.next_index + PAGE_RECORDS);
        let offset = offset_after(self.next_index);
        let mut bytes = vec![0; (offset_after(end) - offset) as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        let damaged = || io::Error::new(ErrorKind::InvalidData, "its checksum is wrong");
        let mut fields = self.source.verify(offset, &bytes).ok_or_else(damaged)?;
        self.page.extend(std::iter::from_fn(|| Record::decode(&mut fields)));
        self.page.reverse();
        self.next_index = end;
        Ok(())
    }
}
