//! `disruptor event publish`: events from arguments, from a file, or streamed from the standard input.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use disruptor_client::{Message, Pipeline, Published};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::source::{Decoding, Source, unreadable};
use crate::arguments::Shared;
use crate::client::{self, Client, RETRY_TIMEOUT};
use crate::failure::{CommandError, Result};
use crate::output::{Format, show};

const FIELDS: &[&str] = &["sequence", "events", "duplicate", "outcome", "reason"];

/// Publish events
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event publish orders '{\"quantity\": 5}'
  disruptor event publish orders --file day.ndjson      NDJSON, a JSON array or CSV
  tail -F gateway.log | disruptor event publish orders -

The command exits once all events are on the server's disk, and prints the sequence of the last one.")]
pub(crate) struct Publish {
    /// The pipeline's name
    pipeline: String,
    /// The events, as JSON or plain text. With `-` or no events, JSON is read from the standard input
    #[arg(allow_negative_numbers = true)]
    data: Vec<String>,
    /// A file with NDJSON, a JSON array of events, or CSV with a header; `-` is the standard input
    #[arg(long, short, conflicts_with = "data")]
    file: Option<PathBuf>,
    /// Publish the whole input as a single event, without parsing it
    #[arg(long, conflicts_with_all = ["data", "Decoding"])]
    whole: bool,
    #[command(flatten)]
    decoding: Decoding,
    #[command(flatten)]
    envelope: Envelope,
    /// Wait until this stage has handled the event, and print the outcome
    #[arg(long, value_name = "STAGE", requires = "data")]
    until: Option<String>,
    /// How long `--until` waits, in seconds
    #[arg(long, value_name = "SECONDS", requires = "until", default_value_t = 30.0)]
    timeout: f64,
}

/// Publish the events in a file: NDJSON, a JSON array, or CSV
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event batch orders day.ndjson
  disruptor event batch orders day.csv                  one event per row
  disruptor event batch orders day.csv --id day-41      safe to repeat after any failure

Line endings, byte order marks, gzip, zstd and the CSV separator are detected automatically.")]
pub(crate) struct Batch {
    /// The pipeline's name
    pipeline: String,
    /// The file; `-` is the standard input
    file: PathBuf,
    #[command(flatten)]
    decoding: Decoding,
    #[command(flatten)]
    envelope: Envelope,
}

/// The metadata of the events.
#[derive(Debug, Args)]
struct Envelope {
    /// What the events are about, such as an account
    #[arg(long)]
    key: Option<String>,
    /// The kind of the events, such as `order`
    #[arg(long)]
    kind: Option<String>,
    /// A correlation id, such as the id of a request
    #[arg(long)]
    correlation: Option<String>,
    /// The event that caused these events
    #[arg(long)]
    causation: Option<String>,
    /// An idempotency key: if you repeat the command, the events are published only once
    #[arg(long)]
    id: Option<String>,
    /// Publish only if the key's last event is this one (an ETag, SEQUENCE@TIME, or only its sequence), or if
    /// the key has no event (`none` or `none-retained`)
    #[arg(long, value_name = "EVENT", requires = "key", allow_hyphen_values = true)]
    #[arg(value_parser = parse_expect)]
    expect: Option<String>,
    /// Publish only if the pipeline's last event is this one; -1 expects an empty pipeline
    #[arg(long, value_name = "EVENT", conflicts_with = "expect", allow_hyphen_values = true)]
    #[arg(value_parser = parse_event)]
    if_match: Option<String>,
    /// Publish a CloudEvent with this attribute; `id`, `source` and `type` are required
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_attribute)]
    attribute: Vec<(String, String)>,
    /// Compress the requests with gzip
    #[arg(long)]
    compress: bool,
}

fn parse_expect(text: &str) -> Result<String, &'static str> {
    if matches!(text, "none" | "none-retained") { Ok(text.to_owned()) } else { parse_event(text) }
}

