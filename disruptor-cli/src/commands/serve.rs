//! `disruptor serve`

use clap::Args;
use disruptor_server::api::Definition;
use disruptor_server::{Arguments, Builder, Error, Server};

use crate::failure::{Code, CommandError};

/// Serve durable event streams over HTTP
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor serve orders                           with a pipeline `orders`
  disruptor serve --bind 127.0.0.1:9000 --data /var/lib/disruptor --config disruptor.toml
  disruptor serve --cluster --seed 10.0.0.2:7946 --nats nats://10.0.0.1:4222 --config disruptor.toml

SIGTERM and Ctrl-C stop the server after in-flight requests finish. SIGHUP reloads its config.")]
pub(crate) struct Serve {
    /// Pipelines to create if they don't exist
    #[arg(value_name = "PIPELINE")]
    pipelines: Vec<String>,
    #[command(flatten)]
    server: Arguments,
}

impl Serve {
    pub(crate) fn run(self) -> Result<(), CommandError> {
        let builder = Server::builder().arguments(self.server);
        let definitions = self.pipelines.into_iter().map(Definition::new);
        Ok(definitions.fold(builder, Builder::definition).announce_and_run()?)
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(error) => error.into(),
            error => Self::new(Code::Failed, error.to_string()),
        }
    }
}
