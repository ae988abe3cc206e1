//! The pipelines of a node, and how other nodes copy them.
//!
//! Each node numbers the changes to its pipeline list. Other nodes receive the latest change number by
//! gossip, and request the changes that they are missing. A change therefore costs each node two small
//! packets. A joining node fetches the list in chunks.
//!
//! `OwnList` is this node's own list, and `ListCopy` is its copy of another node's list. The node with the
//! copy sends an `Ask`, and gets a *part* in response: a `PartHead`, and then records. A record holds one
//! pipeline, or the node's details (`About`). The module has nothing to do with durable services.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Buf;

use super::packet::{put_record, take_record, take_text};
use super::traffic::Refused;
use super::{Error, Pipeline, Role};

/// The maximum number of pipelines on a node.
const MAX_PIPELINES: usize = 10_000;

/// The size of the four change numbers with which a part begins.
const PART_HEAD_BYTES: usize = 32;

/// The number of a list's first change, which is the node's details.
pub(super) const FIRST_CHANGE: u64 = 1;

const ABOUT: u8 = 1;
const PIPELINE: u8 = 2;

/// The values of the byte with a node's role in a pipeline.
const LEADER: u8 = 1;
const STANDBY: u8 = 2;

/// A bit in the optional byte of flags that follows a pipeline's name.
const MOVABLE: u8 = 1;

/// The details that a node advertises along with its pipelines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct About {
    pub(super) http: Option<String>,
    pub(super) version: String,
}

/// This node's own list of pipelines.
pub(super) struct OwnList {
    about: About,
    pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// Maps the number of each pipeline's last change to its name.
    name_by_change: BTreeMap<u64, String>,
    /// The same in the other direction.
    change_by_name: HashMap<String, u64>,
    /// The number of the last change.
    last_change: u64,
    /// The change number of the last removal. The list has no tombstones, so a node with an older copy must
    /// fetch the whole list again.
    last_removal: u64,
}

/// Asks for the changes of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ask {
    /// The last change that the copy has.
    pub(super) copied_until: u64,
    /// The change number of the list's last removal, as of the time when the requester began its copy.
    pub(super) last_removal: u64,
}

impl Ask {
    pub(super) fn write(self) -> Vec<u8> {
        [self.copied_until.to_be_bytes(), self.last_removal.to_be_bytes()].concat()
    }

    pub(super) fn read(mut content: &[u8]) -> Result<Self, Refused> {
        Ok(Self { copied_until: content.try_get_u64()?, last_removal: content.try_get_u64()? })
    }
}

/// The change numbers with which a part of a list begins. The part's records follow them.
struct PartHead {
    /// The change that the part follows, or 0 if it begins the whole list.
    since: u64,
    /// The list's last removal.
    last_removal: u64,
    /// The last change that the part covers.
    until: u64,
    /// The list's last change.
    last_change: u64,
}

impl PartHead {
    fn write(&self, part: &mut Vec<u8>) {
        for number in [self.since, self.last_removal, self.until, self.last_change] {
            part.extend(number.to_be_bytes());
        }
    }

    fn read(part: &mut &[u8]) -> Result<Self, Refused> {
        Ok(Self {
            since: part.try_get_u64()?,
            last_removal: part.try_get_u64()?,
            until: part.try_get_u64()?,
            last_change: part.try_get_u64()?,
        })
    }
}

impl OwnList {
    pub(super) fn new(about: About) -> Self {
        Self {
            about,
            pipelines: Arc::default(),
            name_by_change: BTreeMap::new(),
            change_by_name: HashMap::new(),
            last_change: FIRST_CHANGE,
            last_removal: 0,
        }
    }

    pub(super) fn about(&self) -> &About {
        &self.about
    }

    pub(super) fn pipelines(&self) -> &Arc<BTreeMap<String, Pipeline>> {
        &self.pipelines
    }

    pub(super) fn last_change(&self) -> u64 {
        self.last_change
    }

