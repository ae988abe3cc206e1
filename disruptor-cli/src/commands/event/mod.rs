//! `disruptor event`

mod dead;
mod generate;
mod publish;
mod read;
mod source;

use clap::Subcommand;

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;

#[derive(Debug, Subcommand)]
pub(crate) enum Event {
    Publish(publish::Publish),
    Batch(publish::Batch),
    Generate(generate::Generate),
    Read(read::Read),
    Tap(read::Tap),
    Dead(dead::Dead),
    Retry(dead::Retry),
    Resend(dead::Resend),
    Dismiss(dead::Dismiss),
}

impl Event {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        match self {
            Self::Publish(publish) => publish.run(shared),
            Self::Batch(batch) => batch.into_publish().run(shared),
            Self::Generate(generate) => generate.run(&client::connect(shared)?, shared.output),
            Self::Read(read) => read.run(shared),
            Self::Dead(dead) => dead.run(&client::connect(shared)?, shared.output),
            Self::Retry(retry) => retry.run(&client::connect(shared)?, shared.output),
            Self::Resend(resend) => resend.run(&client::connect(shared)?, shared.output),
            Self::Dismiss(dismiss) => dismiss.run(&client::connect(shared)?),
            Self::Tap(tap) => tap.into_read().run(shared),
        }
    }
}
