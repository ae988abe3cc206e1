//! The floor's log, which takes one write and one sync for each batch.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

/// Direct I/O needs addresses, offsets and lengths that are multiples of this.
const BLOCK_BYTES: usize = 4096;

/// The log starts again at the front when it reaches this size. Nothing ever reads it.
const LOG_BYTES: usize = 32 << 20;

pub(super) struct Log {
    file: File,
    offset: usize,
    memory: Vec<u8>,
}

impl Log {
    /// Writes the whole file once. Later writes then change no metadata, which a sync would have to write
    /// too.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::DIRECT;
        let file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
        let mut memory = vec![0; LOG_BYTES + BLOCK_BYTES];
        file.write_all_at(blocks(&mut memory, LOG_BYTES), 0)?;
        file.sync_all()?;
        Ok(Self { file, offset: 0, memory })
    }

    /// Returns once the batch is on the disk, in blocks of its own, after its length and its checksum.
    pub(super) fn append(&mut self, batch: &[u8]) -> io::Result<()> {
        let header = [batch.len() as u32, crc32c::crc32c(batch)].map(u32::to_le_bytes);
        let header = header.as_flattened();
        let record = blocks(&mut self.memory, header.len() + batch.len());
        record[..header.len()].copy_from_slice(header);
        record[header.len()..][..batch.len()].copy_from_slice(batch);
        if self.offset + record.len() > LOG_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(record, self.offset as u64)?;
        self.offset += record.len();
        self.file.sync_data()
    }
}

/// Returns enough aligned blocks of `memory` for this many bytes.
fn blocks(memory: &mut [u8], bytes: usize) -> &mut [u8] {
    let start = memory.as_ptr().align_offset(BLOCK_BYTES);
    &mut memory[start..][..bytes.next_multiple_of(BLOCK_BYTES)]
}
