//! Lets constructors share the defaults that serde fills in.

/// Builds a value from its required keys, with the defaults for all others.
pub(crate) fn with_defaults<T: serde::de::DeserializeOwned>(required: serde_json::Value) -> T {
    serde_json::from_value(required).expect("all other keys have defaults")
}
