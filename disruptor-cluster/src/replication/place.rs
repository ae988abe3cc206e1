//! How far a node has followed the log, in a small file beside the stream.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::record::{Leader, Record};
use crate::Error;

/// The file, in the stream's directory.
const FILE: &str = "replica.json";

/// What a node still knows after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// Tells this copy of the stream from every other one.
    pub(crate) instance: u64,
    /// The log to which the rest belongs.
    #[serde(rename = "log_id")]
    pub(crate) id: u64,
    /// The number of the last record that is part of the stream on the disk.
    pub(crate) log: u64,
    /// The sequence after the last event of the log up to there.
    pub(crate) next: Sequence,
    /// The last leader up to there.
    pub(crate) leader: Option<Leader>,
    /// Whether a record of another epoch has come since that leader's first one.
    #[serde(default)]
    pub(crate) is_interrupted: bool,
    /// Whether the log alone can't bring this copy up to date. The events below `next` are right all the same.
    #[serde(default)]
    pub(crate) needs_snapshot: bool,
}

impl Place {
    pub(crate) fn epoch(&self) -> u64 {
        self.leader.as_ref().map_or(0, |leader| leader.epoch)
    }

    /// Whether the log names this node as its last leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.instance == self.instance)
    }

    /// Whether the next record of the log counts, given the epoch in its header. A late one doesn't. Nor do
    /// those behind it: it may have taken the number of the record that they continue.
    pub(crate) fn counts(&self, record: &Record, epoch: Option<u64>) -> bool {
        matches!(record, Record::Leader(_))
            || epoch.is_none_or(|epoch| epoch == self.epoch() && !self.is_interrupted)
    }

    /// Moves past the next record, which counts.
    pub(crate) fn pass(&mut self, record: &Record) {
        self.log += 1;
        match record {
            Record::Leader(leader) => {
                (self.next, self.leader, self.is_interrupted) = (leader.next, Some(leader.clone()), false);
            }
            Record::Events { first, lengths, .. } => {
                self.next = self.next.max(first + lengths.len() as Sequence)
            }
            Record::Progress(_) | Record::Handover { .. } | Record::State(_) => {}
        }
    }

    /// Moves past the next record, which doesn't count.
    pub(crate) fn skip(&mut self) {
        self.log += 1;
        self.is_interrupted = true;
    }

    /// Reads the file in this directory, or begins a new copy of this log.
    pub(crate) fn read(directory: &Path, id: u64) -> Result<Self, Error> {
        if let Some(stored) = Self::stored(directory)? {
            return Ok(stored);
        }
        let new = Self { instance: fastrand::u64(1..), id, ..Self::default() };
        new.write(directory)?;
        Ok(new)
    }

    /// Reads the file in this directory, if there is one.
    pub(crate) fn stored(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let failed = |reason: String| Error::Place { path: path.clone(), reason };
        match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| failed(error.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Replaces the file. A crash leaves the old or the new one.
    pub(crate) fn write(&self, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let write = || {
            fs::create_dir_all(directory)?;
            let unfinished = path.with_extension("unfinished");
            let mut file = File::create(&unfinished)?;
            file.write_all(&serde_json::to_vec(self).expect("it is plain data"))?;
            file.sync_data()?;
            fs::rename(&unfinished, &path)?;
            File::open(directory)?.sync_all()
        };
        write().map_err(|error| Error::Place { path: path.clone(), reason: error.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_late_record_nothing_counts_until_the_next_epoch() {
        let leader = |epoch, next| {
            Record::Leader(Leader { epoch, node: "a".into(), instance: 1, url: String::new(), next })
        };
        let event = |first| Record::Events { first, lengths: vec![0], bytes: Default::default() };
        // The file of a version that knew no late records.
        let stored = r#"{"instance": 1, "log_id": 1, "log": 0, "next": 0, "leader": null}"#;
        let mut place: Place = serde_json::from_str(stored).expect("it opens");
        let log = [
            (leader(2, 0), 2),
            (event(0), 2),
            (event(1), 1),
            (event(2), 2),
            (leader(3, 1), 3),
            (event(1), 3),
        ];
        let ends = log.map(|(record, epoch)| {
            if place.counts(&record, Some(epoch)) {
                place.pass(&record)
            } else {
                place.skip()
            }
            place.next
        });
        assert_eq!((ends, place.log), ([0, 1, 1, 1, 1, 2], 6));
    }
}
