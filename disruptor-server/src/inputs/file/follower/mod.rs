//! The thread of a file input. It scans for files, stores the results of the scan, and then reads the files.
//!
//! That order makes recovery possible. The input's *positions* (`AllKnown`) list the known files, each with a
//! number and a count of its published events. An event's id has the file's number and the event's index in
//! the file. The positions are stored, and replicated, before a new file's first event is published, so they
//! know every file that an id in the stream names. The stored counts may lag. A start therefore reads the
//! stream from the stored sequence, and raises the counts to cover the ids that it finds.
//!
//! A *tail* is the state of a file that is being read: its open handle and its decoder. A file is *missing*
//! while scans don't find it but it may reappear, and *gone* once the input has stopped waiting for it. A
//! *fingerprint* is a file's length, with checksums of its first and last bytes.

mod read;
mod report;

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use disruptor_api::FileInput;
use disruptor_engine::{ConsumeError, Event, Start, Stream};

use super::entry::{Entry, FileId, Version, time};
use super::known::{AllKnown, Known};
use super::listing::Selector;
use super::matching::Rules;
use super::positions::Positions;
use super::scanner::{Scan, Scanner};
use super::tail::Tail;
use crate::inputs::Context;
use crate::inputs::feed::{Feed, Stop};

const SCAN_INTERVAL: Duration = Duration::from_millis(200);

/// How often a file with an error is retried, if it has changed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How often positions are stored while a long file is read.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
const FILES_PER_STORE_INTERVAL: usize = 1_000;

pub(super) struct Follower {
    input: FileInput,
    /// The prefix of all ids.
    id_prefix: String,
    selector: Selector,
    /// True under `disruptor run`, where the input ends when it has read everything, or at the first error.
    is_one_shot: bool,
    is_replicated: bool,
    positions: Positions,
    feed: Feed,
    scanner: Scanner,
    known: AllKnown,
    /// Whether the input has never scanned, in this run or an earlier one.
    has_never_scanned: bool,
    /// The files that no scan of this run has found yet.
    unseen_this_run: Vec<u64>,
    /// In a replicated pipeline, those of them that existed when this server took over.
    inherited: Vec<u64>,
    last_stored_at: Instant,
    /// Whether the positions have unstored changes: one has advanced, or a file's error has changed.
    has_unstored_changes: bool,
    /// Whether a file has had an error in this scan. The positions are then stored at the end of the scan.
    has_new_file_error: bool,
    tails: BTreeMap<u64, Tail>,
    blocked: BTreeMap<u64, Blocked>,
}

/// A file in which reading has stopped at an error.
struct Blocked {
    reason: String,
    /// The version with invalid content. `None` after an I/O error.
    invalid_version: Option<Version>,
    retry_at: Instant,
}

/// How a scan, and the reading of its files, has ended.
enum Pass {
    Complete,
    /// Files have changed meanwhile, so the scan has to be repeated.
    Outdated,
}

/// Where in an input's files an event comes from.
struct Origin {
    /// The file's number.
    file: u64,
    /// The event's index in the file.
    index: u64,
}

impl Origin {
    /// Parses an event's id, which is `PREFIX/FILE/INDEX`. Returns `None` for any other id: the input with
    /// this `prefix` hasn't published the event.
    fn of(event: &Event<'_>, prefix: &str) -> Option<Self> {
        let id = event.id()?;
        let file_and_index = id.strip_prefix(prefix)?.strip_prefix('/')?;
        let (file, index) = file_and_index.split_once('/')?;
        Some(Self { file: file.parse().ok()?, index: index.parse().ok()? })
    }
}

impl Follower {
    /// Returns the function that runs on the input's thread.
    pub(super) fn build(input: FileInput, context: &Context<'_>, feed: Feed) -> Box<dyn FnOnce() + Send> {
        let Context { name, directory, stream, is_replicated, sources } = *context;
        let mut follower = Self {
            id_prefix: format!("input/{name}"),
            selector: Selector::new(Path::new(&input.path), sources.clone()),
            is_one_shot: sources.is_run_command,
            is_replicated,
            positions: Positions::new(directory, name, is_replicated.then_some(stream)),
            scanner: Scanner::default(),
            known: AllKnown::new(),
            has_never_scanned: true,
            unseen_this_run: Vec::new(),
            inherited: Vec::new(),
            last_stored_at: Instant::now(),
            has_unstored_changes: false,
            has_new_file_error: false,
            tails: BTreeMap::new(),
            blocked: BTreeMap::new(),
            input,
            feed,
        };
        // `load` records the start time of a new input. Call it here, so that this time doesn't depend on
        // when the thread first runs.
        let loaded = follower.load();
        let stream = stream.clone();
        Box::new(move || {
            if follower.recover_with_retries(loaded, stream) {
                follower.run();
            }
        })
    }

