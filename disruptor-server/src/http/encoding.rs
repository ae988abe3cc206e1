//! Decompresses request bodies according to their `Content-Encoding`.

use std::io::ErrorKind;

use axum::body::Bytes;
use axum::http::header::CONTENT_ENCODING;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use disruptor_decode::Decompressor;

use super::problem::{ApiError, Result};

/// NDJSON has no size limit. Beyond the limit for other requests, it may expand at most by this factor, so
/// that a small request can't fill the disk.
const MAX_RATIO: u64 = 500;

/// The codings that a body may have, as the value of `Accept-Encoding`.
pub(super) const SUPPORTED: HeaderValue = HeaderValue::from_static("gzip, zstd");

/// Returns the name of a body's coding, or `None` if the body isn't compressed.
fn coding(headers: &HeaderMap) -> Result<Option<&'static str>> {
    if !headers.contains_key(CONTENT_ENCODING) {
        return Ok(None);
    }
    // The header may be repeated, and each value may list several codings. A value that isn't text becomes
    // "?", which is rejected below.
    let values = headers.get_all(CONTENT_ENCODING).iter().map(|value| value.to_str().unwrap_or("?"));
    let list = values.collect::<Vec<_>>().join(",").to_ascii_lowercase();
    let changes_body = |coding: &&str| !matches!(*coding, "" | "identity");
    let codings: Vec<_> = list.split(',').map(str::trim).filter(changes_body).collect();
    match codings[..] {
        [] => Ok(None),
        ["gzip" | "x-gzip"] => Ok(Some("gzip")),
        ["zstd"] => Ok(Some("zstd")),
        _ => {
            let detail = format!("the server doesn't support the Content-Encoding `{}`", codings.join(", "));
            Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail)
                .help("compress the body once with gzip or zstd, or send it uncompressed"))
        }
    }
}

pub(super) fn is_unsupported(headers: &HeaderMap) -> bool {
    coding(headers).is_err()
}

/// Decompresses one request body.
pub(super) struct BodyDecompressor {
    name: &'static str,
    decompressor: Decompressor,
    compressed_bytes: u64,
    decompressed_bytes: u64,
}

/// The result of [`BodyDecompressor::step`].
pub(super) enum Step {
    /// Decompressed bytes, which may be empty.
    Output(Bytes),
    End,
    NeedsInput,
}

impl BodyDecompressor {
    /// Returns `None` if the body isn't compressed.
    pub(super) fn of(headers: &HeaderMap) -> Result<Option<Box<Self>>> {
        let Some(name) = coding(headers)? else { return Ok(None) };
        let decompressor = if name == "gzip" { Decompressor::gzip() } else { Decompressor::zstd() };
        Ok(Some(Box::new(Self { name, decompressor, compressed_bytes: 0, decompressed_bytes: 0 })))
    }

    /// Returns the memory that the next step needs.
    pub(super) fn needed_bytes(&self) -> usize {
        self.decompressor.needed_bytes()
    }

    /// Supplies the next chunk of the body, or `None` at its end.
    pub(super) fn push(&mut self, chunk: Option<Bytes>) {
        self.compressed_bytes += chunk.as_ref().map_or(0, Bytes::len) as u64;
        self.decompressor.push(chunk);
    }

    /// Decompresses the next chunk, or reports that more input is needed. Fails if the body is invalid, or
    /// expands too much. Up to `exempt_bytes` of output are always allowed. Beyond that, the output so far is
    /// limited to `MAX_RATIO` times the input, so that a small request can't fill the disk.
    pub(super) fn step(&mut self, exempt_bytes: u64) -> Result<Step> {
        let max_bytes = exempt_bytes.max(self.compressed_bytes.saturating_mul(MAX_RATIO));
        if self.decompressed_bytes > max_bytes {
            let detail = format!("the body expands to more than {MAX_RATIO} times its compressed size");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
                .help("divide the events among several requests, or send them uncompressed"));
        }
        match self.decompressor.next_chunk() {
            Ok(Some(chunk)) => {
                self.decompressed_bytes += chunk.len() as u64;
                Ok(Step::Output(chunk))
            }
            Ok(None) => Ok(Step::End),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Step::NeedsInput),
            // An empty body is valid, because some clients set `Content-Encoding` on every request.
            Err(_) if self.compressed_bytes == 0 => Ok(Step::End),
            Err(error) => Err(ApiError::bad_request(format!("the body isn't valid {}: {error}", self.name))
                .help(
                    "send the complete body with curl's --data-binary; any stored lines may be damaged too",
                )),
        }
    }
}

#[cfg(test)]
mod tests {
    use disruptor_api::Code;

    use super::*;

    #[test]
    fn a_body_may_expand_without_bounds_only_up_to_the_free_size() {
        // A zstd frame of 1 MiB, whose blocks each repeat a line break 128 Ki times.
        let frame = [&b"\x28\xb5\x2f\xfd\x00\x38"[..], &[2, 0, 16, 10].repeat(7), &[3, 0, 16, 10]].concat();
        let expand = |exempt_bytes| {
            let headers = HeaderMap::from_iter([(CONTENT_ENCODING, "zstd".parse().expect("ASCII"))]);
            let mut decompressor = BodyDecompressor::of(&headers)?.expect("it is compressed");
            decompressor.push(Some(frame.clone().into()));
            while let Step::Output(_) = decompressor.step(exempt_bytes)? {}
            Ok::<_, ApiError>(decompressor.decompressed_bytes)
        };
        assert_eq!(expand(1 << 20).expect("within the free size"), 1 << 20);
        assert!(expand(1 << 19).expect_err("a bomb").has_code(Code::TooLarge));
    }
}
