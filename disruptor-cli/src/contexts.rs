//! The stored servers and their tokens, and the precedence of options, variables and contexts.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use disruptor_engine::files;
use serde::{Deserialize, Serialize};

use crate::arguments::Shared;
use crate::failure::{CommandError, Result};

/// The URL that is used when nothing selects a server.
const DEFAULT_URL: &str = "http://127.0.0.1:8080";

/// A stored server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
}

/// All stored servers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// The context that commands use by default.
    pub(crate) current: Option<String>,
    pub(crate) contexts: BTreeMap<String, Context>,
}

/// A value with its origin, such as `--url` or `context prod`.
#[derive(Clone, Debug)]
pub(crate) struct Setting<T> {
    pub(crate) value: T,
    pub(crate) origin: String,
}

/// The server that a command talks to.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) url: Setting<String>,
    pub(crate) token: Option<Setting<String>>,
    pub(crate) ca: Option<Setting<PathBuf>>,
}

/// Returns the file with the contexts.
pub(crate) fn path() -> Result<PathBuf> {
    let folder = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|folder| folder.is_absolute());
    let configuration = folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")));
    let configuration = configuration.ok_or_else(|| {
        CommandError::failed("$HOME isn't set, so contexts can't be stored")
            .help("set HOME or XDG_CONFIG_HOME, or use `--url` and `--token`")
    })?;
    Ok(configuration.join("disruptor/contexts.json"))
}

impl Contexts {
    /// Reads all contexts. Without a file there are none.
    pub(crate) fn read() -> Result<Self> {
        // If there is no configuration directory, there are no contexts. That is only an error for commands
        // that store a context.
        path().map_or_else(|_| Ok(Self::default()), |path| Self::read_from(&path))
    }

    fn read_from(path: &Path) -> Result<Self> {
        let wrong = |reason: &dyn std::fmt::Display| {
            CommandError::usage(format!("cannot read {}: {reason}", path.display()))
                .help("correct the file, or remove it and use `disruptor login` again")
        };
        match fs::read(path) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| wrong(&error)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(wrong(&error)),
        }
    }

    /// Writes all contexts to a file. Only the user can read the file, because it contains tokens.
    pub(crate) fn write(&self) -> Result {
        self.write_to(&path()?)
    }

    fn write_to(&self, path: &Path) -> Result {
        let write = || {
            let folder = path.parent().unwrap_or(Path::new("."));
            fs::create_dir_all(folder)?;
            files::replace_with_mode(path, &serde_json::to_vec_pretty(self)?, 0o600)
        };
        write().map_err(|error| CommandError::failed(format!("cannot write {}: {error}", path.display())))
    }

    pub(crate) fn get(&self, name: &str) -> Result<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            let known: Vec<_> = self.contexts.keys().map(String::as_str).collect();
            let help = if known.is_empty() {
                "store one with `disruptor login`".to_owned()
            } else {
                format!("choose from `{}`", known.join("`, `"))
            };
            CommandError::usage(format!("there is no context `{name}`")).help(help)
        })
    }
}

impl Target {
    /// Resolves the options, environment variables and contexts to one server.
    pub(crate) fn of(shared: &Shared) -> Result<Self> {
        Self::choose(shared, Contexts::read)
    }

    fn choose(shared: &Shared, contexts: impl FnOnce() -> Result<Contexts>) -> Result<Self> {
        let origin = |option: &str| {
            if shared.is_typed(option) {
                format!("--{option}")
            } else {
                format!("variable DISRUPTOR_{}", option.to_uppercase())
            }
        };
        // Options override environment variables, and a URL overrides the name of a context.
        let has_address = shared.url.is_some() && (shared.is_typed("url") || !shared.is_typed("context"));
        let stored = if has_address {
            None
        } else {
            let contexts = contexts()?;
            let name = shared.context.clone().or_else(|| contexts.current.clone());
            name.map(|name| Ok::<_, CommandError>((contexts.get(&name)?.clone(), format!("context {name}"))))
                .transpose()?
        };
        let token = shared.token.clone().map(|value| Setting { value, origin: origin("token") });
        let ca = shared.ca.clone().map(|value| Setting { value, origin: origin("ca") });
        let Some((context, name)) = stored else {
            let url = match &shared.url {
                Some(url) => Setting { value: url.clone(), origin: origin("url") },
                None => Setting { value: DEFAULT_URL.to_owned(), origin: "default".to_owned() },
            };
            return Ok(Self { url, token, ca });
        };
        // A token from the environment may be meant for another server, so it is used only if the context has
        // no token.
        let stored_token = context.token.filter(|_| !shared.is_typed("token"));
        let stored_ca = context.ca.filter(|_| !shared.is_typed("ca"));
        Ok(Self {
            url: Setting { value: context.url, origin: name.clone() },
            token: stored_token.map(|value| Setting { value, origin: name.clone() }).or(token),
            ca: stored_ca.map(|value| Setting { value, origin: name.clone() }).or(ca),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use clap::{CommandFactory, FromArgMatches};

    use super::*;
    use crate::commands::Arguments;

    fn stored() -> Contexts {
        let prod = Context { url: "https://prod".to_owned(), token: Some("secret".to_owned()), ca: None };
        let test = Context { url: "http://test".to_owned(), ..Context::default() };
        let contexts = BTreeMap::from([("prod".to_owned(), prod), ("test".to_owned(), test)]);
        Contexts { current: Some("prod".to_owned()), contexts }
    }

    /// Returns the address and the token for these options.
    fn target(options: &[&str]) -> (String, Option<String>) {
        let line = ["disruptor", "check"].iter().chain(options);
        let matches = Arguments::command().get_matches_from(line);
        let mut arguments = Arguments::from_arg_matches(&matches).expect("right arguments");
        arguments.shared.note_origins(&matches);
        let target = Target::choose(&arguments.shared, || Ok(stored())).expect("a server");
        (target.url.value, target.token.map(|token| token.value))
    }

    #[test]
    fn a_stored_token_goes_only_to_its_own_server() {
        assert_eq!(target(&[]), ("https://prod".to_owned(), Some("secret".to_owned())));
        assert_eq!(target(&["--context", "test"]), ("http://test".to_owned(), None));
        assert_eq!(target(&["--url", "http://other"]), ("http://other".to_owned(), None));
        assert_eq!(target(&["--token", "mine"]), ("https://prod".to_owned(), Some("mine".to_owned())));
    }

    #[test]
    fn only_the_user_can_read_the_stored_tokens() {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join("disruptor/contexts.json");
        assert!(Contexts::read_from(&path).expect("none yet").contexts.is_empty());
        stored().write_to(&path).expect("written");
        assert_eq!(fs::metadata(&path).expect("it exists").permissions().mode() & 0o777, 0o600);
        let read = Contexts::read_from(&path).expect("read");
        assert_eq!(read.get("prod").expect("known").token.as_deref(), Some("secret"));
        let unknown = read.get("prd").expect_err("unknown");
        assert!(unknown.to_string().contains("no context `prd`"), "{unknown}");
        fs::write(&path, "{").expect("written");
        let broken = Contexts::read_from(&path).expect_err("broken").to_string();
        assert!(broken.contains("contexts.json"), "{broken}");
    }
}
