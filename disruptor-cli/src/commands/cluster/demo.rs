//! `disruptor cluster demo`: a whole cluster on this machine.

mod layout;
mod process;

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use disruptor_client::{Client, Definition};

use crate::failure::{CommandError, Result};
use layout::{Layout, NODES};
use process::{Group, Process};

/// How long the cluster may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Start three servers on this machine, to try a cluster
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor cluster demo
  disruptor cluster demo --program target/debug/ledger --port 9001

The cluster has a `quorum` pipeline `orders`, or the services of --program. Kill any process to see a \
failover. A killed process restarts after 10 s. Ctrl-C stops all processes, and the data is kept for the \
next run.")]
pub(crate) struct Demo {
    /// A service's program, to run instead of `disruptor serve`
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// The directory for data, configurations and logs
    #[arg(long, value_name = "DIR", default_value = "trial")]
    data: PathBuf,
    /// The port of the first server; the others get the next two. 0 picks free ports
    #[arg(long, default_value_t = 8080, value_parser = clap::value_parser!(u16).range(..=65533))]
    port: u16,
}

impl Demo {
    pub(super) fn run(self) -> Result {
        let unusable = |error: io::Error| {
            CommandError::failed(format!("cannot use {}: {error}", self.data.display()))
                .help("choose another directory with `--data`")
        };
        fs::create_dir_all(&self.data).map_err(unusable)?;
        let lock = File::create(self.data.join("lock")).map_err(unusable)?;
        lock.try_lock().map_err(|_| unusable(io::Error::other("another demo is running there")))?;
        let layout = Layout::new(&self.data, self.port)?;
        let mut processes = layout.configure(self.program.as_deref()).map_err(unusable)?;
        let group =
            Group::new().map_err(|error| CommandError::failed(format!("cannot start `sh`: {error}")))?;
        processes.iter_mut().try_for_each(|process| process.start(&group))?;
        for index in 0..processes.len() {
            self.wait_until_ready(&mut processes, index)?;
        }
        for process in &processes {
            println!("{:<7} {:<23} process {}", process.name, process.url, process.id());
        }
        let first = &processes[0].url;
        let example =
            if self.program.is_some() { "service list" } else { r#"event publish orders '{"quantity": 5}'"# };
        anstream::eprintln!(
            "the cluster is up, with its data and logs in {}; Ctrl-C stops it. Try:\n  \
             disruptor --url {first} {example}\n  \
             disruptor --url {first} cluster members",
            self.data.display()
        );
        loop {
            thread::sleep(POLL_INTERVAL);
            processes.iter_mut().try_for_each(|process| process.restart_if_due(&group))?;
        }
    }

    /// Waits until a server has the pipeline `orders` or the program's services, with a leader and all voters.
    fn wait_until_ready(&self, processes: &mut [Process], index: usize) -> Result {
        let deadline = Instant::now() + START_TIMEOUT;
        let client = Client::builder(&processes[index].url).retry_for(Duration::ZERO).build()?;
        while let Err(failure) = self.check(&client) {
            if let Some(ended) = processes.iter_mut().find_map(|it| it.has_ended().then_some(it)) {
                let help = format!("{} says why", ended.log.display());
                return Err(CommandError::failed(format!("`{}` has ended", ended.name)).help(help));
            }
            if Instant::now() >= deadline {
                return Err(failure);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn check(&self, client: &Client) -> Result {
        // Accept status 409 (conflict), because an earlier run may have created the pipeline with a different
        // definition.
        if self.program.is_none()
            && let Err(error) = client.create(&Definition::new("orders"))
            && error.status() != Some(409)
        {
            return Err(error.into());
        }
        let cluster = client.cluster()?;
        let waiting =
            cluster.pipelines.iter().find(|it| it.leader.is_none() || it.voters.len() < NODES.len());
        let reason = match waiting {
            Some(it) => format!("`{}`: {}", it.name, it.problem.as_deref().unwrap_or("it lacks voters")),
            None if self.program.is_some() && cluster.pipelines.is_empty() => {
                "it has no replicated service".to_owned()
            }
            None if cluster.members.len() < NODES.len() => "it hasn't heard from all servers".to_owned(),
            None => return Ok(()),
        };
        Err(CommandError::failed(format!("`{}` isn't ready: {reason}", cluster.node)))
    }
}
