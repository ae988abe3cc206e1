//! `disruptor event read` and `disruptor event tap`: print events, and resume after a broken connection.

use std::borrow::Cow;
use std::io::{self, BufWriter, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::arguments::Shared;
use crate::client;
use crate::failure::{CommandError, Result};
use crate::output::{Format, plain, write_item};

/// Print the events of a pipeline
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event read orders                          all retained events
  disruptor event read orders --from -10 --follow      the last ten, and new ones as they arrive
  disruptor event read orders --key acc-7 --since 2h   the events of one key in the last two hours
  disruptor event read orders --data | jq .quantity    only the data")]
pub(crate) struct Read {
    /// The pipeline's name
    pipeline: String,
    /// Where to start: a sequence, `live` for new events, or `-10` for the last ten
    #[arg(long, allow_hyphen_values = true)]
    from: Option<String>,
    /// Start at a time, such as `2026-12-20T21:39:00Z`, or this long ago, such as `2h`
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<SystemTime>,
    /// Print only the events with this key
    #[arg(long)]
    key: Option<String>,
    /// Keep printing new events as they arrive, even across server restarts
    #[arg(long, short)]
    follow: bool,
    /// Print what this server has, which may lag; needs no leader
    #[arg(long)]
    stale: bool,
    /// Stop after this many events
    #[arg(long, short = 'n')]
    limit: Option<u64>,
    /// Print only events that have passed this stage
    #[arg(long, value_name = "STAGE")]
    after: Option<String>,
    /// Print only the data, one line per event
    #[arg(long)]
    data: bool,
}

/// Watch new events as they leave a stage
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  disruptor event tap orders check")]
pub(crate) struct Tap {
    /// The pipeline's name
    pipeline: String,
    /// The stage [default: show events as soon as they are on disk]
    stage: Option<String>,
    /// Stop after this many events
    #[arg(long, short = 'n')]
    limit: Option<u64>,
}

impl Tap {
    pub(super) fn into_read(self) -> Read {
        let Self { pipeline, stage, limit } = self;
        Read {
            pipeline,
            from: Some("live".to_owned()),
            since: None,
            key: None,
            follow: true,
            stale: false,
            limit,
            after: stage,
            data: false,
        }
    }
}

fn parse_since(text: &str) -> Result<SystemTime, String> {
    match humantime::parse_duration(text) {
        Ok(age) => Ok(SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH)),
        Err(_) => {
            disruptor_client::api::parse_time(text).map_err(|text| text + ", or a duration such as `2h`")
        }
    }
}

#[derive(Deserialize)]
struct Event<'a> {
    #[serde(borrow)]
    time: Cow<'a, str>,
    #[serde(borrow, default)]
    key: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    kind: Option<Cow<'a, str>>,
    #[serde(borrow)]
    data: &'a RawValue,
}

impl Read {
    pub(super) fn run(self, shared: &Shared) -> Result {
        let retry_for = if self.follow { Duration::MAX } else { Duration::from_secs(60) };
        let mut read = client::pipeline_with_retries(shared, &self.pipeline, retry_for)?.read();
        read = match self.from.as_deref() {
            None => read,
            Some("live") => read.live(),
            Some(from) => match from.parse::<i64>() {
                Ok(from) if from < 0 => read.last(from.unsigned_abs()),
                Ok(from) => read.from(from),
                Err(_) => {
                    let text = format!("`--from` can't be `{from}`");
                    return Err(CommandError::usage(text)
                        .help("pass a sequence such as `41`, `live`, or `-10` for the last ten events"));
                }
            },
        };
        if let Some(time) = self.since {
            read = read.since(time);
        }
        if let Some(key) = &self.key {
            read = read.key(key);
        }
        if self.follow {
            read = read.follow();
        }
        if self.stale {
            read = read.stale();
        }
        if let Some(limit) = self.limit {
            read = read.limit(limit);
        }
        if let Some(stage) = &self.after {
            read = read.after(stage);
        }
        let (mut lines, mut out) = (read.lines(), BufWriter::with_capacity(1 << 16, io::stdout().lock()));
        if shared.output == Format::Table && !self.data {
            writeln!(out, "{:>10}  {:24}  {:10}  {:10}  DATA", "SEQUENCE", "TIME", "KEY", "KIND")?;
        }
        loop {
            if !lines.has_more() {
                out.flush()?;
            }
            let Some((sequence, line)) = lines.next_line()? else {
                return Ok(out.flush()?);
            };
            self.print(sequence, line, shared.output, &mut out)?;
        }
    }

    fn print(&self, sequence: i64, line: &[u8], format: Format, out: &mut impl Write) -> Result {
        if format == Format::Json && !self.data {
            return Ok(out.write_all(line)?);
        }
        let wrong = |error| CommandError::failed(format!("cannot read event {sequence}: {error}"));
        if format == Format::Yaml && !self.data {
            let event: &RawValue = serde_json::from_slice(line).map_err(wrong)?;
            return write_item(out, format, &event);
        }
        let event: Event<'_> = serde_json::from_slice(line).map_err(wrong)?;
        if self.data {
            return Ok(writeln!(out, "{}", event.data.get())?);
        }
        let cell = |text: &Option<Cow<'_, str>>| plain(text.as_deref().unwrap_or("-"));
        // Millisecond precision is enough for human readers.
        let time = event.time.get(..23).unwrap_or(&event.time);
        let (key, kind, data) = (cell(&event.key), cell(&event.kind), plain(event.data.get()));
        Ok(writeln!(out, "{sequence:>10}  {time}Z  {key:10}  {kind:10}  {data}")?)
    }
}
