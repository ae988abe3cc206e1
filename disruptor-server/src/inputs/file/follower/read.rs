//! Reads and publishes the new bytes of one file.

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

impl Follower {
    fn known(&mut self, number: u64) -> &mut Known {
        self.known.get(number).expect("the scan has found it")
    }

    /// Reads and publishes the new data in a file. Returns false if the scan must be repeated, because the
    /// file has changed since then.
    ///
    /// An error in reading doesn't fail this call. It blocks only this file, which is retried after a delay.
    /// A file with invalid content stays blocked until it has also changed.
    pub(super) fn follow(&mut self, number: u64, entry: &Entry) -> Result<bool, Stop> {
        let is_still_invalid = |blocked: &Blocked| blocked.version == Some(entry.version);
        let is_blocked = |blocked: &Blocked| Instant::now() < blocked.retry || is_still_invalid(blocked);
        let is_finished = self.known(number).is_read() && !self.tails.contains_key(&number);
        if is_finished || self.blocked.get(&number).is_some_and(is_blocked) {
            return Ok(true);
        }
        let started = Instant::now();
        let (reason, is_invalid) = match self.read(number, entry) {
            Ok(matches_scan) => {
                if matches_scan {
                    self.unblock(number);
                }
                return Ok(matches_scan);
            }
            Err(ReadError::Io(Stop::Error(reason))) => (reason, false),
            Err(ReadError::Content(Stop::Error(reason))) => (reason, true),
            Err(ReadError::Io(Stop::Asked) | ReadError::Content(Stop::Asked)) => return Err(Stop::Asked),
        };
        // Wait at least ten times as long as this attempt took. Each attempt decodes a CSV file from its
        // start, which can be slow.
        let retry = Instant::now() + RETRY_INTERVAL.max(10 * started.elapsed());
        self.block(number, Blocked { reason, version: is_invalid.then_some(entry.version), retry });
        Ok(true)
    }

    /// Records a file's error. The positions will then be stored at the end of this scan.
    fn block(&mut self, number: u64, blocked: Blocked) {
        // After an I/O error, `blocked` has no version.
        let has_invalid_content = blocked.version.is_some();
        self.blocked.insert(number, blocked);
        self.known(number).is_invalid |= has_invalid_content;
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

    /// Publishes the events in a file, from its position to the end of its fingerprint. Returns false if the
    /// file has changed since the scan.
    fn read(&mut self, number: u64, entry: &Entry) -> Result<bool, ReadError> {
        let fingerprint = self.known(number).fingerprint.expect("the scan has taken it");
        let tail = self.tails.remove(&number);
        let content = match entry.open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                if let Some(tail) = tail {
                    self.tails.insert(number, tail);
                }
                return Ok(false);
            }
            content => content.map_err(io_error(entry))?,
        };
        let file = Opened { number, entry, content, fingerprint };
        let mut tail = match tail {
            Some(tail) => tail,
            None => {
                let Some(tail) = self.begin_tail(&file)? else { return Ok(false) };
                tail
            }
        };
        tail.follow(entry);
        let reader = file.content.reader(tail.offset).map_err(io_error(entry))?;
        let mut reader = reader.take(fingerprint.length.saturating_sub(tail.offset));
        if !self.publish_chunks(&file, &mut reader, &mut tail)? {
            self.tails.insert(number, tail);
            return Ok(false);
        }
        self.reach_end(file, tail)?;
        Ok(true)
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
        reading.id = Some(format!("{}/{number}", self.id));
        let tail = Tail::new(reading, options, known, entry, &file.content);
        // Check the file first. If it was rewritten, an error in `tail` may be about the new content.
        if !file.is_intact()? {
            return Ok(None);
        }
        tail.map(Some).map_err(ReadError::Content)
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

    /// Handles a file that has been read to its current end. Publishes an unterminated last line if the file
    /// has ended or is idle. Keeps the tail for the next scan if the file stays open, or if a part of an
    /// event is still buffered.
    fn reach_end(&mut self, file: Opened<'_>, mut tail: Tail) -> Result<(), ReadError> {
        let Opened { number, entry, content, .. } = file;
        // A compressed file doesn't grow, and `disruptor run` (`is_local`) doesn't wait for more data.
        let has_ended = content.is_compressed || self.is_local;
        if has_ended {
            tail.reading.decoder.finish();
            return self.publish(number, &mut tail);
        }
        let unchanged_for = tail.changed.elapsed();
        // The file's modification time isn't reliable on its own, because it may come from another machine's
        // clock. So this input must also have seen no change for a while.
        let was_modified_long_ago = || unchanged_for >= STORE_INTERVAL && entry.version.age() >= IDLE_TIME;
        let is_idle = unchanged_for >= IDLE_TIME || was_modified_long_ago();
        if !tail.reading.decoder.is_settled() {
            // A row with an unclosed quote would never end, even while more rows are appended. After
            // `IDLE_TIME`, flush the decoder so that it reports the error.
            let is_stuck = tail.ends_with_line && tail.unclosed_for(IDLE_TIME).is_some();
            if is_idle || is_stuck {
                tail.reading.decoder.flush();
            } else {
                tail.reading.decoder.idle();
            }
            self.publish(number, &mut tail)?;
        }
        let is_single_file = entry.is_named() && self.selector.single_file().is_some();
        let may_open_another = self.tails.len() < MAX_OPEN_FILES;
        let stays_open = is_single_file || (!is_idle && may_open_another);
        if stays_open || !tail.reading.decoder.is_settled() {
            // A held file has no name that the input could open again, so its handle must be kept.
            let keeps_handle = stays_open || entry.is_held();
            tail.file = keeps_handle.then_some(content.file);
            self.tails.insert(number, tail);
        }
        Ok(())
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
