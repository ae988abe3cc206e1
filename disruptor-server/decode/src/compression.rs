//! Decompresses gzip and zstd, from a reader or from chunks. A reader's format is recognized by its magic
//! number, and not by a file's name.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use bytes::{Buf, Bytes};
use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The magic numbers of binary formats. Only gzip and zstd can be read.
const CONTAINERS: [(&[u8], &str); 9] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    // Files written by pzstd begin with a skippable zstd frame.
    (b"\x50\x2a\x4d\x18", "zstd"),
    (b"\xfd7zX", "xz"),
    (b"BZh9", "bzip2"),
    (b"\x04\x22\x4d\x18", "lz4"),
    (b"7z\xbc\xaf", "7z"),
    (b"PK\x03\x04", "zip or xlsx"),
    (b"\xd0\xcf\x11\xe0", "xls"),
];

/// The memory of a decompressor, besides the window of zstd.
const STATE_BYTES: usize = 512 << 10;

/// The maximum size of a decompressed zstd block.
const MAX_BLOCK_BYTES: usize = 128 << 10;

/// The maximum size of a chunk that a [`Decompressor`] returns.
const CHUNK_BYTES: usize = 64 << 10;

/// Returns the name of the container whose magic number begins these bytes.
#[inline]
pub(crate) fn container(head: &[u8]) -> Option<&'static str> {
    if matches!(head, [b'{' | b'[', ..]) {
        return None;
    }
    CONTAINERS.iter().find(|(magic, _)| head.starts_with(magic)).map(|(_, name)| *name)
}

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
/// For zstd, this can be up to 256 MiB, and can change with each frame. `reserve` is dropped together with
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
    let reader: Box<dyn Read + Send> = match container {
        None => Box::new(whole),
        Some("gzip") => Box::new(Gzip { decoder: MultiGzDecoder::new(BufReader::new(whole)), reserve }),
        Some("zstd") => Box::new(Zstd::new(BufReader::new(whole), reserve)),
        Some(name) => {
            let text = format!("this is {name} data; only plain text, gzip and zstd can be read");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
    };
    Ok(Decompressed { reader, is_compressed: container.is_some() })
}

struct Gzip<R, F> {
    decoder: MultiGzDecoder<R>,
    reserve: F,
}

impl<R: BufRead, F: FnMut(usize) -> io::Result<()>> Read for Gzip<R, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        (self.reserve)(STATE_BYTES)?;
        self.decoder.read(into)
    }
}

/// Returns the window size from the header of a zstd frame (RFC 8878, section 3.1.1.1), or `None` if the
/// window is the frame's whole content.
fn window_bytes(head: &[u8]) -> Option<u64> {
    let [_, _, _, _, descriptor, window, ..] = *head else { return None };
    let base = 1_u64 << (10 + (window >> 3));
    (descriptor & 0x20 == 0).then_some(base + base / 8 * u64::from(window & 7))
}

/// Reads all frames of a source. The library's own reader stops after the first frame, and can't continue
/// after [`io::ErrorKind::WouldBlock`], so the library only gets complete headers and blocks.
struct Zstd<R, F> {
    reserve: F,
    source: R,
    decoder: FrameDecoder,
    is_in_frame: bool,
    has_checksum: bool,
    window_bytes: usize,
    /// The part of the next header or block that has arrived.
    staged: Vec<u8>,
    /// The remaining bytes of a skippable frame.
    skipped_bytes: usize,
}

impl<R: BufRead, F: FnMut(usize) -> io::Result<()>> Zstd<R, F> {
    fn new(source: R, reserve: F) -> Self {
        let (is_in_frame, has_checksum, window_bytes, staged, skipped_bytes) = Default::default();
        let decoder = FrameDecoder::new();
        Self { reserve, source, decoder, is_in_frame, has_checksum, window_bytes, staged, skipped_bytes }
    }

    /// Skips the rest of a skippable frame, and reads until `staged` has this many bytes.
    fn stage(&mut self, bytes: usize) -> io::Result<()> {
        while self.skipped_bytes > 0 || self.staged.len() < bytes {
            let available = self.source.fill_buf()?;
            if available.is_empty() {
                return Err(io::Error::other("the data ends in the middle of a frame"));
            }
            let skipped = self.skipped_bytes.min(available.len());
            let end = available.len().min(skipped + bytes.saturating_sub(self.staged.len()));
            self.staged.extend_from_slice(&available[skipped..end]);
            self.skipped_bytes -= skipped;
            self.source.consume(end);
        }
        Ok(())
    }

    /// Begins the next frame. Returns false at the end. RFC 8878, section 3.1, specifies the headers.
    fn begin(&mut self) -> io::Result<bool> {
        let descriptor = loop {
            self.stage(0)?;
            if self.staged.is_empty() && self.source.fill_buf()?.is_empty() {
                return Ok(false);
            }
            self.stage(5)?;
            match self.staged[..5] {
                [0x28, 0xb5, 0x2f, 0xfd, descriptor] => break usize::from(descriptor),
                [0x50..=0x5f, 0x2a, 0x4d, 0x18, _] => self.stage(8)?,
                _ => return Err(io::Error::other("a frame doesn't begin with the magic number of zstd")),
            }
            self.skipped_bytes = (&self.staged[4..]).get_u32_le() as usize;
            self.staged.clear();
        };
        let is_single = descriptor >> 5 & 1;
        self.stage(6 - is_single + [0, 1, 2, 4][descriptor & 3] + [is_single, 2, 4, 8][descriptor >> 6])?;
        // A reused decoder would keep the buffer of an earlier frame, which the reservation doesn't cover.
        self.decoder = FrameDecoder::new();
        self.decoder.init(&self.staged[..]).map_err(io::Error::other)?;
        // `content_size` returns 0 if the frame header doesn't include the size.
        let content = Some(self.decoder.content_size()).filter(|bytes| *bytes > 0);
        let window = window_bytes(&self.staged).into_iter().chain(content).min().unwrap_or(0);
        self.window_bytes = usize::try_from(window).unwrap_or(usize::MAX / 4);
        // Reserve twice the window, because the library's buffer must be larger than the window and grows by
        // doubling.
        (self.reserve)(2 * self.window_bytes + STATE_BYTES)?;
        self.staged.clear();
        (self.is_in_frame, self.has_checksum) = (true, descriptor & 4 != 0);
        Ok(true)
    }

