//! The pipelines of a node, and how other nodes copy them.
//!
//! Each node numbers the changes to its pipeline list. Other nodes receive the latest change number by
//! gossip, and request the changes that they are missing. A change therefore costs each node two small
//! packets. A joining node fetches the list in chunks.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::packet::{encode, take};
use super::traffic::Refused;
use super::{Error, Pipeline};

/// The maximum number of pipelines on a node.
const MAX_PIPELINES: usize = 10_000;

/// How many bytes the varints of a part can gain while it is filled: `until`, and the number of pipelines.
const VARINT_GROWTH_BYTES: usize = 9 + 1;

/// The number of a list's first change, which is the node's details.
pub(super) const FIRST_CHANGE: u64 = 1;

/// The details that a node advertises along with its pipelines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct About {
    pub(super) http: Option<String>,
    pub(super) version: String,
}

/// This node's own list of pipelines.
pub(super) struct OwnList {
    pub(super) about: About,
    pub(super) pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// Maps the number of each pipeline's last change to its name.
    name_by_change: BTreeMap<u64, String>,
    /// The same in the other direction.
    change_by_name: HashMap<String, u64>,
    /// The number of the last change.
    pub(super) last_change: u64,
    /// The change number of the last removal. The list has no tombstones, so a node with an older copy must
    /// fetch the whole list again.
    last_removal: u64,
}

/// Asks for the changes of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ask {
    /// The last change that the copy has.
    pub(super) copied_until: u64,
    /// The change number of the list's last removal, as of the time when the requester began its copy.
    pub(super) last_removal: u64,
}

/// As many consecutive changes of a list as fit into one packet.
#[derive(Serialize, Deserialize)]
struct Part {
    /// The change that the part follows, or 0 if it begins the whole list.
    since: u64,
    /// The list's last removal.
    last_removal: u64,
    /// The last change that the part covers.
    until: u64,
    /// The list's last change.
    last_change: u64,
    /// Only a part that begins the whole list has the node's details.
    about: Option<About>,
    pipelines: Vec<Pipeline>,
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
        self.last_change += 1;
        if let Some(previous) = self.change_by_name.insert(name.clone(), self.last_change) {
            self.name_by_change.remove(&previous);
        }
        self.name_by_change.insert(self.last_change, name.clone());
        Arc::make_mut(&mut self.pipelines).insert(name, pipeline);
        Ok(true)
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

    /// Encodes the changes that the asking node's copy lacks, as many as fit into `room` bytes.
    pub(super) fn encode_part(&self, ask: Ask, room: usize) -> Vec<u8> {
        let has_missed_removal = ask.last_removal != self.last_removal;
        // A removal leaves nothing that could be sent. So a copy that has missed a removal starts again at 0,
        // and gets the whole list.
        let since = if has_missed_removal { 0 } else { ask.copied_until.min(self.last_change) };
        let mut part = Part {
            since,
            last_removal: self.last_removal,
            // `FIRST_CHANGE` is the node's details, which the receiver either has already, or gets now.
            until: since.max(FIRST_CHANGE),
            last_change: self.last_change,
            about: (since == 0).then(|| self.about.clone()),
            pipelines: Vec::new(),
        };
        let mut bytes = encode(&part).len() + VARINT_GROWTH_BYTES;
        for (&change, name) in self.name_by_change.range(since + 1..) {
            let pipeline = &self.pipelines[name];
            bytes += encode(pipeline).len();
            if bytes > room {
                return encode(&part);
            }
            part.pipelines.push(pipeline.clone());
            part.until = change;
        }
        // The list's last change may be a removal, which comes after the changes of all pipelines.
        part.until = self.last_change;
        encode(&part)
    }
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
    pub(super) about: Arc<About>,
    pub(super) pipelines: Arc<BTreeMap<String, Pipeline>>,
    /// A list that is only partly received. The previous list stays visible until the new list is complete.
    partial_list: Option<BTreeMap<String, Pipeline>>,
    /// The last change that the copy has.
    pub(super) copied_until: u64,
    /// The change number of the list's last removal, as of the last part that was applied.
    last_removal: u64,
}

