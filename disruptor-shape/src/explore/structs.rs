//! Finds the fields of a struct.

use serde_json::Value;

use super::place::{Place, Step};
use super::{Explorer, Found};
use crate::probe::{Reaction, Sample};
use crate::shape::{Member, Shape};

/// A field, with the key and the example with which a sample gives it.
struct Field {
    member: Member,
    key: Sample,
    example: Option<Sample>,
}

fn entries<'a>(fields: impl IntoIterator<Item = &'a Field>) -> Vec<(Sample, Sample)> {
    fields.into_iter().filter_map(|field| Some((field.key.clone(), field.example.clone()?))).collect()
}

/// Groups the names of fields or variants, among which serde lists each alias next to its name.
pub(super) fn with_aliases(place: &Place<'_>, names: &[&str]) -> Vec<Vec<String>> {
    let members: Vec<_> = names.iter().map(|name| (place.member(name), (*name).to_owned())).collect();
    let groups = members.chunk_by(|(one, _), (other, _)| one.is_some() && one == other);
    groups.map(|group| group.iter().map(|(_, name)| name.clone()).collect()).collect()
}

impl Explorer {
    pub(super) fn named_struct(&mut self, place: &Place<'_>, names: &[&str]) -> Found {
        let mut fields = Vec::new();
        for names in with_aliases(place, names) {
            let mut field = self.field(place, fields.len(), Sample::text(&names[0]), &[]);
            field.member.names = names;
            fields.push(field);
        }
        finish(place, fields, false)
    }

    /// A derived struct also takes a field's index as its key, and names a field that comes twice.
    pub(super) fn buffered_struct(&mut self, place: &Place<'_>) -> Found {
        let mut fields = Vec::<Field>::new();
        let mut is_partial = false;
        loop {
            let key = Sample::Number(fields.len() as u64);
            // With `flatten`, an index names no field.
            let reaction = place.reaction(Sample::Map(vec![(key.clone(), Sample::Hole)]));
            if !matches!(reaction, Some(Reaction::Wants(_) | Reaction::Custom(_)))
                || fields.len() == super::MAX_DEPTH.pow(2)
                || reaction == place.reaction(Sample::Map(vec![(Sample::Number(u64::MAX), Sample::Hole)]))
            {
                break;
            }
            let mut field = self.field(place, fields.len(), key, &[]);
            let sample = if field.example.is_some() { entries([&field, &field]) } else { entries(&fields) };
            match place.reaction(Sample::Map(sample)) {
                Some(Reaction::Duplicate(name) | Reaction::Missing(name))
                    if !fields.iter().any(|earlier| earlier.member.is_named(name)) =>
                {
                    self.names.insert(format!("{}.{}", place.key, fields.len()), name.to_owned());
                    field.member.names = vec![name.to_owned()];
                }
                _ => is_partial = true,
            }
            fields.push(field);
        }
        // A struct with `flatten` can't be read from a list.
        if fields.is_empty() && place.reaction(Sample::List(Vec::new())) == Some(Reaction::Rejects) {
            return self.flattened_struct(place);
        }
        finish(place, fields, is_partial)
    }

    /// Only the fields that such a struct misses or writes can be found.
    fn flattened_struct(&mut self, place: &Place<'_>) -> Found {
        let mut fields = Vec::<Field>::new();
        let is_new = |fields: &[Field], name: &str| !fields.iter().any(|field| field.member.is_named(name));
        while let Some(Reaction::Missing(name)) = place.reaction(Sample::Map(entries(&fields))) {
            // An enclosing struct misses its fields, too.
            let with_hole = [entries(&fields), vec![(Sample::text(name), Sample::Hole)]].concat();
            if !is_new(&fields, name) || place.accepts(Sample::Map(with_hole)) {
                break;
            }
            fields.push(self.field(place, fields.len(), Sample::text(name), &entries(&fields)));
        }
        let required = entries(&fields);
        let written = place.written(Sample::Map(required.clone())).unwrap_or_default();
        for name in written.as_object().into_iter().flat_map(|written| written.keys()) {
            if is_new(&fields, name) && !place.is_tag(name) {
                fields.push(self.field(place, fields.len(), Sample::text(name), &required));
            }
        }
        fields.sort_by(|one, other| one.member.names.cmp(&other.member.names));
        finish(place, fields, true)
    }

