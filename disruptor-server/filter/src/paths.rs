//! Reads, sets and deletes parts of a value. A path is a list of keys: strings, indices, and slices in the
//! form `{"start": 1, "end": null}`.

use std::mem;
use std::ops::Range;

use crate::json::described;
use crate::limits::MAX_PADDING;
use crate::meter::{nested, spend, spend_bulk, spend_scan};
use crate::operators::Outcome;
use crate::value::{Map, Value, member, sorted_indices};

/// Returns `target[key]`, or `None` if the key has the wrong type. [`index_error`] builds the message for
/// that case. It is a separate function because `.[key]?` needs no message.
#[inline]
pub(crate) fn try_index<'a>(target: &Value<'a>, key: &Value<'a>) -> Option<Value<'a>> {
    Some(match (target, key) {
        (Value::Object(members), Value::String(key)) => member(members, key).cloned().into(),
        (Value::Array(items), Value::Double(_) | Value::Literal(_)) => {
            position(key, items.len()).and_then(|at| items.get(at)).cloned().into()
        }
        (Value::Array(items), Value::Object(slice)) => {
            items[bounds(slice, items.len())?].iter().cloned().collect()
        }
        (Value::String(text), Value::Object(slice)) => {
            spend_bulk(text.len()).ok()?;
            let Range { start, end } = bounds(slice, text.chars().count())?;
            spend_scan(end).ok()?;
            let offset = |letters| text.char_indices().nth(letters).map_or(text.len(), |(at, _)| at);
            text.slice(offset(start)..offset(end)).into()
        }
        (Value::Array(items), Value::Array(part)) => {
            let is_at = |at: &usize| items[*at..].iter().zip(&**part).all(|(item, it)| item.equals(it));
            let starts = if part.is_empty() { 0 } else { (items.len() + 1).saturating_sub(part.len()) };
            (0..starts).filter(is_at).collect()
        }
        (Value::Null, Value::String(_) | Value::Double(_) | Value::Literal(_) | Value::Object(_)) => {
            Value::Null
        }
        _ => return None,
    })
}

const BAD_SLICE: &str = "Array/string slice indices must be integers";

pub(crate) fn index_error(target: &Value<'_>, key: &Value<'_>) -> String {
    match (target, key) {
        (Value::Array(_) | Value::String(_), Value::Object(_)) => BAD_SLICE.to_owned(),
        _ => format!("Cannot index {} with {}", target.type_name(), described(key)),
    }
}

pub(crate) fn iteration_error(value: &Value<'_>) -> String {
    format!("Cannot iterate over {}", described(value))
}

pub(crate) fn key_error(key: &Value<'_>) -> String {
    format!("Cannot use {} as object key", described(key))
}

#[inline]
pub(crate) fn index<'a>(target: &Value<'a>, key: &Value<'a>) -> Outcome<'a> {
    try_index(target, key).ok_or_else(|| index_error(target, key))
}

/// Resolves an index, which counts from the end if it is negative. The result may lie past the end.
fn position(key: &Value<'_>, length: usize) -> Option<usize> {
    let index = key.as_f64().filter(|index| !index.is_nan())? as i64;
    usize::try_from(if index < 0 { index + length as i64 } else { index }).ok()
}

fn bounds(slice: &Map<'_>, length: usize) -> Option<Range<usize>> {
    let bound = |name: &str, default: f64| {
        let given = slice.get(name)?;
        let bound = if given.is_null() { default } else { given.as_f64()? };
        let bound = if bound.is_nan() { default } else { bound };
        Some((if bound < 0.0 { bound + length as f64 } else { bound }).clamp(0.0, length as f64))
    };
    let (start, end) = (bound("start", 0.0)? as usize, bound("end", length as f64)?.ceil() as usize);
    Some(start..end.max(start))
}

pub(crate) fn as_path<'v, 'a>(path: &'v Value<'a>) -> Result<&'v [Value<'a>], String> {
    path.as_array().ok_or_else(|| "Path must be specified as an array".to_owned())
}

