//! What an input stores about its files. `docs/reference/formats.md` describes the format.
//!
//! A `Known` stands for a file's content, which may move to another name or inode when a log is rotated. An
//! `Entry` is a file that the current scan has found. A *fingerprint* is the length of some content, with
//! checksums of its first and last bytes. The positions that this program's *first release* stored lack
//! several fields.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::time::{Instant, SystemTime};

use disruptor_decode::Schema;
use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::content::Fingerprint;
use super::entry::{Entry, FileId, Time, Version, time};
use super::listing::{Archive, without_rotation_suffix};
use crate::auth::digest;
use crate::inputs::reading::checksum;

/// How many files are remembered after they are gone.
const MAX_GONE_FILES: usize = 1_000;

/// The content of one file, whatever its current name, and how far it has been read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Known {
    /// The file's number in the ids of its events.
    pub(super) number: u64,
    pub(super) name: String,
    /// The name under which the file was first found.
    #[serde(default)]
    pub(super) origin: String,
    #[serde(flatten)]
    pub(super) id: FileId,
    #[serde(default)]
    pub(super) version: Version,
    /// The length and SHA-256 of the file's first bytes.
    pub(super) head: (usize, String),
    /// Identifies a copy that is shorter than `head`. Releases up to dd7a798a don't store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_line: Option<FirstLines>,
    /// The first line alone may be a header, which all files have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_two_lines: Option<FirstLines>,
    /// The fingerprint is stored before the bytes are read, so it covers every byte that may have been
    /// published. Positions stored by the first release have no fingerprint.
    #[serde(default)]
    pub(super) fingerprint: Option<Fingerprint>,
    /// Reading resumes at this byte, after this many lines.
    pub(super) offset: u64,
    pub(super) lines: u64,
    /// The number of bytes that were already read, in a format that can't resume at an offset, such as CSV.
    /// After a restart, the decoder rereads these bytes without publishing their events again.
    #[serde(default)]
    pub(super) replay: u64,
    /// The count and checksum of the events before the offset, or in the replayed bytes.
    pub(super) events: u64,
    #[serde(default)]
    pub(super) checksum: Option<u32>,
    /// The number of events that are published.
    pub(super) published: u64,
    /// The count and checksum of the events that had been published when reading paused.
    #[serde(default)]
    pub(super) published_checksum: Option<(u64, u32)>,
    /// The CSV schema inferred from this file, and the schema that the previous file had when this file was
    /// started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) schema: Option<Schema>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inherited: Option<Schema>,
    /// The file's size on disk when it was last read to the end.
    pub(super) size: u64,
    /// Whether the file is skipped because it predates the input or is a copy.
    pub(super) is_left_out: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copy_of: Option<u64>,
    /// Whether reading has stopped at an error in the content.
    #[serde(default, rename = "is_wrong")]
    pub(super) has_invalid_content: bool,
    #[serde(default)]
    pub(super) is_gone: bool,
    /// Whether another file has taken this file's name.
    #[serde(default)]
    pub(super) is_replaced: bool,
    /// Whether a file of a pattern is gone only for a new leader that has never had it. Other servers may have a copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_elsewhere: bool,
    /// When the file went missing. Set only while the file may still reappear.
    #[serde(skip)]
    pub(super) missing_since: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FirstLines {
    bytes: usize,
    checksum: u32,
}

impl FirstLines {
    /// Returns the length and the checksum of the first `count` lines of `start`, or `None` if fewer lines
    /// end in these bytes.
    fn of(start: &[u8], count: usize) -> Option<Self> {
        let mut line_feeds = (0..start.len()).filter(|at| start[*at] == b'\n');
        let last_line_feed = line_feeds.nth(count - 1)?;
        let bytes = last_line_feed + 1;
        Some(Self { bytes, checksum: crc32c::crc32c(&start[..bytes]) })
    }
}

impl Known {
    fn head_bytes(&self) -> usize {
        let (bytes, _) = self.head;
        bytes
    }

