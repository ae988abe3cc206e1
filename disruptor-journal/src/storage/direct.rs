//! Writes that bypass the page cache (`O_DIRECT`). They take a tenth of the CPU time, because nothing is
//! copied, and the disk starts writing immediately.
//!
//! The memory address, file offset and length must all be multiples of the block size. Unaligned writes go
//! through the page cache. So do all writes on a file system that rejects direct I/O.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use super::directory::Entry;

/// The block size of the common file systems. A write of whole blocks doesn't have to read them first, and
/// can go to the disk directly.
pub(crate) const BLOCK: usize = 4096;

/// The number of bytes from here to the next block-aligned address.
pub(crate) fn to_block(bytes: &[u8]) -> usize {
    bytes.as_ptr().addr().wrapping_neg() % BLOCK
}

/// A second handle of a file, for direct writes.
#[derive(Debug)]
pub(crate) struct Direct {
    file: File,
    /// True once the file system has rejected a direct write. No further direct writes are attempted.
    refused: AtomicBool,
}

impl Direct {
    /// Opens an existing file. Returns `None` if the OS or the file system doesn't support direct writes.
    pub(crate) fn open(path: &Entry) -> Option<Self> {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        {
            use rustix::fs::OFlags;

            let file = path.open(OFlags::WRONLY | OFlags::DIRECT).ok()?;
            Some(Self { file, refused: AtomicBool::new(false) })
        }
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        {
            let _ = path;
            None
        }
    }

    /// Returns how many of these bytes can be written directly at this offset.
    fn takes(&self, bytes: &[u8], offset: u64) -> usize {
        // Relaxed: a thread that reads a stale value only attempts one more direct write, which fails and
        // falls back to a buffered write.
        let is_at_block = to_block(bytes) == 0 && offset.is_multiple_of(BLOCK as u64);
        if !is_at_block || self.refused.load(Ordering::Relaxed) { 0 } else { bytes.len() / BLOCK * BLOCK }
    }

    /// Writes as many bytes directly as possible, and the rest through `file`, which is a buffered handle to
    /// the same file.
    pub(crate) fn write_all_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (blocks, rest) = bytes.split_at(self.takes(bytes, offset));
        match self.file.write_all_at(blocks, offset) {
            // EINVAL is the only error that a file system gives if it needs larger blocks, or doesn't support
            // direct I/O.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.refused.store(true, Ordering::Relaxed);
                file.write_all_at(bytes, offset)
            }
            Err(error) => Err(error),
            Ok(()) => file.write_all_at(rest, offset + blocks.len() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Directory;

    #[test]
    fn bytes_of_any_place_and_length_get_there() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = Directory::open(scratch.path()).expect("it exists").entry("file");
        let file = crate::storage::create(&path, "file").expect("made");
        file.set_len(1 << 16).expect("lengthened");
        let Some(direct) = Direct::open(&path) else {
            return testkit::skip(&format!("{} takes no O_DIRECT", path.display()));
        };
        let memory: Vec<u8> = (0..40_000_u32).map(|place| (place % 251) as u8 | 1).collect();
        let begin = to_block(&memory);
        for (from, length, offset) in [
            (begin, 8192, 4096),
            (begin, 8192 + 100, 4096),
            (begin + 1, 8192, 4096),
            (begin, 8192, 4097),
            (begin, 17, 0),
            (begin, 0, 0),
        ] {
            file.write_all_at(&[0; 1 << 16], 0).expect("cleared");
            let bytes = &memory[from..][..length];
            direct.write_all_at(&file, bytes, offset).expect("written");
            let mut found = vec![0; length + 2];
            file.read_exact_at(&mut found, offset.saturating_sub(1)).expect("read");
            let found = &found[usize::from(offset > 0)..];
            assert_eq!((&found[..length], found[length]), (bytes, 0), "{length} at {offset}");
        }
        assert_eq!(direct.takes(&memory[begin..][..8292], 4096), 8192);
        assert_eq!(direct.takes(&memory[begin + 8..][..8192], 4096), 0);
        assert_eq!(direct.takes(&memory[begin..][..8192], 512), 0);
        direct.refused.store(true, Ordering::Relaxed);
        assert_eq!(direct.takes(&memory[begin..][..8192], 4096), 0);
    }
}
