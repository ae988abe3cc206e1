//! An immutable index file for consecutive events of one segment. `docs/reference/formats.md`
//! specifies the format.
//!
//! Files aren't synced. A power failure can therefore damage a file, and the checksums detect the damage.
//!
//! A file has a head, and then records: first its entries, then its blocks. The records are stored in pages,
//! each with a checksum.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use disruptor_runtime::Sequence;

use crate::fields::Fields;

const MAGIC: [u8; 8] = *b"DPINDEX1";

/// A file is written under this name, and then renamed.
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
    /// The event's sequence minus the file's first sequence.
    pub(super) relative_sequence: u32,
    /// The event's offset in its segment. `length` and `checksum` are those of the event, too.
    pub(super) offset: u32,
    pub(super) length: u32,
    pub(super) checksum: u32,
}

impl Entry {
    pub(super) fn order(&self) -> u64 {
        u64::from(self.hash) << 32 | u64::from(self.relative_sequence)
    }

    fn from_record([hash, relative_sequence, offset, length, checksum]: Record) -> Self {
        Self { hash, relative_sequence, offset, length, checksum }
    }

    fn to_record(self) -> Record {
        [self.hash, self.relative_sequence, self.offset, self.length, self.checksum]
    }
}

/// Consecutive events, for searches by time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// The sequence of the block's first event minus the file's first sequence.
    pub(super) relative_sequence: u32,
    /// The offset of that event's frame.
    pub(super) frame_offset: u32,
    /// The latest time of any event from the start of the file to the end of this block. This value never
    /// decreases from block to block, even if the times of the events do.
    pub(super) max_time: u64,
}

impl Block {
    fn from_record([relative_sequence, frame_offset, low, high, _]: Record) -> Self {
        Self { relative_sequence, frame_offset, max_time: u64::from(high) << 32 | u64::from(low) }
    }

    fn to_record(self) -> Record {
        [self.relative_sequence, self.frame_offset, self.max_time as u32, (self.max_time >> 32) as u32, 0]
    }
}

/// The head of an index file, which has the entries first, and then the blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexFile {
    pub(super) first: Sequence,
    pub(super) end: Sequence,
    pub(super) segment: u64,
    pub(super) max_time: u64,
    /// The offset and the checksum of the frame with the file's last event. A journal only grows at its end,
    /// so if the journal has this frame, it also has all the other events of the file.
    pub(super) last_frame: u32,
    pub(super) frame_checksum: u32,
    pub(super) entry_count: u32,
    pub(super) block_count: u32,
}

/// The next entry of a file that is being merged.
#[derive(Clone, Copy)]
struct Cursor {
    entry: Entry,
    /// The index of the file's reader.
    source: usize,
    /// The entry's index in its file.
    index: u32,
}

impl Cursor {
    /// Returns a cursor at the entry `index` of `readers[source]`, or `None` if that file has no more
    /// entries. `first` is the first sequence of the merged file.
    fn read(
        readers: &mut [IndexReader],
        source: usize,
        index: u32,
        first: Sequence,
    ) -> io::Result<Option<Self>> {
        let reader = &mut readers[source];
        if index >= reader.index_file.entry_count {
            return Ok(None);
        }
        let mut entry = reader.entry(index)?;
        let earlier_events = (reader.index_file.first - first) as u32;
        // The sequence was relative to the start of its own file. Make it relative to `first`.
        entry.relative_sequence += earlier_events;
        Ok(Some(Self { entry, source, index }))
    }
}