    /// Whether a file whose first bytes are `start` begins like this known file. Returns `None` if `start` is
    /// too short to tell.
    pub(super) fn has_head(&self, start: &[u8]) -> Option<bool> {
        let (head_bytes, sha256) = &self.head;
        match start.get(..*head_bytes) {
            Some(head) => Some(digest(head) == *sha256),
            // `start` is shorter than the stored head, so it can prove a difference, but not a match.
            None if self.differs_in_first_lines(start) => Some(false),
            None => None,
        }
    }

    /// Whether `start` is known to differ from this content in its first or second line.
    fn differs_in_first_lines(&self, start: &[u8]) -> bool {
        let differs = |stored: Option<FirstLines>, count: usize| {
            // If either side lacks these lines, there is nothing to compare.
            let (Some(stored), Some(found)) = (stored, FirstLines::of(start, count)) else { return false };
            stored != found
        };
        differs(self.first_line, 1) || differs(self.first_two_lines, 2)
    }

    /// Whether `entry`, whose first bytes are `start`, may be an incomplete copy of this content. After a
    /// failover, the new leader may have only the beginning of a file that the former leader has read.
    pub(super) fn may_begin_with(&self, start: &[u8], entry: &Entry) -> bool {
        if let Some(begins_alike) = self.has_head(start) {
            return begins_alike;
        }
        // `start` is too short to tell, so guess from the inode. With the same inode, `entry` is probably the
        // original file after a truncation. The guess can be wrong, because a cloned disk has the same
        // inodes.
        let looks_truncated = self.id.is_same(&entry.id);
        !looks_truncated
    }

    /// Whether a new leader should expect to find a copy of this file, because a former leader might have
    /// read the file and might still have it.
    pub(super) fn is_inheritable(&self) -> bool {
        // The input skips this file.
        if self.is_left_out {
            return false;
        }
        if !self.is_gone {
            return true;
        }
        // `is_elsewhere` is set when a leader that never had the file marks it as gone. An earlier leader
        // might then still have the file, unless a different file has taken its name (`is_replaced`).
        self.is_elsewhere && !self.is_replaced
    }

    /// Returns the number of bytes at the start of the file whose events have all been handled. Publishing
    /// resumes after these bytes.
    pub(super) fn consumed(&self) -> u64 {
        // A format that can't resume at an offset, such as CSV, keeps its progress in `replay` instead.
        self.offset.max(self.replay)
    }

    /// Returns the length of the content when its fingerprint was taken. Without a fingerprint, returns a
    /// lower bound: the bytes that were read, or the length of `head` if that is greater.
    pub(super) fn length(&self) -> u64 {
        self.fingerprint.map_or(self.consumed().max(self.head_bytes() as u64), |it| it.length)
    }

    /// Whether nothing is left to read, because the file is skipped or was read to its end without an error.
    pub(super) fn is_read(&self) -> bool {
        self.is_left_out || !self.has_invalid_content && self.consumed() >= self.length()
    }

    /// Whether the file `entry` begins with the content that this record describes. More bytes may follow.
    pub(super) fn is_continued_by(&self, entry: &Entry) -> io::Result<bool> {
        // Compare the first bytes. If none are recorded, every file would match, so count that as a mismatch.
        let has_same_head = self.head_bytes() > 0 && self.has_head(entry.start()?) == Some(true);
        if !has_same_head {
            return Ok(false);
        }
        match &self.fingerprint {
            Some(fingerprint) => entry.starts_with(fingerprint),
            // This program's first release stored no fingerprint, so only check that nothing was cut off.
            None => {
                // `self.size` is the size on disk when the file was last read to its end.
                let has_same_size_on_disk = entry.version.size == self.size;
                Ok(has_same_size_on_disk || entry.fingerprint()?.length >= self.length())
            }
        }
    }

    /// Updates this record after its content was found in the file `entry`, which has this `fingerprint`.
    /// `entry` can be another file, or the same file after it has grown.
    pub(super) fn move_to(&mut self, entry: &Entry, fingerprint: Fingerprint) -> io::Result<()> {
        let start = entry.start()?;
        // Record the first bytes, by which the file is recognized. The file may have grown since its
        // fingerprint was taken, so record no more bytes than the fingerprint covers.
        let head_bytes = start.len().min(fingerprint.length as usize);
        self.set_head(&start[..head_bytes]);
        if self.was_read_by_first_release(entry) {
            // The program's first release has read the whole file. Record that in `replay`, the number of
            // bytes whose events aren't published again.
            self.replay = fingerprint.length;
        }
        self.fingerprint = Some(fingerprint);
        self.version = entry.version;
        self.found_as(entry);
        Ok(())
    }