    /// Adds a pipeline or changes it. Returns whether that changes the list.
    pub(super) fn set(&mut self, pipeline: Pipeline) -> Result<bool, Error> {
        let name = pipeline.name.clone();
        if !(1..=200).contains(&name.len()) {
            return Err(Error::PipelineName { length: name.len() });
        }
        let known = self.pipelines.get(&name);
        if known == Some(&pipeline) {
            return Ok(false);
        }
        if known.is_none() && self.pipelines.len() == MAX_PIPELINES {
            return Err(Error::TooMany { name, limit: MAX_PIPELINES });
        }
        self.assign_next_change_number(&name);
        // If a reader still holds the list, `make_mut` clones it, and the reader keeps the old version.
        Arc::make_mut(&mut self.pipelines).insert(name, pipeline);
        Ok(true)
    }

    /// Gives a pipeline the next change number, in place of its previous one.
    fn assign_next_change_number(&mut self, name: &str) {
        self.last_change += 1;
        if let Some(previous) = self.change_by_name.insert(name.to_owned(), self.last_change) {
            self.name_by_change.remove(&previous);
        }
        self.name_by_change.insert(self.last_change, name.to_owned());
    }

    /// Removes a pipeline. Returns whether it was there.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let Some(change) = self.change_by_name.remove(name) else { return false };
        self.name_by_change.remove(&change);
        Arc::make_mut(&mut self.pipelines).remove(name);
        self.last_change += 1;
        // A removal isn't sent to the other nodes as a change of its own. They notice that `last_removal`
        // differs from that of their copy, and fetch the whole list again.
        self.last_removal = self.last_change;
        true
    }

    /// Encodes the reply to a node that is copying this list. The reply, called a part, has the changes that
    /// the copy lacks, as many as fit into `room` bytes.
    pub(super) fn encode_part(&self, ask: Ask, room: usize) -> Vec<u8> {
        let has_missed_removal = ask.last_removal != self.last_removal;
        // A removal has no record that could be sent. So a copy that has missed a removal starts again at 0,
        // and gets the whole list.
        let since = if has_missed_removal { 0 } else { ask.copied_until.min(self.last_change) };
        let mut records = Vec::new();
        let is_from_start = since == 0;
        if is_from_start {
            put_record(&mut records, &about_record(&self.about));
        }
        let until = self.put_changes(&mut records, since, room);
        let mut part = Vec::with_capacity(PART_HEAD_BYTES + records.len());
        let head = PartHead { since, last_removal: self.last_removal, until, last_change: self.last_change };
        head.write(&mut part);
        part.extend(records);
        part
    }

    /// Appends to `records` a record for each pipeline that has changed after change number `since`, as long
    /// as the whole reply fits in `room` bytes. Returns the number of the last change that the reply covers.
    fn put_changes(&self, records: &mut Vec<u8>, since: u64, room: usize) -> u64 {
        // `FIRST_CHANGE` is always covered. It is the node's details (`self.about`), which the receiver
        // either has already, or gets at the start of `records`.
        let mut covered = since.max(FIRST_CHANGE);
        for (&change, name) in self.name_by_change.range(since + 1..) {
            let record = pipeline_record(&self.pipelines[name]);
            // `put_record` puts one byte with the length before the record.
            let bytes_with_length = 1 + record.len();
            let reply_bytes = PART_HEAD_BYTES + records.len() + bytes_with_length;
            if reply_bytes > room {
                return covered;
            }
            put_record(records, &record);
            covered = change;
        }
        // All changes fit, so the reply covers the list's last change. That may be later than `covered`,
        // because a removal counts as a change, but has no record.
        self.last_change
    }
}

/// Encodes a node's details. A missing HTTP address is written as an empty text.
fn about_record(about: &About) -> Vec<u8> {
    let mut record = vec![ABOUT];
    put_record(&mut record, about.version.as_bytes());
    put_record(&mut record, about.http.as_deref().unwrap_or_default().as_bytes());
    record
}

