//! A run: an immutable index file for consecutive events of one segment. `docs/reference/formats.md`
//! specifies the format.
//!
//! Runs aren't synced. A power failure can therefore damage a run, and the checksums detect the damage.
//!
//! A run has a *head*, and then *records*: first its entries, then its blocks. The records are stored in
//! *pages*, each with a checksum. A *frame* is a batch of events in the journal's segment, with one checksum.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

const MAGIC: [u8; 8] = *b"DPINDEX1";

/// A run is written under this name, and then renamed.
const UNFINISHED: &str = "unfinished";

const RECORD_BYTES: usize = 20;
const CHECKSUM_BYTES: usize = 4;
const PAGE_RECORDS: u32 = 100;
const PAGE_BYTES: u64 = PAGE_RECORDS as u64 * RECORD_BYTES as u64 + CHECKSUM_BYTES as u64;
const HEAD_BYTES: usize = 60;

/// The five numbers of an [`Entry`] or a [`Block`].
type Record = [u32; 5];

/// An event with a key. Entries sort by the key's hash, and then by sequence.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub(super) hash: u32,
    /// The event's sequence minus the run's first sequence.
    pub(super) number: u32,
    /// The event's offset in its segment. `length` and `checksum` are those of the event, too.
    pub(super) offset: u32,
    pub(super) length: u32,
    pub(super) checksum: u32,
}

impl Entry {
    /// Returns the sort key.
    pub(super) fn order(&self) -> u64 {
        u64::from(self.hash) << 32 | u64::from(self.number)
    }

    fn from_record([hash, number, offset, length, checksum]: Record) -> Self {
        Self { hash, number, offset, length, checksum }
    }

    fn to_record(self) -> Record {
        [self.hash, self.number, self.offset, self.length, self.checksum]
    }
}

/// Consecutive events, for searches by time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// The sequence of the block's first event minus the run's first sequence.
    pub(super) number: u32,
    /// The offset of that event's frame.
    pub(super) frame: u32,
    /// The latest time of any event from the start of the run to the end of this block. This value never
    /// decreases from block to block, even if the times of the events do.
    pub(super) max_time: u64,
}

impl Block {
    fn from_record([number, frame, low, high, _]: Record) -> Self {
        Self { number, frame, max_time: u64::from(high) << 32 | u64::from(low) }
    }

    fn to_record(self) -> Record {
        [self.number, self.frame, self.max_time as u32, (self.max_time >> 32) as u32, 0]
    }
}

/// The head of a run. The file has the entries first, and then the blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) first: Sequence,
    pub(super) end: Sequence,
    pub(super) segment: u64,
    pub(super) max_time: u64,
    /// The offset and the checksum of the frame with the run's last event. A journal only grows at its end,
    /// so if the journal has this frame, it also has all the other events of the run.
    pub(super) last_frame: u32,
    pub(super) frame_checksum: u32,
    pub(super) entries: u32,
    pub(super) blocks: u32,
}

/// The next entry of a run that is being merged.
#[derive(Clone, Copy)]
struct Cursor {
    entry: Entry,
    run: usize,
    /// The entry's index in its run.
    index: u32,
}

impl Cursor {
    /// Returns a cursor at the entry `index` of the run `run`, or `None` if that run has no more entries. The
    /// entry's number counts from the sequence `first`.
    fn read(readers: &mut [RunReader], run: usize, index: u32, first: Sequence) -> io::Result<Option<Self>> {
        let reader = &mut readers[run];
        if index >= reader.run.entries {
            return Ok(None);
        }
        // The stored number counts from the start of its own run. Add the events of the runs before that one.
        let mut entry = reader.entry(index)?;
        let earlier_events = (reader.run.first - first) as u32;
        entry.number += earlier_events;
        Ok(Some(Self { entry, run, index }))
    }
}

fn damaged() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "its checksum is wrong")
}