    /// Stores the checksums by which `has_head` recognizes these first bytes.
    fn set_head(&mut self, head: &[u8]) {
        self.head = (head.len(), digest(head));
        self.first_line = FirstLines::of(head, 1);
        self.first_two_lines = FirstLines::of(head, 2);
    }

    /// Whether this program's first release stored this record, and had read all of `entry` without an error.
    fn was_read_by_first_release(&self, entry: &Entry) -> bool {
        // That release stored no fingerprint.
        let is_from_first_release = self.fingerprint.is_none();
        // `self.size` is the size on disk when the file was last read to its end. For a compressed file, an
        // unchanged size is the only sign that all of the file was read.
        let has_same_size = entry.version.size == self.size;
        is_from_first_release && has_same_size && !self.has_invalid_content
    }

    /// Records that the file is present, with the name and the id of `entry`.
    pub(super) fn found_as(&mut self, entry: &Entry) {
        // The input can keep a file open after the file is deleted or renamed (`is_held`). `entry.name` may
        // then still be the file's old name.
        let has_lost_name = self.name == entry.name && entry.is_held();
        if !has_lost_name {
            // The file owns `entry.name`, so it no longer counts as replaced by another file.
            self.is_replaced = false;
        }
        self.name.clone_from(&entry.name);
        self.id = entry.id;
        self.is_gone = false;
        self.missing_since = None;
        self.is_elsewhere = false;
    }

    /// Counts the file's events up to and including `index` as published. A restart has found that event,
    /// with this `payload`, in the stream.
    pub(super) fn note_recovered(&mut self, index: u64, payload: &[u8]) {
        self.published = self.published.max(index + 1);
        // Update `published_checksum` too. If the user has corrected an error in the file meanwhile, the file
        // is recognized only by that checksum.
        let (covered_events, old_checksum) = self.published_checksum.unwrap_or_default();
        // The checksum covers the events `0..covered_events`, and can only be extended by the next one.
        let is_next_event = index == covered_events;
        if is_next_event {
            let new_checksum = checksum(old_checksum, std::iter::once(payload));
            self.published_checksum = Some((covered_events + 1, new_checksum));
        }
    }

    /// Resets the position, so that the file is read again from its start. `published` stays, so the events
    /// that are already published will be skipped.
    pub(super) fn rewind(&mut self) {
        self.offset = 0;
        self.lines = 0;
        self.replay = 0;
        self.events = 0;
        self.size = 0;
        self.fingerprint = None;
    }
}

/// All files that an input has seen, in the order of their numbers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct AllKnown {
    /// The `published` counts are complete up to this stream sequence. After a restart, the input scans the
    /// stream from here to find the events that it published later.
    pub(super) sequence: Sequence,
    next: u64,
    pub(super) files: Vec<Known>,
    /// When the input first started.
    #[serde(default)]
    pub(super) since: Time,
    #[serde(default)]
    pub(super) archives: Vec<Archive>,
    /// Directories that aren't searched, because they hold another program's files with the same names as
    /// this input's files.
    #[serde(default)]
    pub(super) foreign: BTreeSet<PathBuf>,
    /// The indices of the files, keyed by origin without the rotation suffix. This map is built on first use.
    #[serde(skip)]
    families: Option<HashMap<String, Vec<usize>>>,
}

impl AllKnown {
    /// Returns the state of an input that has seen no file yet.
    pub(super) fn new() -> Self {
        // `next` is the number for the next new file, and becomes part of the ids of that file's events. The
        // stream drops an event with a repeated id. So start at the current time, above any number that an
        // earlier input of the same name has used.
        let now_micros = time(SystemTime::now()) / 1_000;
        Self { next: now_micros, ..Self::default() }
    }

