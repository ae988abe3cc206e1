//! Reads and publishes the new bytes of one file.
//!
//! A *scan* lists the input's files, and gives each an `Entry`, with its path and its *version*: its size and
//! modification time. It also stores each file's *fingerprint*, which identifies the file's bytes up to the
//! length at that scan. A file keeps its `number` when it is renamed. Under that number, `known` has its
//! stored position, and `tails` may have its *tail*: the decoder and the offset with which reading continues.

use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use disruptor_decode::Decoder;

use super::{Blocked, Follower, RETRY_INTERVAL, STORE_INTERVAL};
use crate::inputs::feed::Stop;
use crate::inputs::file::content::{Content, Fingerprint};
use crate::inputs::file::entry::Entry;
use crate::inputs::file::known::Known;
use crate::inputs::file::tail::{Tail, options, read_chunk, unreadable};
use crate::inputs::reading::Reading;

/// If a file isn't written to for this long, it is closed, and an unterminated last line is treated as
/// complete.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// The maximum number of files that stay open between two scans.
const MAX_OPEN_FILES: usize = 64;

/// Why a file can't be read further.
enum ReadError {
    Io(Stop),
    Content(Stop),
}

impl ReadError {
    /// Returns how this error blocks a file, after an attempt that began at `started`. Fails instead if the
    /// input was asked to stop.
    fn into_blocked(self, entry: &Entry, started: Instant) -> Result<Blocked, Stop> {
        let (reason, invalid_version) = match self {
            Self::Io(Stop::Error(reason)) => (reason, None),
            Self::Content(Stop::Error(reason)) => (reason, Some(entry.version)),
            Self::Io(Stop::Asked) | Self::Content(Stop::Asked) => return Err(Stop::Asked),
        };
        // Wait at least ten times as long as this attempt took. Each attempt decodes a CSV file from its
        // start, which can be slow.
        let retry = Instant::now() + RETRY_INTERVAL.max(10 * started.elapsed());
        Ok(Blocked { reason, version: invalid_version, retry })
    }
}

/// A file that is open for reading.
struct Opened<'a> {
    number: u64,
    entry: &'a Entry,
    content: Content,
    /// The bytes that may be read, because their fingerprint is stored.
    fingerprint: Fingerprint,
}

impl Opened<'_> {
    /// Whether the file still matches its fingerprint. It doesn't if it was truncated and rewritten. A
    /// compressed file isn't checked, and counts as intact.
    fn is_intact(&self) -> Result<bool, ReadError> {
        if self.content.is_compressed {
            return Ok(true);
        }
        self.content.starts_with(&self.fingerprint).map_err(io_error(self.entry))
    }
}

fn io_error(entry: &Entry) -> impl Fn(io::Error) -> ReadError {
    |error| ReadError::Io(unreadable(entry)(error))
}

/// Whether a file hasn't been written to for `IDLE_TIME`.
fn is_file_idle(tail: &Tail, entry: &Entry) -> bool {
    let unchanged_for = tail.changed.elapsed();
    if unchanged_for >= IDLE_TIME {
        return true;
    }
    // A file that was already old when this input found it needn't wait that long. But its modification time
    // may come from another machine's clock, so this input must also have seen no change for a short while.
    unchanged_for >= STORE_INTERVAL && entry.version.age() >= IDLE_TIME
}

/// Whether the decoder still buffers a part of an event, such as an unterminated last line.
fn has_partial_event(tail: &Tail) -> bool {
    !tail.reading.decoder.is_settled()
}

/// Tells the decoder that no more data is available for now. If the file is idle or a row is stuck, the rest
/// of the partial event probably won't come, so `flush` treats the event as complete. Otherwise `idle`
/// decodes it only if it is a complete JSON object or array.
fn decode_partial_event(tail: &mut Tail, is_idle: bool) {
    // A row with an unclosed quote would never end, even while more rows are appended. Such a row counts as
    // stuck after `IDLE_TIME`, and flushing makes the decoder report its error.
    let is_stuck = tail.ends_with_line && tail.unclosed_for(IDLE_TIME).is_some();
    if is_idle || is_stuck {
        tail.reading.decoder.flush();
    } else {
        tail.reading.decoder.idle();
    }
}

impl Follower {
    fn known(&mut self, number: u64) -> &mut Known {
        self.known.get(number).expect("the scan has found it")
    }

