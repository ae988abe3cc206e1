//! Examples for the help of commands that don't have their own.

use clap::Command;

/// Each command with its example.
const EXAMPLES: &[(&str, &str)] = &[
    ("event", "disruptor event publish orders '{\"quantity\": 5}'\n  disruptor event read orders --follow"),
    ("pipeline", "disruptor pipeline create orders\n  disruptor pipeline get orders"),
    ("pipeline list", "disruptor pipeline list"),
    ("pipeline health", "disruptor pipeline health orders"),
    ("pipeline metrics", "disruptor pipeline metrics orders"),
    ("pipeline start", "disruptor pipeline start orders"),
    ("pipeline stop", "disruptor pipeline stop orders"),
    ("group", "disruptor group create orders billing\n  disruptor group list orders"),
    ("service", "disruptor service query ledger '{\"account\": \"ben\"}'\n  disruptor service status ledger"),
    ("journal ls", "disruptor journal ls data/orders"),
    ("journal inspect", "disruptor journal inspect data/orders"),
    ("journal verify", "disruptor journal verify data/orders"),
    ("journal dump", "disruptor journal dump data/orders --from 41"),
    ("journal follow", "disruptor journal follow data/orders"),
    ("journal truncate", "disruptor journal truncate data/orders"),
    ("journal export", "disruptor journal export data/orders orders.ndjson"),
    ("journal import", "disruptor journal import data/copy orders.ndjson"),
    ("monitor system", "disruptor monitor system"),
    ("monitor pipeline", "disruptor monitor pipeline orders"),
    ("monitor watch", "disruptor monitor watch"),
    ("agent", "disruptor agent list\n  disruptor agent restart risk"),
    ("agent list", "disruptor agent list"),
    ("cluster", "disruptor cluster members\n  disruptor cluster promote orders"),
    ("cluster members", "disruptor cluster members"),
    ("cluster lag", "disruptor cluster lag orders"),
    ("cluster leave", "disruptor --url http://10.0.0.2:8080 cluster leave"),
    ("ring ls", "disruptor ring ls"),
    ("ring inspect", "disruptor ring inspect orders"),
    ("ring clean", "disruptor ring clean"),
    ("config", "disruptor config example > disruptor.toml\n  disruptor config validate disruptor.toml"),
    ("context", "disruptor context list\n  disruptor context use production"),
    ("context list", "disruptor context list"),
    ("context remove", "disruptor context remove production"),
];

/// Adds examples to the help of all subcommands of the command at `path`.
pub(crate) fn add(command: Command, path: &str) -> Command {
    command.mut_subcommands(|below| {
        let path = format!("{path} {}", below.get_name()).trim_start().to_owned();
        let known = EXAMPLES.iter().find(|(name, _)| *name == path);
        let below = match known {
            Some((_, text)) if below.get_after_help().is_none() => {
                let title = if text.contains('\n') { "Examples" } else { "Example" };
                below.after_help(format!("{title}:\n  {text}"))
            }
            _ => below,
        };
        add(below, &path)
    })
}