    /// Fills in the fields that this program's first release didn't store. Call this before any file's
    /// `published` count changes, because it copies that count.
    pub(super) fn migrate(&mut self) {
        // Only the first release stored no `origin`.
        let from_first_release = self.files.iter_mut().filter(|known| known.origin.is_empty());
        for known in from_first_release {
            known.origin.clone_from(&known.name);
            // A format such as CSV has no offset, so only `size` shows that the file was read to its end.
            let was_read_without_offset = known.offset == 0 && known.size > 0 && !known.has_invalid_content;
            if was_read_without_offset {
                // Such a format keeps its progress in `replay`, the bytes that were read, and in `events`,
                // the number of events in those bytes.
                known.replay = known.size;
                known.events = known.published;
            }
        }
    }

    pub(super) fn get(&self, number: u64) -> Option<&Known> {
        let index = self.files.binary_search_by_key(&number, |known| known.number).ok()?;
        Some(&self.files[index])
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Known> {
        let index = self.files.binary_search_by_key(&number, |known| known.number).ok()?;
        Some(&mut self.files[index])
    }

    /// Returns the names under which files were found first.
    pub(super) fn origins(&self) -> HashSet<&str> {
        self.files.iter().map(|known| known.origin.as_str()).collect()
    }

    /// Moves the CSV schema of a log's previous file to the unread file `number`. Returns whether it did.
    ///
    /// Some programs don't write the CSV header again after their log is rotated.
    pub(super) fn inherit_schema(&mut self, number: u64) -> bool {
        let Some(known) = self.get(number) else { return false };
        let is_unread = known.published == 0 && known.consumed() == 0;
        if !is_unread || known.inherited.is_some() {
            return false;
        }
        // A family is a log and its rotations: the files with the same original name, apart from the suffix.
        let family = without_rotation_suffix(&known.origin).to_owned();
        let Some(schema) = self.take_newest_schema(&family, number) else { return false };
        let known = self.get_mut(number).expect("it was just found");
        // The log's next file will take over `known.schema`, which may change as this file is read.
        known.schema = Some(schema.clone());
        // `inherited` never changes. The decoder starts with it, so the file is always decoded the same way.
        known.inherited = Some(schema);
        true
    }

    /// Removes and returns the newest CSV schema in `family`, which is a log and its rotations. `heir` is the
    /// number of the file that will get the schema.
    fn take_newest_schema(&mut self, family: &str, heir: u64) -> Option<Schema> {
        let files = &self.files;
        let families = self.families.get_or_insert_with(|| indices_by_family(files));
        let can_give_schema = |at: &usize| files[*at].number != heir && files[*at].schema.is_some();
        let candidates = families[family].iter().copied().filter(can_give_schema);
        let newest = candidates.max_by_key(|at| files[*at].version.modified)?;
        self.files[newest].schema.take()
    }

    /// Adds a record for the file `entry`, and returns its index. The record has no head or fingerprint until
    /// `Known::move_to` is called.
    pub(super) fn add(&mut self, entry: &Entry) -> usize {
        let mut known = Known { number: self.next, origin: entry.name.clone(), ..Known::default() };
        known.found_as(entry);
        known.version = entry.version;
        self.next += 1;
        // `families` is a cache that is derived from `files`. Clear it, so that its next use rebuilds it.
        self.families = None;
        self.files.push(known);
        self.files.len() - 1
    }

    /// Forgets the oldest of the files that no longer exist, until [`MAX_GONE_FILES`] of them are left.
    pub(super) fn forget_oldest_gone_files(&mut self) {
        // Removing files shifts the indices that this cache holds.
        self.families = None;
        let gone = self.files.iter().filter(|known| known.is_gone).count();
        let mut surplus = gone.saturating_sub(MAX_GONE_FILES);
        self.files.retain(|known| {
            let is_forgotten = known.is_gone && surplus > 0;
            if is_forgotten {
                surplus -= 1;
            }
            !is_forgotten
        });
    }
}

/// Groups the indices of `files` by family, which is a file's original name without its rotation suffix.
fn indices_by_family(files: &[Known]) -> HashMap<String, Vec<usize>> {
    let mut families: HashMap<String, Vec<usize>> = HashMap::new();
    for (at, known) in files.iter().enumerate() {
        families.entry(without_rotation_suffix(&known.origin).to_owned()).or_default().push(at);
    }
    families
}
