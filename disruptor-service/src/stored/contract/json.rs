//! Decides whether a serde type reads all JSON that another one writes, from their schemas.
//!
//! This is stricter than JSON Schema's own rules, because a value that loads with another meaning is a break
//! too. What it doesn't understand must stay the same.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;

use serde_json::{Map, Value};

use crate::base::identity::{PATTERN, PATTERN_WITHOUT_SERVICES};

/// The path of each change that breaks old data, and its cause.
pub(super) type Breaks = BTreeMap<String, String>;

/// Ends a cycle of references that has no object or array in it.
const MAX_UNION_DEPTH: usize = 32;

/// The keywords that the comparison understands.
const UNDERSTOOD: [&str; 9] = [
    "type",
    "const",
    "properties",
    "required",
    "additionalProperties",
    "unevaluatedProperties",
    "patternProperties",
    "items",
    "prefixItems",
];

/// One form that a value can take: a schema without references and unions.
#[derive(Clone, Default)]
struct Form {
    keywords: Map<String, Value>,
    /// The name of the variant, if the form belongs to a tagged enum.
    variant: Option<String>,
}

impl Form {
    fn get(&self, keyword: &str) -> &Value {
        self.keywords.get(keyword).unwrap_or(&Value::Null)
    }

    fn entries(&self, keyword: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.get(keyword).as_object().into_iter().flatten()
    }

    /// Returns the JSON type, which is empty for any value.
    fn kind(&self) -> &str {
        match self.get("type").as_str().unwrap_or_default() {
            "integer" => "number",
            kind => kind,
        }
    }

    /// Returns true if this form has the other's JSON type, or takes any value.
    fn takes_kind_of(&self, other: &Self) -> bool {
        ["", other.kind()].contains(&self.kind())
    }

    /// Returns the schema of a struct's field.
    fn field(&self, name: &str) -> Option<&Value> {
        self.get("properties").get(name)
    }

    fn requires(&self, field: &str) -> bool {
        self.get("required").as_array().is_some_and(|required| required.iter().any(|it| it == field))
    }

    /// Returns the schema of the fields that `properties` doesn't list. It is null if a struct ignores
    /// unknown fields, and false if it denies them.
    fn others(&self) -> &Value {
        self.keywords.get("additionalProperties").unwrap_or(self.get("unevaluatedProperties"))
    }

    fn denies_unknown_fields(&self) -> bool {
        *self.others() == false
    }

    /// Returns the schema of a map's values, or `None` for a struct.
    fn map_values(&self) -> Option<&Value> {
        match self.others() {
            Value::Null | Value::Bool(false) => None,
            values => Some(values),
        }
    }

    /// Combines the keywords of two forms. The lists `properties` and `required` are joined, and for any
    /// other keyword that both have, `other` wins. The names of their variants are joined by a dot.
    fn merged(mut self, other: &Self) -> Self {
        for (keyword, value) in &other.keywords {
            match (self.keywords.get_mut(keyword), value) {
                (Some(Value::Object(own)), Value::Object(more)) if keyword == "properties" => {
                    own.extend(more.clone())
                }
                (Some(Value::Array(own)), Value::Array(more)) if keyword == "required" => {
                    own.extend(more.clone())
                }
                _ => _ = self.keywords.insert(keyword.clone(), value.clone()),
            }
        }
        let names: Vec<_> = self.variant.iter().chain(&other.variant).map(String::as_str).collect();
        Self { variant: if names.is_empty() { None } else { Some(names.join(".")) }, ..self }
    }

    /// Returns the range of the integers that the form holds exactly.
    fn range(&self) -> RangeInclusive<f64> {
        let format = self.get("format").as_str().unwrap_or_default();
        let bits = |prefix| format.strip_prefix(prefix).map(|bits: &str| bits.parse().unwrap_or(64));
        let (low, high) = match (bits("uint"), bits("int"), format) {
            (Some(bits), ..) => (0.0, 2_f64.powi(bits) - 1.0),
            (_, Some(bits), _) => (-2_f64.powi(bits - 1), 2_f64.powi(bits - 1) - 1.0),
            (.., "float") => (-2_f64.powi(24), 2_f64.powi(24)),
            (.., "double") => (-2_f64.powi(53), 2_f64.powi(53)),
            _ => (f64::MIN, f64::MAX),
        };
        let bound = |keyword| self.get("const").as_f64().or(self.get(keyword).as_f64());
        let start = bound("minimum").map_or(low, |minimum| minimum.max(low));
        let end = bound("maximum").map_or(high, |maximum| maximum.min(high));
        start..=end
    }