/// Checks only the sequence. The server judges what follows it.
fn parse_event(text: &str) -> Result<String, &'static str> {
    let tag = text.trim_matches('"');
    let sequence = tag.split(['@', '~']).next().and_then(|it| it.parse::<i64>().ok());
    sequence.map(|_| tag.to_owned()).ok_or("pass an ETag, SEQUENCE@TIME or a sequence")
}

fn parse_attribute(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let pair = text.split_once('=').filter(|(name, _)| is_name(name));
    let (name, value) = pair.ok_or("write NAME=VALUE, with a name of letters and digits")?;
    Ok((name.to_ascii_lowercase(), value.to_owned()))
}

impl Envelope {
    fn has_condition(&self) -> bool {
        self.expect.is_some() || self.if_match.is_some()
    }

    fn message<'a>(&self, pipeline: &'a Pipeline) -> Message<'a> {
        let mut message = pipeline.message();
        type Set<'a> = fn(Message<'a>, String) -> Message<'a>;
        let fields: [(&Option<String>, Set<'a>); 7] = [
            (&self.key, Message::key),
            (&self.kind, Message::kind),
            (&self.correlation, Message::correlation),
            (&self.causation, Message::causation),
            (&self.id, Message::id),
            (&self.expect, Message::expect_tag),
            (&self.if_match, Message::if_match),
        ];
        for (text, set) in fields {
            if let Some(text) = text {
                message = set(message, text.clone());
            }
        }
        message =
            self.attribute.iter().fold(message, |message, (name, value)| message.attribute(name, value));
        if self.compress { message.compress() } else { message }
    }
}

impl Batch {
    pub(super) fn into_publish(self) -> Publish {
        let Self { pipeline, file, decoding, envelope } = self;
        // BadBatch takes the JSON array itself instead of a file.
        let (data, file) = match file.to_str().filter(|it| it.trim_start().starts_with('[') && !file.exists())
        {
            Some(array) => (vec![array.to_owned()], None),
            None => (vec![], Some(file)),
        };
        Publish { pipeline, data, file, whole: false, decoding, envelope, until: None, timeout: 0.0 }
    }
}

impl Publish {
    pub(super) fn run(mut self, shared: &Shared) -> Result {
        let is_one_argument = self.data.len() == 1 && self.data != ["-"];
        if !self.envelope.attribute.is_empty() && !is_one_argument && !self.whole {
            return Err(CommandError::usage("`--attribute` describes a single event")
                .help("pass one event as an argument, or add `--whole`"));
        }
        if self.envelope.has_condition() && self.data.len() > 1 {
            return Err(CommandError::usage("a condition needs all events in one request")
                .help("pass the events as one JSON array, or in a file"));
        }
        let file = self.file.as_deref().filter(|file| file.as_os_str() != "-");
        if let Some(path) = file {
            let failed = |error| CommandError::usage(format!("cannot open {}: {error}", path.display()));
            return self.publish_input(shared, File::open(path).map_err(failed)?);
        }
        if self.data.is_empty() || self.data == ["-"] {
            if io::stdin().is_terminal() {
                anstream::eprintln!("type a line of JSON for each event; Ctrl-D finishes");
            }
            return self.publish_input(shared, io::stdin());
        }
        // The server recognizes a repeated CloudEvent by its attributes.
        if self.envelope.attribute.is_empty() {
            self.envelope.id.get_or_insert_with(client::new_id);
        }
        let retrying = client::connect_with_retries(shared, RETRY_TIMEOUT)?;
        let limit = Duration::try_from_secs_f64(self.timeout)
            .map_err(|_| CommandError::usage("`--timeout` can't be negative"))?;
        let (mut published, mut stored) = (vec![], 0);
        for (number, data) in self.data.iter().enumerate() {
            let is_json = data.trim_start().starts_with(['{', '[', '"'])
                || serde_json::from_str::<IgnoredAny>(data).is_ok();
            let media = if is_json { "application/json" } else { "text/plain" };
            let publish = |client: &Client| {
                let pipeline = client.pipeline(&self.pipeline);
                let mut message = self.envelope.message(&pipeline);
                if self.data.len() > 1 {
                    message = message.part(number as u32, Some(number + 1 == self.data.len()));
                }
                if let Some(stage) = &self.until {
                    message = message.until(stage, limit);
                }
                message.publish_bytes(media, data.as_bytes())
            };
            let result = if number == 0 { client::send_keyed(shared, publish)? } else { publish(&retrying) };
            let one = result
                .map_err(|error| CommandError::of_change(error, stored, self.envelope.id.as_deref()))?;
            stored += one.events;
            published.push(to_json(&one));
        }
        show(shared.output, if published.len() == 1 { published.remove(0) } else { published.into() }, FIELDS)
    }

