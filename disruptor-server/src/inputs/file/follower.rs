//! The thread of a file input. It scans for files, stores the result, and only then reads them.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use disruptor_api::FileInput;
use disruptor_engine::{ConsumeError, Start, Stream};

use super::content::{Content, read_chunk};
use super::entry::{Entry, Role, Version};
use super::events::first_events;
use super::known::{AllKnown, Known};
use super::listing::Selector;
use super::matching::{Matches, Rules};
use super::positions::Positions;
use super::scanner::{Scan, Scanner};
use super::tail::{ReadError, Tail};
use crate::inputs::Context;
use crate::inputs::feed::{Feed, Stop};
use crate::inputs::reading::CHUNK_BYTES;

const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long a file may be missing or incomplete before that counts.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// How often the positions are stored while files are read, for each thousand files.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of files that stay open between two scans.
const MAX_OPEN_FILES: usize = 64;

pub(super) struct Follower {
    input: FileInput,
    id_prefix: String,
    /// True under `disruptor run`, where the input ends when it has read everything, or at the first error.
    is_one_shot: bool,
    is_replicated: bool,
    positions: Positions,
    feed: Feed,
    scanner: Scanner,
    known: AllKnown,
    /// Whether the input has never scanned, in this run or an earlier one.
    is_new: bool,
    stored_at: Instant,
    has_unstored_changes: bool,
    /// By the numbers of their files.
    tails: BTreeMap<u64, Tail>,
    blocked: BTreeMap<u64, Blocked>,
}

/// A file in which reading has stopped at an error.
struct Blocked {
    reason: String,
    /// The version with invalid content, which isn't read again. `None` after an I/O error.
    invalid_version: Option<Version>,
    retry_at: Instant,
}

impl Follower {
    /// Returns the function that runs on the input's thread.
    pub(super) fn build(input: FileInput, context: &Context<'_>, feed: Feed) -> Box<dyn FnOnce() + Send> {
        let Context { name, directory, stream, is_replicated, sources } = *context;
        let mut follower = Self {
            id_prefix: format!("input/{name}"),
            is_one_shot: sources.is_run_command,
            is_replicated,
            positions: Positions::new(directory, name, is_replicated.then_some(stream)),
            scanner: Scanner::new(Selector::new(Path::new(&input.path), sources.clone())),
            known: AllKnown::new(),
            is_new: true,
            stored_at: Instant::now(),
            has_unstored_changes: false,
            tails: BTreeMap::new(),
            blocked: BTreeMap::new(),
            input,
            feed,
        };
        let (mut loaded, stream) = (follower.load(), stream.clone());
        Box::new(move || {
            let unrecovered = |error| format!("cannot recover the read positions of the files: {error}");
            while let Err(reason) = loaded.and_then(|()| follower.recover(&stream).map_err(unrecovered)) {
                if follower.ends_after(reason) {
                    return;
                }
                loaded = follower.load();
            }
            follower.feed.progress.show_running();
            follower.run();
        })
    }

    fn load(&mut self) -> Result<(), String> {
        if let Some(mut known) = self.positions.load()? {
            known.migrate();
            known.files.iter_mut().for_each(|file| file.is_expected = self.is_replicated);
            (self.known, self.is_new) = (known, false);
        }
        Ok(())
    }

