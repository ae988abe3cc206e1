//! JSON values, and their order.
//!
//! Strings and numbers borrow from the event or the filter. Containers are copy-on-write, so an unshared
//! container is changed in place.

use std::borrow::{Borrow, Cow};
use std::cell::Cell;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::mem;
use std::ops::{Deref, Range};
use std::rc::Rc;

use crate::limits::deeper;
use crate::meter::{Charged, Counted, Held, Measured, check_room, nested, spend, spend_bulk};
use crate::number::{self, Parsed};

/// Members in the order of their insertion.
pub(crate) type Map<'a> = indexmap::IndexMap<Str<'a>, Value<'a>, foldhash::fast::RandomState>;

impl Measured for Map<'_> {
    fn count(&self) -> usize {
        self.len()
    }

    fn bytes(count: usize) -> usize {
        if count == 0 { 128 } else { count.max(4).saturating_mul(80).saturating_add(224) }
    }
}

/// An array that is being built.
pub(crate) type List<'a> = Counted<Vec<Value<'a>>>;

/// A JSON value. The enum's tag has the size of a word, which makes moving values cheaper.
#[derive(Clone, Debug, Default)]
#[repr(u64)]
pub(crate) enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    /// The result of arithmetic.
    Double(f64),
    /// A number as it was written.
    Literal(Str<'a>),
    String(Str<'a>),
    Array(Shared<Vec<Value<'a>>>),
    Object(Shared<Map<'a>>),
}

#[derive(Clone, Debug)]
pub(crate) enum Str<'a> {
    Borrowed(&'a str),
    Owned(Rc<Counted<String>>),
}

impl Str<'_> {
    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        match self {
            Self::Borrowed(text) => Self::Borrowed(&text[range]),
            Self::Owned(_) if check_room(range.len()).is_err() => Self::Borrowed(""),
            Self::Owned(text) => text[range].to_owned().into(),
        }
    }

    /// Appends in place, unless the string is shared.
    pub(crate) fn append(mut self, more: &str) -> Charged<Self> {
        if let Self::Owned(text) = &mut self
            && let Some(text) = Rc::get_mut(text)
        {
            return text.push_str(more).map(|()| self);
        }
        let mut text = Counted::<String>::default();
        *text.grow(self.len() + more.len())? = [&*self, more].concat();
        Ok(text.into())
    }

    /// Charges for using this string as a key in an object lookup.
    #[inline]
    pub(crate) fn as_key(&self) -> Charged<&Self> {
        spend_bulk(self.len()).map(|()| self)
    }
}

impl Deref for Str<'_> {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Owned(text) => text,
        }
    }
}

impl Borrow<str> for Str<'_> {
    fn borrow(&self) -> &str {
        self
    }
}

impl Hash for Str<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl PartialEq for Str<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Str<'_> {}

impl From<String> for Str<'_> {
    fn from(text: String) -> Self {
        Self::Owned(Rc::new(Counted::new(text)))
    }
}

impl From<Counted<String>> for Str<'_> {
    fn from(mut text: Counted<String>) -> Self {
        let _ = text.grow(0);
        Self::Owned(Rc::new(text))
    }
}

impl<'a> From<Cow<'a, str>> for Str<'a> {
    #[inline]
    fn from(text: Cow<'a, str>) -> Self {
        match text {
            Cow::Borrowed(text) => Self::Borrowed(text),
            Cow::Owned(text) => text.into(),
        }
    }
}

/// The contents of a container, which are copied on write if they are shared.
#[derive(Clone, Debug)]
pub(crate) struct Shared<T: Container>(Rc<Contents<T>>);

#[derive(Debug)]
struct Contents<T: Container>(Counted<T>);

/// An array or an object.
pub(crate) trait Container: Measured + Clone {
    /// Drops the container without recursion.
    fn dismantle(self);
}

impl Container for Vec<Value<'_>> {
    fn dismantle(mut self) {
        while let Some(value) = self.pop() {
            match value {
                Value::Array(mut items) => self.extend(items.take_unshared()),
                Value::Object(mut members) => self.extend(members.take_unshared().into_values()),
                _ => {}
            }
        }
    }
}

