//! The pipelines of a node, and how other nodes copy them.
//!
//! Each node numbers the changes to its pipeline list. Other nodes receive the latest change number by
//! gossip, and request the changes that they are missing. A change therefore costs each node two small
//! packets. A joining node fetches the list in chunks.
//!
//! `Services` is this node's own list, and has nothing to do with durable services. `Copied` is this node's
//! copy of another node's list. The node with the copy sends an `Ask`, and gets a *part* in response: a
//! `PartHead`, and then records. A record holds one pipeline, or the node's details (`About`).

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
pub(super) struct Services {
    about: About,
    pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// Maps the number of each pipeline's last change to its name.
    name_by_change: BTreeMap<u64, String>,
    /// The same in the other direction.
    change_by_name: HashMap<String, u64>,
    /// The number of the last change. Change 1 is the node's own details.
    last: u64,
    /// The change number of the last removal. The list has no tombstones, so a node with an older copy must
    /// fetch the whole list again.
    removed: u64,
}

/// Asks for the changes of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ask {
    /// The last change that the copy has.
    pub(super) have: u64,
    /// The change number of the list's last removal, as of the time when the requester began its copy.
    pub(super) removed: u64,
}

impl Ask {
    pub(super) fn write(self) -> Vec<u8> {
        [self.have.to_be_bytes(), self.removed.to_be_bytes()].concat()
    }

    pub(super) fn read(mut content: &[u8]) -> Result<Self, Refused> {
        Ok(Self { have: content.try_get_u64()?, removed: content.try_get_u64()? })
    }
}

/// The change numbers with which a part of a list begins. The part's records follow them.
struct PartHead {
    /// The change that the part follows, or 0 if it begins the whole list.
    since: u64,
    /// The list's last removal.
    removed: u64,
    /// The last change that the part covers.
    until: u64,
    /// The list's last change.
    last: u64,
}

impl PartHead {
    fn write(&self, part: &mut Vec<u8>) {
        for number in [self.since, self.removed, self.until, self.last] {
            part.extend(number.to_be_bytes());
        }
    }

    fn read(part: &mut &[u8]) -> Result<Self, Refused> {
        Ok(Self {
            since: part.try_get_u64()?,
            removed: part.try_get_u64()?,
            until: part.try_get_u64()?,
            last: part.try_get_u64()?,
        })
    }
}

impl Services {
    pub(super) fn new(about: About) -> Self {
        Self {
            about,
            pipelines: Arc::default(),
            name_by_change: BTreeMap::new(),
            change_by_name: HashMap::new(),
            // `about` counts as the first change.
            last: 1,
            removed: 0,
        }
    }

    pub(super) fn about(&self) -> &About {
        &self.about
    }

    pub(super) fn pipelines(&self) -> &Arc<BTreeMap<String, Pipeline>> {
        &self.pipelines
    }

    pub(super) fn last(&self) -> u64 {
        self.last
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
        self.record_change(&name);
        // If a reader still holds the list, `make_mut` clones it, and the reader keeps the old version.
        Arc::make_mut(&mut self.pipelines).insert(name, pipeline);
        Ok(true)
    }

    /// Gives a pipeline the next change number, in place of its previous one.
    fn record_change(&mut self, name: &str) {
        self.last += 1;
        if let Some(previous) = self.change_by_name.insert(name.to_owned(), self.last) {
            self.name_by_change.remove(&previous);
        }
        self.name_by_change.insert(self.last, name.to_owned());
    }

