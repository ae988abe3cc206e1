//! The thread of a file input. It scans for files, stores the results of the scan, and then reads the files.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::FileInput;
use disruptor_decode::Decoder;
use disruptor_engine::{ConsumeError, Start, Stream};

use super::entry::{Entry, Role, Version, time};
use super::known::{AllKnown, Known};
use super::listing::Selector;
use super::matching::{Rules, SETTLE_TIME};
use super::positions::Positions;
use super::scanner::{Scan, Scanner};
use super::tail::{Tail, options, read_chunk, unreadable};
use crate::inputs::Context;
use crate::inputs::feed::{Feed, Stop};
use crate::inputs::reading::Reading;

const SCAN_INTERVAL: Duration = Duration::from_millis(200);

/// How often a file with an error is retried, if it has changed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How often positions are stored while a long file is read.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
const FILES_PER_STORE_INTERVAL: usize = 1_000;

/// If a file isn't written to for this long, it is closed, and an unterminated last line is treated as
/// complete.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// The maximum number of files that stay open between two scans.
const MAX_OPEN_FILES: usize = 64;

pub(super) struct Follower {
    input: FileInput,
    /// The prefix of all ids.
    id: String,
    selector: Selector,
    /// Under `disruptor run`, the input ends when it has read everything.
    is_local: bool,
    is_replicated: bool,
    positions: Positions,
    feed: Feed,
    scanner: Scanner,
    known: AllKnown,
    /// Whether the input has never scanned, in this run or an earlier one.
    is_first: bool,
    /// The files that no scan of this run has found yet.
    unseen: Vec<u64>,
    /// In a replicated pipeline, those of them that existed when this server took over.
    inherited: Vec<u64>,
    stored: Instant,
    /// Whether any position has advanced since the positions were last stored.
    has_advanced: bool,
    /// Whether the positions must be stored at the end of this scan, because a file has an error.
    is_store_due: bool,
    tails: BTreeMap<u64, Tail>,
    blocked: BTreeMap<u64, Blocked>,
}

/// A file in which reading has stopped at an error.
struct Blocked {
    reason: String,
    /// The version with invalid content. `None` after an I/O error.
    version: Option<Version>,
    retry: Instant,
}

impl Follower {
    /// Returns the function that runs on the input's thread.
    pub(super) fn build(input: FileInput, context: &Context<'_>, feed: Feed) -> Box<dyn FnOnce() + Send> {
        let Context { name, directory, stream, is_replicated, sources } = *context;
        let mut follower = Self {
            id: format!("input/{name}"),
            selector: Selector::new(Path::new(&input.path), sources.clone()),
            is_local: sources.is_local,
            is_replicated,
            positions: Positions::new(directory, name, is_replicated.then_some(stream)),
            scanner: Scanner::default(),
            known: AllKnown::new(),
            is_first: true,
            unseen: Vec::new(),
            inherited: Vec::new(),
            stored: Instant::now(),
            has_advanced: false,
            is_store_due: false,
            tails: BTreeMap::new(),
            blocked: BTreeMap::new(),
            input,
            feed,
        };
        // A new input begins now, and not when its thread first runs.
        let loaded = follower.load();
        let stream = stream.clone();
        Box::new(move || {
            if follower.start(loaded, stream) {
                follower.run();
            }
        })
    }

    fn load(&mut self) -> Result<(), String> {
        let stored = self.positions.load()?;
        self.is_first = stored.is_none();
        self.known = stored.unwrap_or_else(AllKnown::new);
        self.known.migrate();
        if self.known.since == 0 {
            self.known.since = time(SystemTime::now());
        }
        let inherited = self.known.files.iter().filter(|file| self.is_replicated && file.is_inheritable());
        self.inherited = inherited.map(|file| file.number).collect();
        self.unseen = self.known.files.iter().map(|file| file.number).collect();
        Ok(())
    }

