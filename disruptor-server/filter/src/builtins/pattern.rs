//! Compiles and runs Oniguruma's patterns within a filter's limits.
//!
//! Oniguruma can limit its number of retries (backtracking steps), but doesn't report how many it made. A
//! search is therefore charged for a number of retries in advance. If the search runs out of retries, it
//! restarts with a higher limit.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

use onig::{MatchParam, Regex, RegexOptions, Region, SearchOptions, Syntax};
use onig_sys::{ONIGERR_MATCH_STACK_LIMIT_OVER, ONIGERR_RETRY_LIMIT_IN_SEARCH_OVER};

use crate::limits::Limit;
use crate::meter::{Held, exceed, free_bytes, run_number, spend, spend_bulk};

/// The maximum length of a pattern. Patterns can come from events.
const MAX_PATTERN_BYTES: usize = 64 << 10;

/// The maximum number of subexpression calls, such as `\g<name>`. Compile time can double with every two
/// calls.
const MAX_GROUP_CALLS: usize = 32;

/// The size of each thread's cache of compiled patterns.
const MAX_CACHED_PATTERNS: usize = 128;
const MAX_CACHED_BYTES: usize = 4 << 20;

/// A pattern that is matched against a longer text is [rewritten](with_counted_repeats).
const SHORT_TEXT_BYTES: usize = 1 << 10;

/// The initial retry limit of a search. The first search of a text gets additional retries in proportion to
/// the text's length.
const FIRST_RETRIES: usize = 128;

/// The number of regex retries that are charged as one operation. Retries are discounted because they are
/// charged in advance, and a search often uses only a few of them.
const RETRIES_PER_OPERATION: usize = 4;

/// The size of an entry of Oniguruma's backtracking stack.
const STACK_ENTRY_BYTES: usize = 40;

/// Oniguruma ignores a stack limit that is smaller than its initial stack.
const MIN_STACK_ENTRIES: usize = 256;

pub(super) struct Compiled {
    pattern: String,
    options: RegexOptions,
    is_for_long_text: bool,
    regex: Regex,
    /// The name of each group; the whole match is group 0.
    pub(super) names: Vec<Option<String>>,
    estimated_bytes: usize,
    /// The last filter run that was charged for compiling the pattern.
    paid_by: Cell<u64>,
}

thread_local! {
    /// The most recently used pattern comes first.
    static CACHE: RefCell<Vec<Rc<Compiled>>> = const { RefCell::new(Vec::new()) };
}

impl Compiled {
    /// Returns a compiled pattern for a text of this size, and adds the pattern's memory to `held`.
    ///
    /// The charge must not depend on what earlier runs left in the cache. A run is therefore charged for
    /// compiling each pattern that the run hasn't used recently, even if the pattern is cached.
    pub(super) fn get(
        pattern: &str,
        options: RegexOptions,
        text_bytes: usize,
        held: &mut Held,
    ) -> Result<Rc<Self>, String> {
        spend_bulk(pattern.len())?;
        let is_for_long_text = text_bytes > SHORT_TEXT_BYTES;
        CACHE.with_borrow_mut(|cache| {
            let known = cache.iter().position(|it| {
                (it.options, it.is_for_long_text) == (options, is_for_long_text) && it.pattern == pattern
            });
            let bytes = known.map_or_else(|| estimate_bytes(pattern), |at| Ok(cache[at].estimated_bytes))?;
            held.take(bytes)?;
            if known.is_none_or(|at| cache[at].paid_by.replace(run_number()) != run_number()) {
                spend(bytes / 4)?;
            }
            if let Some(at) = known {
                cache[..=at].rotate_right(1);
                return Ok(Rc::clone(&cache[0]));
            }
            let compiled = Rc::new(Self::new(pattern, options, is_for_long_text, bytes)?);
            cache.insert(0, Rc::clone(&compiled));
            let mut cached_bytes = 0;
            let fitting = cache.iter().take(MAX_CACHED_PATTERNS).take_while(|it| {
                cached_bytes += it.estimated_bytes;
                cached_bytes <= MAX_CACHED_BYTES
            });
            let count = fitting.count();
            cache.truncate(count);
            Ok(compiled)
        })
    }

