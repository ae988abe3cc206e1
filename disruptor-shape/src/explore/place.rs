//! A place in a type, at which samples can be tried.

use serde_json::Value;

use crate::probe::{Reaction, Record, Sample};

/// Deserializes the whole type. If that succeeds, it may return the value as JSON.
pub(super) type Reader<'a> = dyn Fn(&Sample) -> (Record, Option<Value>) + 'a;

/// Puts a part's sample into one of its container. If the flag is set, the container gets its other parts,
/// too. They are usually left out, so that no check of the container as a whole can object.
type Wrap<'a> = dyn Fn(Sample, bool) -> Sample + 'a;

/// Leads from a container's JSON to that of a part.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A field's index, and its name as far as it is known.
    Field(usize, String),
    /// A variant's name, and the field that has its content.
    Variant(String, String),
    /// A tag, and the name of the variant whose fields stand beside it.
    Beside(String, String),
    Item(usize),
    MapValue,
    Untagged(usize),
}

#[derive(Clone)]
pub(super) struct Place<'a> {
    read: &'a Reader<'a>,
    outer: Option<(&'a Self, &'a Wrap<'a>)>,
    /// `None` for the content of an option, and for a key.
    step: Option<Step>,
    /// The same in each pass.
    pub(super) key: String,
    /// The name of the type here, or `None` if this place is no level of the shape.
    name: Option<&'a str>,
    /// Inside an untagged enum: the variant's index, which is the number of reactions before its own.
    untagged: Option<usize>,
    is_key: bool,
}

impl<'a> Place<'a> {
    pub(super) fn root(read: &'a Reader<'a>) -> Self {
        Self { read, outer: None, step: None, key: String::new(), name: None, untagged: None, is_key: false }
    }

    /// Makes the place a level of the shape.
    pub(super) fn named<'b>(&'b self, name: &'b str) -> Place<'b> {
        Place { name: Some(name), ..self.clone() }
    }

    /// Returns the place of an option's content.
    pub(super) fn same_level<'b>(&'b self, wrap: &'b Wrap<'b>) -> Place<'b> {
        Place { outer: Some((self, wrap)), step: None, key: format!("{}?", self.key), name: None, ..*self }
    }

    pub(super) fn key<'b>(&'b self, wrap: &'b Wrap<'b>) -> Place<'b> {
        Place { is_key: true, ..self.same_level(wrap) }
    }

    pub(super) fn part<'b>(&'b self, step: Step, wrap: &'b Wrap<'b>) -> Place<'b> {
        let key = match &step {
            Step::Field(index, _) => format!("{}.{index}", self.key),
            Step::Variant(name, _) | Step::Beside(_, name) => format!("{}.{name}", self.key),
            step => format!("{}.{step:?}", self.key),
        };
        let untagged = if let Step::Untagged(index) = step { Some(index) } else { self.untagged };
        Place { step: Some(step), key, untagged, ..self.same_level(wrap) }
    }

    fn outwards(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |place| place.outer.map(|(outer, _)| outer))
    }

    /// Whether this is a variant's content, beside a tag with this name.
    pub(super) fn is_tag(&self, name: &str) -> bool {
        matches!(&self.step, Some(Step::Beside(tag, _)) if tag == name)
    }

    pub(super) fn depth(&self) -> usize {
        self.outwards().count()
    }

    /// Returns how many levels up a type with this name is, and the key of its place.
    pub(super) fn enclosing(&self, name: &str) -> Option<(usize, &str)> {
        let mut levels = (1..).zip(self.outwards().filter(|place| place.name.is_some()));
        let (level, place) = levels.find(|(_, place)| !name.is_empty() && place.name == Some(name))?;
        Some((level, &place.key))
    }

    fn read(&self, sample: Sample, is_whole: bool) -> (Record, Option<Value>) {
        let wraps = self.outwards().filter_map(|place| place.outer);
        (self.read)(&wraps.fold(sample, |sample, (_, wrap)| wrap(sample, is_whole)))
    }

    pub(super) fn reactions(&self, sample: Sample) -> Vec<Reaction> {
        let reactions = self.read(sample, false).0.reactions;
        match self.untagged {
            None => reactions,
            // An earlier variant has taken the sample.
            Some(index) if reactions.len() < index => vec![Reaction::Rejects],
            Some(index) => reactions.into_iter().skip(index).take(1).collect(),
        }
    }

    pub(super) fn reaction(&self, sample: Sample) -> Option<Reaction> {
        self.reactions(sample).into_iter().next()
    }

    /// Returns what identifies the field or variant with this name, if serde shows that.
    pub(super) fn member(&self, name: &str) -> Option<u64> {
        self.read(Sample::Map(vec![(Sample::text(name), Sample::Hole)]), false).0.last_member
    }

    /// Whether the type gets past a sample that lacks no part. It may then miss the parts of containers.
    pub(super) fn accepts(&self, sample: Sample) -> bool {
        match self.reaction(sample) {
            None | Some(Reaction::Missing(_) | Reaction::Duplicate(_) | Reaction::WrongLength) => true,
            Some(Reaction::Wants(_)) => self.is_key,
            Some(_) => false,
        }
    }

    /// Returns the JSON that the type writes here, after it has read the sample.
    pub(super) fn written(&self, sample: Sample) -> Option<Value> {
        let whole = self.read(sample, true).1?;
        let steps: Vec<_> = self.outwards().filter_map(|place| place.step.as_ref()).collect();
        let part = steps.into_iter().rev().try_fold(&whole, |value, step| match step {
            Step::Field(_, name) | Step::Variant(_, name) => value.get(name),
            Step::Item(index) => value.get(index),
            Step::MapValue => value.as_object()?.values().next(),
            Step::Beside(..) | Step::Untagged(_) => Some(value),
        });
        part.cloned()
    }
}
