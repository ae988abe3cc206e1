//! Turns bytes into text: UTF-8, or UTF-16 with a byte order mark. Events, configurations and exports all
//! pass through here.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use encoding_rs::{DecoderResult, Encoding, UTF_8};

use crate::error::{Error, ErrorKind, Location, utf8};

/// The magic numbers of binary formats. Only gzip and zstd can be read.
pub(crate) const CONTAINERS: [(&[u8], &str); 9] = [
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

/// Returns the name of the container whose magic number begins these bytes.
#[inline]
pub(crate) fn container(head: &[u8]) -> Option<&'static str> {
    if matches!(head, [b'{' | b'[', ..]) {
        return None;
    }
    CONTAINERS.iter().find(|(magic, _)| head.starts_with(magic)).map(|(_, name)| *name)
}

#[derive(Debug)]
pub(crate) enum Charset {
    /// Buffers the first bytes until they reveal the encoding.
    Unknown(Vec<u8>),
    /// The input is passed through without a copy. Each format does its own UTF-8 validation where needed.
    Utf8,
    Utf16(encoding_rs::Decoder),
}

impl Default for Charset {
    fn default() -> Self {
        Self::Unknown(Vec::new())
    }
}

/// Removes a byte order mark from a complete text, and converts UTF-16 to UTF-8. Other bytes are returned
/// unchanged.
///
/// # Errors
/// Returns an [`Error`] if the text starts like UTF-16 but isn't valid, or has an unsupported encoding.
pub fn to_utf8(text: Bytes) -> Result<Bytes, Error> {
    let (text, error) = Charset::default().convert(text, true);
    error.map_or(Ok(text), Err)
}

/// Like [`to_utf8`], and checks the result.
///
/// # Errors
/// Fails like [`to_utf8`], and also at invalid UTF-8.
pub fn to_string(bytes: &[u8]) -> Result<String, Error> {
    utf8(&to_utf8(Bytes::copy_from_slice(bytes))?, Location::default()).map(str::to_owned)
}

/// Like [`to_utf8`], for a reader.
#[derive(Debug)]
pub struct Utf8Reader<R> {
    source: R,
    charset: Option<Charset>,
    text: Bytes,
}

impl<R: Read> Utf8Reader<R> {
    /// Starts at the beginning of a text.
    pub fn new(source: R) -> Self {
        Self { source, charset: Some(Charset::default()), text: Bytes::new() }
    }
}

impl<R: Read> BufRead for Utf8Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while let Some(charset) = self.charset.as_mut().filter(|_| self.text.is_empty()) {
            let mut chunk = vec![0; 64 << 10];
            let length = self.source.read(&mut chunk)?;
            let (text, error) = charset.convert(Bytes::from(chunk).slice(..length), length == 0);
            self.text = error.map_or(Ok(text), Err).map_err(io::Error::other)?;
            self.charset.take_if(|_| length == 0);
        }
        Ok(&self.text)
    }

    fn consume(&mut self, amount: usize) {
        self.text.advance(amount);
    }
}

impl<R: Read> Read for Utf8Reader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(into).inspect(|read| self.consume(*read))
    }
}

impl Charset {
    /// Converts a chunk to UTF-8 without a byte order mark. If the chunk has an encoding error, this returns
    /// the part before the error.
    #[inline]
    pub(crate) fn convert(&mut self, chunk: Bytes, is_last: bool) -> (Bytes, Option<Error>) {
        match self {
            Self::Utf8 => (chunk, None),
            Self::Utf16(decoder) => from_utf16(decoder, &chunk, is_last),
            Self::Unknown(head) => {
                let head = if head.is_empty() { chunk } else { [head, &chunk[..]].concat().into() };
                // Detecting the encoding normally takes four bytes, but two ASCII characters are enough to
                // choose UTF-8. Don't wait for more, because a client may send a very short line and then
                // wait for the response.
                let is_ascii = |byte: &u8| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~');
                if !is_last && head.len() < 4 && !head.get(..2).is_some_and(|it| it.iter().all(is_ascii)) {
                    *self = Self::Unknown(head.to_vec());
                    return (Bytes::new(), None);
                }
                match sniff(&head) {
                    Ok((encoding, bom)) if encoding == UTF_8 => {
                        *self = Self::Utf8;
                        (if bom == 0 { head } else { head.slice(bom..) }, None)
                    }
                    Ok((encoding, bom)) => {
                        let mut decoder = encoding.new_decoder_without_bom_handling();
                        let converted = from_utf16(&mut decoder, &head[bom..], is_last);
                        *self = Self::Utf16(decoder);
                        converted
                    }
                    Err(error) => (Bytes::new(), Some(error.fatal())),
                }
            }
        }
    }
}

/// Returns the encoding of the input, and the length of its byte order mark.
#[inline]
fn sniff(head: &[u8]) -> Result<(&'static Encoding, usize), Error> {
    if let Some(name) = container(head) {
        let error = Error::new(ErrorKind::Encoding, format!("this is {name} data"));
        return Err(
            error.help("send plain JSON or CSV; over HTTP, `Content-Encoding` can declare gzip or zstd")
        );
    }
    // Without this, the lines of UTF-16 would pass for UTF-8, with a zero in every other byte.
    if matches!(head, [1..=255, 0, ..] | [0, 1..=255, ..]) {
        let error =
            Error::new(ErrorKind::Encoding, "the text has zero bytes, like UTF-16 without a byte order mark");
        return Err(error.help("save it as UTF-8"));
    }
    Ok(Encoding::for_bom(head).unwrap_or((UTF_8, 0)))
}

fn from_utf16(decoder: &mut encoding_rs::Decoder, chunk: &[u8], is_last: bool) -> (Bytes, Option<Error>) {
    let capacity = decoder.max_utf8_buffer_length_without_replacement(chunk.len());
    let mut text = String::with_capacity(capacity.expect("a chunk fits into memory"));
    let (result, _) = decoder.decode_to_string_without_replacement(chunk, &mut text, is_last);
    let error = || {
        Error::invalid("the text starts like UTF-16, but isn't valid UTF-16").help("save it as UTF-8").fatal()
    };
    (text.into(), (result != DecoderResult::InputEmpty).then(error))
}
