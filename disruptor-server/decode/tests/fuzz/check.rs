//! The properties that must hold for any input. `tests/fuzz/targets/decoder.rs` shares this file.

use std::io::Read;

use bytes::Bytes;
use disruptor_decode::{ContentType, Decoder, Events, Format, Options, decompress, is_value};
use serde_json::value::RawValue;

const FORMATS: [Format; 6] =
    [Format::Json, Format::JsonOrNdjson, Format::Ndjson, Format::NdjsonFile, Format::Csv, Format::Text];

/// Returns the events and the error messages, in their order.
fn in_chunks(input: &[u8], chunk_bytes: usize, options: &Options) -> Vec<Result<Bytes, String>> {
    let (mut decoder, mut found) = (Decoder::new(options.clone()), Vec::new());
    for chunk in input.chunks(chunk_bytes).map(Some).chain([None]) {
        match chunk {
            Some(chunk) => decoder.push(Bytes::copy_from_slice(chunk)),
            None => decoder.finish(),
        }
        for result in &mut decoder {
            match result {
                Ok(events) => found.extend(events.iter().map(|event| Ok(Bytes::copy_from_slice(event)))),
                Err(error) => found.push(Err(error.to_string())),
            }
            assert!(found.len() <= input.len() + 1, "the decoder makes progress");
        }
    }
    found
}

fn is_json(text: &[u8]) -> bool {
    serde_json::from_slice::<&RawValue>(text).is_ok()
}

#[track_caller]
fn assert_is_line_of_json(event: &[u8]) {
    assert!(is_json(event) && !event.contains(&b'\n') && !event.contains(&b'\r'), "{}", event.escape_ascii());
}

/// The input's first byte selects the format and the size of the chunks.
pub(crate) fn check(input: &[u8]) {
    let Some((&selector, input)) = input.split_first() else { return };
    let (format, chunk_bytes) = (FORMATS[usize::from(selector) % 6], 1 + usize::from(selector) / 6 % 9);
    let mut plain = Vec::new();
    let _ = decompress(input).and_then(|found| found.reader.take(1 << 16).read_to_end(&mut plain));
    let whole = in_chunks(&plain, plain.len().max(1), &Options::new(format));
    assert_eq!(in_chunks(&plain, chunk_bytes, &Options::new(format)), whole, "{format:?}, {chunk_bytes}");
    if format != Format::Text {
        whole.iter().flatten().for_each(|event| assert_is_line_of_json(event));
    }
    // Our validator must agree with serde_json, except that their depth limits differ. Compare them only on
    // input that can't reach our limit.
    if str::from_utf8(input).is_ok() && input.iter().filter(|byte| b"[{".contains(byte)).count() <= 128 {
        assert_eq!(is_value(input), is_json(input));
    }
    if let Ok(events) = Events::find(Bytes::copy_from_slice(input), ContentType::Json, usize::MAX) {
        events.iter().for_each(assert_is_line_of_json);
    }
}
