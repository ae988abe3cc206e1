//! Decodes a byte stream, and publishes its events.
//!
//! A file may be read in several passes, for example after a restart. A later pass decodes again, but doesn't
//! publish, the events that an earlier pass has published.

use disruptor_api::{self as api, Form, Problem};
use disruptor_decode::{Decoder, Error, ErrorKind, Events, Format, Options};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::feed::{Feed, Ids, Outcome, Stop};
use super::memory::Buffers;

/// How much is read at a time.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// Returns the decoder's options, based on an input's definition and the name of its file.
pub(super) fn options(form: Option<Form>, csv: &api::CsvOptions, file: &str) -> Options {
    let mut options = Options::new(choose_format(form, csv, file));
    if let Some(separator) = &csv.separator {
        options.csv.set_separator(separator).expect("`check` has accepted it");
    }
    if let Some(mark) = csv.decimal {
        options.csv.set_decimal(same(mark));
    }
    for (column, kind) in &csv.types {
        options.csv.set_type(column, same(kind));
    }
    options
}

/// Returns the format in which a file is decoded. `form` is the format that the input's definition states.
fn choose_format(form: Option<Form>, csv: &api::CsvOptions, file: &str) -> Format {
    match form {
        Some(Form::Text) => Format::Text,
        // Options for CSV imply CSV, even if the definition says JSON.
        _ if form == Some(Form::Csv) || *csv != api::CsvOptions::default() => Format::Csv,
        // If the definition says JSON, ignore a file name such as `orders.csv`.
        _ => Format::of_file(file)
            .filter(|it| form.is_none() || *it != Format::Csv)
            .unwrap_or(Format::JsonOrNdjson),
    }
}

/// Converts one of the API's choices to the decoder's, which has the same name.
fn same<T: DeserializeOwned>(choice: impl Serialize) -> T {
    serde_json::from_value(json!(choice)).expect("the decoder has every choice that the API has")
}

/// Returns the error in an input's CSV options.
pub(super) fn check(csv: &api::CsvOptions) -> Option<Problem> {
    let separator = csv.separator.as_ref()?;
    let cause = disruptor_decode::CsvOptions::default().set_separator(separator).err()?;
    Some(Problem::new(cause).at("/csv/separator"))
}

/// Adds a hint about the formats for input that isn't JSON.
pub(super) fn with_format_hint(error: Error) -> Error {
    if error.kind != ErrorKind::NotJson {
        return error;
    }
    error.help("an event is a JSON value; set `format: csv` for CSV, or `format: text` for plain lines")
}

/// Extends a checksum by these events.
pub(super) fn checksum<'a>(before: u32, events: impl Iterator<Item = &'a [u8]>) -> u32 {
    events.fold(before, crc32c::crc32c_append)
}

/// A byte stream that is being read. Feed its decoder, then call [`publish`](Self::publish).
#[derive(Debug)]
pub(super) struct Reading {
    /// The name of the source in error messages.
    pub(super) name: String,
    pub(super) decoder: Decoder,
    /// An event's id is `PREFIX/INDEX`, with the event's index in the source. If `None`, the events have no
    /// ids.
    pub(super) id_prefix: Option<String>,
    pub(super) processed_events: u64,
    /// The checksum of the processed events. It identifies a file after the file was edited.
    pub(super) checksum: u32,
    /// Events with a lower index were published in an earlier pass, and are skipped.
    pub(super) published_events: u64,
    buffers: Buffers,
}

impl Reading {
    pub(super) fn new(name: String, decoder: Decoder) -> Self {
        Self {
            name,
            decoder,
            id_prefix: None,
            processed_events: 0,
            checksum: 0,
            published_events: 0,
            buffers: Buffers::default(),
        }
    }

    /// Publishes the decoder's complete events. It reserves memory for them from the server's budget, and may
    /// wait for that memory.
    pub(super) fn publish(&mut self, feed: &mut Feed) -> Result<(), Stop> {
        // The bytes to reserve for each byte in the decoder, whose buffer may be half empty.
        const DECODER_FACTOR: usize = 2;
        // While the events are published, the journal has a copy too.
        const PUBLISHING_FACTOR: usize = DECODER_FACTOR + 1;
        self.buffers.resize(PUBLISHING_FACTOR * self.decoder.buffered_bytes());
        let result = self.publish_complete(feed);
        self.buffers.resize(DECODER_FACTOR * self.decoder.buffered_bytes());
        result
    }

