//! `disruptor cluster recover`

use clap::Args;
use disruptor_client::api::RecoveryPlan;

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::{confirm, plain, show};

const QUESTION: &str = "Drop the acknowledged events that only the lost servers have?";

const CLOSED: &str = "some replicas aren't open, so their ends are unknown; they are recovered too, without \
                      any damaged parts";

/// Continue from the best surviving replicas, after a majority of the servers is lost for good
///
/// It shows what each survivor has, and asks before it changes anything.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  disruptor --url http://10.0.0.3:8080 cluster recover --lost n1,n2

Start every server that survived first, and make sure that the lost ones stay off.")]
pub(crate) struct Recover {
    /// The servers that are lost; all others must respond [default: those that have been silent for 10 s]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    lost: Vec<String>,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl Recover {
    pub(super) fn run(self, shared: &Shared) -> Result {
        let client = client::connect(shared)?;
        let plan = client.recovery_plan(&self.lost)?;
        let recovery = if plan.list.is_none() && plan.replicas.is_empty() && !plan.closed {
            anstream::eprintln!("every pipeline has a leader, so nothing was changed");
            Default::default()
        } else {
            anstream::eprint!("{}", describe(&plan));
            confirm(QUESTION, self.yes)?;
            let recovery = client.recover_cluster_without(&plan.lost)?;
            if recovery.list.is_none() && recovery.pipelines.is_empty() {
                anstream::eprintln!("the survivors have elected leaders after all, so nothing was dropped");
            }
            recovery
        };
        show(shared.output, recovery.pipelines, &["name", "node", "next"])
    }
}

fn describe(plan: &RecoveryPlan) -> String {
    let mut lines = Vec::new();
    if !plan.lost.is_empty() {
        lines.push(format!("these servers count as lost: {}", plan.lost.join(", ")));
    }
    if let Some(node) = &plan.list {
        lines.push(format!("the pipeline list continues from `{node}`; all pipelines in it are recovered"));
    }
    for chosen in plan.replicas.iter().filter(|replica| replica.chosen) {
        let all = plan.replicas.iter().filter(|replica| replica.pipeline == chosen.pipeline);
        let ends: Vec<_> = all.map(|replica| format!("{} on `{}`", replica.next, replica.node)).collect();
        lines.push(format!(
            "`{}` ends at {}; it continues from `{}`, and drops any events from sequence {} on",
            chosen.pipeline,
            ends.join(", "),
            chosen.node,
            chosen.next
        ));
    }
    if plan.closed {
        lines.push(CLOSED.to_owned());
    }
    lines.iter().map(|line| plain(line) + "\n").collect()
}
