//! Regular expressions with jq's syntax and flags, implemented by Oniguruma.

use std::ops::Range;
use std::rc::Rc;

use onig::{RegexOptions, Region};

use super::Table;
use super::pattern::Compiled;
use crate::json::described;
use crate::meter::{Held, spend_bulk, spend_scan};
use crate::operators::{Outcome, add};
use crate::value::{Map, Str, Value};

pub(super) const TABLE: Table = &[
    ("test", 2, |input, arguments| Ok((!Search::new(&input, arguments, false)?.matches.is_empty()).into())),
    ("_matches", 2, |input, arguments| Ok(Search::new(&input, arguments, true)?.descriptions())),
    ("_captures", 2, |input, arguments| Ok(Search::new(&input, arguments, true)?.captures())),
    ("_scan", 2, |input, arguments| Ok(Search::new(&input, arguments, true)?.strings())),
    ("_gaps", 2, |input, arguments| Ok(Search::new(&input, arguments, true)?.gaps())),
    ("_pieces", 2, |input, arguments| {
        Search::new(&input, arguments, true).map(|search| vec![search.gaps(), search.captures()].into())
    }),
    ("_splice", 2, |input, arguments| splice(input, &arguments[0], &arguments[1])),
    // The one argument of `test`, `match` and `capture` is a pattern, or a pattern and flags.
    ("_pattern", 1, |_, argument| match &argument[0] {
        pattern @ Value::String(_) => Ok(vec![pattern.clone()].into()),
        both @ Value::Array(items) if !items.is_empty() => Ok(both.clone()),
        other => Err(format!("{} not a string or array", other.type_name())),
    }),
];

fn string<'v>(value: &'v Value<'_>) -> Result<&'v str, String> {
    Ok(value.as_str().ok_or_else(|| format!("{} is not a string", described(value)))?)
}

fn options(flags: &str) -> Result<RegexOptions, String> {
    flags.chars().try_fold(RegexOptions::REGEX_OPTION_CAPTURE_GROUP, |options, flag| {
        let option = match flag {
            'g' => RegexOptions::REGEX_OPTION_NONE,
            'i' => RegexOptions::REGEX_OPTION_IGNORECASE,
            'x' => RegexOptions::REGEX_OPTION_EXTEND,
            'm' => RegexOptions::REGEX_OPTION_MULTILINE,
            's' => RegexOptions::REGEX_OPTION_SINGLELINE,
            'p' => RegexOptions::REGEX_OPTION_MULTILINE | RegexOptions::REGEX_OPTION_SINGLELINE,
            'l' => RegexOptions::REGEX_OPTION_FIND_LONGEST,
            'n' => RegexOptions::REGEX_OPTION_FIND_NOT_EMPTY,
            _ => return Err(format!("{flags} is not a valid modifier string")),
        };
        Ok(options | option)
    })
}

struct Match {
    whole: Range<usize>,
    /// `None` for a group that didn't participate in the match.
    groups: Vec<Option<Range<usize>>>,
}

/// The matches of a pattern in a string. Ranges are byte offsets on character boundaries.
struct Search<'v, 'a> {
    text: &'v Str<'a>,
    compiled: Rc<Compiled>,
    matches: Vec<Match>,
    /// The memory of `compiled` and `matches`.
    _held: Held,
}

impl<'v, 'a> Search<'v, 'a> {
    /// `arguments` are the pattern and the flags. Without `wants_all`, the flag `g` is ignored.
    fn new(input: &'v Value<'a>, arguments: &[Value<'a>], wants_all: bool) -> Result<Self, String> {
        let no_string = || format!("{} cannot be matched, as it is not a string", described(input));
        let (text, pattern) = (input.as_str().ok_or_else(no_string)?, string(&arguments[0])?);
        let flags = if arguments[1].is_null() { "" } else { string(&arguments[1])? };
        spend_scan(flags.len())?;
        let (mut held, is_global) = (Held::default(), wants_all && flags.contains('g'));
        let compiled = Compiled::get(pattern, options(flags)?, text.len(), &mut held)?;
        let boundary =
            |at: usize| (at..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
        let (mut matches, mut region, mut from) = (Vec::new(), Region::new(), 0);
        while from <= text.len() {
            let is_found = compiled.search(text, from, &mut region)?;
            let range = |group| region.pos(group).map(|(start, end)| boundary(start.min(end))..boundary(end));
            let Some(whole) = range(0).filter(|_| is_found) else { break };
            // After an empty match, skip one character, so that the search always advances.
            let letter = text[whole.end..].chars().next().map_or(1, char::len_utf8);
            from =
                if whole.is_empty() || whole.end <= from { whole.end.max(from) + letter } else { whole.end };
            // As in jq, the groups of an empty match are empty too, even if a lookahead has captured some
            // text.
            let group =
                |group| range(group).map(|range| if whole.is_empty() { whole.clone() } else { range });
            held.add(2 * size_of::<Match>() + compiled.names.len() * size_of::<Option<Range<usize>>>())?;
            let groups = (1..compiled.names.len()).map(group).collect();
            matches.push(Match { whole, groups });
            if !is_global {
                break;
            }
        }
        Ok(Self { text, compiled, matches, _held: held })
    }

    fn part(&self, range: Option<&Range<usize>>) -> Value<'a> {
        range.map(|range| self.text.slice(range.clone())).into()
    }

    fn names(&self) -> Vec<Option<Str<'a>>> {
        self.compiled.names[1..].iter().map(|name| name.clone().map(Str::from)).collect()
    }

