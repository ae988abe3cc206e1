//! The manifest of a backup: its pipelines, and the files that hold their records.

use std::time::{Duration, SystemTime};

use disruptor_api::backup::Bounds;
use serde::{Deserialize, Serialize};

/// How many of a pipeline's earlier definitions a manifest remembers.
const MAX_EARLIER_DEFINITIONS: usize = 100;

/// The content of a manifest file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) number: u64,
    /// When the backup was completed, in seconds since 1970.
    pub(super) time: u64,
    pub(super) pipelines: Vec<BackedUpPipeline>,
}

/// The copy of one pipeline in a backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackedUpPipeline {
    pub(super) name: String,
    /// The service that owns the pipeline.
    pub(super) service: Option<String>,
    pub(super) targets: Vec<String>,
    /// When the pipeline was copied, in seconds since 1970.
    pub(super) time: u64,
    pub(super) bounds: Bounds,
    /// The first backup since which the pipeline has lost nothing, except to retention. Releases up to
    /// bfcde3e wrote no such number.
    #[serde(default)]
    pub(super) intact_since: u64,
    /// Whether the pipeline's retention removed events at that time.
    #[serde(default)]
    pub(super) has_retention: bool,
    /// The CRC-32C of the definition, after those of the earlier definitions that backups have seen.
    #[serde(default)]
    pub(super) definitions: Vec<u32>,
    /// The bounds, the definition, and all other records except events and dead letters.
    pub(super) state: Chunk,
    pub(super) events: Track,
    pub(super) dead_letters: Track,
}

/// Consecutive events or dead letters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Track {
    /// Identifies the history to which the events belong.
    pub(super) origin: String,
    /// The sequence after the last event.
    pub(super) next: i64,
    /// The CRC-32C of the last event.
    pub(super) last_checksum: Option<u32>,
    pub(super) chunks: Vec<Chunk>,
}

/// The first bytes of a file. A later backup may have appended more bytes to the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) file: FileId,
    pub(super) bytes: u64,
    /// The CRC-32C of these bytes.
    pub(super) checksum: u32,
    /// The sequence of the first event, if the file has events.
    pub(super) first: i64,
}

/// The number of the backup that created a file, and a counter. File names consist only of these numbers, so
/// neither a server nor a manifest can name a path outside the directory.
pub(super) type FileId = (u64, u64);

pub(super) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub(super) fn time(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.min(u32::MAX.into()))
}

/// Returns the names of the first few pipelines, for a message.
pub(super) fn list_names(pipelines: &[&BackedUpPipeline]) -> String {
    let (listed, more) = pipelines.split_at(pipelines.len().min(10));
    let names = listed.iter().map(|it| format!("`{}`", it.name)).collect::<Vec<_>>().join(", ");
    if more.is_empty() { names } else { format!("{names} and {} more", more.len()) }
}

impl Track {
    /// Returns the sequence of the first event.
    pub(super) fn first(&self) -> i64 {
        self.chunks.first().map_or(self.next, |chunk| chunk.first)
    }

    /// Whether this track was made by extending the earlier one.
    pub(super) fn extends(&self, earlier: &Self) -> bool {
        let last = earlier.chunks.last();
        self.next >= earlier.next && last.is_none_or(|last| self.chunks.iter().any(|it| it.file == last.file))
    }

    /// Drops the chunks whose events all come before this sequence.
    pub(super) fn drop_before(&mut self, first: i64) {
        let ends = self.chunks.iter().skip(1).map(|chunk| chunk.first).chain([self.next]);
        let expired = ends.take_while(|end| *end <= first).count().min(self.chunks.len());
        self.chunks.drain(..expired);
    }
}

impl BackedUpPipeline {
    /// Returns the pipeline's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the pipelines to which this pipeline's stages or service publish.
    #[must_use]
    pub fn targets(&self) -> &[String] {
        &self.targets
    }

    /// Returns the name and the instance, which together distinguish the pipeline from a recreated one.
    pub(super) fn identity(&self) -> (String, String) {
        (self.name.clone(), self.bounds.instance.clone())
    }

    /// Whether this copy makes an earlier copy with the same identity unnecessary.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        self.intact_since == earlier.intact_since
            && self.bounds.next >= earlier.bounds.next
            && self.bounds.dead_letters >= earlier.bounds.dead_letters
    }

    /// Whether the pipeline still has the oldest events of an earlier copy, or retention has removed them.
    pub(super) fn accounts_for_start_of(&self, earlier: &Self) -> bool {
        let missing = earlier.bounds.first..self.bounds.first.min(earlier.bounds.next);
        // Stored manifests from before the field `expired` don't say what retention has removed.
        let may_have_expired = (earlier.has_retention || self.has_retention)
            && earlier.bounds.expired.and(self.bounds.expired).is_none();
        missing.is_empty() || self.bounds.expired >= Some(missing.end) || may_have_expired
    }

    /// Records the definition of this copy. Returns whether it is older than the definition of the previous
    /// copy: either an earlier backup has seen it, or it was stored before that definition.
    pub(super) fn set_definition(&mut self, checksum: u32, previous: Option<&Self>) -> bool {
        self.definitions = previous.map(|it| it.definitions.clone()).unwrap_or_default();
        let is_changed = self.definitions.last().is_some_and(|last| *last != checksum);
        let times = self.bounds.defined_micros.zip(previous.and_then(|it| it.bounds.defined_micros));
        let is_older = self.definitions.contains(&checksum) || times.is_some_and(|(own, its)| own < its);
        self.definitions.retain(|it| *it != checksum);
        self.definitions.drain(..self.definitions.len().saturating_sub(MAX_EARLIER_DEFINITIONS));
        self.definitions.push(checksum);
        is_changed && is_older
    }

    /// Returns when the pipeline was copied. A backup keeps the previous copy of a pipeline that it skips or
    /// fails to copy, so this time may be much earlier than the time of the backup.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        time(self.time)
    }

    /// Returns the sequences of the events.
    #[must_use]
    pub fn sequences(&self) -> std::ops::Range<i64> {
        self.bounds.first..self.bounds.next
    }

    /// Returns the number of dead letters, including those that were resent or dismissed.
    #[must_use]
    pub fn dead_letters(&self) -> u64 {
        self.bounds.dead_letters.unsigned_abs()
    }

    /// Returns the size of the copy. Backups share their files, so their sizes don't add up.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.chunks().map(|chunk| chunk.bytes).sum()
    }

    /// Returns all chunks, in the order in which a restore needs them.
    pub(super) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        [&self.state].into_iter().chain(&self.events.chunks).chain(&self.dead_letters.chunks)
    }
}