    /// Loads the stored positions, or begins with none if the input is new.
    fn load(&mut self) -> Result<(), String> {
        let stored = self.positions.load()?;
        self.has_never_scanned = stored.is_none();
        self.known = stored.unwrap_or_else(AllKnown::new);
        // Fill in the fields that the program's first release didn't store.
        self.known.migrate();
        // `since` is when the input first started. Scans use it to skip rotated files that are older.
        let lacks_start_time = self.known.since == 0;
        if lacks_start_time {
            self.known.since = time(SystemTime::now());
        }
        let files = &self.known.files;
        if self.is_replicated {
            // A former leader may have read these files, so scans expect to find copies of them here.
            self.inherited =
                files.iter().filter(|file| file.is_inheritable()).map(|file| file.number).collect();
        }
        self.unseen_this_run = files.iter().map(|file| file.number).collect();
        Ok(())
    }

    /// Recovers the positions. After an error, it loads them again and retries, until the disk works or an
    /// operator has restored them. `loaded` is the result of the first [`load`](Self::load). Returns false if
    /// the input must end instead.
    fn recover_with_retries(&mut self, mut loaded: Result<(), String>, stream: Stream) -> bool {
        while let Err(reason) = self.recover_if_loaded(loaded, &stream) {
            let goes_on = self.pause_after_error(reason);
            if !goes_on {
                return false;
            }
            loaded = self.load();
        }
        // Show the input as running, in case an error above has shown it as waiting.
        self.feed.progress.show_running();
        true
    }

    /// Calls `recover`, unless loading the positions has failed. Returns the error of either step.
    fn recover_if_loaded(&mut self, loaded: Result<(), String>, stream: &Stream) -> Result<(), String> {
        loaded?;
        self.recover(stream)
            .map_err(|error| format!("cannot recover the read positions of the files: {error}"))
    }

    /// Scans and reads the files until the input must end, and then stores the positions if they have moved.
    fn run(mut self) {
        loop {
            let goes_on = match self.scan_and_read() {
                Ok(Pass::Complete) if self.is_one_shot => false,
                Ok(Pass::Complete) => self.pause(SCAN_INTERVAL),
                Ok(Pass::Outdated) => self.pause(SCAN_INTERVAL / 10),
                Err(Stop::Error(reason)) => self.pause_after_error(reason),
                Err(Stop::Asked) => false,
            };
            if !goes_on {
                break;
            }
        }
        // If storing fails, the next run recovers the positions from the stream.
        if self.has_unstored_changes {
            let _ = self.store();
        }
    }

    /// Sleeps for `interval`. Returns false as soon as the input is told to stop.
    fn pause(&self, interval: Duration) -> bool {
        let must_stop = self.feed.progress.sleep(interval);
        !must_stop
    }

    /// Shows an error in the input's status, and sleeps until the retry. Returns false if the input must end.
    fn pause_after_error(&self, reason: String) -> bool {
        if self.is_one_shot {
            self.feed.progress.show_failed(reason);
            return false;
        }
        self.feed.progress.show_waiting(reason);
        self.pause(RETRY_INTERVAL)
    }

