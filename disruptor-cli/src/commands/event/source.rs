//! The events in a file or on the standard input, as NDJSON.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use clap::{Args, ValueEnum};
use disruptor_decode::{ColumnType, CsvOptions, Decoder, ErrorKind, Events, Format, Options, Syntax};

use crate::failure::{CommandError, Result};

/// [`Source::take`] adds no more events to a request once the request has reached this size.
const MAX_REQUEST_BYTES: usize = 4 << 20;

/// The maximum number of events in a request with an idempotency key.
const MAX_REQUEST_EVENTS: usize = 10_000;
const CHUNK_BYTES: usize = 256 << 10;

/// How to split a file into events.
#[derive(Debug, Args)]
pub(super) struct Decoding {
    /// The format of the input [default: by the file name, or else JSON]
    #[arg(long)]
    format: Option<InputFormat>,
    /// The CSV separator, such as `;` or `tab` [default: detected from the header]
    #[arg(long, value_name = "CHAR")]
    separator: Option<String>,
    /// The decimal mark in CSV: `point` or `comma`. A number such as `1.200` needs it
    #[arg(long, value_name = "MARK")]
    decimal: Option<disruptor_decode::DecimalMark>,
    /// The CSV column types, such as `zip:string,price:number` [default: plain numbers are numbers]
    #[arg(long, value_name = "COLUMN:TYPE,…")]
    types: Vec<String>,
    /// Publish all CSV values as strings
    #[arg(long)]
    text: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum InputFormat {
    Json,
    Ndjson,
    Csv,
}

impl Decoding {
    fn options(&self, file: Option<&Path>) -> Result<Options, String> {
        let named = file.and_then(|file| Format::of_file(file.file_name()?.to_str()?));
        let has_csv_options =
            self.separator.is_some() || self.decimal.is_some() || !self.types.is_empty() || self.text;
        let mut options = Options::new(match (self.format, named) {
            (Some(InputFormat::Json), _) => Format::Json,
            (Some(InputFormat::Ndjson), _) => Format::Ndjson,
            (Some(InputFormat::Csv), _) => Format::Csv,
            (None, _) if has_csv_options => Format::Csv,
            (None, named) => named.unwrap_or(Format::JsonOrNdjson),
        });
        options.csv = CsvOptions::new(Syntax::Flags);
        self.separator.iter().try_for_each(|separator| options.csv.set_separator(separator))?;
        self.decimal.into_iter().for_each(|mark| options.csv.set_decimal(mark));
        self.types.iter().try_for_each(|list| options.csv.set_types(list))?;
        if self.text {
            options.csv.set_type("*", ColumnType::String);
        }
        Ok(options)
    }
}

/// Decodes on a separate thread, so that more events can be read while a request is in flight.
pub(super) struct Source {
    batches: Receiver<Result<Events>>,
    /// Events that were decoded but not taken yet, or the error that ended the input.
    ready: Option<Result<Events>>,
}

impl Source {
    /// `file` is the name of the input, if it has one.
    pub(super) fn open(
        input: impl Read + Send + 'static,
        file: Option<&Path>,
        decoding: &Decoding,
    ) -> Result<Self> {
        let options = decoding.options(file).map_err(CommandError::usage)?;
        let (sender, batches) = sync_channel(32);
        thread::spawn(move || {
            decode(input, options, &sender).or_else(|error| sender.send(Err(error))).is_ok()
        });
        Ok(Self { batches, ready: None })
    }

    /// Waits for at least one event, and returns up to a full request. The result is empty at the end of the
    /// input.
    pub(super) fn take(&mut self) -> Result<Vec<u8>> {
        self.collect(false)
    }

    /// Returns the events of a full request, or fewer if the input ends or has an error first.
    pub(super) fn take_all(&mut self) -> Result<Vec<u8>> {
        self.collect(true)
    }

    /// Waits for the next item, and returns whether the input has ended. Returns `None` if the next item is
    /// an error.
    pub(super) fn has_ended(&mut self) -> Option<bool> {
        self.ready = self.ready.take().or_else(|| self.batches.recv().ok());
        self.ready.as_ref().map_or(Some(true), |next| next.is_ok().then_some(false))
    }

    fn collect(&mut self, waits: bool) -> Result<Vec<u8>> {
        let mut wanted = MAX_REQUEST_EVENTS;
        let mut lines = Vec::new();
        while wanted > 0 && (waits || lines.len() < MAX_REQUEST_BYTES) {
            let must_wait = waits || lines.is_empty();
            let receive = || if must_wait { self.batches.recv().ok() } else { self.batches.try_recv().ok() };
            match self.ready.take().or_else(receive) {
                None => break,
                Some(Err(failure)) if lines.is_empty() => return Err(failure),
                Some(Err(failure)) => {
                    self.ready = Some(Err(failure));
                    break;
                }
                Some(Ok(mut events)) => {
                    let count = wanted.min(events.len());
                    for event in events.iter().take(count) {
                        lines.extend_from_slice(event);
                        lines.push(b'\n');
                    }
                    wanted -= count;
                    events.skip(count);
                    self.ready = (!events.is_empty()).then_some(Ok(events));
                }
            }
        }
        Ok(lines)
    }
}

/// Sends line-based events as they arrive. CSV, a JSON file and an array are buffered until their end, so
/// that nothing of them is published if they contain an error.
fn decode(input: impl Read + Send, options: Options, sender: &SyncSender<Result<Events>>) -> Result {
    let mut input = disruptor_decode::decompress(input).map_err(unreadable)?.reader;
    let (format, mut decoder) = (options.format, Decoder::new(options));
    let (mut chunk, mut held, mut has_events) = (vec![0; CHUNK_BYTES], VecDeque::new(), false);
    loop {
        let has_more = decoder.read(&mut input, &mut chunk).map_err(unreadable)?;
        let error = decoder.by_ref().find_map(|found| found.map(|events| held.push_back(events)).err());
        // An empty array is no mistake.
        has_events |= !held.is_empty() || format != Format::Csv && chunk.contains(&b'[');
        let is_released = format != Format::Json && !decoder.is_in_batch() || !has_more && error.is_none();
        if is_released && held.drain(..).any(|events| sender.send(Ok(events)).is_err()) {
            return Ok(());
        }
        return match error {
            Some(error) => Err(invalid(error)),
            None if has_more => continue,
            None if has_events => Ok(()),
            None if format == Format::Csv => Err(CommandError::usage("the table has no rows")),
            None => {
                Err(CommandError::usage("the input is empty").help("write a line of JSON for each event"))
            }
        };
    }
}

fn invalid(error: disruptor_decode::Error) -> CommandError {
    let other_formats = "add `--format csv` for CSV, or `--whole` to publish any file as one event";
    let help = if error.kind == ErrorKind::NotJson { Some(other_formats.to_owned()) } else { error.help };
    help.into_iter().fold(CommandError::usage(error.text), CommandError::help)
}

pub(super) fn unreadable(error: io::Error) -> CommandError {
    CommandError::usage(format!("cannot read the events: {error}"))
}