impl Container for Map<'_> {
    fn dismantle(self) {
        Vec::from_iter(self.into_values()).dismantle();
    }
}

/// A filter can build values of any depth. Values nested deeper than this are dropped without recursion.
const MAX_DROP_DEPTH: u32 = 16;

thread_local! {
    static DROP_DEPTH: Cell<u32> = const { Cell::new(0) };
}

impl<T: Container> Drop for Contents<T> {
    fn drop(&mut self) {
        let (contents, depth) = (mem::take(self.0.without_growth()), DROP_DEPTH.get());
        DROP_DEPTH.set(depth + 1);
        if depth < MAX_DROP_DEPTH {
            drop(contents)
        } else {
            contents.dismantle()
        }
        DROP_DEPTH.set(depth);
    }
}

impl<T: Container> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: Container> From<Counted<T>> for Shared<T> {
    #[inline]
    fn from(mut contents: Counted<T>) -> Self {
        // Charge for the container itself, which hasn't happened yet if no item was ever added.
        let _ = contents.grow(0);
        Self(Rc::new(Contents(contents)))
    }
}

impl<T: Container> Shared<T> {
    /// Returns the contents for a change that adds at most `added` items.
    #[inline]
    pub(crate) fn edit(&mut self, added: usize) -> Charged<&mut T> {
        if Rc::strong_count(&self.0) > 1 {
            *self = self.0.0.try_clone()?.into();
        }
        Rc::get_mut(&mut self.0).expect("the contents aren't shared").0.grow(added)
    }

    fn take_unshared(&mut self) -> T {
        Rc::get_mut(&mut self.0).map(|contents| mem::take(contents.0.without_growth())).unwrap_or_default()
    }
}

macro_rules! conversions {
    ($($from:ty: $name:ident => $value:expr;)*) => {$(
        impl<'a> From<$from> for Value<'a> {
            fn from($name: $from) -> Self {
                $value
            }
        }
    )*};
}

conversions! {
    bool: it => Self::Bool(it);
    f64: it => Self::Double(it);
    usize: it => Self::Double(it as f64);
    &'a str: it => Self::String(Str::Borrowed(it));
    String: it => Self::String(it.into());
    Str<'a>: it => Self::String(it);
    Counted<String>: it => Self::String(it.into());
    Vec<Value<'a>>: it => Counted::new(it).into();
    List<'a>: it => Self::Array(it.into());
    Map<'a>: it => Counted::new(it).into();
    Counted<Map<'a>>: it => Self::Object(it.into());
}

impl<'a, T: Into<Value<'a>>> From<Option<T>> for Value<'a> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<'a, T: Into<Value<'a>>> FromIterator<T> for Value<'a> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut list = List::default();
        let _ = items.into_iter().try_for_each(|item| list.push(item.into()));
        list.into()
    }
}

impl<'a> Value<'a> {
    pub(crate) fn number(text: Str<'a>) -> Option<Self> {
        Some(match number::parse(&text)? {
            Parsed::Literal => Self::Literal(text),
            Parsed::Double(number) => Self::Double(number),
        })
    }

