//! Writes events to files, one line of JSON per event.
//!
//! An event counts as handled only if its line was just written to a file that still exists, or was found in
//! one of the stage's own files. If another process changes the current file, the stage starts a new file.

mod fence;
mod ledger;
mod recovery;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use bytes::BytesMut;
use disruptor_engine::{ConsumeError, Consumer, Event, Sequence, Start};

use super::handler::{Failure, Handler, NO_EVENT, Recipe, Taken};
use super::lease::Lease;
use super::{Check, Context, Kind, MAX_BATCH_BYTES};
use crate::lines::{Frame, Writer};
use crate::util::lock;
use disruptor_api::{FileStage, Secret};
use fence::Fence;
use ledger::{InStream, Ledger, Location, Stamp};
use recovery::{End, Search, evict, find_end};

/// The maximum number of events in one write.
const MAX_BATCH_EVENTS: usize = 1_024;

/// The smallest allowed value of the option `rotate`.
const MIN_ROTATE_BYTES: u64 = 1 << 10;

impl<'a> Kind<'a> for &'a FileStage {
    fn name(&self) -> &'static str {
        "file"
    }

    fn stuck_help(&self) -> Option<&'static str> {
        Some("Check whether the stage's disk is full, slow or unmounted.")
    }

    fn idle_files(&self) -> usize {
        1
    }

    fn check(&self, check: &mut Check<'_>) {
        if let Some(directory) = &self.directory
            && let Some(permissions) = check.permissions()
            && !permissions.allows_directory(Path::new(directory))
        {
            let help = "leave `directory` out, or let the operator add it to `allow.directories` in \
                        the server's configuration";
            let text = format!("this server may not write to `{}`", directory.escape_debug());
            check.forbid("/directory", text, help);
        }
        if self.rotate.0 < MIN_ROTATE_BYTES {
            check.error("/rotate", format!("a file of {} is too small", self.rotate), "choose 1 KiB or more");
        }
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let location = locate(self, context);
        let lease = Lease::new(&context.environment.neighbours, context.definition);
        let stage = FileStage::clone(self);
        // `Files::open` uses this consumer to check that the existing files hold this pipeline's events.
        let consumer = Mutex::new(context.stream.consumer(Start::Live));
        Recipe::new(move || {
            Files::open(location.clone(), lease.clone(), &stage, &mut lock(&consumer)).map_err(|error| {
                // `Files::open` syncs the lines that the stage wrote earlier. If it fails, those lines may be
                // lost. So return `Rewind`, which delivers their events to the stage again.
                Failure::Rewind(format!("cannot open the files in {}: {error}", location.directory.display()))
            })
        })
    }

    fn secrets(&self) -> Vec<(String, &'a Secret)> {
        Vec::new()
    }

    fn uses_host(&self) -> bool {
        self.directory.is_some()
    }

    fn targets(&self) -> Vec<(String, &'a str)> {
        Vec::new()
    }
}

/// Decides where a stage keeps its files and its ledger.
fn locate(stage: &FileStage, context: &Context<'_>) -> Location {
    let name = context.name;
    let files_root = context.directory.join("files");
    let owner = format!("{}.{name}", context.definition.name);
    let directory = match &stage.directory {
        Some(configured) => PathBuf::from(configured),
        None => files_root.join(name),
    };
    let local_ledger = files_root.join(format!("{name}.ledger"));
    let ledger = if stage.directory.is_some() && context.definition.is_replicated() {
        // Keep the ledger next to the files. The next leader may share this directory, and then needs the
        // ledger to append to the same files.
        directory.join(format!(".{owner}.ledger"))
    } else {
        local_ledger.clone()
    };
    // The stage's consumer is named after the stage.
    let has_handled_events =
        context.stream.consumers().iter().any(|consumer| consumer.name == name && consumer.position > 0);
    Location {
        directory,
        ledger,
        local_ledger,
        pipeline_directory: context.directory.to_owned(),
        owner,
        is_directory_private: stage.directory.is_none(),
        has_handled_events,
    }
}

/// Looks in the stream for the event with the stamp's sequence and time.
fn find_in_stream(consumer: &mut Consumer, stamp: &Stamp) -> io::Result<InStream> {
    consumer.seek(Start::At(stamp.sequence)).map_err(io::Error::other)?;
    match consumer.try_next() {
        Ok(Some(event)) if Stamp::of_event(&event) == *stamp => Ok(InStream::Yes),
        Ok(_) => Ok(InStream::No),
        Err(ConsumeError::Gone { .. }) => Ok(InStream::Unknown),
        Err(error) => Err(io::Error::other(error)),
    }
}

struct Files {
    ledger: Ledger,
    fence: Fence,
    rotate_bytes: u64,
    keep: Option<u32>,
    /// Whether the limit `keep` must be applied, because the stage has just opened or has created a file.
    must_remove_old_files: bool,
    current: Option<Current>,
    /// Events up to this sequence may already have been written.
    maybe_written_up_to: Sequence,
    search: Option<Search>,
    writer: Writer,
    buffer: BytesMut,
    /// The last event in the buffer.
    last_buffered: Sequence,
}