    /// Removes a pipeline. Returns whether it was there.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let Some(change) = self.change_by_name.remove(name) else { return false };
        self.name_by_change.remove(&change);
        Arc::make_mut(&mut self.pipelines).remove(name);
        self.last += 1;
        // No record describes a removal. Other nodes notice that this number has changed, and fetch the whole
        // list again.
        self.removed = self.last;
        true
    }

    /// Encodes the changes that the asking node's copy lacks, as many as fit into `room` bytes.
    pub(super) fn part(&self, ask: Ask, room: usize) -> Vec<u8> {
        let has_missed_removal = ask.removed != self.removed;
        // No record describes a removal, so such a copy gets the whole list again: all changes since 0.
        let since = if has_missed_removal { 0 } else { ask.have.min(self.last) };
        let mut records = Vec::new();
        if since == 0 {
            put_record(&mut records, &about_record(&self.about));
        }
        let until = self.put_changes(&mut records, since, room);
        let mut part = Vec::with_capacity(PART_HEAD_BYTES + records.len());
        PartHead { since, removed: self.removed, until, last: self.last }.write(&mut part);
        part.extend(records);
        part
    }

    /// Appends the pipelines that have changed after change `since`, as long as the whole part fits into
    /// `room` bytes. Returns the last change that the part then covers.
    fn put_changes(&self, records: &mut Vec<u8>, since: u64, room: usize) -> u64 {
        // Change 1 is the node's details, which the copy has already or gets with this part.
        let mut covered = since.max(1);
        for (&change, name) in self.name_by_change.range(since + 1..) {
            let record = pipeline_record(&self.pipelines[name]);
            // `put_record` puts one byte with the length before the record.
            let bytes_with_length = 1 + record.len();
            if PART_HEAD_BYTES + records.len() + bytes_with_length > room {
                return covered;
            }
            put_record(records, &record);
            covered = change;
        }
        // All changes fit. `last` is beyond `covered` if the last change was a removal, which has no record.
        self.last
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
    // The flags come last, where older releases ignore them.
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

/// The copy of another node's list.
#[derive(Clone, Debug, Default)]
pub(super) struct Copied {
    about: Arc<About>,
    pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// A list that is only partly received. The previous list stays visible until the new list is complete.
    coming: Option<BTreeMap<String, Pipeline>>,
    /// The last change that the copy has.
    have: u64,
    /// The change number of the list's last removal, as of the last part that was applied.
    removed: u64,
}

impl Copied {
    pub(super) fn about(&self) -> &About {
        &self.about
    }

    pub(super) fn pipelines(&self) -> &Arc<BTreeMap<String, Pipeline>> {
        &self.pipelines
    }

    /// Returns what to ask for next.
    pub(super) fn ask(&self) -> Ask {
        Ask { have: self.have, removed: self.removed }
    }

    /// Applies a part that `Services::part` has encoded. Returns `Some(true)` if the copy is now up to date,
    /// and `Some(false)` if further parts must be fetched. Returns `None`, and changes nothing, if the part
    /// doesn't continue the copy, for example because it has arrived twice or late.
    pub(super) fn apply(&mut self, mut part: &[u8]) -> Result<Option<bool>, Refused> {
        let head = PartHead::read(&mut part)?;
        if self.starts_over_with(&head) {
            // Collect the new list separately. The old one stays visible until the new one is complete.
            self.coming = Some(BTreeMap::new());
        } else if !self.continues_with(&head) {
            return Ok(None);
        }
        self.apply_records(part)?;
        self.have = head.until;
        self.removed = head.removed;
        let lacks_later_parts = head.until < head.last;
        if lacks_later_parts {
            return Ok(Some(false));
        }
        if let Some(complete) = self.coming.take() {
            self.pipelines = Arc::new(complete);
        }
        Ok(Some(true))
    }

    /// Whether the part begins the whole list, and the copy needs that: it is empty, or has missed a removal.
    fn starts_over_with(&self, head: &PartHead) -> bool {
        head.since == 0 && (self.have == 0 || head.removed != self.removed)
    }

    /// Whether the part begins where the copy ends, with no removal in between.
    fn continues_with(&self, head: &PartHead) -> bool {
        head.since == self.have && head.removed == self.removed
    }

    /// Applies a part's records. Pipelines go into the partly received list if there is one, and otherwise
    /// into the visible list.
    fn apply_records(&mut self, mut records: &[u8]) -> Result<(), Refused> {
        let list = self.coming.as_mut().unwrap_or_else(|| Arc::make_mut(&mut self.pipelines));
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

    fn services(pipelines: usize) -> Services {
        let about = About { http: Some("http://10.0.0.1".into()), version: "1.2".into() };
        let mut services = Services::new(about);
        for number in 0..pipelines {
            services.set(Pipeline::new(format!("pipeline-{number}"), Role::Leader).epoch(3)).unwrap();
        }
        services
    }

    /// Copies until the copy is complete, and returns the number of parts.
    fn copy(services: &Services, copied: &mut Copied) -> usize {
        for parts in 1.. {
            let part = services.part(copied.ask(), 1_000);
            assert!(part.len() <= 1_000, "{}", part.len());
            if copied.apply(&part).unwrap().expect("it continues the copy") {
                assert_eq!(copied.pipelines(), services.pipelines());
                assert_eq!(copied.about(), services.about());
                return parts;
            }
        }
        unreachable!()
    }

    #[test]
    fn a_copy_gets_the_whole_list_first_and_then_only_changes() {
        let mut services = services(1_000);
        let mut copied = Copied::default();
        assert!(copy(&services, &mut copied) > 10);
        assert!(services.set(Pipeline::new("pipeline-7", Role::Standby).lag(5).movable(true)).unwrap());
        assert!(!services.set(Pipeline::new("pipeline-7", Role::Standby).lag(5).movable(true)).unwrap());
        assert_eq!(copy(&services, &mut copied), 1);
    }

    #[test]
    fn a_removal_is_copied_and_the_list_before_is_shown_until_then() {
        let mut services = services(100);
        let mut copied = Copied::default();
        copy(&services, &mut copied);
        assert!(services.remove("pipeline-7"));
        assert!(!services.remove("pipeline-7"));
        assert_eq!(copied.apply(&services.part(copied.ask(), 1_000)).unwrap(), Some(false));
        assert_eq!(copied.pipelines().len(), 100);
        assert!(services.remove("pipeline-8"));
        copy(&services, &mut copied);
        assert_eq!(copied.pipelines().len(), 98);
    }

    #[test]
    fn a_part_that_comes_twice_or_late_changes_nothing() {
        let mut services = services(100);
        let mut copied = Copied::default();
        let first = services.part(copied.ask(), 1_000);
        copy(&services, &mut copied);
        assert_eq!(copied.apply(&first).unwrap(), None);
        services.set(Pipeline::new("pipeline-7", Role::Standby)).unwrap();
        let change = services.part(copied.ask(), 1_000);
        assert_eq!(copied.apply(&change).unwrap(), Some(true));
        assert_eq!(copied.apply(&change).unwrap(), None);
        assert_eq!(copied.pipelines(), services.pipelines());
    }

    #[test]
    fn more_pipelines_than_the_limit_and_long_names_are_refused() {
        let mut services = services(MAX_PIPELINES);
        let error = services.set(Pipeline::new("one more", Role::Leader)).unwrap_err();
        assert!(matches!(error, Error::TooMany { .. }), "{error}");
        services.set(Pipeline::new("pipeline-0", Role::Standby)).expect("it is there already");
        let error = services.set(Pipeline::new("x".repeat(201), Role::Leader)).unwrap_err();
        assert!(matches!(error, Error::PipelineName { length: 201 }), "{error}");
    }
}
