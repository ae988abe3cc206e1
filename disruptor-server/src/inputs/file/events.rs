//! Decodes a file without publishing, to compare its events with those of a known file.

use std::io;

use crc32c::{crc32c, crc32c_append};
use disruptor_api::FileInput;
use disruptor_decode::{Decoder, Options};

use super::content::{SAMPLE_BYTES, read_chunk};
use super::entry::Entry;
use super::known::{Edit, Known};
use crate::inputs::reading;

/// How many events at a file's start are among its marks.
pub(super) const FIRST_EVENTS: usize = 8;

/// Returns the options for every decoder of this file. They depend on its first name, because rotation may
/// have changed the extension.
pub(super) fn options(input: &FileInput, known: &Known) -> Options {
    let mut options = reading::options(input.form, &input.csv, &known.origin);
    if let Some(schema) = &known.inherited {
        options.csv.set_predecessor(schema.clone());
    }
    if let Some(schema) = &known.schema {
        options.csv.set_stored(schema.clone());
    }
    options
}

/// Returns a checksum for each of the first events of `entry`, decoded like those of `known`.
pub(super) fn first_events(input: &FileInput, known: &Known, entry: &Entry) -> io::Result<Vec<u32>> {
    let mut checksums = Vec::new();
    let add = |event: &[u8]| checksums.push(crc32c(event));
    visit(entry, options(input, known), FIRST_EVENTS as u64, Decoder::idle, add)?;
    Ok(checksums)
}

/// Returns `None` if `entry` begins with the events that were published from `known`. The bytes may differ.
pub(super) fn find_edit(input: &FileInput, known: &Known, entry: &Entry) -> io::Result<Option<Edit>> {
    let (count, expected) = known.published_checksum.unwrap_or_default();
    let (mut seen, mut checksum) = (0, 0);
    let add = |event: &[u8]| {
        if seen < count {
            checksum = crc32c_append(checksum, event);
        }
        seen += 1;
    };
    let has_ended = visit(entry, options(input, known), known.published, Decoder::finish, add)?;
    // The format of 63fbeac has no checksum. There, only a file with an error is expected to be edited.
    let is_checked = count > 0 || known.published == 0 || known.has_invalid_content;
    if is_checked && seen == known.published && checksum == expected {
        return Ok(None);
    }
    Ok(Some(if has_ended { Edit::Cut } else { Edit::Changed }))
}

/// Calls `each` for up to `count` valid events. At the end of the file, it calls `end` and returns true.
fn visit(
    entry: &Entry,
    options: Options,
    mut count: u64,
    end: fn(&mut Decoder),
    mut each: impl FnMut(&[u8]),
) -> io::Result<bool> {
    let (mut reader, mut decoder) = (entry.open()?.reader(0)?, Decoder::new(options));
    let mut has_ended = false;
    while count > 0 && !has_ended {
        let chunk = read_chunk(&mut reader, SAMPLE_BYTES)?;
        has_ended = chunk.is_empty();
        if has_ended {
            end(&mut decoder)
        } else {
            decoder.push(chunk)
        }
        for events in decoder.by_ref().flatten() {
            events.iter().take(count as usize).for_each(&mut each);
            count = count.saturating_sub(events.len() as u64);
        }
    }
    Ok(has_ended)
}