    /// Recovers the positions, and tries again until the disk works or an operator has restored them. Returns
    /// false if the input must end.
    fn start(&mut self, mut loaded: Result<(), String>, stream: Stream) -> bool {
        let unrecovered = |error| format!("cannot recover the read positions of the files: {error}");
        while let Err(reason) = loaded.and_then(|()| self.recover(&stream).map_err(unrecovered)) {
            if self.is_local {
                self.feed.progress.fail(reason);
                return false;
            }
            self.feed.progress.wait(reason);
            if self.feed.progress.sleep(RETRY_INTERVAL) {
                return false;
            }
            loaded = self.load();
        }
        self.feed.progress.resume();
        true
    }

    fn run(mut self) {
        let progress = Arc::clone(&self.feed.progress);
        loop {
            let interval = match self.step() {
                Ok(true) if self.is_local => break,
                Ok(true) => SCAN_INTERVAL,
                Ok(false) => SCAN_INTERVAL / 10,
                Err(Stop::Error(reason)) if self.is_local => break progress.fail(reason),
                Err(Stop::Error(reason)) => {
                    progress.wait(reason);
                    RETRY_INTERVAL
                }
                Err(Stop::Asked) => break,
            };
            if progress.sleep(interval) {
                break;
            }
        }
        // If storing fails, the next run recovers the positions from the stream.
        if self.has_advanced {
            let _ = self.store();
        }
    }

    /// Finds the events that were published after the positions were stored.
    fn recover(&mut self, stream: &Stream) -> Result<(), ConsumeError> {
        if self.is_first {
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
            let own = event.id().and_then(|id| id.strip_prefix(&self.id)?.strip_prefix('/')?.split_once('/'));
            if let Some((file, index)) = own
                && let (Ok(file), Ok(index)) = (file.parse(), index.parse::<u64>())
                && let Some(known) = self.known.get(file)
            {
                known.published = known.published.max(index + 1);
                self.known.sequence = event.sequence + 1;
            }
        }
        Ok(())
    }

    /// Storing rewrites the positions of all files, so the interval grows with the number of files.
    fn has_store_interval_passed(&self) -> bool {
        let intervals = self.known.files.len().div_ceil(FILES_PER_STORE_INTERVAL).max(1);
        self.stored.elapsed() >= STORE_INTERVAL * intervals as u32
    }

    fn store(&mut self) -> Result<(), Stop> {
        self.known.sequence = self.known.sequence.max(self.feed.next_sequence());
        self.positions.store(&self.known)?;
        (self.stored, self.has_advanced) = (Instant::now(), false);
        Ok(())
    }

    /// Scans for files, and reads any new data. Returns false if the scan has to be repeated.
    fn step(&mut self) -> Result<bool, Stop> {
        let held: Vec<_> = self.tails.values().filter_map(Tail::held).collect();
        let rules = Rules {
            selector: &self.selector,
            is_first: self.is_first,
            waits: !self.is_local,
            input: &self.input,
            inherited: &self.inherited,
        };
        let Some(mut scan) = self.scanner.scan(&self.known, &held, &rules).map_err(Stop::Error)? else {
            return Ok(false);
        };
        if scan.matches.has_changed || self.is_first {
            // Store and replicate the new fingerprints before reading the files. After a restart or a
            // failover, the input must be able to recognize every file from which it may have published
            // events.
            scan.known.sequence = scan.known.sequence.max(self.feed.next_sequence());
            self.positions.store(&scan.known)?;
            self.positions.wait_for_replicas(&self.feed.progress)?;
            (self.stored, self.has_advanced, self.is_first) = (Instant::now(), false, false);
        }
        let mut before = std::mem::replace(&mut self.known, std::mem::take(&mut scan.known));
        self.note_changes(&mut before, &scan)?;
        let mut is_complete = true;
        for (number, entry) in scan.in_order() {
            is_complete &= self.follow(number, entry)?;
        }
        let is_due = std::mem::take(&mut self.is_store_due) || self.is_local;
        if self.has_advanced && (is_due || self.has_store_interval_passed()) {
            self.store()?;
        }
        if is_complete {
            self.report(&scan)?;
        }
        Ok(is_complete)
    }

