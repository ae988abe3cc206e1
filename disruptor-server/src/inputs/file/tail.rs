//! Reads one file from its stored position.
//!
//! A `Known` is what the input stores about a file, including its position. An `Entry` is a file that a scan
//! of the directory has found. A `Reading` holds the decoder, and counts and checksums the decoded events.
//! That checksum identifies the file even after it was edited.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use disruptor_api::FileInput;
use disruptor_decode::{Decoder, Format, Options};

use super::content::Content;
use super::entry::{Entry, Role};
use super::known::Known;
use crate::inputs::feed::{Feed, Stop};
use crate::inputs::reading::{self, CHUNK_BYTES, Reading, checksum};

/// A file that is being read.
#[derive(Debug)]
pub(super) struct Tail {
    pub(super) reading: Reading,
    path: PathBuf,
    /// Stays open, so that lines can be read after the file was moved away or deleted.
    pub(super) file: Option<Arc<File>>,
    /// The number of bytes that were fed to the decoder.
    pub(super) offset: u64,
    pub(super) changed_at: Instant,
    /// Whether the last byte was a line feed.
    pub(super) ends_with_line: bool,
    unclosed: Option<Unclosed>,
}

/// An incomplete row or value.
#[derive(Clone, Copy, Debug)]
struct Unclosed {
    /// The line on which it begins.
    line: u64,
    /// When it was first seen to be incomplete.
    since: Instant,
}

/// How a restart gets back to a position in the file. If the format allows it, a decoder resumes at the byte
/// `offset`, after this many `lines`, and `replay` is 0. Otherwise those two are 0, and the first `replay`
/// bytes are decoded again without being published.
struct RestartPoint {
    offset: u64,
    lines: u64,
    replay: u64,
}

impl Tail {
    /// Prepares to read a file from the position stored in `known`. For some formats, this decodes the file's
    /// `content` up to that position again.
    pub(super) fn new(
        mut reading: Reading,
        options: Options,
        known: &Known,
        entry: &Entry,
        content: &Content,
    ) -> Result<Self, Stop> {
        restore_decoder(&mut reading, options, known, entry, content)?;
        // `known.events` counts the events before the stored position. Later events may be published already,
        // so `known.published` can be greater. `reading` decodes those again, but doesn't publish them twice.
        reading.processed_events = known.events;
        reading.published_events = known.published;
        let path = entry.path.clone();
        let offset = known.consumed();
        Ok(Self {
            reading,
            path,
            file: None,
            offset,
            changed_at: Instant::now(),
            ends_with_line: false,
            unclosed: None,
        })
    }

    /// Returns the open file as an entry for the next scan, so that the file can still be read after it was
    /// moved away or deleted. Returns `None` if the file isn't open, or its metadata can't be read.
    pub(super) fn held(&self) -> Option<Entry> {
        let file = Arc::clone(self.file.as_ref()?);
        let metadata = file.metadata().ok()?;
        Some(Entry::new(self.path.clone(), Role::Held { file, is_deleted: metadata.nlink() == 0 }, &metadata))
    }

    /// If an unclosed quote or bracket has blocked the decoder for at least `time`, returns the number of the
    /// line on which the incomplete row or value begins.
    pub(super) fn unclosed_for(&self, time: Duration) -> Option<u64> {
        self.unclosed.filter(|unclosed| unclosed.since.elapsed() >= time).map(|unclosed| unclosed.line)
    }

    /// Takes over the path of `entry`, in case the file was renamed, as when a log is rotated.
    pub(super) fn update_path_if_renamed(&mut self, entry: &Entry) {
        if self.path != entry.path {
            self.path = entry.path.clone();
            self.reading.name = entry.path.display().to_string();
        }
    }

    /// Publishes the decoder's complete events, and records the progress in `known`. After an error, it
    /// still records which events were published, but doesn't advance the position in the file.
    pub(super) fn publish(&mut self, known: &mut Known, feed: &mut Feed) -> Result<(), Stop> {
        let result = self.reading.publish(feed);
        self.note_unclosed_line();
        self.record_published(known);
        result?;
        self.record_position(known);
        Ok(())
    }

    /// If the decoder is inside an unclosed quote or bracket, notes the line on which that row or value
    /// begins, and since when the decoder has been waiting there.
    fn note_unclosed_line(&mut self) {
        let Some(line) = self.reading.decoder.unclosed_line() else {
            self.unclosed = None;
            return;
        };
        let is_already_noted = self.unclosed.is_some_and(|noted| noted.line == line);
        if !is_already_noted {
            self.unclosed = Some(Unclosed { line, since: Instant::now() });
        }
    }

    /// Records in `known` how many events were published, their checksum, and the schema of a CSV file.
    fn record_published(&self, known: &mut Known) {
        let Reading { decoder, processed_events, published_events, checksum, .. } = &self.reading;
        known.published = *published_events;
        if let Some(csv_schema) = decoder.schema() {
            known.schema = Some(csv_schema);
        }
        // `checksum` covers the processed events. While a file is read a second time, these can be fewer than
        // the published events. Store the checksum only if it covers exactly the published events.
        if processed_events == published_events {
            known.published_checksum = Some((*published_events, *checksum));
        }
    }