    pub(crate) fn object<const N: usize>(members: [(&'a str, Self); N]) -> Self {
        members.into_iter().map(|(key, value)| (Str::Borrowed(key), value)).collect::<Map<'a>>().into()
    }

    /// Returns a copy that borrows nothing.
    pub(crate) fn detached<'b>(&self) -> Value<'b> {
        let copy = |text: &str| Str::from(text.to_owned());
        deeper(|| match self {
            Self::Null => Value::Null,
            Self::Bool(value) => Value::Bool(*value),
            Self::Double(number) => Value::Double(*number),
            Self::Literal(text) => Value::Literal(copy(text)),
            Self::String(text) => Value::String(copy(text)),
            Self::Array(items) => items.iter().map(Self::detached).collect(),
            Self::Object(members) => {
                members.iter().map(|(key, value)| (copy(key), value.detached())).collect::<Map<'b>>().into()
            }
        })
    }

    pub(crate) fn is_true(&self) -> bool {
        !matches!(self, Self::Null | Self::Bool(false))
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    #[inline]
    pub(crate) fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Double(number) => Some(*number),
            Self::Literal(text) => Some(number::to_double(text)),
            _ => None,
        }
    }

    pub(crate) fn as_str(&self) -> Option<&Str<'a>> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    pub(crate) fn as_array(&self) -> Option<&[Self]> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    /// The values in a container.
    pub(crate) fn children(&self) -> Option<impl DoubleEndedIterator<Item = &Self>> {
        let (items, members) = match self {
            Self::Array(items) => (&items[..], None),
            Self::Object(members) => (&[][..], Some(members.values())),
            _ => return None,
        };
        Some(items.iter().chain(members.into_iter().flatten()))
    }

    /// The key and the value at a position of a container.
    pub(crate) fn entry(&self, position: usize) -> Option<(Self, &Self)> {
        match self {
            Self::Array(items) => Some((position.into(), items.get(position)?)),
            Self::Object(members) => members.get_index(position).map(|(key, it)| (key.clone().into(), it)),
            _ => None,
        }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        ["null", "boolean", "boolean", "number", "string", "array", "object"][self.rank()]
    }

    /// The rank of the type in the sort order, in which `false` and `true` are separate types.
    pub(crate) fn rank(&self) -> usize {
        match self {
            Self::Null => 0,
            Self::Bool(value) => 1 + usize::from(*value),
            Self::Double(_) | Self::Literal(_) => 3,
            Self::String(_) => 4,
            Self::Array(_) => 5,
            Self::Object(_) => 6,
        }
    }

    /// Whether one value is a clone of the other, rather than merely equal to it.
    pub(crate) fn is_identical(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Double(left), Self::Double(right)) => left.to_bits() == right.to_bits(),
            (Self::Literal(left), Self::Literal(right)) | (Self::String(left), Self::String(right)) => {
                std::ptr::eq::<str>(&**left, &**right)
            }
            (Self::Array(left), Self::Array(right)) => Rc::ptr_eq(&left.0, &right.0),
            (Self::Object(left), Self::Object(right)) => Rc::ptr_eq(&left.0, &right.0),
            _ => self.rank() < 3 && self.rank() == other.rank(),
        }
    }

    pub(crate) fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::String(left), Self::String(right)) => {
                let compared_bytes = if left.len() == right.len() { left.len() } else { 0 };
                spend_bulk(compared_bytes).is_ok() && left == right
            }
            (Self::Array(_) | Self::Object(_), _) if self.is_identical(other) => spend(0).is_ok(),
            (Self::Array(left), Self::Array(right)) => {
                let all = || left.len() == right.len() && left.iter().zip(&**right).all(|(a, b)| a.equals(b));
                nested(all).unwrap_or(false)
            }
            (Self::Object(left), Self::Object(right)) => {
                let is_shared = |(key, value)| member(right, key).is_some_and(|it| Self::equals(value, it));
                nested(|| left.len() == right.len() && left.iter().all(is_shared)).unwrap_or(false)
            }
            _ => self.compare(other).is_eq(),
        }
    }

    /// Compares values in jq's sort order. This isn't a total order. NaN is less than itself, and two
    /// literals can differ even though both equal the same double.
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        if spend(0).is_err() {
            return Ordering::Less;
        }
        match (self, other) {
            (Self::Literal(left), Self::Literal(right)) => number::compare(left, right),
            (Self::String(left), Self::String(right)) => {
                spend_bulk(left.len().min(right.len())).map_or(Ordering::Less, |()| str::cmp(left, right))
            }
            (Self::Array(left), Self::Array(right)) => {
                first_difference(left.iter().zip(&**right)).then(left.len().cmp(&right.len()))
            }
            (Self::Object(left), Self::Object(right)) => compare_objects(left, right),
            _ => match (self.as_f64(), other.as_f64()) {
                (Some(left), Some(_)) if left.is_nan() => Ordering::Less,
                (Some(left), Some(right)) => left.partial_cmp(&right).unwrap_or(Ordering::Greater),
                _ => self.rank().cmp(&other.rank()),
            },
        }
    }
}

