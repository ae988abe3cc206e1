//! The content of a file, independent of its name, inode and compression.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crc32c::crc32c;
use serde::{Deserialize, Serialize};

use crate::inputs::memory::decompress;

/// The number of bytes at each end of a file that its fingerprint covers.
const SAMPLE_BYTES: u64 = 16 << 10;

/// Identifies the first `length` bytes of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    pub(super) length: u64,
    head: u32,
    tail: u32,
}

impl Fingerprint {
    /// Returns the checksum of the first `SAMPLE_BYTES`, or of all bytes if there are fewer. Fingerprints
    /// that match by `begins_like` have the same checksum, so it can serve as a key to look them up.
    pub(super) fn first_block_checksum(&self) -> u32 {
        self.head
    }

    /// Whether both files begin with the same full block of `SAMPLE_BYTES`. This suggests, but doesn't prove,
    /// that one file is a prefix of the other.
    pub(super) fn begins_like(&self, other: &Self) -> bool {
        self.length.min(other.length) >= SAMPLE_BYTES && self.head == other.head
    }
}

/// An open file, decompressed and without leading zeros. Leading zeros appear when a file is truncated while
/// a writer has it open without `O_APPEND`.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) file: Arc<File>,
    pub(super) is_compressed: bool,
    /// The number of leading zeros of a plain file.
    hole: u64,
}

impl Content {
    /// Detects whether `file` is compressed, and measures its *hole*: the zeros at its start. A truncation
    /// leaves such zeros if the writer continues at its old offset.
    pub(super) fn new(file: Arc<File>) -> io::Result<Self> {
        let from = |offset| FileReader { file: Arc::clone(&file), offset };
        // `decompress` is called here only to detect the format. Its reader is dropped.
        let is_compressed = decompress(from(0))?.is_compressed;
        let mut hole = 0;
        // `has_hole` looks only at the first two bytes.
        if has_hole(&mut BufReader::with_capacity(2, from(0)))? {
            // The leading zeros may be a sparse hole of several gigabytes. Skip it with `SEEK_DATA`, which
            // most file systems support. Then read past the remaining zeros, or past all of them if the seek
            // has failed.
            let sparse_bytes = rustix::fs::seek(&*file, rustix::fs::SeekFrom::Data(0)).unwrap_or(0);
            let remaining_zeros = skip_zeros(&mut BufReader::new(from(sparse_bytes)))?;
            hole = sparse_bytes + remaining_zeros;
        }
        Ok(Self { file, is_compressed, hole })
    }

    /// Returns a reader that starts at `offset` in the content, that is, after decompression and without the
    /// leading zeros. A compressed file is decompressed from its start to get there.
    pub(super) fn reader(&self, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let from = |offset| FileReader { file: Arc::clone(&self.file), offset };
        if !self.is_compressed {
            return Ok(Box::new(from(self.hole + offset)));
        }
        let mut reader = BufReader::new(decompress(from(0))?.reader);
        // `self.hole` is for plain files. Here, any leading zeros show only after decompression.
        if has_hole(&mut reader)? {
            skip_zeros(&mut reader)?;
        }
        io::copy(&mut reader.by_ref().take(offset), &mut io::sink())?;
        Ok(Box::new(reader))
    }

    /// Returns up to `length` bytes.
    pub(super) fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length as usize);
        self.reader(offset)?.take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns a fingerprint of the content, up to a limit that depends on the kind of file:
    ///
    /// - Plain: the offset `disk_bytes` in the file, where leading zeros (`self.hole`) count too.
    /// - Compressed: the first `max_decompressed_bytes` of the content.
    pub(super) fn fingerprint(
        &self,
        disk_bytes: u64,
        max_decompressed_bytes: u64,
    ) -> io::Result<Fingerprint> {
        if self.is_compressed {
            return self.compressed_fingerprint(max_decompressed_bytes);
        }
        let length = disk_bytes.saturating_sub(self.hole);
        let sample_length = length.min(SAMPLE_BYTES);
        let tail_offset = length - sample_length;
        let head = crc32c(&self.read(0, sample_length)?);
        let tail = crc32c(&self.read(tail_offset, sample_length)?);
        Ok(Fingerprint { length, head, tail })
    }

    /// Returns the fingerprint of the first `max_bytes` of a compressed file's content. Such a file can only
    /// be read from its start, so all those bytes are read.
    fn compressed_fingerprint(&self, max_bytes: u64) -> io::Result<Fingerprint> {
        const CHUNK_BYTES: u64 = 16 * SAMPLE_BYTES;
        let mut reader = self.reader(0)?.take(max_bytes);
        // A sliding window with the last `SAMPLE_BYTES` that were read. Its first checksum is `head`, and its
        // last one is `tail`.
        let mut sample = Vec::new();
        let mut length = append_up_to(SAMPLE_BYTES, &mut reader, &mut sample)?;
        let head = crc32c(&sample);
        loop {
            let appended = append_up_to(CHUNK_BYTES, &mut reader, &mut sample)?;
            if appended == 0 {
                return Ok(Fingerprint { length, head, tail: crc32c(&sample) });
            }
            length += appended;
            // This can't underflow: more bytes have followed the head, so the head had all `SAMPLE_BYTES`.
            let excess = sample.len() - SAMPLE_BYTES as usize;
            sample.drain(..excess);
        }
    }

    /// Whether the content begins with the fingerprinted bytes, judged by the samples at both their ends.
    pub(super) fn starts_with(&self, fingerprint: &Fingerprint) -> io::Result<bool> {
        let sample_length = fingerprint.length.min(SAMPLE_BYTES);
        let tail_offset = fingerprint.length - sample_length;
        Ok(self.has_sample(0, sample_length, fingerprint.head)?
            && self.has_sample(tail_offset, sample_length, fingerprint.tail)?)
    }

    /// Whether the content has `length` bytes at `offset`, with this checksum.
    fn has_sample(&self, offset: u64, length: u64, checksum: u32) -> io::Result<bool> {
        let sample = self.read(offset, length)?;
        Ok(sample.len() as u64 == length && crc32c(&sample) == checksum)
    }
}

/// Appends up to `max_bytes` from `reader` to `bytes`, and returns how many there were.
fn append_up_to(max_bytes: u64, reader: impl Read, bytes: &mut Vec<u8>) -> io::Result<u64> {
    Ok(reader.take(max_bytes).read_to_end(bytes)? as u64)
}

/// Whether the file begins with two zero bytes. One isn't enough, because a UTF-16 file may begin with a zero
/// byte.
fn has_hole(reader: &mut impl BufRead) -> io::Result<bool> {
    Ok(reader.fill_buf()?.starts_with(&[0, 0]))
}

/// Consumes the zero bytes at the reader's position, and returns how many there were.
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
