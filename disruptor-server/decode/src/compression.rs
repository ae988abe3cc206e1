//! Decompresses gzip and zstd, from a reader or from chunks. A reader's format is recognized by its magic
//! number, and not by a file's name.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bytes::{Buf, Bytes};
use flate2::bufread::MultiGzDecoder;
use zstd::zstd_safe::{DCtx, InBuffer, OutBuffer, get_error_name};

use crate::charset::{CONTAINERS, container};

/// The memory of a decompressor, besides the window of zstd.
const STATE_BYTES: usize = 512 << 10;

/// The maximum size of a chunk that a [`Decompressor`] returns.
const CHUNK_BYTES: usize = 64 << 10;

/// The result of [`decompress`].
#[non_exhaustive]
pub struct Decompressed<'a> {
    /// Reads the decompressed bytes.
    pub reader: Box<dyn Read + Send + 'a>,
    /// Whether the source is compressed.
    pub is_compressed: bool,
}

/// Decompresses a source if it begins like gzip or zstd, and passes it through otherwise.
///
/// # Errors
/// Returns the error of the first read, or [`io::ErrorKind::Unsupported`] for any other compression format.
pub fn decompress<'a>(source: impl Read + Send + 'a) -> io::Result<Decompressed<'a>> {
    decompress_with(source, |_| Ok(()))
}

/// Like [`decompress`], but calls `reserve` with the number of bytes that the decompressor is about to need.
/// For zstd, this can be up to 129 MiB, and can change with each frame. `reserve` is dropped together with
/// the reader's buffers.
///
/// # Errors
/// Fails like [`decompress`]. An error from `reserve` is returned by this function or by a later read.
pub fn decompress_with<'a>(
    mut source: impl Read + Send + 'a,
    reserve: impl FnMut(usize) -> io::Result<()> + Send + 'a,
) -> io::Result<Decompressed<'a>> {
    let mut head = Vec::new();
    let could_be =
        |head: &[u8]| CONTAINERS.iter().any(|(magic, _)| magic.len() > head.len() && magic.starts_with(head));
    // Read byte by byte, so that a short first line from a pipe isn't delayed.
    while could_be(&head) && source.by_ref().take(1).read_to_end(&mut head)? > 0 {}
    let container = container(&head);
    let whole = Read::chain(Cursor::new(head), source);
    let codec = match container {
        None => return Ok(Decompressed { reader: Box::new(whole), is_compressed: false }),
        Some("gzip") => Codec::gzip(BufReader::new(whole)),
        Some("zstd") => Codec::zstd(BufReader::new(whole)),
        Some(name) => {
            let text = format!("this is {name} data; only plain text, gzip and zstd can be read");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
    };
    Ok(Decompressed { reader: Box::new(Reserving(codec, reserve)), is_compressed: true })
}

struct Reserving<R, F>(Codec<R>, F);

impl<R: BufRead, F: FnMut(usize) -> io::Result<()>> Read for Reserving<R, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            // The OS provides a new window's pages only as they are filled.
            let read = self.0.step(into)?;
            self.1(self.0.max_bytes())?;
            if let Some(read) = read {
                return Ok(read);
            }
        }
    }
}

enum Codec<R> {
    Gzip(Box<MultiGzDecoder<R>>),
    /// The library's own reader doesn't say how much memory it has taken.
    Zstd {
        source: R,
        context: DCtx<'static>,
        is_in_frame: bool,
        has_output: bool,
    },
}

impl<R: BufRead> Codec<R> {
    fn gzip(source: R) -> Self {
        Self::Gzip(Box::new(MultiGzDecoder::new(source)))
    }

    fn zstd(source: R) -> Self {
        Self::Zstd { source, context: DCtx::create(), is_in_frame: false, has_output: false }
    }

    fn max_bytes(&self) -> usize {
        if let Self::Zstd { context, .. } = self { context.sizeof() } else { 2 * CHUNK_BYTES }
    }

    /// Like `read`, but returns `None` if the input at hand has produced no output.
    fn step(&mut self, into: &mut [u8]) -> io::Result<Option<usize>> {
        match self {
            Self::Gzip(decoder) => decoder.read(into).map(Some),
            Self::Zstd { source, context, is_in_frame, has_output } => {
                let mut input = InBuffer::around(if *has_output { &[] } else { source.fill_buf()? });
                if input.src.is_empty() && !*has_output {
                    let cut = || io::Error::other("the data ends in the middle of a frame");
                    return if *is_in_frame { Err(cut()) } else { Ok(Some(0)) };
                }
                let mut output = OutBuffer::around(into);
                let awaited = context.decompress_stream(&mut output, &mut input);
                *is_in_frame = awaited.map_err(|code| io::Error::other(get_error_name(code)))? > 0;
                *has_output = *is_in_frame && output.pos() == output.capacity();
                let consumed = input.pos();
                source.consume(consumed);
                Ok(Some(output.pos()).filter(|read| *read > 0 || output.capacity() == 0))
            }
        }
    }
}

/// The compressed bytes that a [`Decompressor`] hasn't used yet.
#[derive(Default)]
struct Pushed {
    bytes: Bytes,
    has_ended: bool,
}

impl BufRead for Pushed {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.bytes.is_empty() && !self.has_ended {
            Err(io::ErrorKind::WouldBlock.into())
        } else {
            Ok(&self.bytes)
        }
    }

    fn consume(&mut self, amount: usize) {
        self.bytes.advance(amount);
    }
}

