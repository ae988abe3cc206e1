//! Splits JSON, NDJSON, CSV and text into events. The server's HTTP API, its inputs and the CLI all use this
//! crate, so the same bytes yield the same events however they arrive.
//!
//! ```
//! use disruptor_decode::{Format, Options};
//!
//! let events = disruptor_decode::decode("side;price\r\nsell;1,5\r\n".into(), Options::new(Format::Csv))?;
//! assert!(events.iter().eq([br#"{"side":"sell","price":1.5}"#]));
//! # Ok::<(), disruptor_decode::Error>(())
//! ```

#![forbid(unsafe_code)]

mod charset;
mod check;
#[cfg(feature = "compression")]
mod compression;
mod decoder;
mod error;
mod events;
mod lines;
mod options;
mod table;
mod values;

pub use charset::{Utf8Reader, to_string, to_utf8};
pub use check::is_value;
#[cfg(feature = "compression")]
pub use compression::{Decompressed, Decompressor, decompress, decompress_with};
pub use decoder::{Decoder, decode};
pub use error::{Error, ErrorKind};
pub use events::{ContentType, Events, Part};
pub use options::{ColumnType, CsvOptions, DecimalMark, Format, Options, Schema, Syntax};