    fn new(
        pattern: &str,
        options: RegexOptions,
        is_for_long_text: bool,
        estimated_bytes: usize,
    ) -> Result<Self, String> {
        let new = |pattern: &str| {
            let plain = Regex::with_options(pattern, options, Syntax::perl_ng())?;
            let is_extended = options.contains(RegexOptions::REGEX_OPTION_EXTEND);
            let counted = is_for_long_text.then(|| with_counted_repeats(pattern, is_extended));
            // If the rewritten pattern doesn't compile, use the original. That happens if a lookahead was
            // inserted into a lookbehind, which Oniguruma rejects.
            let counted = counted.and_then(|it| Regex::with_options(&it, options, Syntax::perl_ng()).ok());
            Ok::<_, onig::Error>(counted.unwrap_or(plain))
        };
        // An extension: Python's syntax for named groups, which jq rejects.
        let build = || new(pattern).or_else(|error| new(&pattern.replace("(?P<", "(?<")).map_err(|_| error));
        // Oniguruma's parser recurses up to a depth of 4,096, so make sure that the stack is large enough for
        // this pattern.
        let stack_bytes = (64 << 10) + pattern.len().min(8 << 10) * (2 << 10);
        let regex = stacker::maybe_grow(stack_bytes, stack_bytes, build).map_err(|error| failure(&error))?;
        let mut names = vec![None; regex.captures_len() + 1];
        regex.foreach_name(|name, groups| {
            groups.iter().for_each(|group| names[*group as usize] = Some(name.to_owned()));
            true
        });
        Ok(Self {
            pattern: pattern.to_owned(),
            options,
            is_for_long_text,
            regex,
            names,
            estimated_bytes,
            paid_by: Cell::new(run_number()),
        })
    }

    /// Finds the first match that begins at or after `from`, and returns whether there is one.
    pub(super) fn search(&self, text: &str, from: usize, region: &mut Region) -> Result<bool, String> {
        // Only the first search of a text gets extra retries for the text's length. Later searches resume
        // after the previous match, and usually scan much less.
        let mut retries = FIRST_RETRIES + if from == 0 { 2 * text.len() } else { 0 };
        loop {
            spend(retries / RETRIES_PER_OPERATION)?;
            let mut limits = MatchParam::default();
            let entries = (free_bytes() / STACK_ENTRY_BYTES).max(MIN_STACK_ENTRIES);
            limits.set_match_stack_limit(entries.try_into().unwrap_or(u32::MAX));
            // SAFETY: `limits` owns the pointer and outlives the call, which only sets a field.
            unsafe { onig_sys::onig_set_retry_limit_in_search_of_match_param(limits.as_raw(), retries as _) };
            let none = SearchOptions::SEARCH_OPTION_NONE;
            match self.regex.search_with_param(text, from, text.len(), none, Some(region), limits) {
                Ok(found) => return Ok(found.is_some()),
                Err(error) if error.code() == ONIGERR_RETRY_LIMIT_IN_SEARCH_OVER => retries *= 4,
                Err(error) if error.code() == ONIGERR_MATCH_STACK_LIMIT_OVER => {
                    return Err(exceed(Limit::Memory).into());
                }
                Err(error) => return Err(failure(&error)),
            }
        }
    }
}

fn failure(error: &onig::Error) -> String {
    format!("Regex failure: {}", error.description())
}

/// Estimates the memory of a compiled pattern, and refuses patterns that would take too long to compile.
fn estimate_bytes(pattern: &str) -> Result<usize, String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(format!("Regex failure: the pattern has more than {} KiB", MAX_PATTERN_BYTES >> 10));
    }
    let count = |texts: &[&str]| texts.iter().map(|text| pattern.matches(text).count()).sum::<usize>();
    let is_call = |group: &&str| {
        group.trim_start_matches(['+', '-']).starts_with(|it: char| it.is_ascii_digit() || "&R".contains(it))
    };
    if count(&["\\g", "(?P>"]) + pattern.split("(?").skip(1).filter(is_call).count() > MAX_GROUP_CALLS {
        return Err(format!("Regex failure: the pattern has more than {MAX_GROUP_CALLS} calls of groups"));
    }
    // Add 8 KiB for each character class, because a class can hold hundreds of Unicode ranges.
    Ok((1 << 10) + 128 * pattern.len() + (8 << 10) * count(&["[", "\\p", "\\P"]))
}

