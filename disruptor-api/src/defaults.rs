//! Lets constructors share the defaults that serde fills in.

/// Returns the options that a definition with only these required keys has.
pub(crate) fn with_defaults<T: serde::de::DeserializeOwned>(required: serde_json::Value) -> T {
    serde_json::from_value(required).expect("all other keys have defaults")
}