    /// Reads and publishes the new data in a file. Returns false if the file has changed since the scan,
    /// which must then be repeated.
    ///
    /// An error in reading doesn't fail this call. It only blocks this file.
    pub(super) fn follow(&mut self, number: u64, entry: &Entry) -> Result<bool, Stop> {
        // A file that is read to its end still needs a visit if it has a tail, which may have to be closed or
        // flushed.
        let is_finished = self.known(number).is_read() && !self.tails.contains_key(&number);
        if is_finished || self.is_blocked(number, entry) {
            return Ok(true);
        }
        let started = Instant::now();
        match self.read(number, entry) {
            Ok(true) => self.unblock(number),
            Ok(false) => return Ok(false),
            Err(error) => self.block(number, error.into_blocked(entry, started)?),
        }
        Ok(true)
    }

    /// Whether an earlier error still keeps a file from being read: its retry isn't due yet, or its content
    /// was invalid and hasn't changed since.
    fn is_blocked(&self, number: u64, entry: &Entry) -> bool {
        let Some(blocked) = self.blocked.get(&number) else { return false };
        let is_still_invalid = blocked.version == Some(entry.version);
        Instant::now() < blocked.retry || is_still_invalid
    }

    /// Records a file's error. The positions will then be stored at the end of this scan.
    fn block(&mut self, number: u64, blocked: Blocked) {
        // `blocked` has a version if the content was invalid, and none after an I/O error.
        let has_invalid_content = blocked.version.is_some();
        self.blocked.insert(number, blocked);
        self.known(number).is_invalid |= has_invalid_content;
        // `store_if_due` needs both flags to store at once, so set `has_advanced` even if no position has
        // moved.
        self.has_advanced = true;
        self.is_store_due = true;
    }

    /// Forgets a file's error.
    fn unblock(&mut self, number: u64) {
        self.blocked.remove(&number);
        let was_invalid = std::mem::take(&mut self.known(number).is_invalid);
        // `is_invalid` is stored with the positions, so they must be stored again if it has changed.
        self.has_advanced |= was_invalid;
    }

    /// Opens a file, and publishes its new events. Returns false if the file has changed since the scan.
    fn read(&mut self, number: u64, entry: &Entry) -> Result<bool, ReadError> {
        let fingerprint = self.known(number).fingerprint.expect("the scan has taken it");
        let opened = entry.open();
        let is_moved_or_gone = opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_moved_or_gone {
            // The file was renamed or deleted since the scan. Keep its tail, because the next scan may find
            // the file again.
            return Ok(false);
        }
        // Take the tail out before passing on any other error of `open`. An error from here on then drops the
        // tail, and the retry begins at the stored position.
        let mut tail = self.tails.remove(&number);
        let content = opened.map_err(io_error(entry))?;
        let file = Opened { number, entry, content, fingerprint };
        if tail.is_none() {
            tail = self.begin_tail(&file)?;
        }
        // `begin_tail` gives no tail if the file has changed.
        let Some(tail) = tail else { return Ok(false) };
        self.read_from_tail(file, tail)
    }

    /// Publishes a file's events from the tail's offset to the end of the fingerprint. Returns false, and
    /// keeps the tail, if the file has changed since the scan.
    fn read_from_tail(&mut self, file: Opened<'_>, mut tail: Tail) -> Result<bool, ReadError> {
        // The file may have been renamed, so give the tail its current path.
        tail.follow(file.entry);
        let unread_bytes = file.fingerprint.length.saturating_sub(tail.offset);
        let mut reader = file.content.reader(tail.offset).map_err(io_error(file.entry))?.take(unread_bytes);
        let matches_scan = self.publish_chunks(&file, &mut reader, &mut tail)?;
        if matches_scan {
            self.reach_end(file, tail)?;
        } else {
            self.tails.insert(file.number, tail);
        }
        Ok(matches_scan)
    }

