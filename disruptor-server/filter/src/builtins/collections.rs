//! Builtins for arrays and objects, and builtins that accept any value.

use super::Table;
use crate::json::{described, prefix, to_text};
use crate::meter::{Charged, Counted, nested, spend_bulk, spend_scan};
use crate::operators::{Outcome, add, magnitude, mismatch, subtract};
use crate::paths::{self, index, iteration_error, key_error};
use crate::value::{List, Map, Value, member, sorted_indices};

pub(super) const TABLE: Table = &[
    ("not", 0, |input, _| Ok((!input.is_true()).into())),
    ("type", 0, |input, _| Ok(input.type_name().into())),
    ("length", 0, |input, _| length(&input)),
    ("keys_unsorted", 0, |input, _| Ok(entries(&input)?.map(|(key, _)| key).collect())),
    ("keys", 0, |input, _| {
        let keys: Vec<_> = entries(&input)?.map(|(key, _)| key).collect();
        Ok(sorted(&keys, &keys))
    }),
    ("has", 1, |input, key| has(&input, &key[0])),
    ("contains", 1, |input, part| match &part[0] {
        part if part.rank() == input.rank() => Ok(contains(&input, part).into()),
        part => Err(mismatch(&input, part, "have their containment checked")),
    }),
    ("indices", 1, |input, part| indices(&input, &part[0])),
    ("bsearch", 1, |input, wanted| search(&input, &wanted[0])),
    ("to_entries", 0, |input, _| {
        Ok(entries(&input)?
            .map(|(key, value)| Value::object([("key", key), ("value", value.clone())]))
            .collect())
    }),
    ("from_entries", 0, |input, _| from_entries(&input)),
    ("add", 0, |input, _| children(&input)?.try_fold(Value::Null, add)),
    ("join", 1, |input, separator| join(&input, &separator[0])),
    ("flatten", 0, |input, _| flatten(&input, &Value::Double(-1.0))),
    ("flatten", 1, |input, depth| match depth[0].compare(&Value::Double(0.0)) {
        order if order.is_lt() => Err("flatten depth must not be negative".to_owned()),
        _ => flatten(&input, &depth[0]),
    }),
    ("reverse", 0, |input, _| reverse(&input)),
    ("sort", 0, |input, _| sortable(&input).map(|items| sorted(items, items))),
    ("unique", 0, |input, _| {
        let items = sortable(&input)?;
        Ok(groups(items, |group| items[group[0]].clone()))
    }),
    ("min", 0, |input, _| extreme(&input, &input, false)),
    ("max", 0, |input, _| extreme(&input, &input, true)),
    ("_sort_by", 1, |input, keys| keyed(&input, &keys[0]).map(|(items, keys)| sorted(items, keys))),
    ("_group_by", 1, |input, keys| {
        let (items, keys) = keyed(&input, &keys[0])?;
        Ok(groups(keys, |group| group.iter().map(|at| items[*at].clone()).collect()))
    }),
    ("_min_by", 1, |input, keys| extreme(&input, &keys[0], false)),
    ("_max_by", 1, |input, keys| extreme(&input, &keys[0], true)),
    // Returns the first element like `.[0]`, but isn't a path expression.
    ("_only", 0, |input, _| index(&input, &Value::Double(0.0))),
    ("setpath", 2, |mut input, arguments| {
        paths::set(&mut input, paths::as_path(&arguments[0])?, arguments[1].clone())?;
        Ok(input)
    }),
    ("delpaths", 1, |input, all| {
        paths::delete(input, all[0].as_array().ok_or("Paths must be specified as an array")?)
    }),
    ("_stream", 0, |input, _| {
        let mut events = List::default();
        stream(&input, &mut Vec::new(), &mut events)?;
        Ok(events.into())
    }),
];

fn children<'v, 'a>(input: &'v Value<'a>) -> Result<impl Iterator<Item = &'v Value<'a>>, String> {
    input.children().ok_or_else(|| iteration_error(input))
}