/// Looks a key up in an object.
#[inline]
pub(crate) fn member<'m, 'a>(members: &'m Map<'a>, key: &Str<'_>) -> Option<&'m Value<'a>> {
    members.get::<str>(key.as_key().ok()?)
}

/// Compares the sorted keys first, and then the values in the order of their keys.
fn compare_objects<'a>(left: &Map<'a>, right: &Map<'a>) -> Ordering {
    let mut held = Held::default();
    if held.add((left.len() + right.len()) * size_of::<(Value<'_>, usize)>()).is_err() {
        return Ordering::Less;
    }
    let (left, right) = (sorted_members(left), sorted_members(right));
    let pairs = || left.iter().zip(&right);
    let keys = first_difference(pairs().map(|(left, right)| (&left.0, &right.0)));
    let values = || first_difference(pairs().map(|(left, right)| (left.1, right.1)));
    keys.then(left.len().cmp(&right.len())).then_with(values)
}

fn sorted_members<'m, 'a>(members: &'m Map<'a>) -> Vec<(Value<'a>, &'m Value<'a>)> {
    let keys: Vec<Value<'a>> = members.keys().cloned().map(Value::String).collect();
    sorted_indices(&keys).into_iter().map(|at| (keys[at].clone(), &members[at])).collect()
}

fn first_difference<'v, 'a: 'v>(pairs: impl Iterator<Item = (&'v Value<'a>, &'v Value<'a>)>) -> Ordering {
    let first = || pairs.map(|(left, right)| left.compare(right)).find(|it| it.is_ne());
    nested(first).map_or(Ordering::Less, |first| first.unwrap_or(Ordering::Equal))
}

/// Returns the indices of `keys` in stable sorted order. The standard library's sorts may panic on an order
/// that isn't total.
pub(crate) fn sorted_indices(keys: &[Value<'_>]) -> Vec<usize> {
    fn sort(indices: &mut [usize], spare: &mut Vec<usize>, keys: &[Value<'_>]) {
        let middle = indices.len() / 2;
        if middle == 0 {
            return;
        }
        sort(&mut indices[..middle], spare, keys);
        sort(&mut indices[middle..], spare, keys);
        spare.clear();
        spare.extend_from_slice(&indices[..middle]);
        let (mut next, mut right) = (0, middle);
        for &left in &*spare {
            while right < indices.len() && keys[left].compare(&keys[indices[right]]).is_gt() {
                indices[next] = indices[right];
                (next, right) = (next + 1, right + 1);
            }
            indices[next] = left;
            next += 1;
        }
    }
    let mut indices: Vec<_> = (0..keys.len()).collect();
    sort(&mut indices, &mut Vec::new(), keys);
    indices
}

/// Decodes UTF-8, replacing invalid bytes with the same number of replacement characters as jq.
#[inline]
pub(crate) fn decode(bytes: &[u8]) -> Cow<'_, str> {
    simdutf8::basic::from_utf8(bytes).map_or_else(|_| Cow::Owned(repaired(bytes)), Cow::Borrowed)
}

#[cold]
fn repaired(mut bytes: &[u8]) -> String {
    let mut text = String::new();
    loop {
        let valid = match str::from_utf8(bytes) {
            Ok(rest) => return text + rest,
            Err(error) => error.valid_up_to(),
        };
        text.push_str(&String::from_utf8_lossy(&bytes[..valid]));
        text.push(char::REPLACEMENT_CHARACTER);
        let invalid = &bytes[valid..];
        let announced =
            if matches!(invalid[0], 0xC2..=0xF4) { invalid[0].leading_ones() as usize } else { 1 };
        let continued = |rest: &[u8]| 1 + rest.iter().take_while(|byte| **byte & 0xC0 == 0x80).count();
        bytes = &invalid[invalid.get(1..announced).map_or(invalid.len(), continued)..];
    }
}