    fn describe(&self) -> &str {
        self.get("format").as_str().or(self.get("type").as_str()).unwrap_or("any value")
    }
}

/// Returns the schema that a `$ref` names: `#`, and then a percent-encoded JSON pointer.
fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    let mut parts = reference.strip_prefix('#')?.split('%');
    let mut pointer = parts.next()?.as_bytes().to_vec();
    for part in parts {
        pointer.push(u8::from_str_radix(part.get(..2)?, 16).ok()?);
        pointer.extend(&part.as_bytes()[2..]);
    }
    root.pointer(str::from_utf8(&pointer).ok()?)
}

/// Returns the forms of a schema, in the order in which serde tries them.
fn forms(root: &Value, schema: &Value, depth: usize) -> Vec<Form> {
    let mut keywords = match schema {
        Value::Object(keywords) if depth < MAX_UNION_DEPTH => keywords.clone(),
        Value::Null | Value::Bool(true) => Map::new(),
        _ => return Vec::new(),
    };
    keywords.remove("$defs");
    // Each union lists alternatives, and a form combines one alternative of every union.
    let unions = take_unions(root, &mut keywords, depth);
    let combine = |forms: Vec<Form>, union: &Vec<Form>| {
        forms.iter().flat_map(|form| union.iter().map(|other| form.clone().merged(other))).collect()
    };
    let mut forms: Vec<Form> = unions.iter().fold(vec![Form { keywords, variant: None }], combine);
    // An optional enum lists null among its types and among its values.
    forms.retain(|form| form.keywords.get("const").is_none_or(|it| it.is_null() == (form.kind() == "null")));
    for form in &mut forms {
        form.variant = form.variant.take().or_else(|| form.get("const").as_str().map(str::to_owned));
    }
    forms
}

/// Removes the keywords that list alternatives or include other schemas, and returns the forms that each of
/// them allows.
fn take_unions(root: &Value, keywords: &mut Map<String, Value>, depth: usize) -> Vec<Vec<Form>> {
    let mut list = |keyword: &str| match keywords.remove(keyword) {
        Some(Value::Array(items)) => Some(items),
        other => other.map(|item| vec![item]),
    };
    let with = |keyword: &str, value| Form {
        keywords: Map::from_iter([(keyword.to_owned(), value)]),
        variant: None,
    };
    let inner = |schema: &Value| forms(root, schema, depth + 1);
    let mut unions: Vec<Vec<Form>> = Vec::new();
    unions.extend(list("type").map(|kinds| kinds.into_iter().map(|kind| with("type", kind)).collect()));
    unions.extend(list("enum").map(|values| values.into_iter().map(|value| with("const", value)).collect()));
    unions.extend(list("anyOf").map(|schemas| schemas.iter().flat_map(inner).collect()));
    unions.extend(list("oneOf").map(|schemas| schemas.iter().flat_map(inner).map(name_variant).collect()));
    unions.extend(list("allOf").iter().flatten().map(inner));
    if let Some(target) = keywords.get("$ref").and_then(|it| resolve(root, it.as_str()?)) {
        unions.push(inner(target));
        keywords.remove("$ref");
    }
    unions
}

/// Names a variant after its tag, or else after its only field.
fn name_variant(form: Form) -> Form {
    let tag = form.entries("properties").find_map(|(_, field)| field["const"].as_str());
    let has_one_field = form.entries("properties").count() == 1;
    let field = if has_one_field { form.entries("properties").next() } else { None };
    let name = tag.or(field.map(|(name, _)| name.as_str())).map(str::to_owned);
    Form { variant: form.variant.clone().or(name), ..form }
}