fn entries<'v, 'a>(input: &'v Value<'a>) -> Result<impl Iterator<Item = (Value<'a>, &'v Value<'a>)>, String> {
    if input.children().is_none() {
        return Err(format!("{} has no keys", described(input)));
    }
    Ok((0..).map_while(|position| input.entry(position)))
}

fn length<'a>(input: &Value<'a>) -> Outcome<'a> {
    Ok(match input {
        Value::Null => 0.into(),
        Value::Bool(_) => return Err(format!("{} has no length", described(input))),
        Value::Double(number) => number.abs().into(),
        Value::Literal(text) => magnitude(text),
        Value::String(text) => spend_bulk(text.len()).map(|()| text.chars().count())?.into(),
        Value::Array(items) => items.len().into(),
        Value::Object(members) => members.len().into(),
    })
}

fn has<'a>(input: &Value<'a>, key: &Value<'a>) -> Outcome<'a> {
    Ok(Value::Bool(match (input, key, key.as_f64()) {
        (Value::Null, ..) => false,
        (Value::Object(members), Value::String(key), _) => member(members, key).is_some(),
        (Value::Array(items), _, Some(index)) => -1.0 < index && index.trunc() < items.len() as f64,
        _ => return Err(format!("Cannot check whether {} has a {} key", input.type_name(), key.type_name())),
    }))
}

fn contains<'a>(whole: &Value<'a>, part: &Value<'a>) -> bool {
    let is_contained = || match (whole, part) {
        (Value::String(whole), Value::String(part)) => {
            spend_bulk(whole.len() + part.len()).is_ok() && whole.contains(&**part)
        }
        (Value::Array(whole), Value::Array(parts)) => {
            parts.iter().all(|part| whole.iter().any(|item| contains(item, part)))
        }
        (Value::Object(whole), Value::Object(parts)) => {
            parts.iter().all(|(key, part)| member(whole, key).is_some_and(|value| contains(value, part)))
        }
        _ => whole.equals(part),
    };
    nested(is_contained).unwrap_or(false)
}

fn indices<'a>(input: &Value<'a>, part: &Value<'a>) -> Outcome<'a> {
    match (input, part) {
        (Value::String(text), Value::String(part)) => {
            spend_scan(text.len())?;
            // Compare only the first 16 bytes at each position. The full comparison runs, and is charged,
            // only where those bytes match.
            let start = prefix(part, 16);
            let is_at = |at: usize| {
                let may_match = !part.is_empty() && text[at..].starts_with(start);
                may_match && spend_bulk(part.len()).is_ok() && text[at..].starts_with(&**part)
            };
            Ok(text.char_indices().enumerate().filter(|(_, (at, _))| is_at(*at)).map(|it| it.0).collect())
        }
        (Value::Array(_), _) if part.as_array().is_none() => index(input, &vec![part.clone()].into()),
        _ => index(input, part),
    }
}

fn search<'a>(input: &Value<'a>, wanted: &Value<'a>) -> Outcome<'a> {
    let items = input.as_array().ok_or_else(|| format!("{} cannot be searched from", described(input)))?;
    let (mut start, mut end) = (0, items.len());
    while start < end {
        let middle = start.midpoint(end);
        match wanted.compare(&items[middle]) {
            order if order.is_lt() => end = middle,
            order if order.is_gt() => start = middle + 1,
            _ => return Ok(middle.into()),
        }
    }
    Ok((-1.0 - start as f64).into())
}

fn from_entries<'a>(input: &Value<'a>) -> Outcome<'a> {
    let mut members = Counted::<Map<'a>>::default();
    for entry in children(input)? {
        let mut key = Value::Null;
        for name in ["key", "Key", "name", "Name"] {
            if !key.is_true() {
                key = index(entry, &name.into())?;
            }
        }
        let name = if has(entry, &"value".into())?.is_true() { "value" } else { "Value" };
        let (key, value) = (key.as_str().ok_or_else(|| key_error(&key))?, index(entry, &name.into())?);
        members.grow(1)?.insert(key.as_key()?.clone(), value);
    }
    Ok(members.into())
}

