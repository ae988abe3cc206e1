//! Decides whether a serde type reads all JSON that another one writes, from their schemas.
//!
//! This is stricter than JSON Schema's own rules, because a value that loads with another meaning is a break
//! too. What it doesn't understand must stay the same.
//!
//! The *old* type has written the stored data, and the *new* type must read it. A *break* is a change that
//! prevents this, and its *path*, such as `input.items[].price`, says where it is. Each schema is expanded
//! into *forms*, one for each alternative: `Option<u8>` has a number and a null, and an enum has a form for
//! each variant. Each old form is compared with its *counterpart*, the new form that is meant to read its
//! data.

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
    fn with_keyword(keyword: &str, value: Value) -> Self {
        Self { keywords: Map::from_iter([(keyword.to_owned(), value)]), variant: None }
    }

    fn get(&self, keyword: &str) -> &Value {
        self.keywords.get(keyword).unwrap_or(&Value::Null)
    }

    fn entries(&self, keyword: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.get(keyword).as_object().into_iter().flatten()
    }

    /// Returns the JSON type, or an empty string if the form takes any value. An integer counts as a number,
    /// so that an old integer can be compared with a new float, and the reverse.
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
    fn unlisted_fields(&self) -> &Value {
        self.keywords.get("additionalProperties").unwrap_or(self.get("unevaluatedProperties"))
    }

    fn ignores_unknown_fields(&self) -> bool {
        self.unlisted_fields().is_null()
    }

    fn denies_unknown_fields(&self) -> bool {
        *self.unlisted_fields() == false
    }

    /// Whether the form is a map with the key pattern of integers: `^\d+$`, or `^-?\d+$` if they are signed.
    fn has_integer_keys(&self) -> bool {
        self.entries("patternProperties").any(|(key, _)| key.ends_with(r"\d+$"))
    }

    /// Returns the schema of a map's values, or `None` for a struct.
    fn map_values(&self) -> Option<&Value> {
        match self.unlisted_fields() {
            Value::Null | Value::Bool(false) => None,
            values => Some(values),
        }
    }

    /// Returns the schema of a map's values, if the map takes all keys that match this pattern. A map with
    /// integer keys has the pattern `^\d+$`, or `^-?\d+$` if they are signed.
    fn values_for_keys(&self, pattern: &str) -> Option<&Value> {
        let own_patterns = self.get("patternProperties");
        if let Some(values) = own_patterns.get(pattern) {
            return Some(values);
        }
        // A map with signed integers as keys also takes unsigned ones.
        let signed_pattern = pattern.replacen(r"^\d", r"^-?\d", 1);
        if let Some(values) = own_patterns.get(&signed_pattern) {
            return Some(values);
        }
        // A map without a pattern takes any key.
        self.map_values()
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
                _ => {
                    self.keywords.insert(keyword.clone(), value.clone());
                }
            }
        }
        let variant = match (&self.variant, &other.variant) {
            (Some(own_name), Some(other_name)) => Some(format!("{own_name}.{other_name}")),
            (Some(name), None) | (None, Some(name)) => Some(name.clone()),
            (None, None) => None,
        };
        Self { variant, ..self }
    }

    /// Returns the range in which this numeric form can hold every integer exactly.
    ///
    /// The `format`, such as `uint8`, sets the outer limits. A `const`, `minimum` or `maximum` narrows them.
    fn range(&self) -> RangeInclusive<f64> {
        let (format_min, format_max) = limits_of_format(self.get("format").as_str().unwrap_or_default());
        let (minimum, maximum) = match self.get("const").as_f64() {
            Some(constant) => (constant, constant),
            None => (
                self.get("minimum").as_f64().unwrap_or(format_min),
                self.get("maximum").as_f64().unwrap_or(format_max),
            ),
        };
        minimum.max(format_min)..=maximum.min(format_max)
    }

    /// Returns the number of an array's items that have a schema of their own, as in a tuple.
    fn tuple_length(&self) -> usize {
        self.get("prefixItems").as_array().map_or(0, Vec::len)
    }

    /// Returns the schema of an array's item at this index.
    fn item(&self, index: usize) -> &Value {
        self.get("prefixItems").get(index).unwrap_or(self.get("items"))
    }

    /// Returns the text of a struct's first constant field, which is the tag of an enum's variant.
    fn tag(&self) -> Option<&str> {
        self.entries("properties").find_map(|(_, field)| field["const"].as_str())
    }

    /// Returns the name of a struct's field, if it has exactly one.
    fn only_field(&self) -> Option<&str> {
        let mut fields = self.entries("properties");
        let (name, _) = fields.next()?;
        if fields.next().is_none() { Some(name.as_str()) } else { None }
    }

    /// Returns the name of this enum variant, if the JSON holds the name as a value: `{"type": "A"}` or
    /// `"A"`.
    ///
    /// Returns `None` if the name is a key, as in `{"A": ...}`, or if the form isn't a named variant.
    fn name_from_tag(&self) -> Option<&str> {
        self.variant.as_deref().filter(|name| self.field(name).is_none())
    }

    /// Appends the variant's name to `path`, if the form is a variant such as `{"type": "A"}` or `"A"`. In
    /// `{"A": ...}`, the name is a field, and is appended later, when the fields are compared.
    fn extend_path(&self, path: &str) -> String {
        match self.name_from_tag() {
            Some(name) => format!("{path}.{name}"),
            None => path.to_owned(),
        }
    }

    /// Returns true if the form has a `const`, and exactly one of its `const` and its `type` is null.
    fn disagrees_about_null(&self) -> bool {
        let Some(constant) = self.keywords.get("const") else { return false };
        let has_null_type = self.kind() == "null";
        constant.is_null() != has_null_type
    }

    /// Returns true for the formats `int128` and `uint128`.
    fn has_128_bits(&self) -> bool {
        self.describe().ends_with("128")
    }

    /// Names the form in a message: by its format, such as `uint8`, or else by its JSON type.
    fn describe(&self) -> &str {
        self.get("format").as_str().or(self.get("type").as_str()).unwrap_or("any value")
    }
}