pub(crate) fn get<'a>(root: &Value<'a>, path: &[Value<'a>]) -> Outcome<'a> {
    spend(path.len())?;
    path.iter().try_fold(root.clone(), |value, key| index(&value, key))
}

/// Returns the member or element with this key, if it exists.
pub(crate) fn existing<'v, 'a>(target: &'v mut Value<'a>, key: &Value<'a>) -> Option<&'v mut Value<'a>> {
    match (target, key) {
        (Value::Object(members), Value::String(key)) => members.edit(0).ok()?.get_mut(key.as_key().ok()?),
        (Value::Array(items), _) => position(key, items.len()).and_then(|at| items.edit(0).ok()?.get_mut(at)),
        _ => None,
    }
}

/// Sets the value at a path, and creates the containers that are missing.
pub(crate) fn set<'a>(target: &mut Value<'a>, path: &[Value<'a>], new: Value<'a>) -> Result<(), String> {
    let Some((key, rest)) = path.split_first() else {
        *target = new;
        return Ok(());
    };
    if let Some(child) = existing(target, key) {
        return nested(|| set(child, rest, new))?;
    }
    let mut child = index(target, key)?;
    nested(|| set(&mut child, rest, new))??;
    put(target, key, child)
}

/// The caller has already validated `key` with [`index`].
fn put<'a>(target: &mut Value<'a>, key: &Value<'a>, new: Value<'a>) -> Result<(), String> {
    if target.is_null() {
        *target = if key.as_str().is_some() { Map::default().into() } else { Vec::new().into() };
    }
    match (target, key) {
        (Value::Object(members), Value::String(key)) => {
            drop(members.edit(1)?.insert(key.as_key()?.clone(), new))
        }
        (Value::Array(items), Value::Object(slice)) => {
            let range = bounds(slice, items.len()).ok_or(BAD_SLICE)?;
            let new = new.as_array().ok_or("A slice of an array can only be assigned another array")?;
            spend(items.len() - range.start + new.len())?;
            items.edit(new.len().saturating_sub(range.len()))?.splice(range, new.iter().cloned());
        }
        (Value::Array(items), Value::Double(_) | Value::Literal(_)) => {
            if key.as_f64().is_some_and(f64::is_nan) {
                return Err("Cannot set array element at NaN index".to_owned());
            }
            let at = position(key, items.len()).ok_or("Out of bounds negative array index")?;
            if at > items.len() + MAX_PADDING {
                return Err("Array index too large".to_owned());
            }
            let added = (at + 1).saturating_sub(items.len());
            let items = items.edit(added)?;
            items.resize(items.len() + added, Value::Null);
            items[at] = new;
        }
        (Value::String(_), _) => return Err("Cannot update string slices".to_owned()),
        (target, _) => {
            return Err(format!(
                "Cannot update field at {} index of {}",
                key.type_name(),
                target.type_name()
            ));
        }
    }
    Ok(())
}

/// Deletes several paths at once. All array indices refer to the array before any deletion.
pub(crate) fn delete<'a>(mut root: Value<'a>, paths: &[Value<'a>]) -> Outcome<'a> {
    let path = |at: usize| {
        let wrong = || format!("Path must be specified as array, not {}", paths[at].type_name());
        paths[at].as_array().ok_or_else(wrong)
    };
    let paths = sorted_indices(paths).into_iter().map(path).collect::<Result<Vec<_>, _>>()?;
    // Stop if the sort exceeded the filter's limit on operations, because the paths are then left unsorted.
    spend(0)?;
    match paths.first() {
        None => {}
        Some([]) => root = Value::Null,
        Some(_) => delete_below(&mut root, &paths, 0)?,
    }
    Ok(root)
}

/// `paths` are sorted and longer than `depth`, and their first `depth` keys lead to `target`.
fn delete_below<'a>(target: &mut Value<'a>, paths: &[&[Value<'a>]], depth: usize) -> Result<(), String> {
    let mut doomed = Vec::new();
    for group in paths.chunk_by(|left, right| left[depth].equals(&right[depth])) {
        let key = &group[0][depth];
        if group.iter().any(|path| path.len() == depth + 1) {
            doomed.push(key);
            continue;
        }
        let mut child = existing(target, key).map(mem::take).map_or_else(|| index(target, key), Ok)?;
        if !child.is_null() {
            nested(|| delete_below(&mut child, group, depth + 1))??;
            put(target, key, child)?;
        }
    }
    match target {
        _ if doomed.is_empty() => Ok(()),
        Value::Null => Ok(()),
        Value::Object(members) => delete_members(members.edit(0)?, &doomed),
        Value::Array(items) => delete_elements(items.edit(0)?, &doomed),
        _ => Err(format!("Cannot delete fields from {}", target.type_name())),
    }
}

fn delete_members<'a>(members: &mut Map<'a>, keys: &[&Value<'a>]) -> Result<(), String> {
    if let Some(key) = keys.iter().find(|key| key.as_str().is_none()) {
        return Err(format!("Cannot delete {} field of object", key.type_name()));
    }
    // Charge for the worst case, in which a key is compared with the name of every member.
    let longest = keys.iter().filter_map(|key| key.as_str()).map(|key| key.len()).max().unwrap_or(0);
    spend_scan(members.len().saturating_mul(4 + longest / 8))?;
    match keys {
        [Value::String(key)] => drop(members.shift_remove(key)),
        _ => members.retain(|name, _| {
            keys.binary_search_by(|key| key.as_str().map(|key| &**key).cmp(&Some(name))).is_err()
        }),
    }
    Ok(())
}

fn delete_elements<'a>(items: &mut Vec<Value<'a>>, keys: &[&Value<'a>]) -> Result<(), String> {
    spend(items.len())?;
    let mut kept = vec![true; items.len()];
    for key in keys {
        match (key, key.as_f64()) {
            (Value::Object(slice), _) => {
                spend_bulk(items.len())?;
                kept[bounds(slice, items.len()).ok_or(BAD_SLICE)?].fill(false);
            }
            // jq treats an index between -1 and 0 as one past the last element, so nothing is deleted.
            (_, Some(index)) if -1.0 < index && index < 0.0 => {}
            (_, Some(_)) => {
                if let Some(is_kept) = position(key, items.len()).and_then(|at| kept.get_mut(at)) {
                    *is_kept = false;
                }
            }
            _ => return Err(format!("Cannot delete {} element of array", key.type_name())),
        }
    }
    let mut kept = kept.into_iter();
    items.retain(|_| kept.next() == Some(true));
    Ok(())
}
