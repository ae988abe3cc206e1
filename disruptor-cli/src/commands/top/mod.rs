//! `disruptor top`: all pipelines and stages with throughput, backlog and latency.

mod view;

use std::io::{self, IsTerminal};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use clap::Args;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use super::metrics::{Metrics, Sampler};
use super::overview::Limits;
use crate::arguments::Shared;
use crate::client;
use crate::contexts::Target;
use crate::failure::{CommandError, Result};
use crate::output::show;
use view::View;

const FIELDS: &[&str] = &[
    "pipeline",
    "stage",
    "state",
    "events_per_second",
    "backlog",
    "latency",
    "failed",
    "pending",
    "redeliveries",
    "problem",
];

/// Watch throughput, backlog and latency of every stage
///
/// A row with an alert is marked with `!`, and the alert is explained at the bottom.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor top
  disruptor top --once -o json      a one-second sample, for scripts")]
pub(crate) struct Top {
    /// The time between samples, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0)]
    interval: f64,
    /// Print one sample and exit. This is implied if the output isn't a terminal
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    limits: Limits,
}

type Sample = Result<Metrics>;

impl Top {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        if !(0.1..=3600.0).contains(&self.interval) {
            return Err(CommandError::usage("`--interval` must be from 0.1 to 3600 seconds"));
        }
        let every = Duration::from_secs_f64(self.interval);
        let client = client::connect(shared)?;
        let mut sampler = Sampler::default();
        sampler.add(self.limits.ask(&client)?);
        if self.once || shared.output.is_data() || !io::stdout().is_terminal() {
            thread::sleep(every);
            let metrics = sampler.add(self.limits.ask(&client)?);
            return show(shared.output, metrics.to_json(), FIELDS);
        }
        // A separate thread polls the server, so that keys still work while the server doesn't respond.
        let (sender, samples) = sync_channel::<Sample>(1);
        thread::spawn(move || {
            loop {
                thread::sleep(every);
                let sample = self
                    .limits
                    .ask(&client)
                    .map(|overview| sampler.add(overview))
                    .map_err(CommandError::from);
                if sender.send(sample).is_err() {
                    return;
                }
            }
        });
        let view = View::new(&Target::of(shared)?.url.value);
        let terminal = ratatui::try_init().map_err(|error| {
            CommandError::failed(format!("cannot use this terminal: {error}")).help("try `--once`")
        })?;
        let result = watch(terminal, &samples, view);
        ratatui::restore();
        result
    }
}

/// Shows the metrics until the user quits.
fn watch(mut terminal: DefaultTerminal, samples: &Receiver<Sample>, mut view: View) -> Result {
    loop {
        while let Ok(sample) = samples.try_recv() {
            view.update(sample);
        }
        terminal.draw(|frame| view.draw(frame))?;
        if !event::poll(Duration::from_millis(100))? {
            continue;
        }
        let Event::Key(key) = event::read()? else { continue };
        if key.kind == KeyEventKind::Release {
            continue;
        }
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
            KeyCode::Char('s') => view.sort(),
            KeyCode::Char('p') | KeyCode::Char(' ') => view.pause(),
            KeyCode::Down | KeyCode::Char('j') => view.select(1),
            KeyCode::Up | KeyCode::Char('k') => view.select(-1),
            KeyCode::PageDown => view.select(10),
            KeyCode::PageUp => view.select(-10),
            _ => {}
        }
    }
}