/// Returns the lowest and the highest integer that a `format` such as `uint8` or `double` holds exactly.
fn limits_of_format(format: &str) -> (f64, f64) {
    // `uint` and `int` without a number are `usize` and `isize`, which count as 64 bits.
    if let Some(bits) = format.strip_prefix("uint") {
        let bits: i32 = bits.parse().unwrap_or(64);
        return (0.0, 2_f64.powi(bits) - 1.0);
    }
    if let Some(bits) = format.strip_prefix("int") {
        let bits: i32 = bits.parse().unwrap_or(64);
        return (-2_f64.powi(bits - 1), 2_f64.powi(bits - 1) - 1.0);
    }
    // A float holds every integer that fits its significand, which has 24 or 53 bits.
    match format {
        "float" => (-2_f64.powi(24), 2_f64.powi(24)),
        "double" => (-2_f64.powi(53), 2_f64.powi(53)),
        _ => (f64::MIN, f64::MAX),
    }
}

/// Returns the schema that a `$ref` names: `#`, and then a percent-encoded JSON pointer.
fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    let mut parts = reference.strip_prefix('#')?.split('%');
    let mut pointer = parts.next()?.as_bytes().to_vec();
    for part in parts {
        // After each `%` come two hex digits for one byte, and then plain text.
        pointer.push(u8::from_str_radix(part.get(..2)?, 16).ok()?);
        pointer.extend(&part.as_bytes()[2..]);
    }
    root.pointer(str::from_utf8(&pointer).ok()?)
}

