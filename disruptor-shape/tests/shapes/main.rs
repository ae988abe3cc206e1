//! Tests the shapes of types with serde's attributes.

mod fields;
mod pairs;
mod values;