    /// Reports lost data, and closes the files that are no longer followed.
    fn note_changes(&mut self, before: &mut AllKnown, scan: &Scan) -> Result<(), Stop> {
        let progress = Arc::clone(&self.feed.progress);
        scan.notes.iter().for_each(|note| progress.warn(note.clone()));
        scan.matches.skipped.iter().for_each(|reason| progress.skip(reason.clone()));
        let listed = scan.entries.iter().filter(|it| !it.is_held());
        let listed = LazyCell::new(|| listed.map(|it| it.id).collect::<HashSet<_>>());
        for known in &mut self.known.files {
            let Some(earlier) = before.get(known.number).filter(|it| !it.is_gone && !it.is_left_out) else {
                continue;
            };
            let (name, has_left) = (&earlier.name, known.id != earlier.id || known.is_gone);
            let is_truncated = has_left && listed.contains(&earlier.id);
            if is_truncated {
                let window =
                    "lines written just before the truncation are lost unless they were copied first";
                progress.warn(format!("{name} was truncated: {window}; rotate by renaming instead"));
            }
            if let Some(mut tail) = self.tails.remove(&known.number) {
                if known.is_gone && tail.offset == known.length() {
                    tail.reading.decoder.flush();
                    match tail.publish(known, &mut self.feed) {
                        Err(Stop::Asked) => return Err(Stop::Asked),
                        Err(Stop::Error(reason)) => progress.warn(reason),
                        Ok(()) => self.has_advanced = true,
                    }
                } else if !has_left && !scan.matches.rewritten.contains(&known.number) {
                    self.tails.insert(known.number, tail);
                }
            }
            if known.is_gone {
                self.blocked.remove(&known.number);
                let was_live = self.selector.single_file().is_some_and(|path| path.ends_with(name));
                if !known.is_read() {
                    progress.skip(format!("{name} disappeared before it was read to its end"));
                } else if was_live && self.unseen.contains(&known.number) {
                    progress.skip(format!(
                        "{name} was removed while the input wasn't reading it: its last lines may be missing"
                    ));
                }
            }
        }
        self.unseen.retain(|number| {
            self.known.get(*number).is_some_and(|it| it.missing_since.is_some() && !it.is_gone)
        });
        if !self.inherited.is_empty() {
            let found: HashSet<_> = scan.matches.numbers.iter().flatten().collect();
            let is_open = |file: &mut Known| !file.is_replaced && !found.contains(&file.number);
            self.inherited.retain(|number| self.known.get(*number).is_some_and(is_open));
        }
        self.tails.retain(|number, _| self.known.get(*number).is_some());
        self.blocked.retain(|number, _| self.known.get(*number).is_some());
        Ok(())
    }

    fn known(&mut self, number: u64) -> &mut Known {
        self.known.get(number).expect("the scan has found it")
    }

    /// Reads the new data in a file. An error doesn't block other files. Returns false if the file has
    /// changed in the meantime.
    fn follow(&mut self, number: u64, entry: &Entry) -> Result<bool, Stop> {
        let is_blocked = |it: &Blocked| Instant::now() < it.retry || it.version == Some(entry.version);
        if self.known(number).is_read() && !self.tails.contains_key(&number)
            || self.blocked.get(&number).is_some_and(is_blocked)
        {
            return Ok(true);
        }
        let started = Instant::now();
        let (reason, is_invalid) = match self.read(number, entry) {
            Ok(is_complete) => {
                if is_complete {
                    self.blocked.remove(&number);
                    self.has_advanced |= std::mem::take(&mut self.known(number).is_invalid);
                }
                return Ok(is_complete);
            }
            Err(ReadError::Io(Stop::Error(reason))) => (reason, false),
            Err(ReadError::Content(Stop::Error(reason))) => (reason, true),
            Err(ReadError::Io(Stop::Asked) | ReadError::Content(Stop::Asked)) => return Err(Stop::Asked),
        };
        // Wait at least ten times as long as this attempt took. Each attempt decodes a CSV file from its
        // start, which can be slow.
        let retry = Instant::now() + RETRY_INTERVAL.max(10 * started.elapsed());
        self.blocked.insert(number, Blocked { reason, version: is_invalid.then_some(entry.version), retry });
        self.known(number).is_invalid |= is_invalid;
        (self.has_advanced, self.is_store_due) = (true, true);
        Ok(true)
    }