/// What is known about the old data, apart from its schema.
#[derive(Clone, Copy)]
pub(super) struct OldData {
    /// No build lies between the two, so a field that replaces another one was renamed.
    pub(super) is_previous: bool,
    /// Clients have written it, so it may have any field that the old type ignored.
    pub(super) is_raw: bool,
}

/// Returns each change that keeps the new schema's type from reading the old one's data.
pub(super) fn compare(old: &Value, new: &Value, path: &str, data: OldData) -> Breaks {
    let mut comparison =
        Comparison { old_root: old, new_root: new, data, open: HashSet::new(), breaks: Breaks::new() };
    comparison.schemas(old, new, path, Buffered { old: false, new: false });
    comparison.breaks
}

/// For the old and the new type: true inside an enum whose content serde buffers. That buffer can produce
/// neither integers of 128 bits nor integer keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Buffered {
    old: bool,
    new: bool,
}

/// Two schemas as text, in one context.
#[derive(PartialEq, Eq, Hash)]
struct Pair {
    old: String,
    new: String,
    buffered: Buffered,
}

struct Comparison<'a> {
    old_root: &'a Value,
    new_root: &'a Value,
    data: OldData,
    /// The pairs that are being compared, which ends the recursion of a recursive type.
    open: HashSet<Pair>,
    breaks: Breaks,
}

/// Returns the index in `news` of the form that is meant to read the data of `olds[index]`, if there is one.
/// Among the forms with the same JSON type and variant name, it prefers an unchanged one, and then the one at
/// the same position among those forms. The last resort is a form that isn't a variant.
fn counterpart(olds: &[Form], index: usize, news: &[Form]) -> Option<usize> {
    let form = &olds[index];
    let is_like = |other: &Form| other.kind() == form.kind() && other.variant == form.variant;
    let alike = || (0..news.len()).filter(|at| is_like(&news[*at]));
    // A string can replace an enum, but no other form can replace one variant.
    let may_be_plain = form.variant.is_none() || news.iter().all(|it| it.variant.is_none());
    let is_plain = |new: &Form| may_be_plain && new.variant.is_none() && new.takes_kind_of(form);
    let rank = olds[..index].iter().filter(|old| is_like(old)).count();
    let unchanged = alike().find(|at| news[*at].keywords == form.keywords);
    unchanged.or_else(|| alike().nth(rank)).or_else(|| news.iter().position(is_plain))
}

/// Returns true if these are the forms of an untagged enum. The null of an `Option` doesn't count as a
/// variant.
fn is_untagged(forms: &[Form]) -> bool {
    let values = || forms.iter().filter(|form| form.kind() != "null");
    values().count() > 1 && values().any(|form| form.variant.is_none())
}