impl Read for Pushed {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(into).inspect(|read| self.consume(*read))
    }
}

/// Decompresses data that arrives in chunks, such as the body of a request. It never blocks.
pub struct Decompressor {
    codec: Codec<Pushed>,
    produced_bytes: usize,
}

impl Decompressor {
    /// Creates a decompressor for one or more gzip members.
    #[must_use]
    pub fn gzip() -> Self {
        Self { codec: Codec::gzip(Pushed::default()), produced_bytes: 0 }
    }

    /// Creates a decompressor for one or more zstd frames.
    #[must_use]
    pub fn zstd() -> Self {
        Self { codec: Codec::zstd(Pushed::default()), produced_bytes: 0 }
    }

    /// Supplies the next compressed bytes, or `None` at the end of the input. Call this only after
    /// [`next_chunk`](Self::next_chunk) has asked for input.
    pub fn push(&mut self, bytes: Option<Bytes>) {
        let source = match &mut self.codec {
            Codec::Gzip(decoder) => decoder.get_mut(),
            Codec::Zstd { source, .. } => source,
        };
        *source = Pushed { has_ended: bytes.is_none(), bytes: bytes.unwrap_or_default() };
    }

    /// Returns the memory that the decompressor may hold after the next call of
    /// [`next_chunk`](Self::next_chunk).
    #[must_use]
    pub fn needed_bytes(&self) -> usize {
        // Streaming compressors declare a large window even for little data, and it is filled gradually.
        self.codec.max_bytes().min(STATE_BYTES + self.produced_bytes) + CHUNK_BYTES
    }

    /// Does a bounded amount of work, and returns the decompressed bytes, which may be empty. Returns `None`
    /// at the end of the data.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] to ask for more [input](Self::push). Any other error means that
    /// the data is damaged or truncated.
    pub fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = self.codec.step(&mut chunk)?;
        chunk.truncate(read.unwrap_or(0));
        self.produced_bytes += chunk.len();
        chunk.shrink_to_fit();
        Ok((read != Some(0)).then(|| chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn read(compressed: &[u8]) -> io::Result<(String, bool)> {
        let mut text = String::new();
        let mut found = decompress(Cursor::new(compressed.to_vec()))?;
        found.reader.read_to_string(&mut text)?;
        Ok((text, found.is_compressed))
    }

    fn push_bytewise(compressed: &[u8]) -> io::Result<Vec<u8>> {
        let mut decompressor =
            if compressed[0] == 0x1f { Decompressor::gzip() } else { Decompressor::zstd() };
        let (mut input, mut output) = (compressed.chunks(1).map(Bytes::copy_from_slice), Vec::new());
        loop {
            match decompressor.next_chunk() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => decompressor.push(input.next()),
                Ok(Some(chunk)) => output.extend(chunk),
                end => return end.map(|_| output),
            }
        }
    }

    #[test]
    fn a_zstd_window_is_reserved_before_it_is_filled() {
        // A frame with a window of 64 MiB, and one raw block of one byte.
        let frame = b"\x28\xb5\x2f\xfd\x00\x80\x09\0\0a";
        assert_eq!(read(frame).expect("readable").0, "a");
        let refuse = |bytes: usize| {
            if bytes < 1 << 20 { Ok(()) } else { Err(io::Error::other(format!("{} MiB", bytes >> 20))) }
        };
        let mut found = decompress_with(&frame[..], refuse).expect("zstd");
        assert_eq!(found.reader.read(&mut [0]).expect_err("refused").to_string(), "64 MiB");
    }

    #[test]
    fn compressed_texts_are_read_whole_however_many_parts_they_have() {
        let gzip = |text: &str| {
            let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
            compressed.write_all(text.as_bytes()).expect("written");
            compressed.finish().expect("compressed")
        };
        let zstd = |text: &str| {
            let mut compressed = zstd::Encoder::new(Vec::new(), 1).expect("an encoder");
            compressed.include_checksum(true).expect("it is supported");
            compressed.write_all(text.as_bytes()).expect("written");
            compressed.finish().expect("compressed")
        };
        // zstd files may have frames that readers must skip.
        let skipped = b"\x50\x2a\x4d\x18\x03\0\0\0abc";
        for compressed in [[gzip("a"), gzip("b")].concat(), [&zstd("a")[..], skipped, &zstd("b")].concat()] {
            assert_eq!(read(&compressed).expect("readable"), ("ab".to_owned(), true));
            assert!(read(&compressed[..compressed.len() - 3]).is_err(), "a part is missing");
            assert_eq!(push_bytewise(&compressed).expect("readable"), b"ab");
            assert!(push_bytewise(&compressed[..compressed.len() - 1]).is_err(), "a byte is missing");
            let mut damaged = compressed.clone();
            *damaged.last_mut().expect("not empty") ^= 1;
            assert!(read(&damaged).is_err() && push_bytewise(&damaged).is_err(), "the trailer is wrong");
        }
        for plain in ["", "{}", "B", "(", "\u{1f}"] {
            assert_eq!(read(plain.as_bytes()).expect("readable"), (plain.to_owned(), false));
        }
        assert!(read(b"\xfd7zXZ\0").expect_err("xz").to_string().contains("this is xz data"));
    }
}