    /// Publishes the decoder's complete events, except those of an earlier pass. Fails at an invalid or
    /// rejected event that can't be skipped.
    fn publish_complete(&mut self, feed: &mut Feed) -> Result<(), Stop> {
        while let Some(found) = self.decoder.next() {
            match found {
                Ok(mut events) => {
                    self.pass_over_published(&mut events);
                    self.publish_new(&events, feed)?;
                }
                Err(error) => self.pass_over_invalid(error, feed)?,
            }
        }
        Ok(())
    }

    /// Skips a line that can't be decoded, or fails if that isn't allowed. An earlier pass may have handled
    /// the line already.
    fn pass_over_invalid(&mut self, error: Error, feed: &Feed) -> Result<(), Stop> {
        if error.is_fatal && feed.skips_errors {
            return Err(Stop::Error(format!(
                "{}: {} (this can't be skipped, because the rest of the data depends on it)",
                self.name,
                with_format_hint(error)
            )));
        }
        let has_caught_up_with_earlier_pass = self.processed_events >= self.published_events;
        // Report the error if the line is new. Always report a fatal error, because the decoder can't go on.
        if has_caught_up_with_earlier_pass || error.is_fatal {
            return self.skip_or_stop(with_format_hint(error).to_string(), feed);
        }
        // The earlier pass got past this line. Without `skips_errors`, it can't have skipped the line, so it
        // must have decoded the line with other options, and published it. Count the line as that event.
        if !feed.skips_errors {
            self.processed_events += 1;
        }
        Ok(())
    }

    /// Removes from the front of `decoded` the events that an earlier pass over the source has published.
    /// They still count as processed, and go into the checksum.
    fn pass_over_published(&mut self, decoded: &mut Events) {
        let left_to_skip = self.published_events.saturating_sub(self.processed_events);
        let repeated = left_to_skip.min(decoded.len() as u64);
        self.checksum = checksum(self.checksum, decoded.iter().take(repeated as usize));
        decoded.skip(repeated as usize);
        self.processed_events += repeated;
    }

    /// Publishes the `decoded` events, and adds them to `processed_events` and `checksum`. Fails at the first
    /// event that the pipeline refuses, unless the input skips errors.
    fn publish_new(&mut self, decoded: &Events, feed: &mut Feed) -> Result<(), Stop> {
        let ids = self.id_prefix.as_deref().map(|prefix| Ids { prefix, next: self.processed_events });
        let mut payloads = decoded.iter();
        for outcome in feed.publish(decoded, ids)? {
            let count = match outcome {
                Outcome::Published { events, .. } => events,
                Outcome::Refused(reason) => {
                    self.skip_or_stop(format!("event {}: {reason}", self.processed_events + 1), feed)?;
                    1
                }
            };
            // A skipped event counts as processed and published too.
            self.checksum = checksum(self.checksum, payloads.by_ref().take(count));
            self.processed_events += count as u64;
            self.published_events = self.processed_events;
        }
        Ok(())
    }

    /// Drains the decoder without publishing, for data that was handled when the source was read before. The
    /// events go into `checksum`, but not into `processed_events`, which the caller restores.
    pub(super) fn discard(&mut self) -> Result<(), Stop> {
        for found in &mut self.decoder {
            match found {
                Ok(events) => self.checksum = checksum(self.checksum, events.iter()),
                Err(error) if error.is_fatal => return Err(Stop::Error(format!("{}: {error}", self.name))),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Counts an invalid event as skipped. Fails instead if the input doesn't skip errors.
    fn skip_or_stop(&self, reason: String, feed: &Feed) -> Result<(), Stop> {
        let reason = format!("{}: {reason}", self.name);
        if !feed.skips_errors {
            return Err(Stop::Error(reason));
        }
        feed.progress.count_skipped(reason);
        Ok(())
    }
}
