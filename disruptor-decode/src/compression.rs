//! Decompresses gzip and zstd, which are recognized by their magic numbers and not by a file's name.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The magic numbers of binary formats. Only gzip and zstd can be read.
const CONTAINERS: [(&[u8], &str); 9] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    // pzstd begins with a frame that readers skip.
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

/// The size of the shortest header of a zstd frame. The window size ends there.
const MIN_HEADER_BYTES: u64 = 6;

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
    let whole = Cursor::new(head).chain(source);
    let reader: Box<dyn Read + Send> = match container {
        None => Box::new(whole),
        Some("gzip") => Box::new(Gzip { decoder: MultiGzDecoder::new(BufReader::new(whole)), reserve }),
        Some("zstd") => {
            let (source, decoder) = (BufReader::new(whole), FrameDecoder::new());
            Box::new(Zstd { source, decoder, is_in_frame: false, reserve })
        }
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

/// Reads all frames of a file. The library's own reader stops after the first.
struct Zstd<R, F> {
    reserve: F,
    source: BufReader<R>,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl<R: Read, F: FnMut(usize) -> io::Result<()>> Zstd<R, F> {
    /// Begins the next frame. Returns false at the end.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            let mut head = Vec::new();
            self.source.by_ref().take(MIN_HEADER_BYTES).read_to_end(&mut head)?;
            let window = window_bytes(&head);
            match self.decoder.init(head.as_slice().chain(&mut self.source)) {
                Ok(()) => {
                    // The content's size is 0 if the header doesn't state it.
                    let content = Some(self.decoder.content_size()).filter(|bytes| *bytes > 0);
                    let window = window.into_iter().chain(content).min().unwrap_or(0);
                    // The library's buffer doubles as it grows, and must be larger than the window.
                    (self.reserve)(usize::try_from(2 * window).unwrap_or(usize::MAX / 2) + STATE_BYTES)?;
                    return Ok(true);
                }
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    io::copy(&mut self.source.by_ref().take(length.into()), &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }
}

impl<R: Read, F: FnMut(usize) -> io::Result<()>> Read for Zstd<R, F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.is_in_frame && !self.begin()? {
                return Ok(0);
            }
            self.is_in_frame = true;
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                self.decoder.decode_blocks(&mut self.source, one).map_err(io::Error::other)?;
            }
            match self.decoder.read(into)? {
                0 => self.is_in_frame = false,
                read => return Ok(read),
            }
        }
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
        }
        for plain in ["", "{}", "B", "(", "\u{1f}"] {
            assert_eq!(read(plain.as_bytes()).expect("readable"), (plain.to_owned(), false));
        }
        assert!(read(b"\xfd7zXZ\0").expect_err("xz").to_string().contains("this is xz data"));
    }
}