/// Returns a schema's forms, which are the alternatives that a value can take, in the order in which serde
/// tries them. For example, `Option<u8>` has two forms: a number and a null.
///
/// `root` is the whole schema, in which references are looked up. `depth` counts the references and unions
/// that have led here.
fn forms(root: &Value, schema: &Value, depth: usize) -> Vec<Form> {
    let Some(mut keywords) = own_keywords(schema, depth) else { return Vec::new() };
    let unions = take_unions(root, &mut keywords, depth);
    let mut forms = combinations(Form { keywords, variant: None }, &unions);
    // Drop impossible combinations. An optional enum has `type: ["string", "null"]` and `enum: ["A", null]`.
    // Of the four combinations, only the string "A" and the plain null can exist.
    forms.retain(|form| !form.disagrees_about_null());
    // A variant without fields is stored as its name, so a constant string names the variant.
    for form in &mut forms {
        if form.variant.is_none() {
            form.variant = form.get("const").as_str().map(str::to_owned);
        }
    }
    forms
}

/// Returns a schema's keywords, apart from `$defs`, which only holds the targets of references. Returns
/// `None` if the schema allows no value, or is nested too deeply.
fn own_keywords(schema: &Value, depth: usize) -> Option<Map<String, Value>> {
    let mut keywords = match schema {
        Value::Object(keywords) if depth < MAX_UNION_DEPTH => keywords.clone(),
        // A missing schema allows any value, as `true` does.
        Value::Null | Value::Bool(true) => Map::new(),
        _ => return None,
    };
    keywords.remove("$defs");
    Some(keywords)
}

/// Returns every way to merge `base` with one alternative of each union.
fn combinations(base: Form, unions: &[Vec<Form>]) -> Vec<Form> {
    let mut forms = vec![base];
    for alternatives in unions {
        let mut merged = Vec::new();
        for form in &forms {
            merged.extend(alternatives.iter().map(|alternative| form.clone().merged(alternative)));
        }
        forms = merged;
    }
    forms
}

/// Removes the keywords that list alternatives or include other schemas, and returns them as unions. A union
/// is a list of forms, one of which a value must fit.
fn take_unions(root: &Value, keywords: &mut Map<String, Value>, depth: usize) -> Vec<Vec<Form>> {
    let forms_of = |schema: &Value| forms(root, schema, depth + 1);
    let mut unions: Vec<Vec<Form>> = Vec::new();
    if let Some(kinds) = take_list(keywords, "type") {
        unions.push(kinds.into_iter().map(|kind| Form::with_keyword("type", kind)).collect());
    }
    if let Some(values) = take_list(keywords, "enum") {
        unions.push(values.into_iter().map(|value| Form::with_keyword("const", value)).collect());
    }
    // `anyOf` comes from an untagged enum or an `Option`, and `oneOf` from a tagged enum. So only the
    // alternatives of `oneOf` are given names.
    if let Some(schemas) = take_list(keywords, "anyOf") {
        unions.push(schemas.iter().flat_map(forms_of).collect());
    }
    if let Some(variants) = take_list(keywords, "oneOf") {
        unions.push(variants.iter().flat_map(forms_of).map(name_variant).collect());
    }
    if let Some(schemas) = take_list(keywords, "allOf") {
        // A value must fit all of these schemas, so each is a union of its own.
        unions.extend(schemas.iter().map(forms_of));
    }
    // A reference that can't be resolved stays in `keywords`. Any change to it then counts as a break.
    if let Some(Value::String(reference)) = keywords.get("$ref")
        && let Some(target) = resolve(root, reference)
    {
        unions.push(forms_of(target));
        keywords.remove("$ref");
    }
    unions
}

/// Removes a keyword, and returns its items. A value that isn't an array counts as one item.
fn take_list(keywords: &mut Map<String, Value>, keyword: &str) -> Option<Vec<Value>> {
    match keywords.remove(keyword)? {
        Value::Array(items) => Some(items),
        item => Some(vec![item]),
    }
}

/// Gives a name to a variant that has none yet. The name is the value of the tag, such as `A` in
/// `{"type": "A"}`. Without a tag, it is the name of the only field, such as `A` in `{"A": ...}`.
fn name_variant(mut form: Form) -> Form {
    if form.variant.is_none() {
        form.variant = form.tag().or(form.only_field()).map(str::to_owned);
    }
    form
}

