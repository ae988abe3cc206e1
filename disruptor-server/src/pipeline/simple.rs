//! A quick way for the most common filters: comparisons of fields, as in `.side == "sell" and .price < 200`.
//!
//! It finds the fields without building the rest of the event, which takes a fifth of the time. jq's own
//! functions compare the values, so the result is the same. Whatever isn't simple, a filter or an event, is
//! left to jq.

use std::borrow::Cow;
use std::fmt;

use jaq_core::load::lex::StrPart;
use jaq_core::load::parse::{BinaryOp, Term};
use jaq_core::ops::Cmp;
use jaq_core::path::{Opt, Part};
use jaq_json::{Val, read};
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::jq::with_room;

/// A filter that only compares fields with constants.
#[derive(Clone, Debug)]
pub(crate) struct Simple {
    /// The fields that the filter looks at.
    keys: Vec<String>,
    condition: Condition,
}

#[derive(Clone, Debug)]
enum Condition {
    /// The field with this index is neither null nor false.
    Is(usize),
    Compare(usize, Cmp, Constant),
    All(Vec<Self>),
    Any(Vec<Self>),
}

/// A value that threads can share, which jq's own can't.
#[derive(Clone, Debug)]
enum Constant {
    Null,
    Bool(bool),
    Integer(isize),
    /// Any other number, as it is written.
    Number(String),
    Text(String),
}

impl Constant {
    fn read(term: &Term<&str>) -> Option<Self> {
        match term {
            Term::Num(number) => {
                Some(number.parse().map_or_else(|_| Self::Number((*number).to_owned()), Self::Integer))
            }
            Term::Str(None, parts) => plain(parts).map(|text| Self::Text(text.to_owned())),
            Term::Call("null", none) if none.is_empty() => Some(Self::Null),
            Term::Call("true", none) if none.is_empty() => Some(Self::Bool(true)),
            Term::Call("false", none) if none.is_empty() => Some(Self::Bool(false)),
            _ => None,
        }
    }

    fn value(&self) -> Option<Val> {
        Some(match self {
            Self::Null => Val::Null,
            Self::Bool(value) => Val::Bool(*value),
            Self::Integer(value) => Val::from(*value),
            Self::Number(text) => read::parse_single(text.as_bytes()).ok()?,
            Self::Text(text) => Val::from(text.clone()),
        })
    }
}

/// Returns the text of a string without escapes and filters in it.
fn plain<'a>(parts: &[StrPart<&'a str, Term<&'a str>>]) -> Option<&'a str> {
    match parts {
        [] => Some(""),
        [StrPart::Str(text)] => Some(text),
        _ => None,
    }
}

impl Simple {
    /// Returns the quick form of a filter, if it has one.
    pub(crate) fn read(text: &str) -> Option<Self> {
        with_room(|| {
            let term = jaq_core::load::parse(text, |parser| parser.term())?;
            let mut keys = Vec::new();
            let condition = condition(&term, &mut keys, MOST_LEVELS)?;
            Some(Self { keys, condition })
        })
    }

    /// Whether an event passes. Returns `None` if jq must decide.
    pub(crate) fn passes(&self, data: &[u8]) -> Option<bool> {
        let mut fields: [Option<&RawValue>; MOST_KEYS] = [None; MOST_KEYS];
        let mut json = serde_json::Deserializer::from_slice(data);
        json.deserialize_map(Fields { keys: &self.keys, found: &mut fields }).ok()?;
        json.end().ok()?;
        let value = |field: &Option<&RawValue>| match field {
            Some(raw) => read::parse_single(raw.get().as_bytes()).ok(),
            None => Some(Val::Null),
        };
        let values: Vec<_> = fields[..self.keys.len()].iter().map(value).collect::<Option<_>>()?;
        self.condition.holds(&values)
    }
}

/// The most fields that a simple filter looks at.
const MOST_KEYS: usize = 8;

/// How often `and` and `or` can alternate in a simple filter.
const MOST_LEVELS: usize = 8;

fn condition(term: &Term<&str>, keys: &mut Vec<String>, levels: usize) -> Option<Condition> {
    match term {
        Term::Path(..) => field(term, keys).map(Condition::Is),
        Term::BinOp(left, BinaryOp::Cmp(compare), right) => {
            Some(Condition::Compare(field(left, keys)?, *compare, Constant::read(right)?))
        }
        Term::BinOp(_, operator @ (BinaryOp::And | BinaryOp::Or), _) if levels > 0 => {
            let is_and = matches!(operator, BinaryOp::And);
            let (mut rest, mut parts) = (term, Vec::new());
            // Long lists of conditions are nested to the left.
            while let Term::BinOp(left, operator @ (BinaryOp::And | BinaryOp::Or), right) = rest
                && matches!(operator, BinaryOp::And) == is_and
            {
                parts.push(condition(right, keys, levels - 1)?);
                rest = left;
            }
            parts.push(condition(rest, keys, levels - 1)?);
            parts.reverse();
            Some(if is_and { Condition::All(parts) } else { Condition::Any(parts) })
        }
        _ => None,
    }
}