impl ListCopy {
    pub(super) fn next_ask(&self) -> Ask {
        Ask { copied_until: self.copied_until, last_removal: self.last_removal }
    }

    /// Ignores a part that neither starts the copy over nor begins where the copy ends.
    pub(super) fn apply(&mut self, mut content: &[u8]) -> Result<Applied, Refused> {
        let part: Part = take(&mut content)?;
        let has_missed_removal = part.last_removal != self.last_removal;
        if part.since == 0 && (self.copied_until == 0 || has_missed_removal) {
            // Collect the new list separately. The old one stays visible until the new one is complete.
            self.partial_list = Some(BTreeMap::new());
        } else if part.since != self.copied_until || has_missed_removal {
            return Ok(Applied::Ignored);
        }
        if let Some(about) = part.about {
            self.about = Arc::new(about);
        }
        let list = match &mut self.partial_list {
            Some(partial_list) => partial_list,
            None => Arc::make_mut(&mut self.pipelines),
        };
        list.extend(part.pipelines.into_iter().map(|pipeline| (pipeline.name.clone(), pipeline)));
        self.copied_until = part.until;
        self.last_removal = part.last_removal;
        if part.until < part.last_change {
            return Ok(Applied::Partial);
        }
        if let Some(complete) = self.partial_list.take() {
            self.pipelines = Arc::new(complete);
        }
        Ok(Applied::Complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Role;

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
                assert_eq!(copied.pipelines, list.pipelines);
                assert_eq!(*copied.about, list.about);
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
        assert!(list.set(Pipeline::new("pipeline-7", Role::Standby).lag(5)).unwrap());
        assert!(!list.set(Pipeline::new("pipeline-7", Role::Standby).lag(5)).unwrap());
        assert_eq!(copy(&list, &mut copied), 1);
    }

    #[test]
    fn a_part_has_the_bytes_of_this_wire_version_and_a_cut_one_changes_nothing() {
        let mut list = OwnList::new(About { http: Some("h".into()), version: "v".into() });
        list.set(Pipeline::new("p", Role::Standby).epoch(3).lag(300)).unwrap();
        let mut copied = ListCopy::default();
        let part = list.encode_part(copied.next_ask(), 1_000);
        assert_eq!(part, [0, 0, 2, 2, 1, 1, 1, b'h', 1, b'v', 1, 1, b'p', 1, 3, 172, 2]);
        for length in 0..part.len() {
            assert_eq!(copied.apply(&part[..length]), Err(Refused::Malformed));
            assert_eq!((copied.copied_until, &*copied.about), (0, &About::default()));
        }
    }

    #[test]
    fn a_part_stays_within_its_room_while_its_numbers_grow() {
        let mut list = OwnList::new(About::default());
        list.last_change = u64::MAX - 1_000;
        for number in 0..300 {
            list.set(Pipeline::new(number.to_string(), Role::Leader)).unwrap();
        }
        for room in 400..1_400 {
            assert!(list.encode_part(ListCopy::default().next_ask(), room).len() <= room, "{room}");
        }
    }

    #[test]
    fn a_removal_is_copied_and_the_list_before_is_shown_until_then() {
        let mut list = list_with(100);
        let mut copied = ListCopy::default();
        copy(&list, &mut copied);
        assert!(list.remove("pipeline-7"));
        assert!(!list.remove("pipeline-7"));
        assert_eq!(copied.apply(&list.encode_part(copied.next_ask(), 1_000)).unwrap(), Applied::Partial);
        assert_eq!(copied.pipelines.len(), 100);
        assert!(list.remove("pipeline-8"));
        copy(&list, &mut copied);
        assert_eq!(copied.pipelines.len(), 98);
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
        assert_eq!(copied.pipelines, list.pipelines);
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
