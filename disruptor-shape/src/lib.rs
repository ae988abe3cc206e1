//! The shape of a serde type, and whether another type reads its values the same.
//!
//! | module | contents |
//! |---|---|
//! | `shape` | what is recorded about a type |
//! | `explore`, `probe` | find a shape, by trying samples on the type's `Deserialize` |
//! | `compare` | whether one shape reads all values of another |
//! | `json`, `binary` | whether a shape or a type reads one value |
//! | `write` | writes JSON that reads back as the same value |

mod binary;
mod compare;
mod explore;
mod json;
mod probe;
mod shape;
mod write;

pub use compare::Breaks;
pub use json::ignored_field;
pub use shape::{Format, Kind, Member, Mismatch, Shape};
pub use write::write_json;