    /// Explores one field. Each sample also has the entries `needed`, without which the field isn't read.
    fn field(&mut self, place: &Place<'_>, index: usize, key: Sample, needed: &[(Sample, Sample)]) -> Field {
        let name = match &key {
            Sample::Text(name) => name.clone(),
            _ => self.names.get(&format!("{}.{index}", place.key)).cloned().unwrap_or(format!("#{index}")),
        };
        let whole = match self.examples.get(&place.key) {
            Some(Sample::Map(entries)) => entries.clone(),
            _ => needed.to_vec(),
        };
        let wrap = |value, is_whole| {
            let others = if is_whole { &whole[..] } else { needed }.iter().filter(|(other, _)| *other != key);
            Sample::Map([(key.clone(), value)].into_iter().chain(others.cloned()).collect())
        };
        let (shape, example) = self.explore(place.part(Step::Field(index, name.clone()), &wrap));
        Field { member: Member::new(&name, shape), key, example }
    }
}

/// Finds which fields are required, and the defaults of the others.
fn finish(place: &Place<'_>, mut fields: Vec<Field>, is_partial: bool) -> Found {
    for index in 0..fields.len() {
        let others = entries(fields[..index].iter().chain(&fields[index + 1..]));
        let member = &mut fields[index].member;
        member.is_required = matches!(place.reaction(Sample::Map(others)), Some(Reaction::Missing(name)) if member.is_named(name));
    }
    let required = || fields.iter().filter(|field| field.member.is_required);
    let example = required().all(|field| field.example.is_some()).then(|| Sample::Map(entries(required())));
    let unknown = [vec![(Sample::text("\0"), Sample::Null)], entries(&fields)].concat();
    let denies_unknown = place.reaction(Sample::Map(unknown)) == Some(Reaction::UnknownField);
    if let Some(Sample::Map(required)) = &example
        && let [Some(written), Some(again)] = [(); 2].map(|()| place.written(Sample::Map(required.clone())))
    {
        for field in fields.iter_mut().filter(|field| !field.member.is_required) {
            // A shape must be the same at each start, so it has no default that is drawn or counted.
            let [one, other] = [&written, &again].map(|written| default(place, field, required, written));
            field.member.default = Some(if one == other { one } else { None }.unwrap_or("?".to_owned()));
        }
    }
    let fields = fields.into_iter().map(|field| field.member).collect();
    (Shape::Struct { fields, denies_unknown, is_partial }, example)
}

/// Returns the JSON of a missing field. `written` is what the struct writes if it has only the `required`
/// ones.
fn default(
    place: &Place<'_>,
    field: &Field,
    required: &[(Sample, Sample)],
    written: &Value,
) -> Option<String> {
    match field.member.names.iter().find_map(|name| written.get(name)) {
        // Other values may come from a clock, or have the order of a hash table.
        Some(Value::Number(number)) => (number.as_f64()?.abs() <= 1e6).then(|| number.to_string()),
        Some(many) if many.to_string().contains(',') && field.member.shape.may_be_unordered() => None,
        Some(other) => Some(other.to_string()).filter(|json| !json.contains(|c: char| c.is_ascii_digit())),
        // With `skip_serializing_if`, the default is the value that isn't written.
        None => {
            let usual = [
                (Sample::Null, "null"),
                (Sample::Bool(false), "false"),
                (Sample::Bool(true), "true"),
                (Sample::Number(0), "0"),
                (Sample::Number(1), "1"),
                (Sample::text(""), r#""""#),
                (Sample::List(Vec::new()), "[]"),
                (Sample::Map(Vec::new()), "{}"),
            ];
            let with = |value| Sample::Map([required, &[(field.key.clone(), value)]].concat());
            let found =
                usual.into_iter().find(|(it, _)| place.written(with(it.clone())).as_ref() == Some(written));
            found.map(|(_, json)| json.to_owned())
        }
    }
}