/// Inserts an empty lookahead after each `*`, `+` and `{n,}`, which doesn't change what the pattern matches.
///
/// Without the lookahead, Oniguruma optimises away the backtracking in `[a-z]+@`. The search still takes
/// quadratic time on a long word, but counts almost no retries. Patterns with comments or quotes are returned
/// unchanged.
fn with_counted_repeats(pattern: &str, is_extended: bool) -> Cow<'_, str> {
    let sets_extended = |group: &str| group.split([':', ')']).next().is_some_and(|flags| flags.contains('x'));
    let is_extended = is_extended || pattern.split("(?").skip(1).any(sets_extended);
    if ["\\Q", "\\c", "(?#", "(*", "(?{"].iter().any(|it| pattern.contains(it))
        || is_extended && pattern.contains('#')
    {
        return pattern.into();
    }
    let (mut rewritten, mut rest) = (String::new(), pattern);
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '\\' => 1 + rest[1..].chars().next().map_or(0, char::len_utf8),
            '[' => class_bytes(rest),
            '(' if rest.starts_with("(?+") => 3,
            _ => first.len_utf8(),
        };
        let (token, after) = rest.split_at(length);
        let is_repeat = matches!(token, "*" | "+") || token == "}" && is_open_interval(&rewritten);
        rewritten.push_str(token);
        // Insert no lookahead before another quantifier, because that quantifier would then apply to the
        // lookahead.
        if is_repeat && !after.trim_start().starts_with(['?', '+', '*', '{']) {
            rewritten.push_str("(?=)");
        }
        rest = after;
    }
    rewritten.into()
}

/// Whether the text ends like `{12,`.
fn is_open_interval(text: &str) -> bool {
    text.strip_suffix(',')
        .is_some_and(|it| it.trim_end_matches(|it: char| it.is_ascii_digit()).ends_with('{'))
}

/// Returns the length of the character class at the start of `pattern`.
fn class_bytes(pattern: &str) -> usize {
    let bytes = pattern.as_bytes();
    let mut at = if pattern.starts_with("[^") { 2 } else { 1 };
    // A `]` at the start is a member of the class.
    at += usize::from(bytes.get(at) == Some(&b']'));
    while at < bytes.len() && bytes[at] != b']' {
        at += match &bytes[at..] {
            [b'\\', ..] => 2,
            [b'[', b':', name @ ..] => {
                let length = name.iter().take_while(|it| it.is_ascii_alphabetic() || **it == b'^').count();
                if name[length..].starts_with(b":]") { length + 4 } else { 1 }
            }
            _ => 1,
        };
    }
    bytes.len().min(at + 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TOKEN: &str = concat!(
        r"a|b|é|\.| |\*|\*|\+|\+|\?|\||\{1,\}|\{2\}|\(|\(\?:|\)|\[|\[\^|\]|\[:alpha:\]|\\|\\w|\\\]|\$|",
        r"\(a\+\)|\[a\+\]|\(\?=a\*\)|\(\?<=a\+\)|\(\?x\)|#"
    );

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4 * ProptestConfig::default().cases))]

        #[test]
        fn counting_the_repeats_changes_no_match(
            tokens in prop::collection::vec(TOKEN, 1..6),
            texts in prop::collection::vec(r"[aab+*\]é (=?]{0,6}", 8),
        ) {
            let compile = |long| Compiled::new(&tokens.concat(), RegexOptions::REGEX_OPTION_NONE, long, 0);
            let (Ok(plain), Ok(counted)) = (compile(false), compile(true)) else { return Ok(()) };
            for text in texts {
                prop_assert_eq!(plain.regex.find(&text), counted.regex.find(&text), "{:?}", text);
            }
        }
    }
}