/// Decodes what follows the first byte of an `about_record`.
fn read_about(mut record: &[u8]) -> Result<About, Refused> {
    let version = take_text(&mut record)?.to_owned();
    let http = take_text(&mut record)?;
    let http = if http.is_empty() { None } else { Some(http.to_owned()) };
    Ok(About { http, version })
}

fn pipeline_record(pipeline: &Pipeline) -> Vec<u8> {
    let mut record = vec![PIPELINE, if pipeline.role == Role::Leader { LEADER } else { STANDBY }];
    record.extend(pipeline.epoch.to_be_bytes());
    record.extend(pipeline.lag.to_be_bytes());
    put_record(&mut record, pipeline.name.as_bytes());
    if pipeline.is_movable {
        record.push(MOVABLE);
    }
    record
}

/// Decodes what follows the first byte of a `pipeline_record`.
fn read_pipeline(mut record: &[u8]) -> Result<Pipeline, Refused> {
    let role = if record.try_get_u8()? == LEADER { Role::Leader } else { Role::Standby };
    let epoch = record.try_get_u64()?;
    let lag = record.try_get_u64()?;
    let name = take_text(&mut record)?.to_owned();
    let is_movable = record.first().is_some_and(|flags| flags & MOVABLE != 0);
    Ok(Pipeline { name, role, epoch, lag, is_movable })
}

/// The result of applying a part to a copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Applied {
    /// The copy is up to date.
    Complete,
    /// Further parts must be fetched.
    Partial,
    /// Nothing has changed, because the part doesn't continue the copy. It may have arrived twice or late.
    Ignored,
}

/// The copy of another node's list.
#[derive(Clone, Debug, Default)]
pub(super) struct ListCopy {
    about: Arc<About>,
    pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// A list that is only partly received. The previous list stays visible until the new list is complete.
    partial_list: Option<BTreeMap<String, Pipeline>>,
    /// The last change that the copy has.
    copied_until: u64,
    /// The change number of the list's last removal, as of the last part that was applied.
    last_removal: u64,
}

impl ListCopy {
    pub(super) fn about(&self) -> &About {
        &self.about
    }

    pub(super) fn pipelines(&self) -> &Arc<BTreeMap<String, Pipeline>> {
        &self.pipelines
    }

    /// Returns the number of the last change that the copy has.
    pub(super) fn copied_until(&self) -> u64 {
        self.copied_until
    }

    /// Returns what to ask for next.
    pub(super) fn next_ask(&self) -> Ask {
        Ask { copied_until: self.copied_until, last_removal: self.last_removal }
    }

    /// Updates this copy of another node's list with a `part` that the node has sent. The part must either
    /// start the copy over, or begin where the copy ends. Any other part is ignored.
    pub(super) fn apply(&mut self, mut part: &[u8]) -> Result<Applied, Refused> {
        let head = PartHead::read(&mut part)?;
        if self.starts_over_with(&head) {
            // Collect the new list separately. The old one stays visible until the new one is complete.
            self.partial_list = Some(BTreeMap::new());
        } else if !self.continues_with(&head) {
            return Ok(Applied::Ignored);
        }
        self.apply_records(part)?;
        self.copied_until = head.until;
        self.last_removal = head.last_removal;
        let lacks_later_parts = head.until < head.last_change;
        if lacks_later_parts {
            return Ok(Applied::Partial);
        }
        if let Some(complete) = self.partial_list.take() {
            self.pipelines = Arc::new(complete);
        }
        Ok(Applied::Complete)
    }

    /// Whether the part begins the whole list, and the copy needs that: it is empty, or has missed a removal.
    fn starts_over_with(&self, head: &PartHead) -> bool {
        head.since == 0 && (self.copied_until == 0 || head.last_removal != self.last_removal)
    }

    /// Whether the part begins where the copy ends, with no removal in between.
    fn continues_with(&self, head: &PartHead) -> bool {
        head.since == self.copied_until && head.last_removal == self.last_removal
    }