/// The file that is being written.
struct Current {
    file: File,
    path: PathBuf,
    /// The total length of the file's complete lines.
    length: u64,
    /// The length that is durable.
    synced_length: u64,
    /// The last event in the file.
    last_event: Sequence,
}

impl Current {
    /// Reopens a file to append after its last complete line. Returns `None` if the file has no such line, if
    /// that line isn't an event, or if the server may not write to the file.
    fn resume(path: PathBuf) -> io::Result<Option<Self>> {
        let file = match File::options().read(true).append(true).open(&path) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
            opened => opened?,
        };
        // An earlier sync may have failed, in this process or another. The page cache then still shows lines
        // that never reached the disk, and the sync below wouldn't write them. So drop the cached pages, and
        // read what the disk really has.
        evict(&file);
        let End { length, last } = find_end(&file)?;
        // Remove an incomplete last line, unless the file ends with lines that the stage hasn't written.
        if length == 0 || last.is_some() {
            file.set_len(length)?;
        }
        // The stage won't write the remaining lines again, so they must be durable.
        file.sync_data()?;
        let Some(last_event) = last else { return Ok(None) };
        Ok(Some(Self { file, path, length, synced_length: length, last_event: last_event.sequence }))
    }

    /// Appends complete lines, without a sync. Fails unless the file really has them afterwards.
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(lines) {
            // Some of the bytes may have reached the file, as on a full disk.
            self.shrink_to(self.length);
            return Err(error);
        }
        self.length += lines.len() as u64;
        // Check that the file wasn't deleted or truncated during the write. A rename is harmless, because the
        // renamed file still contains the lines.
        let has_lines = self.file.metadata().is_ok_and(|stat| stat.nlink() > 0 && stat.len() == self.length);
        if !has_lines {
            let name = self.path.file_name().unwrap_or_default().display();
            return Err(io::Error::other(format!("{name} was removed or changed during a write")));
        }
        Ok(())
    }

    /// Whether the file still has its original name, and its length matches what the stage wrote.
    fn is_untouched(&self) -> io::Result<bool> {
        let opened = self.file.metadata()?;
        let Ok(at_path) = fs::symlink_metadata(&self.path) else { return Ok(false) };
        let is_same_file = at_path.dev() == opened.dev() && at_path.ino() == opened.ino();
        Ok(is_same_file && at_path.len() == self.length)
    }

    /// Truncates the file to this length. It never extends a file that was truncated externally.
    fn shrink_to(&self, length: u64) {
        if self.file.metadata().is_ok_and(|it| it.len() > length) {
            // If this fails, the next batch finds that the file's length is wrong, and starts a new file.
            let _ = self.file.set_len(length);
        }
    }
}

impl Files {
    /// Opens the ledger. If possible, reopens the newest file for appending.
    fn open(
        location: Location,
        lease: Lease,
        stage: &FileStage,
        consumer: &mut Consumer,
    ) -> io::Result<Self> {
        // Opening rewrites the ledger, and may cut off a line.
        let mut fence = Fence::new(location.clone(), lease);
        let _lock = fence.lock()?;
        let ledger = Ledger::open(location, |stamp| find_in_stream(consumer, stamp))?;
        // `find_in_stream` has left `consumer` at old events, with their journal segment open. Move
        // `consumer` to the stream's end, so that retention can remove that segment.
        consumer.seek(Start::Live).map_err(io::Error::other)?;
        let current = match ledger.newest()? {
            Some(path) => Current::resume(path)?,
            None => None,
        };
        let last = current.as_ref().map(|current| current.last_event);
        tracing::debug!(directory = %ledger.directory().display(), last, "a file stage has opened its files");
        Ok(Self {
            // If the last event is unknown, any event may be in the older files.
            maybe_written_up_to: last.unwrap_or(Sequence::MAX),
            ledger,
            fence,
            rotate_bytes: stage.rotate.0,
            keep: stage.keep,
            must_remove_old_files: true,
            current,
            search: None,
            // The stage needs the sequence and time, to recognise a line later.
            writer: Writer::new(Frame::Lines),
            buffer: BytesMut::new(),
            last_buffered: NO_EVENT,
        })
    }

    /// Returns a failure that is retried without limit, because the event isn't at fault.
    fn write_failure(&self, error: &io::Error) -> Failure {
        Failure::Wait(format!("cannot write to {}: {error}", self.ledger.directory().display()))
    }

    /// Whether the stage's files already have the line of the event `sequence`, from before a crash or a
    /// failure. The line to look for is `self.buffer[start..]`.
    fn search_files_for_line(&mut self, sequence: Sequence, start: usize) -> io::Result<bool> {
        let mut search = match self.search.take() {
            // A search only moves forward, so it can be reused only for a later event. A retried batch may go
            // back to an earlier event.
            Some(search) if search.last_sought < sequence => search,
            _ => Search::new(self.ledger.files_with_events_from(sequence)),
        };
        let has_line = search.advance_and_compare(sequence, &self.buffer[start..])?;
        if search.has_ended() {
            // The search has read all files without finding a later event, so later events need no search.
            self.maybe_written_up_to = self.maybe_written_up_to.min(sequence);
        } else if sequence < self.maybe_written_up_to {
            self.search = Some(search);
        }
        Ok(has_line)
    }