fn join<'a>(input: &Value<'a>, separator: &Value<'a>) -> Outcome<'a> {
    let mut text = Value::from("");
    for (position, item) in children(input)?.enumerate() {
        if position > 0 {
            text = add(text, separator)?;
        }
        text = match item {
            Value::Bool(_) | Value::Double(_) | Value::Literal(_) => add(text, &to_text(item).into())?,
            _ => add(text, item)?,
        };
    }
    Ok(text)
}

fn flatten<'a>(input: &Value<'a>, depth: &Value<'a>) -> Outcome<'a> {
    fn append<'a>(input: &Value<'a>, depth: &Value<'a>, flat: &mut List<'a>) -> Result<(), String> {
        for item in children(input)? {
            if item.as_array().is_some() && depth.as_f64() != Some(0.0) {
                nested(|| append(item, &subtract(depth.clone(), &Value::Double(1.0))?, flat))??;
            } else {
                flat.push(item.clone())?;
            }
        }
        Ok(())
    }
    let mut flat = List::default();
    append(input, depth, &mut flat).map(|()| flat.into())
}

fn reverse<'a>(input: &Value<'a>) -> Outcome<'a> {
    if let Value::Array(items) = input {
        return Ok(items.iter().rev().cloned().collect());
    }
    match length(input)?.as_f64() {
        Some(length) if length != 0.0 => index(input, &(length - 1.0).into()),
        _ => Ok(Vec::new().into()),
    }
}

fn sortable<'v, 'a>(input: &'v Value<'a>) -> Result<&'v [Value<'a>], String> {
    input.as_array().ok_or_else(|| format!("{} cannot be sorted, as it is not an array", described(input)))
}

/// The items, and one key for each.
type Keyed<'v, 'a> = (&'v [Value<'a>], &'v [Value<'a>]);

fn pair<'v, 'a>(input: &'v Value<'a>, keys: &'v Value<'a>) -> Option<Keyed<'v, 'a>> {
    input.as_array().zip(keys.as_array()).filter(|(items, keys)| items.len() == keys.len())
}

fn keyed<'v, 'a>(input: &'v Value<'a>, keys: &'v Value<'a>) -> Result<Keyed<'v, 'a>, String> {
    pair(input, keys).ok_or_else(|| mismatch(input, keys, "be sorted, as they are not both arrays"))
}

fn sorted<'a>(items: &[Value<'a>], keys: &[Value<'a>]) -> Value<'a> {
    sorted_indices(keys).into_iter().map(|at| items[at].clone()).collect()
}

/// Sorts the keys, and groups the indices of equal keys. Returns an array with one value per group.
fn groups<'a>(keys: &[Value<'a>], value: impl Fn(&[usize]) -> Value<'a>) -> Value<'a> {
    sorted_indices(keys).chunk_by(|left, right| keys[*left].equals(&keys[*right])).map(value).collect()
}

/// Among equal items, the minimum is the first item and the maximum is the last.
fn extreme<'a>(input: &Value<'a>, keys: &Value<'a>, is_max: bool) -> Outcome<'a> {
    let (items, keys) = pair(input, keys).ok_or_else(|| mismatch(input, keys, "be iterated over"))?;
    let better = |best: usize, next: usize| {
        if keys[next].compare(&keys[best]).is_lt() == is_max { best } else { next }
    };
    Ok((0..items.len()).reduce(better).map(|at| items[at].clone()).into())
}

/// Appends `[path, leaf]` for each leaf, and `[path]` after the last child of each container.
fn stream<'a>(value: &Value<'a>, path: &mut Vec<Value<'a>>, events: &mut List<'a>) -> Charged {
    if value.entry(0).is_none() {
        return events.push(vec![path.clone().into(), value.clone()].into());
    }
    let depth = path.len();
    for (key, child) in (0..).map_while(|position| value.entry(position)) {
        path.truncate(depth);
        path.push(key);
        nested(|| stream(child, path, events))??;
    }
    events.push(vec![path.clone().into()].into())?;
    path.truncate(depth);
    Ok(())
}