    /// Brings the loaded positions up to date with the events that were published after they were stored.
    /// Reads those events from the stream: each event's id names its file, and its index in that file.
    fn recover(&mut self, stream: &Stream) -> Result<(), ConsumeError> {
        if self.has_never_scanned {
            // The input can't have published anything yet.
            return Ok(());
        }
        let mut consumer = stream.consumer(Start::At(self.known.sequence));
        let end = stream.committed();
        while consumer.next_sequence() < end {
            let event = match consumer.try_next() {
                Ok(Some(event)) => event,
                Ok(None) => break,
                // Retention has removed these events, so go on with the oldest one that is left.
                Err(ConsumeError::Gone { first, .. }) => {
                    consumer.seek(Start::At(first))?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Some(Origin { file, index }) = Origin::of(&event, &self.id_prefix)
                && let Some(known) = self.known.get_mut(file)
            {
                known.note_recovered(index, event.payload());
                self.known.sequence = event.sequence + 1;
            }
        }
        let sequence = self.known.sequence;
        tracing::debug!(input = %self.id_prefix, sequence, end, "recovered the positions");
        Ok(())
    }

    /// Whether it is time to store the positions. Each store rewrites the positions of all files, so the
    /// interval grows with the number of files.
    fn has_store_interval_passed(&self) -> bool {
        let intervals = self.known.files.len().div_ceil(FILES_PER_STORE_INTERVAL).max(1);
        self.last_stored_at.elapsed() >= STORE_INTERVAL * intervals as u32
    }

    /// Stores the positions, with the sequence from which `recover` must read the stream after a restart.
    fn store(&mut self) -> Result<(), Stop> {
        // Until this run publishes an event, `next_sequence` is 0, so `max` keeps the stored sequence.
        self.known.sequence = self.known.sequence.max(self.feed.next_sequence());
        self.positions.store(&self.known, &self.feed.progress)?;
        self.last_stored_at = Instant::now();
        self.has_unstored_changes = false;
        Ok(())
    }

    /// Stores and replicates the result of a scan, with its new fingerprints. This must come before the files
    /// are read: after a restart or a failover, the input must be able to recognize every file from which it
    /// may have published events.
    fn store_scanned(&mut self, scanned: &mut AllKnown) -> Result<(), Stop> {
        // Record the sequence from which `recover` must read the stream after a restart. Until this run
        // publishes an event, `next_sequence` is 0, so `max` keeps the stored sequence.
        scanned.sequence = scanned.sequence.max(self.feed.next_sequence());
        self.positions.store(scanned, &self.feed.progress)?;
        self.positions.wait_for_replicas(&self.feed.progress)?;
        self.last_stored_at = Instant::now();
        self.has_unstored_changes = false;
        self.has_never_scanned = false;
        Ok(())
    }

    /// Scans for files, and reads any new data.
    fn scan_and_read(&mut self) -> Result<Pass, Stop> {
        // Give the scan the open files too, so that a file that was moved away or deleted is still read.
        let held: Vec<_> = self.tails.values().filter_map(Tail::held).collect();
        let Some(mut scan) = self.scan_files(&held)? else { return Ok(Pass::Outdated) };
        self.adopt_scan(&mut scan)?;
        let mut all_match_scan = true;
        for (number, entry) in scan.in_order() {
            let matches_scan = self.publish_new_events(number, entry)?;
            all_match_scan &= matches_scan;
        }
        self.store_if_due()?;
        if !all_match_scan {
            return Ok(Pass::Outdated);
        }
        // In a one-shot input, this fails if a problem blocks the input.
        self.update_status(&scan)?;
        Ok(Pass::Complete)
    }

    /// Finds the input's files, including the open ones in `held`. Returns `None` if files were added,
    /// removed, renamed or truncated meanwhile, so that the scan must be repeated.
    fn scan_files(&mut self, held: &[Entry]) -> Result<Option<Scan>, Stop> {
        let rules = Rules {
            selector: &self.selector,
            is_first_scan: self.has_never_scanned,
            waits_for_files: !self.is_one_shot,
            input: &self.input,
            inherited: &self.inherited,
        };
        self.scanner.scan(&self.known, held, &rules).map_err(Stop::Error)
    }

    /// Makes the files of a scan the known files, and acts on what has changed. Leaves `scan.known` empty.
    fn adopt_scan(&mut self, scan: &mut Scan) -> Result<(), Stop> {
        // Store changes before any file is read, so that a restart recognizes every file that has published
        // events. Store the first scan even without changes, so that a restart knows that the input isn't
        // new.
        if scan.matches.has_changed || self.has_never_scanned {
            self.store_scanned(&mut scan.known)?;
        }
        let scanned = std::mem::take(&mut scan.known);
        let before = std::mem::replace(&mut self.known, scanned);
        self.show_messages(scan);
        self.close_changed_files(&before, scan)?;
        self.prune_unseen();
        self.prune_inherited(scan);
        self.prune_tails_and_errors();
        Ok(())
    }

    /// Stores the positions after the files of a scan are read, if they have changed and a store is due.
    fn store_if_due(&mut self) -> Result<(), Stop> {
        let is_urgent = self.has_new_file_error || self.is_one_shot;
        self.has_new_file_error = false;
        if self.has_unstored_changes && (is_urgent || self.has_store_interval_passed()) {
            self.store()?;
        }
        Ok(())
    }

    /// Shows a scan's warnings, and what it has skipped, in the input's status.
    fn show_messages(&self, scan: &Scan) {
        for warning in &scan.warnings {
            self.feed.progress.warn(warning.clone());
        }
        for reason in &scan.matches.skip_reasons {
            self.feed.progress.count_skipped(reason.clone());
        }
    }

    /// Closes each file that the input was reading, if `scan` has found it gone, moved or rewritten. Warns of
    /// the files that were truncated.
    ///
    /// `before` has the known files from before the scan, and `self.known` has those from after it.
    fn close_changed_files(&mut self, before: &AllKnown, scan: &Scan) -> Result<(), Stop> {
        let existing_inodes = LazyCell::new(|| listed_inodes(scan));
        for file_index in 0..self.known.files.len() {
            let Known { number, id: inode, is_gone, .. } = self.known.files[file_index];
            let Some(earlier) = before.get(number) else { continue };
            if !is_followed(earlier) {
                continue;
            }
            // The input tracks a file by its content, not by its inode. That content may be gone, or it may
            // now be in another inode, such as that of a copy.
            let has_left_inode = is_gone || inode != earlier.id;
            if has_left_inode && existing_inodes.contains(&earlier.id) {
                // The old inode is still there, but no longer has the content, so it was truncated.
                self.warn_of_truncation(&earlier.name);
            }
            if is_gone {
                self.close_gone_file(file_index, &earlier.name)?;
            } else if has_left_inode || scan.matches.rewritten.contains(&number) {
                // Forget the open file and its buffer. The next read begins at the stored position.
                self.tails.remove(&number);
            }
        }
        Ok(())
    }

    fn warn_of_truncation(&self, name: &str) {
        let window = "lines written just before the truncation are lost unless they were copied first";
        self.feed.progress.warn(format!("{name} was truncated: {window}; rotate by renaming instead"));
    }

    /// Stops following the known file at `file_index`, which this scan has recorded as gone.
    fn close_gone_file(&mut self, file_index: usize, name: &str) -> Result<(), Stop> {
        let number = self.known.files[file_index].number;
        if let Some(tail) = self.tails.remove(&number) {
            self.publish_last_line(file_index, tail)?;
        }
        self.blocked.remove(&number);
        self.report_lost_lines(&self.known.files[file_index], name);
        Ok(())
    }

    /// Publishes the last line of a file that has disappeared for good, if that line has no line break. Does
    /// nothing unless `tail` has read the whole file.
    fn publish_last_line(&mut self, file_index: usize, mut tail: Tail) -> Result<(), Stop> {
        let known = &mut self.known.files[file_index];
        if tail.offset != known.length() {
            return Ok(());
        }
        // Nothing more can follow, so make the decoder treat its buffered bytes as a complete line.
        tail.reading.decoder.flush();
        match tail.publish(known, &mut self.feed) {
            Err(Stop::Asked) => return Err(Stop::Asked),
            // No retry is possible, so only warn.
            Err(Stop::Error(reason)) => self.feed.progress.warn(reason),
            Ok(()) => self.has_unstored_changes = true,
        }
        Ok(())
    }

    /// Reports that lines may be lost, for a file that has disappeared for good.
    fn report_lost_lines(&self, known: &Known, name: &str) {
        let progress = &self.feed.progress;
        // A file at the input's own path can still grow, unlike a rotated file. If no scan has seen the file
        // since this input was last started, lines may have been added unnoticed.
        let was_at_input_path = self.selector.single_file().is_some_and(|path| path.ends_with(name));
        let may_have_grown_unseen = was_at_input_path && self.unseen_this_run.contains(&known.number);
        if !known.is_read() {
            progress.count_skipped(format!("{name} disappeared before it was read to its end"));
        } else if may_have_grown_unseen {
            progress.count_skipped(format!(
                "{name} was removed while the input wasn't reading it: its last lines may be missing"
            ));
        }
    }

    /// Keeps in `unseen_this_run` only the files that are still missing and may reappear.
    fn prune_unseen(&mut self) {
        let may_reappear = |file: &Known| file.missing_since.is_some() && !file.is_gone;
        self.unseen_this_run.retain(|number| self.known.get(*number).is_some_and(may_reappear));
    }

    /// Updates `inherited`, the files that a former leader may have read and that this server still expects.
    /// A file is no longer expected once the scan has found it, or another file has taken its name.
    fn prune_inherited(&mut self, scan: &Scan) {
        if self.inherited.is_empty() {
            return;
        }
        let found_numbers: HashSet<_> = scan.matches.numbers.iter().flatten().collect();
        self.inherited.retain(|number| {
            let Some(file) = self.known.get(*number) else { return false };
            !found_numbers.contains(&file.number) && !file.is_replaced
        });
    }

    /// Keeps tails and errors only for the files that are still known.
    fn prune_tails_and_errors(&mut self) {
        self.tails.retain(|number, _| self.known.get(*number).is_some());
        self.blocked.retain(|number, _| self.known.get(*number).is_some());
    }
}

/// Whether the input reads this file. A file is left out if it predates the input, or is a copy of another.
fn is_followed(file: &Known) -> bool {
    !file.is_gone && !file.is_left_out
}

/// Returns the inodes of the files that a scan has found by name, and not only through an open handle.
fn listed_inodes(scan: &Scan) -> HashSet<FileId> {
    scan.entries.iter().filter(|entry| !entry.is_held()).map(|entry| entry.id).collect()
}