impl Comparison<'_> {
    /// Records a break. The first reason for a path stays.
    fn refuse(&mut self, path: &str, reason: impl Into<String>) {
        self.breaks.entry(path.to_owned()).or_insert_with(|| reason.into());
    }

    /// Compares each form of the old schema with its counterpart in the new one.
    fn schemas(&mut self, old: &Value, new: &Value, path: &str, buffered: Buffered) {
        if !self.open.insert(Pair { old: old.to_string(), new: new.to_string(), buffered }) {
            return;
        }
        let olds = forms(self.old_root, old, 0);
        let news = forms(self.new_root, new, 0);
        for (old_index, form) in olds.iter().enumerate() {
            let Some(new_index) = counterpart(&olds, old_index, &news) else {
                self.refuse_lost_form(form, &news, path);
                continue;
            };
            // Add the variant's name to the path, unless the variant is externally tagged: the name is then
            // its only field, and gets into the path as that field.
            let tag = form.variant.as_deref().filter(|name| form.field(name).is_none());
            let path = tag.map_or_else(|| path.to_owned(), |name| format!("{path}.{name}"));
            let inner = Buffered {
                old: buffered.old || tag.is_some() || is_untagged(&olds),
                new: buffered.new || tag.is_some() || is_untagged(&news),
            };
            self.forms(form, &news[new_index], &path, inner);
            if self.may_be_intercepted(form, &olds[..old_index], &news[..new_index]) {
                self.refuse(
                    &path,
                    "has a new or changed untagged variant, which could take the data of a later one",
                );
            }
        }
        // A schema without references can't contain itself. Forget its pair, so that a break is reported at
        // every path where the pair occurs.
        if !old.to_string().contains("$ref") {
            self.open.remove(&Pair { old: old.to_string(), new: new.to_string(), buffered });
        }
    }

    /// Records the break for an old form that has no counterpart among the new ones.
    fn refuse_lost_form(&mut self, old: &Form, news: &[Form], path: &str) {
        if let Some(name) = &old.variant {
            self.refuse(&format!("{path}.{name}"), "is a stored variant that is gone, or has another shape");
        } else if old.kind() == "null" {
            self.refuse(path, "can be null in stored data");
        } else {
            let new = news.iter().find(|new| new.kind() != "null");
            self.refuse(path, changed(old, new.unwrap_or(&Form::default())));
        }
    }

    /// Returns true if the data of an old form may not reach its counterpart. Serde takes the first untagged
    /// variant that fits. So each new variant that precedes the counterpart, and could take this form's data,
    /// must have preceded this form unchanged.
    fn may_be_intercepted(&self, form: &Form, earlier_olds: &[Form], earlier_news: &[Form]) -> bool {
        earlier_news.iter().any(|new| {
            let are_both_tagged = new.variant.is_some() && form.variant.is_some();
            let may_fit = new.takes_kind_of(form) && !are_both_tagged;
            may_fit && !earlier_olds.iter().any(|old| self.is_same(old, new))
        })
    }

    /// Returns true if two forms are equal, and so are all types to which they refer.
    fn is_same(&self, old: &Form, new: &Form) -> bool {
        if old.keywords != new.keywords {
            return false;
        }
        let mut unvisited = vec![Value::Object(old.keywords.clone())];
        let mut seen = HashSet::new();
        while let Some(value) = unvisited.pop() {
            if let Some(reference) = value["$ref"].as_str()
                && seen.insert(reference.to_owned())
            {
                let target = resolve(self.old_root, reference);
                if target != resolve(self.new_root, reference) {
                    return false;
                }
                unvisited.extend(target.cloned());
            }
            match value {
                Value::Object(mut fields) => {
                    fields.remove("$defs");
                    unvisited.extend(fields.values().cloned());
                }
                Value::Array(items) => unvisited.extend(items),
                _ => {}
            }
        }
        true
    }

    /// Records where the new form takes fewer values than the old one.
    fn forms(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        self.other_keywords(old, new, path);
        if let Some(constant) = new.keywords.get("const")
            && new.kind() != "null"
            && constant != old.get("const")
        {
            self.refuse(path, format!("must now be {constant}"));
        }
        match new.kind() {
            "number" => self.numbers(old, new, path, buffered),
            "array" => self.arrays(old, new, path, buffered),
            "object" => self.objects(old, new, path, buffered),
            _ => {}
        }
    }

    /// Checks the new form's keywords that aren't `UNDERSTOOD`. They must stay the same, with two exceptions:
    /// `numbers` compares ranges, and the pattern of a `Caller` may be widened to allow services.
    fn other_keywords(&mut self, old: &Form, new: &Form, path: &str) {
        for (keyword, value) in &new.keywords {
            if UNDERSTOOD.contains(&keyword.as_str()) || old.get(keyword) == value {
                continue;
            }
            let is_range =
                new.kind() == "number" && ["format", "minimum", "maximum"].contains(&keyword.as_str());
            let is_caller = old.get(keyword) == PATTERN_WITHOUT_SERVICES && value == PATTERN;
            if !is_range && !is_caller {
                self.refuse(path, format!("now has `{keyword}: {value}`, which stored data may not meet"));
            }
        }
    }

    /// Checks that the new type reads every number of the old one.
    fn numbers(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let old_range = old.range();
        let new_range = new.range();
        let is_narrower = old_range.start() < new_range.start() || old_range.end() > new_range.end();
        let loses_fraction = old.get("type") == "number" && new.get("type") == "integer";
        let was_unreadable = buffered.old && old.describe().ends_with("128");
        let is_unreadable = buffered.new && new.describe().ends_with("128");
        if is_narrower || loses_fraction {
            self.refuse(path, changed(old, new));
        } else if is_unreadable && !was_unreadable {
            self.refuse(path, "has 128 bits, which serde can't read inside a tagged or untagged enum");
        }
    }

    /// Compares the items of two arrays: each position of a tuple, and then the schema of all further items.
    fn arrays(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let tuple_length = |form: &Form| form.get("prefixItems").as_array().map_or(0, Vec::len);
        let item = |form: &Form, index: usize| {
            form.get("prefixItems").get(index).unwrap_or(form.get("items")).clone()
        };
        let positions = tuple_length(old).max(tuple_length(new));
        let max_stored_items = old.get("maxItems").as_u64().unwrap_or(u64::MAX);
        for index in (0..=positions).filter(|index| (*index as u64) < max_stored_items) {
            let path = if index < positions { format!("{path}.{index}") } else { format!("{path}[]") };
            self.schemas(&item(old, index), &item(new, index), &path, buffered);
        }
    }

    /// Compares the fields of two structs, or the keys and values of two maps.
    fn objects(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let becomes_buffered = buffered.new && !buffered.old;
        let has_integer_keys = new.entries("patternProperties").any(|(key, _)| key.ends_with(r"\d+$"));
        let may_have_unknown_fields = self.data.is_raw && old.others().is_null();
        if becomes_buffered && has_integer_keys {
            self.refuse(path, "has integer keys, which serde can't read inside a tagged or untagged enum");
        } else if may_have_unknown_fields && new.denies_unknown_fields() {
            self.refuse(path, "now denies unknown fields, which clients may have sent");
        }
        self.current_fields(old, new, path, buffered);
        self.removed_fields(old, new, path, buffered);
        self.map_entries(old, new, path, buffered);
    }

    /// Checks that each field of the new form can be read from the old data.
    fn current_fields(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        for (name, new_field) in new.entries("properties") {
            let path = format!("{path}.{name}");
            if new.requires(name) && !old.requires(name) {
                self.refuse(&path, "is required, but stored data can lack it: add `#[serde(default)]`");
            } else if let Some(old_field) = old.field(name).or(old.map_values()) {
                self.schemas(old_field, new_field, &path, buffered);
            }
        }
    }

    /// Checks what becomes of each field that only the old form has.
    fn removed_fields(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let added = new.entries("properties").find(|(name, _)| old.field(name).is_none());
        for (name, old_field) in old.entries("properties").filter(|(name, _)| new.field(name).is_none()) {
            let path = format!("{path}.{name}");
            if let Some(new_values) = new.map_values() {
                self.schemas(old_field, new_values, &path, buffered);
            } else if new.denies_unknown_fields() {
                self.refuse(&path, "is in stored data, and the type now denies it");
            } else if self.data.is_previous
                && let Some((added, _)) = added
            {
                self.refuse(
                    &path,
                    format!("is gone and `{added}` is new; if it was renamed, its value would be lost"),
                );
            }
        }
    }

    /// Checks that the new form takes the keys and the values of an old map. The keys may stay the same, or
    /// change from unsigned to signed integers. A map without a pattern takes any key.
    fn map_entries(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let mut compare_values = |old_values: &Value, new_values: Option<&Value>| match new_values {
            Some(new_values) => self.schemas(old_values, new_values, &format!("{path}[]"), buffered),
            None => self.refuse(path, "is a map, and the type no longer takes all its keys"),
        };
        let new_patterns = new.get("patternProperties");
        for (pattern, old_values) in old.entries("patternProperties") {
            let signed = pattern.replacen(r"^\d", r"^-?\d", 1);
            let new_values = new_patterns.get(pattern).or(new_patterns.get(&signed)).or(new.map_values());
            compare_values(old_values, new_values);
        }
        if let Some(old_values) = old.map_values() {
            compare_values(old_values, new.map_values());
        }
    }
}

fn changed(old: &Form, new: &Form) -> String {
    match (old.describe(), new.describe()) {
        (old, new) if old == new => format!("no longer takes every {old} that can be stored"),
        (old, new) => format!("is stored as {old}, and is now {new}"),
    }
}
