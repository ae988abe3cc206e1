//! Lists of words as English text.

/// Joins words with commas and "and": `a`, `a and b`, `a, b and c`.
pub(crate) fn and(words: &[String]) -> String {
    let mut list = String::new();
    for (at, word) in words.iter().enumerate() {
        if at > 0 {
            list += if at + 1 == words.len() { " and " } else { ", " };
        }
        list += word;
    }
    list
}

/// Joins words like [`and`], each in backticks.
pub(crate) fn quoted(words: &[&str]) -> String {
    let mut quoted = Vec::new();
    for word in words {
        quoted.push(format!("`{word}`"));
    }
    and(&quoted)
}

/// Adds a word to an alphabetical list, unless the list already has it.
pub(crate) fn add<'a>(words: &mut Vec<&'a str>, word: &'a str) {
    if let Err(at) = words.binary_search(&word) {
        words.insert(at, word);
    }
}

/// Returns a number with its noun: `1 stage`, `2 stages`.
#[cfg(feature = "draw")]
pub(crate) fn count(n: usize, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_end_in_and() {
        assert_eq!(and(&[]), "");
        assert_eq!(quoted(&["a"]), "`a`");
        assert_eq!(quoted(&["a", "b"]), "`a` and `b`");
        assert_eq!(quoted(&["a", "b", "c"]), "`a`, `b` and `c`");
    }

    #[test]
    fn one_is_singular() {
        assert_eq!([0, 1, 2].map(|n| count(n, "stage")), ["0 stages", "1 stage", "2 stages"]);
    }
}
