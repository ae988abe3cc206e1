//! `disruptor serve`

use clap::Args;
use disruptor_server::{Arguments, Builder, Error, Server};

use crate::failure::{CommandError, Result};

/// Serve durable event streams over HTTP
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor serve orders                           with a pipeline `orders`
  disruptor serve --bind 127.0.0.1:9000 --data /var/lib/disruptor --config disruptor.toml
  disruptor serve --config disruptor.toml --node n1 --peers n1=db1:7946,n2=db2:7946,n3=db3:7946

SIGTERM and Ctrl-C stop the server after in-flight requests finish. SIGHUP reloads its config.")]
pub(crate) struct Serve {
    /// Pipelines to create if they don't exist. With peers, they are replicated
    #[arg(value_name = "PIPELINE")]
    pipelines: Vec<String>,
    #[command(flatten)]
    server: Arguments,
}

impl Serve {
    pub(crate) fn run(self) -> Result {
        let builder = Server::builder().arguments(self.server);
        Ok(self.pipelines.into_iter().fold(builder, Builder::stream).announce_and_run()?)
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(error) => error.into(),
            error => Self::failed(error.to_string()),
        }
    }
}
