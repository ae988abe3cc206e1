//! What an input stores about its files. `docs/reference/formats.md` describes the format.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::{Instant, SystemTime};

use disruptor_decode::Schema;
use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::content::Fingerprint;
use super::entry::{Entry, FileId, Time, Version, time};
use super::names::{originals, without_rotation_suffix};
use crate::auth::digest;
use crate::inputs::reading::checksum;

/// How many files are remembered after they are gone.
const MAX_GONE_FILES: usize = 1_000;

/// One file, through all its names and copies, and how far it has been read.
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
    /// It is stored before the bytes are read, so it covers every byte that may have been published.
    pub(super) fingerprint: Option<Fingerprint>,
    /// The format of release 63fbeac has these two instead of a fingerprint: the length and SHA-256 of the
    /// first bytes, and the size on disk when the file was last read to its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    head: Option<(u64, String)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    /// The formats up to release c84ff104 have none.
    pub(super) marks: Option<Marks>,
    /// Reading resumes at this byte, after this many lines.
    pub(super) offset: u64,
    pub(super) lines: u64,
    /// In a format that can't resume at an offset, such as CSV: the bytes that a restart decodes again.
    #[serde(default)]
    pub(super) replay: u64,
    /// The count and checksum of the events before the offset, or in the replayed bytes.
    pub(super) events: u64,
    pub(super) checksum: Option<u32>,
    /// The number of published events. It is above `events` if the position lags.
    pub(super) published: u64,
    /// The count and checksum of the published events.
    pub(super) published_checksum: Option<(u64, u32)>,
    /// The columns of this CSV file, and those that its predecessor had when this file was begun.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) schema: Option<Schema>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inherited: Option<Schema>,
    /// Whether the file is never read, because it predates the input or is a copy.
    pub(super) is_left_out: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) copy_of: Option<u64>,
    #[serde(default, rename = "is_wrong")]
    pub(super) has_invalid_content: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) edit: Option<Edit>,
    /// Whether the input has stopped waiting for the file to reappear.
    #[serde(default)]
    pub(super) is_gone: bool,
    /// Whether another file has taken its name.
    #[serde(default)]
    pub(super) is_replaced: bool,
    /// Whether it is gone only for a leader that has never had it. Other servers may have a copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_elsewhere: bool,
    /// Whether a former leader may have read the file, and this server's copy may still turn up.
    #[serde(skip)]
    pub(super) is_expected: bool,
    /// Whether a scan has found the file since the input last started.
    #[serde(skip)]
    pub(super) was_seen: bool,
    #[serde(skip)]
    pub(super) missing_since: Option<Instant>,
}

/// Checksums from both ends of a file. An edited file still has some of them, and a new one has none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Marks {
    pub(super) first_events: Vec<u32>,
    pub(super) last_line: Option<u32>,
}

/// Why a file no longer begins with the events that were published from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Edit {
    Changed,
    /// It ends too early, so appending may still restore it.
    Cut,
}

impl Known {
    /// Returns the number of bytes at the start of the file whose events have all been handled.
    pub(super) fn consumed(&self) -> u64 {
        self.offset.max(self.replay)
    }

    /// Returns the length of the content at the last scan, or a lower bound if there is no fingerprint.
    pub(super) fn length(&self) -> u64 {
        let head_bytes = self.head.as_ref().map_or(0, |(bytes, _)| *bytes);
        self.fingerprint.map_or(self.consumed().max(head_bytes), |it| it.length)
    }

    pub(super) fn is_read(&self) -> bool {
        self.is_left_out || (!self.has_invalid_content && self.consumed() >= self.length())
    }

    /// Returns the names that the file has or may have had. Only under these, and their rotated forms, can
    /// another inode hold this file.
    pub(super) fn names(&self) -> impl Iterator<Item = String> {
        [self.name.clone(), self.origin.clone()].into_iter().chain(originals(&self.origin))
    }

    /// Whether `entry` is in this file's inode, whatever its content is now.
    pub(super) fn has_inode_of(&self, entry: &Entry) -> bool {
        // Without birth times, an inode may have been reused by a file with the same content.
        let may_be_reused = entry.id.created.is_none()
            && self.version != entry.version
            && (self.is_gone || (self.name != entry.name && self.version.size == entry.version.size));
        let was_emptied = self.is_gone && self.is_replaced;
        self.id.is_same(&entry.id) && !may_be_reused && !was_emptied
    }

    /// Whether `entry` begins with all the bytes that are known of this file.
    pub(super) fn is_continued_by(&self, entry: &Entry) -> io::Result<bool> {
        match (&self.fingerprint, &self.head) {
            (Some(fingerprint), _) => entry.open()?.starts_with(fingerprint),
            (None, Some((bytes @ 1.., sha256))) => Ok(digest(&entry.open()?.read(0, *bytes)?) == *sha256
                && (self.size == Some(entry.version.size) || entry.length()? >= self.length())),
            (None, _) => Ok(false),
        }
    }

