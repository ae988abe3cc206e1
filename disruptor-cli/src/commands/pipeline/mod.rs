//! `disruptor pipeline`

mod apply;
mod create;

use std::io::Write;

use clap::{Subcommand, ValueEnum};
use disruptor_client::api::{HealthStatus, StageCounts, TimeSpan};
use serde::Serialize;
use serde_json::json;

use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::failure::{CommandError, Result};
use crate::output::{confirm, count, show};

const FIELDS: &[&str] = &["name", "state", "events", "stages", "problem"];

const STAGES: &[&str] =
    &["name", "kind", "position", "lag", "handled", "withheld", "failed", "busy_for", "last_error"];

const COUNTS: &[&str] = &["name", "passed", "filtered", "rejected", "dead", "expired", "uncounted"];

/// A row that counts the outcomes of the events before a stage's position.
#[derive(Serialize)]
struct Counts<'a> {
    name: &'a str,
    #[serde(flatten)]
    counts: StageCounts,
}

const INPUTS: &[&str] = &["name", "kind", "state", "events", "address", "last_error"];

#[derive(Debug, Subcommand)]
pub(crate) enum Pipeline {
    Create(create::Create),
    Apply(apply::Apply),
    Diff(apply::Diff),
    /// List all pipelines with their state
    #[command(visible_alias = "ls")]
    List,
    /// Show the stages of a pipeline, with their positions and last errors
    #[command(after_help = "Example:\n  disruptor pipeline get orders")]
    Get {
        /// The pipeline's name
        name: String,
    },
    /// Draw the stages of a pipeline and their order
    #[command(after_help = "Examples:
  disruptor pipeline graph orders
  disruptor pipeline graph orders --format dot | dot -Tsvg > orders.svg")]
    Graph {
        /// The pipeline's name
        name: String,
        /// The format of the drawing
        #[arg(long = "format", value_name = "FORMAT")]
        #[arg(value_enum, default_value_t = GraphFormat::Text)]
        drawing: GraphFormat,
    },
    /// Check that a pipeline accepts events and its stages are running
    Health {
        /// The pipeline's name
        name: String,
    },
    /// Print the metrics of a pipeline in Prometheus format
    Metrics {
        /// The pipeline's name
        name: String,
    },
    /// Print a ticket with which a browser can read a pipeline's events
    #[command(after_help = "Example:\n  disruptor pipeline ticket orders --ttl 1h")]
    Ticket {
        /// The pipeline's name
        name: String,
        /// How long the ticket can open connections, up to one day
        #[arg(long, default_value = "5min")]
        ttl: TimeSpan,
    },
    /// Resume the stages of a pipeline
    Start {
        /// The pipeline's name
        name: String,
    },
    /// Stop the stages of a pipeline; clients can still publish and read
    Stop {
        /// The pipeline's name
        name: String,
    },
    /// Delete pipelines with all their events
    #[command(after_help = "Example:\n  disruptor pipeline delete orders --yes")]
    Delete {
        /// The names of the pipelines
        #[arg(required = true)]
        names: Vec<String>,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// The format of a drawing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GraphFormat {
    /// For a terminal
    Text,
    /// A Mermaid flowchart, for Markdown
    Mermaid,
    /// For Graphviz
    Dot,
}

impl Pipeline {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        let format = shared.output;
        match self {
            Self::Create(create) => show(format, create.send(&client)?.status, FIELDS),
            Self::Ticket { name, ttl } => {
                let ticket = client.pipeline(name).ticket(ttl.0)?;
                if format.is_data() {
                    return show(format, ticket, &[]);
                }
                Ok(writeln!(std::io::stdout().lock(), "{}", ticket.ticket)?)
            }
            Self::Apply(apply) => apply.run(&client, format),
            Self::Diff(diff) => diff.run(&client, format),
            Self::List => {
                let all = client.pipelines()?;
                if all.is_empty() {
                    anstream::eprintln!("no pipelines yet: create one with `disruptor pipeline create NAME`");
                }
                show(format, all, FIELDS)
            }
            Self::Get { name } => {
                let found = client.pipeline(name).get()?;
                if format.is_data() {
                    return show(format, found, &[]);
                }
                show(format, &found.status, FIELDS)?;
                if !found.status.stages.is_empty() {
                    println!();
                    show(format, &found.status.stages, STAGES)?;
                }
                let counted = found.status.stages.iter().filter(|it| it.counts != StageCounts::default());
                let counts: Vec<_> = counted.map(|it| Counts { name: &it.name, counts: it.counts }).collect();
                if !counts.is_empty() {
                    println!();
                    show(format, counts, COUNTS)?;
                }
                if !found.status.inputs.is_empty() {
                    println!();
                    show(format, &found.status.inputs, INPUTS)?;
                }
                Ok(())
            }
            Self::Graph { name, drawing } => {
                let drawn = client.pipeline(name).topology()?;
                let text = match drawing {
                    GraphFormat::Mermaid => drawn.mermaid,
                    GraphFormat::Dot => drawn.dot,
                    GraphFormat::Text => drawn.text,
                };
                Ok(writeln!(std::io::stdout().lock(), "{}", text.trim_end())?)
            }
            Self::Health { name } => {
                let health = client.pipeline(&name).health()?;
                let problem = health.problems.get(&name);
                let (healthy, status) = (health.healthy, health.status);
                let row = json!({"name": name, "healthy": healthy, "status": status, "problem": problem});
                show(format, row, &["name", "healthy", "status", "problem"])?;
                if healthy && status != HealthStatus::Critical {
                    return Ok(());
                }
                let help = format!("`disruptor check {name}` names the cause");
                Err(CommandError::failed(format!("`{name}` doesn't work")).help(help))
            }
            Self::Metrics { name } => {
                Ok(write!(std::io::stdout().lock(), "{}", client.pipeline(name).metrics()?)?)
            }
            Self::Start { name } => show(format, client.pipeline(name).start()?, FIELDS),
            Self::Stop { name } => show(format, client.pipeline(name).stop()?, FIELDS),
            Self::Delete { names, yes } => names.iter().try_for_each(|name| delete(&client, name, yes)),
        }
    }
}

/// Deletes a pipeline, after asking for confirmation.
fn delete(client: &Client, name: &str, yes: bool) -> Result {
    let pipeline = client.pipeline(name);
    let events = match pipeline.get() {
        Ok(found) => count(found.next.abs_diff(found.first), "event"),
        // Deleting is the way out for a pipeline that can't be opened.
        Err(error) if error.status() == Some(503) => "events".to_owned(),
        Err(error) => return Err(error.into()),
    };
    confirm(&format!("delete pipeline `{name}` with its {events}?"), yes)?;
    pipeline.delete()?;
    anstream::eprintln!("deleted `{name}`");
    Ok(())
}