    /// Returns a tail that reads a file from its stored position, or `None` if the file has changed since the
    /// scan.
    fn begin_tail(&mut self, file: &Opened<'_>) -> Result<Option<Tail>, ReadError> {
        let Opened { number, entry, .. } = *file;
        // A file may inherit the previous file's CSV schema. Store that schema before publishing any event,
        // so that the file is decoded in the same way after a restart or a failover.
        let has_inherited_schema = self.known.inherit(number);
        if has_inherited_schema {
            self.store().map_err(ReadError::Io)?;
            self.positions.wait_for_replicas(&self.feed.progress).map_err(ReadError::Io)?;
        }
        let known = self.known.get(number).expect("the scan has found it");
        let options = options(&self.input, known);
        let name = entry.path.display().to_string();
        let mut reading = Reading::new(name, Decoder::new(options.clone()), self.input.skip_mistakes);
        // This is the prefix of the events' ids. Each event adds its index in the file.
        reading.id = Some(format!("{}/{number}", self.id));
        let tail_or_error = Tail::new(reading, options, known, entry, &file.content);
        // Check the file before passing on an error. If the file was rewritten, the error may be about the
        // new content.
        if !file.is_intact()? {
            return Ok(None);
        }
        tail_or_error.map(Some).map_err(ReadError::Content)
    }

    /// Publishes up to the end of the fingerprint. Returns false if the file has changed since the scan.
    fn publish_chunks(
        &mut self,
        file: &Opened<'_>,
        reader: &mut impl Read,
        tail: &mut Tail,
    ) -> Result<bool, ReadError> {
        while tail.offset < file.fingerprint.length {
            let chunk = read_chunk(reader).map_err(io_error(file.entry))?;
            // Check after each read. If the file was rewritten meanwhile, the chunk may be new content.
            if !file.is_intact()? {
                return Ok(false);
            }
            // Without a chunk, the file is shorter than it was at the scan.
            let Some(chunk) = chunk else { return Ok(false) };
            tail.offset += chunk.len() as u64;
            tail.changed = Instant::now();
            tail.ends_with_line = chunk.ends_with(b"\n");
            tail.reading.decoder.push(chunk);
            self.publish(file.number, tail)?;
            if self.feed.progress.is_stopped() {
                return Err(ReadError::Io(Stop::Asked));
            }
            if self.has_store_interval_passed() {
                self.store().map_err(ReadError::Io)?;
            }
        }
        Ok(true)
    }

    /// Handles a file that has been read to its current end. Publishes an unterminated last line if it counts
    /// as complete, and keeps the tail if the next scan needs it.
    fn reach_end(&mut self, file: Opened<'_>, mut tail: Tail) -> Result<(), ReadError> {
        // A compressed file doesn't grow, and `disruptor run` (`is_local`) doesn't wait for more data.
        let has_ended = file.content.is_compressed || self.is_local;
        if has_ended {
            tail.reading.decoder.finish();
            return self.publish(file.number, &mut tail);
        }
        let is_idle = is_file_idle(&tail, file.entry);
        if has_partial_event(&tail) {
            decode_partial_event(&mut tail, is_idle);
            self.publish(file.number, &mut tail)?;
        }
        self.keep_tail_if_needed(file, tail, is_idle);
        Ok(())
    }

    /// Keeps the tail for the next scan if the file stays open, or if a part of an event is still buffered.
    fn keep_tail_if_needed(&mut self, file: Opened<'_>, mut tail: Tail, is_idle: bool) {
        let Opened { number, entry, content, .. } = file;
        if self.stays_open(entry, is_idle) {
            tail.file = Some(content.file);
            self.tails.insert(number, tail);
        } else if has_partial_event(&tail) {
            // Close the file if the input can open it again by its path. `is_held` means that it can't: the
            // file was moved away or deleted, so only this handle still reaches it.
            tail.file = if entry.is_held() { Some(content.file) } else { None };
            self.tails.insert(number, tail);
        }
    }

    /// Whether a file stays open until the next scan. If the input names a single file, that file always
    /// stays open. Other files stay open while they aren't idle, up to `MAX_OPEN_FILES`.
    fn stays_open(&self, entry: &Entry, is_idle: bool) -> bool {
        // `is_named` is true if the file matches the input's path, and false for a rotated or moved file.
        let is_single_file = entry.is_named() && self.selector.single_file().is_some();
        is_single_file || (!is_idle && self.tails.len() < MAX_OPEN_FILES)
    }

    /// Publishes a tail's complete events, and notes whether the file's position has moved, even after an
    /// error.
    fn publish(&mut self, number: u64, tail: &mut Tail) -> Result<(), ReadError> {
        let known = self.known.get(number).expect("the scan has found it");
        let before = (known.published, known.consumed());
        let result = tail.publish(known, &mut self.feed);
        self.has_advanced |= before != (known.published, known.consumed());
        result.map_err(ReadError::Content)
    }
}