    /// Records that `entry`, with this fingerprint, is the file now.
    pub(super) fn move_to(&mut self, entry: &Entry, fingerprint: Option<Fingerprint>) {
        // In the format of 63fbeac, only an unchanged size shows that all of an archive was read.
        let is_all_read =
            self.fingerprint.is_none() && self.size == Some(entry.version.size) && !self.has_invalid_content;
        if is_all_read && let Some(fingerprint) = fingerprint {
            self.replay = fingerprint.length;
        }
        (self.head, self.size, self.fingerprint) = (None, None, fingerprint);
        (self.id, self.version) = (entry.id, entry.version);
    }

    /// Counts the events up to `index` as published, because a restart has found that one in the stream.
    pub(super) fn note_recovered(&mut self, index: u64, payload: &[u8]) {
        self.published = self.published.max(index + 1);
        let (count, before) = self.published_checksum.unwrap_or_default();
        if index == count {
            self.published_checksum = Some((count + 1, checksum(before, std::iter::once(payload))));
        }
    }

    /// Makes reading begin again at the file's start. It will pass over the published events.
    pub(super) fn rewind(&mut self) {
        (self.offset, self.lines, self.replay, self.events, self.size) = (0, 0, 0, 0, None);
    }
}

/// A directory into which the input's files are rotated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Archive {
    pub(super) directory: PathBuf,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AllKnown {
    /// The `published` counts are complete up to this sequence of the stream.
    pub(super) sequence: Sequence,
    next: u64,
    /// In the order of their numbers.
    pub(super) files: Vec<Known>,
    /// When the input first started.
    #[serde(default = "now")]
    pub(super) since: Time,
    #[serde(default)]
    pub(super) archives: Vec<Archive>,
    /// Directories that hold another program's files with the same names.
    #[serde(default)]
    pub(super) foreign: BTreeSet<PathBuf>,
}

fn now() -> Time {
    time(SystemTime::now())
}

impl AllKnown {
    pub(super) fn new() -> Self {
        // The stream drops an event with a repeated id. So the numbers start at the current time, above any
        // that an earlier input of the same name has used.
        let (since, foreign) = (now(), BTreeSet::new());
        Self { sequence: 0, next: since / 1_000, files: Vec::new(), since, archives: Vec::new(), foreign }
    }

    /// Fills in what the format of 63fbeac lacks. This must come before any `published` count changes.
    pub(super) fn migrate(&mut self) {
        for known in self.files.iter_mut().filter(|known| known.origin.is_empty()) {
            known.origin.clone_from(&known.name);
            // A format such as CSV has no offset, so only `size` shows that the file was read.
            if let (0, Some(size @ 1..), false) = (known.offset, known.size, known.has_invalid_content) {
                (known.replay, known.events) = (size, known.published);
            }
        }
    }

    pub(super) fn position(&self, number: u64) -> Option<usize> {
        self.files.binary_search_by_key(&number, |known| known.number).ok()
    }

    /// Adds a file, and returns its index.
    pub(super) fn add(&mut self, entry: &Entry) -> usize {
        let (name, origin) = (entry.name.clone(), entry.name.clone());
        self.files.push(Known { number: self.next, name, origin, ..Known::default() });
        self.next += 1;
        self.files.len() - 1
    }

    /// For an unread file, returns the CSV columns of its log's previous file. Some programs write no header
    /// after a rotation.
    pub(super) fn schema_to_inherit(&self, index: usize) -> Option<Schema> {
        let heir = &self.files[index];
        if heir.published > 0 || heir.consumed() > 0 || heir.inherited.is_some() {
            return None;
        }
        let log = without_rotation_suffix(&heir.origin);
        let others = self.files.iter().filter(|it| it.schema.is_some() && it.origin.starts_with(log));
        let related =
            others.filter(|it| it.number != heir.number && without_rotation_suffix(&it.origin) == log);
        related.max_by_key(|it| it.version.modified)?.schema.clone()
    }

    /// Forgets the oldest of the files that are gone. It also forgets those that were edited, so that moving
    /// such a file away and back makes it a new one.
    pub(super) fn forget_gone_files(&mut self) {
        self.files.retain(|known| !known.is_gone || known.edit.is_none() || known.is_elsewhere);
        let surplus = self.files.iter().filter(|known| known.is_gone).count().saturating_sub(MAX_GONE_FILES);
        self.files.extract_if(.., |known| known.is_gone).take(surplus).for_each(drop);
    }
}
