//! Converts JSON to YAML, preserving every digit of its numbers.
//!
//! Serde only has fixed-size integers and binary floats. The serializer therefore gets a placeholder for each
//! number, which is then replaced with the number's original text.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;

use serde::de::{Deserializer, MapAccess, Visitor};
use serde::ser::{Error, Serialize, Serializer};
use serde_json::value::RawValue;

/// Returns a document that ends with a newline.
pub(super) fn from_json(json: &RawValue) -> Result<String, serde_saphyr::SerializeError> {
    // The placeholder must not occur in any string, even in escaped form.
    let mut placeholder = "Qz".to_owned();
    let unescaped = json.get().replace("\\u0051", "Q").replace("\\u007a", "z").replace("\\u007A", "z");
    while unescaped.contains(&placeholder) {
        placeholder.push('z');
    }
    let literals = RefCell::new(Vec::new());
    let text = serde_saphyr::to_string(&Node { json, placeholder: &placeholder, literals: &literals })?;
    let literals = literals.into_inner().into_iter().chain([Cow::Borrowed("")]);
    Ok(text.split(&placeholder).zip(literals).flat_map(|(text, literal)| [text.into(), literal]).collect())
}

#[derive(Clone, Copy)]
struct Node<'a, 'b> {
    json: &'a RawValue,
    placeholder: &'b str,
    /// The original text of each placeholder, in order.
    literals: &'b RefCell<Vec<Cow<'a, str>>>,
}

impl Serialize for Node<'_, '_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (text, node) = (self.json.get(), |json| Node { json, ..*self });
        let literal = match text.as_bytes()[0] {
            b'{' => {
                let members = serde_json::Deserializer::from_str(text).deserialize_map(Members);
                let members = members.map_err(S::Error::custom)?;
                return serializer.collect_map(members.into_iter().map(|(name, json)| (name, node(json))));
            }
            b'[' => {
                let elements: Vec<&RawValue> = serde_json::from_str(text).map_err(S::Error::custom)?;
                return serializer.collect_seq(elements.into_iter().map(node));
            }
            b'-' | b'0'..=b'9' => number(text),
            _ => match serde_json::from_str::<serde_json::Value>(text) {
                Ok(value) => return value.serialize(serializer),
                // The string contains an unpaired surrogate, which a Rust string can't hold. Keep its
                // original JSON escapes.
                Err(_) => text.into(),
            },
        };
        self.literals.borrow_mut().push(literal);
        serializer.serialize_str(self.placeholder)
    }
}

/// Formats a number so that YAML 1.1, where `1e5` is a string, also reads it as a number.
fn number(json: &str) -> Cow<'_, str> {
    let Some((digits, exponent)) = json.split_once(['e', 'E']) else { return json.into() };
    let point = if digits.contains('.') { "" } else { ".0" };
    let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
    format!("{digits}{point}e{sign}{exponent}").into()
}

/// Reads the members of an object in their order.
struct Members;

impl<'a> Visitor<'a> for Members {
    type Value = Vec<(String, &'a RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_digits_and_strings_stay_strings() {
        let json = r#"{"price": 19.90, "id": 123456789012345678901234567890, "float": 134.36424411240122,
            "far": [1E400, -2.5e-3, -0], "Qz": "\u0051zz", "code": "1.10", "none": null, "empty": {}}"#;
        let yaml = from_json(serde_json::from_str(json).expect("JSON")).expect("YAML");
        let lines: Vec<_> = yaml.lines().map(str::trim).collect();
        let expected = "price: 19.90|id: 123456789012345678901234567890|float: 134.36424411240122|far:|\
            - 1.0e+400|- -2.5e-3|- -0|Qz: Qzz|code: \"1.10\"|none: null|empty: {}";
        assert_eq!(lines.join("|"), expected);
    }
}
