//! JSON as a stored format.
//!
//! A value that was written is decoded again, to check that it reads back the same. If it doesn't, the
//! `explain` functions build the error message. They work on a `Trace`, which lists a value's fields by their
//! paths, such as `.orders[].limit`.

use std::io::Write;

use disruptor_journal::BoxError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fingerprint::Refusal;
use super::trace::{Difference, name_in_message};
use super::{Format, Trace};

const OR_BINARY: &str = "or use the binary format";

/// The format of `stored_as_json!` and `state_as_json!`.
#[derive(Debug)]
#[non_exhaustive]
pub struct Json;

impl Format for Json {
    const IS_HUMAN_READABLE: bool = true;

    #[inline]
    fn write<T: Serialize>(value: &T, into: impl Write) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(into, value)?)
    }

    #[inline]
    fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
        // One UTF-8 check of the whole text costs less than the one that `from_slice` makes for each string.
        match str::from_utf8(bytes) {
            Ok(text) => Ok(serde_json::from_str(text)?),
            // The text isn't UTF-8. Let the parser decide: it reports the invalid bytes, unless they are in a
            // value that `T` ignores.
            Err(_) => Ok(serde_json::from_slice(bytes)?),
        }
    }

    fn explain(written: &Trace, read: Result<&Trace, &str>) -> String {
        // JSON stores NaN and infinity as `null`. Reading `null` back may fail or give another value, so look
        // for these numbers first, whether `read` is `Ok` or `Err`.
        if let Some(path) = written.paths_where(|field| field.has_non_finite).next() {
            let field = name_in_message(path);
            return format!(
                "{field} is NaN or infinite, which JSON can't store: use a finite number, {OR_BINARY}"
            );
        }
        match read {
            Ok(read) => {
                let Difference { path, has_lost_some } = written.deepest_difference(read);
                let field = name_in_message(path);
                if has_lost_some {
                    format!(
                        "{field} is a `Some` that JSON stores as `null`, so it would read back as `None`: \
                         use an enum instead of the `Option`, {OR_BINARY}"
                    )
                } else {
                    format!(
                        "{field} would read back as a different value: give an untagged enum a tag, and \
                         check that serde's other attributes read what they write"
                    )
                }
            }
            Err(error) => explain_error(written, error),
        }
    }
}

/// Says why reading a value back has failed with this error, and how to fix that.
fn explain_error(written: &Trace, error: &str) -> String {
    if error.starts_with("recursion limit exceeded") {
        return Refusal::TooDeep.to_string();
    }
    let fix = fix_for_number_keys(written, error).unwrap_or_else(|| {
        "check that the type's `Deserialize` accepts what its `Serialize` writes".to_owned()
    });
    format!("its JSON wouldn't read back ({error}): {fix}")
}

/// Says how to fix the maps with numbers as keys, if the value has any and they may have caused this error.
fn fix_for_number_keys(written: &Trace, error: &str) -> Option<String> {
    let maps: Vec<_> = written.paths_where(|field| field.has_number_keys).map(name_in_message).collect();
    // JSON stores a number key as a string, and reading normally converts it back. Inside `tag`, `untagged`
    // and `flatten`, serde buffers the content first, and doesn't convert buffered keys. It then fails with
    // one of these errors.
    let is_typical_error = error.starts_with("invalid type: string") || error.contains("untagged enum");
    if maps.is_empty() || !is_typical_error {
        return None;
    }
    Some(format!(
        "the keys of {} aren't strings, which serde can't read inside `tag`, `untagged` or \
         `flatten`: use string keys, or remove that attribute",
        maps.join(" and of ")
    ))
}