    /// Applies the records that the other node has sent. While its whole list is being fetched, pipelines go
    /// into `partial_list`. Otherwise they go straight into `pipelines`, which readers see.
    fn apply_records(&mut self, mut records: &[u8]) -> Result<(), Refused> {
        let list = match &mut self.partial_list {
            Some(partial_list) => partial_list,
            None => Arc::make_mut(&mut self.pipelines),
        };
        while records.has_remaining() {
            let mut record = take_record(&mut records)?;
            match record.try_get_u8()? {
                ABOUT => self.about = Arc::new(read_about(record)?),
                PIPELINE => {
                    let pipeline = read_pipeline(record)?;
                    list.insert(pipeline.name.clone(), pipeline);
                }
                // Ignore record types from later releases.
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_with(pipelines: usize) -> OwnList {
        let about = About { http: Some("http://10.0.0.1".into()), version: "1.2".into() };
        let mut list = OwnList::new(about);
        for number in 0..pipelines {
            list.set(Pipeline::new(format!("pipeline-{number}"), Role::Leader).epoch(3)).unwrap();
        }
        list
    }

    /// Copies until the copy is complete, and returns the number of parts.
    fn copy(list: &OwnList, copied: &mut ListCopy) -> usize {
        for parts in 1.. {
            let part = list.encode_part(copied.next_ask(), 1_000);
            assert!(part.len() <= 1_000, "{}", part.len());
            let applied = copied.apply(&part).unwrap();
            assert_ne!(applied, Applied::Ignored, "it continues the copy");
            if applied == Applied::Complete {
                assert_eq!(copied.pipelines(), list.pipelines());
                assert_eq!(copied.about(), list.about());
                return parts;
            }
        }
        unreachable!()
    }

    #[test]
    fn a_copy_gets_the_whole_list_first_and_then_only_changes() {
        let mut list = list_with(1_000);
        let mut copied = ListCopy::default();
        assert!(copy(&list, &mut copied) > 10);
        assert!(list.set(Pipeline::new("pipeline-7", Role::Standby).lag(5).movable(true)).unwrap());
        assert!(!list.set(Pipeline::new("pipeline-7", Role::Standby).lag(5).movable(true)).unwrap());
        assert_eq!(copy(&list, &mut copied), 1);
    }

    #[test]
    fn a_removal_is_copied_and_the_list_before_is_shown_until_then() {
        let mut list = list_with(100);
        let mut copied = ListCopy::default();
        copy(&list, &mut copied);
        assert!(list.remove("pipeline-7"));
        assert!(!list.remove("pipeline-7"));
        assert_eq!(copied.apply(&list.encode_part(copied.next_ask(), 1_000)).unwrap(), Applied::Partial);
        assert_eq!(copied.pipelines().len(), 100);
        assert!(list.remove("pipeline-8"));
        copy(&list, &mut copied);
        assert_eq!(copied.pipelines().len(), 98);
    }

    #[test]
    fn a_part_that_comes_twice_or_late_changes_nothing() {
        let mut list = list_with(100);
        let mut copied = ListCopy::default();
        let first = list.encode_part(copied.next_ask(), 1_000);
        copy(&list, &mut copied);
        assert_eq!(copied.apply(&first).unwrap(), Applied::Ignored);
        list.set(Pipeline::new("pipeline-7", Role::Standby)).unwrap();
        let change = list.encode_part(copied.next_ask(), 1_000);
        assert_eq!(copied.apply(&change).unwrap(), Applied::Complete);
        assert_eq!(copied.apply(&change).unwrap(), Applied::Ignored);
        assert_eq!(copied.pipelines(), list.pipelines());
    }

    #[test]
    fn more_pipelines_than_the_limit_and_long_names_are_refused() {
        let mut list = list_with(MAX_PIPELINES);
        let error = list.set(Pipeline::new("one more", Role::Leader)).unwrap_err();
        assert!(matches!(error, Error::TooMany { .. }), "{error}");
        list.set(Pipeline::new("pipeline-0", Role::Standby)).expect("it is there already");
        let error = list.set(Pipeline::new("x".repeat(201), Role::Leader)).unwrap_err();
        assert!(matches!(error, Error::PipelineName { length: 201 }), "{error}");
    }
}
