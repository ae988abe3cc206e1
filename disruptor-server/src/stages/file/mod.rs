//! Writes events to files, one line of JSON per event.
//!
//! An event counts as handled only if its line was just written to a file that still exists, or was found in
//! one of the stage's own files. If another process changes the current file, the stage starts a new file.
//!
//! The *ledger* is the list of the files that the stage has created. A `Stamp` identifies an event by its
//! sequence and its time.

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
use super::{Check, Context, Kind, MAX_BATCH_BYTES};
use crate::lines::{Frame, Writer};
use crate::util::lock;
use disruptor_api::{FileStage, Secret};
use ledger::{Ledger, Location, Stamp};
use recovery::{End, Search, evict, find_end};

/// The maximum number of events in one write.
const MAX_BATCH_EVENTS: usize = 1_024;

impl<'a> Kind<'a> for &'a FileStage {
    fn name(&self) -> &'static str {
        "file"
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
        if self.rotate.0 < 1 << 10 {
            check.error("/rotate", format!("a file of {} is too small", self.rotate), "choose 1 KiB or more");
        }
    }

    fn build(&self, context: &Context<'_>) -> Recipe {
        let location = locate(self, context);
        let stage = FileStage::clone(self);
        // `Files::open` uses this consumer to check that the events in the existing files are this stream's.
        let events = Mutex::new(context.stream.consumer(Start::Live));
        Recipe::new(move || {
            Files::open(location.clone(), &stage, &mut lock(&events)).map_err(|error| {
                // Opening syncs the lines that an earlier handler has written. If it fails, those lines may
                // be lost, so rewind to write them again.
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
    let own = context.directory.join("files");
    let owner = format!("{}.{name}", context.definition.name);
    let directory = stage.directory.as_ref().map_or_else(|| own.join(name), PathBuf::from);
    let ledger = if stage.directory.is_some() && context.definition.is_replicated() {
        // Keep the ledger next to the files. The next leader may share this directory, and then needs the
        // ledger to append to the same files.
        directory.join(format!(".{owner}.ledger"))
    } else {
        own.join(format!("{name}.ledger"))
    };
    // `has_run` matters only if the ledger is missing. If the stage has handled events nevertheless, an older
    // version of the server wrote its files.
    let has_run = context.stream.consumers().iter().any(|it| it.name == name && it.position > 0);
    let is_private = stage.directory.is_none();
    Location { directory, ledger, home: context.directory.to_owned(), owner, is_private, has_run }
}

/// Whether the stream's event at the stamp's sequence also has the stamp's time, and so is the same event.
/// Returns `None` if retention has removed that sequence.
fn is_in_stream(events: &mut Consumer, stamp: &Stamp) -> io::Result<Option<bool>> {
    events.seek(Start::At(stamp.sequence)).map_err(io::Error::other)?;
    match events.try_next() {
        Ok(event) => Ok(Some(event.is_some_and(|event| Stamp::of_event(&event) == *stamp))),
        Err(ConsumeError::Gone { .. }) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Cuts off whatever follows a file's last complete line, and returns where that line ends. If that complete
/// line isn't an event, the file stays as it is.
fn remove_incomplete_line(file: &File) -> io::Result<End> {
    let end = find_end(file)?;
    // The stage writes only events, so any other complete line is another program's.
    let ends_with_foreign_line = end.length > 0 && end.last.is_none();
    if !ends_with_foreign_line {
        file.set_len(end.length)?;
    }
    Ok(end)
}

struct Files {
    ledger: Ledger,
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
    synced: u64,
    /// The last event in the file.
    last: Sequence,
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
        let End { length, last } = remove_incomplete_line(&file)?;
        // The stage won't write the remaining lines again, so they must be durable.
        file.sync_data()?;
        let Some(last_event) = last else { return Ok(None) };
        Ok(Some(Self { file, path, length, synced: length, last: last_event.sequence }))
    }

    /// Appends complete lines, without a sync. Fails unless the file really has them afterwards.
    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        if let Err(error) = self.file.write_all(lines) {
            // Some of the bytes may have reached the file, as on a full disk.
            self.cut(self.length);
            return Err(error);
        }
        self.length += lines.len() as u64;
        // Check that the file wasn't deleted or truncated during the write. A rename is harmless, because the
        // renamed file still contains the lines.
        let has_lines = self.file.metadata().is_ok_and(|it| it.nlink() > 0 && it.len() == self.length);
        if !has_lines {
            let name = self.path.file_name().unwrap_or_default().display();
            return Err(io::Error::other(format!("{name} was removed or changed during a write")));
        }
        Ok(())
    }

    /// Whether the file still has its original name, and its length matches what the stage wrote.
    fn is_untouched(&self) -> io::Result<bool> {
        let own = self.file.metadata()?;
        let named = fs::symlink_metadata(&self.path);
        Ok(named.is_ok_and(|it| (it.dev(), it.ino(), it.len()) == (own.dev(), own.ino(), self.length)))
    }

    /// Truncates the file to this length. It never extends a file that was truncated externally.
    fn cut(&self, length: u64) {
        if self.file.metadata().is_ok_and(|it| it.len() > length) {
            // If this fails, the next batch finds that the file's length is wrong, and starts a new file.
            let _ = self.file.set_len(length);
        }
    }
}

impl Files {
    /// Opens the ledger, and reopens the newest file to append to it, if that is possible.
    fn open(location: Location, stage: &FileStage, events: &mut Consumer) -> io::Result<Self> {
        // The ledger drops files whose events aren't in the stream: those of an earlier pipeline with the
        // same name, and those whose events were lost in a failover.
        let ledger = Ledger::open(location, |stamp| is_in_stream(events, stamp))?;
        // Seek away from the old events, so that the consumer closes their segment and retention can remove
        // it.
        events.seek(Start::Live).map_err(io::Error::other)?;
        let current = match ledger.newest()? {
            Some(path) => Current::resume(path)?,
            None => None,
        };
        let last = current.as_ref().map(|current| current.last);
        tracing::debug!(directory = %ledger.directory().display(), last, "a file stage has opened its files");
        // Each line needs its event's sequence and time, by which the stage recognises it later.
        let is_bare = false;
        Ok(Self {
            // If the last event is unknown, any event may be in the older files.
            maybe_written_up_to: last.unwrap_or(Sequence::MAX),
            ledger,
            rotate_bytes: stage.rotate.0,
            keep: stage.keep,
            // This makes the first write apply the limit `keep` to the existing files.
            must_remove_old_files: true,
            current,
            search: None,
            writer: Writer::new(Frame::Lines, is_bare),
            buffer: BytesMut::new(),
            last_buffered: NO_EVENT,
        })
    }

    /// Returns a failure that is retried without limit, because the event isn't at fault.
    fn failed(&self, error: &io::Error) -> Failure {
        Failure::Wait(format!("cannot write to {}: {error}", self.ledger.directory().display()))
    }

    /// Searches the stage's files for the line of the event `sequence`, which may have been written before a
    /// crash or a failure. The buffer has that line from the offset `start` to its end.
    fn has_line(&mut self, sequence: Sequence, start: usize) -> io::Result<bool> {
        let mut search = self.take_search(sequence);
        let has_line = search.has(sequence, &self.buffer[start..])?;
        self.prepare_next_search(search, sequence);
        Ok(has_line)
    }

    /// Returns a search that can find the event `sequence`: the previous one if possible, or else a new one.
    fn take_search(&mut self, sequence: Sequence) -> Search {
        match self.search.take() {
            Some(search) if search.position < sequence => search,
            // A search only moves forward, so it can't be reused when a retried batch goes back to an earlier
            // event. Search the files that may have `sequence` or later events.
            _ => Search::new(self.ledger.since(sequence)),
        }
    }

    /// Keeps `search`, which has just looked for `sequence`, for the next event. Drops it if the files can't
    /// have any later event.
    fn prepare_next_search(&mut self, search: Search, sequence: Sequence) {
        if search.has_ended() {
            // The search has read all files, so events after `sequence` can't be in them.
            self.maybe_written_up_to = self.maybe_written_up_to.min(sequence);
        } else if sequence < self.maybe_written_up_to {
            self.search = Some(search);
        }
    }

    /// Whether the buffer, which begins with the event `first`, can be appended to the current file. It can't
    /// if the file is full, already has that event or a later one, or was changed by another process.
    fn can_append(&self, first: Sequence) -> bool {
        self.current.as_ref().is_some_and(|current| {
            current.length < self.rotate_bytes
                && current.last < first
                && current.is_untouched().unwrap_or(false)
        })
    }

    /// Appends the buffer to the current file, without a sync. If there is no current file, this creates one
    /// that is named after `first`, the first event in the buffer.
    fn append_buffer(&mut self, first: Stamp) -> io::Result<()> {
        let current = match &mut self.current {
            Some(current) => {
                assert!(current.last < first.sequence, "a search relies on ascending events in each file");
                current
            }
            None => {
                let (file, path) = self.ledger.create(first)?;
                self.must_remove_old_files = true;
                self.current.insert(Current { file, path, length: 0, synced: 0, last: NO_EVENT })
            }
        };
        current.append(&self.buffer)?;
        current.last = self.last_buffered;
        // If these events are delivered again after a failure, `take` must search the files for them.
        self.maybe_written_up_to = self.maybe_written_up_to.max(self.last_buffered);
        Ok(())
    }

    /// Removes the oldest files, if the stage's option `keep` limits their number.
    fn remove_old_files(&mut self) -> Result<(), Failure> {
        let Some(keep) = self.keep else { return Ok(()) };
        // The newest file always stays, because it is being written.
        self.ledger.remove_old(keep.max(1) as usize).map_err(|error| {
            let directory = self.ledger.directory().display();
            Failure::Wait(format!("cannot remove old files from {directory}: {error}"))
        })
    }
}

impl Handler for Files {
    fn batch(&self) -> usize {
        MAX_BATCH_EVENTS
    }

    fn is_full(&self) -> bool {
        let length = self.current.as_ref().map_or(0, |current| current.length);
        // A batch ends once it fills the room left in the current file. If that file is full already, the
        // batch goes to a new file, and has all of its room.
        let room = if length < self.rotate_bytes { self.rotate_bytes - length } else { self.rotate_bytes };
        self.buffer.len() as u64 >= room.min(MAX_BATCH_BYTES as u64)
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
        let is_in_files = sequence <= self.maybe_written_up_to
            && self.has_line(sequence, line_start).map_err(|error| self.failed(&error))?;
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
        let first = Stamp::of_line(&self.buffer).expect("each line begins with sequence and time");
        if !self.can_append(first.sequence) {
            // Close the current file, so that `append_buffer` creates a new one. Sync it first, because later
            // syncs cover only the new file.
            self.sync()?;
            self.current = None;
        }
        self.append_buffer(first).map_err(|error| self.failed(&error))?;
        if self.must_remove_old_files {
            self.remove_old_files()?;
            self.must_remove_old_files = false;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Failure> {
        let Some(current) = &mut self.current else { return Ok(()) };
        if let Err(error) = current.file.sync_data() {
            // Truncate the file to its last synced length. A second sync would falsely succeed, because the
            // kernel reports a failed write only once, and the lost lines may still be readable from the page
            // cache.
            current.cut(current.synced);
            return Err(Failure::Rewind(format!("cannot sync {}: {error}", current.path.display())));
        }
        current.synced = current.length;
        Ok(())
    }
}