    /// Whether the buffer, which begins with the event `first`, can be appended to the current file. It can't
    /// if the file is full, already has that event or a later one, or was changed by another process.
    fn can_append(&self, first: Sequence) -> bool {
        let Some(current) = &self.current else { return false };
        let has_room = current.length < self.rotate_bytes;
        let keeps_order = current.last_event < first;
        has_room && keeps_order && matches!(current.is_untouched(), Ok(true))
    }

    /// Appends the buffer to the current file, without a sync. If there is no current file, this creates one
    /// that is named after `first`, the first event in the buffer.
    fn append_buffer(&mut self, first: Stamp) -> io::Result<()> {
        let current = match &mut self.current {
            Some(current) => {
                assert!(
                    current.last_event < first.sequence,
                    "a search relies on ascending events in each file"
                );
                current
            }
            None => {
                let (file, path) = self.ledger.create(first)?;
                self.must_remove_old_files = true;
                self.current.insert(Current { file, path, length: 0, synced_length: 0, last_event: NO_EVENT })
            }
        };
        current.append(&self.buffer)?;
        current.last_event = self.last_buffered;
        // If these events are delivered again after a failure, `take` must search the files for them.
        self.maybe_written_up_to = self.maybe_written_up_to.max(self.last_buffered);
        Ok(())
    }

    fn sync_current(&mut self) -> Result<(), Failure> {
        let Some(current) = &mut self.current else { return Ok(()) };
        if let Err(error) = current.file.sync_data() {
            return Err(Failure::Rewind(format!("cannot sync {}: {error}", current.path.display())));
        }
        current.synced_length = current.length;
        Ok(())
    }

    /// Removes the unsynced lines if this server still leads. A later leader may have read those lines, and
    /// then won't write them again.
    fn undo_failed_sync(&mut self) {
        if let Ok(_lock) = self.fence.lock() {
            self.remove_unsynced_lines();
        }
    }

    /// Truncates the current file to its last synced length, after a failed sync. The caller holds the fence.
    ///
    /// A second sync would falsely succeed, because the kernel reports a failed write only once, and the lost
    /// lines may still be readable from the page cache.
    fn remove_unsynced_lines(&self) {
        let Some(current) = &self.current else { return };
        // A former leader may have been paused since it took the fence. Keep the lines that a new leader has
        // appended.
        let has_grown = current.file.metadata().is_ok_and(|it| it.len() > current.length);
        if !has_grown {
            current.shrink_to(current.synced_length);
        }
    }
}

impl Handler for Files {
    fn batch(&self) -> usize {
        MAX_BATCH_EVENTS
    }

    fn is_full(&self) -> bool {
        // A batch ends once it fills the file that it will go to.
        let room_in_file = match &self.current {
            Some(current) if current.length < self.rotate_bytes => self.rotate_bytes - current.length,
            _ => self.rotate_bytes,
        };
        let max_batch_bytes = room_in_file.min(MAX_BATCH_BYTES as u64);
        self.buffer.len() as u64 >= max_batch_bytes
    }

    fn release(&mut self) {
        self.buffer = BytesMut::new();
    }

    fn begin(&mut self) {
        self.buffer.clear();
    }

    /// Adds the event's line to the buffer, unless the files already have it from before a crash or a
    /// failure.
    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure> {
        let sequence = event.sequence;
        let line_start = self.buffer.len();
        // Format the line first, because the search compares it with the lines in the files.
        self.writer.write(event, &mut self.buffer);
        let may_be_in_files = sequence <= self.maybe_written_up_to;
        let is_in_files = may_be_in_files
            && self
                .search_files_for_line(sequence, line_start)
                .map_err(|error| self.write_failure(&error))?;
        if is_in_files {
            self.buffer.truncate(line_start);
        } else {
            self.last_buffered = sequence;
        }
        Ok(Taken::Passed)
    }

    /// Writes the batch's lines to the current file, or to a new one.
    fn finish(&mut self) -> Result<(), Failure> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let _lock = self.fence.lock().map_err(|error| self.write_failure(&error))?;
        let first = Stamp::of_line(&self.buffer).expect("each line begins with sequence and time");
        if !self.can_append(first.sequence) {
            // Close the current file, so that `append_buffer` creates a new one. Sync it first, because later
            // syncs cover only the new file.
            self.sync_current().inspect_err(|_| self.remove_unsynced_lines())?;
            self.current = None;
        }
        self.append_buffer(first).map_err(|error| self.write_failure(&error))?;
        if self.must_remove_old_files
            && let Some(keep) = self.keep
        {
            // The newest file is being written, so it always stays.
            self.ledger.remove_old(keep.max(1) as usize).map_err(|error| {
                let directory = self.ledger.directory().display();
                Failure::Wait(format!("cannot remove old files from {directory}: {error}"))
            })?;
            self.must_remove_old_files = false;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Failure> {
        self.sync_current().inspect_err(|_| self.undo_failed_sync())
    }
}

#[cfg(test)]
mod tests;