    fn read(&mut self, number: u64, entry: &Entry) -> Result<bool, ReadError> {
        let io = |error| ReadError::Io(unreadable(entry)(error));
        let fingerprint = self.known(number).fingerprint.expect("the scan has taken it");
        let tail = self.tails.remove(&number);
        let content = match entry.open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.tails.extend(tail.map(|tail| (number, tail)));
                return Ok(false);
            }
            content => content.map_err(io)?,
        };
        let mut tail = match tail {
            Some(tail) => tail,
            None => {
                if self.known.inherit(number) {
                    self.store().map_err(ReadError::Io)?;
                    self.positions.wait_for_replicas(&self.feed.progress).map_err(ReadError::Io)?;
                }
                let known = self.known.get(number).expect("the scan has found it");
                let (options, name) = (options(&self.input, known), entry.path.display().to_string());
                let mut reading = Reading::new(name, Decoder::new(options.clone()), self.input.skip_mistakes);
                reading.id = Some(format!("{}/{number}", self.id));
                let tail = Tail::new(reading, options, known, entry, &content);
                if !content.is_compressed && !content.starts_with(&fingerprint).map_err(io)? {
                    return Ok(false);
                }
                tail.map_err(ReadError::Content)?
            }
        };
        tail.follow(entry);
        let mut reader =
            content.reader(tail.offset).map_err(io)?.take(fingerprint.length.saturating_sub(tail.offset));
        while tail.offset < fingerprint.length {
            // After each read, check that the file still matches its fingerprint. If it was truncated and
            // rewritten, the chunk holds different lines, and must be discarded.
            let chunk = read_chunk(&mut reader).map_err(io)?;
            let is_intact = content.is_compressed || content.starts_with(&fingerprint).map_err(io)?;
            let Some(chunk) = chunk.filter(|_| is_intact) else {
                self.tails.insert(number, tail);
                return Ok(false);
            };
            (tail.offset, tail.changed) = (tail.offset + chunk.len() as u64, Instant::now());
            tail.ends_with_line = chunk.ends_with(b"\n");
            tail.reading.decoder.push(chunk);
            self.publish(number, &mut tail)?;
            if self.feed.progress.is_stopped() {
                return Err(ReadError::Io(Stop::Asked));
            }
            if self.has_store_interval_passed() {
                self.store().map_err(ReadError::Io)?;
            }
        }
        let is_named = matches!(entry.role, Role::Named);
        // Also require that this input has seen no change for a while. The file's modification time isn't
        // reliable on its own, because it may come from another machine's clock.
        let idle = tail.changed.elapsed();
        let is_idle = idle >= IDLE_TIME || idle >= STORE_INTERVAL && entry.version.age() >= IDLE_TIME;
        let has_ended = content.is_compressed || self.is_local;
        if has_ended || !tail.reading.decoder.is_settled() {
            // A row with an unclosed quote would never end, even while more rows are appended. After
            // `IDLE_TIME`, flush the decoder so that it reports the error.
            let is_stuck = tail.ends_with_line && tail.unclosed().is_some_and(|(_, time)| time >= IDLE_TIME);
            match (has_ended, is_idle || is_stuck) {
                (true, _) => tail.reading.decoder.finish(),
                (false, true) => tail.reading.decoder.flush(),
                (false, false) => tail.reading.decoder.idle(),
            }
            self.publish(number, &mut tail)?;
        }
        let is_live = is_named && self.selector.single_file().is_some();
        let stays_open = is_live || !is_idle && self.tails.len() < MAX_OPEN_FILES;
        if !has_ended && (stays_open || !tail.reading.decoder.is_settled()) {
            tail.file = (stays_open || entry.is_held()).then_some(content.file);
            self.tails.insert(number, tail);
        }
        Ok(true)
    }

    fn publish(&mut self, number: u64, tail: &mut Tail) -> Result<(), ReadError> {
        let known = self.known.get(number).expect("the scan has found it");
        let before = (known.published, known.consumed());
        let result = tail.publish(known, &mut self.feed);
        self.has_advanced |= before != (known.published, known.consumed());
        result.map_err(ReadError::Content)
    }

    /// Describes the newest file of a pattern, if the former leader had it and this server lacks it. Older files may
    /// have been removed on purpose, so the alert ends once the input has found a newer one.
    fn missing_file(&self) -> Option<String> {
        let is_missing = |file: &&Known| file.is_elsewhere && self.inherited.contains(&file.number);
        let newest = self.known.files.last().filter(is_missing)?;
        Some(format!(
            "{} is missing on this server, but the former leader has read it; provide the same files here",
            newest.name
        ))
    }

    /// Reports the files that can't be read. Under `disruptor run`, an unreadable file stops the input.
    fn report(&self, scan: &Scan) -> Result<(), Stop> {
        let (progress, single_file) = (&self.feed.progress, self.selector.single_file());
        let mut problems: Vec<_> = self.blocked.values().map(|it| (true, it.reason.clone())).collect();
        for tail in self.tails.values() {
            if let Some((line, _)) = tail.unclosed().filter(|(_, time)| *time >= SETTLE_TIME) {
                let cause = "a quote or bracket isn't closed, so the following lines can't be read yet";
                problems.push((false, format!("{}: line {line}: {cause}", tail.reading.name)));
            }
        }
        for file in &scan.unreadable {
            let is_needed = self.is_local && file.is_file && !self.input.skip_mistakes;
            let is_blocking = is_needed || single_file.as_ref() == Some(&file.path);
            problems.push((is_blocking, format!("cannot read {}: {}", file.path.display(), file.reason)));
        }
        problems.extend(scan.matches.short.iter().map(|reason| (single_file.is_some(), reason.clone())));
        if let Some(path) = &single_file {
            if self.is_local && scan.entries.is_empty() && !path.exists() {
                problems.push((true, format!("cannot read {}: there is no such file", path.display())));
            }
            let is_missing = |file: &Known| {
                self.inherited.contains(&file.number)
                    && path.ends_with(&file.name)
                    && file.missing_since.is_some_and(|since| since.elapsed() >= SETTLE_TIME)
            };
            if scan.matches.short.is_empty() && self.known.files.iter().any(is_missing) {
                let cause = "is missing or empty on this server, but the former leader has read it";
                problems.push((true, format!("{} {cause}; provide the same file here", path.display())));
            }
        }
        if single_file.is_none() {
            problems.extend(self.missing_file().map(|reason| (false, reason)));
        }
        let blocking =
            problems.iter().find(|(is_blocking, _)| *is_blocking).map(|(_, reason)| reason.clone());
        progress.set_problems(problems.into_iter().map(|(_, reason)| reason).collect());
        match blocking {
            Some(reason) if self.is_local => return Err(Stop::Error(reason)),
            Some(reason) => progress.wait(reason),
            None if self.is_local => progress.end(),
            None => progress.resume(),
        }
        Ok(())
    }
}

/// Why a file can't be read further.
enum ReadError {
    Io(Stop),
    Content(Stop),
}
