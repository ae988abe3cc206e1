//! Reads one file from its stored position.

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
    pub(super) changed: Instant,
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

impl Tail {
    /// Restores the decoder to the stored position.
    pub(super) fn new(
        mut reading: Reading,
        options: Options,
        known: &Known,
        entry: &Entry,
        content: &Content,
    ) -> Result<Self, Stop> {
        // The position is stored either as an offset at which a decoder can resume, or as bytes to replay.
        let has_resume_offset = known.offset > 0 && known.offset >= known.replay;
        let can_resume = has_resume_offset && options.format != Format::Csv;
        if can_resume && let Some(checksum) = known.checksum {
            reading.decoder = Decoder::resume(options, known.lines);
            reading.checksum = checksum;
        } else if known.consumed() > 0 {
            replay(&mut reading, entry, content, known.consumed())?;
        }
        reading.events = known.events;
        reading.published = known.published;
        let path = entry.path.clone();
        let offset = known.consumed();
        Ok(Self {
            reading,
            path,
            file: None,
            offset,
            changed: Instant::now(),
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

    /// Returns the line of an unclosed quote or bracket that blocks later lines, if it has been open for at
    /// least this long.
    pub(super) fn unclosed_for(&self, time: Duration) -> Option<u64> {
        self.unclosed.filter(|unclosed| unclosed.since.elapsed() >= time).map(|unclosed| unclosed.line)
    }

    /// Records the file's new name.
    pub(super) fn follow(&mut self, entry: &Entry) {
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

    /// Notes the line on which the decoder's incomplete row or value begins, and since when it has been so.
    fn note_unclosed_line(&mut self) {
        self.unclosed = self.reading.decoder.unclosed_line().map(|line| match self.unclosed {
            Some(earlier) if earlier.line == line => earlier,
            _ => Unclosed { line, since: Instant::now() },
        });
    }

    /// Records the number of published events, and the CSV schema if the decoder has one. Also records the
    /// checksum if it covers exactly the published events.
    fn record_published(&self, known: &mut Known) {
        let Reading { decoder, events, published, checksum, .. } = &self.reading;
        known.published = *published;
        known.schema = decoder.schema().or(known.schema.take());
        // `checksum` covers `events`, which is lower while a pass skips what an earlier pass has published.
        if events == published {
            known.published_checksum = Some((*published, *checksum));
        }
    }

    /// Records the decoder's position, if a restart could resume there.
    fn record_position(&self, known: &mut Known) {
        let Reading { decoder, events, checksum, .. } = &self.reading;
        if let Some((unfinished_bytes, lines)) = decoder.checkpoint() {
            known.offset = self.offset - unfinished_bytes as u64;
            known.lines = lines;
            known.replay = 0;
        } else if decoder.is_settled() {
            // This format has no checkpoints, so a restart decodes these bytes again.
            known.offset = 0;
            known.lines = 0;
            known.replay = self.offset;
        } else {
            // A part of an event is buffered, so the earlier position stays.
            return;
        }
        known.events = *events;
        known.checksum = Some(*checksum);
        known.size = if known.is_read() { known.version.size } else { known.offset };
    }
}

/// Decodes a file's first `bytes` again without publishing, for a decoder that can't resume at an offset.
fn replay(reading: &mut Reading, entry: &Entry, content: &Content, bytes: u64) -> Result<(), Stop> {
    let mut reader = content.reader(0).map_err(unreadable(entry))?.take(bytes);
    while let Some(chunk) = read_chunk(&mut reader).map_err(unreadable(entry))? {
        reading.decoder.push(chunk);
        reading.discard()?;
    }
    reading.decoder.flush();
    reading.discard()
}

/// Returns the decoder options for a file. They depend on the name under which the file was first found,
/// because rotation may have changed its extension.
pub(super) fn options(input: &FileInput, known: &Known) -> Options {
    let mut options = reading::options(input.form, &input.csv, &known.origin);
    if let Some(previous_file_schema) = &known.inherited {
        options.csv.set_predecessor(previous_file_schema.clone());
    }
    options
}

/// Returns the checksum of the first `count` events of a file, or `None` if the file has fewer. Invalid lines
/// are ignored.
pub(super) fn checksum_of(entry: &Entry, options: Options, mut count: u64) -> io::Result<Option<u32>> {
    let mut reader = entry.open()?.reader(0)?;
    let mut decoder = Decoder::new(options);
    let mut sum = 0;
    let mut has_ended = false;
    while count > 0 && !has_ended {
        match read_chunk(&mut reader)? {
            Some(chunk) => decoder.push(chunk),
            None => {
                decoder.finish();
                has_ended = true;
            }
        }
        for events in decoder.by_ref().flatten() {
            let taken = count.min(events.len() as u64);
            sum = checksum(sum, events.iter().take(taken as usize));
            count -= taken;
        }
    }
    Ok((count == 0).then_some(sum))
}

pub(super) fn read_chunk(reader: &mut impl Read) -> io::Result<Option<Bytes>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    reader.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    chunk.shrink_to_fit();
    Ok(if chunk.is_empty() { None } else { Some(chunk.into()) })
}

pub(super) fn unreadable(entry: &Entry) -> impl Fn(io::Error) -> Stop {
    |error| Stop::Error(format!("cannot read {}: {error}", entry.path.display()))
}
