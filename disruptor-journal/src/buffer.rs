//! A growable buffer that is backed by huge pages once it is large. Huge pages make direct writes cheaper:
//! with 4 KiB pages, the kernel looks up each page and passes it to the disk separately.

use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

/// The size of a huge page on common machines. On machines with another size, the buffer still works.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The initial capacity of a buffer. An idle journal would waste a huge page.
const INITIAL_BYTES: usize = 64 << 10;

/// Works like a `Vec<u8>`. Pages that were never written take no memory.
#[derive(Debug)]
pub(crate) struct Buffer {
    memory: MmapMut,
    /// Offset of the first byte.
    base: usize,
    /// The offset at which the capacity ends.
    limit: usize,
    /// Offset after the last byte.
    end: usize,
}

impl Buffer {
    /// An empty buffer, which moves to a huge page when it outgrows its first 64 KiB.
    pub(crate) fn new() -> Self {
        let Ok(memory) = MmapMut::map_anon(INITIAL_BYTES) else { refused(INITIAL_BYTES) };
        Self { memory, base: 0, limit: INITIAL_BYTES, end: 0 }
    }

    /// An empty buffer with at least this capacity, in huge pages.
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        // Allocate one extra huge page, so that the buffer can start at a huge page boundary.
        let bytes = capacity.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES;
        let Ok(memory) = MmapMut::map_anon(bytes) else { refused(bytes) };
        // This is only a hint. If it fails, the buffer uses normal pages.
        #[cfg(target_os = "linux")]
        let _ = memory.advise(memmap2::Advice::HugePage);
        let base = memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE_BYTES;
        // Compute the limit from the aligned start, so that the capacity doesn't depend on the mapping's
        // address.
        let limit = base + bytes - HUGE_PAGE_BYTES;
        Self { memory, base, limit, end: base }
    }

    /// Creates a buffer of `length` zeroes, which take no memory until they are written.
    pub(crate) fn zeroes(length: usize) -> Self {
        let buffer = Self::with_capacity(length);
        Self { end: buffer.base + length, ..buffer }
    }

    /// The capacity in bytes.
    pub(crate) fn capacity(&self) -> usize {
        self.limit - self.base
    }

    /// Appends these bytes.
    #[inline(always)]
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        let end = self.end + bytes.len();
        if end > self.limit {
            return self.grow_and_put(bytes);
        }
        self.memory[self.end..end].copy_from_slice(bytes);
        self.end = end;
    }

    #[cold]
    #[inline(never)]
    fn grow_and_put(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.put(bytes);
    }

    /// Makes room for more bytes.
    pub(crate) fn reserve(&mut self, more: usize) {
        let needed = self.len() + more;
        if needed > self.capacity() {
            let mut other = Self::with_capacity(needed.max(2 * self.capacity()));
            other.put(self);
            *self = other;
        }
    }

    /// Changes the length: removes the last bytes, or appends zeroes.
    pub(crate) fn resize(&mut self, length: usize) {
        let before = self.len();
        if length > before {
            self.reserve(length - before);
            let end = self.end;
            self.memory[end..end + length - before].fill(0);
        }
        self.end = self.base + length;
    }

    /// Removes the bytes after this length.
    #[inline]
    pub(crate) fn truncate(&mut self, length: usize) {
        self.end = self.end.min(self.base + length);
    }

    /// Removes all bytes.
    pub(crate) fn clear(&mut self) {
        self.end = self.base;
    }
}

/// Handles an allocation failure in the same way as a `Vec`.
#[cold]
fn refused(bytes: usize) -> ! {
    handle_alloc_error(Layout::from_size_align(bytes, 1).unwrap_or(Layout::new::<u8>()))
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline(always)]
    fn deref(&self) -> &[u8] {
        &self.memory[self.base..self.end]
    }
}

impl DerefMut for Buffer {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.base..self.end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_grows_as_a_vec_does_and_is_in_huge_pages_once_it_is_large() {
        let (mut buffer, mut expected) = (Buffer::new(), Vec::new());
        let mut number = 0_u32;
        while expected.len() < 3 * HUGE_PAGE_BYTES {
            number += 1;
            let bytes = vec![number as u8; 1 + number as usize % 5000 * 7];
            buffer.put(&bytes);
            expected.extend_from_slice(&bytes);
            if number.is_multiple_of(50) {
                let length = expected.len() - number as usize % 3000;
                buffer.truncate(length);
                expected.truncate(length);
                // Growing the buffer must append zeroes, and not expose its old contents.
                buffer.resize(length + 1000);
                expected.resize(length + 1000, 0);
            }
            let is_small = buffer.capacity() == INITIAL_BYTES;
            assert!(is_small || buffer.as_ptr().addr().is_multiple_of(HUGE_PAGE_BYTES));
            assert!(buffer.len() == expected.len() && buffer.len() <= buffer.capacity());
        }
        assert!(*buffer == *expected && buffer.capacity() >= expected.len());
        buffer.resize(7);
        assert!(*buffer == expected[..7]);
        assert_eq!(Buffer::with_capacity(buffer.capacity()).capacity(), buffer.capacity());
        buffer.clear();
        buffer.reserve(10 * HUGE_PAGE_BYTES);
        let capacity = buffer.capacity();
        buffer.resize(10 * HUGE_PAGE_BYTES);
        assert!(buffer.capacity() == capacity && buffer.iter().all(|byte| *byte == 0));
    }
}
