//! The bytes of a file, whether it is compressed or not.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use crc32c::crc32c;
use serde::{Deserialize, Serialize};

use crate::inputs::memory::decompress;

/// The number of bytes at each end of a file that its fingerprint covers.
pub(super) const SAMPLE_BYTES: u64 = 16 << 10;

/// Identifies the first `length` bytes of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    pub(super) length: u64,
    head: u32,
    tail: u32,
}

impl Fingerprint {
    /// Whether the fingerprints prove that neither file is the beginning of the other.
    pub(super) fn contradicts(&self, other: &Self) -> bool {
        self.length.min(other.length) >= SAMPLE_BYTES && self.head != other.head
    }

    pub(super) fn has_head_of(&self, other: &Self) -> bool {
        self.head == other.head
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    pub(super) fingerprint: Fingerprint,
    /// The checksum of the last line, unless that is only punctuation, which unrelated JSON files share.
    pub(super) last_line: Option<u32>,
}

impl Summary {
    fn new(length: u64, head: &[u8], tail: &[u8]) -> Self {
        let line = tail.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        Self {
            fingerprint: Fingerprint { length, head: crc32c(head), tail: crc32c(tail) },
            last_line: line.iter().any(u8::is_ascii_alphanumeric).then(|| crc32c(line)),
        }
    }
}

/// An open file, decompressed and without leading zeros. Those appear when a file is truncated while a writer
/// has it open without `O_APPEND`.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) file: Arc<File>,
    pub(super) is_compressed: bool,
    /// The number of leading zeros of a plain file.
    hole: u64,
}

impl Content {
    pub(super) fn new(file: Arc<File>) -> io::Result<Self> {
        let from = |offset| FileReader { file: Arc::clone(&file), offset };
        let is_compressed = decompress(from(0))?.is_compressed;
        let mut hole = 0;
        if has_hole(&mut BufReader::with_capacity(2, from(0)))? {
            // The zeros may be gigabytes. Most file systems can skip them.
            let sparse_bytes = rustix::fs::seek(&*file, rustix::fs::SeekFrom::Data(0)).unwrap_or(0);
            hole = sparse_bytes + skip_zeros(&mut BufReader::new(from(sparse_bytes)))?;
        }
        Ok(Self { file, is_compressed, hole })
    }

    /// Returns a reader that starts at `offset`. A compressed file is decompressed up to there.
    pub(super) fn reader(&self, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let from = |offset| FileReader { file: Arc::clone(&self.file), offset };
        if !self.is_compressed {
            return Ok(Box::new(from(self.hole + offset)));
        }
        let mut reader = BufReader::new(decompress(from(0))?.reader);
        if has_hole(&mut reader)? {
            skip_zeros(&mut reader)?;
        }
        io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
        Ok(Box::new(reader))
    }

    /// Returns up to `length` bytes.
    pub(super) fn read(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        read_chunk(&mut self.reader(offset)?, length)
    }

    /// Summarizes the first `disk_bytes` of a plain file, or the first `max_bytes` of a compressed file's
    /// content. Fails with [`ErrorKind::NotFound`] if a plain file has become shorter.
    pub(super) fn summarize(&self, disk_bytes: u64, max_bytes: u64) -> io::Result<Summary> {
        if !self.is_compressed {
            let length = disk_bytes.saturating_sub(self.hole);
            let sample = length.min(SAMPLE_BYTES);
            let (head, tail) = (self.read(0, sample)?, self.read(length - sample, sample)?);
            if head.len().min(tail.len()) < sample as usize {
                return Err(ErrorKind::NotFound.into());
            }
            return Ok(Summary::new(length, &head, &tail));
        }
        let mut reader = self.reader(0)?.take(max_bytes);
        let head = read_chunk(&mut reader, SAMPLE_BYTES)?;
        let (mut length, mut tail) = (head.len() as u64, head.to_vec());
        loop {
            let added = reader.by_ref().take(16 * SAMPLE_BYTES).read_to_end(&mut tail)?;
            if added == 0 {
                return Ok(Summary::new(length, &head, &tail));
            }
            length += added as u64;
            tail.drain(..added);
        }
    }

    /// Whether the content begins with the fingerprinted bytes, judged by the samples at both their ends.
    pub(super) fn starts_with(&self, fingerprint: &Fingerprint) -> io::Result<bool> {
        let length = fingerprint.length.min(SAMPLE_BYTES);
        let has_sample = |offset, checksum| {
            self.read(offset, length).map(|it| it.len() as u64 == length && crc32c(&it) == checksum)
        };
        Ok(has_sample(0, fingerprint.head)? && has_sample(fingerprint.length - length, fingerprint.tail)?)
    }

    /// Whether any line has this [checksum](Summary::last_line).
    pub(super) fn has_line(&self, checksum: u32) -> io::Result<bool> {
        let (mut reader, mut line) = (BufReader::new(self.reader(0)?), Vec::new());
        while reader.by_ref().take(SAMPLE_BYTES).read_until(b'\n', &mut line)? > 0 {
            if crc32c(line.trim_ascii_end()) == checksum {
                return Ok(true);
            }
            line.clear();
        }
        Ok(false)
    }
}

/// Reads up to `max_bytes`. The chunk is empty at the end of the file.
pub(super) fn read_chunk(reader: &mut impl Read, max_bytes: u64) -> io::Result<Bytes> {
    let mut chunk = Vec::with_capacity(max_bytes as usize);
    reader.take(max_bytes).read_to_end(&mut chunk)?;
    chunk.shrink_to_fit();
    Ok(chunk.into())
}

/// One zero isn't enough, because a UTF-16 file may begin with one.
fn has_hole(reader: &mut impl BufRead) -> io::Result<bool> {
    Ok(reader.fill_buf()?.starts_with(&[0, 0]))
}

/// Consumes the zeros at the reader's position, and returns how many there were.
fn skip_zeros(reader: &mut impl BufRead) -> io::Result<u64> {
    let mut skipped = 0;
    loop {
        let zeros = reader.fill_buf()?.iter().take_while(|byte| **byte == 0).count();
        if zeros == 0 {
            return Ok(skipped);
        }
        reader.consume(zeros);
        skipped += zeros as u64;
    }
}

/// Keeps its own offset, so that several readers can share one open file.
struct FileReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(into, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}
