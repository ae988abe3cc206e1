//! `disruptor context` and `disruptor login`: servers by name, with their tokens.

use std::io::{self, BufRead, IsTerminal};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::arguments::Shared;
use crate::client;
use crate::contexts::{Context, Contexts, Setting, Target, path};
use crate::failure::{Code, CommandError, Result};
use crate::output::show;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the stored servers; `*` marks the current one
    #[command(visible_alias = "ls")]
    List,
    /// Make this server the default for later commands
    #[command(after_help = "Example:\n  disruptor context use prod")]
    Use {
        /// The server's name
        name: String,
    },
    /// Store a server that needs no token
    #[command(after_help = "Example:\n  disruptor context add test --url http://test.example.com:8080")]
    Add {
        /// A name for the server
        name: String,
    },
    /// Remove a stored server and its token
    Remove {
        /// The server's name
        name: String,
    },
}

impl Command {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let mut contexts = Contexts::read()?;
        match self {
            Self::List => {
                if contexts.contexts.is_empty() {
                    anstream::eprintln!("no servers are stored: add one with `disruptor login URL`");
                }
                let row = |(name, context): (&String, &Context)| {
                    let current = if contexts.current.as_ref() == Some(name) { "*" } else { "" };
                    let has_token = context.token.is_some();
                    json!({"current": current, "name": name, "url": context.url, "token": has_token})
                };
                let rows = Vec::from_iter(contexts.contexts.iter().map(row));
                return show(shared.output, rows, &["current", "name", "url", "token"]);
            }
            Self::Use { name } => {
                let url = contexts.get(&name)?.url.clone();
                anstream::eprintln!("commands now talk to {url}");
                contexts.current = Some(name);
            }
            Self::Add { name } => {
                let Some(url) = shared.url.clone() else {
                    return Err(CommandError::usage("the server's URL is missing")
                        .help(format!("disruptor context add {name} --url http://127.0.0.1:8080")));
                };
                let context = Context { url, token: shared.token.clone(), ca: shared.ca.clone() };
                // Building a client validates the URL.
                connect(&context)?;
                contexts.contexts.insert(name.clone(), context);
                anstream::eprintln!("stored `{name}`; select it with `disruptor context use {name}`");
            }
            Self::Remove { name } => {
                contexts.get(&name)?;
                contexts.contexts.remove(&name);
                contexts.current = contexts.current.filter(|current| *current != name);
                anstream::eprintln!("forgot `{name}`");
            }
        }
        contexts.write()
    }
}

fn connect(context: &Context) -> Result<client::Client> {
    fn stored<T>(value: T) -> Setting<T> {
        Setting { value, origin: String::new() }
    }
    let Context { url, token, ca } = context.clone();
    Ok(client::builder(&Target { url: stored(url), token: token.map(stored), ca: ca.map(stored) }).build()?)
}

/// Check a token, and store it for later commands
///
/// The token is read from the terminal or the standard input, and stored in a file that only you can read.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor login https://events.example.com --name prod
  disruptor login < token.txt                             for the current server")]
pub(crate) struct Login {
    /// The server's URL [default: the current server]
    address: Option<String>,
    /// A name for the server, for `disruptor context use NAME` [default: its host]
    #[arg(long)]
    name: Option<String>,
}

impl Login {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let mut contexts = Contexts::read()?;
        let present = Target::of(shared)?;
        let known = present.url.origin.strip_prefix("context ").map(str::to_owned);
        let url = self.address.clone().unwrap_or(present.url.value);
        let host = || {
            let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
            rest.split('/').next().unwrap_or(rest).to_owned()
        };
        let name = self.name.or(known.filter(|_| self.address.is_none())).unwrap_or_else(host);
        let token = if shared.is_typed("token") { shared.token.clone() } else { None };
        let ca = present.ca.map(|ca| ca.value);
        let mut context = Context { url: url.clone(), token: None, ca };
        let needs_token = match connect(&context)?.version() {
            Ok(_) => false,
            Err(error) if error.status() == Some(401) => true,
            Err(error) => return Err(error.into()),
        };
        if needs_token {
            context.token = Some(token.map_or_else(|| ask(&url), Ok)?);
        }
        connect(&context)?.version().map_err(|error| {
            let failure = CommandError::from(error);
            if failure.code == Code::Denied {
                return failure
                    .help("the server's operator creates tokens with `disruptor config token NAME`");
            }
            failure
        })?;
        contexts.contexts.insert(name.clone(), context);
        contexts.current = Some(name.clone());
        contexts.write()?;
        let file = path()?;
        let found = if needs_token { "takes this token" } else { "needs no token" };
        anstream::eprintln!("{url} {found}; it is stored as `{name}` in {}", file.display());
        Ok(())
    }
}

/// Reads a token without echoing it.
fn ask(url: &str) -> Result<String> {
    let failed = |error| CommandError::failed(format!("cannot read the token: {error}"));
    let token = if io::stdin().is_terminal() {
        rpassword::prompt_password(format!("Token for {url}: ")).map_err(failed)?
    } else {
        disruptor_decode::Utf8Reader::new(io::stdin())
            .lines()
            .next()
            .transpose()
            .map_err(failed)?
            .unwrap_or_default()
    };
    let token = token.trim().to_owned();
    if token.is_empty() {
        return Err(CommandError::usage("the token is empty")
            .help("`disruptor config token NAME` creates a token for a server"));
    }
    Ok(token)
}
