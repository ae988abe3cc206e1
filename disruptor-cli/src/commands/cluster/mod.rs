//! `disruptor cluster`: membership, and the leaders of pipelines.

mod demo;
mod rebalance;
mod recover;

use clap::Subcommand;
use disruptor_client::api::Replica;
use serde::Serialize;
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::{Format, show};

const MEMBERS: &[&str] = &["name", "state", "url", "leads", "copies", "lag", "version"];
const LAG: &[&str] = &["pipeline", "node", "role", "lag", "state"];

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// List the servers of the cluster, and the pipelines that each one leads
    #[command(visible_alias = "ls")]
    Members,
    /// Show how far each replica lags behind its leader
    Lag {
        /// Show only this pipeline
        pipeline: Option<String>,
    },
    /// Promote the target server to leader of a pipeline
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.2:8080 cluster promote orders

The current leader first commits the events that it has accepted, so none are lost.")]
    Promote {
        /// The name of the pipeline
        pipeline: String,
    },
    /// Replicate a local pipeline, with all its events, to the other servers
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.1:8080 cluster replicate orders

Run this against the server that has the pipeline. Or set `consistency` with `pipeline apply`.")]
    Replicate {
        /// The name of the pipeline
        pipeline: String,
        /// Both wait for a majority of the voters; `async` also expects a remote standby
        #[arg(long, default_value = "quorum", value_parser = ["quorum", "async"])]
        consistency: String,
    },
    /// Resume a pipeline whose replicas have diverged, keeping the target server's events
    #[command(after_help = "Example:
  disruptor --url http://10.0.0.2:8080 cluster resolve orders

Run this only when an alert tells you to. Events that the target server lacks are removed.")]
    Resolve {
        /// The name of the pipeline
        pipeline: String,
        /// Don't ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Make the target server join another server's cluster
    #[command(after_help = "Example:\n  disruptor cluster join 10.0.0.2:7946")]
    Join {
        /// The gossip address of the other server
        seed: String,
    },
    /// Make the target server hand over its pipelines and leave the cluster until it restarts
    Leave,
    /// Remove a server that is lost for good, and that no new server will replace
    #[command(after_help = "Example:
  disruptor cluster remove n5

A server that still runs uses `disruptor cluster leave` instead.")]
    Remove {
        /// The name of the lost server
        node: String,
    },
    Rebalance(rebalance::Rebalance),
    Recover(recover::Recover),
    Demo(demo::Demo),
}

impl Cluster {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let client = || client::connect(shared);
        match self {
            Self::Members => {
                let cluster = client()?.cluster()?;
                cluster.problems.iter().for_each(|problem| anstream::eprintln!("{problem}"));
                let has_sites = cluster.members.iter().any(|it| it.remote_standby);
                let fields = [MEMBERS, if has_sites { &["remote_standby"] } else { &[] }].concat();
                show_with_lag(shared.output, json!(cluster.members), &fields)?;
            }
            Self::Lag { pipeline } => {
                let mut all = client()?.cluster()?.pipelines;
                all.retain(|it| pipeline.as_ref().is_none_or(|name| it.name == *name));
                let rows = all
                    .iter()
                    .flat_map(|it| it.copies.iter().map(|replica| Lag { pipeline: &it.name, replica }));
                show_with_lag(shared.output, json!(Vec::from_iter(rows)), LAG)?;
            }
            Self::Promote { pipeline } => {
                let node = client()?.pipeline(&pipeline).promote()?.node;
                anstream::eprintln!("`{node}` leads `{pipeline}`");
            }
            Self::Replicate { pipeline, consistency } => {
                client()?.pipeline(&pipeline).edit(|it| it.consistency(&consistency))?;
                anstream::eprintln!(
                    "`{pipeline}` is `{consistency}`; `disruptor cluster lag` shows its replicas"
                );
            }
            Self::Resolve { pipeline, yes } => {
                let question = format!("`{pipeline}` loses any events that this server lacks. Continue?");
                crate::output::confirm(&question, yes)?;
                let node = client()?.pipeline(&pipeline).resolve()?.node;
                anstream::eprintln!(
                    "`{pipeline}` is now led by `{node}`, and resumes with that server's events"
                );
            }
            Self::Rebalance(rebalance) => rebalance.run(shared)?,
            Self::Recover(recover) => recover.run(shared)?,
            Self::Demo(demo) => demo.run()?,
            Self::Join { seed } => show(shared.output, client()?.join_cluster(&seed)?.members, MEMBERS)?,
            Self::Remove { node } => {
                client()?.remove_cluster_member(&node)?;
                anstream::eprintln!("`{node}` no longer counts as a server of the cluster");
            }
            Self::Leave => {
                let node = client()?.leave_cluster()?.node;
                anstream::eprintln!(
                    "`{node}` has left the cluster, and other servers now lead its pipelines"
                );
            }
        }
        Ok(())
    }
}

/// Shows rows that have a `state` and a `lag`. A server reports its own lag, so a table shows none for a
/// server that doesn't respond.
fn show_with_lag(format: Format, mut rows: Value, fields: &[&str]) -> Result {
    for row in rows.as_array_mut().expect("they are rows") {
        if !format.is_data() && row["state"] != "alive" {
            row["lag"] = json!("?");
        }
    }
    show(format, rows, fields)
}

/// A row of `cluster lag`.
#[derive(Serialize)]
struct Lag<'a> {
    pipeline: &'a str,
    #[serde(flatten)]
    replica: &'a Replica,
}