    /// What `match` yields. Offsets and lengths count characters.
    fn descriptions(&self) -> Value<'a> {
        let names = self.names();
        let count = |range: Range<usize>| {
            let _ = spend_bulk(range.len());
            self.text[range].chars().count()
        };
        // Count characters from the previous offset, so that the time stays linear for a long string with
        // many matches.
        let (mut byte, mut letters) = (0, 0);
        let mut offset = |at: usize| {
            letters = if at < byte { letters - count(at..byte) } else { letters + count(byte..at) };
            byte = at;
            Value::from(letters)
        };
        let describe = |Match { whole, groups }: &Match| {
            let start = ("offset", offset(whole.start));
            let group = |(range, name): (&Option<Range<usize>>, Option<Str<'a>>)| {
                let start =
                    ("offset", range.as_ref().map_or(Value::Double(-1.0), |range| offset(range.start)));
                let (letters, name) = (range.clone().map_or(0, count), ("name", name.into()));
                let (length, string) = (("length", letters.into()), ("string", self.part(range.as_ref())));
                Value::object(if letters == 0 {
                    [start, string, length, name]
                } else {
                    [start, length, string, name]
                })
            };
            let captures = ("captures", groups.iter().zip(names.iter().cloned()).map(group).collect());
            Value::object([
                start,
                ("length", count(whole.clone()).into()),
                ("string", self.part(Some(whole))),
                captures,
            ])
        };
        self.matches.iter().map(describe).collect()
    }

    /// For each match, an object of its named groups.
    fn captures(&self) -> Value<'a> {
        let names = self.names();
        let named = |found: &Match| {
            let groups = names.iter().cloned().zip(&found.groups);
            groups.filter_map(|(name, range)| Some((name?, self.part(range.as_ref())))).collect::<Map<'a>>()
        };
        self.matches.iter().map(named).collect()
    }

    /// For each match, its groups, or its text if there are none.
    fn strings(&self) -> Value<'a> {
        let strings = |found: &Match| match &found.groups[..] {
            [] => self.part(Some(&found.whole)),
            groups => groups.iter().map(|range| self.part(range.as_ref())).collect(),
        };
        self.matches.iter().map(strings).collect()
    }

    /// The text before, between and after the matches.
    fn gaps(&self) -> Value<'a> {
        let starts = [0].into_iter().chain(self.matches.iter().map(|found| found.whole.end));
        let ends = self.matches.iter().map(|found| found.whole.start).chain([self.text.len()]);
        starts.zip(ends).map(|(start, end)| self.text.slice(start..end.max(start))).collect()
    }
}

/// Returns the results of `sub`. Each match has a list of replacements, and result `n` uses the `n`th
/// replacement of each match.
fn splice<'a>(input: Value<'a>, gaps: &Value<'a>, replacements: &Value<'a>) -> Outcome<'a> {
    let gaps = gaps.as_array().unwrap_or_default();
    let mut results = Vec::new();
    for (gap, choices) in gaps.iter().zip(replacements.as_array().unwrap_or_default()) {
        let choices = choices.as_array().unwrap_or_default();
        results.resize(results.len().max(choices.len()), Value::Null);
        for (result, choice) in results.iter_mut().zip(choices) {
            *result = add(std::mem::take(result), &add(gap.clone(), choice)?)?;
        }
    }
    match gaps.last() {
        Some(tail) if !results.is_empty() => results.into_iter().map(|result| add(result, tail)).collect(),
        _ => Ok(vec![input].into()),
    }
}
