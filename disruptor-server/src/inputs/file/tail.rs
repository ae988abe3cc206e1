//! Decodes and publishes one file, from its stored position.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use disruptor_api::FileInput;
use disruptor_decode::{Decoder, Format};

use super::content::{Content, read_chunk};
use super::entry::{Entry, Role, time};
use super::events::options;
use super::known::Known;
use crate::inputs::feed::{Feed, Stop};
use crate::inputs::reading::{CHUNK_BYTES, Reading};

/// If a file isn't written for this long, it is closed, and a last line without a line break is complete.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// Why a file can't be read further.
#[derive(derive_more::From)]
pub(super) enum ReadError {
    #[from]
    Io(io::Error),
    Content(Stop),
    /// The whole input must stop, not only this file.
    Input(Stop),
}

#[derive(Debug)]
pub(super) struct Tail {
    reading: Reading,
    path: PathBuf,
    /// Stays open, so that lines can be read after the file was moved away or deleted.
    pub(super) file: Option<Arc<File>>,
    /// The number of bytes that the decoder has got.
    pub(super) offset: u64,
    changed_at: Instant,
    ends_with_line: bool,
    /// The line on which an incomplete row or value begins, and since when it is incomplete.
    unclosed: Option<(u64, Instant)>,
}

impl Tail {
    pub(super) fn new(
        input: &FileInput,
        id_prefix: &str,
        known: &Known,
        entry: &Entry,
        content: &Content,
    ) -> Result<Self, ReadError> {
        let (options, name, offset) =
            (options(input, known), entry.path.display().to_string(), known.consumed());
        let can_resume = known.offset > 0 && known.offset == offset && options.format != Format::Csv;
        let checksum = known.checksum.filter(|_| can_resume);
        let decoder =
            if checksum.is_some() { Decoder::resume(options, known.lines) } else { Decoder::new(options) };
        let mut reading = Reading::new(name, decoder);
        if let Some(checksum) = checksum {
            reading.checksum = checksum;
        } else if offset > 0 {
            replay(&mut reading, content.reader(0)?.take(offset))?;
        }
        reading.id_prefix = Some(format!("{id_prefix}/{}", known.number));
        (reading.processed_events, reading.published_events) = (known.events, known.published);
        let (path, changed_at) = (entry.path.clone(), Instant::now());
        Ok(Self { reading, path, file: None, offset, changed_at, ends_with_line: false, unclosed: None })
    }

    /// Returns the open file as an entry for the next scan, unless it is deleted and has nothing new.
    pub(super) fn held(&self, known: &Known) -> Option<Entry> {
        let file = Arc::clone(self.file.as_ref()?);
        let metadata = file.metadata().ok()?;
        let entry = Entry::new(self.path.clone(), None, Role::Held(file), &metadata);
        (metadata.nlink() > 0 || entry.version != known.version).then_some(entry)
    }

    pub(super) fn rename(&mut self, entry: &Entry) {
        self.path.clone_from(&entry.path);
        self.reading.name = entry.path.display().to_string();
    }

    /// Says where an open quote or bracket has kept the decoder waiting for at least `time`.
    pub(super) fn unclosed_for(&self, time: Duration) -> Option<String> {
        let (line, _) = self.unclosed.filter(|(_, since)| since.elapsed() >= time)?;
        let cause = "a quote or bracket isn't closed, so the following lines can't be read yet";
        Some(format!("{}: line {line}: {cause}", self.reading.name))
    }

    pub(super) fn is_idle(&self, entry: &Entry) -> bool {
        let age = Duration::from_nanos(time(SystemTime::now()).saturating_sub(entry.version.modified));
        // An old file needn't wait that long. But its time may come from another machine's clock.
        self.changed_at.elapsed() >= if age >= IDLE_TIME { Duration::from_secs(1) } else { IDLE_TIME }
    }

    pub(super) fn has_partial_event(&self) -> bool {
        !self.reading.decoder.is_settled()
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        self.offset += chunk.len() as u64;
        (self.changed_at, self.ends_with_line) = (Instant::now(), chunk.ends_with(b"\n"));
        self.reading.decoder.push(chunk);
    }

    /// Tells the decoder that the file has no more bytes for now, and whether its last line is complete.
    pub(super) fn pause(&mut self, is_complete: bool) {
        // After an open quote, all further lines join one row. Flushing it makes the decoder report that.
        let is_stuck = self.ends_with_line && self.unclosed_for(IDLE_TIME).is_some();
        if is_complete || is_stuck { self.reading.decoder.flush() } else { self.reading.decoder.idle() }
    }

    pub(super) fn finish(&mut self) {
        self.reading.decoder.finish();
    }

    /// Publishes the complete events, and records them in `known`. After an error, the position stays.
    pub(super) fn publish(&mut self, known: &mut Known, feed: &mut Feed) -> Result<(), Stop> {
        let result = self.reading.publish(feed);
        let Reading { decoder, processed_events, published_events, checksum, .. } = &self.reading;
        let since = |line| self.unclosed.filter(|(old, _)| *old == line).unwrap_or((line, Instant::now()));
        self.unclosed = decoder.unclosed_line().map(since);
        known.published = *published_events;
        if let Some(schema) = decoder.schema() {
            known.schema = Some(schema);
        }
        // While a file is read a second time, the checksum doesn't cover all published events yet.
        if processed_events == published_events {
            known.published_checksum = Some((*published_events, *checksum));
        }
        result?;
        (known.offset, known.lines, known.replay) = match decoder.checkpoint() {
            Some((undecoded_bytes, lines)) => (self.offset - undecoded_bytes as u64, lines, 0),
            // A replay must end between two events.
            None if decoder.is_settled() => (0, 0, self.offset),
            None => return Ok(()),
        };
        (known.events, known.checksum) = (*processed_events, Some(*checksum));
        Ok(())
    }
}

/// Restores a decoder that can't resume at an offset, from the bytes whose events were handled before.
fn replay(reading: &mut Reading, mut bytes: impl Read) -> Result<(), ReadError> {
    loop {
        let chunk = read_chunk(&mut bytes, CHUNK_BYTES as u64)?;
        if chunk.is_empty() {
            reading.decoder.flush();
            return reading.discard().map_err(ReadError::Content);
        }
        reading.decoder.push(chunk);
        reading.discard().map_err(ReadError::Content)?;
    }
}
