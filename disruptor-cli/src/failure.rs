//! Errors: what is wrong, what to do about it, and the exit code.

use std::io;

use anstyle::{AnsiColor, Style};
use disruptor_client::{ConnectionFault, Error, Problem, api};
use disruptor_engine::config::{ConfigError, Document};

/// The exit codes. `docs/server/cli.md` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Failed = 1,
    /// The arguments, a configuration or a definition are invalid.
    Usage = 2,
    /// The server is unreachable or temporarily unavailable.
    Unavailable = 3,
    /// The token is missing, or doesn't allow this.
    Denied = 4,
    /// There is no such pipeline.
    Missing = 5,
}

pub(crate) type Result<T = (), E = CommandError> = std::result::Result<T, E>;

/// Why a command failed.
#[derive(Debug, derive_more::Display)]
#[display("{text}")]
pub(crate) struct CommandError {
    text: String,
    help: Option<String>,
    pub(crate) code: Code,
    /// The number of events that were published before the error.
    pub(crate) stored: u64,
    problems: Vec<Problem>,
    pub(crate) is_broken_pipe: bool,
}

impl CommandError {
    pub(crate) fn new(code: Code, text: impl Into<String>) -> Self {
        Self { text: text.into(), help: None, code, stored: 0, problems: vec![], is_broken_pipe: false }
    }

    pub(crate) fn failed(text: impl ToString) -> Self {
        Self::new(Code::Failed, text.to_string())
    }

    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::new(Code::Usage, text)
    }

    /// Converts the error of a command that changes data. If it may have had an effect, the exit code doesn't
    /// ask for a retry, and the hint gives the command's `id`, with which a retry is safe. `stored_before` is
    /// the number of events that its earlier requests have published.
    pub(crate) fn of_change(error: Error, stored_before: u64, id: Option<&str>) -> Self {
        let stored = stored_before + error.stored();
        let may_have_effect = error.is_temporary() && (!error.is_outcome_known() || stored > 0);
        let failure = Self { stored, ..Self::from(error) };
        if !may_have_effect {
            return failure;
        }
        let help = match id {
            Some(id) => format!("it may have had an effect; repeat the command with `--id {id}`"),
            None => "some events may have been published; a command with `--id` is safe to repeat".to_owned(),
        };
        Self { code: Code::Failed, ..failure.help(help) }
    }

    /// Sets the hint.
    pub(crate) fn help(self, help: impl Into<String>) -> Self {
        Self { help: Some(help.into()), ..self }
    }

    /// Adds file locations, such as `orders.toml:3:1: …`, to the errors of a definition. The JSON pointer
    /// says where the definition is in the file.
    pub(crate) fn in_document(mut self, document: &Document, pointer: &str) -> Self {
        self.problems = self.problems.into_iter().map(|it| document.locate(it.within(pointer))).collect();
        self
    }

    /// Removes line numbers from the errors, for a definition that was built from flags.
    pub(crate) fn without_lines(mut self) -> Self {
        self.problems.iter_mut().for_each(|problem| problem.line = None);
        self
    }

    /// Writes the error to the standard error.
    pub(crate) fn print(&self) {
        let (error, help) = (AnsiColor::Red.on_default().bold(), Style::new().bold());
        for problem in &self.problems {
            anstream::eprintln!("{error}error:{error:#} {problem}");
        }
        if self.problems.is_empty() {
            anstream::eprintln!("{error}error:{error:#} {}", self.text);
        }
        if self.stored > 0 {
            let events = format!("{} event{}", self.stored, if self.stored == 1 { "" } else { "s" });
            anstream::eprintln!("note: {events} had been published before this error: don't resend them");
        }
        if let Some(text) = &self.help {
            anstream::eprintln!("{help}help:{help:#} {text}");
        }
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        let is_broken_pipe = error.kind() == io::ErrorKind::BrokenPipe;
        Self { is_broken_pipe, ..Self::failed(format!("cannot write the output: {error}")) }
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> Self {
        let failure = Self::usage(error.to_string());
        Self { problems: error.problems, ..failure }
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        let code = match (&error, error.status()) {
            _ if error.is_temporary() => Code::Unavailable,
            (Error::Settings { .. } | Error::Data { .. }, _)
            | (_, Some(400 | 409 | 412 | 413 | 415 | 422)) => Code::Usage,
            (_, Some(401 | 403)) => Code::Denied,
            (_, Some(404)) => Code::Missing,
            _ => Code::Failed,
        };
        let mut failure = Self { stored: error.stored(), ..Self::new(code, error.text()) };
        match error {
            // Add no general hint, because each listed problem has its own hint.
            Error::Refused(refusal) if !refusal.problems.is_empty() => failure.problems = refusal.problems,
            error => failure.help = hint(&error).or_else(|| error.help().map(str::to_owned)),
        }
        failure
    }
}

/// Returns a hint in terms of CLI commands and options, to replace the server's or client's hint about API
/// routes or client methods.
fn hint(error: &Error) -> Option<String> {
    use api::Code::*;
    let Error::Refused(refusal) = error else {
        let hint = match error.connection_fault()? {
            ConnectionFault::Certificate => {
                "for a private certificate, pass its CA certificate with `--ca FILE`"
            }
            ConnectionFault::Network if error.is_outcome_known() => {
                "start a server with `disruptor serve`, or choose one with `--url` or `disruptor context use`"
            }
            _ => return None,
        };
        return Some(hint.to_owned());
    };
    let hint = match refusal.code {
        // The server's hint says what the token is limited to.
        Forbidden if refusal.help.is_some() => return None,
        Unauthorized | Forbidden => {
            "store a token that has the required role with `disruptor login`, or set DISRUPTOR_TOKEN"
        }
        PipelineNotFound => "create it with `disruptor pipeline create NAME`",
        GroupNotFound => "create it with `disruptor group create PIPELINE NAME`",
        PipelineExists => "choose another name, or change it with `disruptor pipeline apply FILE`",
        RouteNotFound => "check the URL; if it is right, the server is older than this CLI",
        Partitioned => "name one partition: `disruptor service status NAME` lists them",
        NotService => "`disruptor service list` lists the services",
        NotReplicated => "`disruptor cluster lag` lists the replicated pipelines",
        NotJson => "an event is a JSON value; send other data with `--whole`",
        UnsupportedMediaType => "save the text as UTF-8, or send other data with `--whole`",
        EventsRemoved => &format!("continue with `--from {}`, the oldest retained event", refusal.first?),
        _ => return None,
    };
    Some(match &refusal.known[..] {
        [] => hint.to_owned(),
        known => format!("{hint}, or choose from `{}`", known.join("`, `")),
    })
}
