//! `disruptor config`

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use disruptor_engine::config::Document;
use disruptor_server::{Role, Server, Token};
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::contexts::Target;
use crate::failure::{CommandError, Result};
use crate::output::{Format, show, write_data};

/// A configuration with the common settings.
const EXAMPLE: &str = include_str!("../example.toml");

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Print an example configuration with the common settings
    #[command(after_help = "Example:\n  disruptor config example > disruptor.toml")]
    Example {
        /// Write the example to this new file, as BadBatch does
        #[arg(hide = true)]
        file: Option<PathBuf>,
    },
    /// Check a configuration, and show every error with its location
    #[command(after_help = "Example:\n  disruptor config validate disruptor.toml")]
    Validate {
        /// The file, in TOML, YAML or JSON
        file: PathBuf,
    },
    /// Show the effective settings, and where each one comes from
    ///
    /// Without a file, shows the CLI's own settings, such as the server that it connects to.
    #[command(after_help = "Examples:
  disruptor config show --origin                      which server commands talk to, and why
  disruptor config show disruptor.toml --origin       the settings of the server, with their lines")]
    Show {
        /// A server's configuration file
        file: Option<PathBuf>,
        /// Also show where each setting comes from
        #[arg(long)]
        origin: bool,
    },
    /// Print the JSON Schema of the configuration, for completion in editors
    #[command(after_help = "Example:\n  disruptor config schema > disruptor.schema.json")]
    Schema,
    /// Create a token, and print the configuration entry that enables it
    #[command(after_help = "Examples:
  disruptor config token ci --role write
  disruptor config token billing --pipeline orders --pipeline 'billing-*'")]
    Token {
        /// The name of its holder
        name: String,
        /// What its holder may do
        #[arg(long, value_enum, default_value_t = Role::Write)]
        role: Role,
        /// Limit the token to this pipeline, or to a prefix followed by `*`; can be repeated
        #[arg(long = "pipeline", value_name = "NAME", value_delimiter = ',')]
        pipelines: Vec<String>,
    },
}

impl Config {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        match self {
            Self::Example { file: None } => Ok(std::io::stdout().lock().write_all(EXAMPLE.as_bytes())?),
            Self::Example { file: Some(file) } => write_example(&file),
            Self::Schema => {
                Ok(std::io::stdout().lock().write_all(disruptor_server::config_schema().as_bytes())?)
            }
            Self::Validate { file } => {
                Server::builder().config(&file).check()?;
                anstream::eprintln!("{} is valid", file.display());
                Ok(())
            }
            Self::Show { file, origin } => {
                let rows = match &file {
                    Some(file) => settings(file)?,
                    None => own_settings(shared)?,
                };
                let fields = ["setting", "value", "origin"];
                let rows = rows.into_iter().map(|(setting, value, from)| {
                    let mut row = json!({"setting": setting, "value": value});
                    if origin {
                        row["origin"] = from.into();
                    }
                    row
                });
                show(shared.output, Value::from_iter(rows), &fields[..if origin { 3 } else { 2 }])
            }
            Self::Token { name, role, pipelines } => token(shared, name, role, &pipelines),
        }
    }
}

/// Writes the example in the format that the file's extension names.
fn write_example(path: &Path) -> Result {
    let failed = |error| CommandError::usage(format!("cannot create {}: {error}", path.display()));
    let mut file = File::create_new(path).map_err(failed)?;
    let format = match path.extension().and_then(|extension| extension.to_str()) {
        Some("json") => Format::Json,
        Some("yaml" | "yml") => Format::Yaml,
        _ => return Ok(file.write_all(EXAMPLE.as_bytes())?),
    };
    write_data(&mut file, format, Document::parse("example.toml", EXAMPLE.as_bytes())?.value())
}

/// Returns the settings of a server, each with its value and its origin. Secrets are hidden.
pub(crate) fn settings(file: &Path) -> Result<Vec<(String, Value, String)>> {
    let all = disruptor_server::config_settings(file)?.into_iter();
    Ok(all.map(|it| (it.name, it.value, it.place.unwrap_or_else(|| "default".to_owned()))).collect())
}

/// Returns the CLI's own settings.
fn own_settings(shared: &Shared) -> Result<Vec<(String, Value, String)>> {
    let Target { url, token, ca } = Target::of(shared)?;
    let mut rows = vec![("url".to_owned(), url.value.into(), url.origin)];
    rows.extend(token.map(|token| ("token".to_owned(), "***".into(), token.origin)));
    rows.extend(ca.map(|ca| ("ca".to_owned(), ca.value.display().to_string().into(), ca.origin)));
    Ok(rows)
}

fn token(shared: &Shared, name: String, role: Role, pipelines: &[String]) -> Result {
    let (secret, entry) = Token::generate(name, role).map_err(CommandError::failed)?;
    if !pipelines.is_empty() {
        Server::builder().scoped_token(entry.clone(), pipelines).check()?;
    }
    let Token { name, role, sha256, .. } = entry;
    if shared.output.is_data() {
        let mut entry = json!({"name": name, "role": role, "sha256": sha256});
        if !pipelines.is_empty() {
            entry["pipelines"] = json!(pipelines);
        }
        return show(shared.output, json!({"token": secret, "entry": entry}), &[]);
    }
    let mut out = std::io::stdout().lock();
    writeln!(out, "The token, which is shown only once:\n\n{secret}\n\nFor the configuration:\n")?;
    writeln!(out, "[[server.tokens]]\nname = {}\nrole = \"{role}\"\nsha256 = \"{sha256}\"", json!(name))?;
    if !pipelines.is_empty() {
        writeln!(out, "pipelines = {}", json!(pipelines))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_is_right_and_names_every_setting() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("example.toml");
        std::fs::write(&file, EXAMPLE).expect("written");
        Server::builder().config(&file).check().expect("a right example");
        // Enables the settings that are commented out.
        let mut all = String::new();
        let example = EXAMPLE.replace("-> archive >", "-> archive -> (notify, publish, large, score) >");
        // Skip the certificates, because their files would have to exist.
        let names_file =
            |line: &str| ["#: ca_files", "#: [server.tls]", ".pem\""].iter().any(|it| line.contains(it));
        for line in example.lines().filter(|line| !names_file(line)) {
            all += line.strip_prefix("#: ").unwrap_or(line);
            all += "\n";
        }
        std::fs::write(&file, all).expect("written");
        Server::builder().config(&file).check().expect("right with every setting");
    }
}
