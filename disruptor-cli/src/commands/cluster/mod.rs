//! `disruptor cluster`: the other servers, and who leads which pipeline.

mod trial;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::client;
use crate::failure::Failure;
use crate::output::show;

const MEMBERS: &[&str] = &["name", "state", "url", "leads", "copies", "lag", "version"];
const LAG: &[&str] = &["pipeline", "node", "role", "lag", "state"];

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// List the servers of the cluster, and what each leads
    #[command(visible_alias = "ls")]
    Members,
    /// Show how far each copy of each pipeline is behind its leader
    Lag {
        /// Only this pipeline
        pipeline: Option<String>,
    },
    /// Make the server that is called the leader of a pipeline
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.2:8080 cluster promote orders

The present leader finishes what it has taken, so nothing is lost.")]
    Promote {
        /// The name of the pipeline
        pipeline: String,
    },
    /// Give a local pipeline replicas on the other servers, with all its events
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.1:8080 cluster replicate orders

Call the server that has the pipeline. `pipeline apply` does the same with `consistency` in a file.")]
    Replicate {
        /// The name of the pipeline
        pipeline: String,
        /// Whether an event is acknowledged when most replicas have it, or when the leader has
        #[arg(long, default_value = "quorum", value_parser = ["quorum", "async"])]
        consistency: String,
    },
    /// Make the events of the server that is called those of a pipeline whose replicas can't agree
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.2:8080 cluster resolve orders

Use it only when an alert asks for it: events that only other servers have leave the pipeline.")]
    Resolve {
        /// The name of the pipeline
        pipeline: String,
    },
    /// Let the server that is called join the cluster of another one
    #[command(after_help = "Example:\n  disruptor cluster join 10.0.0.2:7946")]
    Join {
        /// The other server, by the address of its gossip
        seed: String,
    },
    /// Let the server that is called hand over its pipelines, and leave the cluster until it starts again
    Leave,
    Trial(trial::Trial),
}

impl Cluster {
    pub(crate) fn run(self, shared: &Shared) -> Result<(), Failure> {
        let client = || client::connect(shared);
        let post = |path: &str, body: &Value| -> Result<Value, Failure> {
            Ok(client()?.post(&format!("/api/v1/cluster/{path}"), body)?)
        };
        match self {
            Self::Members => {
                let cluster: Value = client()?.get("/api/v1/cluster")?;
                for problem in cluster["problems"].as_array().into_iter().flatten() {
                    anstream::eprintln!("{}", problem.as_str().unwrap_or_default());
                }
                show(shared.output, &cluster["members"], MEMBERS)
            }
            Self::Lag { pipeline } => {
                let cluster: Value = client()?.get("/api/v1/cluster")?;
                let all = cluster["pipelines"].as_array().into_iter().flatten();
                let wanted = all.filter(|it| pipeline.as_ref().is_none_or(|name| it["name"] == **name));
                let copies = |it: &Value| {
                    let name = it["name"].clone();
                    let copies = it["copies"].as_array().cloned().unwrap_or_default();
                    copies.into_iter().map(move |mut copy| {
                        copy["pipeline"] = name.clone();
                        copy
                    })
                };
                show(shared.output, &json!(wanted.flat_map(copies).collect::<Vec<_>>()), LAG)
            }
            Self::Promote { pipeline } => {
                let cluster = post(&format!("pipelines/{pipeline}/promote"), &json!({}))?;
                anstream::eprintln!("`{}` leads `{pipeline}`", cluster["node"].as_str().unwrap_or_default());
                Ok(())
            }
            Self::Replicate { pipeline, consistency } => {
                let it = client()?.pipeline(&pipeline);
                let mut definition = it.get()?.definition;
                definition["consistency"] = consistency.as_str().into();
                it.change_to(definition.to_string()).map_err(|error| match error.status() {
                    // The server hides secrets, so they can't come back from here.
                    Some(422) if error.text().contains("secret") => {
                        Failure::usage("the definition has secrets")
                            .help("set `consistency` in its file, and run `disruptor pipeline apply FILE`")
                    }
                    _ => error.into(),
                })?;
                anstream::eprintln!(
                    "`{pipeline}` is `{consistency}`; `disruptor cluster lag` shows its replicas"
                );
                Ok(())
            }
            Self::Resolve { pipeline } => {
                let cluster = post(&format!("pipelines/{pipeline}/resolve"), &json!({}))?;
                let node = cluster["node"].as_str().unwrap_or_default();
                anstream::eprintln!("`{pipeline}` goes on with the events of `{node}`, which leads it");
                Ok(())
            }
            Self::Trial(trial) => trial.run(),
            Self::Join { seed } => {
                let cluster = post("join", &json!({ "seed": seed }))?;
                show(shared.output, &cluster["members"], MEMBERS)
            }
            Self::Leave => {
                let cluster = post("leave", &json!({}))?;
                let node = cluster["node"].as_str().unwrap_or_default();
                anstream::eprintln!("`{node}` has left, and its pipelines have other leaders");
                Ok(())
            }
        }
    }
}