/// Returns the index of the field that a path such as `.price` means.
fn field(term: &Term<&str>, keys: &mut Vec<String>) -> Option<usize> {
    let Term::Path(root, path) = term else { return None };
    let (Term::Id, [(Part::Index(Term::Str(None, parts)), Opt::Essential)]) = (&**root, &path.0[..]) else {
        return None;
    };
    let key = plain(parts)?;
    let known = keys.iter().position(|known| known == key);
    known.or_else(|| {
        keys.push(key.to_owned());
        (keys.len() <= MOST_KEYS).then(|| keys.len() - 1)
    })
}

impl Condition {
    /// `values` are those of the fields.
    fn holds(&self, values: &[Val]) -> Option<bool> {
        Some(match self {
            Self::Is(field) => !matches!(values[*field], Val::Null | Val::Bool(false)),
            Self::Compare(field, compare, constant) => compare.run(&values[*field], &constant.value()?),
            Self::All(parts) => !any(parts, values, false)?,
            Self::Any(parts) => any(parts, values, true)?,
        })
    }
}

/// Whether any of the conditions has this result.
fn any(conditions: &[Condition], values: &[Val], result: bool) -> Option<bool> {
    for condition in conditions {
        if condition.holds(values)? == result {
            return Some(true);
        }
    }
    Some(false)
}

/// Finds the values of some keys in an object.
struct Fields<'k, 'f, 'de> {
    keys: &'k [String],
    found: &'f mut [Option<&'de RawValue>],
}

impl<'de> Visitor<'de> for Fields<'_, '_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        while let Some(Key(key)) = object.next_key()? {
            match self.keys.iter().position(|known| *known == key) {
                // As in jq, the last of several equal keys counts.
                Some(index) => self.found[index] = Some(object.next_value()?),
                None => drop(object.next_value::<IgnoredAny>()?),
            }
        }
        Ok(())
    }
}

/// A key that is only copied if it has escapes.
#[derive(serde::Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::jq::{Program, parse};
    use super::*;

    /// Returns what jq itself decides.
    fn decide(filter: &str, data: &str) -> Option<bool> {
        let program = Program::compile(filter).expect(filter);
        let result = program.run_with(None, parse(data.as_bytes()).ok()?).next()?.ok()?;
        Some(!matches!(result, Val::Null | Val::Bool(false)))
    }

    #[test]
    fn only_simple_filters_have_a_quick_form() {
        for text in
            [".a", ".a > 3", ".a == \"x\" and .b != null or .c", ".a <= 1.5", "(.a) == true", ".\"a b\" < 2"]
        {
            assert!(Simple::read(text).is_some(), "{text}");
        }
        for text in [
            ".",
            ".a.b",
            ".a?",
            ".[0]",
            ".a + 1 > 2",
            ".a > .b",
            "3 < .a",
            ".a | not",
            ".a > $time",
            ".a == \"\\n\"",
        ] {
            assert!(Simple::read(text).is_none(), "{text}");
        }
    }

    const VALUE: &str =
        "null|true|false|-?[1-9][0-9]{0,2}|0|[0-9]\\.[0-9]{1,2}|1e3|\"[xy]?\"|\\[1\\]|\\{\\}|9{20}";
    const CONSTANT: &str = "null|true|false|[0-9]{1,3}|[0-9]\\.[0-9]|1000|\"[xy]?\"|9{20}";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn quick_form_decides_as_jq_does(
            fields in prop::collection::vec(("[abc]", VALUE), 0..5),
            tests in prop::collection::vec(("[abc]", "<|<=|>|>=|==|!=", CONSTANT), 1..4),
            joins in prop::collection::vec("and|or", 3),
        ) {
            let data: Vec<_> = fields.iter().map(|(key, value)| format!("\"{key}\": {value}")).collect();
            let data = format!("{{{}}}", data.join(", "));
            let mut filter = String::new();
            for (index, (key, compare, value)) in tests.iter().enumerate() {
                let join = if index == 0 { String::new() } else { format!(" {} ", joins[index]) };
                filter += &format!("{join}.{key} {compare} {value}");
            }
            let simple = Simple::read(&filter).expect("simple");
            prop_assert_eq!(simple.passes(data.as_bytes()), decide(&filter, &data), "{} on {}", filter, data);
        }
    }

    #[test]
    fn what_is_no_object_is_left_to_jq() {
        let simple = Simple::read(".a > 1").expect("simple");
        for data in ["[1]", "null", "5", "{\"a\": 1} x", "{\"a\": }", "{\"a\": NaN}", ""] {
            assert_eq!(simple.passes(data.as_bytes()), None, "{data}");
        }
    }
}
