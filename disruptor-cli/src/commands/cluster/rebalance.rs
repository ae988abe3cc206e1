//! `disruptor cluster rebalance`: spreads the replicas and the leaders evenly.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use disruptor_client::api::{Move, MoveKind};

use crate::arguments::Shared;
use crate::client;
use crate::failure::{CommandError, Result};
use crate::output::{plain, show};

/// How long a move may show no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Spread the replicas and the leaders evenly over the servers
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor cluster rebalance
  disruptor cluster rebalance --without n3

Run this after a server has joined, or before one leaves. You can interrupt it, and repeat it.")]
pub(crate) struct Rebalance {
    /// Move all replicas away from these servers, which are about to leave
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,
    /// Only show the plan
    #[arg(long)]
    dry_run: bool,
}

impl Rebalance {
    pub(super) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        let mut moves = client.rebalance_plan(&self.without)?;
        if !moves.is_empty() || shared.output.is_data() {
            show(shared.output, &moves, &["pipeline", "kind", "from", "to"])?;
        }
        if self.dry_run && !moves.is_empty() {
            return Ok(());
        }
        let mut shown = String::new();
        let mut changed_at = Instant::now();
        while let Some(first) = moves.first() {
            let progress = describe(first, moves.len());
            if progress != shown {
                anstream::eprintln!("{}", plain(&progress));
                shown = progress;
                changed_at = Instant::now();
            }
            let is_stalled = changed_at.elapsed() >= STALL_TIMEOUT;
            match client.rebalance(&self.without) {
                Ok(remaining) if remaining == moves && is_stalled => {
                    let failure = CommandError::failed(format!("`{}` doesn't move", plain(&first.pipeline)));
                    return Err(failure.help("follow `disruptor alerts` on its new servers, and repeat this"));
                }
                Ok(remaining) => moves = remaining,
                Err(error) if error.is_temporary() && !is_stalled => thread::sleep(Duration::from_secs(1)),
                Err(error) => return Err(error.into()),
            }
        }
        anstream::eprintln!("the replicas and the leaders are spread evenly");
        Ok(())
    }
}

fn describe(first: &Move, remaining: usize) -> String {
    let Move { pipeline, from, to, .. } = first;
    let action = match (first.kind, first.lag) {
        (MoveKind::Leader, _) => format!("handing over to {}", to.join(", ")),
        _ if to.is_empty() => format!("removing it from {}", from.join(", ")),
        (_, Some(lag)) => format!("copying it to {}, {lag} events to go", to.join(", ")),
        (_, None) => format!("copying it to {}", to.join(", ")),
    };
    format!("{remaining} to move; `{pipeline}`: {action}")
}