impl Run {
    pub(super) fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{:020}-{:020}.run", self.first, self.end))
    }

    /// Returns the sequence after a run's last event, from a file name of the form `FIRST-END.run`.
    pub(super) fn end_of(path: &Path) -> Option<Sequence> {
        path.file_name()?.to_str()?.strip_suffix(".run")?.split_once('-')?.1.parse().ok()
    }

    pub(super) fn records(&self) -> u32 {
        self.entries.saturating_add(self.blocks)
    }

    /// Encodes the head: the magic, the 64-bit fields, the 32-bit fields, and a checksum of all these.
    fn to_bytes(self) -> Vec<u8> {
        let long = [self.first as u64, self.end as u64, self.segment, self.max_time].map(u64::to_le_bytes);
        let short = [self.last_frame, self.frame_checksum, self.entries, self.blocks].map(u32::to_le_bytes);
        let mut bytes = [&MAGIC, long.as_flattened(), short.as_flattened()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Reads the head of a file. Returns `None` if the file isn't an intact run of this version.
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        let mut bytes = [0; HEAD_BYTES];
        match File::open(path)?.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        Ok(Self::from_bytes(bytes))
    }

    /// Decodes a head. Returns `None` if its magic or its checksum is wrong.
    fn from_bytes(bytes: [u8; HEAD_BYTES]) -> Option<Self> {
        let u64_at = |offset: usize| u64::from_le_bytes(bytes[offset..].as_chunks().0[0]);
        let u32_at = |offset: usize| u32::from_le_bytes(bytes[offset..].as_chunks().0[0]);
        // The fields follow the 8 bytes of the magic.
        let run = Self {
            first: u64_at(8) as Sequence,
            end: u64_at(16) as Sequence,
            segment: u64_at(24),
            max_time: u64_at(32),
            last_frame: u32_at(40),
            frame_checksum: u32_at(44),
            entries: u32_at(48),
            blocks: u32_at(52),
        };
        // Encoding the head again checks its magic and its checksum.
        (run.to_bytes() == bytes).then_some(run)
    }

    /// Returns the checksum of a page. It also covers the head and the page's number, so that a page of
    /// another file or from another offset is rejected.
    fn page_checksum(head: &[u8], page: u32, records: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let salt = u32::from_le_bytes(*head.last_chunk().expect("a head ends with its checksum"));
        crc32c::crc32c_append(salt ^ page, records).to_le_bytes()
    }

    /// Writes the file. `add` must supply exactly the entries and blocks that the head announces.
    pub(super) fn write(
        &self,
        directory: &Path,
        add: &mut dyn FnMut(&mut RunWriter) -> io::Result<()>,
    ) -> io::Result<()> {
        match fs::create_dir(directory) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let unfinished = directory.join(UNFINISHED);
        let file = BufWriter::with_capacity(64 << 10, File::create(&unfinished)?);
        let mut writer = RunWriter { file, head: self.to_bytes(), page: Vec::new(), pages: 0 };
        let mut write = || {
            writer.file.write_all(&writer.head)?;
            add(&mut writer)?;
            writer.end_page()?;
            writer.file.flush()?;
            fs::rename(&unfinished, self.path(directory))
        };
        // Remove the file after a failure, because the disk may be full, and the journal needs the space.
        write().inspect_err(|_| _ = fs::remove_file(&unfinished))
    }

    /// Writes one run that replaces consecutive runs of a segment. This holds one page of each run in memory.
    pub(super) fn merge(runs: &[Self], directory: &Path) -> io::Result<Self> {
        // The merged run ends where the last run does, so it takes its end and its last frame from that run.
        let merged = Self {
            first: runs[0].first,
            max_time: runs.iter().map(|run| run.max_time).max().unwrap_or(0),
            entries: runs.iter().map(|run| run.entries).sum(),
            blocks: runs.iter().map(|run| run.blocks).sum(),
            ..runs[runs.len() - 1]
        };
        let mut readers = runs.iter().map(|run| run.open(directory)).collect::<io::Result<Vec<_>>>()?;
        merged.write(directory, &mut |writer| {
            merge_entries(&mut readers, merged.first, writer)?;
            join_blocks(&mut readers, merged.first, writer)
        })?;
        Ok(merged)
    }

    pub(super) fn open(&self, directory: &Path) -> io::Result<RunReader> {
        let path = self.path(directory);
        let file = File::open(&path)?;
        Ok(RunReader { run: *self, head: self.to_bytes(), path, file, page: None, bytes: Vec::new() })
    }
}

/// Writes the entries of all runs in their sort order, and numbers their events from the sequence `first`.
fn merge_entries(readers: &mut [RunReader], first: Sequence, writer: &mut RunWriter) -> io::Result<()> {
    // There is one cursor for each run that has entries left.
    let mut cursors = Vec::new();
    for run in 0..readers.len() {
        cursors.extend(Cursor::read(readers, run, 0, first)?);
    }
    while let Some(least) = index_of_least(&cursors) {
        let cursor = cursors[least];
        writer.add_entry(cursor.entry)?;
        if let Some(next) = Cursor::read(readers, cursor.run, cursor.index + 1, first)? {
            cursors[least] = next;
        } else {
            cursors.swap_remove(least);
        }
    }
    Ok(())
}

/// Returns the index of the cursor whose entry sorts first, or `None` if there are no cursors.
fn index_of_least(cursors: &[Cursor]) -> Option<usize> {
    (0..cursors.len()).min_by_key(|index| cursors[*index].entry.order())
}