    /// Counts the events that were published after the positions were stored. Their ids are
    /// `PREFIX/FILE/INDEX`.
    fn recover(&mut self, stream: &Stream) -> Result<(), ConsumeError> {
        if self.is_new {
            return Ok(());
        }
        let mut consumer = stream.consumer(Start::At(self.known.sequence));
        let end = stream.committed();
        while consumer.next_sequence() < end {
            let event = match consumer.try_next() {
                Ok(Some(event)) => event,
                Ok(None) => break,
                Err(ConsumeError::Gone { first, .. }) => {
                    consumer.seek(Start::At(first))?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let own_id = event.id().and_then(|id| id.strip_prefix(&self.id_prefix)?.strip_prefix('/'));
            if let Some((number, index)) = own_id.and_then(|id| id.split_once('/'))
                && let (Ok(number), Ok(index)) = (number.parse(), index.parse())
                && let Some(file) = self.known.position(number)
            {
                self.known.files[file].note_recovered(index, event.payload());
                self.known.sequence = event.sequence + 1;
            }
        }
        Ok(())
    }

    fn run(mut self) {
        loop {
            let ends = match self.scan_and_read() {
                Ok(true) => self.is_one_shot || self.feed.progress.sleep(SCAN_INTERVAL),
                Ok(false) => self.feed.progress.sleep(SCAN_INTERVAL / 10),
                Err(Stop::Error(reason)) => self.ends_after(reason),
                Err(Stop::Asked) => true,
            };
            if ends {
                break;
            }
        }
        // If this fails, the next run recovers the positions from the stream.
        if self.has_unstored_changes {
            let _ = self.store();
        }
    }

    /// Shows an error, and sleeps until the retry. Returns whether the input must end instead.
    fn ends_after(&self, error: String) -> bool {
        if self.is_one_shot {
            self.feed.progress.show_failed(error);
            return true;
        }
        self.feed.progress.show_waiting(error);
        self.feed.progress.sleep(RETRY_INTERVAL)
    }

    fn store(&mut self) -> Result<(), Stop> {
        // `next_sequence` is 0 until this run publishes an event.
        self.known.sequence = self.known.sequence.max(self.feed.next_sequence());
        self.positions.store(&self.known, &self.feed.progress)?;
        (self.stored_at, self.has_unstored_changes) = (Instant::now(), false);
        Ok(())
    }

    fn store_if_due(&mut self) -> Result<(), Stop> {
        let interval = STORE_INTERVAL * self.known.files.len().div_ceil(1_000) as u32;
        if self.has_unstored_changes && self.stored_at.elapsed() >= interval { self.store() } else { Ok(()) }
    }

    /// Stores and replicates `known`. Only then may reading depend on it, so it takes effect only then.
    fn commit(&mut self, known: AllKnown) -> Result<(), Stop> {
        let before = std::mem::replace(&mut self.known, known);
        let result = self.store().and_then(|()| self.positions.wait_for_replicas(&self.feed.progress));
        result.inspect_err(|_| self.known = before)
    }

    /// Returns false if files have changed meanwhile, so that the scan must be repeated at once.
    fn scan_and_read(&mut self) -> Result<bool, Stop> {
        let held = self
            .tails
            .iter()
            .filter_map(|(number, tail)| tail.held(&self.known.files[self.known.position(*number)?]));
        let held = held.collect();
        let patience = if self.is_one_shot { Duration::ZERO } else { SETTLE_TIME };
        let rules = Rules { input: &self.input, is_first_scan: self.is_new, patience };
        let scanned = self.scanner.scan(&mut self.known, held, &rules).map_err(Stop::Error)?;
        let Some((known, scan)) = scanned else { return Ok(false) };
        if scan.matches.has_changed || self.is_new {
            self.commit(known)?;
            self.is_new = false;
        } else {
            self.known = known;
        }
        self.close_files(&scan.matches)?;
        let mut is_current = true;
        for (number, entry) in &scan.files {
            let file = self.known.position(*number).expect("the scan has found it");
            is_current &= self.follow(file, entry)?;
        }
        if self.is_one_shot && self.has_unstored_changes {
            self.store()?;
        }
        self.store_if_due()?;
        if is_current {
            self.show_status(&scan)?;
        }
        Ok(is_current)
    }

    /// Closes the files that are gone or in another inode now, and reports what may be lost.
    fn close_files(&mut self, matches: &Matches) -> Result<(), Stop> {
        matches.warnings.iter().for_each(|text| self.feed.progress.warn(text.clone()));
        matches.skipped.iter().for_each(|text| self.feed.progress.count_skipped(text.clone()));
        for number in &matches.reopened {
            self.tails.remove(number);
            self.blocked.remove(number);
        }
        for gone in &matches.gone {
            let (name, mut is_read) = (&gone.name, gone.is_read());
            self.blocked.remove(&gone.number);
            if let Some(mut tail) = self.tails.remove(&gone.number)
                && let Some(file) = self.known.position(gone.number)
                && tail.offset == gone.length()
            {
                // Nothing more can follow a last line without a line break.
                tail.pause(true);
                if let Err(Stop::Asked) = self.publish(file, &mut tail) {
                    return Err(Stop::Asked);
                }
                is_read = self.known.files[file].is_read();
            }
            let is_current_log = self.scanner.selector.single_file().is_some_and(|path| path.ends_with(name));
            if !is_read {
                self.feed.progress.count_skipped(format!("{name} disappeared before it was read to its end"));
            } else if is_current_log && !gone.was_seen && !gone.is_elsewhere {
                self.feed.progress.count_skipped(format!(
                    "{name} was removed while the input wasn't reading it: its last lines may be missing"
                ));
            }
        }
        Ok(())
    }

    /// Publishes a file's new events. An error blocks only this file. Returns false if the file has changed
    /// since the scan.
    fn follow(&mut self, file: usize, entry: &Entry) -> Result<bool, Stop> {
        let (known, started) = (&self.known.files[file], Instant::now());
        let number = known.number;
        let is_blocked = |it: &Blocked| started < it.retry_at || it.invalid_version == Some(entry.version);
        let is_finished = known.is_read() && !self.tails.contains_key(&number);
        if is_finished || known.edit.is_some() || self.blocked.get(&number).is_some_and(is_blocked) {
            return Ok(true);
        }
        let (reason, invalid_version) = match self.read(file, entry) {
            Ok(()) => {
                self.blocked.remove(&number);
                self.has_unstored_changes |= std::mem::take(&mut self.known.files[file].has_invalid_content);
                return Ok(true);
            }
            Err(ReadError::Io(error)) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(ReadError::Io(error)) => (format!("cannot read {}: {error}", entry.path.display()), None),
            Err(ReadError::Content(Stop::Error(reason))) => (reason, Some(entry.version)),
            Err(ReadError::Content(stop) | ReadError::Input(stop)) => return Err(stop),
        };
        // A CSV file is decoded from its start for each attempt, which can take long.
        let retry_at = Instant::now() + RETRY_INTERVAL.max(10 * started.elapsed());
        self.tails.remove(&number);
        self.blocked.insert(number, Blocked { reason, invalid_version, retry_at });
        self.known.files[file].has_invalid_content |= invalid_version.is_some();
        self.has_unstored_changes = true;
        Ok(true)
    }

    /// Reads a file up to the length of its stored fingerprint. Fails with [`ErrorKind::NotFound`] if the
    /// file was renamed or truncated since the scan.
    fn read(&mut self, file: usize, entry: &Entry) -> Result<(), ReadError> {
        let (content, number) = (entry.open()?, self.known.files[file].number);
        let mut tail = match self.tails.remove(&number) {
            Some(tail) => tail,
            None => self.begin(file, entry, &content)?,
        };
        tail.rename(entry);
        let length = self.known.files[file].length();
        let mut reader = content.reader(tail.offset)?.take(length.saturating_sub(tail.offset));
        while tail.offset < length {
            let chunk = read_chunk(&mut reader, CHUNK_BYTES as u64)?;
            // After a truncation, the chunk may be new content.
            if chunk.is_empty() || !is_intact(&self.known.files[file], &content)? {
                self.tails.insert(number, tail);
                return Err(io::Error::from(ErrorKind::NotFound).into());
            }
            tail.push(chunk);
            self.publish(file, &mut tail).map_err(ReadError::Content)?;
            if self.feed.progress.is_stopped() {
                return Err(ReadError::Input(Stop::Asked));
            }
            self.store_if_due().map_err(ReadError::Input)?;
        }
        if content.is_compressed || self.is_one_shot {
            tail.finish();
            return self.publish(file, &mut tail).map_err(ReadError::Content);
        }
        let is_idle = tail.is_idle(entry);
        if tail.has_partial_event() {
            tail.pause(is_idle);
            self.publish(file, &mut tail).map_err(ReadError::Content)?;
        }
        let is_current_log = entry.matches_path() && self.scanner.selector.single_file().is_some();
        let stays_open = is_current_log || (!is_idle && self.tails.len() < MAX_OPEN_FILES);
        if stays_open || tail.has_partial_event() {
            tail.file = (stays_open || matches!(entry.role, Role::Held(_))).then_some(content.file);
            self.tails.insert(number, tail);
        }
        Ok(())
    }

    fn begin(&mut self, file: usize, entry: &Entry, content: &Content) -> Result<Tail, ReadError> {
        // The columns are stored first, so that the file is decoded in the same way after a restart.
        if let Some(schema) = self.known.schema_to_inherit(file) {
            let mut all = self.known.clone();
            let known = &mut all.files[file];
            known.inherited = Some(schema);
            known.marks.get_or_insert_default().first_events = first_events(&self.input, known, entry)?;
            self.commit(all).map_err(ReadError::Input)?;
        }
        let known = &self.known.files[file];
        let tail = Tail::new(&self.input, &self.id_prefix, known, entry, content);
        // After a truncation, the decoder's state or error may come from new content.
        if is_intact(known, content)? { tail } else { Err(io::Error::from(ErrorKind::NotFound).into()) }
    }

    fn publish(&mut self, file: usize, tail: &mut Tail) -> Result<(), Stop> {
        let known = &mut self.known.files[file];
        let before = (known.published, known.consumed());
        let result = tail.publish(known, &mut self.feed);
        self.has_unstored_changes |= before != (known.published, known.consumed());
        result
    }

    /// Shows what keeps files from being read. A one-shot input fails if that blocks it, and otherwise ends.
    fn show_status(&self, scan: &Scan) -> Result<(), Stop> {
        let (progress, problems) = (&self.feed.progress, self.problems(scan));
        let blocking = problems.iter().find(|(_, is_blocking)| *is_blocking).map(|(text, _)| text.clone());
        progress.set_problems(problems.into_iter().map(|(text, _)| text).collect());
        match blocking {
            Some(reason) if self.is_one_shot => return Err(Stop::Error(reason)),
            Some(reason) => progress.show_waiting(reason),
            None if self.is_one_shot => progress.show_ended(),
            None => progress.show_running(),
        }
        Ok(())
    }

    /// Returns each problem, and whether the input counts as blocked by it.
    fn problems(&self, scan: &Scan) -> Vec<(String, bool)> {
        let single_file = self.scanner.selector.single_file();
        let mut all: Vec<_> = self.blocked.values().map(|it| (it.reason.clone(), true)).collect();
        for known in self.known.files.iter().filter(|it| it.edit.is_some() && !it.is_gone) {
            let text = format!(
                "{} was edited: it no longer begins with the {} events that were published from it. To \
                 continue, undo the edit. To publish all of it as a new file, move it out of its directory \
                 until this alert ends",
                known.name, known.published
            );
            all.push((text, true));
        }
        all.extend(self.tails.values().filter_map(|tail| Some((tail.unclosed_for(SETTLE_TIME)?, false))));
        let needs_every_file = self.is_one_shot && !self.input.skip_mistakes;
        for file in &scan.unreadable {
            let is_blocking = single_file.as_ref() == Some(&file.path) || (needs_every_file && file.is_file);
            all.push((format!("cannot read {}: {}", file.path.display(), file.reason), is_blocking));
        }
        all.extend(scan.matches.incomplete.iter().map(|text| (text.clone(), single_file.is_some())));
        // Older files may have been removed on purpose.
        let followed = self.known.files.iter().filter(|it| !it.is_left_out);
        if let Some(Known { name, is_elsewhere: true, is_expected: true, .. }) =
            followed.max_by_key(|it| it.version.modified)
            && scan.matches.incomplete.is_empty()
        {
            let cause = "is missing on this server, but the former leader has read it";
            all.push((format!("{name} {cause}; provide the same files here"), single_file.is_some()));
        }
        if let Some(path) = single_file.filter(|it| self.is_one_shot && scan.files.is_empty() && !it.exists())
        {
            all.push((format!("cannot read {}: there is no such file", path.display()), true));
        }
        all
    }
}

/// Whether a file still has its fingerprinted bytes. An archive would have to be decompressed again for that.
fn is_intact(known: &Known, content: &Content) -> io::Result<bool> {
    known.fingerprint.filter(|_| !content.is_compressed).map_or(Ok(true), |it| content.starts_with(&it))
}