impl IndexFile {
    pub(super) fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{:020}-{:020}.run", self.first, self.end))
    }

    /// Returns the sequence after a file's last event, from a file name of the form `FIRST-END.run`.
    pub(super) fn end_of(path: &Path) -> Option<Sequence> {
        path.file_name()?.to_str()?.strip_suffix(".run")?.split_once('-')?.1.parse().ok()
    }

    pub(super) fn record_count(&self) -> u32 {
        self.entry_count.saturating_add(self.block_count)
    }

    /// Encodes the head: the magic, the 64-bit fields, the 32-bit fields, and a checksum of all these.
    fn to_bytes(self) -> Vec<u8> {
        let long = [self.first as u64, self.end as u64, self.segment, self.max_time].map(u64::to_le_bytes);
        let short =
            [self.last_frame, self.frame_checksum, self.entry_count, self.block_count].map(u32::to_le_bytes);
        let mut bytes = [&MAGIC, long.as_flattened(), short.as_flattened()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Reads the head of a file. Returns `None` if the file isn't intact, or has another version.
    pub(super) fn read_head(path: &Path) -> io::Result<Option<Self>> {
        let mut bytes = [0; HEAD_BYTES];
        match File::open(path)?.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        Ok(Self::from_bytes(bytes))
    }

    /// Decodes a head. Returns `None` if its magic or its checksum is wrong.
    fn from_bytes(bytes: [u8; HEAD_BYTES]) -> Option<Self> {
        let mut fields = Fields(&bytes[MAGIC.len()..]);
        let index_file = Self {
            first: fields.i64()?,
            end: fields.i64()?,
            segment: fields.u64()?,
            max_time: fields.u64()?,
            last_frame: fields.u32()?,
            frame_checksum: fields.u32()?,
            entry_count: fields.u32()?,
            block_count: fields.u32()?,
        };
        // Encoding the head again checks its magic and its checksum.
        (index_file.to_bytes() == bytes).then_some(index_file)
    }

    /// Returns the checksum of a page. It also covers the head and the page's number, so that a page of
    /// another file or from another offset is rejected.
    fn page_checksum(head: &[u8], page: u32, records: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let head_checksum = u32::from_le_bytes(*head.last_chunk().expect("a head ends with its checksum"));
        let seed = head_checksum ^ page;
        crc32c::crc32c_append(seed, records).to_le_bytes()
    }

    /// Writes the file. `add_records` must supply exactly the entries and blocks that the head announces.
    pub(super) fn write(
        &self,
        directory: &Path,
        add_records: &mut dyn FnMut(&mut IndexWriter) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Err(error) = fs::create_dir(directory)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }
        let unfinished = directory.join(UNFINISHED);
        let file = BufWriter::with_capacity(64 << 10, File::create(&unfinished)?);
        let mut writer = IndexWriter { file, head: self.to_bytes(), page_bytes: Vec::new(), page_number: 0 };
        let mut write_and_rename = || {
            writer.file.write_all(&writer.head)?;
            add_records(&mut writer)?;
            writer.end_page()?;
            writer.file.flush()?;
            fs::rename(&unfinished, self.path(directory))
        };
        // The disk may be full, and the journal needs the space.
        write_and_rename().inspect_err(|_| _ = fs::remove_file(&unfinished))
    }

    /// Writes one file that replaces consecutive files of a segment. This holds one page of each file in
    /// memory.
    pub(super) fn merge(files: &[Self], directory: &Path) -> io::Result<Self> {
        // The merged file ends where the last file does, so it takes its end and its last frame from that
        // file.
        let merged = Self {
            first: files[0].first,
            max_time: files.iter().map(|index_file| index_file.max_time).max().unwrap_or(0),
            entry_count: files.iter().map(|index_file| index_file.entry_count).sum(),
            block_count: files.iter().map(|index_file| index_file.block_count).sum(),
            ..files[files.len() - 1]
        };
        let mut readers =
            files.iter().map(|index_file| index_file.open(directory)).collect::<io::Result<Vec<_>>>()?;
        merged.write(directory, &mut |writer| {
            merge_entries(&mut readers, merged.first, writer)?;
            join_blocks(&mut readers, merged.first, writer)
        })?;
        Ok(merged)
    }

    pub(super) fn open(&self, directory: &Path) -> io::Result<IndexReader> {
        let path = self.path(directory);
        let file = File::open(&path)?;
        let head = self.to_bytes();
        Ok(IndexReader { index_file: *self, head, path, file, cached_page: None, page_bytes: Vec::new() })
    }
}

/// Writes the entries of all files in their sort order, with sequences relative to `first`.
fn merge_entries(readers: &mut [IndexReader], first: Sequence, writer: &mut IndexWriter) -> io::Result<()> {
    let mut cursors = Vec::new();
    for source in 0..readers.len() {
        cursors.extend(Cursor::read(readers, source, 0, first)?);
    }
    while let Some(least) = (0..cursors.len()).min_by_key(|index| cursors[*index].entry.order()) {
        let cursor = cursors[least];
        writer.add_entry(cursor.entry)?;
        if let Some(next) = Cursor::read(readers, cursor.source, cursor.index + 1, first)? {
            cursors[least] = next;
        } else {
            cursors.swap_remove(least);
        }
    }
    Ok(())
}

/// `first` is the first sequence of the merged file.
fn join_blocks(readers: &mut [IndexReader], first: Sequence, writer: &mut IndexWriter) -> io::Result<()> {
    let mut max_time = 0;
    for reader in readers {
        let earlier_events = (reader.index_file.first - first) as u32;
        for index in 0..reader.index_file.block_count {
            let block = reader.block(index)?;
            // Both fields count from the start of a file, so they must include the earlier files too.
            max_time = block.max_time.max(max_time);
            let relative_sequence = block.relative_sequence + earlier_events;
            writer.add_block(Block { relative_sequence, max_time, ..block })?;
        }
    }
    Ok(())
}

