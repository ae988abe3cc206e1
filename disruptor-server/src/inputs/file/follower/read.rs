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
    /// Converts this error into a `Blocked`, which says when the file may be read again. `started` is when
    /// the failed attempt began. A request to stop is passed on as `Err`.
    fn into_blocked(self, entry: &Entry, started: Instant) -> Result<Blocked, Stop> {
        let (reason, invalid_version) = match self {
            Self::Io(Stop::Error(reason)) => (reason, None),
            // This version of the file is invalid, so a retry must wait until the file changes.
            Self::Content(Stop::Error(reason)) => (reason, Some(entry.version)),
            Self::Io(Stop::Asked) | Self::Content(Stop::Asked) => return Err(Stop::Asked),
        };
        // An attempt can be slow, because a CSV file is decoded from its start each time. So wait at least
        // ten times as long as this attempt took.
        let now = Instant::now();
        let delay = RETRY_INTERVAL.max(10 * started.elapsed());
        Ok(Blocked { reason, invalid_version, retry_at: now + delay })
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
    let unchanged_for = tail.changed_at.elapsed();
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

/// Tells the decoder whether to treat the partial event at the end of a file as complete. `is_idle` says that
/// the file hasn't been written to for `IDLE_TIME`.
fn decode_partial_event(tail: &mut Tail, is_idle: bool) {
    // After an unclosed quote, all appended lines become part of one row, which never ends. So flush that row
    // after `IDLE_TIME`, even if the file keeps growing. The decoder then reports the error.
    let is_stuck = tail.ends_with_line && tail.unclosed_for(IDLE_TIME).is_some();
    if is_idle || is_stuck {
        // The rest of the event probably won't come, so treat the event as complete.
        tail.reading.decoder.flush();
    } else {
        // More may come. This call decodes the event only if it is a complete JSON object or array.
        tail.reading.decoder.idle();
    }
}

impl Follower {
    fn known(&mut self, number: u64) -> &mut Known {
        self.known.get_mut(number).expect("the scan has found it")
    }

    /// Reads and publishes the new data in a file. Returns false if the file has changed since the scan,
    /// which must then be repeated.
    ///
    /// A read error doesn't fail this call. It only blocks this file until a retry, and the result is true.
    pub(super) fn publish_new_events(&mut self, number: u64, entry: &Entry) -> Result<bool, Stop> {
        // `tails` keeps a file's handle and decoder between scans. While a file is in `tails`, work may
        // remain even if all its bytes are read: closing the handle, or flushing the decoder.
        let is_finished = self.known(number).is_read() && !self.tails.contains_key(&number);
        if is_finished || self.is_blocked(number, entry) {
            return Ok(true);
        }
        let started = Instant::now();
        match self.open_and_publish(number, entry) {
            Ok(matches_scan) => {
                if matches_scan {
                    self.unblock(number);
                }
                Ok(matches_scan)
            }
            Err(error) => {
                self.block(number, error.into_blocked(entry, started)?);
                Ok(true)
            }
        }
    }

    /// Whether an earlier error still keeps a file from being read: its retry isn't due yet, or its content
    /// was invalid and hasn't changed since.
    fn is_blocked(&self, number: u64, entry: &Entry) -> bool {
        let Some(blocked) = self.blocked.get(&number) else { return false };
        let is_still_invalid = blocked.invalid_version == Some(entry.version);
        Instant::now() < blocked.retry_at || is_still_invalid
    }

    /// Records a file's error. The positions will then be stored at the end of this scan.
    fn block(&mut self, number: u64, blocked: Blocked) {
        let has_invalid_content = blocked.invalid_version.is_some();
        self.blocked.insert(number, blocked);
        self.known(number).has_invalid_content |= has_invalid_content;
        self.has_unstored_changes = true;
        self.has_new_file_error = true;
    }

    /// Forgets a file's error.
    fn unblock(&mut self, number: u64) {
        self.blocked.remove(&number);
        let was_invalid = std::mem::take(&mut self.known(number).has_invalid_content);
        // This flag is stored with the positions, so they must be stored again if it has changed.
        self.has_unstored_changes |= was_invalid;
    }

    /// Opens a file, and publishes its new events. Returns false if the file has changed since the scan.
    ///
    /// A *tail* holds a file's decoder and offset. If an earlier call has kept one, reading resumes with it.
    fn open_and_publish(&mut self, number: u64, entry: &Entry) -> Result<bool, ReadError> {
        let fingerprint = self.known(number).fingerprint.expect("the scan has taken it");
        let opened = entry.open();
        let is_moved_or_gone = opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_moved_or_gone {
            // The file was renamed or deleted since the scan. Keep its tail, because the next scan may find
            // the file again.
            return Ok(false);
        }
        // After any other error, the retry must begin at the stored position, not at the tail's offset. So
        // remove the tail before `?` can return the error.
        let kept_tail = self.tails.remove(&number);
        let content = opened.map_err(io_error(entry))?;
        let file = Opened { number, entry, content, fingerprint };
        if let Some(tail) = kept_tail {
            return self.read_from_tail(file, tail);
        }
        // `begin_tail` gives no tail if the file has changed.
        let Some(tail) = self.begin_tail(&file)? else { return Ok(false) };
        self.read_from_tail(file, tail)
    }

    /// Publishes a file's events from `tail.offset` up to the length that the last scan has measured. Returns
    /// false if the file has changed since that scan.
    fn read_from_tail(&mut self, file: Opened<'_>, mut tail: Tail) -> Result<bool, ReadError> {
        tail.update_path_if_renamed(file.entry);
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
        let has_inherited_schema = self.known.inherit_schema(number);
        if has_inherited_schema {
            self.store().map_err(ReadError::Io)?;
            self.positions.wait_for_replicas(&self.feed.progress).map_err(ReadError::Io)?;
        }
        let known = self.known.get(number).expect("the scan has found it");
        let options = options(&self.input, known);
        let name = entry.path.display().to_string();
        let mut reading = Reading::new(name, Decoder::new(options.clone()), self.input.skip_mistakes);
        // An event's id is this prefix, followed by the event's index in the file.
        reading.id_prefix = Some(format!("{}/{number}", self.id_prefix));
        let tail_or_error = Tail::new(reading, options, known, entry, &file.content);
        // Check the file before passing on an error. If the file was rewritten, the error may be about the
        // new content.
        if !file.is_intact()? {
            return Ok(None);
        }
        tail_or_error.map(Some).map_err(ReadError::Content)
    }

    /// Reads the file up to the length that the scan has measured, and publishes its events. Returns false if
    /// the file has changed since the scan.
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
            tail.changed_at = Instant::now();
            tail.ends_with_line = chunk.ends_with(b"\n");
            tail.reading.decoder.push(chunk);
            self.publish_decoded(file.number, tail)?;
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
        // A compressed file doesn't grow, and a one-shot input doesn't wait for more data.
        let has_ended = file.content.is_compressed || self.is_one_shot;
        if has_ended {
            tail.reading.decoder.finish();
            return self.publish_decoded(file.number, &mut tail);
        }
        let is_idle = is_file_idle(&tail, file.entry);
        if has_partial_event(&tail) {
            decode_partial_event(&mut tail, is_idle);
            self.publish_decoded(file.number, &mut tail)?;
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
        let is_single_file = entry.matches_path() && self.selector.single_file().is_some();
        is_single_file || (!is_idle && self.tails.len() < MAX_OPEN_FILES)
    }

    /// Publishes the complete events that `tail` has decoded from the file with this number.
    fn publish_decoded(&mut self, number: u64, tail: &mut Tail) -> Result<(), ReadError> {
        let known = self.known.get_mut(number).expect("the scan has found it");
        let before = (known.published, known.consumed());
        let result = tail.publish(known, &mut self.feed);
        // Compare even if `result` is an error, because some events may have been published before it.
        self.has_unstored_changes |= before != (known.published, known.consumed());
        result.map_err(ReadError::Content)
    }
}