/// What is known about the old data, apart from its schema.
#[derive(Clone, Copy)]
pub(super) struct OldData {
    /// No build lies between the two, so a field that replaces another one was renamed.
    pub(super) is_direct_predecessor: bool,
    /// Clients have written it, so it may have any field that the old type ignored.
    pub(super) is_written_by_clients: bool,
}

/// Returns each change that keeps the new schema's type from reading the old one's data.
pub(super) fn compare(old: &Value, new: &Value, path: &str, data: OldData) -> Breaks {
    let mut comparison =
        Comparison { old_root: old, new_root: new, data, seen: HashSet::new(), breaks: Breaks::new() };
    comparison.compare_schemas(old, new, path, Buffered { old: false, new: false });
    comparison.breaks
}

/// For the old and the new type: true inside an enum whose content serde buffers. That buffer can produce
/// neither integers of 128 bits nor integer keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Buffered {
    old: bool,
    new: bool,
}

impl Buffered {
    /// Returns whether serde buffers the content of `form`, in the old type and in the new type.
    ///
    /// `self` says whether the value is already inside buffered content. `olds` and `news` are all the forms
    /// of the two types, and `form` is one of `olds`.
    fn for_content_of(self, form: &Form, olds: &[Form], news: &[Form]) -> Self {
        // Serde buffers the content of an untagged enum, and of an enum with a tag field, as in
        // `{"type": "A"}`. The new type is assumed to have the same tag, so `has_tag_field` applies to both.
        let has_tag_field = form.name_from_tag().is_some();
        Self {
            old: self.old || has_tag_field || is_untagged(olds),
            new: self.new || has_tag_field || is_untagged(news),
        }
    }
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
    /// The pairs that are being compared, and the finished pairs that have references. They are skipped when
    /// they occur again, which ends the recursion of a recursive type.
    seen: HashSet<Pair>,
    breaks: Breaks,
}

/// Returns the index in `news` of the form that is meant to read the data of `olds[index]`, if there is one.
fn counterpart(olds: &[Form], index: usize, news: &[Form]) -> Option<usize> {
    let old = &olds[index];
    unchanged_counterpart(old, news)
        .or_else(|| counterpart_by_order(old, &olds[..index], news))
        .or_else(|| plain_counterpart(old, news))
}

/// Returns true if two forms have the same JSON type and the same variant name.
fn are_alike(one: &Form, other: &Form) -> bool {
    one.kind() == other.kind() && one.variant == other.variant
}

/// Finds a new form that equals the old one.
fn unchanged_counterpart(old: &Form, news: &[Form]) -> Option<usize> {
    news.iter().position(|new| are_alike(new, old) && new.keywords == old.keywords)
}

/// Returns the index of a form in `news` that has the same JSON type and variant name as `old`. Alike forms
/// are paired in order: if `old` is the second old form that is a number, this finds the second new number.
/// `earlier_olds` are the old forms that come before `old`.
fn counterpart_by_order(old: &Form, earlier_olds: &[Form], news: &[Form]) -> Option<usize> {
    let alike_before_old = earlier_olds.iter().filter(|earlier| are_alike(earlier, old)).count();
    let mut alike_new_indices = (0..news.len()).filter(|&index| are_alike(&news[index], old));
    alike_new_indices.nth(alike_before_old)
}

/// Returns the index of a form in `news` that accepts the JSON type of `old`, and isn't a named variant.
fn plain_counterpart(old: &Form, news: &[Form]) -> Option<usize> {
    // If `old` is a named variant, an unnamed form may read its data only if the whole enum was replaced, for
    // example by a `String`.
    let is_still_enum = news.iter().any(|new| new.variant.is_some());
    if old.variant.is_some() && is_still_enum {
        return None;
    }
    news.iter().position(|new| new.variant.is_none() && new.takes_kind_of(old))
}