/// Appends the records of a new file.
pub(super) struct IndexWriter {
    file: BufWriter<File>,
    head: Vec<u8>,
    page_bytes: Vec<u8>,
    page_number: u32,
}

impl IndexWriter {
    pub(super) fn add_entry(&mut self, entry: Entry) -> io::Result<()> {
        self.add(entry.to_record())
    }

    pub(super) fn add_block(&mut self, block: Block) -> io::Result<()> {
        self.add(block.to_record())
    }

    fn add(&mut self, record: Record) -> io::Result<()> {
        if self.page_bytes.len() == PAGE_RECORDS as usize * RECORD_BYTES {
            self.end_page()?;
        }
        self.page_bytes.extend_from_slice(record.map(u32::to_le_bytes).as_flattened());
        Ok(())
    }

    /// Writes the collected records as a page, followed by its checksum, and begins the next page.
    fn end_page(&mut self) -> io::Result<()> {
        self.file.write_all(&self.page_bytes)?;
        self.file.write_all(&IndexFile::page_checksum(&self.head, self.page_number, &self.page_bytes))?;
        self.page_bytes.clear();
        self.page_number += 1;
        Ok(())
    }
}

/// Reads the records of a file, and caches the last page.
pub(super) struct IndexReader {
    index_file: IndexFile,
    head: Vec<u8>,
    path: PathBuf,
    file: File,
    cached_page: Option<u32>,
    page_bytes: Vec<u8>,
}

impl IndexReader {
    /// Returns the record with this index. If its page can't be read, this removes the file, so that
    /// the index rebuilds the file from the journal.
    #[inline]
    fn record(&mut self, index: u32) -> io::Result<Record> {
        let page = index / PAGE_RECORDS;
        if self.cached_page != Some(page)
            && let Err(error) = self.load_page(page)
        {
            let _ = fs::remove_file(&self.path);
            return Err(error);
        }
        let offset_in_page = (index % PAGE_RECORDS) as usize * RECORD_BYTES;
        let (fields, _) = self.page_bytes[offset_in_page..].as_chunks::<{ size_of::<u32>() }>();
        Ok(std::array::from_fn(|field| u32::from_le_bytes(fields[field])))
    }

    /// Reads a page into the cache, and verifies its checksum. After a failure, no page counts as cached.
    fn load_page(&mut self, page: u32) -> io::Result<()> {
        self.cached_page = None;
        let remaining_records = self.index_file.record_count() - page * PAGE_RECORDS;
        let length = remaining_records.min(PAGE_RECORDS) as usize * RECORD_BYTES;
        self.page_bytes.resize(length + CHECKSUM_BYTES, 0);
        let page_offset = HEAD_BYTES as u64 + u64::from(page) * PAGE_BYTES;
        self.file.read_exact_at(&mut self.page_bytes, page_offset)?;
        let (records, checksum) = self.page_bytes.split_at(length);
        if checksum != IndexFile::page_checksum(&self.head, page, records) {
            return Err(io::Error::new(ErrorKind::InvalidData, "its checksum is wrong"));
        }
        self.cached_page = Some(page);
        Ok(())
    }

    pub(super) fn entry(&mut self, index: u32) -> io::Result<Entry> {
        self.record(index).map(Entry::from_record)
    }

    fn block(&mut self, index: u32) -> io::Result<Block> {
        // The records of the blocks follow those of the entries.
        self.record(self.index_file.entry_count + index).map(Block::from_record)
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

    /// Returns the number of entries that sort before this hash and sequence. This is a binary search.
    pub(super) fn count_entries_before(&mut self, hash: u32, relative_sequence: u32) -> io::Result<u32> {
        self.search(0, self.index_file.entry_count, &|record| {
            let entry = Entry::from_record(record);
            (entry.hash, entry.relative_sequence) >= (hash, relative_sequence)
        })
    }

    /// Returns the first block with an event at or after this time. The file must have such an event.
    pub(super) fn block_at(&mut self, time: u64) -> io::Result<Block> {
        let is_reached = |record| Block::from_record(record).max_time >= time;
        let first_block = self.index_file.entry_count;
        let last_block = self.index_file.record_count() - 1;
        // `search` excludes its upper bound, and returns that bound if nothing matches. So the result is the
        // last block if no earlier block reaches the time.
        let index = self.search(first_block, last_block, &is_reached)?;
        self.record(index).map(Block::from_record)
    }
}
