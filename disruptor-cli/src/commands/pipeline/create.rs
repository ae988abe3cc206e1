//! `disruptor pipeline create`

use std::path::{Path, PathBuf};

use clap::Args;
use disruptor_client::{Definition, PipelineDetails};
use disruptor_engine::config::Document;

use crate::client::Client;
use crate::failure::{CommandError, Result};

/// Create a pipeline; a name is enough for a durable stream
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor pipeline create orders
  disruptor pipeline create orders --retention '7 days' --size 65536
  disruptor pipeline create --file orders.toml      a definition with stages, in TOML, YAML or JSON
  disruptor pipeline create --file -                the same from the standard input")]
pub(crate) struct Create {
    /// The pipeline's name
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// A file with the definition; `-` is the standard input
    #[arg(long, short, conflicts_with_all = ["name", "settings"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Args)]
#[group(id = "settings", multiple = true)]
struct Settings {
    /// The number of slots in the queue, a power of two
    #[arg(long)]
    size: Option<usize>,
    /// Whether several clients may publish at the same time: `multi` or `single`
    #[arg(long, visible_alias = "producer")]
    producers: Option<String>,
    /// How the writing thread waits: `blocking`, `yielding`, `busy_spin` …
    #[arg(long)]
    wait_strategy: Option<String>,
    /// Which events are kept: `all`, a time such as `7 days`, or a size such as `10 GiB`
    #[arg(long)]
    retention: Option<String>,
    /// The maximum size of an event, such as `1 MiB`
    #[arg(long)]
    max_event: Option<String>,
    /// How the pipeline is replicated in a cluster: `quorum` (the default), or `local` (not at all)
    #[arg(long)]
    consistency: Option<String>,
}

impl Create {
    pub(super) fn send(self, client: &Client) -> Result<PipelineDetails> {
        if let Some(file) = &self.file {
            let document = read_document(file)?;
            let created = client.create(&document.get()?);
            return created.map_err(|error| CommandError::from(error).in_document(&document, ""));
        }
        let Settings { size, producers, wait_strategy, retention, max_event, consistency } = self.settings;
        let mut definition = Definition::new(self.name.unwrap_or_default());
        definition = size.into_iter().fold(definition, Definition::size);
        // BadBatch spells these values in any case, and with hyphens.
        let [producers, wait_strategy] =
            [producers, wait_strategy].map(|text| text.map(|text| text.to_lowercase().replace('-', "_")));
        type Set = fn(Definition, String) -> Definition;
        let texts: [(Option<String>, Set); 5] = [
            (producers, Definition::producers),
            (wait_strategy, Definition::wait_strategy),
            (retention, Definition::retention),
            (max_event, Definition::max_event),
            (consistency, Definition::consistency),
        ];
        for (text, set) in texts {
            definition = text.into_iter().fold(definition, set);
        }
        client.create(&definition).map_err(|error| CommandError::from(error).without_lines())
    }
}

/// Reads a definition from a file, or from the standard input for `-`.
pub(super) fn read_document(file: &Path) -> Result<Document> {
    if file.as_os_str() != "-" {
        return Ok(Document::open(file)?);
    }
    Ok(Document::parse("", &crate::commands::read_stdin()?)?)
}