    /// Records the decoder's position in `known`, the file's stored state. Does nothing if a restart couldn't
    /// continue at that position.
    fn record_position(&self, known: &mut Known) {
        let Some(point) = self.restart_point() else { return };
        known.offset = point.offset;
        known.lines = point.lines;
        known.replay = point.replay;
        known.events = self.reading.processed_events;
        known.checksum = Some(self.reading.checksum);
        // For a fully read file, store the size on disk. `known.offset` can differ from that size, because it
        // counts decompressed bytes.
        known.size = if known.is_read() { known.version.size } else { known.offset };
    }

    /// Returns what the input needs after a restart to get back to the decoder's current position. Returns
    /// `None` if it couldn't get back there.
    fn restart_point(&self) -> Option<RestartPoint> {
        let decoder = &self.reading.decoder;
        // `checkpoint` succeeds only for UTF-8 with one event per line. A new decoder can then resume after
        // the last decoded line. `self.offset` counts all bytes that the decoder was given, decoded or not.
        if let Some((undecoded_bytes, lines)) = decoder.checkpoint() {
            return Some(RestartPoint { offset: self.offset - undecoded_bytes as u64, lines, replay: 0 });
        }
        // Otherwise a new decoder must decode the first `self.offset` bytes again. That works only if those
        // bytes end between two events.
        let is_between_events = decoder.is_settled();
        is_between_events.then_some(RestartPoint { offset: 0, lines: 0, replay: self.offset })
    }
}

/// Brings the decoder and the checksum of `reading` to the stored position, `known.consumed()`. Skips the
/// bytes before that position if possible, and decodes them again otherwise.
fn restore_decoder(
    reading: &mut Reading,
    options: Options,
    known: &Known,
    entry: &Entry,
    content: &Content,
) -> Result<(), Stop> {
    if known.consumed() == 0 {
        return Ok(());
    }
    // The position is the greater of `known.offset` and `known.replay`. A new decoder can resume only at an
    // `offset`.
    let is_stored_as_offset = known.offset >= known.replay;
    // A CSV file is always decoded from its start.
    let can_skip = is_stored_as_offset && options.format != Format::Csv;
    // If no checksum is stored, the bytes must be decoded anyway, to compute it.
    if can_skip && let Some(checksum) = known.checksum {
        reading.decoder = Decoder::resume(options, known.lines);
        reading.checksum = checksum;
        return Ok(());
    }
    replay(reading, entry, content, known.consumed())
}

/// Decodes the first `length` bytes of a file again, and discards their events. This restores a decoder that
/// can't resume at an offset.
fn replay(reading: &mut Reading, entry: &Entry, content: &Content, length: u64) -> Result<(), Stop> {
    let mut reader = content.reader(0).map_err(unreadable(entry))?.take(length);
    while let Some(chunk) = read_chunk(&mut reader).map_err(unreadable(entry))? {
        reading.decoder.push(chunk);
        reading.discard()?;
    }
    // All events in these bytes were handled before, even a last line without a line feed. The decoder holds
    // such a line back until `flush`.
    reading.decoder.flush();
    reading.discard()
}

/// Returns the decoder options for a file. They depend on the name under which the file was first found,
/// because rotation may have changed its extension.
pub(super) fn options(input: &FileInput, known: &Known) -> Options {
    let mut options = reading::options(input.form, &input.csv, &known.origin);
    // After a rotation, a CSV file may have no header. It then gets the columns of the previous file.
    if let Some(previous_file_schema) = &known.inherited {
        options.csv.set_predecessor(previous_file_schema.clone());
    }
    if let Some(schema) = &known.schema {
        options.csv.set_stored(schema.clone());
    }
    options
}

/// Returns the checksum of the first `count` events of a file, or `None` if the file has fewer. Invalid lines
/// are ignored.
pub(super) fn checksum_of(entry: &Entry, options: Options, count: u64) -> io::Result<Option<u32>> {
    let mut reader = entry.open()?.reader(0)?;
    let mut decoder = Decoder::new(options);
    let mut sum = PartialChecksum { value: 0, missing_events: count };
    while sum.missing_events > 0 {
        let Some(chunk) = read_chunk(&mut reader)? else {
            // The end of the file may complete a last event.
            decoder.finish();
            sum.add_decoded(&mut decoder);
            break;
        };
        decoder.push(chunk);
        sum.add_decoded(&mut decoder);
    }
    Ok(if sum.missing_events == 0 { Some(sum.value) } else { None })
}

/// A checksum of a fixed number of events, while it is being computed.
struct PartialChecksum {
    value: u32,
    missing_events: u64,
}

impl PartialChecksum {
    /// Drains the decoder's complete events, and adds at most `missing_events` of them to the checksum.
    fn add_decoded(&mut self, decoder: &mut Decoder) {
        // `flatten` skips the errors of invalid lines.
        for events in decoder.by_ref().flatten() {
            let taken = self.missing_events.min(events.len() as u64);
            self.value = checksum(self.value, events.iter().take(taken as usize));
            self.missing_events -= taken;
        }
    }
}

/// Reads up to `CHUNK_BYTES`. Returns `None` at the end of the file.
pub(super) fn read_chunk(reader: &mut impl Read) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    reader.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    chunk.shrink_to_fit();
    Ok(if chunk.is_empty() { None } else { Some(chunk.into()) })
}

pub(super) fn unreadable(entry: &Entry) -> impl Fn(io::Error) -> Stop {
    |error| Stop::Error(format!("cannot read {}: {error}", entry.path.display()))
}
