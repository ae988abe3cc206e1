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
pub fn decompress<'a>(mut source: impl Read + Send + 'a) -> io::Result<Decompressed<'a>> {
    let mut head = Vec::new();
    let could_be =
        |head: &[u8]| CONTAINERS.iter().any(|(magic, _)| magic.len() > head.len() && magic.starts_with(head));
    // Read byte by byte, so that a short first line from a pipe isn't delayed.
    while could_be(&head) && source.by_ref().take(1).read_to_end(&mut head)? > 0 {}
    let container = container(&head);
    let whole = Cursor::new(head).chain(source);
    let reader: Box<dyn Read + Send> = match container {
        None => Box::new(whole),
        Some("gzip") => Box::new(MultiGzDecoder::new(BufReader::new(whole))),
        Some("zstd") => {
            let (source, decoder) = (BufReader::new(whole), FrameDecoder::new());
            Box::new(Zstd { source, decoder, is_in_frame: false })
        }
        Some(name) => {
            let text = format!("this is {name} data; only plain text, gzip and zstd can be read");
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
    };
    Ok(Decompressed { reader, is_compressed: container.is_some() })
}

/// Reads all frames of a file. The library's own reader stops after the first.
struct Zstd<R> {
    source: BufReader<R>,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl<R: Read> Zstd<R> {
    /// Begins the next frame. Returns false at the end.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.init(&mut self.source) {
                Ok(()) => return Ok(true),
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

impl<R: Read> Read for Zstd<R> {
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
