//! Finds the variants of an enum, in each of serde's four forms.

use super::place::{Place, Step};
use super::structs::with_aliases;
use super::{Explorer, Found};
use crate::probe::{Reaction, Sample};
use crate::shape::{Member, Shape};

/// Returns the names that a type lists when it meets an unknown variant. With `#[serde(other)]`, none is.
pub(super) fn variants(place: &Place<'_>, unknown: Sample) -> Option<&'static [&'static str]> {
    match place.reaction(unknown)? {
        Reaction::UnknownVariant(names) => Some(names),
        _ => None,
    }
}

/// If these are the reactions of an untagged enum to a hole, returns the number of its variants and its name.
pub(super) fn untagged(reactions: &[Reaction]) -> Option<(usize, &str)> {
    let [tried @ .., Reaction::Custom(text)] = reactions else { return None };
    (tried.len() > 1 || text.contains("untagged enum")).then_some((tried.len(), text))
}

fn tag_and_variants(place: &Place<'_>) -> Option<(&'static str, &'static [&'static str])> {
    let Reaction::Missing(tag) = place.reaction(Sample::Map(Vec::new()))? else { return None };
    Some((tag, variants(place, Sample::Map(vec![(Sample::text(tag), Sample::text("\0"))]))?))
}

impl Explorer {
    pub(super) fn plain_enum(&mut self, place: &Place<'_>, names: &[&str]) -> Found {
        let wrap = |name: &str, content| Sample::Map(vec![(Sample::text(name), content)]);
        self.tagged_enum(place, with_aliases(place, names), &[], wrap)
    }

    pub(super) fn internally_tagged(&mut self, place: &Place<'_>) -> Found {
        let Some((tag, names)) = tag_and_variants(place) else { return (Shape::Hidden, None) };
        let wrap = |name: &str, content| match content {
            Sample::Map(fields) => {
                Sample::Map([vec![(Sample::text(tag), Sample::text(name))], fields].concat())
            }
            _ => Sample::List(vec![Sample::text(name)]),
        };
        self.tagged_enum(place, apart(names), &[tag], wrap)
    }

    pub(super) fn adjacently_tagged(&mut self, place: &Place<'_>) -> Found {
        let twice = place.reaction(Sample::Map(vec![(Sample::Number(1), Sample::Null); 2]));
        let (Some((tag, names)), Some(Reaction::Duplicate(content))) = (tag_and_variants(place), twice)
        else {
            return (Shape::Hidden, None);
        };
        let wrap = |name: &str, value| {
            Sample::Map(vec![(Sample::text(tag), Sample::text(name)), (Sample::text(content), value)])
        };
        self.tagged_enum(place, apart(names), &[tag, content], wrap)
    }

    fn tagged_enum(
        &mut self,
        place: &Place<'_>,
        variants: Vec<Vec<String>>,
        tags: &[&str],
        wrap: impl Fn(&str, Sample) -> Sample,
    ) -> Found {
        let mut example = None;
        let explore = |names: Vec<String>| {
            let name = &names[0];
            let wrap_content = |content, _| wrap(name, content);
            let (shape, content) = if let [tag] = tags {
                // The content shares its map with the tag, so there is no place for a hole.
                let content = place.part(Step::Beside((*tag).to_owned(), name.clone()), &wrap_content);
                self.unless_recursive(&content, "", Self::buffered_struct)
            } else {
                let field = tags.last().map_or(name.clone(), |content| (*content).to_owned());
                self.explore(place.part(Step::Variant(name.clone(), field), &wrap_content))
            };
            example = example.take().or(content.map(|content| wrap(name, content)));
            Member { names, ..Member::new("", shape) }
        };
        let variants = variants.into_iter().map(explore).collect();
        (Shape::Enum { variants, tags: tags.iter().map(|tag| (*tag).to_owned()).collect() }, example)
    }

    pub(super) fn untagged_enum(&mut self, place: &Place<'_>, variants: usize) -> Found {
        let explore = |index| self.explore(place.part(Step::Untagged(index), &|content, _| content));
        let (shapes, examples): (Vec<_>, Vec<_>) = (0..variants).map(explore).unzip();
        (Shape::Untagged(shapes), examples.into_iter().flatten().next())
    }
}

fn apart(names: &[&str]) -> Vec<Vec<String>> {
    names.iter().map(|name| vec![(*name).to_owned()]).collect()
}
