//! `disruptor support-bundle`: collects diagnostics in one file.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use disruptor_client::api::{PipelineStatus, Secret, mask_urls, masked_url};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::{Value, json};

use super::{config, doctor};
use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::contexts::Target;
use crate::failure::{CommandError, Result};
use crate::output::show;

/// The maximum number of bytes from the end of the log that are included in the bundle.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// Collect diagnostics in one file, for a support request
///
/// The bundle contains versions, states, metrics and settings, but no events, tokens or other secrets. It
/// omits the texts of errors, which can quote an event. Only a log that you add is copied unchanged.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  disruptor support-bundle --config /etc/disruptor.toml --log /var/log/disruptor.log")]
pub(crate) struct Bundle {
    /// The file to create [default: disruptor-support-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Include the settings from this server configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Include the end of this log file
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// The data directory, whose disk is measured
    #[arg(long, value_name = "DIR", default_value = "data")]
    data: PathBuf,
}

/// A file in the bundle.
struct Part {
    name: &'static str,
    what: &'static str,
    /// The file's contents, or the reason why they are missing.
    text: Result<Vec<u8>>,
}

fn pretty(value: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec_pretty(value).map_err(CommandError::failed)
}

/// Masks the texts of errors and alerts, which can quote an event, and a definition's examples.
fn mask_texts(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(mask_texts),
        Value::Object(all) => {
            for (key, value) in all {
                let may_quote =
                    ["last_error", "halted", "reason", "text", "problem", "snapshot_problem", "examples"];
                if may_quote.contains(&key.as_str()) && !value.is_null() {
                    *value = Secret::HIDDEN.into();
                }
                mask_texts(value);
            }
        }
        _ => {}
    }
}

impl Bundle {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let path = self
            .file
            .clone()
            .unwrap_or_else(|| format!("disruptor-support-{}.tar.gz", time.replace(':', "")).into());
        let failed = |error| CommandError::failed(format!("cannot write {}: {error}", path.display()));
        let file = File::create_new(&path).map_err(failed)?;
        let client = client::connect(shared)?;
        let parts = self.parts(&client, &Target::of(shared)?, &time);
        let rows: Value = parts
            .iter()
            .map(|part| {
                let missing = part.text.as_ref().err().map(ToString::to_string);
                json!({"file": part.name, "contents": part.what, "missing": missing})
            })
            .collect();
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for part in parts {
            let text = part.text.unwrap_or_else(|failure| format!("missing: {failure}\n").into_bytes());
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
            let name = format!("disruptor-support/{}", part.name);
            archive.append_data(&mut header, name, &text[..]).map_err(failed)?;
        }
        archive.into_inner().and_then(GzEncoder::finish).and_then(|mut file| file.flush()).map_err(failed)?;
        show(shared.output, rows, &["file", "contents", "missing"])?;
        let exception = if self.log.is_some() { ", unless the log has them" } else { "" };
        anstream::eprintln!("wrote {}; it has no events, tokens or other secrets{exception}", path.display());
        Ok(())
    }

    fn parts(&self, client: &Client, target: &Target, time: &str) -> Vec<Part> {
        let mut parts = vec![];
        let mut add = |name, what, text| parts.push(Part { name, what, text });
        let system = rustix::system::uname();
        let system = [system.sysname(), system.release(), system.version(), system.machine()];
        let system = system.map(|part| part.to_string_lossy());
        let version = client.version();
        let versions = json!({
            "time": time,
            "program": env!("CARGO_PKG_VERSION"),
            "server": version.as_ref().ok(),
            "url": masked_url(&target.url.value),
            "system": system,
        });
        add("versions.json", "the versions of the CLI, the server and the OS", pretty(&versions));
        let asked = |value: Result<Value, disruptor_client::Error>| {
            let mut value = value?;
            mask_urls(&mut value);
            mask_texts(&mut value);
            pretty(&value)
        };
        let failing =
            client.health().map(|health| json!({"failing": Vec::from_iter(health.problems.keys())}));
        add("health.json", "which pipelines accept no events", asked(failing));
        let describe = |status: &PipelineStatus| match client.pipeline(&status.name).get() {
            Ok(details) => json!(details),
            // A closed replica has no details, and must not cost those of the other pipelines.
            Err(error) => json!({"status": status, "error": error.to_string()}),
        };
        let pipelines = client.pipelines().map(|all| all.iter().map(describe).collect());
        add("pipelines.json", "definitions without secrets, and the state of each stage", asked(pipelines));
        add(
            "metrics.txt",
            "all metrics",
            client.metrics().map(String::into_bytes).map_err(CommandError::from),
        );
        add("alerts.json", "the active alerts", asked(client.alerts().map(|it| json!(it))));
        add("agents.json", "the state of each agent", asked(client.agents().map(|it| json!(it))));
        let report = doctor::inspect(&self.data).and_then(|findings| pretty(&json!(findings)));
        add("doctor.json", "sources of latency on this machine", report);
        if let Some(file) = &self.config {
            add("settings.json", "the settings of the server, without secrets", masked_settings(file));
        }
        if let Some(file) = &self.log {
            add("log.txt", "the end of the log", end_of(file));
        }
        parts
    }
}

/// A configuration's errors quote its values, and a program's arguments may be secret.
fn masked_settings(file: &Path) -> Result<Vec<u8>> {
    let invalid = |_| CommandError::failed("it is invalid: run `disruptor config validate`");
    let mut all = config::settings(file).map_err(invalid)?;
    for (_, value, _) in all.iter_mut().filter(|(name, ..)| name.starts_with("allow.programs")) {
        *value = Secret::HIDDEN.into();
    }
    pretty(&all)
}

/// Returns the last lines of a file.
fn end_of(path: &Path) -> Result<Vec<u8>> {
    let read = || -> std::io::Result<_> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(MAX_LOG_BYTES)))?;
        let mut text = vec![];
        file.take(MAX_LOG_BYTES).read_to_end(&mut text)?;
        if length > MAX_LOG_BYTES {
            let first = text.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            text.drain(..first);
        }
        Ok(text)
    };
    read().map_err(|error| CommandError::usage(format!("cannot read {}: {error}", path.display())))
}
