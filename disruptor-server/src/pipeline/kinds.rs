//! What definitions can use: the user's own stages, and the targets and directories that the operator allows.

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use disruptor_engine::{BoxError, Event};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use ureq::tls::{Certificate, PemItem, parse_pem};

use super::Problem;
use super::neighbours::{Neighbours, Relay};
use super::targets::{Origin, Targets};
use crate::inlet::Inlet;
use crate::input::Sources;

/// A stage of the user's own. The server creates it on a thread of its own, and again after a panic.
///
/// A closure is a stage, too: `|event: &Event<'_>| Ok(Verdict::Pass)`.
pub trait Stage: Send {
    /// Handles an event. It has the data that the maps before this stage have given it.
    ///
    /// # Errors
    /// After an error, the event comes again, up to five times. Then it becomes a
    /// [dead letter](disruptor_engine::Stream::dead_letters).
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError>;
}

impl<F: FnMut(&Event<'_>) -> Result<Verdict, BoxError> + Send> Stage for F {
    fn handle(&mut self, event: &Event<'_>) -> Result<Verdict, BoxError> {
        self(event)
    }
}

/// What a stage decides about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Later stages get the event.
    Pass,
    /// Later stages don't get it, for this reason.
    Reject(String),
}

pub(super) type Make = Arc<dyn Fn() -> Box<dyn Stage> + Send + Sync>;

/// What the definitions of pipelines can use besides the built-in stages.
#[derive(Clone, Default)]
pub struct StageKinds {
    own: BTreeMap<String, Make>,
    pub(super) targets: Arc<Targets>,
    pub(super) directories: Vec<PathBuf>,
    /// The operator's own authorities.
    pub(super) authorities: Arc<Vec<Certificate<'static>>>,
    /// The programs that `exec` stages may run, each with its arguments.
    pub(super) programs: BTreeMap<String, Vec<String>>,
    /// What inputs may use.
    pub(super) sources: Sources,
    /// The pipelines that were created with clones of this.
    pub(super) neighbours: Arc<Neighbours>,
    /// Whether stages only look as if they did something, for examples.
    pub(super) is_trial: bool,
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let text = std::fs::read(path).map_err(|error| error.to_string())?;
    let certificate = |item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(Ok(certificate)),
        Ok(_) => None,
        Err(error) => Some(Err(format!("{error}"))),
    };
    let certificates = parse_pem(&text).filter_map(certificate).collect::<Result<Vec<_>, _>>()?;
    if certificates.is_empty() { Err("it has none in PEM format".to_owned()) } else { Ok(certificates) }
}

/// Finds the program of a command, as the system will.
fn check_program(command: &[String]) -> Result<(), String> {
    let program = command.first().ok_or("it has no command")?;
    let is_executable =
        |path: &Path| path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    let is_there = if program.contains('/') {
        is_executable(Path::new(program))
    } else {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|directory| is_executable(&directory.join(program)))
    };
    if is_there { Ok(()) } else { Err(format!("`{}` is not an executable file", program.escape_debug())) }
}

/// What the operator allows stages and inputs to use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Allowed {
    /// The targets that `http` and `nats` stages may call: `hooks.example.com`, `*.example.com:8443`,
    /// `127.0.0.1:9000` or `10.0.0.0/8`. Without any, they may call none. A name that leads to a private
    /// address also needs that address here.
    pub targets: Vec<String>,
    /// The directories in which `file` stages may write, besides that of the pipeline.
    pub directories: Vec<PathBuf>,
    /// Files in PEM format with certificates of authorities that `http` and `nats` stages trust besides
    /// Mozilla's list, such as that of your company.
    pub authorities: Vec<PathBuf>,
    /// The programs that `exec` stages may run, by name, each with its arguments:
    /// `score: [/usr/local/bin/score, --fast]`.
    pub programs: BTreeMap<String, Vec<String>>,
    /// The directories from which `file` inputs may read.
    pub read: Vec<PathBuf>,
    /// The addresses on which `tcp` inputs may listen, besides those that only this machine reaches:
    /// `0.0.0.0:9400`. Everybody who reaches such an address can publish.
    pub listen: Vec<String>,
}

