//! `disruptor event dead`, `retry`, `resend` and `dismiss`: dead letters.

use clap::Args;
use disruptor_client::{DeadLetters, Published};
use disruptor_engine::GROUP_STAGE_PREFIX;
use serde_json::json;
use serde_json::value::RawValue;

use crate::client::Client;
use crate::failure::{CommandError, Result};
use crate::output::{Format, plain, show, write_item};

/// List dead letters: events that a stage failed to handle, with the reasons
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event dead orders
  disruptor event dead orders --stage notify -o json")]
pub(crate) struct Dead {
    /// The pipeline's name
    pipeline: String,
    /// Show only this stage's dead letters
    #[arg(long)]
    stage: Option<String>,
    /// Start at this dead letter number
    #[arg(long)]
    from: Option<u64>,
    /// Include dead letters that were resent or dismissed
    #[arg(long)]
    done: bool,
}

/// Dismiss dead letters that are no longer needed
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  disruptor event dismiss orders 0 1")]
pub(crate) struct Dismiss {
    /// The pipeline's name
    pipeline: String,
    /// The numbers that `disruptor event dead` shows
    #[arg(required = true)]
    numbers: Vec<u64>,
}

impl Dismiss {
    pub(super) fn run(self, client: &Client) -> Result {
        let pipeline = client.pipeline(&self.pipeline);
        self.numbers.iter().try_for_each(|number| Ok(pipeline.dismiss(*number)?))
    }
}

/// Retry the dead letters of groups, each in its own group
///
/// The group delivers the event again, with its original sequence. Nothing is published, so stages, readers
/// and other groups don't see the event twice.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event retry orders 0 1
  disruptor event retry orders --all --group billing")]
pub(crate) struct Retry {
    /// The pipeline's name
    pipeline: String,
    /// The numbers that `disruptor event dead` shows
    #[arg(required_unless_present = "all")]
    numbers: Vec<u64>,
    /// Retry the dead letters of all groups
    #[arg(long, conflicts_with = "numbers")]
    all: bool,
    /// With `--all`, retry only this group's dead letters
    #[arg(long, requires = "all", conflicts_with = "numbers")]
    group: Option<String>,
}

impl Retry {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let (pipeline, mut numbers) = (client.pipeline(&self.pipeline), self.numbers);
        if self.all {
            let mut letters = pipeline.dead_letters();
            if let Some(group) = self.group {
                // A misspelled group would otherwise look like a group without dead letters.
                letters = letters.stage(pipeline.group(group).status()?.stage_name());
            }
            for letter in letters {
                let letter = letter?;
                numbers.extend(letter.stage.starts_with(GROUP_STAGE_PREFIX).then_some(letter.number));
            }
        }
        send_each(numbers, format, |number| pipeline.retry(number))
    }
}

/// Retries or resends each dead letter, and shows the sequences of their events.
fn send_each(
    numbers: Vec<u64>,
    format: Format,
    send: impl Fn(u64) -> Result<Published, disruptor_client::Error>,
) -> Result {
    let (mut sent, mut refusal) = (vec![], None);
    for number in numbers {
        let published = match send(number) {
            // A letter that stays open holds up no other. The last refusal becomes the command's error.
            Err(error) if error.status() == Some(409) => {
                refusal.replace(error).inspect(|it| anstream::eprintln!("error: {}", plain(&it.text())));
                continue;
            }
            result => result?,
        };
        let mut row = json!({"number": number, "sequence": published.sequence});
        if published.duplicate {
            row["duplicate"] = true.into();
        }
        sent.push(row);
    }
    if !sent.is_empty() || refusal.is_none() {
        show(format, sent, &["number", "sequence", "duplicate"])?;
    }
    refusal.map_or(Ok(()), |error| Err(error.into()))
}

/// Republish dead letters
///
/// Each event gets a new sequence, and reaches the stage or group that failed, and those after it. Repeating
/// the command publishes no duplicates. For the dead letters of a group, prefer `disruptor event retry`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event resend orders 0 1
  disruptor event resend orders 2 --data '{\"quantity\": 5}'      with corrected data
  disruptor event resend orders --all --stage notify")]
pub(crate) struct Resend {
    /// The pipeline's name
    pipeline: String,
    /// The numbers that `disruptor event dead` shows
    #[arg(required_unless_present = "all")]
    numbers: Vec<u64>,
    /// Resend all dead letters
    #[arg(long, conflicts_with_all = ["numbers", "data"])]
    all: bool,
    /// With `--all`, resend only this stage's dead letters
    #[arg(long, requires = "all")]
    stage: Option<String>,
    /// Replace the event's data with this JSON
    #[arg(long, value_name = "JSON")]
    data: Option<String>,
}

impl Dead {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let letters = client.pipeline(&self.pipeline).dead_letters().from(self.from.unwrap_or(0));
        let letters = self.stage.into_iter().fold(letters, DeadLetters::stage);
        let letters = if self.done { letters.with_done() } else { letters };
        let (mut rows, mut out) = (vec![], std::io::stdout().lock());
        for letter in letters {
            let letter = letter?;
            if format.is_data() {
                write_item(&mut out, format, &letter)?;
                continue;
            }
            rows.push(json!({
                "number": letter.number, "stage": letter.stage, "sequence": letter.event.sequence,
                "reason": letter.reason, "data": letter.event.data.get(), "sent": letter.sent,
                "dismissed": letter.dismissed,
            }));
        }
        drop(out);
        if format.is_data() {
            return Ok(());
        }
        if rows.is_empty() {
            anstream::eprintln!("there are no dead letters");
        }
        show(format, rows, &["number", "stage", "sequence", "reason", "data", "sent", "dismissed"])
    }
}

impl Resend {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let (pipeline, mut numbers) = (client.pipeline(&self.pipeline), self.numbers);
        if self.all {
            let letters = self.stage.into_iter().fold(pipeline.dead_letters(), DeadLetters::stage);
            numbers = letters.map(|letter| letter.map(|it| it.number)).collect::<Result<_, _>>()?;
        }
        let data = self.data.map(|data| serde_json::from_str::<Box<RawValue>>(&data));
        let data = data.transpose().map_err(|error| {
            CommandError::usage(format!("the data isn't JSON: {error}"))
                .help("wrap it in single quotes: '{\"quantity\": 5}'")
        })?;
        send_each(numbers, format, |number| match &data {
            Some(data) => pipeline.resend_with(number, data),
            None => pipeline.resend(number),
        })
    }
}