/// Writes the blocks of one run after the other, and numbers their events from the sequence `first`. Each
/// block's `max_time` then also covers the earlier runs.
fn join_blocks(readers: &mut [RunReader], first: Sequence, writer: &mut RunWriter) -> io::Result<()> {
    let mut max_time = 0;
    for reader in readers {
        let earlier_events = (reader.run.first - first) as u32;
        for index in 0..reader.run.blocks {
            let block = reader.block(index)?;
            max_time = block.max_time.max(max_time);
            writer.add_block(Block { number: block.number + earlier_events, max_time, ..block })?;
        }
    }
    Ok(())
}

/// Appends the records of a new run.
pub(super) struct RunWriter {
    file: BufWriter<File>,
    head: Vec<u8>,
    page: Vec<u8>,
    pages: u32,
}

impl RunWriter {
    pub(super) fn add_entry(&mut self, entry: Entry) -> io::Result<()> {
        self.add(entry.to_record())
    }

    pub(super) fn add_block(&mut self, block: Block) -> io::Result<()> {
        self.add(block.to_record())
    }

    fn add(&mut self, record: Record) -> io::Result<()> {
        if self.page.len() == PAGE_RECORDS as usize * RECORD_BYTES {
            self.end_page()?;
        }
        self.page.extend_from_slice(record.map(u32::to_le_bytes).as_flattened());
        Ok(())
    }

    /// Writes the collected records as a page, followed by its checksum, and begins the next page.
    fn end_page(&mut self) -> io::Result<()> {
        self.file.write_all(&self.page)?;
        self.file.write_all(&Run::page_checksum(&self.head, self.pages, &self.page))?;
        self.page.clear();
        self.pages += 1;
        Ok(())
    }
}

/// Reads the records of a run, and caches the last page.
pub(super) struct RunReader {
    run: Run,
    head: Vec<u8>,
    path: PathBuf,
    file: File,
    page: Option<u32>,
    bytes: Vec<u8>,
}

impl RunReader {
    /// Returns the record with this index. If its page can't be read, this removes the run's file, so that
    /// the index rebuilds the run from the journal.
    #[inline]
    fn record(&mut self, index: u32) -> io::Result<Record> {
        let page = index / PAGE_RECORDS;
        if self.page != Some(page) {
            self.load(page).inspect_err(|_| _ = fs::remove_file(&self.path))?;
        }
        let offset_in_page = (index % PAGE_RECORDS) as usize * RECORD_BYTES;
        let (fields, _) = self.bytes[offset_in_page..].as_chunks::<4>();
        Ok(std::array::from_fn(|field| u32::from_le_bytes(fields[field])))
    }

    /// Reads a page into `self.bytes`, and verifies its checksum. After a failure, no page counts as cached.
    fn load(&mut self, page: u32) -> io::Result<()> {
        self.page = None;
        // The last page may have fewer than `PAGE_RECORDS` records.
        let length = (self.run.records() - page * PAGE_RECORDS).min(PAGE_RECORDS) as usize * RECORD_BYTES;
        self.bytes.resize(length + CHECKSUM_BYTES, 0);
        self.file.read_exact_at(&mut self.bytes, HEAD_BYTES as u64 + u64::from(page) * PAGE_BYTES)?;
        let (records, checksum) = self.bytes.split_at(length);
        if checksum != Run::page_checksum(&self.head, page, records) {
            return Err(damaged());
        }
        self.page = Some(page);
        Ok(())
    }

    pub(super) fn entry(&mut self, index: u32) -> io::Result<Entry> {
        self.record(index).map(Entry::from_record)
    }

    fn block(&mut self, index: u32) -> io::Result<Block> {
        // The records of the blocks follow those of the entries.
        self.record(self.run.entries + index).map(Block::from_record)
    }

    /// Returns the first index in `low..high` whose record satisfies `is_reached`, or else `high`. This is a
    /// binary search, so all records after that one must satisfy `is_reached` too.
    fn search(
        &mut self,
        mut low: u32,
        mut high: u32,
        is_reached: &dyn Fn(Record) -> bool,
    ) -> io::Result<u32> {
        while low < high {
            let middle = low + (high - low) / 2;
            if is_reached(self.record(middle)?) { high = middle } else { low = middle + 1 }
        }
        Ok(low)
    }

    /// Returns the number of entries that sort before this hash and number.
    pub(super) fn entries_before(&mut self, hash: u32, number: u32) -> io::Result<u32> {
        self.search(0, self.run.entries, &|record| {
            let entry = Entry::from_record(record);
            (entry.hash, entry.number) >= (hash, number)
        })
    }

    /// Returns the first block with an event at or after this time. The run must have such an event.
    pub(super) fn block_at(&mut self, time: u64) -> io::Result<Block> {
        let is_reached = |record| Block::from_record(record).max_time >= time;
        // The records of the blocks follow those of the entries.
        let first_block = self.run.entries;
        let last_block = self.run.records() - 1;
        // The search leaves out the last block, and returns it if no earlier block reaches the time.
        let index = self.search(first_block, last_block, &is_reached)?;
        self.record(index).map(Block::from_record)
    }
}