    fn decode_block(&mut self) -> io::Result<()> {
        self.stage(3)?;
        let header = (&self.staged[..]).get_uint_le(3) as usize;
        let (is_last, is_repeated_byte) = (header & 1 == 1, header >> 1 & 3 == 1);
        let content = if is_repeated_byte { 1 } else { (header >> 3).min(MAX_BLOCK_BYTES) };
        self.stage(3 + content + if is_last && self.has_checksum { 4 } else { 0 })?;
        let one = BlockDecodingStrategy::UptoBlocks(1);
        self.decoder.decode_blocks(&self.staged[..], one).map_err(io::Error::other)?;
        self.staged.clear();
        Ok(())
    }

    /// Like `read`, but decodes at most one block. Returns `None` if that has produced no output.
    fn step(&mut self, into: &mut [u8]) -> io::Result<Option<usize>> {
        if !self.is_in_frame && !self.begin()? {
            return Ok(Some(0));
        }
        if self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
            self.decode_block()?;
        }
        let read = self.decoder.read(into)?;
        if self.decoder.is_finished() && self.decoder.can_collect() == 0 {
            self.is_in_frame = false;
            if self.has_checksum
                && self.decoder.get_checksum_from_data() != self.decoder.get_calculated_checksum()
            {
                return Err(io::Error::other("the checksum of a frame is wrong"));
            }
        }
        Ok(Some(read).filter(|read| *read > 0 || into.is_empty()))
    }
}

impl<R: BufRead, F: FnMut(usize) -> io::Result<()>> Read for Zstd<R, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(read) = self.step(into)? {
                return Ok(read);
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
        let read = self.fill_buf()?.read(into)?;
        self.consume(read);
        Ok(read)
    }
}

type NoReservation = fn(usize) -> io::Result<()>;

enum Codec {
    Gzip(Box<MultiGzDecoder<Pushed>>),
    Zstd(Box<Zstd<Pushed, NoReservation>>),
}

/// Decompresses data that arrives in chunks, such as the body of a request. It never blocks.
pub struct Decompressor(Codec);

impl Decompressor {
    /// Creates a decompressor for one or more gzip members.
    #[must_use]
    pub fn gzip() -> Self {
        Self(Codec::Gzip(Box::new(MultiGzDecoder::new(Pushed::default()))))
    }

    /// Creates a decompressor for one or more zstd frames.
    #[must_use]
    pub fn zstd() -> Self {
        Self(Codec::Zstd(Box::new(Zstd::new(Pushed::default(), |_| Ok(())))))
    }

    /// Supplies the next compressed bytes, or `None` at the end of the input. Call this only after
    /// [`next_chunk`](Self::next_chunk) has asked for input.
    pub fn push(&mut self, bytes: Option<Bytes>) {
        let source = match &mut self.0 {
            Codec::Gzip(decoder) => decoder.get_mut(),
            Codec::Zstd(decoder) => &mut decoder.source,
        };
        *source = Pushed { has_ended: bytes.is_none(), bytes: bytes.unwrap_or_default() };
    }

    /// Returns the memory that the decompressor may hold after the next call of
    /// [`next_chunk`](Self::next_chunk).
    #[must_use]
    pub fn needed_bytes(&self) -> usize {
        let Codec::Zstd(zstd) = &self.0 else { return 2 * CHUNK_BYTES };
        // Streaming compressors declare a large window even for little data, and it is filled gradually.
        STATE_BYTES + 2 * zstd.window_bytes.min((zstd.decoder.blocks_decoded() + 1) * MAX_BLOCK_BYTES)
    }

    /// Does a bounded amount of work, and returns the decompressed bytes, which may be empty. Returns `None`
    /// at the end of the data.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] to ask for more [input](Self::push). Any other error means that
    /// the data is damaged or truncated.
    pub fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = match &mut self.0 {
            Codec::Gzip(decoder) => Some(decoder.read(&mut chunk)?),
            Codec::Zstd(decoder) => decoder.step(&mut chunk)?,
        };
        chunk.truncate(read.unwrap_or(0));
        chunk.shrink_to_fit();
        Ok((read != Some(0)).then(|| chunk.into()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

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
        let refuse = |bytes: usize| Err(io::Error::other(format!("{} MiB", bytes >> 20)));
        let mut found = decompress_with(&frame[..], refuse).expect("zstd");
        assert_eq!(found.reader.read(&mut [0]).expect_err("refused").to_string(), "128 MiB");
    }

    #[test]
    fn compressed_texts_are_read_whole_however_many_parts_they_have() {
        let gzip = |text: &str| {
            let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
            compressed.write_all(text.as_bytes()).expect("written");
            compressed.finish().expect("compressed")
        };
        let zstd = |text: &str| compress_to_vec(text.as_bytes(), CompressionLevel::Fastest);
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