impl fmt::Debug for StageKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StageKinds")
            .field("own", &self.own.keys())
            .field("targets", &self.targets)
            .field("directories", &self.directories)
            .finish()
    }
}

impl StageKinds {
    /// Adds a kind of stage. Flows can name it without a definition. `make` runs on the stage's thread.
    pub fn add<S: Stage + 'static>(
        &mut self,
        name: impl Into<String>,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) {
        self.own.insert(name.into(), Arc::new(move || Box::new(make())));
    }

    /// Sets what stages may use.
    ///
    /// # Errors
    /// Returns every target and directory that can't be understood.
    pub fn allow(&mut self, allowed: &Allowed) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        match Targets::new(&allowed.targets) {
            Ok(targets) => self.targets = Arc::new(targets),
            Err(wrong) => problems.extend(wrong),
        }
        for (key, directories) in [("directories", &allowed.directories), ("read", &allowed.read)] {
            for (index, directory) in directories.iter().enumerate().filter(|(_, it)| !it.is_absolute()) {
                let text = format!("`{}` is not an absolute path", directory.display());
                let help = "write the whole path, beginning with `/`";
                problems.push(Problem::new(text).at(format!("/{key}/{index}")).help(help));
            }
        }
        self.directories.clone_from(&allowed.directories);
        for (name, command) in &allowed.programs {
            if let Err(reason) = check_program(command) {
                let help =
                    "write the path of a program and its arguments, as in `[/usr/local/bin/score, --fast]`";
                let text = format!("the program `{}` can't run: {reason}", name.escape_debug());
                problems.push(Problem::new(text).at(format!("/programs/{name}")).help(help));
            }
        }
        self.programs.clone_from(&allowed.programs);
        match Sources::new(&allowed.read, &allowed.listen) {
            Ok(sources) => self.sources = if self.sources.is_local { sources.local() } else { sources },
            Err(wrong) => problems.extend(wrong),
        }
        let mut authorities = Vec::new();
        for (index, path) in allowed.authorities.iter().enumerate() {
            match read_certificates(path) {
                Ok(certificates) => authorities.extend(certificates),
                Err(reason) => {
                    let text = format!("cannot read certificates from {}: {reason}", path.display());
                    problems.push(Problem::new(text).at(format!("/authorities/{index}")));
                }
            }
        }
        self.authorities = Arc::new(authorities);
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }

    /// Says why stages may not call this target.
    pub(super) fn refusal(&self, origin: &Origin) -> Option<Problem> {
        if self.is_trial || self.targets.allows(origin) {
            return None;
        }
        let target = format!("{}:{}", origin.host, origin.port);
        let help = format!(
            "the operator can allow it: add `{target}` to `allow.targets` in the server's configuration"
        );
        Some(Problem::new(format!("this server may not call `{target}`")).help(help))
    }

    /// Returns what stages can use in examples: everything, because they do nothing with it.
    #[must_use]
    pub(crate) fn trial(&self) -> Self {
        Self {
            is_trial: true,
            neighbours: Arc::default(),
            sources: self.sources.clone().local(),
            ..self.clone()
        }
    }

    /// Returns the same for another server, whose pipelines can't publish to those of this.
    #[must_use]
    pub(crate) fn apart(&self) -> Self {
        Self { neighbours: Arc::default(), ..self.clone() }
    }

    /// Returns the same for pipelines that the user runs himself: see [`Sources`].
    #[must_use]
    pub(crate) fn local(self) -> Self {
        Self { sources: self.sources.local(), ..self }
    }

    /// Lets stages publish to pipelines that other servers lead.
    pub(crate) fn relay_through(&self, relay: Box<dyn Relay>) {
        self.neighbours.relay.set(relay).expect("a server starts once");
    }

    /// Returns access to a pipeline of this server, or says that there is none.
    pub(crate) fn inlet(&self, name: &str) -> Result<Inlet, String> {
        self.neighbours.inlet(name)
    }

    pub(super) fn own(&self, name: &str) -> Option<&Make> {
        self.own.get(name)
    }

    pub(super) fn has_own(&self, name: &str) -> bool {
        self.own.contains_key(name)
    }

    pub(super) fn own_names(&self) -> impl Iterator<Item = &str> {
        self.own.keys().map(String::as_str)
    }
}