    /// Publishes the events of a file or of the standard input.
    fn publish_input(&self, shared: &Shared, mut input: impl Read + Send + 'static) -> Result {
        let pipeline = client::pipeline_with_retries(shared, &self.pipeline, RETRY_TIMEOUT)?;
        if self.whole {
            let mut whole = Vec::new();
            input.read_to_end(&mut whole).map_err(unreadable)?;
            let message = self.envelope.message(&pipeline);
            // The data of a CloudEvent is read as its type says, so JSON must be declared.
            let is_json =
                !self.envelope.attribute.is_empty() && serde_json::from_slice::<IgnoredAny>(&whole).is_ok();
            let media = if is_json { "application/json" } else { "application/octet-stream" };
            let failed = |error| CommandError::of_change(error, 0, self.envelope.id.as_deref());
            let published = message.publish_bytes(media, &whole).map_err(failed)?;
            return show(shared.output, to_json(&published), FIELDS);
        }
        self.publish_lines(
            shared.output,
            &pipeline,
            Source::open(input, self.file.as_deref(), &self.decoding)?,
        )
    }

    fn publish_lines(&self, format: Format, pipeline: &Pipeline, mut source: Source) -> Result {
        let id = &self.envelope.id;
        let (mut total, mut last, mut requests) = (0, (None, None), 0);
        let mut is_duplicate = true;
        let (mut shown, mut is_shown) = (Instant::now(), false);
        loop {
            // With an idempotency key, always fill each request. A repeated command then splits the input
            // into the same requests, which lets the server detect duplicates.
            let lines = if self.envelope.has_condition() {
                take_whole(&mut source)
            } else if id.is_some() {
                source.take_all()
            } else {
                source.take()
            };
            let lines = lines.map_err(|mut failure| {
                failure.stored += total;
                failure
            })?;
            if lines.is_empty() {
                break;
            }
            let mut message = self.envelope.message(pipeline);
            if id.is_some() {
                message = message.part(requests, source.has_ended());
            }
            let published = message
                .publish_lines(&lines)
                .map_err(|error| CommandError::of_change(error, total, id.as_deref()))?;
            total += published.events;
            last = (Some(published.sequence), published.etag);
            is_duplicate &= published.duplicate;
            requests += 1;
            if shown.elapsed() > Duration::from_secs(1) && io::stderr().is_terminal() {
                anstream::eprint!("\r{total} events");
                (shown, is_shown) = (Instant::now(), true);
            }
        }
        if is_shown {
            anstream::eprint!("\r\x1b[K");
        }
        let mut result = json!({"sequence": last.0, "events": total, "etag": last.1});
        if is_duplicate && total > 0 {
            result["duplicate"] = true.into();
        }
        show(format, result, FIELDS)
    }
}

/// Returns all remaining events, because a condition applies to one request.
fn take_whole(source: &mut Source) -> Result<Vec<u8>> {
    let mut whole = Vec::new();
    loop {
        let lines = source.take_all()?;
        if lines.is_empty() {
            return Ok(whole);
        }
        whole.extend_from_slice(&lines);
    }
}

fn to_json(published: &Published) -> Value {
    let mut value = json!(published);
    value["etag"] = json!(published.etag);
    value
}
