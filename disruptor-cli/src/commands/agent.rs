//! `disruptor agent`: the agents of a program that embeds the server.

use clap::Subcommand;
use disruptor_client::AgentStatus;
use serde_json::json;

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::{duration, show};

const FIELDS: &[&str] = &[
    "name",
    "state",
    "lag",
    "handled",
    "per_second",
    "latency",
    "busy_for",
    "errors",
    "restarts",
    "dead",
    "last_error",
];

#[derive(Debug, Subcommand)]
pub(crate) enum Agent {
    /// List the agents with their state and last error
    #[command(visible_alias = "ls")]
    List,
    /// Restart an agent, once it has handled the messages that it has already received
    #[command(after_help = "Example:\n  disruptor agent restart risk")]
    Restart {
        /// The agent's name
        name: String,
    },
}

impl Agent {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        match self {
            Self::List => {
                let agents = client.agents()?;
                if agents.is_empty() {
                    anstream::eprintln!(
                        "this server has no agents: a program exposes its agents with `Builder::agents`"
                    );
                }
                if shared.output.is_data() {
                    return show(shared.output, agents, &[]);
                }
                let row = |it: &AgentStatus| {
                    json!({
                        "name": it.name, "state": it.state, "lag": it.lag, "handled": it.handled,
                        "per_second": it.per_second, "latency": it.latency.map(duration),
                        "busy_for": it.busy_for.map(duration), "errors": it.errors, "restarts": it.restarts,
                        "dead": it.dead, "last_error": it.last_error,
                    })
                };
                show(shared.output, Vec::from_iter(agents.iter().map(row)), FIELDS)
            }
            Self::Restart { name } => {
                client.restart_agent(&name)?;
                anstream::eprintln!(
                    "`{name}` will restart once it has handled the messages that it has already received"
                );
                Ok(())
            }
        }
    }
}
