//! `disruptor group`

use std::time::Duration;

use clap::{Args, Subcommand};
use disruptor_client::api::{Accepted, GroupSettings, GroupStart, GroupStatus, TimeSpan, build};
use serde_json::json;
use serde_json::value::RawValue;

use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::failure::{CommandError, Result};
use crate::output::{Format, confirm, show, write_data};

const FIELDS: &[&str] =
    &["name", "after", "position", "lag", "pending", "acknowledged", "redeliveries", "dead", "problem"];

const SETTINGS: &[&str] = &["ack_wait", "attempts", "max_pending"];

#[derive(Debug, Subcommand)]
pub(crate) enum Group {
    /// Create a group, or change its settings; omitted settings get their defaults
    #[command(after_help = "Example:\n  disruptor group create orders billing --ack-wait 10s --attempts 3")]
    Create {
        #[command(flatten)]
        names: Names,
        /// How long a worker has to acknowledge an event [default: 30s]
        #[arg(long, value_name = "TIME")]
        ack_wait: Option<TimeSpan>,
        /// How often an event may fail before it becomes a dead letter [default: 5]
        #[arg(long)]
        attempts: Option<u32>,
        /// Where a new group begins: `first`, `new`, a sequence or a time [default: first]
        #[arg(long)]
        start: Option<GroupStart>,
        /// Deliver only the events that this stage has passed on
        #[arg(long, value_name = "STAGE")]
        after: Option<String>,
        /// The maximum number of unfinished events that the group reads ahead [default: 10000]
        #[arg(long, value_name = "EVENTS")]
        max_pending: Option<u32>,
    },
    /// List a pipeline's groups with their lag
    #[command(visible_alias = "ls", after_help = "Example:\n  disruptor group list orders")]
    List {
        /// The pipeline's name
        pipeline: String,
    },
    /// Show a group's settings and state
    #[command(after_help = "Example:\n  disruptor group get orders billing")]
    Get(Names),
    /// Take events from a group, and print them with their lease
    #[command(after_help = "Example:\n  disruptor group pull orders billing --max 20 --wait 2s -o json")]
    Pull {
        #[command(flatten)]
        names: Names,
        /// The maximum number of events
        #[arg(long, short = 'n', default_value_t = 10)]
        max: usize,
        /// How long to wait for the first event
        #[arg(long, value_name = "TIME")]
        wait: Option<TimeSpan>,
    },
    /// Acknowledge events, so that they are never delivered again
    #[command(after_help = "Example:\n  disruptor group ack orders billing 41 42 --lease 17")]
    Ack(Events),
    /// Ask for more time to handle events
    #[command(after_help = "Example:\n  disruptor group extend orders billing 41 --lease 17 --ack-wait 5min")]
    Extend {
        #[command(flatten)]
        events: Events,
        /// The new time limit, counted from now [default: the group's]
        #[arg(long, value_name = "TIME")]
        ack_wait: Option<TimeSpan>,
    },
    /// Return events, so that they are delivered again
    #[command(after_help = "Example:\n  disruptor group nack orders billing 41 --lease 17 --delay 10s")]
    Nack {
        #[command(flatten)]
        events: Events,
        /// How long to wait before the next delivery [default: 1s, growing with each failure]
        #[arg(long, value_name = "TIME")]
        delay: Option<TimeSpan>,
        /// The text that the dead letter shows after the last attempt
        #[arg(long, default_value = "a worker returned it")]
        reason: String,
    },
    /// Turn events into dead letters, without another attempt
    #[command(
        after_help = "Example:\n  disruptor group reject orders billing 41 --lease 17 --reason 'no such account'"
    )]
    Reject {
        #[command(flatten)]
        events: Events,
        /// The text that the dead letters show
        #[arg(long, default_value = "a worker rejected it")]
        reason: String,
    },
    /// Move a group to an earlier or a later event
    #[command(after_help = "Example:\n  disruptor group rewind orders billing 2026-12-20T21:00:00Z --yes")]
    Rewind {
        #[command(flatten)]
        names: Names,
        /// `first`, `new`, a sequence or a time
        start: GroupStart,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete a group with its progress
    #[command(visible_alias = "rm", after_help = "Example:\n  disruptor group delete orders billing --yes")]
    Delete {
        #[command(flatten)]
        names: Names,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Names {
    /// The pipeline's name
    pipeline: String,
    /// The group's name
    group: String,
}

#[derive(Debug, Args)]
pub(crate) struct Events {
    #[command(flatten)]
    names: Names,
    /// The sequences of the events
    #[arg(required = true)]
    sequences: Vec<i64>,
    /// The lease that `disruptor group pull` printed
    #[arg(long)]
    lease: u64,
}

impl Names {
    fn on(&self, client: &Client) -> disruptor_client::Group {
        client.pipeline(&self.pipeline).group(&self.group)
    }
}

impl Group {
    pub(super) fn run(self, shared: &Shared) -> Result {
        let (client, format) = (&client::connect(shared)?, shared.output);
        let details = |status: GroupStatus| {
            show(format, status, &[&FIELDS[..1], SETTINGS, &FIELDS[1..], &["skipped"]].concat())
        };
        let accepted = |report: Accepted| {
            let row = json!({"accepted": report.accepted, "ignored_sequences": report.ignored});
            let fields = ["accepted", "ignored_sequences"];
            show(format, if format.is_data() { json!(report) } else { row }, &fields)?;
            if report.accepted > 0 {
                return Ok(());
            }
            let text =
                "the group has ignored every event: it is finished already, or no longer has this lease";
            Err(CommandError::failed(text))
        };
        match self {
            Self::Create { names, ack_wait, attempts, start, after, max_pending } => {
                let settings = build!(GroupSettings { ack_wait, attempts, start, after, max_pending });
                details(names.on(client).create(&settings)?)
            }
            Self::List { pipeline } => show(format, client.pipeline(pipeline).groups()?, FIELDS),
            Self::Get(names) => details(names.on(client).status()?),
            Self::Pull { names, max, wait } => {
                pull(&names.on(client), max, wait.unwrap_or_default().0, format)
            }
            Self::Ack(Events { names, sequences, lease }) => {
                accepted(names.on(client).ack(&sequences, lease)?)
            }
            Self::Extend { events: Events { names, sequences, lease }, ack_wait } => {
                accepted(names.on(client).extend(&sequences, lease, ack_wait.map(|span| span.0))?)
            }
            Self::Nack { events: Events { names, sequences, lease }, delay, reason } => {
                accepted(match delay {
                    Some(delay) => names.on(client).nack(&sequences, lease, delay.0, &reason)?,
                    None => names.on(client).nack_with_backoff(&sequences, lease, &reason)?,
                })
            }
            Self::Reject { events: Events { names, sequences, lease }, reason } => {
                accepted(names.on(client).reject(&sequences, lease, &reason)?)
            }
            Self::Rewind { names, start, yes } => {
                confirm(&format!("Move the group `{}`, and repeat or skip events?", names.group), yes)?;
                details(names.on(client).rewind(start)?)
            }
            Self::Delete { names, yes } => {
                confirm(&format!("Delete the group `{}` with its progress?", names.group), yes)?;
                Ok(names.on(client).delete()?)
            }
        }
    }
}

fn pull(group: &disruptor_client::Group, max: usize, wait: Duration, format: Format) -> Result {
    let pulled = group.pull::<Box<RawValue>>(max, wait)?;
    if format.is_data() {
        return write_data(&mut std::io::stdout().lock(), format, &pulled);
    }
    if pulled.events.is_empty() {
        anstream::eprintln!("no event is available");
    }
    let rows = pulled.events.iter().map(|event| {
        json!({
            "sequence": event.sequence, "attempt": event.attempt, "lease": pulled.lease.to_string(),
            "key": event.key, "data": event.data.get(),
        })
    });
    show(format, Vec::from_iter(rows), &["sequence", "attempt", "lease", "key", "data"])
}
