//! Attributes: named strings that describe an event, such as the attributes of a CloudEvent.
//!
//! The envelope has no free flag, and a new envelope version would be unreadable for a replica of an earlier
//! release. The attributes are therefore stored at the start of the correlation id: first [`PREFIX`], then
//! [`SEPARATOR`] and `name=value` for each attribute, and then a NUL and the correlation id, if there is one.

use crate::PublishError;

const PREFIX: &str = "\0attributes";
const SEPARATOR: char = '\x1f';

/// Named strings for [`Message::attributes`](crate::Message::attributes).
///
/// ```
/// use disruptor_engine::{Attributes, Message};
///
/// let mut attributes = Attributes::default();
/// attributes.add("source", "/shop")?;
/// let message = Message::new("sell 5").attributes(&attributes);
/// # Ok::<(), disruptor_engine::PublishError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(String);

impl Attributes {
    /// The name of the attribute that holds the payload's media type, as in CloudEvents.
    pub const CONTENT_TYPE: &str = "datacontenttype";

    /// Adds an attribute.
    ///
    /// # Errors
    /// Returns [`PublishError::Encode`] if the name is empty, contains `=` or was already added, or if the
    /// name or the value contains a control character.
    pub fn add(&mut self, name: &str, value: &str) -> Result<(), PublishError> {
        let refuse = |problem: &str| {
            Err(PublishError::Encode { reason: format!("the attribute `{}` {problem}", name.escape_debug()) })
        };
        if name.is_empty() || name.contains('=') || name.contains(char::is_control) {
            return refuse("has an invalid name");
        }
        // `SEPARATOR` and NUL are control characters, and delimit the parts of the stored string.
        if value.contains(char::is_control) {
            return refuse("contains a control character");
        }
        if self.get(name).is_some() {
            return refuse("occurs twice");
        }
        self.0.push(SEPARATOR);
        self.0.extend([name, "=", value]);
        Ok(())
    }

    /// Returns the value of an attribute.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        pairs(&self.0).find(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns the number of bytes that the attributes add to a stored event.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.encoded().map_or(0, |encoded| PREFIX.len() + encoded.len())
    }

    /// Returns the attributes as one string, or `None` if there are none. Each attribute is written as
    /// `SEPARATOR` followed by `name=value`. The string lacks the `PREFIX` of the stored form.
    pub(crate) fn encoded(&self) -> Option<&str> {
        (!self.0.is_empty()).then_some(&self.0)
    }
}

/// Returns the names and values of encoded attributes.
pub(crate) fn pairs(encoded: &str) -> impl Iterator<Item = (&str, &str)> {
    // The string begins with a separator, so its first piece is empty. `filter_map` drops that piece.
    encoded.split(SEPARATOR).filter_map(|pair| pair.split_once('='))
}

/// Returns the stored string that holds both the attributes and the correlation id.
pub(crate) fn join(encoded: &str, correlation: Option<&str>) -> String {
    match correlation {
        Some(correlation) => [PREFIX, encoded, "\0", correlation].concat(),
        None => [PREFIX, encoded].concat(),
    }
}

/// Splits a stored string into the encoded attributes and the correlation id, in that order. A string without
/// `PREFIX` is a plain correlation id.
pub(crate) fn split(stored: &str) -> (Option<&str>, Option<&str>) {
    let Some(rest) = stored.strip_prefix(PREFIX) else { return (None, Some(stored)) };
    match rest.split_once('\0') {
        Some((encoded, correlation)) => (Some(encoded), Some(correlation)),
        None => (Some(rest), None),
    }
}
