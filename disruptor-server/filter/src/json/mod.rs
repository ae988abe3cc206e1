//! JSON text, read and written as jq does it.

mod diagnose;
mod read;
mod write;

pub(crate) use diagnose::diagnose;
pub(crate) use read::{read, read_fields, unescape};
pub(crate) use write::{abbreviated, described, prefix, to_json, to_text, write};