/// Returns true if serde could read the data of the form `old` as the form `new`, judging by their JSON
/// types.
fn could_take_data(new: &Form, old: &Form) -> bool {
    // Serde never confuses two named variants, because it chooses between them by their tags.
    let are_both_tagged = new.variant.is_some() && old.variant.is_some();
    new.takes_kind_of(old) && !are_both_tagged
}

/// Adds the values directly inside an object or an array to `values`, apart from the definitions in `$defs`.
fn push_children(parent: Value, values: &mut Vec<Value>) {
    match parent {
        Value::Object(mut fields) => {
            fields.remove("$defs");
            values.extend(fields.values().cloned());
        }
        Value::Array(items) => values.extend(items),
        _ => {}
    }
}

/// Returns true if these are the forms of an untagged enum: there are several, and at least one has no
/// variant name. The null of an `Option` doesn't count.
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
    fn compare_schemas(&mut self, old: &Value, new: &Value, path: &str, buffered: Buffered) {
        let pair = || Pair { old: old.to_string(), new: new.to_string(), buffered };
        // Skip a pair that is already in `seen`. Otherwise a recursive type would be compared forever.
        let is_new_pair = self.seen.insert(pair());
        if !is_new_pair {
            return;
        }
        let olds = forms(self.old_root, old, 0);
        let news = forms(self.new_root, new, 0);
        for old_index in 0..olds.len() {
            self.compare_with_counterpart(&olds, old_index, &news, path, buffered);
        }
        let may_be_recursive = old.to_string().contains("$ref");
        if !may_be_recursive {
            // This pair needs no guard against recursion. Remove it, so that it is compared again if it
            // occurs at another path, and its breaks are reported there too.
            self.seen.remove(&pair());
        }
    }

    /// Checks that the data of `olds[old_index]` reaches its counterpart among `news`, and fits it.
    fn compare_with_counterpart(
        &mut self,
        olds: &[Form],
        old_index: usize,
        news: &[Form],
        path: &str,
        buffered: Buffered,
    ) {
        let old = &olds[old_index];
        let Some(new_index) = counterpart(olds, old_index, news) else {
            self.refuse_lost_form(old, news, path);
            return;
        };
        let path = old.extend_path(path);
        let content_buffered = buffered.for_content_of(old, olds, news);
        self.compare_forms(old, &news[new_index], &path, content_buffered);
        // Serde tries untagged variants in order, so an earlier one could get the data first.
        if self.may_be_intercepted(old, &olds[..old_index], &news[..new_index]) {
            let reason = "has a new or changed untagged variant, which could take the data of a later one";
            self.refuse(&path, reason);
        }
    }

    /// Records the break for an old form that has no counterpart among the new ones.
    fn refuse_lost_form(&mut self, old: &Form, news: &[Form], path: &str) {
        if let Some(name) = &old.variant {
            self.refuse(&format!("{path}.{name}"), "is a stored variant that is gone, or has another shape");
        } else if old.kind() == "null" {
            self.refuse(path, "can be null in stored data");
        } else {
            // The reason describes the new type by its first form that isn't the null of an `Option`.
            let new = news.iter().find(|new| new.kind() != "null");
            self.refuse(path, type_change_reason(old, new.unwrap_or(&Form::default())));
        }
    }

    /// Returns true if serde could read the data of the old `form` as the wrong variant of the new type. That
    /// can happen in an untagged enum, where serde picks the first variant that fits.
    ///
    /// - `earlier_olds` are the old type's variants before `form`.
    /// - `earlier_news` are the new type's variants before the one that is meant to read the data.
    fn may_be_intercepted(&self, form: &Form, earlier_olds: &[Form], earlier_news: &[Form]) -> bool {
        // An unchanged variant is harmless, because the old type tried it before `form` too.
        let is_unchanged = |new: &Form| earlier_olds.iter().any(|old| self.is_same(old, new));
        earlier_news.iter().any(|new| could_take_data(new, form) && !is_unchanged(new))
    }

    /// Returns true if two forms are equal, and so are all types to which they refer.
    fn is_same(&self, old: &Form, new: &Form) -> bool {
        old.keywords == new.keywords && !self.refers_to_changed_type(old)
    }

    /// Returns true if `form` refers, directly or indirectly, to a type whose definition differs between the
    /// old and the new schema.
    fn refers_to_changed_type(&self, form: &Form) -> bool {
        let mut unvisited = vec![Value::Object(form.keywords.clone())];
        let mut followed: HashSet<String> = HashSet::new();
        while let Some(value) = unvisited.pop() {
            if let Some(reference) = value["$ref"].as_str()
                && !followed.contains(reference)
            {
                followed.insert(reference.to_owned());
                let old_target = resolve(self.old_root, reference);
                let new_target = resolve(self.new_root, reference);
                if old_target != new_target {
                    return true;
                }
                if let Some(target) = old_target {
                    unvisited.push(target.clone());
                }
            }
            push_children(value, &mut unvisited);
        }
        false
    }

    /// Compares an old form with its counterpart, and records a break wherever the new form takes fewer
    /// values.
    fn compare_forms(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        self.check_other_keywords(old, new, path);
        // If the new form takes only one constant, the old form must have the same one. Null is exempt,
        // because that type has only one value anyway.
        if let Some(constant) = new.keywords.get("const")
            && new.kind() != "null"
            && constant != old.get("const")
        {
            self.refuse(path, format!("must now be {constant}"));
        }
        match new.kind() {
            "number" => self.compare_numbers(old, new, path, buffered),
            "array" => self.compare_arrays(old, new, path, buffered),
            "object" => self.compare_objects(old, new, path, buffered),
            _ => {}
        }
    }

    /// Refuses each added or changed JSON Schema keyword that isn't in `UNDERSTOOD`, because stored data may
    /// not meet it.
    fn check_other_keywords(&mut self, old: &Form, new: &Form, path: &str) {
        for (keyword, value) in &new.keywords {
            if UNDERSTOOD.contains(&keyword.as_str()) || old.get(keyword) == value {
                continue;
            }
            // A number's range is exempt, because `compare_numbers` checks it.
            let is_range =
                new.kind() == "number" && ["format", "minimum", "maximum"].contains(&keyword.as_str());
            // The pattern of the type `Caller` is exempt too, if it only adds `service:` to the allowed
            // prefixes. Stored callers still match the new pattern.
            let widens_caller = old.get(keyword) == PATTERN_WITHOUT_SERVICES && value == PATTERN;
            if !is_range && !widens_caller {
                self.refuse(path, format!("now has `{keyword}: {value}`, which stored data may not meet"));
            }
        }
    }

    /// Checks that the new type reads every number of the old one.
    fn compare_numbers(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let old_range = old.range();
        let new_range = new.range();
        let is_narrower = old_range.start() < new_range.start() || old_range.end() > new_range.end();
        let loses_fraction = old.get("type") == "number" && new.get("type") == "integer";
        if is_narrower || loses_fraction {
            self.refuse(path, type_change_reason(old, new));
            return;
        }
        // Serde buffers the content of some enums, and can't read a 128-bit number from that buffer.
        // `buffered` says whether the old and the new number are inside such an enum. Refuse only a problem
        // that the old type didn't have.
        let was_unreadable = buffered.old && old.has_128_bits();
        let is_unreadable = buffered.new && new.has_128_bits();
        if is_unreadable && !was_unreadable {
            self.refuse(path, "has 128 bits, which serde can't read inside a tagged or untagged enum");
        }
    }

    /// Compares the items of two arrays: each position of a tuple, and then the schema of all further items.
    fn compare_arrays(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        // Skip the positions that no old array can have, such as index 2 of a pair.
        let max_stored_items = old.get("maxItems").as_u64().unwrap_or(u64::MAX);
        let may_be_stored = |index: usize| (index as u64) < max_stored_items;
        let tuple_length = old.tuple_length().max(new.tuple_length());
        for index in 0..tuple_length {
            if may_be_stored(index) {
                self.compare_schemas(old.item(index), new.item(index), &format!("{path}.{index}"), buffered);
            }
        }
        if may_be_stored(tuple_length) {
            self.compare_schemas(old.get("items"), new.get("items"), &format!("{path}[]"), buffered);
        }
    }

    /// Compares the fields of two structs, or the keys and values of two maps.
    fn compare_objects(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        // Serde buffers the content of some enums, and can't read integer keys from that buffer.
        // `becomes_buffered` means that the object is inside such an enum only in the new type.
        let becomes_buffered = buffered.new && !buffered.old;
        let may_have_unknown_fields = self.data.is_written_by_clients && old.ignores_unknown_fields();
        if becomes_buffered && new.has_integer_keys() {
            self.refuse(path, "has integer keys, which serde can't read inside a tagged or untagged enum");
        } else if may_have_unknown_fields && new.denies_unknown_fields() {
            self.refuse(path, "now denies unknown fields, which clients may have sent");
        }
        self.check_current_fields(old, new, path, buffered);
        self.check_removed_fields(old, new, path, buffered);
        self.check_map_entries(old, new, path, buffered);
    }

    /// Checks that each field of the new form can be read from the old data.
    fn check_current_fields(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        for (name, new_field) in new.entries("properties") {
            let path = format!("{path}.{name}");
            if new.requires(name) && !old.requires(name) {
                self.refuse(&path, "is required, but stored data can lack it: add `#[serde(default)]`");
            } else if let Some(old_field) = old.field(name) {
                self.compare_schemas(old_field, new_field, &path, buffered);
            } else if let Some(old_values) = old.map_values() {
                // The old data is a map, which may have the field's name as a key.
                self.compare_schemas(old_values, new_field, &path, buffered);
            }
            // Any other field is new and optional, so it needs no check.
        }
    }

    /// Checks what becomes of each field that only the old form has.
    fn check_removed_fields(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        let first_added = new.entries("properties").find(|(name, _)| old.field(name).is_none());
        let removed = old.entries("properties").filter(|(name, _)| new.field(name).is_none());
        for (name, old_field) in removed {
            let path = format!("{path}.{name}");
            if let Some(new_values) = new.map_values() {
                // The new type reads the field as an entry of a map.
                self.compare_schemas(old_field, new_values, &path, buffered);
            } else if new.denies_unknown_fields() {
                self.refuse(&path, "is in stored data, and the type now denies it");
            } else if self.data.is_direct_predecessor
                && let Some((added, _)) = first_added
            {
                // Removing a field is allowed. But `new` directly follows `old` in the type's history, so one
                // build has removed this field and added another. That may be a rename.
                self.refuse(
                    &path,
                    format!("is gone and `{added}` is new; if it was renamed, its value would be lost"),
                );
            }
        }
    }

    /// If `old` is a map, checks that `new` accepts its keys and its values.
    fn check_map_entries(&mut self, old: &Form, new: &Form, path: &str, buffered: Buffered) {
        // A map whose keys must match a pattern, as integer keys do.
        for (key_pattern, old_values) in old.entries("patternProperties") {
            self.compare_map_values(old_values, new.values_for_keys(key_pattern), path, buffered);
        }
        // A map that allows any key.
        if let Some(old_values) = old.map_values() {
            self.compare_map_values(old_values, new.map_values(), path, buffered);
        }
    }

    /// Compares the schemas of two maps' values. `new` is `None` if the new type doesn't take the old keys.
    fn compare_map_values(&mut self, old: &Value, new: Option<&Value>, path: &str, buffered: Buffered) {
        match new {
            Some(new) => self.compare_schemas(old, new, &format!("{path}[]"), buffered),
            None => self.refuse(path, "is a map, and the type no longer takes all its keys"),
        }
    }
}

/// Returns the reason for a break in which a value's type has changed, or has become narrower.
fn type_change_reason(old: &Form, new: &Form) -> String {
    match (old.describe(), new.describe()) {
        (old, new) if old == new => format!("no longer takes every {old} that can be stored"),
        (old, new) => format!("is stored as {old}, and is now {new}"),
    }
}
